//! Tests of the request layer without sockets or disks: input and output are bytes, and log writes become durable when
//! a test says so.

mod amplified;
mod bounds;
mod bursts;
mod clients;
mod cold;
mod connections;
mod downgrade;
mod early;
mod early_progress;
mod ended_calls;
mod fixture;
mod flood;
mod floods;
mod fuzz;
mod gateway;
mod greedy_streams;
mod lagging_renewals;
mod large;
mod leaders;
mod lock_election;
mod long_txns;
mod long_writes;
mod passing_reads;
mod permissions;
mod plain;
mod reconfigure;
mod reflection;
mod revocation;
mod rot;
mod services;
mod short_memory;
mod slow_work;
mod trio;
mod turn_budget;
mod workers;
