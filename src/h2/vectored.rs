//! An output buffer for vectored writes: small writes are copied, and large chunks are referenced without copying.

use bytes::{Buf, Bytes};
use std::io::IoSlice;

/// A destination for a connection's output.
pub trait Sink {
    fn len(&self) -> usize;
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Returns a buffer to write to. Bytes appended to it follow all earlier output.
    fn buffer(&mut self) -> &mut Vec<u8>;
    /// Appends a chunk, which the sink may keep by reference instead of copying it.
    fn share(&mut self, octets: Bytes);
}

impl Sink for Vec<u8> {
    fn len(&self) -> usize {
        self.len()
    }

    fn buffer(&mut self) -> &mut Vec<u8> {
        self
    }

    fn share(&mut self, octets: Bytes) {
        self.extend_from_slice(&octets);
    }
}

#[derive(Debug, Default)]
pub struct IoVectors {
    buffer: Vec<u8>,
    /// Chunks of output that are referenced instead of copied. Each comes with the offset in `buffer` at which it must
    /// be inserted when the output is written.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Sink for IoVectors {
    fn len(&self) -> usize {
        self.buffer.len() + self.shared_bytes
    }

    fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    fn share(&mut self, octets: Bytes) {
        self.shared_bytes += octets.len();
        self.shared.push((self.buffer.len(), octets));
    }
}

impl IoVectors {
    /// Discards the output but keeps the allocated capacity.
    pub fn clear(&mut self) {
        self.buffer.clear();
        self.shared.clear();
        self.shared_bytes = 0;
    }

    /// Returns the output as one slice, or `None` if it is not contiguous because some chunks are held by reference.
    pub fn as_slice(&self) -> Option<&[u8]> {
        self.shared.is_empty().then_some(&self.buffer)
    }

    /// Makes the output contiguous by copying in the chunks that are held by reference. Returns the resulting buffer,
    /// which the caller may modify.
    pub fn flatten(&mut self) -> &mut Vec<u8> {
        if !self.shared.is_empty() {
            self.buffer = self.rest(0);
            self.shared.clear();
            self.shared_bytes = 0;
        }
        &mut self.buffer
    }

    /// Returns a copy of the output from offset `from` on.
    pub fn rest(&self, from: usize) -> Vec<u8> {
        let mut rest = Vec::with_capacity(self.len().saturating_sub(from));
        self.slices(from).for_each(|slice| rest.extend_from_slice(slice));
        rest
    }

    /// Appends the output from offset `from` on to `out`, as slices for one vectored write.
    pub fn io_slices<'a>(&'a self, from: usize, out: &mut impl Extend<IoSlice<'a>>) {
        out.extend(self.slices(from).map(IoSlice::new));
    }

    fn slices(&self, mut from: usize) -> impl Iterator<Item = &[u8]> {
        let mut at = 0;
        let ends = self.shared.iter().map(|(end, octets)| (*end, octets.chunk()));
        // A final empty chunk makes the loop yield the bytes in `buffer` after the last shared one.
        let ends = ends.chain(std::iter::once((self.buffer.len(), &[][..])));
        let chunks = ends.flat_map(move |(end, octets)| {
            let own = &self.buffer[at..end];
            at = end;
            [own, octets]
        });
        chunks.filter_map(move |chunk| {
            let skipped = from.min(chunk.len());
            from -= skipped;
            Some(&chunk[skipped..]).filter(|chunk| !chunk.is_empty())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_and_referenced_chunks_keep_their_order_in_the_output() {
        let mut gathered = IoVectors::default();
        let mut flat: Vec<u8> = Vec::new();
        for chunk in [&b"a"[..], b"", b"bcd", b"ef"] {
            for sink in [&mut gathered as &mut dyn Sink, &mut flat] {
                sink.share(Bytes::copy_from_slice(chunk));
                sink.buffer().extend_from_slice(b"-");
                sink.share(Bytes::copy_from_slice(chunk));
            }
            assert_eq!(gathered.len(), flat.len());
        }
        gathered.buffer().extend_from_slice(b"end");
        flat.extend_from_slice(b"end");
        assert_eq!(gathered.as_slice(), None);
        for from in 0..=flat.len() {
            let mut slices: Vec<IoSlice<'_>> = Vec::new();
            gathered.io_slices(from, &mut slices);
            assert!(slices.iter().all(|slice| !slice.is_empty()));
            let joined: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
            assert_eq!(joined, flat[from..]);
            assert_eq!(gathered.rest(from), flat[from..]);
        }
        assert_eq!(gathered.flatten(), &flat);
        assert_eq!(gathered.as_slice(), Some(&flat[..]));
        gathered.clear();
        assert!(gathered.is_empty());
    }
}
