//! Validates a transaction of many operations in steps, one in each event-loop iteration.
//!
//! Its job stays in its flow, and gets the result. The decoded form takes up to 90 MB, so there is only one at a time.

use bytes::Bytes;

use super::job::{self, Class, Work};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::{TxnDecoder, TxnGarbage};
use crate::rpc::error::{self, RpcError};
use crate::rpc::services::kv::decode::{DecodedRequest, ValidRequest, error_of};
use crate::rpc::services::kv::validate::{TXN_CHECKS, cost};
use crate::rpc::transport::connection::{Caller, Connections};
use crate::rpc::{Core, limits};

/// The parts that one step decodes. It frees twice as many.
const STEP_PARTS: usize = (limits::TURN_COST / limits::TXN_PART_COST) as usize;
/// The shortest valid part is an empty nested transaction. Only unknown or merged fields can be shorter.
const VALID_PART_BYTES_MIN: usize = 4;
/// Transactions are paced in classes by their parts: from 16,384, from half of that, and so on. A smaller class waits less,
/// because its responses take less memory. No class delays another.
const LARGEST_CLASS_PARTS: u32 = 1 << 14;
const CLASSES: usize = 4;

#[derive(Default)]
pub(super) struct LongTxns {
    current: Option<Box<(Caller, Stage)>>,
    garbage: TxnGarbage,
    /// The time at which the last transaction of each class has started.
    started_ms: [u64; CLASSES],
}

enum Stage {
    /// Has the number of parts that no valid transaction of this size reaches.
    Decoding(TxnDecoder, usize),
    /// Has the number of finished passes.
    Checking(TxnRequest, usize),
}

impl LongTxns {
    pub fn is_busy(&self) -> bool {
        self.current.is_some() || !self.garbage.is_empty()
    }

    /// Returns the most that the validation can cost. A client that cancels its call must pay for that too.
    pub fn begin(&mut self, caller: Caller, message: &Bytes) -> u64 {
        assert!(!self.is_busy(), "one transaction is validated at a time");
        let parts_max = limits::TXN_PARTS_ON_ARRIVAL_MAX + message.len() / VALID_PART_BYTES_MIN;
        let stage = Stage::Decoding(TxnDecoder::of_request(message.clone()), parts_max);
        self.current = Some(Box::new((caller, stage)));
        (parts_max as u64 * limits::TXN_PART_COST).min(super::flows::APPLIED_COST_MAX)
    }

    pub fn note_start(&mut self, parts: u32, now_ms: u64) {
        self.started_ms[class_of(parts)] = now_ms;
    }

    /// Whether a transaction with `parts` must wait, while large responses take too many `bytes`.
    pub fn is_paced(&self, parts: u32, bytes: usize, now_ms: u64) -> bool {
        let class = class_of(parts);
        let excess =
            (bytes as f64 / (2 * limits::LARGE_RESPONSES_BYTES_MAX) as f64).clamp(1.0, 2.0);
        let interval_ms =
            (limits::LONG_TXN_INTERVAL_MS as f64 * excess.powi(2)) as u64 >> (2 * class);
        now_ms < self.started_ms[class] + interval_ms
    }
}

/// The largest class is 0.
fn class_of(parts: u32) -> usize {
    (LARGEST_CLASS_PARTS.ilog2().saturating_sub(parts.max(1).ilog2()) as usize).min(CLASSES - 1)
}

impl Core {
    pub(super) fn step_long_txn(&mut self, connections: &mut Connections) {
        let Some(mut current) = self.scheduler.long_txns.current.take() else {
            return self.scheduler.long_txns.garbage.free(2 * STEP_PARTS);
        };
        let (caller, stage) = &mut *current;
        let flows = connections.get(caller.connection).map(|it| &mut it.flows);
        // The job is gone if its call has ended.
        let work = flows.and_then(|it| it.get_mut(Class::LargeWrite).work_of(caller.stream));
        if let Some(Work::Call(_, Some(decoded))) = work {
            match self.continue_validation(stage, decoded) {
                Ok(None) => return self.scheduler.long_txns.current = Some(current),
                result => decoded.request = result.map(|cost| ValidRequest::LongTxn { cost }),
            }
        }
        match current.1 {
            Stage::Decoding(decoder, _) => self.scheduler.long_txns.garbage.add_unfinished(decoder),
            Stage::Checking(txn, _) => self.scheduler.long_txns.garbage.add(txn),
        }
    }

    /// Returns the estimated cost of the transaction after the last step.
    fn continue_validation(
        &mut self,
        stage: &mut Stage,
        decoded: &mut DecodedRequest,
    ) -> Result<Option<u32>, RpcError> {
        let (txn, passes) = match stage {
            Stage::Decoding(decoder, parts_max) => {
                let parts = STEP_PARTS.min(*parts_max - decoder.parts());
                let txn = decoder.step(parts).map_err(|_| error_of(decoder))?;
                decoded.parts = decoder.parts().try_into().unwrap_or(u32::MAX);
                match txn {
                    Some(txn) => *stage = Stage::Checking(txn, 0),
                    None if decoder.parts() >= *parts_max => return Err(error::TOO_MANY_OPS),
                    None => {}
                }
                return Ok(None);
            }
            Stage::Checking(txn, passes) => (txn, passes),
        };
        *passes += 1;
        match *passes {
            1 => decoded.cost = cost::txn(txn),
            2 => decoded.unbounded_parts = job::unbounded_parts(txn).try_into().unwrap_or(u16::MAX),
            pass => match TXN_CHECKS.get(pass - 3) {
                Some(check) => check(txn, self.options.max_txn_ops)?,
                None => {
                    let worst = match std::mem::take(&mut decoded.unbounded_parts) {
                        0 => 0,
                        parts => self.worst_cost(txn, parts),
                    };
                    return Ok(Some(worst as u32));
                }
            },
        }
        Ok(None)
    }
}
