//! Network I/O: client connections (`listener`, `clients`, `connection`, `fronts`), peer connections (`peers`, `dial`),
//! and TLS for both.

pub mod arriving;
pub mod clients;
pub mod connection;
pub mod default_host;
pub mod dial;
pub mod fronts;
pub mod listener;
pub mod local_address;
pub mod peer_metrics;
pub mod peers;
pub mod places;
pub mod socket;
pub mod tls;
