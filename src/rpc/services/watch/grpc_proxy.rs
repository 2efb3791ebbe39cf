//! Ends watchers so that etcd's grpc-proxy tells its clients. It passes on no refusal, and no end but a compaction.

use std::borrow::Cow;

use super::Control;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::rpc::error::{self, RpcError};

/// The header revision of such an end. With the real one, the proxy would join each new watch from a later revision to the ended one.
pub(super) const END_REVISION: i64 = 7_777_777_777_777_777_777;

/// The state of a watch stream that may belong to the proxy.
#[derive(Default)]
pub(super) struct StreamState {
    /// Whether the stream has had a watcher that the proxy [may have sent](may_have_sent). The proxy's own watchers share that stream.
    pub may_be_proxy: bool,
    /// Whether a watcher has lost its permission, so that its client may watch again on this stream.
    pub has_denial: bool,
    /// Whether the stream then had no user, so that no new watcher can be permitted.
    pub lacks_user: bool,
}

impl StreamState {
    /// Whether `denied` must be a [`refusal`]. Other clients log in again at errors about their token, so those mostly stay.
    pub fn needs_compaction(&self, denied: &RpcError) -> bool {
        self.lacks_user || (self.has_denial && *denied == error::PERMISSION_DENIED)
    }
}

/// Whether a client resumes from the header of such an end. It would wait forever.
pub(super) fn follows_end(start_revision: i64) -> bool {
    // A client may have rounded the revision to a double.
    start_revision.abs_diff(END_REVISION) <= 2_048
}

/// The proxy watches with both of these options. Nothing else identifies it on all its connections.
pub(super) fn may_have_sent(create: &WatchCreateRequest) -> bool {
    create.prev_kv && create.progress_notify
}

/// Refuses a watcher with an end that the proxy passes on.
pub(super) fn refusal(
    watch_id: i64,
    compact_revision: i64,
    cancel_reason: Cow<'static, str>,
) -> Control {
    Control { watch_id, created: false, canceled: true, compact_revision, cancel_reason }
}

/// The message that must precede `response`, if that is a [`refusal`].
pub(super) fn creation_before(response: &Control) -> Option<Control> {
    let watch_id = response.watch_id;
    (response.compact_revision > 0).then(|| Control {
        watch_id,
        created: true,
        ..Control::default()
    })
}
