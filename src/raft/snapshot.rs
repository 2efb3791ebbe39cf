//! Snapshots (paper, section 7), sent to a follower that needs compacted entries.
//!
//! The leader emits a message with the snapshot's metadata, and the caller streams the data separately. On the
//! follower, the caller steps that message once it has all the data. `Ready::persist` then says whether to install the
//! snapshot, which may be obsolete by then.

use super::Raft;
use super::message::{Body, SnapshotMeta};
use super::progress::ProgressState;
use super::status::Mark;
use super::types::{LogIndex, LogPosition, NodeId};

impl Raft {
    /// Starts a snapshot transfer to the follower at `self.progress[slot]`, by emitting a `Snapshot` message for the
    /// current applied index. The application sends the snapshot's data itself. The application may send a newer
    /// snapshot instead, if it updates the message to match.
    pub(super) fn send_snapshot(&mut self, slot: usize) {
        let progress = &mut self.progress[slot];
        // Streaming to an inactive member would only waste memory.
        if !progress.is_recently_active {
            return;
        }
        // The caller can only stream applied state, and the configuration in effect belongs to that index too.
        let index = self.log.applied();
        let Some(term) = self.log.term(index) else { return };
        progress.become_snapshot(index);
        let to = progress.id;
        let position = LogPosition { index, term };
        let configuration = self.configuration.clone();
        self.mark(Mark::SnapshotSent);
        self.send(to, Body::Snapshot { snapshot: SnapshotMeta { position, configuration } });
    }

    /// On the leader: sends follower `to` a snapshot in place of the entries that it lacks.
    pub(crate) fn send_snapshot_to(&mut self, to: NodeId) {
        let needs_one = |it: &super::Progress| it.id == to && it.pending_snapshot().is_none();
        if let Some(slot) = self.progress.iter().position(needs_one) {
            self.send_snapshot(slot);
        }
    }

    /// On the leader: the index of the snapshot being sent to `to`, if any.
    pub fn pending_snapshot(&self, to: NodeId) -> Option<LogIndex> {
        self.progress.iter().find(|progress| progress.id == to)?.pending_snapshot()
    }

    /// Tells Raft which snapshot the caller is actually sending to follower `to`: the one at `index`. That snapshot may
    /// be newer than the one that Raft asked for. The leader then stops keeping the entries up to `index` for that
    /// follower.
    pub fn snapshot_begun(&mut self, to: NodeId, index: LogIndex) {
        assert!(index <= self.log.applied(), "snapshot index is not applied yet: {index}");
        if let Some(progress) = self.progress_of(to)
            && let ProgressState::Snapshot { index: begun } = &mut progress.state
        {
            *begun = index.max(*begun);
        }
    }

    /// Reports that the snapshot transfer to follower `to` has ended; `arrived` is whether it succeeded. The leader
    /// sends that follower no appends until this is called or the follower acknowledges more entries.
    pub fn snapshot_finished(&mut self, to: NodeId, arrived: bool) {
        if let Some(progress) = self.progress_of(to)
            && let ProgressState::Snapshot { index } = progress.state
        {
            progress.snapshot_finished(index, arrived);
            if !arrived {
                self.mark(Mark::SnapshotFailed);
            }
        }
    }

    pub(super) fn handle_snapshot(&mut self, snapshot: SnapshotMeta) {
        let position = snapshot.position;
        if position.index <= self.log.commit() {
            self.mark(Mark::SnapshotOutdated);
            // Acknowledge anyway, so that the leader leaves the snapshot state and resumes appends.
            self.matched = self.matched.max(self.log.commit());
            self.is_ack_due = true;
        } else if self.log.holds(position) {
            // The log caught up during the transfer. Installing the snapshot would discard later entries.
            self.mark(Mark::SnapshotOvertaken);
            self.log.commit_to(position.index);
            self.matched = self.matched.max(position.index);
            self.is_ack_due = true;
        } else if !snapshot.configuration.contains(self.config.id) {
            // The snapshot predates this member's addition. Installing it would make the member forget that it is in
            // the cluster.
            self.mark(Mark::SnapshotWithoutUs);
        } else {
            self.mark(Mark::SnapshotAccepted);
            self.log.reset_to_snapshot(position);
            self.matched = position.index;
            self.is_ack_due = true;
            // The snapshot includes any change that the caller has not reported yet.
            self.open_conf_change = None;
            // Adopt the snapshot's configuration as is, even if it turns a voter into a learner or the reverse.
            self.configuration = snapshot.configuration.clone();
            self.unhanded_snapshot = Some(snapshot);
        }
    }
}
