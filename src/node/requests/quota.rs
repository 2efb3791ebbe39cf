//! The storage quota, and the alarm NOSPACE.

use prost::Message;

use crate::apply::envelope::Kind;
use crate::mutants::{self, OldRule};
use crate::node::Node;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};

impl Node {
    /// Whether `cost` more bytes fit into the storage quota. If not, raises the NOSPACE alarm.
    pub fn admit(&mut self, cost: u64) -> bool {
        let Some(quota) = self.options.quota_bytes else { return true };
        // Unlike etcd, count the bytes in use and not the file size: free pages are reused without a defragmentation.
        if cost == 0 || self.applier.store.in_use_bytes() + cost < quota {
            return true;
        }
        self.raise_nospace();
        false
    }

    pub fn quota_bytes(&self) -> Option<u64> {
        self.options.quota_bytes
    }

    pub(in crate::node) fn raise_nospace(&mut self) {
        let member_id = self.options.metadata.member_id;
        let raised = self.applier.alarms.raised_by(member_id, AlarmType::Nospace);
        // A member that has no data or no vote yet must not stop the writes of the others.
        let is_new = !self.has_store() || self.applier.applied_index() == 0 || self.is_learner();
        if is_new && !mutants::follows(OldRule::RoomNotChecked) {
            return;
        }
        // This runs for each write above the quota. One proposal per request timeout is enough.
        if raised || self.now_ms < self.requests.nospace_retry_ms {
            return;
        }
        let request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        if self.propose(Kind::Alarm, &request.encode_to_vec()).is_ok() {
            self.requests.nospace_retry_ms = self.now_ms + self.options.patience_ms;
        }
    }

    /// Handles a full disk: frees the log segments kept for lagging members, or raises NOSPACE if there are none.
    pub(in crate::node) fn handle_full_disk(&mut self) {
        if !self.release_held_log() {
            self.raise_nospace();
        }
    }
}
