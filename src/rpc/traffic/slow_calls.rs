//! Limits the log lines about slow calls. Under overload, all calls of a flood are slow.

const LINES_PER_SECOND: u64 = 100;

#[derive(Default)]
pub struct SlowCalls {
    second: u64,
    lines: u64,
    omitted: u64,
}

impl SlowCalls {
    /// Counts a slow call. If it may be logged, returns how many were not since the last line.
    pub fn admit(&mut self, now_ms: u64) -> Option<u64> {
        if std::mem::replace(&mut self.second, now_ms / 1_000) != self.second {
            self.lines = 0;
        }
        if self.lines == LINES_PER_SECOND {
            self.omitted += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_line_counts_the_omitted_calls() {
        let mut calls = SlowCalls::default();
        assert_eq!(Vec::from_iter((0..250).filter_map(|ms| calls.admit(ms))), [0; 100]);
        assert_eq!([1_000, 1_001].map(|ms| calls.admit(ms)), [Some(150), Some(0)]);
    }
}
