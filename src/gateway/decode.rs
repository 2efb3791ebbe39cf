//! Converts JSON to protobuf like Go's `protojson` with `DiscardUnknown`, with the same error texts.
//!
//! A request is converted while it arrives, because one of a million fields would take a whole event-loop iteration.

use base64::Engine;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};

use super::token::{Kind as TokenKind, Token, Tokens, integer, number_len};
use crate::proto::schema::{ENUMS, Field, Kind, MESSAGES, Message};

/// Maximum nesting depth of messages; the same limit that prost applies to protobuf input.
const DEPTH_MAX: usize = 100;

/// Converts one JSON value to an encoded protobuf message.
#[derive(Debug)]
pub struct Converter {
    /// The index of the message type in `MESSAGES`.
    of: usize,
    /// The number of bytes that are converted.
    at: usize,
    /// The messages that have begun and not ended, from the outermost one.
    open: Vec<Open>,
    /// The depth within the value of an unknown field.
    skipped: usize,
    result: Option<Result<Vec<u8>, String>>,
}

#[derive(Debug)]
struct Open {
    message: &'static Message,
    /// Its field number in the enclosing message.
    number: u32,
    seen: Vec<u32>,
    groups: Vec<&'static str>,
    /// The repeated field whose list has begun.
    list: Option<&'static Field>,
    out: Vec<u8>,
}

impl Converter {
    pub fn new(of: usize) -> Converter {
        Converter { of, at: 0, open: Vec::new(), skipped: 0, result: None }
    }

    /// The size of the output so far, and of an error.
    pub fn bytes(&self) -> usize {
        let error = self.result.as_ref().and_then(|it| it.as_ref().err());
        self.open.iter().map(|it| it.out.len()).chain(error.map(String::len)).sum()
    }

    /// Continues with a longer `beginning` of the value (`Values::beginning`). An error is kept until the end, because a
    /// later syntax error takes precedence.
    pub fn advance(&mut self, beginning: &[u8]) {
        let mut tokens = Tokens::new(beginning);
        tokens.at = self.at;
        while self.result.is_none() {
            self.result = match tokens.next() {
                Ok(Token { kind: TokenKind::End, .. }) => break,
                token => token.and_then(|it| self.step(&it, &mut tokens)).transpose(),
            };
        }
        self.at = tokens.at;
    }

    /// `json` is the whole value, which must be well-formed.
    pub fn finish(mut self, json: &[u8]) -> Result<Vec<u8>, String> {
        self.advance(json);
        self.result.unwrap_or_else(|| Err("unexpected EOF".to_owned()))
    }

    /// Handles `token` and, after a field's name, the first one of its value. Returns the message at its end.
    fn step(
        &mut self,
        token: &Token<'_>,
        tokens: &mut Tokens<'_>,
    ) -> Result<Option<Vec<u8>>, String> {
        match (&token.kind, self.open.last_mut()) {
            _ if self.skipped > 0 => self.skip(token),
            (_, None) => self.begin(self.of, 0, token, tokens)?,
            (TokenKind::ArrayClose, Some(open)) => open.list = None,
            (_, Some(&mut Open { list: Some(field), .. })) => self.value(field, token, tokens)?,
            (TokenKind::ObjectClose, Some(open)) => {
                let (number, out) = (open.number, std::mem::take(&mut open.out));
                self.open.pop();
                let Some(outer) = self.open.last_mut() else { return Ok(Some(out)) };
                put_bytes(number, &out, &mut outer.out);
            }
            (TokenKind::String(name), Some(open)) => {
                let mut fields = open.message.fields.iter();
                match fields.find(|field| field.json_name == name || field.name == name) {
                    None => self.skip(&tokens.next()?),
                    Some(field) => {
                        if let Some(value) = open.add(field, token, tokens)? {
                            self.value(field, &value, tokens)?;
                        }
                    }
                }
            }
            _ => return Err(tokens.unexpected(token)),
        }
        Ok(None)
    }

    fn skip(&mut self, token: &Token<'_>) {
        match token.kind {
            TokenKind::ObjectOpen | TokenKind::ArrayOpen => self.skipped += 1,
            TokenKind::ObjectClose | TokenKind::ArrayClose => {
                self.skipped = self.skipped.saturating_sub(1);
            }
            _ => {}
        }
    }

    fn begin(
        &mut self,
        of: usize,
        number: u32,
        token: &Token<'_>,
        tokens: &Tokens<'_>,
    ) -> Result<(), String> {
        if self.open.len() >= DEPTH_MAX {
            return Err("proto: exceeded max recursion depth".to_owned());
        }
        if token.kind != TokenKind::ObjectOpen {
            return Err(tokens.unexpected(token));
        }
        let message = MESSAGES.get(of).ok_or("proto: no such message")?;
        let (seen, groups, list, out) = Default::default();
        self.open.push(Open { message, number, seen, groups, list, out });
        Ok(())
    }

