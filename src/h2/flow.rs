//! Flow control windows (RFC 9113, 5.2 and 6.9).

use super::limits::WINDOW_BYTES_MAX;

/// A flow-control error: a window grew above 2^31 - 1 bytes, or the peer sent more bytes than its window allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowError;

/// The number of bytes that the server may still send. It can go negative if the peer lowers its initial window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendWindow(i64);

impl SendWindow {
    pub fn new(initial_bytes: u32) -> SendWindow {
        SendWindow(i64::from(initial_bytes))
    }

    #[inline]
    pub fn available(self) -> usize {
        usize::try_from(self.0).unwrap_or(0)
    }

    /// Applies a WINDOW_UPDATE.
    pub fn grow(&mut self, increment: u32) -> Result<(), FlowError> {
        self.shift(i64::from(increment))
    }

    /// Applies a WINDOW_UPDATE that has followed a change of `unshifted` bytes, which is applied later.
    pub(super) fn grow_before_shift(
        &mut self,
        increment: u32,
        unshifted: i64,
    ) -> Result<(), FlowError> {
        SendWindow(self.0 + unshifted).grow(increment)?;
        self.0 += i64::from(increment);
        Ok(())
    }

    /// Applies a change of SETTINGS_INITIAL_WINDOW_SIZE (RFC 9113, 6.9.2).
    pub fn shift(&mut self, difference: i64) -> Result<(), FlowError> {
        let shifted = self.0 + difference;
        if shifted > i64::from(WINDOW_BYTES_MAX) {
            return Err(FlowError);
        }
        self.0 = shifted;
        Ok(())
    }

    /// Subtracts `sent` bytes from the window. The caller must not send more bytes than `available` returns.
    #[inline]
    pub fn take(&mut self, sent: usize) {
        self.0 -= sent as i64;
    }
}

/// An HTTP/2 receive window. `open` is the number of bytes that the peer may still send. `owed` is the number of bytes
/// that the application has consumed but that no WINDOW_UPDATE has credited yet.
///
/// Invariant: `open + owed + bytes received but not yet consumed == size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveWindow {
    open: u32,
    owed: u32,
    size: u32,
}

impl ReceiveWindow {
    pub fn new(size: u32) -> ReceiveWindow {
        ReceiveWindow { open: size, owed: 0, size }
    }

    #[inline]
    pub fn receive(&mut self, bytes: u32) -> Result<(), FlowError> {
        self.open = self.open.checked_sub(bytes).ok_or(FlowError)?;
        Ok(())
    }

    /// Makes updates due as often as for a window of `size`.
    pub(super) fn update_as_if(&mut self, size: u32) {
        self.size = size;
    }

    /// Records that the application has consumed `bytes` received bytes. Once these add up to half the window, returns
    /// their total, which the caller must send in a WINDOW_UPDATE.
    #[inline]
    pub fn consume(&mut self, bytes: u32) -> Option<u32> {
        self.owed += bytes;
        // Wait for half the window, so that small requests cause no WINDOW_UPDATE each. An increment of 0 would be a
        // protocol error (RFC 9113, 6.9).
        if self.owed == 0 || self.owed < self.size / 2 {
            return None;
        }
        self.open += self.owed;
        Some(std::mem::take(&mut self.owed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn send_window_can_go_negative_but_not_exceed_2_gib() {
        let mut window = SendWindow::new(65_535);
        window.take(60_000);
        window.shift(-65_535).unwrap();
        assert_eq!((window, window.available()), (SendWindow(-60_000), 0));
        window.grow(60_001).unwrap();
        assert_eq!(window.available(), 1);
        assert_eq!(window.grow(WINDOW_BYTES_MAX), Err(FlowError));
        window.grow(WINDOW_BYTES_MAX - 1).unwrap();
        assert_eq!(window.available(), WINDOW_BYTES_MAX as usize);
    }

    #[test]
    fn window_update_is_due_after_half_the_window_is_consumed() {
        let mut window = ReceiveWindow::new(100);
        window.receive(60).unwrap();
        assert_eq!(window.consume(49), None);
        assert_eq!(window.receive(41), Err(FlowError));
        assert_eq!(window.consume(11), Some(60));
        window.receive(100).unwrap();
        assert_eq!(window.consume(100), Some(100));
        assert_eq!(ReceiveWindow::new(0).consume(0), None);
    }
}
