//! The threads that run a member's backup jobs, one for each lane. A store that hangs blocks nothing else.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::{Location, ObjectBucket};
use crate::archive::{Job, Lane, Outcome};
use crate::shell::runtime::mailbox::Wakeup;

/// Clients come first on a busy machine. The threads still get a quarter and a tenth of a core.
const ENTRIES_NICENESS: libc::c_int = 5;
const MAINTENANCE_NICENESS: libc::c_int = 10;

pub struct ArchiveThreads {
    entries: SyncSender<Box<Job>>,
    maintenance: SyncSender<Box<Job>>,
    outcomes: Receiver<Outcome>,
}

impl ArchiveThreads {
    /// `wakeup` is rung after each job.
    pub fn start(location: &Location, wakeup: &Wakeup) -> io::Result<ArchiveThreads> {
        // Each lane has at most one job, so no sender ever waits.
        let (finished, outcomes) = sync_channel(2);
        let spawn = |name: &str, niceness: libc::c_int| {
            let (sender, jobs) = sync_channel::<Box<Job>>(1);
            let (location, finished, wakeup) = (location.clone(), finished.clone(), wakeup.clone());
            let work = move || {
                // SAFETY: no pointers are passed. On Linux it affects only this thread, and a failure does no harm.
                unsafe { libc::nice(niceness) };
                let mut bucket = ObjectBucket::for_writing(&location);
                for job in jobs {
                    if job.prunes() {
                        bucket.remove_staging_files();
                    }
                    // Without a receiver, the member has stopped.
                    let _ = finished.send(job.run_dated(&mut bucket));
                    wakeup.ring();
                }
            };
            std::thread::Builder::new().name(name.to_owned()).spawn(work).map(|_| sender)
        };
        Ok(ArchiveThreads {
            entries: spawn("ringd-backup", ENTRIES_NICENESS)?,
            maintenance: spawn("ringd-snapshots", MAINTENANCE_NICENESS)?,
            outcomes,
        })
    }

    pub fn run(&self, job: Box<Job>) {
        let lane = if job.lane() == Lane::Entries { &self.entries } else { &self.maintenance };
        lane.send(job).expect("the thread lives as long as its sender");
    }

    pub fn outcomes(&self) -> impl Iterator<Item = Outcome> {
        self.outcomes.try_iter()
    }
}
