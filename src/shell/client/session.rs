//! A lease that is kept alive by a thread of its own, while its owner does something else: what locks and leaders hold
//! their keys with.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::error::Error;
use super::{Client, FIRST_ATTEMPT, Settings, WAIT_MAX};
use crate::client::Method;
use crate::proto::etcdserverpb as pb;

/// The longest time to live that etcd grants.
const TTL_MAX_S: i64 = 9_000_000_000;

pub struct Session {
    pub lease: i64,
    pub ttl: Duration,
    has_expired: Arc<AtomicBool>,
    /// Becomes true when the owner is done.
    is_over: Arc<AtomicBool>,
}

impl Session {
    /// Makes the lease.
    pub fn start(client: &mut Client, ttl: i64, until: Instant) -> Result<Session, Error> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted: pb::LeaseGrantResponse = client.call(Method::LeaseGrant, &request, until)?;
        let has_expired = Arc::new(AtomicBool::new(false));
        let is_over = Arc::new(AtomicBool::new(false));
        // It goes on when the program is asked to end: the key is given back after that.
        let settings = Settings { stop: is_over.clone(), ..client.settings().clone() };
        let (lease, ttl) =
            (granted.id, Duration::from_secs(granted.ttl.clamp(1, TTL_MAX_S) as u64));
        let expired = has_expired.clone();
        std::thread::spawn(move || {
            keep(Client::new(settings), lease, ttl);
            expired.store(true, Ordering::Relaxed);
        });
        Ok(Session { lease, ttl, has_expired, is_over })
    }

    pub fn has_expired(&self) -> bool {
        self.has_expired.load(Ordering::Relaxed)
    }

    /// Ends the lease; its keys go with it.
    pub fn end(self, client: &mut Client, until: Instant) -> Result<(), Error> {
        let has_expired = self.has_expired();
        self.is_over.store(true, Ordering::Relaxed);
        let request = pb::LeaseRevokeRequest { id: self.lease };
        match client.call_anywhere::<pb::LeaseRevokeResponse>(Method::LeaseRevoke, &request, until)
        {
            // An earlier attempt has revoked it. Otherwise it has expired, and its owner must hear that.
            Err(error)
                if error.says("requested lease not found")
                    && client.was_repeated
                    && !has_expired =>
            {
                Ok(())
            }
            result => result.map(|_| ()),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Returns when the lease has ended, or is not needed any more.
fn keep(mut client: Client, lease: i64, ttl: Duration) {
    let mut renewals = Renewals::after(lease, Instant::now(), ttl);
    loop {
        match renewals.next(&mut client) {
            Ok(response) if response.ttl > 0 => {}
            Ok(_) | Err(Error::Interrupted) => return,
            Err(_) if Instant::now() >= renewals.expires => return,
            // There is time left for another attempt.
            Err(_) => std::thread::sleep(WAIT_MAX),
        }
    }
}

/// Renews a lease after each third of its time to live, at whichever member answers.
pub struct Renewals {
    lease: i64,
    due: Instant,
    /// Without a renewal until then, the lease has to be taken for expired.
    expires: Instant,
}

impl Renewals {
    /// The first renewal is due at once, and has to succeed by `until`.
    pub fn new(lease: i64, until: Instant) -> Renewals {
        Renewals { lease, due: Instant::now(), expires: until }
    }

    fn after(lease: i64, renewed: Instant, ttl: Duration) -> Renewals {
        Renewals { lease, due: renewed + ttl / 3, expires: renewed + ttl }
    }

    /// Waits for the next renewal, and makes it. A time of 0 in the response says that there is no such lease.
    pub fn next(&mut self, client: &mut Client) -> Result<pb::LeaseKeepAliveResponse, Error> {
        while let Some(left) = self.due.checked_duration_since(Instant::now()) {
            if client.settings().stop.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
            std::thread::sleep(WAIT_MAX.min(left));
        }
        let request = pb::LeaseKeepAliveRequest { id: self.lease };
        // After a pause of this process, the cluster is still asked whether the lease exists.
        let until = self.expires.max(Instant::now() + FIRST_ATTEMPT);
        let response: pb::LeaseKeepAliveResponse =
            client.call_anywhere(Method::LeaseKeepAlive, &request, until)?;
        let ttl = Duration::from_secs(response.ttl.clamp(0, TTL_MAX_S).unsigned_abs());
        *self = Renewals::after(self.lease, client.last_attempt, ttl);
        Ok(response)
    }
}
