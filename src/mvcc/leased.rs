//! Encodes a lease's keys into a response. There may be millions, so they are measured and then written in bounded
//! steps.

use super::error::MvccError;
use super::reader::{Reader, extra_keys};
use super::wire::{put_bytes, varint_len};

#[derive(Debug)]
pub(super) struct LeasedKeys {
    lease: i64,
    /// The protobuf field number under which the lease's keys are written to the response.
    field: u8,
    /// Total encoded length in bytes of the lease's keys that `measure` has visited so far.
    pub len: u64,
    /// The key at which the next call of `measure` or `write` resumes. Empty to start at the lease's first key.
    next: Vec<u8>,
}

impl LeasedKeys {
    pub fn new(field: u8, lease: i64) -> LeasedKeys {
        LeasedKeys { lease, field, len: 0, next: Vec::new() }
    }

    /// Adds the encoded lengths of up to `keys_max` more keys of the lease to `len`. Returns true after the last key.
    pub fn measure(&mut self, reader: &Reader<'_>, keys_max: u64) -> Result<bool, MvccError> {
        // An empty `next` marks the start of a pass.
        let mut len = if self.next.is_empty() { 0 } else { self.len };
        let is_over = self.for_each(reader, keys_max, |key| {
            len += (1 + varint_len(key.len() as u64) + key.len()) as u64;
            true
        })?;
        self.len = len;
        Ok(is_over)
    }

    /// Appends up to `keys_max` more keys of the lease to `out`, and stops once `bytes_max` bytes are written. Returns
    /// true after the last key.
    pub fn write(
        &mut self,
        reader: &Reader<'_>,
        keys_max: u64,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        let (field, end) = (self.field, out.len().saturating_add(bytes_max));
        self.for_each(reader, keys_max, |key| {
            put_bytes(out, field, key);
            out.len() < end
        })
    }

    /// Passes up to `keys_max` more keys of the lease to `take`, and stops early if `take` returns false. Returns true
    /// once no keys are left.
    fn for_each(
        &mut self,
        reader: &Reader<'_>,
        keys_max: u64,
        mut take: impl FnMut(&[u8]) -> bool,
    ) -> Result<bool, MvccError> {
        let mut keys = reader.keys_of_lease(self.lease);
        keys.go_to(&self.next);
        let mut seen = 0;
        while let Some(key) = keys.next()? {
            seen += 1 + extra_keys(key);
            if !take(key) || seen >= keys_max {
                self.next.clear();
                self.next.extend_from_slice(key);
                // The smallest key after this one.
                self.next.push(0);
                return Ok(false);
            }
        }
        // The next pass starts from the first key.
        self.next.clear();
        Ok(true)
    }
}
