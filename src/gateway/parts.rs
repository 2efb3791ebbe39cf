//! Converts a gRPC message to JSON while it is produced, so that a large response never exists as a whole.

use std::fmt::Write;

use prost::encoding::{WireType, decode_key, decode_varint};

use super::encode::{self, Escape, Malformed};
use crate::proto::schema::{Field, Kind, MESSAGES, Method};

/// A gRPC message begins with a flag and its length.
const PREFIX_LEN: usize = 5;
/// The key and the length of a field are two varints.
const HEAD_BYTES_MAX: usize = 20;

/// A message whose end has not arrived.
struct Level {
    fields: &'static [Field],
    left_bytes: usize,
    /// The index of the last field in the JSON, and a bit for each field so far.
    last: Option<usize>,
    seen: u64,
}

/// The result equals that of [`super::response`] or [`super::streamed`], if the fields come in the order of the schema.
pub(crate) struct Parts {
    method: &'static Method,
    /// The beginning of a field that is not complete yet.
    rest: Vec<u8>,
    levels: Vec<Level>,
}

impl Parts {
    pub fn new(method: &'static Method) -> Parts {
        Parts { method, rest: Vec::new(), levels: Vec::new() }
    }

    pub fn is_within_message(&self) -> bool {
        !self.levels.is_empty() || !self.rest.is_empty()
    }

    /// Takes the next bytes of a message with its gRPC prefix, and returns the next JSON.
    pub fn push(&mut self, bytes: &[u8]) -> Result<String, Malformed> {
        let mut input = std::mem::take(&mut self.rest);
        input.extend_from_slice(bytes);
        let (mut rest, mut out) = (&input[..], String::with_capacity(input.len() / 2 * 3));
        while let Some(used) = self.step(rest, &mut out)? {
            rest = &rest[used..];
        }
        self.rest = rest.to_vec();
        Ok(out)
    }

    /// Converts one field, or the beginning or end of a message. Returns the bytes used, or `None` if they are too few.
    fn step(&mut self, bytes: &[u8], out: &mut String) -> Result<Option<usize>, Malformed> {
        let is_line = self.method.server_streams;
        let Some(level) = self.levels.last_mut() else {
            let Some([_, len @ ..]) = bytes.first_chunk::<PREFIX_LEN>() else { return Ok(None) };
            out.push_str(if is_line { "{\"result\":" } else { "" });
            self.open(self.method.response, u32::from_be_bytes(*len) as usize, out)?;
            return Ok(Some(PREFIX_LEN));
        };
        if level.left_bytes == 0 {
            level.end_field(out);
            self.levels.pop();
            out.push_str(if is_line && self.levels.is_empty() { "}}\n" } else { "}" });
            return Ok(Some(0));
        }
        let Some((number, head_len, body_len)) = head(bytes) else {
            let may_grow = bytes.len() < HEAD_BYTES_MAX.min(level.left_bytes);
            return if may_grow { Ok(None) } else { Err(Malformed) };
        };
        let len = head_len.checked_add(body_len).filter(|it| *it <= level.left_bytes);
        let len = len.ok_or(Malformed)?;
        if let Some(index) = level.fields.iter().position(|it| it.number == number)
            && let Kind::Message(of) = level.fields[index].kind
        {
            level.left_bytes -= len;
            level.begin_value(index, out)?;
            self.open(of, body_len, out)?;
            return Ok(Some(head_len));
        }
        let Some(whole) = bytes.get(..len) else { return Ok(None) };
        level.left_bytes -= len;
        for (index, value) in encode::fields(level.fields, whole)? {
            let field = &level.fields[index];
            if !value.is_omitted(field) {
                level.begin_value(index, out)?;
                encode::value(
                    field,
                    &value,
                    if is_line { Escape::Html } else { Escape::Plain },
                    out,
                )?;
            }
        }
        Ok(Some(len))
    }

    fn open(&mut self, of: usize, left_bytes: usize, out: &mut String) -> Result<(), Malformed> {
        let fields = MESSAGES.get(of).ok_or(Malformed)?.fields;
        self.levels.push(Level { fields, left_bytes, last: None, seen: 0 });
        out.push('{');
        Ok(())
    }
}

impl Level {
    /// Writes what precedes a value. A field cannot continue after another one.
    fn begin_value(&mut self, index: usize, out: &mut String) -> Result<(), Malformed> {
        let field = &self.fields[index];
        if field.repeated && self.last == Some(index) {
            out.push(',');
            return Ok(());
        }
        let bit = 1_u64.checked_shl(index as u32).filter(|it| self.seen & it == 0);
        self.seen |= bit.ok_or(Malformed)?;
        self.end_field(out);
        let comma = if self.last.replace(index).is_some() { "," } else { "" };
        // Writing to a `String` cannot fail.
        let _ = write!(out, "{comma}\"{}\":{}", field.name, if field.repeated { "[" } else { "" });
        Ok(())
    }

    fn end_field(&self, out: &mut String) {
        if self.last.is_some_and(|it| self.fields[it].repeated) {
            out.push(']');
        }
    }
}

/// The number of the first field, the length of its key and varint, and that of its further bytes.
fn head(bytes: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = bytes;
    let (number, wire) = decode_key(&mut rest).ok()?;
    let varint = decode_varint(&mut rest).ok()?;
    let body_len = match wire {
        WireType::Varint => 0,
        WireType::LengthDelimited => usize::try_from(varint).ok()?,
        _ => return None,
    };
    Some((number, bytes.len() - rest.len(), body_len))
}
