//! Appends to the small buffers in which keys are built.

use smallvec::{Array, SmallVec};

/// Like `extend_from_slice`, which calls `memmove` twice and is not inlined.
#[inline]
pub(crate) fn append<A: Array<Item = u8>>(buffer: &mut SmallVec<A>, bytes: &[u8]) {
    let len = buffer.len();
    if buffer.capacity() - len < bytes.len() {
        buffer.reserve(bytes.len());
    }
    // SAFETY: the capacity suffices, the borrows cannot overlap, and all bytes up to the new length are written.
    unsafe {
        buffer.as_mut_ptr().add(len).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        buffer.set_len(len + bytes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_within_and_beyond_the_inline_capacity() {
        let (mut buffer, mut expected) = (SmallVec::<[u8; 10]>::new(), Vec::new());
        for len in 0..20 {
            append(&mut buffer, &vec![len; len.into()]);
            expected.resize(expected.len() + usize::from(len), len);
            assert_eq!(buffer[..], expected);
        }
    }
}
