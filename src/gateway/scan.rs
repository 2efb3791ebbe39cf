//! Splits a byte stream into JSON values like Go's `encoding/json`, with the same error texts.
//!
//! Invariant: every value returned is well-formed and nested at most [`DEPTH_MAX`] deep. Only the contents of strings
//! (UTF-8, surrogate pairs) are not checked here.

use bytes::{Bytes, BytesMut};

/// Maximum nesting depth of JSON arrays and objects; the same as `maxNestingDepth` in Go's `encoding/json`.
const DEPTH_MAX: usize = 10_000;

/// The scanner's state, which determines the bytes that may come next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    BeginValue,
    BeginValueOrEmpty,
    BeginString,
    BeginStringOrEmpty,
    EndValue,
    InString,
    Escape,
    /// Inside a `\u` escape, with this many hexadecimal digits left.
    EscapeHex(u8),
    Minus,
    Zero,
    Integer,
    Point,
    Fraction,
    Exponent,
    ExponentSign,
    ExponentDigits,
    /// Inside `true`, `false` or `null`; holds the whole literal and its remaining letters.
    Word(&'static str, &'static str),
}

/// The kind of JSON container that the scanner is inside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Within {
    ObjectKey,
    ObjectValue,
    Array,
}

enum Step {
    Continue,
    /// The byte just scanned is the last byte of the top-level JSON value.
    Ends,
    /// The top-level JSON value ended one byte before the byte just scanned. This happens with a number, whose end is
    /// known only from the byte that follows it.
    Ended,
}

/// Buffers a byte stream and splits it into complete top-level JSON values. When more input arrives, scanning continues
/// at the first byte not yet scanned.
#[derive(Debug)]
pub struct Values {
    input: BytesMut,
    /// The bytes that were taken from the allocation of `input`.
    taken: usize,
    scanned: usize,
    /// The end of the last bracket, brace or comma that was scanned.
    delimited: usize,
    state: State,
    within: Vec<Within>,
    ended: bool,
}

impl Default for Values {
    fn default() -> Values {
        Values {
            input: BytesMut::new(),
            taken: 0,
            scanned: 0,
            delimited: 0,
            state: State::BeginValue,
            within: Vec::new(),
            ended: false,
        }
    }
}

impl Values {
    pub fn push(&mut self, data: &[u8]) {
        self.input.extend_from_slice(data);
    }

    /// Marks the end of the input.
    pub fn end(&mut self) {
        self.ended = true;
    }

    /// The number of buffered bytes not yet returned as a value.
    pub fn len(&self) -> usize {
        self.input.len()
    }

    /// Returns the next complete JSON value, including its leading whitespace, or `None` if there is none yet. The
    /// scanner does not recover from a syntax error.
    pub fn next_value(&mut self) -> Result<Option<Bytes>, String> {
        while let Some(&byte) = self.input.get(self.scanned) {
            if self.state == State::InString && is_plain(byte) {
                self.scanned += plain_len(&self.input[self.scanned..]);
                continue;
            }
            match self.step(byte)? {
                Step::Continue => {
                    self.scanned += 1;
                    if matches!(byte, b'{' | b'}' | b'[' | b']' | b',') {
                        self.delimited = self.scanned;
                    }
                }
                Step::Ends => {
                    self.scanned += 1;
                    return Ok(Some(self.take()));
                }
                Step::Ended => return Ok(Some(self.take())),
            }
        }
        if !self.ended {
            return Ok(None);
        }
        // Whitespace after the last value is not a truncated value.
        if self.input.iter().all(|byte| is_space(*byte)) {
            (self.input, self.taken, self.scanned) = (BytesMut::new(), 0, 0);
            return Ok(None);
        }
        // End of input terminates a number, as a space would.
        match self.step(b' ') {
            Ok(Step::Ended | Step::Ends) => Ok(Some(self.take())),
            _ => Err("unexpected EOF".to_owned()),
        }
    }

