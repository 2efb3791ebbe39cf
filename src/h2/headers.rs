//! The headers of a request, built and validated from one header block (RFC 9113, 8.3).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::OnceLock;

use bytes::Bytes;
use smallvec::SmallVec;

use super::field::{Class, Field};

/// The method, path and other headers of a request.
///
/// Headers that a client repeats in every request are in a shared [`CommonHeaders`], to which this type dereferences.
/// Only the headers that vary between requests are stored here.
#[derive(Debug)]
pub struct RequestHeaders {
    common: Arc<CommonHeaders>,
    own: OwnFields,
}

pub(super) type OwnFields = SmallVec<[(Bytes, Bytes); 1]>;

/// The request headers that a client repeats from request to request, such as `:method` and `:path`. Requests on one
/// connection share a single copy of them.
#[derive(Debug)]
pub struct CommonHeaders {
    pub method: Bytes,
    /// The value of `:path`. It is empty only in a CONNECT request.
    pub path: Bytes,
    pub scheme: Bytes,
    /// The value of `:authority`, or of `host` if that is missing. May be empty.
    pub authority: Bytes,
    pub content_length: Option<u64>,
    /// A cache for the result of routing, so that later requests that share these headers need no route lookup. The
    /// request router chooses the number. It must depend only on method and path, because the requests may differ in
    /// other headers.
    pub memo: OnceLock<usize>,
    fields: Vec<(Bytes, Bytes)>,
}

impl RequestHeaders {
    pub(super) fn new(common: Arc<CommonHeaders>, own: OwnFields) -> RequestHeaders {
        RequestHeaders { common, own }
    }

    pub(super) fn common(&self) -> &Arc<CommonHeaders> {
        &self.common
    }

    /// Returns the first value of the header `name`.
    pub fn get(&self, name: &[u8]) -> Option<&Bytes> {
        self.fields().find(|field| field.0 == name).map(|field| &field.1)
    }

    /// Returns all values of the header `name`.
    pub fn get_all<'a>(&'a self, name: &'a [u8]) -> impl Iterator<Item = &'a Bytes> {
        self.fields().filter(move |field| field.0 == name).map(|field| &field.1)
    }

    /// Iterates over all headers except pseudo-headers; names are lower case. If a name occurs several times, its
    /// values may come in another order than the client sent them.
    pub fn fields(&self) -> impl Iterator<Item = &(Bytes, Bytes)> {
        self.common.fields.iter().chain(&self.own)
    }

    /// An upper bound on the memory that these headers use, in bytes.
    pub fn bytes(&self) -> usize {
        let of_field =
            |(name, value): &(Bytes, Bytes)| name.len() + value.len() + size_of::<(Bytes, Bytes)>();
        let pseudo = [&self.method, &self.path, &self.scheme, &self.authority].map(Bytes::len);
        pseudo.iter().sum::<usize>() + self.fields().map(of_field).sum::<usize>()
    }
}

impl Deref for RequestHeaders {
    type Target = CommonHeaders;

    fn deref(&self) -> &CommonHeaders {
        &self.common
    }
}

/// The error for a malformed request (RFC 9113, 8.1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Malformed;

/// Builds a [`RequestHeaders`] from the fields of a header block, pushed in order.
#[derive(Debug, Default)]
pub(super) struct HeadersBuilder {
    method: Option<Bytes>,
    scheme: Option<Bytes>,
    authority: Option<Bytes>,
    path: Option<Bytes>,
    host: Option<Bytes>,
    content_length: Option<u64>,
    fields: Vec<(Bytes, Bytes)>,
    own: OwnFields,
    is_malformed: bool,
    has_pseudo: bool,
    has_others: bool,
}

impl HeadersBuilder {
    pub fn push(&mut self, field: Field, is_own: bool) {
        let Field { name, value, class } = field;
        match class {
            Class::Method => return self.pseudo(value, |head| &mut head.method),
            Class::Scheme => return self.pseudo(value, |head| &mut head.scheme),
            Class::Authority => return self.pseudo(value, |head| &mut head.authority),
            Class::Path => return self.pseudo(value, |head| &mut head.path),
            Class::Malformed => self.is_malformed = true,
            Class::ContentLength => {
                let length = parse_content_length(&value);
                let contradicts = self.content_length.is_some() && self.content_length != length;
                self.is_malformed |= length.is_none() || contradicts;
                self.content_length = length;
            }
            Class::Host => {
                self.host.get_or_insert_with(|| value.clone());
            }
            Class::Regular => {}
        }
        self.has_others = true;
        if is_own {
            self.own.push((name, value));
        } else {
            self.fields.push((name, value));
        }
    }

    fn pseudo(&mut self, value: Bytes, slot: fn(&mut HeadersBuilder) -> &mut Option<Bytes>) {
        let is_second = slot(self).replace(value).is_some();
        // A pseudo-header must be unique and precede all regular headers.
        self.is_malformed |= is_second || self.has_others;
        self.has_pseudo = true;
    }

    pub fn into_request(self) -> Result<RequestHeaders, Malformed> {
        let method = self.method.ok_or(Malformed)?;
        let (scheme, path) = match (&method[..], self.scheme, self.path) {
            // CONNECT needs `:authority`, and must have neither `:scheme` nor `:path` (RFC 9113, 8.5).
            (b"CONNECT", None, None) if self.authority.is_some() => (Bytes::new(), Bytes::new()),
            (b"CONNECT", ..) => return Err(Malformed),
            (_, Some(scheme), Some(path)) if !path.is_empty() => (scheme, path),
            _ => return Err(Malformed),
        };
        if self.is_malformed {
            return Err(Malformed);
        }
        let common = CommonHeaders {
            method,
            path,
            scheme,
            authority: self.authority.or(self.host).unwrap_or_default(),
            content_length: self.content_length,
            memo: OnceLock::new(),
            fields: self.fields,
        };
        Ok(RequestHeaders { common: Arc::new(common), own: self.own })
    }

    /// Checks that the fields are valid as trailers. Their values are not used.
    pub fn check_trailers(self) -> Result<(), Malformed> {
        if self.is_malformed || self.has_pseudo { Err(Malformed) } else { Ok(()) }
    }
}

fn parse_content_length(value: &[u8]) -> Option<u64> {
    // Eighteen digits fit in a u64, so the arithmetic below cannot overflow.
    if value.is_empty() || value.len() > 18 {
        return None;
    }
    value.iter().try_fold(0u64, |length, &digit| {
        digit.is_ascii_digit().then(|| length * 10 + u64::from(digit - b'0'))
    })
}
