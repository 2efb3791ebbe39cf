//! Counts the client connections of each host, so that one which leaks them cannot take all file descriptors.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustc_hash::FxHashMap;

use crate::shell::limits::{CONNECTIONS_RESERVED_MAX, MODEST_HOST_CONNECTIONS};

/// `None` stands for Unix sockets.
pub type Host = Option<IpAddr>;

/// A host's connections to the port for metrics count separately, so that its probes outlive a leak of its clients.
type Source = (Host, bool);

#[derive(Debug, Default)]
struct Counts {
    by_host: FxHashMap<Source, usize>,
    total: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Hosts(Arc<Mutex<Counts>>);

/// Counts one connection until it is dropped, on any thread.
#[derive(Debug)]
pub struct HostGuard(Hosts, Source);

impl Hosts {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a new connection, unless it is refused. The last of `connections_max` are for hosts that have few.
    pub fn admit(&self, source: Source, connections_max: usize) -> Option<HostGuard> {
        let reserved = (connections_max / 8).min(CONNECTIONS_RESERVED_MAX);
        let Counts { by_host, total } = &mut *self.counts();
        let count = by_host.entry(source).or_default();
        if *total >= connections_max - reserved && *count >= MODEST_HOST_CONNECTIONS {
            return None;
        }
        (*count, *total) = (*count + 1, *total + 1);
        Some(HostGuard(self.clone(), source))
    }
}

impl Drop for HostGuard {
    fn drop(&mut self) {
        let Counts { by_host, total } = &mut *self.0.counts();
        *total -= 1;
        if *by_host.entry(self.1).and_modify(|it| *it -= 1).or_default() == 0 {
            by_host.remove(&self.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_connections_are_for_hosts_with_few() {
        let hosts = Hosts::default();
        let open = |number: u8| {
            let host = Some(IpAddr::from([127, 0, 0, number]));
            Vec::from_iter(std::iter::from_fn(|| hosts.admit((host, false), 31_000)))
        };
        let (first, second) = (open(1), open(2));
        assert_eq!((first.len(), second.len()), (30_000, 64));
        drop(first);
        assert_eq!(open(2).len(), 30_000 - 64);
        drop(second);
        assert!(hosts.counts().by_host.is_empty());
    }
}
