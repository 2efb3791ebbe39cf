//! A YAML reader for configuration files that is as lenient as Go's libraries.
//!
//! Beyond YAML 1.2 it accepts merge keys (`<<`), duplicate keys (the last one wins), UTF-16, and extra documents after
//! the first, which are ignored.

use std::fmt;

use serde::de::{Deserialize, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess};
use serde::de::{Error, Visitor};

const MERGE: &str = "<<";

/// A parsed YAML value.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    Null,
    /// A quoted or unquoted string, or the boolean `true` or `false`.
    Text(String),
    /// A number in Rust's `Display` format. An integer has no decimal point and no exponent.
    Number(String),
    List(Vec<Node>),
    /// Map entries in file order, with unique keys.
    Map(Vec<(String, Node)>),
}

/// The first YAML document of a file.
#[derive(Debug)]
pub struct Document {
    pub root: Node,
    /// Whether the file has further documents, which are ignored.
    pub is_first_of_many: bool,
}

/// Parses the first document in `text`. An empty document gives [`Node::Null`].
pub fn read(text: &str) -> Result<Document, String> {
    let mut documents = serde_norway::Deserializer::from_str(text);
    let root = match documents.next() {
        Some(first) => Node::deserialize(first).map_err(|error| describe(&error))?,
        None => Node::Null,
    };
    Ok(Document { root, is_first_of_many: documents.next().is_some() })
}

/// Describes an error without the keys and values that the parser's own text may quote.
fn describe(error: &serde_norway::Error) -> String {
    let text = error.to_string();
    if !text.contains(['"', '`']) {
        // The keys that lead to the error come first.
        return text.rsplit(": ").next().unwrap_or_default().to_owned();
    }
    let place = error.location().map(|at| format!(" at line {} column {}", at.line(), at.column()));
    format!("a value is not valid{}", place.unwrap_or_default())
}

/// Decodes a file's bytes as UTF-8. If they start with a UTF-16 byte-order mark, decodes them as UTF-16, which some
/// editors write.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
        let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
        text.ok_or_else(|| "begins like UTF-16 and is not valid".to_owned())
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match std::str::from_utf8(rest) {
            Ok(text) => Ok(text.to_owned()),
            Err(error) => Err(format!("is no text: {error}")),
        },
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, a list or a map")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Text(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    /// Stores a floating-point number as decimal text. `8e9` becomes `8000000000`, because Rust's `Display` never uses
    /// an exponent.
    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(if value.is_finite() {
            Node::Number(value.to_string())
        } else {
            Node::Text(value.to_string())
        })
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Node::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Node, A::Error> {
        let (mut own, mut merged) = (Vec::new(), Vec::new());
        while let Some((key, value)) = pairs.next_entry::<Node, Node>()? {
            match (key, value) {
                (Node::Text(key), value) if key == MERGE => {
                    merge(&mut merged, value).map_err(A::Error::custom)?;
                }
                (Node::Text(key) | Node::Number(key), value) => put(&mut own, key, value),
                _ => return Err(A::Error::custom("a key must be a single value")),
            }
        }
        // Merge last: the map's own keys win, even those that come after `<<`.
        for (key, value) in merged {
            if own.iter().all(|(known, _)| *known != key) {
                own.push((key, value));
            }
        }
        Ok(Node::Map(own))
    }

    /// Handles a value with a YAML tag, such as `!name value`, which serde presents as an enum. Ignores the tag and
    /// returns the value.
    fn visit_enum<A: EnumAccess<'de>>(self, value: A) -> Result<Node, A::Error> {
        let (_, content) = value.variant::<String>()?;
        content.newtype_variant()
    }
}

/// Adds `key` and `value` to the entries of a YAML map, replacing any earlier entry with the same key.
fn put(entries: &mut Vec<(String, Node)>, key: String, value: Node) {
    entries.retain(|(known, _)| *known != key);
    entries.push((key, value));
}

/// Adds the entries from a YAML merge key (`<<`) to `merged`. `value` is a map or a list of maps. A key that is already
/// in `merged` keeps its value.
fn merge(merged: &mut Vec<(String, Node)>, value: Node) -> Result<(), &'static str> {
    match value {
        Node::Map(entries) => {
            for (key, value) in entries {
                if merged.iter().all(|(known, _)| *known != key) {
                    merged.push((key, value));
                }
            }
            Ok(())
        }
        Node::List(maps) if maps.iter().all(|map| matches!(map, Node::Map(_))) => {
            maps.into_iter().try_for_each(|map| merge(merged, map))
        }
        _ => Err("<< must name a map, or a list of maps"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root(text: &str) -> Node {
        read(text).unwrap().root
    }

    fn map(entries: &[(&str, &str)]) -> Node {
        let entry = |(key, value): &(&str, &str)| {
            let number = value.parse::<f64>().is_ok();
            let value = (*value).to_owned();
            ((*key).to_owned(), if number { Node::Number(value) } else { Node::Text(value) })
        };
        Node::Map(entries.iter().map(entry).collect())
    }

    #[test]
    fn yaml_numbers_are_normalized_to_decimal() {
        for (text, shown) in [
            ("a: 8e9", "8000000000"),
            ("a: 1.5", "1.5"),
            ("a: -3", "-3"),
            ("a: 0x10", "16"),
            ("a: 18446744073709551615", "18446744073709551615"),
        ] {
            assert_eq!(root(text), map(&[("a", shown)]), "{text}");
        }
        assert_eq!(root("a: 8_589"), Node::Map(vec![("a".into(), Node::Text("8_589".into()))]));
    }

    #[test]
    fn last_duplicate_yaml_key_wins() {
        assert_eq!(root("a: x\nb: y\na: z"), map(&[("b", "y"), ("a", "z")]));
    }

    #[test]
    fn yaml_merge_key_does_not_override_existing_entries() {
        let text = "x: &x {a: x, b: x}\ny: &y {b: y, c: y}\n";
        let merged = |rest: &str| match root(&format!("{text}{rest}")) {
            Node::Map(mut entries) => entries.pop().unwrap().1,
            other => panic!("{other:?}"),
        };
        assert_eq!(merged("z: {<<: *x, a: z}"), map(&[("a", "z"), ("b", "x")]));
        assert_eq!(merged("z: {<<: [*x, *y]}"), map(&[("a", "x"), ("b", "x"), ("c", "y")]));
        assert!(read("<<: 1").unwrap_err().contains("<< must name a map"));
    }

    #[test]
    fn only_the_first_document_is_read() {
        let document = read("---\na: x\n---\n[: broken").unwrap();
        assert_eq!((document.root, document.is_first_of_many), (map(&[("a", "x")]), true));
        assert!(!read("a: x\n").unwrap().is_first_of_many);
        assert_eq!(root(""), Node::Null);
        assert_eq!(root("a: !mine x"), map(&[("a", "x")]));
    }

    #[test]
    fn config_file_may_be_utf8_or_utf16() {
        let text = "name: ü\r\n";
        let wide = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
            mark.into_iter().chain(text.encode_utf16().flat_map(bytes)).collect::<Vec<u8>>()
        };
        let little = wide([0xff, 0xfe], u16::to_le_bytes);
        for bytes in [
            text.as_bytes(),
            format!("\u{feff}{text}").as_bytes(),
            &little,
            &wide([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        assert!(decode(&little[..little.len() - 1]).unwrap_err().contains("UTF-16"));
        assert!(decode(b"name: \xfc").unwrap_err().contains("is no text"));
    }
}
