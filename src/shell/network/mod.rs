//! Network I/O: client connections (`listener`, `clients`, `connection`, `fronts`), peer connections (`peers`, `dial`),
//! and TLS for both.

pub mod clients;
pub mod connection;
pub mod default_host;
pub mod dial;
pub mod fronts;
pub mod incoming_snapshot;
pub mod listener;
pub mod local_address;
pub mod peer_metrics;
pub mod peers;
pub mod socket;
pub mod tls;
pub mod url_matcher;
