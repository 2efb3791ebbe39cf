//! Extracts the keys from the PEM files that openssl writes: PKCS#8 (RFC 5208), EC private keys (RFC 5915), and public
//! keys and certificates (RFC 5280).
//!
//! The crates `pem` and `asn1-rs` do the parsing; this module only picks the field that holds the key. Typed parsers
//! would also validate fields that are not needed here, and so reject usable files: `sec1`, for example, rejects the
//! output of `openssl ecparam -param_enc explicit`.

use x509_parser::asn1_rs::{Any, Class, DerParser, FromDer, SequenceIterator, Tag};

/// A decoded PEM block.
pub struct Block {
    pub label: String,
    pub bytes: Vec<u8>,
}

/// Decodes the first block of a PEM file. Blocks with headers, such as legacy encrypted keys, are rejected.
pub fn pem(text: &[u8]) -> Option<Block> {
    let text = std::str::from_utf8(text).ok()?;
    // The `pem` crate misses a BEGIN line that directly follows a dash.
    let text = text.get(text.find("-----BEGIN ")?..)?;
    // It also takes everything before a blank line for headers. Joining the lines allows stray blank lines, and makes
    // real headers fail as invalid base64.
    let block = pem::parse(text.replace('\n', " ")).ok()?;
    Some(Block { label: block.tag().to_owned(), bytes: block.into_contents() })
}

/// Returns the key in a `SubjectPublicKeyInfo`: an RSA public key, an EC point, or the 32 bytes of an Ed25519 key.
pub fn public_key(der: &[u8]) -> Option<&[u8]> {
    subject_public_key(&parse(der)?)
}

/// Returns a certificate's public key, in the same form as [`public_key`].
pub fn key_of_certificate(der: &[u8]) -> Option<&[u8]> {
    let to_be_signed = fields(&parse(der)?)?.next()?;
    // Skip the optional version, then serial number, signature algorithm, issuer, validity and subject.
    let info = fields(&to_be_signed)?.skip_while(|field| is_tagged(field, 0)).nth(5)?;
    subject_public_key(&info)
}

/// Returns the algorithm-specific private key inside a PKCS#8 `PrivateKeyInfo`.
pub fn pkcs8_key(der: &[u8]) -> Option<&[u8]> {
    // Skip version and algorithm.
    content(&fields(&parse(der)?)?.nth(2)?, Tag::OctetString)
}

/// Returns the private scalar of an `ECPrivateKey`, and its public point if present.
pub fn ec_key(der: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    let mut fields = fields(&parse(der)?)?;
    // Skip the version.
    let private = content(&fields.nth(1)?, Tag::OctetString)?;
    let point = fields.find(|field| is_tagged(field, 1));
    Some((private, point.and_then(|point| bit_string(&parse(point.data)?))))
}

fn subject_public_key<'a>(info: &Any<'a>) -> Option<&'a [u8]> {
    let mut fields = fields(info)?;
    let _algorithm = content(&fields.next()?, Tag::Sequence)?;
    bit_string(&fields.next()?)
}

/// Parses the first DER element and ignores any bytes after it.
fn parse(der: &[u8]) -> Option<Any<'_>> {
    Any::from_der(der).ok().map(|(_, element)| element)
}

/// Iterates over the fields of a SEQUENCE, up to the first malformed one.
fn fields<'a>(sequence: &Any<'a>) -> Option<impl Iterator<Item = Any<'a>> + use<'a>> {
    let fields = SequenceIterator::<Any<'a>, DerParser>::new(content(sequence, Tag::Sequence)?);
    Some(fields.map_while(Result::ok))
}

/// Returns the content of `element` if it has the ASN.1 type `tag`.
fn content<'a>(element: &Any<'a>, tag: Tag) -> Option<&'a [u8]> {
    (element.class() == Class::Universal && element.tag() == tag).then_some(element.data)
}

/// Returns the bytes of a BIT STRING, without the leading byte that counts its unused bits. That count must be 0, as it
/// is for every key.
fn bit_string<'a>(element: &Any<'a>) -> Option<&'a [u8]> {
    content(element, Tag::BitString)?.strip_prefix(&[0])
}

/// Whether `field` is the optional field with the context-specific tag `[number]`.
fn is_tagged(field: &Any<'_>, number: u32) -> bool {
    field.class() == Class::ContextSpecific && field.tag() == Tag(number)
}
