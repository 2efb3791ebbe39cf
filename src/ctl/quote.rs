//! Quotes and unquotes strings as Go does, and splits input lines into arguments.

/// Quotes bytes like Go's `%q`: printable characters are kept, and everything else is escaped.
pub fn quote(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\x07' => out.push_str("\\a"),
                '\x08' => out.push_str("\\b"),
                '\x0c' => out.push_str("\\f"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\x0b' => out.push_str("\\v"),
                char if is_printable(char) => out.push(char),
                char if char < ' ' || char == '\x7f' => {
                    out.push_str(&format!("\\x{:02x}", u32::from(char)));
                }
                char if u32::from(char) < 0x1_0000 => {
                    out.push_str(&format!("\\u{:04x}", u32::from(char)));
                }
                char => out.push_str(&format!("\\U{:08x}", u32::from(char))),
            }
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out.push('"');
    out
}

fn is_printable(char: char) -> bool {
    // `escape_debug` escapes unprintable characters, and also a combining character at the start of a string. The
    // leading `a` prevents the latter.
    let after_another = String::from_iter(['a', char]);
    char == '\'' || after_another.escape_debug().skip(1).eq([char])
}

/// Parses the quoted string at the start of `text`. Returns its content and the remaining text.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        let (inner, rest) = raw.split_once('`')?;
        // Go drops carriage returns from raw strings.
        return Some((inner.replace('\r', "").into_bytes(), rest));
    }
    let mut rest = text.strip_prefix('"')?;
    let mut out = Vec::new();
    loop {
        let char = rest.chars().next()?;
        rest = &rest[char.len_utf8()..];
        match char {
            '"' => return Some((out, rest)),
            '\n' => return None,
            '\\' => rest = escape(rest, &mut out)?,
            char => out.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Decodes the escape sequence after a backslash into `out`. Returns the remaining text.
fn escape<'a>(text: &'a str, out: &mut Vec<u8>) -> Option<&'a str> {
    let kind = *text.as_bytes().first()?;
    let simple = match kind {
        b'a' => 0x07,
        b'b' => 0x08,
        b'f' => 0x0c,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'v' => 0x0b,
        b'\\' | b'"' | b'\'' => kind,
        _ => {
            let (skipped, digits, radix) = match kind {
                b'x' => (1, 2, 16),
                b'u' => (1, 4, 16),
                b'U' => (1, 8, 16),
                b'0'..=b'7' => (0, 3, 8),
                _ => return None,
            };
            let number = text.get(skipped..skipped + digits)?;
            let number = u32::from_str_radix(number, radix).ok()?;
            // As in Go, `\u` and `\U` name a character, while `\x` and octal escapes name a single byte.
            if matches!(kind, b'u' | b'U') {
                let char = char::from_u32(number)?;
                out.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                out.push(u8::try_from(number).ok()?);
            }
            return text.get(skipped + digits..);
        }
    };
    out.push(simple);
    text.get(1..)
}

/// Splits an input line of `txn` or interactive `watch` into words and single- or double-quoted strings. Unlike in
/// etcdctl, a quoted string may be part of a word: `--prefix="a b"`.
pub fn arguments(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut out = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let mut word = Vec::new();
        while let Some(char) = rest.chars().next().filter(|char| !char.is_whitespace()) {
            match char {
                '"' => {
                    let (inner, after) = unquote(rest).ok_or("bad quoted string")?;
                    word.extend(inner);
                    rest = after;
                }
                '\'' => {
                    let (inner, after) = rest[1..].split_once('\'').ok_or("bad quoted string")?;
                    word.extend_from_slice(inner.as_bytes());
                    rest = after;
                }
                char => {
                    word.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
                    rest = &rest[char.len_utf8()..];
                }
            }
        }
        out.push(word);
        rest = rest.trim_start();
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_and_unquote_round_trip() {
        let table: [(&[u8], &str); 6] = [
            (b"plain", "\"plain\""),
            (b"a\"b\\c'", "\"a\\\"b\\\\c'\""),
            (b"\x00\x01\n\t\x7f", "\"\\x00\\x01\\n\\t\\x7f\""),
            (b"\xff\xfe", "\"\\xff\\xfe\""),
            ("\u{fc}\u{4e16}".as_bytes(), "\"\u{fc}\u{4e16}\""),
            ("\u{a0}\u{e000}".as_bytes(), "\"\\u00a0\\ue000\""),
        ];
        for (bytes, quoted) in table {
            assert_eq!(quote(bytes), quoted);
            assert_eq!(unquote(quoted), Some((bytes.to_vec(), "")));
        }
        assert_eq!(unquote("`a\\n` rest"), Some((b"a\\n".to_vec(), " rest")));
        assert_eq!(unquote("\"\\101\\u00e9\""), Some(("A\u{e9}".as_bytes().to_vec(), "")));
        for wrong in ["", "a", "\"a", "\"\\q\"", "\"\\x1\"", "`a", "\"\\777\""] {
            assert_eq!(unquote(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn line_is_split_into_arguments() {
        let cut = |line: &str| -> Vec<String> {
            let words = arguments(line).unwrap();
            words.into_iter().map(|word| String::from_utf8(word).unwrap()).collect()
        };
        assert_eq!(cut("put key1 \"some value\" "), ["put", "key1", "some value"]);
        assert_eq!(cut("  put 'a b'\t--lease=1 \"\""), ["put", "a b", "--lease=1", ""]);
        assert_eq!(cut("get --prefix=\"a b\"c"), ["get", "--prefix=a bc"]);
        assert!(cut("  ").is_empty());
        assert!(arguments("put \"a").is_err());
    }
}
