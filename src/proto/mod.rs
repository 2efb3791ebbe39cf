//! etcd's messages (3.7.1) as Rust types.
//!
//! `build.rs` compiles the schemas in this folder. Names, field numbers and packages match etcd's, except that two
//! fields are renamed in Rust: `peer_urls` and `client_urls`. `bytes` fields are [`bytes::Bytes`], so decoding from a
//! `Bytes` copies no keys or values.
//!
//! Invariant: these types are wire-compatible with etcd in both directions. This module's tests pin the field numbers
//! of all messages that are stored or sent.
//!
//! This module knows nothing about gRPC, validation, or the meaning of requests.

mod loads;
mod range;
mod txn;

pub use range::prefix_end;
pub use txn::{Malformed, TXN_DEPTH_MAX, decode_txn};
pub(crate) use txn::{
    TxnDecoder, TxnGarbage, decode_txn_up_to, has_padded_filters, has_padded_part,
};

/// Messages of the KV, Watch, Lease, Cluster, Maintenance and Auth services, and the payload of log entries
/// ([`InternalRaftRequest`](etcdserverpb::InternalRaftRequest)).
#[allow(clippy::all)]
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

/// Key-value records and watch events.
#[allow(clippy::all)]
pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

/// Users, roles, permissions.
#[allow(clippy::all)]
pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}

/// Membership changes as stored in log entries.
#[allow(clippy::all)]
pub mod membershippb {
    include!(concat!(env!("OUT_DIR"), "/membershippb.rs"));
}

/// Stored leases.
#[allow(clippy::all)]
pub mod leasepb {
    include!(concat!(env!("OUT_DIR"), "/leasepb.rs"));
}

/// Messages of the Lock service.
#[allow(clippy::all)]
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}

/// Messages of the Election service.
#[allow(clippy::all)]
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

/// Messages of ringd's own service, Inspect.
#[allow(clippy::all)]
pub mod ringdpb {
    include!(concat!(env!("OUT_DIR"), "/ringdpb.rs"));
}

pub(crate) mod top;

/// Messages of the service `ringdpb.Repair`.
#[allow(clippy::all)]
pub(crate) mod repairpb {
    include!(concat!(env!("OUT_DIR"), "/repairpb.rs"));
}

/// Messages of the gRPC health service, `grpc.health.v1`.
#[allow(clippy::all)]
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

/// Messages of `grpc.reflection.v1`. `v1alpha` has the same wire format.
#[allow(clippy::all)]
pub mod reflection {
    include!(concat!(env!("OUT_DIR"), "/grpc.reflection.v1.rs"));
}

pub mod files;
pub mod schema;

#[cfg(test)]
mod tests;
