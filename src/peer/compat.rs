//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use super::etcd::EtcdInbound;
use super::{Hello, Inbound, Links, Outbound, Transport};
use crate::node::{Class, Node, PeerMessage};
use crate::raft::NodeId;

#[doc(hidden)]
#[deprecated(note = "use `Outbound`")]
pub type Lane = Outbound;

#[doc(hidden)]
#[deprecated(note = "use `OutboundId`")]
pub type LaneId = super::OutboundId;

#[doc(hidden)]
#[deprecated(note = "use `SnapshotInfo`")]
pub type StateOf = super::SnapshotInfo;

#[doc(hidden)]
#[deprecated(note = "use `InboundEvent`")]
pub use super::InboundEvent as Arrived;

#[doc(hidden)]
#[deprecated(note = "use `Measurement`")]
pub use super::Measurement as Measure;

impl Outbound {
    #[doc(hidden)]
    #[deprecated(note = "use `retry_soon`")]
    pub fn hasten(&mut self, now_us: u64) {
        self.retry_soon(now_us);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reconnect_with_version`")]
    pub fn greet_again(&mut self, version: u16, now_us: u64) {
        self.reconnect_with_version(version, now_us);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reconnect_as_etcd`")]
    pub fn greet_as_etcd(&mut self, now_us: u64) {
        self.reconnect_as_etcd(now_us);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_etcd`")]
    pub fn is_of_etcd(&self) -> bool {
        self.is_etcd()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `drain_received`")]
    pub fn drain_said(&mut self, into: &mut Vec<PeerMessage>) {
        self.drain_received(into);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_reconnecting`")]
    pub fn greets_again(&self) -> bool {
        self.is_reconnecting()
    }
}

impl Inbound {
    #[doc(hidden)]
    #[deprecated(note = "use `hello`")]
    pub fn greeting(&self) -> Option<Hello> {
        self.hello()
    }
}

impl Links {
    #[doc(hidden)]
    #[deprecated(note = "use `class_of`")]
    pub fn lane_of(&self, to: NodeId, message: &PeerMessage) -> Class {
        self.class_of(to, message)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `take_received`")]
    pub fn take_said(&mut self) -> Vec<(NodeId, PeerMessage)> {
        self.take_received()
    }
}

impl Transport {
    #[doc(hidden)]
    #[deprecated(note = "use `collect_responses`")]
    pub fn collect_answers(&mut self, node: &Node) {
        self.collect_responses(node);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `report_error`")]
    pub fn complain(&mut self, node: &Node, from: Option<NodeId>, error: &str, now_us: u64) {
        self.report_error(node, from, error, now_us);
    }
}

impl EtcdInbound {
    #[doc(hidden)]
    #[deprecated(note = "use `idle_timeout_ms`")]
    pub fn patience_ms(&self) -> u64 {
        self.idle_timeout_ms()
    }
}

pub(super) mod limits {
    use crate::peer::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKE_TIMEOUT_MS};

    #[doc(hidden)]
    #[deprecated(note = "use `HANDSHAKE_BYTES_MAX`")]
    pub const GREETING_BYTES_MAX: usize = HANDSHAKE_BYTES_MAX;

    #[doc(hidden)]
    #[deprecated(note = "use `HANDSHAKE_TIMEOUT_MS`")]
    pub const GREETING_TIMEOUT_MS: u64 = HANDSHAKE_TIMEOUT_MS;
}

pub(super) mod etcd {
    use crate::peer::etcd;

    #[doc(hidden)]
    #[deprecated(note = "use `EtcdOutbound`")]
    pub type Dialled = etcd::EtcdOutbound;

    #[doc(hidden)]
    #[deprecated(note = "use `EtcdInbound`")]
    pub type Served = etcd::EtcdInbound;

    #[doc(hidden)]
    #[deprecated(note = "use `LocalState`")]
    pub type Told<'a> = etcd::LocalState<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `is_response`")]
    pub use etcd::is_response as is_answer;
}

pub(super) mod etcd_limits {
    use crate::peer::etcd::limits;

    #[doc(hidden)]
    #[deprecated(note = "use `HEADER_BYTES_MAX`")]
    pub const HEAD_BYTES_MAX: usize = limits::HEADER_BYTES_MAX;

    #[doc(hidden)]
    #[deprecated(note = "use `SNAPSHOT_HEADER_BYTES_MAX`")]
    pub const STATE_HEAD_BYTES_MAX: usize = limits::SNAPSHOT_HEADER_BYTES_MAX;

    #[doc(hidden)]
    #[deprecated(note = "use `RESPONSE_TIMEOUT_MS`")]
    pub const ANSWER_MS: u64 = limits::RESPONSE_TIMEOUT_MS;

    #[doc(hidden)]
    #[deprecated(note = "use `SHORT_RESPONSE_TIMEOUT_MS`")]
    pub const SHORT_ANSWER_MS: u64 = limits::SHORT_RESPONSE_TIMEOUT_MS;

    #[doc(hidden)]
    #[deprecated(note = "use `REQUEST_BYTES_MAX`")]
    pub const QUESTION_BYTES_MAX: usize = limits::REQUEST_BYTES_MAX;

    #[doc(hidden)]
    #[deprecated(note = "use `REQUEST_TIMEOUT_MS`")]
    pub const QUESTION_MS: u64 = limits::REQUEST_TIMEOUT_MS;
}
