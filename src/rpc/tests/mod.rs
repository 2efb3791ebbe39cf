//! The request layer without sockets and disks: what arrives is bytes, what leaves is bytes, and the log is
//! durable when a test says so.

mod bounds;
mod bursts;
mod clients;
mod cold;
mod connections;
mod downgrade;
mod early;
mod fixture;
mod fuzz;
mod gateway;
mod large;
mod leaders;
mod matrix;
mod plain;
mod recipes;
mod reconfigure;
mod reflection;
mod services;
mod threads;
