//! A header field, and its validation for requests (RFC 9113, 8.2 and 8.3).
//!
//! A field is classified once, on creation. Entries of the dynamic table keep their class, so reuse needs no check.

use bytes::Bytes;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    pub name: Bytes,
    pub value: Bytes,
    pub class: Class,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    Method,
    Scheme,
    Authority,
    Path,
    ContentLength,
    Host,
    Regular,
    /// A field that makes any request malformed: it has forbidden characters, is specific to HTTP/1.1 connections, or
    /// is a pseudo-header that requests may not have.
    Malformed,
}

impl Field {
    /// Creates a field, copying name and value into a single allocation.
    pub fn new(name: &[u8], value: &[u8]) -> Field {
        let mut both = Vec::with_capacity(name.len() + value.len());
        both.extend_from_slice(name);
        both.extend_from_slice(value);
        let mut name_bytes = Bytes::from(both);
        let value_bytes = name_bytes.split_off(name.len());
        Field { class: Class::of(name, value), name: name_bytes, value: value_bytes }
    }

    pub fn with_name(name: Bytes, value: &[u8]) -> Field {
        Field { class: Class::of(&name, value), name, value: Bytes::copy_from_slice(value) }
    }
}

impl Class {
    pub const fn of(name: &[u8], value: &[u8]) -> Class {
        if !is_valid_value(value) {
            return Class::Malformed;
        }
        match name {
            b":method" => Class::Method,
            b":scheme" => Class::Scheme,
            b":authority" => Class::Authority,
            b":path" => Class::Path,
            b"content-length" => Class::ContentLength,
            b"host" => Class::Host,
            // HTTP/2 forbids the connection-specific headers of HTTP/1.1, except `te: trailers` (RFC 9113, 8.2.2).
            b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding"
            | b"upgrade" => Class::Malformed,
            b"te" if !matches!(value, b"trailers") => Class::Malformed,
            _ if is_valid_name(name) => Class::Regular,
            _ => Class::Malformed,
        }
    }

    pub const fn is_pseudo(self) -> bool {
        matches!(self, Class::Method | Class::Scheme | Class::Authority | Class::Path)
    }
}

/// Whether `name` is visible ASCII without upper case (RFC 9113, 8.2.1). Colons are rejected, because the caller has
/// already matched the valid pseudo-headers.
const fn is_valid_name(name: &[u8]) -> bool {
    let mut i = 0;
    while i < name.len() {
        match name[i] {
            0x00..=0x20 | b'A'..=b'Z' | b':' | 0x7f..=0xff => return false,
            _ => i += 1,
        }
    }
    !name.is_empty()
}

/// Whether `value` is free of NUL, CR and LF (RFC 9113, 8.2.1). The RFC also forbids leading and trailing whitespace,
/// but clients send it if their callers do, and Go servers accept it.
const fn is_valid_value(value: &[u8]) -> bool {
    let mut i = 0;
    while i < value.len() {
        if matches!(value[i], 0 | b'\r' | b'\n') {
            return false;
        }
        i += 1;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_fields_are_classified_per_rfc_9113() {
        let cases: [(&[u8], &[u8], Class); 22] = [
            (b":method", b"POST", Class::Method),
            (b":scheme", b"http", Class::Scheme),
            (b":path", b"/a/b", Class::Path),
            (b":authority", b"", Class::Authority),
            (b":status", b"200", Class::Malformed),
            (b":unknown", b"x", Class::Malformed),
            (b"", b"x", Class::Malformed),
            (b"content-length", b"1", Class::ContentLength),
            (b"host", b"a", Class::Host),
            (b"te", b"trailers", Class::Regular),
            (b"te", b"gzip", Class::Malformed),
            (b"connection", b"close", Class::Malformed),
            (b"upgrade", b"h2c", Class::Malformed),
            (b"grpc-timeout", b"1S", Class::Regular),
            (b"Grpc-Timeout", b"1S", Class::Malformed),
            (b"a b", b"", Class::Malformed),
            (b"a:b", b"", Class::Malformed),
            (b"caf\xc3\xa9", b"", Class::Malformed),
            (b"a", b"x\ny", Class::Malformed),
            (b"a", b" x", Class::Regular),
            (b"a", b"x\t ", Class::Regular),
            (b"a", b"\xff x", Class::Regular),
        ];
        for (name, value, class) in cases {
            let field = Field::new(name, value);
            assert_eq!(field.class, class, "{name:?} {value:?}");
            assert_eq!((&field.name[..], &field.value[..]), (name, value));
        }
    }
}
