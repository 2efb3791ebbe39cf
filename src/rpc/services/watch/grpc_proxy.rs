//! Ends watchers so that etcd's grpc-proxy tells its clients. It passes on no refusal, and no end but a compaction.

use std::borrow::Cow;

use super::Control;
use crate::proto::etcdserverpb::WatchCreateRequest;

/// The header revision of such an end. With the real one, the proxy would join each new watch from a later revision to the ended one.
pub(super) const END_REVISION: i64 = i64::MAX - 2;

/// The proxy watches with both of these options. Nothing else identifies it on all its connections.
pub(super) fn may_have_sent(create: &WatchCreateRequest) -> bool {
    create.prev_kv && create.progress_notify
}

/// Refuses a watcher on a stream that has no user since `auth enable`. The proxy uses that stream until it has closed all its
/// watchers. This one would have begun at the revision `start`, or without one at `next`.
pub(super) fn refusal(
    watch_id: i64,
    (start, next): (i64, i64),
    cancel_reason: Cow<'static, str>,
) -> Control {
    let compact_revision = if start > 0 { start } else { next };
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
