//! A session: a lease that a background thread keeps alive. Locks and elections attach their keys to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::error::Error;
use super::{ATTEMPT_TIMEOUT_MIN, Client, Settings, WAIT_MAX};
use crate::client::Method;
use crate::proto::etcdserverpb as pb;

/// The longest TTL that etcd grants, in seconds.
const TTL_MAX_S: i64 = 9_000_000_000;

pub struct Session {
    pub lease: i64,
    pub ttl: Duration,
    has_expired: Arc<AtomicBool>,
    /// Tells the thread that keeps the lease alive to stop. It is set when this session is ended or dropped.
    is_over: Arc<AtomicBool>,
}

impl Session {
    /// Requests a lease of `ttl` seconds, and starts the thread that keeps it alive. `until` is the request's deadline.
    pub fn start(client: &mut Client, ttl: i64, until: Instant) -> Result<Session, Error> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted: pb::LeaseGrantResponse = client.call(Method::LeaseGrant, &request, until)?;
        let has_expired = Arc::new(AtomicBool::new(false));
        let is_over = Arc::new(AtomicBool::new(false));
        // Use a separate stop flag: after Ctrl-C, the lease must stay alive until the key is released.
        let settings = Settings { stop: is_over.clone(), ..client.settings().clone() };
        // The TTL comes from the server. The bounds keep the renewal interval above zero and the deadlines from
        // overflowing.
        let (lease, ttl) =
            (granted.id, Duration::from_secs(granted.ttl.clamp(1, TTL_MAX_S) as u64));
        let expired = has_expired.clone();
        std::thread::spawn(move || {
            keep_alive(Client::new(settings), lease, ttl);
            expired.store(true, Ordering::Relaxed);
        });
        Ok(Session { lease, ttl, has_expired, is_over })
    }

    pub fn has_expired(&self) -> bool {
        self.has_expired.load(Ordering::Relaxed)
    }

    /// Revokes the lease, which deletes its keys.
    pub fn end(self, client: &mut Client, until: Instant) -> Result<(), Error> {
        let has_expired = self.has_expired();
        self.is_over.store(true, Ordering::Relaxed);
        let request = pb::LeaseRevokeRequest { id: self.lease };
        match client.call_anywhere::<pb::LeaseRevokeResponse>(Method::LeaseRevoke, &request, until)
        {
            // An earlier attempt has revoked the lease. In all other cases it expired, and the caller must be told.
            Err(error)
                if error.has_message("requested lease not found")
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

/// Keeps the lease alive. Returns when the lease has expired or the session has ended.
fn keep_alive(mut client: Client, lease: i64, ttl: Duration) {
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

/// Renews a lease every third of its TTL, through any member that responds.
pub struct Renewals {
    lease: i64,
    due: Instant,
    /// The lease must be assumed expired if it is not renewed by this time.
    expires: Instant,
}

impl Renewals {
    /// Creates the renewal schedule of `lease`. The first renewal is due at once, and has to succeed by the time
    /// `until`.
    pub fn new(lease: i64, until: Instant) -> Renewals {
        Renewals { lease, due: Instant::now(), expires: until }
    }

    fn after(lease: i64, renewed: Instant, ttl: Duration) -> Renewals {
        Renewals { lease, due: renewed + ttl / 3, expires: renewed + ttl }
    }

    /// Waits until the next renewal is due, then sends it. A TTL of 0 in the response means that the lease is gone.
    pub fn next(&mut self, client: &mut Client) -> Result<pb::LeaseKeepAliveResponse, Error> {
        while let Some(left) = self.due.checked_duration_since(Instant::now()) {
            if client.settings().stop.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
            std::thread::sleep(WAIT_MAX.min(left));
        }
        let request = pb::LeaseKeepAliveRequest { id: self.lease };
        // Even if this process was suspended past the expiry time, ask the cluster whether the lease still exists.
        let until = self.expires.max(Instant::now() + ATTEMPT_TIMEOUT_MIN);
        let response: pb::LeaseKeepAliveResponse =
            client.call_anywhere(Method::LeaseKeepAlive, &request, until)?;
        let ttl = Duration::from_secs(response.ttl.clamp(0, TTL_MAX_S).unsigned_abs());
        // Count from the time of sending: the server renewed the lease no earlier, so the expiry is never
        // overestimated.
        *self = Renewals::after(self.lease, client.last_attempt, ttl);
        Ok(response)
    }
}
