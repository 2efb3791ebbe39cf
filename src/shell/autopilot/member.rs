//! The tasks beside a running member (`member::serving`). They do their blocking work on other threads.

use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::round::ReportClient;
use crate::autopilot::{Report, Response};
use crate::member::serving::POLL_INTERVAL_MS;
use crate::shell::disk::volume::MemberFiles;
use crate::shell::limits::FREE_SPACE_INTERVAL_MS;
use crate::shell::reactor::Reactor;
use crate::shell::runtime::{self, blocking, on_own_thread, restart};

const POLL_INTERVAL: Duration = Duration::from_millis(POLL_INTERVAL_MS);

/// Waits for the write that [`save_files`] has begun. Its thread outlives the event loop.
pub fn lock_saving() -> MutexGuard<'static, ()> {
    static SAVING: Mutex<()> = Mutex::new(());
    SAVING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes the files that a repair needs once the store cannot be read, forever.
pub async fn save_files(reactor: Rc<Reactor>, files: Arc<MemberFiles>) {
    let (mut free_bytes, mut measure_ms) = (0, 0);
    loop {
        if measure_ms <= reactor.clock().now_ms() {
            let files = files.clone();
            free_bytes = blocking(move || Ok(files.space().free)).await.unwrap_or(free_bytes);
            measure_ms = reactor.clock().now_ms() + FREE_SPACE_INTERVAL_MS;
        }
        let write = reactor.with_life(|serving, node| {
            restart::set_repairable(serving.restarts_after_damage(node) && !reactor.is_stopping());
            serving.next_write(node, free_bytes)
        });
        if let Some(save) = write {
            let (files, file) = (files.clone(), save.file);
            let write = move || {
                let _saving = lock_saving();
                let content = save.content(|| files.read(file));
                let saved = content.and_then(|content| match content {
                    Some(content) => files.write(file, &content),
                    None => files.remove(file),
                });
                saved.err().unwrap_or_default()
            };
            let is_durable = on_own_thread(write).await.is_ok_and(|error| error.is_empty());
            reactor.with_life(|serving, node| serving.written(node, is_durable));
            reactor.wake();
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// Exchanges reports with the peers whenever a round is due, forever.
pub async fn exchange_reports(reactor: Rc<Reactor>, client: ReportClient) {
    loop {
        let now_ms = reactor.clock().now_ms();
        if let Some(round) = reactor.with_life(|serving, node| serving.next_round(node, now_ms)) {
            let (client, request) = (client.clone(), round.clone());
            let ask = move || {
                let responses = client.round(&request).into_iter();
                let reports = responses.filter_map(|it| Some((it.address, it.report.ok()?)));
                serde_json::to_string(&reports.collect::<Vec<_>>()).unwrap_or_default()
            };
            let json = on_own_thread(ask).await.unwrap_or_default();
            let reports: Vec<(String, Report)> = serde_json::from_str(&json).unwrap_or_default();
            let response = |(address, report)| Response { address, report: Ok(report) };
            let (responses, now_ms) =
                (reports.into_iter().map(response).collect(), reactor.clock().now_ms());
            reactor.with_life(|serving, node| serving.end_round(node, round, responses, now_ms));
            reactor.wake();
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}
