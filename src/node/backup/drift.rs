//! Notices a wall clock that is adjusted without a jump, as NTP does it after a machine was paused.
//!
//! A restore takes a later date of the store as proof for all earlier times of a writer. That holds only if the clock has
//! not caught up in between. So a large adjustment begins a new writer, also while the store cannot be reached.

/// The sum of adjustments that ends a writer.
const DRIFT_MS: u64 = 1_000;
/// One millisecond in this time is not counted. That is twice the usual error of a quartz, which NTP corrects all the time.
const ALLOWANCE_INTERVAL_MS: u64 = 5_000;

#[derive(Default)]
pub(super) struct Drift {
    /// How much the monotonic clock has been adjusted. NTP changes its speed together with that of the wall clock.
    pub slewed_ms: i64,
    /// The difference between the wall clock and the hardware's clock that counts as no drift, and the monotonic time at
    /// which it was last moved.
    anchor: Option<(u64, u64)>,
}

impl Drift {
    /// Forgets the adjustments so far.
    pub fn reset(&mut self) {
        self.anchor = None;
    }

    /// Returns whether the clock has drifted too far. If so, the count begins anew.
    pub fn exceeds_limit(&mut self, unix_ms_at_zero: u64, now_ms: u64) -> bool {
        let lead_ms = unix_ms_at_zero.saturating_add_signed(self.slewed_ms);
        let (anchor_ms, moved_ms) = self.anchor.get_or_insert((lead_ms, now_ms));
        let allowed_ms = now_ms.saturating_sub(*moved_ms) / ALLOWANCE_INTERVAL_MS;
        *anchor_ms = lead_ms
            .clamp(anchor_ms.saturating_sub(allowed_ms), anchor_ms.saturating_add(allowed_ms));
        *moved_ms += allowed_ms * ALLOWANCE_INTERVAL_MS;
        self.anchor.take_if(|(anchor_ms, _)| anchor_ms.abs_diff(lead_ms) > DRIFT_MS).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn correction_of_a_quartz_is_no_drift_but_catching_up_is() {
        for (ppm, wanted) in [(100, 0), (-100, 0), (80_000, 7_714), (-80_000, 7_714)] {
            let mut drift = Drift::default();
            let exceeded = (0..108_000).filter(|second| {
                drift.slewed_ms = second * ppm / 1_000;
                drift.exceeds_limit(1 << 40, *second as u64 * 1_000)
            });
            assert_eq!(exceeded.count(), wanted, "{ppm} ppm");
        }
    }
}
