//! Handles PEM files mangled by editors, shells and environment variables: harmless flaws are removed, and other flaws
//! get an error that names the cause.

use std::borrow::Cow;

use rustls::pki_types::pem::Error;

/// The UTF-8 byte-order mark, which some editors put at the start of a file. If such files are concatenated, it also
/// appears in the middle.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
const BEGIN: &[u8] = b"-----BEGIN ";

fn at(text: &[u8], part: &[u8]) -> Option<usize> {
    text.windows(part.len()).position(|window| window == part)
}

/// Removes all byte-order marks from `text`.
pub fn clean(mut text: &[u8]) -> Cow<'_, [u8]> {
    if at(text, BYTE_ORDER_MARK).is_none() {
        return Cow::Borrowed(text);
    }
    let mut cleaned = Vec::with_capacity(text.len());
    while let Some(found) = at(text, BYTE_ORDER_MARK) {
        let (before, rest) = text.split_at(found);
        cleaned.extend_from_slice(before);
        text = rest.get(BYTE_ORDER_MARK.len()..).unwrap_or_default();
    }
    cleaned.extend_from_slice(text);
    Cow::Owned(cleaned)
}

/// Returns an explanation of why the PEM file `text` cannot be parsed, or `None` if no known mistake is found in it.
pub fn diagnose(text: &[u8]) -> Option<&'static str> {
    let has = |part: &[u8]| at(text, part).is_some();
    if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
        return Some("is UTF-16; it must be plain text (ASCII or UTF-8)");
    }
    if !has(BEGIN) {
        return None;
    }
    if has(b"-----\\n") || has(b"-----\\r") {
        return Some(
            "has the two characters \\n where its lines should end; write real line breaks, as \
             printf '%b' does",
        );
    }
    if has(b"----------BEGIN ") {
        return Some("lacks a line break between the END of one part and the BEGIN of the next");
    }
    None
}

/// Describes an error of the PEM reader. The reader's own text quotes the file, which may hold a private key.
pub(super) fn describe(error: &Error) -> &'static str {
    match error {
        Error::MissingSectionEnd { .. } => {
            "an END line is missing; the file is cut off, or has lost its line breaks"
        }
        Error::IllegalSectionStart { .. } => {
            "a BEGIN line is malformed; the file may have lost its line breaks"
        }
        Error::Base64Decode(_) => "its Base64 text is damaged",
        Error::NoItemsFound => "no items found",
        _ => "it is not in the PEM format",
    }
}

/// Returns an explanation of why the private key file `text` cannot be parsed: the key is encrypted, or [`diagnose`]
/// finds a mistake in the PEM format. `None` if neither applies.
pub fn diagnose_key(text: &[u8]) -> Option<&'static str> {
    let has = |part: &[u8]| at(text, part).is_some();
    if has(b"-----BEGIN ENCRYPTED PRIVATE KEY-----") || has(b"Proc-Type: 4,ENCRYPTED") {
        return Some(
            "the private key is encrypted; decrypt it with: openssl pkey -in KEY -out NEW-KEY",
        );
    }
    diagnose(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_are_removed_at_any_position() {
        assert!(matches!(clean(b"-----BEGIN X"), Cow::Borrowed(_)));
        assert_eq!(clean(b"\xef\xbb\xbfa\n\xef\xbb\xbfb").as_ref(), b"a\nb");
        assert_eq!(clean(b"a\xef\xbb\xbf").as_ref(), b"a");
    }

    #[test]
    fn common_pem_mistakes_are_diagnosed() {
        for (text, said) in [
            (&b"\xff\xfe-\0-\0"[..], "UTF-16"),
            (b"-----BEGIN CERTIFICATE-----\\nMII\\n-----END CERTIFICATE-----\\n", "two characters"),
            (b"-----BEGIN A-----\nMII\n-----END A----------BEGIN B-----\n", "line break between"),
            (b"-----BEGIN ENCRYPTED PRIVATE KEY-----\nMII\n", "is encrypted"),
            (b"-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n", "is encrypted"),
        ] {
            let diagnosed = diagnose_key(text).unwrap_or_default();
            assert!(diagnosed.contains(said), "{said}: {diagnosed}");
        }
        assert_eq!(
            diagnose_key(b"-----BEGIN PRIVATE KEY-----\nMII\n-----END PRIVATE KEY-----\n"),
            None
        );
        assert_eq!(diagnose(b"nothing\\n"), None);
    }
}
