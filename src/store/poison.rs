//! Tells AddressSanitizer which frames are vacant. Their chunks stay mapped, so it could not otherwise detect a use
//! after free. Only `tests/tools/sanitize` enables this.

use super::page::Page;

// SAFETY: the signatures are those of `sanitizer/asan_interface.h`. Neither function touches the memory.
#[cfg(ringd_asan)]
unsafe extern "C" {
    safe fn __asan_poison_memory_region(address: *const Page, bytes: usize);
    safe fn __asan_unpoison_memory_region(address: *const Page, bytes: usize);
}

/// Poisons or unpoisons these pages. AddressSanitizer reports any access to a poisoned page.
#[cfg(ringd_asan)]
pub fn set(first: *const Page, pages: usize, is_poisoned: bool) {
    if is_poisoned {
        __asan_poison_memory_region(first, pages * size_of::<Page>());
    } else {
        __asan_unpoison_memory_region(first, pages * size_of::<Page>());
    }
}

#[cfg(not(ringd_asan))]
#[inline(always)]
pub fn set(_first: *const Page, _pages: usize, _is_poisoned: bool) {}
