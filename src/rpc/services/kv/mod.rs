//! `etcdserverpb.KV`: Put, Range, DeleteRange, Txn and Compact. RangeStream is in [`range_stream`].

pub mod decode;
mod overlaps;
pub mod range_stream;
pub mod validate;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::encoding::{bool, int64};

use crate::apply::ApplyError;
use crate::apply::envelope::Kind;
use crate::mvcc::{LargeResponse, MvccError, ResidencyProbe, is_serializable};
use crate::proto::etcdserverpb::{AlarmType, CompactionRequest, RangeRequest, TxnRequest};
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
use crate::rpc::transport::connection::{Caller, Connection, Connections};
use crate::rpc::unary::{AfterApply, UnaryResult, apply_error, attempt};
use crate::rpc::{Core, limits};
use decode::{DecodedRequest, ValidRequest, txn_of};

/// The state of the KV service.
#[derive(Default)]
pub(crate) struct Service {
    /// Compact calls with `physical` set, which wait for the compaction to finish. The `i64` is the revision for the
    /// call's response header.
    pub physical: Vec<(Caller, i64)>,
    /// Start time of the running compaction.
    pub compacting_since_ms: Option<u64>,
    /// Reads that wait for store pages to be loaded from disk, keyed by the ID of the disk load that they wait for.
    pub cold: BTreeMap<u64, Vec<Read>>,
    /// Reads that waited for store pages to be loaded from disk, and can now be served.
    pub loaded: VecDeque<Read>,
}

impl Core {
    /// Decodes a request on arrival, unless an I/O worker has. Returns `None` unless `method` is Put, DeleteRange, Range or Txn.
    #[inline]
    pub(crate) fn decode_kv(&mut self, method: Method, message: &Bytes) -> Option<DecodedRequest> {
        let is_kv = DecodedRequest::METHODS.contains(&method);
        let decoded =
            is_kv.then(|| DecodedRequest::of(method, message.clone(), self.options.max_txn_ops))?;
        self.scheduler.received += u64::from(decoded.parts) * limits::TXN_PART_COST;
        Some(decoded)
    }

    /// Handles a Put, DeleteRange, Range or Txn: proposes a write, and runs or queues a read.
    pub(crate) fn kv_request(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: &Bytes,
        decoded: DecodedRequest,
    ) -> UnaryResult {
        // As in etcd, the quota error takes precedence over validation errors.
        if !self.node.admit(decoded.cost) {
            return error::NO_SPACE.into();
        }
        match attempt!(decoded.request) {
            ValidRequest::Write(kind) => {
                if kind == Kind::Txn && self.node.etcd_members() > 0 {
                    attempt!(self.check_for_etcd(credentials, message));
                }
                // Write permissions are checked when the entry is applied, so that all members decide alike.
                self.propose(credentials, caller, kind, message, AfterApply::Reply)
            }
            ValidRequest::Range(request) if request.serializable => UnaryResult::Range(request),
            ValidRequest::Range(request) => self.read_later(Read::Range(caller, request)),
            ValidRequest::ReadOnly(request) if is_serializable(&request) => {
                UnaryResult::Txn(request)
            }
            ValidRequest::ReadOnly(request) => self.read_later(Read::Txn(caller, request)),
            ValidRequest::LongTxn { .. } => unreachable!("the scheduler starts it as a write"),
        }
    }

    /// Rejects a write transaction that members running the original etcd would apply differently from ringd. This
    /// matters only in a cluster that has both kinds of members.
    fn check_for_etcd(
        &mut self,
        credentials: &Credentials,
        message: &Bytes,
    ) -> Result<(), RpcError> {
        let request = txn_of(message.clone())?;
        validate::txn_for_etcd(&request)?;
        // Older etcd members skip the reads of a transaction that another member proposed. If a read failed the
        // transaction here, they would still apply its writes.
        if self.node.has_older_etcd() {
            validate::txn_reads_newest(&request)?;
            self.permit_txn(credentials, &request)?;
        }
        Ok(())
    }

    pub(crate) fn compact(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: CompactionRequest = attempt!(decode(message.clone()));
        let then =
            if request.physical { AfterApply::ReplyWhenCompacted } else { AfterApply::Reply };
        self.propose(credentials, caller, Kind::Compaction, &message, then)
    }

    /// Records the duration of a compaction that has ended, and responds to the Compact calls that waited for it
    /// because they had `physical` set.
    pub(crate) fn finish_compactions(&mut self, connections: &mut Connections) {
        let is_compacting = self.node.applier.mvcc.compaction_pending();
        match self.kv.compacting_since_ms {
            None if is_compacting => self.kv.compacting_since_ms = Some(self.now_ms),
            Some(since_ms) if !is_compacting => {
                self.metrics.compacted(self.now_ms - since_ms, self.unix_ms());
                self.kv.compacting_since_ms = None;
            }
            _ => {}
        }
        if !self.kv.physical.is_empty() && !self.node.applier.mvcc.compaction_pending() {
            for (caller, revision) in std::mem::take(&mut self.kv.physical) {
                let message = Message::new(&self.header(revision), b"");
                self.reply(connections, caller, Ok(message));
            }
        }
        // Damage pauses the compaction, perhaps for ever.
        if !self.kv.physical.is_empty()
            && self.node.may_be_damaged()
            && self.node.applier.alarms.active(AlarmType::Corrupt)
        {
            for (caller, _) in std::mem::take(&mut self.kv.physical) {
                self.reply(connections, caller, Err(error::CORRUPT));
            }
        }
    }

