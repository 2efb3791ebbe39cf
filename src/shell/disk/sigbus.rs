//! The SIGBUS handler. The kernel sends SIGBUS if a page of the mapped store file cannot be read, because the disk
//! failed or the file was truncated. A memory access cannot return an error, so the handler prints the file offset. It
//! then restarts the process for a repair if one is possible, and aborts otherwise.

use crate::shell::runtime::restart;
use crate::store::Warmer;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

static BASE: AtomicUsize = AtomicUsize::new(0);
static LEN: AtomicUsize = AtomicUsize::new(0);

/// Installs the SIGBUS handler, which reports the file offset when a page of the memory-mapped store file cannot be
/// read. `map` gives the address range of that mapping. Each call replaces the range from the previous call.
pub fn install(map: Warmer) {
    let (base, len) = map.addresses();
    BASE.store(base, Ordering::SeqCst);
    LEN.store(len, Ordering::SeqCst);
    // SAFETY: all zeros is a valid `sigaction`. The handler is async-signal-safe: it only reads atomics, writes to a
    // descriptor, and executes or aborts.
    let installed = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle as *const () as usize;
        // Without `SA_NODEFER`, the signal would stay blocked in the restarted process.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_NODEFER;
        libc::sigaction(libc::SIGBUS, &action, std::ptr::null_mut())
    };
    if installed != 0 {
        let error = io::Error::last_os_error();
        tracing::warn!(error = %error, "could not install the handler for unreadable pages");
    }
}

extern "C" fn handle(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`, which has a fault address for SIGBUS.
    let address = unsafe { (*info).si_addr() } as usize;
    // An address below the map wraps around to a huge offset, so one comparison checks both ends.
    let offset = address.wrapping_sub(BASE.load(Ordering::SeqCst));
    let mut line = Line { bytes: [0; 128], len: 0 };
    let is_store = offset < LEN.load(Ordering::SeqCst);
    if is_store {
        line.push(b"ringd: the store's file cannot be read at offset ");
        line.number(offset);
        line.push(b": the disk has failed, or the file was cut; the member stops\n");
    } else {
        line.push(b"ringd: SIGBUS outside of the store's file\n");
    }
    let mut stderr = libc::pollfd { fd: libc::STDERR_FILENO, events: libc::POLLOUT, revents: 0 };
    // SAFETY: the buffers are local and outlive the calls. Their results do not matter.
    unsafe {
        // Poll first, because writing to a full pipe would block forever.
        if libc::poll(&mut stderr, 1, 0) == 1 {
            libc::write(libc::STDERR_FILENO, line.bytes.as_ptr().cast(), line.len);
        }
    }
    if is_store {
        restart::after_unreadable_page();
    }
    std::process::abort();
}

/// A fixed-size text buffer, because a signal handler must not allocate.
struct Line {
    bytes: [u8; 128],
    len: usize,
}

impl Line {
    fn push(&mut self, text: &[u8]) {
        for byte in text {
            if let Some(place) = self.bytes.get_mut(self.len) {
                *place = *byte;
                self.len += 1;
            }
        }
    }

    fn number(&mut self, number: usize) {
        let mut unit = 1;
        while number / unit >= 10 {
            unit *= 10;
        }
        while unit > 0 {
            self.push(&[b'0' + (number / unit % 10) as u8]);
            unit /= 10;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Map;

    #[test]
    fn sigbus_handler_uses_the_most_recently_registered_memory_mapping() {
        for bytes in [1 << 20, 1 << 21] {
            let (map, _memory) = Map::memory(bytes);
            install(map.warmer());
            let told = (BASE.load(Ordering::SeqCst), LEN.load(Ordering::SeqCst));
            assert_eq!(told, map.warmer().addresses());
        }
    }

    #[test]
    fn numbers_are_formatted_without_allocation() {
        for number in [0, 7, 10, 99, 100, 1_234_567, usize::MAX] {
            let mut line = Line { bytes: [0; 128], len: 0 };
            line.number(number);
            assert_eq!(&line.bytes[..line.len], number.to_string().as_bytes());
        }
    }
}
