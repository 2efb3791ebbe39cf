//! `etcdserverpb.KV`, but for RangeStream.

pub mod decode;
pub mod range_stream;
pub mod validate;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::encoding::{bool, int64};

use crate::apply::ApplyError;
use crate::apply::envelope::Kind;
use crate::mvcc::{LargeAnswer, MvccError, is_serializable};
use crate::proto::etcdserverpb::{CompactionRequest, RangeRequest, TxnRequest};
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::reads::Read;
use crate::rpc::transport::connection::{Caller, Connections};
use crate::rpc::unary::{AfterApply, UnaryResult, apply_error, attempt};
use crate::rpc::{Core, limits};
use decode::{DecodedRequest, ValidRequest, txn_of};

/// The state of this service.
#[derive(Default)]
pub(crate) struct Service {
    /// Compact calls with `physical`, until the compaction is done.
    pub physical: Vec<(Caller, i64)>,
    /// The start of the running compaction.
    pub compacting_since_ms: Option<u64>,
    /// Reads that wait for pages, by the number of the load.
    pub cold: BTreeMap<u64, Vec<Read>>,
    /// Reads whose pages have arrived.
    pub loaded: VecDeque<Read>,
}

impl Core {
    /// A put, a deletion, a range or a transaction.
    pub(crate) fn kv_request(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: &Bytes,
        decoded: DecodedRequest,
    ) -> UnaryResult {
        if !self.node.admit(decoded.cost) {
            return error::NO_SPACE.into();
        }
        match attempt!(decoded.request) {
            ValidRequest::Write(kind) => {
                if kind == Kind::Txn && self.node.etcd_members() > 0 {
                    attempt!(self.check_for_etcd(credentials, message));
                }
                self.propose(credentials, caller, kind, message, AfterApply::Reply)
            }
            ValidRequest::Range(request) if request.serializable => UnaryResult::Range(request),
            ValidRequest::Range(request) => self.read_later(Read::Range(caller, request)),
            ValidRequest::ReadOnly(request) if is_serializable(&request) => {
                UnaryResult::Txn(request)
            }
            ValidRequest::ReadOnly(request) => self.read_later(Read::Txn(caller, request)),
        }
    }

    /// Refuses a writing transaction that members of etcd would apply differently.
    fn check_for_etcd(
        &mut self,
        credentials: &Credentials,
        message: &Bytes,
    ) -> Result<(), RpcError> {
        let request = txn_of(message.clone())?;
        validate::txn_for_etcd(&request, None)?;
        // These members skip the reads of a transaction that they have not proposed themselves. If a read made it
        // fail here, they would apply its writes all the same.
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

    /// Records the duration of a compaction that has ended, and responds to the `physical` calls that waited for it.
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
    }

    /// Answers a range from the applied state: at once if it is not large.
    pub(crate) fn serve_range(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        request: &RangeRequest,
    ) {
        let credentials = &self.credentials(connections, caller);
        if let Err(error) = self.permit_range(credentials, request) {
            return self.reply(connections, caller, Err(error));
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        if let Some(load) = self.node.load_for(caller.since_ms, |trial| trial.range(request)) {
            return self
                .kv
                .cold
                .entry(load)
                .or_default()
                .push(Read::Range(caller, request.clone()));
        }
        let began = self.metrics.clock();
        // Without room for it now, the answer is made in pieces, as the connection takes them.
        let result = match connection.at_once() {
            Some(bytes_max) => self.range_up_to(request, bytes_max),
            None => Ok(None),
        };
        self.metrics.ranged(result.is_ok(), self.metrics.clock() - began);
        match result {
            Ok(Some(message)) => self.reply(connections, caller, Ok(message)),
            Ok(None) => self.start_large_read(connections, caller, |reader| {
                LargeAnswer::of_range(request, reader)
            }),
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// Answers some of the reads whose pages have arrived. Requests for data in memory come in between.
    pub(crate) fn serve_loaded_reads(&mut self, connections: &mut Connections) {
        // A share of them, so that the queue cannot grow without a limit.
        for _ in 0..limits::LOADED_READS_PER_ITERATION.max(self.kv.loaded.len() / 16) {
            let Some(read) = self.kv.loaded.pop_front() else { return };
            if read.is_awaited(connections) {
                self.serve_read(connections, read);
            }
        }
    }

    /// A range of about `bytes_max` bytes at most. Keys and values are copied once, from the store's
    /// pages into the answer.
    pub(crate) fn range_up_to(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<Option<Message>, RpcError> {
        let applier = &self.node.applier;
        let mut message = Message::with_capacity(256);
        self.current_header().encode(message.out());
        let outcome = applier
            .mvcc
            .range_up_to(applier.store.view(), request, bytes_max, message.out())
            .map_err(|error| self.read_error(error))?;
        let Some(outcome) = outcome else { return Ok(None) };
        if outcome.more {
            bool::encode(3, &true, message.out());
        }
        if outcome.count != 0 {
            int64::encode(4, &outcome.count, message.out());
        }
        Ok(Some(message))
    }

    /// Answers a read-only transaction from the applied state: in one piece if the answer is not large.
    pub(crate) fn serve_txn(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        request: TxnRequest,
    ) {
        let credentials = &self.credentials(connections, caller);
        if let Err(error) = self.permit_txn(credentials, &request) {
            return self.reply(connections, caller, Err(error));
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        if let Some(load) = self.node.load_for(caller.since_ms, |trial| trial.txn(&request)) {
            return self.kv.cold.entry(load).or_default().push(Read::Txn(caller, request));
        }
        let bytes_max = connection.at_once().unwrap_or(0);
        let applier = &self.node.applier;
        let reader = applier.mvcc.reader(applier.store.view());
        match reader.read_txn_up_to(&request, bytes_max) {
            Ok(Some(reply)) => self.reply_with(connections, caller, reply),
            Ok(None) => {
                self.start_large_read(connections, caller, |_| Ok(LargeAnswer::of_txn(request)))
            }
            Err(error) => {
                let error = self.read_error(error);
                self.reply(connections, caller, Err(error));
            }
        }
    }

    /// The error of a read. A damaged page is never served; the next turn raises the alarm for it.
    pub(crate) fn read_error(&self, error: MvccError) -> RpcError {
        if let MvccError::Corruption(corruption) = &error {
            self.damage.set(Some(*corruption));
        }
        apply_error(&ApplyError::Mvcc(error))
    }
}
