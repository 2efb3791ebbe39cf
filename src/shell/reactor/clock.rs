//! The task that saves the record of the clock.

use std::rc::Rc;

use super::Reactor;
use crate::node::CLOCK_RECORD_INTERVAL_MS;
use crate::shell::disk::clock_file::ClockFile;
use crate::shell::runtime::clock::uptime;
use crate::shell::runtime::{self, on_own_thread};

/// Saves the record regularly, forever. Each write has its own thread, so it blocks none that the log or the store needs.
pub(crate) async fn save_regularly(reactor: Rc<Reactor>, file: ClockFile) {
    let mut has_failed = false;
    loop {
        let (uptime, now_ms) = (uptime(), reactor.clock().now_ms());
        let record = reactor.with_life(|_, node| node.clock_record(now_ms, uptime));
        let Some(record) = record else { return };
        let file = file.clone();
        let write = move || file.write(&record).err().map(|it| it.to_string()).unwrap_or_default();
        let error = on_own_thread(write).await.unwrap_or_else(|error| error);
        if !error.is_empty() && !has_failed {
            tracing::warn!(error, "cannot save the record of the clock; trying again");
        }
        has_failed = !error.is_empty();
        runtime::sleep(reactor.clock().until(now_ms + CLOCK_RECORD_INTERVAL_MS)).await;
    }
}