    /// Serves a Range from the applied state. A small response is sent at once, and a large one is streamed.
    pub(crate) fn serve_range(
        &mut self,
        connections: &mut Connections,
        mut caller: Caller,
        request: &RangeRequest,
    ) {
        // Check permissions now and not on arrival: they may have changed while the read waited.
        let credentials = &self.credentials(connections, caller);
        if let Err(error) = self.permit_range(credentials, request) {
            return self.reply(connections, caller, Err(error));
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        // If pages are not in memory, let another thread load them: a page fault would block the event loop.
        if let Some(load) = self.load_for(connection, &mut caller, |probe| probe.range(request)) {
            return self
                .kv
                .cold
                .entry(load)
                .or_default()
                .push(Read::Range(caller, request.clone()));
        }
        let began = self.metrics.clock();
        // If the response does not fit now, it is streamed as fast as the client reads.
        let result = self.range_up_to(request, connection.at_once());
        self.metrics.ranged(result.is_ok(), self.metrics.clock() - began);
        if result.is_ok() {
            self.watch.early.note_range(request, self.node.applier.mvcc.current_revision());
        }
        match result {
            Ok(Some(message)) => self.reply(connections, caller, Ok(message)),
            Ok(None) => self.start_large_read(connections, caller, |reader| {
                LargeResponse::of_range(request, reader)
            }),
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// Returns the load for which a read must wait, if its pages are not in memory.
    #[inline]
    fn load_for(
        &mut self,
        connection: &mut Connection,
        caller: &mut Caller,
        read: impl FnOnce(&mut ResidencyProbe<'_>),
    ) -> Option<u64> {
        // The time in a queue, or a slow disk, is no sign that loaded pages are evicted again.
        let is_new = caller.page_loads < limits::PAGE_LOADS_MIN;
        let load = self.node.load_for(if is_new { self.now_ms } else { caller.since_ms }, read)?;
        caller.page_loads += u8::from(is_new);
        connection.page_load = Some(load);
        Some(load)
    }

    /// Returns the reads whose pages have been loaded to the scheduler.
    pub(crate) fn serve_loaded_reads(&mut self, connections: &mut Connections) {
        while let Some(read) = self.kv.loaded.pop_front() {
            if read.is_awaited(connections) {
                self.schedule_read(connections, read);
            }
        }
    }

    /// Builds a Range response. Returns `None` if it would exceed about `bytes_max` bytes. Keys and values are copied
    /// once, from the store's pages into the response.
    pub(crate) fn range_up_to(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<Option<Message>, RpcError> {
        let mut message = Message::with_capacity(512);
        self.current_header().encode(message.out());
        let outcome = self
            .client_reader()
            .range_up_to(request, bytes_max, message.out())
            .map_err(|error| self.read_error(error))?;
        let Some(outcome) = outcome else { return Ok(None) };
        // `more` and `count` follow the keys in a `RangeResponse`, so they can be appended once they are known.
        if outcome.more {
            bool::encode(3, &true, message.out());
        }
        if outcome.count != 0 {
            int64::encode(4, &outcome.count, message.out());
        }
        Ok(Some(message))
    }

    /// Serves a read-only transaction from the applied state. A large response is streamed.
    pub(crate) fn serve_txn(
        &mut self,
        connections: &mut Connections,
        mut caller: Caller,
        request: TxnRequest,
    ) {
        let credentials = &self.credentials(connections, caller);
        if let Err(error) = self.permit_txn(credentials, &request) {
            return self.reply(connections, caller, Err(error));
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        if let Some(load) = self.load_for(connection, &mut caller, |probe| probe.txn(&request)) {
            return self.kv.cold.entry(load).or_default().push(Read::Txn(caller, request));
        }
        match self.client_reader().read_txn_up_to(&request, connection.at_once()) {
            Ok(Some(reply)) => self.reply_with(connections, caller, reply),
            Ok(None) => {
                self.start_large_read(connections, caller, |_| Ok(LargeResponse::of_txn(request)))
            }
            Err(error) => {
                let error = self.read_error(error);
                self.reply(connections, caller, Err(error));
            }
        }
    }

    /// Converts an error from reading the store into the error for the client. If a store page is corrupt, the next
    /// event-loop iteration raises the CORRUPT alarm.
    pub(crate) fn read_error(&self, error: MvccError) -> RpcError {
        if let MvccError::Corruption(corruption) = &error {
            self.damage.set(Some(*corruption));
        }
        apply_error(&ApplyError::Mvcc(error))
    }
}
