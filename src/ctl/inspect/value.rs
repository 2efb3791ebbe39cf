//! A value as lines that can be compared: text, indented JSON, a Kubernetes object, or a hex dump.

use super::kubernetes;
use crate::text;

/// Deeper JSON gets no further indent, so that the lines stay within a small multiple of the value's size.
const INDENT_MAX: usize = 16;

pub struct Shown {
    pub format: String,
    /// Each line ends with a line break, and has no other invisible character.
    pub lines: String,
}

pub fn show(value: &[u8]) -> Shown {
    let shown = |format: &str, lines| Shown { format: format.to_owned(), lines };
    if let Some((kind, lines)) = kubernetes::show(value) {
        return Shown { format: kind, lines };
    }
    match as_text(value) {
        Some(json) if is_json(json) => shown("JSON", indent(json)),
        Some(text) => shown(
            "text",
            text.split_terminator('\n')
                .map(|line| text::escape(line.as_bytes()) + "\n")
                .collect::<String>()
                + ending(text),
        ),
        None if value.starts_with(b"k8s:enc:") => shown("encrypted by Kubernetes", hex_dump(value)),
        None => shown("binary", hex_dump(value)),
    }
}

/// An empty last line, so that a text differs from the same one without its final line break.
fn ending(text: &str) -> &'static str {
    if text.ends_with('\n') { "\n" } else { "" }
}

/// The bytes as text, unless they have control characters that text does not have.
pub fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_text = |byte: &u8| *byte >= b' ' || b"\t\n\r\x1b".contains(byte);
    std::str::from_utf8(bytes).ok().filter(|_| bytes.iter().all(is_text))
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
        && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()
}

/// Indents valid JSON. Unlike a parser, this keeps the order of fields and every digit.
fn indent(json: &str) -> String {
    let (mut out, mut depth, mut characters) = (String::new(), 0_usize, json.chars().peekable());
    let (mut is_in_string, mut is_escaped) = (false, false);
    let new_line =
        |out: &mut String, depth: usize| out.extend(["\n", &"  ".repeat(depth.min(INDENT_MAX))]);
    while let Some(character) = characters.next() {
        if is_in_string {
            is_in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
            match text::is_visible(character) {
                true => out.push(character),
                false => out.extend(
                    character.encode_utf16(&mut [0; 2]).iter().map(|it| format!("\\u{it:04x}")),
                ),
            }
            continue;
        }
        while character != '"' && characters.next_if(char::is_ascii_whitespace).is_some() {}
        match character {
            '{' | '[' => {
                out.push(character);
                if let Some(end) = characters.next_if(|next| matches!(next, '}' | ']')) {
                    out.push(end);
                } else {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut out, depth);
                out.push(character);
            }
            ',' => {
                out.push(',');
                new_line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            _ if character.is_ascii_whitespace() => {}
            _ => {
                is_in_string = character == '"';
                out.push(character);
            }
        }
    }
    out + "\n"
}

pub fn hex_dump(value: &[u8]) -> String {
    let line = |(at, bytes): (usize, &[u8])| {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x} ")).collect();
        let plain: String = bytes
            .iter()
            .map(|it| if it.is_ascii_graphic() { char::from(*it) } else { '.' })
            .collect();
        format!("{:06x}  {hex:48} {plain}\n", at * 16)
    };
    value.chunks(16).enumerate().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_order_digits_and_strings() {
        let shown = show(r#" {"z": [ 1.10 ,{ }], "a":" \"{,\\", "\u001b":"x"}"#.replace('x', "\u{202e}").as_bytes());
        let lines = [
            "{",
            r#"  "z": ["#,
            "    1.10,",
            "    {}",
            "  ],",
            r#"  "a": " \"{,\\","#,
            r#"  "\u001b": "\u202e""#,
            "}",
        ];
        assert_eq!((&*shown.format, Vec::from_iter(shown.lines.lines())), ("JSON", lines.to_vec()));
    }

    proptest::proptest! {
        #[test]
        fn any_value_is_shown_without_invisible_characters(
            start in proptest::sample::select(vec![&b""[..], b"k8s\0", b"k8s\0\x0a\x05\x12\x03Pod\x12\x20", b"[\""]),
            rest in proptest::collection::vec(proptest::sample::select(&b"\x0a\x12\x02\x08\x1b\r\xc2\x9b\"]a"[..]), 0..40),
        ) {
            let Shown { format, lines } = show(&[start, &rest[..]].concat());
            assert!(format.chars().chain(lines.replace('\n', "").chars()).all(text::is_visible), "{lines:?}");
        }
    }
}
