//! Converts protobuf to JSON like Go's `protojson`, using the schema's field names and omitting zero values.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::proto::schema::{ENUMS, Field, Kind, MESSAGES};

/// The bytes are not a valid message of the expected type. The server encoded them itself, so this is an internal
/// error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// Which characters are escaped in JSON strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Escape {
    Plain,
    /// Escape what JSON requires, and also characters that a browser could take for HTML markup. Go's `encoding/json`
    /// does this in etcd's streamed responses.
    Html,
}

/// Converts the encoded protobuf message `bytes` to JSON, and appends the JSON to `out`. `of` is the index of the
/// message type in the schema table `MESSAGES`.
pub fn message(of: usize, bytes: &[u8], escape: Escape, out: &mut String) -> Result<(), Malformed> {
    let message = MESSAGES.get(of).ok_or(Malformed)?;
    // Sort into schema order. The sort is stable, so repeated fields keep their order.
    let mut found = fields(message.fields, bytes)?;
    found.sort_by_key(|(index, _)| *index);
    out.push('{');
    let mut first = true;
    let mut rest = found.as_slice();
    while let Some((index, _)) = rest.first() {
        let same = rest.iter().take_while(|(other, _)| other == index).count();
        let (values, others) = rest.split_at(same);
        rest = others;
        // `fields` returns only indices into `message.fields`, and `values` has at least one element.
        let field = &message.fields[*index];
        // If a singular field occurs more than once, the last value wins.
        let shown = if field.repeated { values } else { &values[values.len() - 1..] };
        if shown[0].1.is_omitted(field) {
            continue;
        }
        if !std::mem::take(&mut first) {
            out.push(',');
        }
        // Writing to a `String` cannot fail.
        let _ = write!(out, "\"{}\":", field.name);
        if field.repeated {
            out.push('[');
        }
        for (at, (_, value)) in shown.iter().enumerate() {
            if at > 0 {
                out.push(',');
            }
            self::value(field, value, escape, out)?;
        }
        if field.repeated {
            out.push(']');
        }
    }
    out.push('}');
    Ok(())
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Message(&'a [u8]),
}

impl Value<'_> {
    /// Whether this is a zero value, which is omitted from the JSON. A nested message is never omitted, even if empty.
    pub(super) fn is_omitted(&self, field: &Field) -> bool {
        let is_zero = match self {
            Value::Varint(value) => *value == 0,
            Value::Bytes(value) => value.is_empty(),
            Value::Message(_) => false,
        };
        is_zero && !field.repeated && field.oneof.is_none()
    }
}

/// Decodes the fields of the protobuf message `bytes`. `known` lists the fields that the message type defines. Returns
/// each value with the index of its field in `known`, and skips unknown fields.
pub(super) fn fields<'a>(
    known: &[Field],
    mut bytes: &'a [u8],
) -> Result<Vec<(usize, Value<'a>)>, Malformed> {
    let mut found = Vec::new();
    while bytes.has_remaining() {
        let (number, wire) = decode_key(&mut bytes).map_err(|_| Malformed)?;
        let index = known.iter().position(|field| field.number == number);
        match wire {
            WireType::Varint => {
                let value = decode_varint(&mut bytes).map_err(|_| Malformed)?;
                found.extend(index.map(|index| (index, Value::Varint(value))));
            }
            WireType::LengthDelimited => {
                let len = decode_varint(&mut bytes).map_err(|_| Malformed)?;
                let len = usize::try_from(len).map_err(|_| Malformed)?;
                let (value, rest) = bytes.split_at_checked(len).ok_or(Malformed)?;
                bytes = rest;
                let Some(index) = index else { continue };
                match known[index].kind {
                    Kind::Message(_) => found.push((index, Value::Message(value))),
                    Kind::String | Kind::Bytes => found.push((index, Value::Bytes(value))),
                    // A numeric field is length-delimited only if it is a packed list.
                    _ => packed(index, value, &mut found)?,
                }
            }
            // The schemas have no fixed-width fields, so these are unknown and only skipped.
            WireType::ThirtyTwoBit => {
                bytes = bytes.get(4..).ok_or(Malformed)?;
            }
            WireType::SixtyFourBit => {
                bytes = bytes.get(8..).ok_or(Malformed)?;
            }
            WireType::StartGroup | WireType::EndGroup => return Err(Malformed),
        }
    }
    Ok(found)
}

/// Decodes a packed repeated field of varints.
fn packed<'a>(
    index: usize,
    mut bytes: &'a [u8],
    found: &mut Vec<(usize, Value<'a>)>,
) -> Result<(), Malformed> {
    while bytes.has_remaining() {
        let value = decode_varint(&mut bytes).map_err(|_| Malformed)?;
        found.push((index, Value::Varint(value)));
    }
    Ok(())
}

pub(super) fn value(
    field: &Field,
    value: &Value<'_>,
    escape: Escape,
    out: &mut String,
) -> Result<(), Malformed> {
    let _ = match (field.kind, *value) {
        (Kind::Bool, Value::Varint(value)) => write!(out, "{}", value != 0),
        (Kind::Int32, Value::Varint(value)) => write!(out, "{}", value as i32),
        (Kind::Uint32, Value::Varint(value)) => write!(out, "{}", value as u32),
        // 64-bit integers are quoted, because many JSON parsers lose precision above 2^53.
        (Kind::Int64, Value::Varint(value)) => write!(out, "\"{}\"", value as i64),
        (Kind::Uint64, Value::Varint(value)) => write!(out, "\"{value}\""),
        (Kind::Enum(of), Value::Varint(value)) => {
            let value = value as i32;
            let values = ENUMS.get(of).ok_or(Malformed)?.values;
            match values.iter().find(|(known, _)| *known == value) {
                Some((_, name)) => write!(out, "\"{name}\""),
                None => write!(out, "{value}"),
            }
        }
        (Kind::String, Value::Bytes(value)) => {
            let text = std::str::from_utf8(value).map_err(|_| Malformed)?;
            string(text, escape, out);
            Ok(())
        }
        (Kind::Bytes, Value::Bytes(value)) => {
            out.push('"');
            STANDARD.encode_string(value, out);
            out.push('"');
            Ok(())
        }
        (Kind::Message(of), Value::Message(value)) => {
            return message(of, value, escape, out);
        }
        _ => return Err(Malformed),
    };
    Ok(())
}

/// Appends `text` as a quoted and escaped JSON string.
pub fn string(text: &str, escape: Escape, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\0'..' ' => _ = write!(out, "\\u{:04x}", c as u32),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' if escape == Escape::Html => {
                _ = write!(out, "\\u{:04x}", c as u32)
            }
            _ => out.push(c),
        }
    }
    out.push('"');
}
