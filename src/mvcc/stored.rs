//! Reads the `KeyValue` of a stored change, whether it is stored whole, in chunks or compressed.

use std::borrow::Cow;

use super::chunks;
use super::compression::{self, Compressed};
use super::error::MvccError;
use super::record::{Record, Rest, key_of, value_of};
use super::revision::Revision;
use super::wire::{put_varint, tag_bytes};
use crate::store::View;

/// The encoded `mvccpb.KeyValue` of a put or delete in the store. Chunks are read, and a value is decompressed, only on
/// demand.
#[derive(Clone, Copy)]
pub struct Stored<'a> {
    /// The whole encoded `KeyValue`, or its beginning if `rest` is set. The beginning includes at least the key.
    pub(super) head: &'a [u8],
    rest: Option<Rest<'a>>,
    view: View<'a>,
    revision: Revision,
    reads_ahead: bool,
}

impl<'a> Stored<'a> {
    pub(super) fn new(view: View<'a>, revision: Revision, record: &Record<'a>) -> Stored<'a> {
        Stored { head: record.head, rest: record.rest, view, revision, reads_ahead: false }
    }

    /// Enables disk read-ahead when this value's chunks are read. For callers that will also read the changes at the
    /// following revisions.
    pub(super) fn in_order(self) -> Stored<'a> {
        Stored { reads_ahead: true, ..self }
    }

    pub fn encoded_len(&self) -> usize {
        self.head.len() + self.rest.map_or(0, Rest::len)
    }

    pub(super) fn key(&self) -> Result<&'a [u8], MvccError> {
        key_of(self.head).ok_or_else(malformed)
    }

    /// Passes the encoded `KeyValue` to `visit`, in one or more parts.
    #[inline]
    pub(super) fn visit(&self, mut visit: impl FnMut(&[u8])) -> Result<(), MvccError> {
        visit(self.head);
        match self.rest {
            None => Ok(()),
            Some(Rest::Chunked(chunked)) => chunks::visit_record(
                self.view,
                self.revision,
                chunked,
                self.reads_ahead,
                &mut visit,
            ),
            Some(rest) => {
                let mut bytes = Vec::with_capacity(rest.len());
                self.append_rest(rest, &mut bytes).map(|()| visit(&bytes))
            }
        }
    }

    /// Reads all pages that hold the `KeyValue`, without decompressing it. Residency probes use this.
    pub(super) fn touch(&self) -> Result<(), MvccError> {
        match self.rest {
            Some(Rest::Compressed { descriptor, .. }) => compression::touch(self.view, descriptor),
            _ => self.visit(|_| {}),
        }
    }

    /// Appends the encoded `KeyValue` to `out` as protobuf field `field`.
    #[inline]
    pub(super) fn put(&self, out: &mut Vec<u8>, field: u8) -> Result<(), MvccError> {
        out.push(tag_bytes(field));
        put_varint(out, self.encoded_len() as u64);
        self.append(out)
    }

    /// Appends the encoded `KeyValue` to `out`.
    #[inline]
    pub(super) fn append(&self, out: &mut Vec<u8>) -> Result<(), MvccError> {
        self.view.charge(self.encoded_len() as u64);
        out.reserve(self.encoded_len());
        out.extend_from_slice(self.head);
        self.rest.map_or(Ok(()), |rest| self.append_rest(rest, out))
    }

    fn append_rest(&self, rest: Rest<'_>, out: &mut Vec<u8>) -> Result<(), MvccError> {
        let Stored { view, revision, reads_ahead, .. } = *self;
        match rest {
            Rest::Chunked(chunked) => {
                let append = &mut |chunk: &[u8]| out.extend_from_slice(chunk);
                chunks::visit_record(view, revision, chunked, reads_ahead, append)
            }
            Rest::Compressed { len, descriptor } => {
                // An older base is not on the way of a scan in revision order, so reading ahead of it is useless.
                let ahead_of = reads_ahead.then_some(revision);
                Compressed::read(view, descriptor, len, ahead_of)?.append(out)
            }
        }
    }

    pub fn whole(&self) -> Result<Cow<'a, [u8]>, MvccError> {
        if self.rest.is_none() {
            return Ok(self.head.into());
        }
        let mut whole = Vec::new();
        self.append(&mut whole)?;
        Ok(whole.into())
    }

    pub(super) fn value(&self) -> Result<Cow<'a, [u8]>, MvccError> {
        self.value_beginning(usize::MAX).map(|(value, _)| value)
    }

    /// Returns at least the first `wanted` bytes of the value, and whether they are the whole value. A large compressed
    /// value is decompressed only that far.
    pub(super) fn value_beginning(
        &self,
        wanted: usize,
    ) -> Result<(Cow<'a, [u8]>, bool), MvccError> {
        if let Some(Rest::Compressed { len, descriptor }) = self.rest {
            let (compressed, mut value) =
                (Compressed::read(self.view, descriptor, len, None)?, Vec::new());
            compressed.append_beginning(wanted, &mut value)?;
            let is_whole = value.len() == compressed.value_len;
            return Ok((value.into(), is_whole));
        }
        let value = match self.whole()? {
            Cow::Borrowed(whole) => value_of(whole).map(Cow::Borrowed),
            Cow::Owned(whole) => value_of(&whole).map(|value| value.to_vec().into()),
        };
        Ok((value.ok_or_else(malformed)?, true))
    }
}

fn malformed() -> MvccError {
    MvccError::damaged("a stored message is malformed")
}