    fn value(
        &mut self,
        field: &Field,
        token: &Token<'_>,
        tokens: &Tokens<'_>,
    ) -> Result<(), String> {
        if let Kind::Message(of) = field.kind {
            return self.begin(of, field.number, token, tokens);
        }
        let Some(Open { out, .. }) = self.open.last_mut() else { return Ok(()) };
        match scalar(field.kind, token) {
            Some(Scalar::Varint(value)) => {
                // proto3 omits zero values, except in repeated fields and oneofs.
                if value != 0 || field.repeated || field.oneof.is_some() {
                    encode_key(field.number, WireType::Varint, out);
                    encode_varint(value, out);
                }
            }
            Some(Scalar::Bytes(value)) => {
                if !value.is_empty() || field.repeated || field.oneof.is_some() {
                    put_bytes(field.number, &value, out);
                }
            }
            Some(Scalar::Unknown) => {}
            None => {
                let what = format!(
                    "invalid value for {} field {}: {}",
                    kind_name(field.kind),
                    field.json_name,
                    token.raw()
                );
                return Err(tokens.error(token.at, &what));
            }
        }
        Ok(())
    }
}

impl Open {
    /// Begins the `field` of this `name`. Returns the first token of its value, unless that is `null` or a list.
    fn add<'a>(
        &mut self,
        field: &'static Field,
        name: &Token<'_>,
        tokens: &mut Tokens<'a>,
    ) -> Result<Option<Token<'a>>, String> {
        // Compare numbers, not names: each field has two spellings.
        if self.seen.contains(&field.number) {
            return Err(tokens.error(name.at, &format!("duplicate field {}", name.raw())));
        }
        self.seen.push(field.number);
        let value = tokens.next()?;
        match (&value.kind, field.oneof) {
            // `null` means that the field is absent, so it does not occupy its oneof either.
            (TokenKind::Null, _) => return Ok(None),
            (TokenKind::ArrayOpen, _) if field.repeated => {
                self.list = Some(field);
                return Ok(None);
            }
            _ if field.repeated => return Err(tokens.unexpected(&value)),
            (_, Some(group)) if self.groups.contains(&group) => {
                let (raw, message) = (name.raw(), self.message.name);
                let what = format!("error parsing {raw}, oneof {message}.{group} is already set");
                return Err(tokens.error(name.at, &what));
            }
            (_, group) => self.groups.extend(group),
        }
        Ok(Some(value))
    }
}

enum Scalar {
    Varint(u64),
    Bytes(Vec<u8>),
    /// An unknown enum value name. It is dropped, like an unknown field.
    Unknown,
}

fn scalar(kind: Kind, token: &Token<'_>) -> Option<Scalar> {
    let within = |min: i128, max: i128| {
        let value = number(token).filter(|value| (min..=max).contains(value))?;
        // Negative numbers are sign-extended to 64 bits.
        Some(Scalar::Varint(value as u64))
    };
    match (kind, &token.kind) {
        (Kind::Bool, TokenKind::Bool(value)) => Some(Scalar::Varint(u64::from(*value))),
        (Kind::Int32, _) => within(i32::MIN.into(), i32::MAX.into()),
        (Kind::Int64, _) => within(i64::MIN.into(), i64::MAX.into()),
        (Kind::Uint32, _) => within(0, u32::MAX.into()),
        (Kind::Uint64, _) => within(0, u64::MAX.into()),
        (Kind::String, TokenKind::String(text)) => Some(Scalar::Bytes(text.as_bytes().to_vec())),
        (Kind::Bytes, TokenKind::String(text)) => base64(text).map(Scalar::Bytes),
        (Kind::Enum(of), TokenKind::String(name)) => {
            let values = ENUMS.get(of)?.values;
            let known = values.iter().find(|(_, known)| known == name);
            Some(known.map_or(Scalar::Unknown, |(value, _)| Scalar::Varint(*value as u64)))
        }
        (Kind::Enum(_), TokenKind::Number) => within(i32::MIN.into(), i32::MAX.into()),
        _ => None,
    }
}

/// Parses an integer from a JSON number, or from a string that contains one.
fn number(token: &Token<'_>) -> Option<i128> {
    match &token.kind {
        TokenKind::Number => integer(token.raw),
        // protojson rejects a quoted number with spaces around it.
        TokenKind::String(text) if text.trim().len() == text.len() => {
            let len = number_len(text.as_bytes());
            integer(text.as_bytes().get(..len).filter(|number| !number.is_empty())?)
        }
        _ => None,
    }
}

/// Decodes standard or URL-safe base64, with or without padding.
fn base64(text: &str) -> Option<Vec<u8>> {
    let has_either = |a: u8, b: u8| memchr::memchr2(a, b, text.as_bytes()).is_some();
    let alphabet = if has_either(b'-', b'_') { alphabet::URL_SAFE } else { alphabet::STANDARD };
    let padding = match text.len() % 4 {
        0 => DecodePaddingMode::RequireCanonical,
        _ => DecodePaddingMode::RequireNone,
    };
    let config = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(padding);
    let joined = has_either(b'\r', b'\n').then(|| text.replace(['\r', '\n'], ""));
    GeneralPurpose::new(&alphabet, config).decode(joined.as_deref().unwrap_or(text)).ok()
}

fn put_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Bool => "bool",
        Kind::Int32 => "int32",
        Kind::Int64 => "int64",
        Kind::Uint32 => "uint32",
        Kind::Uint64 => "uint64",
        Kind::String => "string",
        Kind::Bytes => "bytes",
        Kind::Enum(_) => "enum",
        Kind::Message(_) => "message",
    }
}