    /// The beginning of the next value, as far as it is well-formed. It ends neither within a token nor after a field's name.
    pub fn beginning(&self) -> &[u8] {
        &self.input[..self.delimited]
    }

    fn take(&mut self) -> Bytes {
        self.state = State::BeginValue;
        let value = self.input.split_to(self.scanned).freeze();
        (self.scanned, self.delimited) = (0, 0);
        self.taken += value.len();
        // The limits count only the buffered bytes, so a stream must not keep the allocation of a long value.
        if self.taken > self.input.len() {
            (self.input, self.taken) = (BytesMut::from(&self.input[..]), 0);
        }
        value
    }

    fn step(&mut self, c: u8) -> Result<Step, String> {
        let expected = |next: bool, then: State, context: &str| match next {
            true => Ok(then),
            false => Err(invalid(c, context)),
        };
        self.state = match self.state {
            State::BeginValueOrEmpty if c == b']' => return self.end_value(c),
            state @ (State::BeginValue | State::BeginValueOrEmpty) => {
                if is_space(c) {
                    state
                } else {
                    self.begin_value(c)?
                }
            }
            State::BeginStringOrEmpty if c == b'}' => {
                // `end_value` accepts `}` only after a value, so treat the empty object as if it had had one.
                self.innermost(Within::ObjectValue);
                return self.end_value(c);
            }
            state @ (State::BeginString | State::BeginStringOrEmpty) if is_space(c) => state,
            State::BeginString | State::BeginStringOrEmpty => {
                expected(c == b'"', State::InString, "looking for beginning of object key string")?
            }
            State::EndValue => return self.end_value(c),
            State::InString => match c {
                // A top-level string ends at its quote. Waiting for the next byte would stall a request stream.
                b'"' if self.within.is_empty() => {
                    self.state = State::EndValue;
                    return Ok(Step::Ends);
                }
                b'"' => State::EndValue,
                b'\\' => State::Escape,
                _ => expected(c >= 0x20, State::InString, "in string literal")?,
            },
            State::Escape => match c {
                b'u' => State::EscapeHex(4),
                _ => {
                    expected(br#"bfnrt\/""#.contains(&c), State::InString, "in string escape code")?
                }
            },
            State::EscapeHex(left) => {
                let next = if left == 1 { State::InString } else { State::EscapeHex(left - 1) };
                expected(c.is_ascii_hexdigit(), next, r"in \u hexadecimal character escape")?
            }
            State::Minus => match c {
                b'0' => State::Zero,
                _ => expected(c.is_ascii_digit(), State::Integer, "in numeric literal")?,
            },
            State::Integer if c.is_ascii_digit() => State::Integer,
            State::Zero | State::Integer => match c {
                b'.' => State::Point,
                b'e' | b'E' => State::Exponent,
                _ => return self.end_value(c),
            },
            State::Point => expected(
                c.is_ascii_digit(),
                State::Fraction,
                "after decimal point in numeric literal",
            )?,
            State::Fraction => match c {
                b'0'..=b'9' => State::Fraction,
                b'e' | b'E' => State::Exponent,
                _ => return self.end_value(c),
            },
            State::Exponent if matches!(c, b'+' | b'-') => State::ExponentSign,
            State::Exponent | State::ExponentSign => expected(
                c.is_ascii_digit(),
                State::ExponentDigits,
                "in exponent of numeric literal",
            )?,
            State::ExponentDigits if c.is_ascii_digit() => State::ExponentDigits,
            State::ExponentDigits => return self.end_value(c),
            State::Word(word, rest) => {
                // `rest` is never empty and is ASCII, so the slice below is in bounds.
                let next = rest.chars().next().unwrap_or(' ');
                if char::from(c) != next {
                    return Err(invalid(c, &format!("in literal {word} (expecting '{next}')")));
                }
                match &rest[1..] {
                    "" if self.within.is_empty() => {
                        self.state = State::EndValue;
                        return Ok(Step::Ends);
                    }
                    "" => State::EndValue,
                    rest => State::Word(word, rest),
                }
            }
        };
        Ok(Step::Continue)
    }

    fn innermost(&mut self, within: Within) {
        if let Some(last) = self.within.last_mut() {
            *last = within;
        }
    }

    fn begin_value(&mut self, c: u8) -> Result<State, String> {
        let (within, state) = match c {
            b'{' => (Within::ObjectKey, State::BeginStringOrEmpty),
            b'[' => (Within::Array, State::BeginValueOrEmpty),
            b'"' => return Ok(State::InString),
            b'-' => return Ok(State::Minus),
            b'0' => return Ok(State::Zero),
            b'1'..=b'9' => return Ok(State::Integer),
            b't' => return Ok(State::Word("true", "rue")),
            b'f' => return Ok(State::Word("false", "alse")),
            b'n' => return Ok(State::Word("null", "ull")),
            _ => return Err(invalid(c, "looking for beginning of value")),
        };
        if self.within.len() >= DEPTH_MAX {
            return Err(invalid(c, "exceeded max depth"));
        }
        self.within.push(within);
        Ok(state)
    }

    /// Handles the byte that follows a complete value.
    fn end_value(&mut self, c: u8) -> Result<Step, String> {
        let Some(within) = self.within.last_mut() else { return Ok(Step::Ended) };
        if is_space(c) {
            self.state = State::EndValue;
            return Ok(Step::Continue);
        }
        let context = match (*within, c) {
            (Within::ObjectKey, b':') => {
                *within = Within::ObjectValue;
                self.state = State::BeginValue;
                return Ok(Step::Continue);
            }
            (Within::ObjectValue, b',') => {
                *within = Within::ObjectKey;
                self.state = State::BeginString;
                return Ok(Step::Continue);
            }
            (Within::Array, b',') => {
                self.state = State::BeginValue;
                return Ok(Step::Continue);
            }
            (Within::ObjectValue, b'}') | (Within::Array, b']') => {
                self.within.pop();
                self.state = State::EndValue;
                return Ok(if self.within.is_empty() { Step::Ends } else { Step::Continue });
            }
            (Within::ObjectKey, _) => "after object key",
            (Within::ObjectValue, _) => "after object key:value pair",
            (Within::Array, _) => "after array element",
        };
        Err(invalid(c, context))
    }
}

/// Whether a string continues with `byte`, without an escape.
fn is_plain(byte: u8) -> bool {
    (byte >= 0x20) & (byte != b'"') & (byte != b'\\')
}

/// The number of such bytes at the start of `text`.
pub fn plain_len(text: &[u8]) -> usize {
    // A test without branches is compiled to vector instructions.
    let is_all_plain = |block: &&[u8; 32]| block.iter().fold(true, |all, it| all & is_plain(*it));
    let len = 32 * text.as_chunks().0.iter().take_while(is_all_plain).count();
    len + text[len..].iter().take_while(|it| is_plain(**it)).count()
}

pub fn is_space(c: u8) -> bool {
    matches!(c, b' ' | b'\t' | b'\r' | b'\n')
}

/// Formats Go's "invalid character" error, quoting the byte as Go does.
fn invalid(c: u8, context: &str) -> String {
    let shown = match c {
        b'\'' => r"\'".to_owned(),
        b'\\' => r"\\".to_owned(),
        0x07 => r"\a".to_owned(),
        0x08 => r"\b".to_owned(),
        0x0b => r"\v".to_owned(),
        0x0c => r"\f".to_owned(),
        b'\n' => r"\n".to_owned(),
        b'\r' => r"\r".to_owned(),
        b'\t' => r"\t".to_owned(),
        0..0x20 | 0x7f => format!("\\x{c:02x}"),
        // Go converts the byte to a Latin-1 character, and escapes those that are not printable.
        0x80..=0xa0 | 0xad => format!("\\u{c:04x}"),
        _ => char::from(c).to_string(),
    };
    format!("invalid character '{shown}' {context}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_does_not_keep_the_memory_of_a_long_value() {
        let mut values = Values::default();
        values.push(format!("[\"{}\"] [1", "a".repeat(1 << 20)).as_bytes());
        assert!(values.next_value().unwrap().is_some());
        assert!(!values.input.try_reclaim(1 << 10));
        values.push(b"]");
        assert_eq!(values.next_value().unwrap().unwrap(), " [1]");
        values.push(&[b' '; 1 << 16]);
        values.end();
        assert!(values.next_value().unwrap().is_none() && !values.input.try_reclaim(1 << 10));
    }

    /// Splits `text` into JSON values. Returns the values, and the syntax error if any. Also checks that feeding `text`
    /// byte by byte gives the same result.
    fn values(text: &str) -> (Vec<String>, Option<String>) {
        let cut = |chunks: &[&[u8]]| {
            let mut values = Values::default();
            let mut found = Vec::new();
            for (at, chunk) in chunks.iter().enumerate() {
                values.push(chunk);
                if at + 1 == chunks.len() {
                    values.end();
                }
                loop {
                    match values.next_value() {
                        Ok(Some(value)) => {
                            found.push(String::from_utf8_lossy(&value).trim().to_owned());
                        }
                        Ok(None) => break,
                        Err(error) => return (found, Some(error)),
                    }
                }
            }
            (found, None)
        };
        let bytes: Vec<&[u8]> = text.as_bytes().chunks(1).collect();
        let whole = cut(&[text.as_bytes()]);
        if !bytes.is_empty() {
            assert_eq!(cut(&bytes), whole, "{text}");
        }
        whole
    }

    #[test]
    fn byte_stream_is_split_into_json_values() {
        let strings = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let cases: &[(&str, &[&str])] = &[
            ("", &[]),
            (" \n\t\r", &[]),
            ("{}", &["{}"]),
            (
                r#"{"a":[1,{"b":null}]} [] "x" 12 -0.5e+7"#,
                &[r#"{"a":[1,{"b":null}]}"#, "[]", r#""x""#, "12", "-0.5e+7"],
            ),
            ("{}{}", &["{}", "{}"]),
            ("1[true]", &["1", "[true]"]),
            ("[ ]", &["[ ]"]),
            ("{ }", &["{ }"]),
            (r#""\"}\u00e9\\""#, &[r#""\"}\u00e9\\""#]),
            ("truefalse null", &["true", "false", "null"]),
        ];
        for (text, expected) in cases {
            assert_eq!(values(text), (strings(expected), None), "{text}");
        }
    }

    #[test]
    fn json_syntax_errors_match_go() {
        let cases = [
            ("x", "invalid character 'x' looking for beginning of value"),
            ("{\"a\":", "unexpected EOF"),
            ("{", "unexpected EOF"),
            ("\"", "unexpected EOF"),
            ("tru", "unexpected EOF"),
            ("-", "unexpected EOF"),
            ("{x", "invalid character 'x' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 2}", "invalid character '2' after object key:value pair"),
            ("[1 2]", "invalid character '2' after array element"),
            ("[1}", "invalid character '}' after array element"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("\"\n\"", "invalid character '\\n' in string literal"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            ("\"\\u00g\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("-x", "invalid character 'x' in numeric literal"),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("1ex", "invalid character 'x' in exponent of numeric literal"),
            ("[01]", "invalid character '1' after array element"),
            ("nil", "invalid character 'i' in literal null (expecting 'u')"),
            ("trap", "invalid character 'a' in literal true (expecting 'u')"),
            ("'a'", "invalid character '\\'' looking for beginning of value"),
            ("\u{7f}", "invalid character '\\x7f' looking for beginning of value"),
            ("\u{e9}", "invalid character '\u{c3}' looking for beginning of value"),
        ];
        for (text, error) in cases {
            assert_eq!(values(text), (Vec::new(), Some(error.to_owned())), "{text}");
        }
        let deep = "[".repeat(DEPTH_MAX + 1);
        let (_, error) = values(&deep);
        assert_eq!(error.unwrap(), "invalid character '[' exceeded max depth");
    }
}
