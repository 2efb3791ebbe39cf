//! Network I/O: listeners, client connections (`clients`, `connection`, `workers`), dialling other members (`dial`), and
//! TLS. The accept loops and the peer connections need the whole server, so they are in `reactor/`.

pub mod clients;
pub mod connection;
pub mod default_host;
pub mod dial;
pub mod hosts;
pub mod incoming_snapshot;
pub mod listener;
pub mod local_address;
pub mod peer_metrics;
pub mod socket;
pub mod tls;
pub mod url_matcher;
pub mod workers;
