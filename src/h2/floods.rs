//! Leaky-bucket rate limits for frames that are cheap for the client to send but costly for the server.

use super::limits::Rate;

/// The fixed-point scale of the leaky-bucket rate limiters: one event, such as a stream reset, adds this many units to
/// a bucket. With whole events as the unit, the amount that leaks out in a few milliseconds would round to zero.
const SCALE: u64 = 1_000;

#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Bucket {
    level: u64,
    at_ms: u64,
}

impl Bucket {
    /// Counts one event, such as a stream reset, against `rate`. Returns false if the event exceeds that rate limit.
    pub fn admit(&mut self, rate: Rate, now_ms: u64) -> bool {
        let elapsed_ms = now_ms.saturating_sub(self.at_ms);
        // Events per second equal thousandths of an event per millisecond, so this needs no scaling.
        let leaked = elapsed_ms.saturating_mul(u64::from(rate.per_second));
        self.at_ms = now_ms;
        self.level = self.level.saturating_sub(leaked);
        let is_admitted = self.level + SCALE <= u64::from(rate.burst) * SCALE;
        self.level += if is_admitted { SCALE } else { 0 };
        is_admitted
    }
}

#[derive(Debug, Default)]
pub(super) struct Floods {
    pub peer_resets: Bucket,
    pub own_resets: Bucket,
    pub settings: Bucket,
    pub empty_data: Bucket,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaky_bucket_allows_burst_then_steady_rate() {
        let rate = Rate { burst: 3, per_second: 2 };
        let mut bucket = Bucket::default();
        let admitted: Vec<_> = [0, 0, 0, 0, 400, 500, 1_500, 1_500, 1_500, 60_000]
            .into_iter()
            .map(|now_ms| bucket.admit(rate, now_ms))
            .collect();
        let expected = [true, true, true, false, false, true, true, true, false, true];
        assert_eq!(admitted, expected);
    }
}
