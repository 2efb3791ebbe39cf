//! Tells the logins of the watch streams that `auth enable` has ended from the other logins of their connection.

/// A client logs in at once for a stream that has ended, unless it does so at another member. The Go client waits longer than this
/// before it opens a keep-alive stream again.
const LOGIN_WITHIN_MS: u64 = 400;

#[derive(Default)]
pub struct ForcedLogins {
    /// The number of ended streams whose login has not been queued yet.
    expected: u32,
    /// Those logins arrive before this time; 0 if no stream has ended.
    until_ms: u64,
    /// Whether the client has ever tried to log in.
    has_password: bool,
}

impl ForcedLogins {
    pub fn note_ended_stream(&mut self, now_ms: u64) {
        self.expected = self.expected.saturating_add(1);
        self.until_ms = now_ms + LOGIN_WITHIN_MS;
    }

    /// Notes a login that has arrived at `arrival_ms`, and returns whether it is a forced one.
    pub fn note_login(&mut self, arrival_ms: u64, now_ms: u64) -> bool {
        self.has_password = true;
        let is_forced = self.expected > 0 && arrival_ms < self.until_ms;
        if is_forced {
            // A burst takes a while to arrive, and refused logins are repeated.
            self.until_ms = now_ms + LOGIN_WITHIN_MS;
        }
        is_forced
    }

    /// Notes that a forced login was queued.
    pub fn note_queued(&mut self) {
        self.expected -= 1;
    }

    /// Whether the client resumes watchers, and can get a token for them.
    pub fn may_log_in_again(&self) -> bool {
        self.until_ms > 0 && self.has_password
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_of_logins_is_forced_until_it_pauses() {
        let mut logins = ForcedLogins::default();
        logins.note_ended_stream(1_000);
        let forced = [1_300, 1_600, 1_900, 2_300].map(|ms| logins.note_login(ms, ms));
        assert_eq!(forced, [true, true, true, false]);
    }
}
