//! Arbitrary bytes as text that cannot control a terminal, reorder a line, or pass for other bytes.
//!
//! A backslash is doubled. Each byte of invalid UTF-8, or of an invisible character, becomes `\xNN`.

use std::fmt::Write;

pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    let hex = |out: &mut String, bytes: &[u8]| {
        bytes.iter().for_each(|byte| _ = write!(out, "\\x{byte:02x}"));
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => out.push_str("\\\\"),
                _ if is_visible(character) => out.push(character),
                _ => hex(&mut out, character.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        hex(&mut out, chunk.invalid());
    }
    out
}

/// Reverses [`escape`]. Any other backslash stands for itself.
pub fn unescape(text: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (mut out, mut rest) = (Vec::with_capacity(text.len()), text);
    while let Some(&first) = rest.first() {
        let (byte, len) = match rest {
            [b'\\', b'\\', ..] => (first, 2),
            [b'\\', b'x', high, low, ..] => match digit(high).zip(digit(low)) {
                Some((high, low)) => ((high << 4 | low) as u8, 4),
                None => (first, 1),
            },
            _ => (first, 1),
        };
        out.push(byte);
        rest = &rest[len..];
    }
    out
}

/// Whether a character is neither a control character nor one that only changes the layout of others.
pub fn is_visible(character: char) -> bool {
    !character.is_control()
        && !matches!(
            u32::from(character),
            0xad | 0x61c | 0x180e | 0x200b..=0x200f | 0x2028..=0x202e | 0x2060..=0x206f | 0xfeff
                | 0xfff9..=0xfffb | 0xe0000..=0xe007f
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_and_invalid_bytes_are_escaped() {
        assert_eq!(
            escape("/ü\\\n\x1b[2J\u{9b}\u{202e}".as_bytes()),
            r"/ü\\\x0a\x1b[2J\xc2\x9b\xe2\x80\xae"
        );
        assert_eq!(escape(b"\xff\0a"), r"\xff\x00a");
    }

    proptest::proptest! {
        #[test]
        fn escaping_loses_nothing(bytes in proptest::collection::vec(
            proptest::sample::select(&b"\\x0af\0\xc3\xbc\xff"[..]), 0..12)
        ) {
            assert_eq!(unescape(escape(&bytes).as_bytes()), bytes);
        }
    }
}
