//! Parses Kubernetes keys, and detects terminating objects.

use bytes::Bytes;
use prost::encoding::decode_varint;

pub(crate) const ROOT: &str = "/registry/";
/// The field numbers that lead to `metadata.deletionTimestamp` in a stored protobuf object.
const DELETION_TIMESTAMP: [u64; 3] = [2, 1, 9];

/// The same for `metadata.uid`.
const UID: [u64; 3] = [2, 1, 5];

/// The key of a namespace, or of an object within one.
pub(crate) struct Key<'a> {
    root: &'a str,
    pub resource: &'a str,
    pub namespace: &'a str,
    /// Empty for the namespace itself.
    pub name: &'a str,
}

impl Key<'_> {
    /// `root` is the length of the API server's prefix, if that is known.
    pub fn parse(key: &[u8], root: Option<usize>) -> Option<Key<'_>> {
        let key = str::from_utf8(key).ok()?;
        // Some distributions have another first segment.
        let root = root
            .or_else(|| Some(key.find(ROOT)? + ROOT.len()))
            .or_else(|| Some(key.strip_prefix('/')?.find('/')? + 2))?;
        let (root, rest) = key.split_at_checked(root)?;
        let (resource, namespace, name) = match rest.splitn(5, '/').collect::<Vec<_>>()[..] {
            [resource @ "namespaces", namespace] => (resource, namespace, ""),
            // The name of a group has a dot.
            [resource, namespace, name] if !resource.contains('.') => (resource, namespace, name),
            [group, _, namespace, name] if group.contains('.') || group == "services" => {
                (group, namespace, name)
            }
            _ => return None,
        };
        Some(Key { root, resource, namespace, name })
    }

    pub fn is_namespace(&self) -> bool {
        self.resource == "namespaces" && self.name.is_empty()
    }

    pub fn of_namespace(&self) -> Bytes {
        format!("{}namespaces/{}", self.root, self.namespace).into()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Also any value that is no object of Kubernetes.
    Live,
    /// The object is marked for deletion.
    Terminating,
    Encrypted,
}

impl State {
    pub fn of(value: &[u8]) -> State {
        let is_terminating = match value.strip_prefix(b"k8s\0") {
            Some(object) => DELETION_TIMESTAMP
                .into_iter()
                .try_fold(object, field)
                .is_some_and(|it| !it.is_empty()),
            None if value.starts_with(b"k8s:enc:") => return State::Encrypted,
            None => {
                memchr::memmem::find(value, b"deletionTimestamp").is_some()
                    && serde_json::from_slice::<serde_json::Value>(value)
                        .is_ok_and(|it| it["metadata"]["deletionTimestamp"].is_string())
            }
        };
        if is_terminating { State::Terminating } else { State::Live }
    }
}

/// Whether `value` is an object of Kubernetes, in any encoding.
pub(crate) fn is_object(value: &[u8]) -> bool {
    ["k8s", "{\"apiVersion\"", "{\"kind\""].iter().any(|it| value.starts_with(it.as_bytes()))
}

/// The ID that tells an object from an earlier one with the same name.
pub(super) fn uid(value: &[u8]) -> Option<Vec<u8>> {
    match value.strip_prefix(b"k8s\0") {
        Some(object) => UID.into_iter().try_fold(object, field).map(Vec::from),
        None if is_object(value) => {
            serde_json::from_slice::<serde_json::Value>(value).ok()?["metadata"]["uid"]
                .as_str()
                .map(Vec::from)
        }
        None => None,
    }
}

/// Finds a nested message. Kubernetes has no fields of fixed size.
fn field(mut message: &[u8], number: u64) -> Option<&[u8]> {
    loop {
        let (key, value) = (decode_varint(&mut message).ok()?, decode_varint(&mut message).ok()?);
        let content = message.split_off(..if key & 7 == 2 { value.try_into().ok()? } else { 0 })?;
        if key >> 3 == number {
            return Some(content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_is_found_only_where_kubernetes_puts_it() {
        let is_within = |rest: &str| {
            Key::parse(format!("{ROOT}{rest}").as_bytes(), None)
                .is_some_and(|it| it.namespace == "shop")
        };
        for key in ["namespaces/shop", "pods/shop/a", "services/specs/shop/a", "a.io/kinds/shop/a"]
        {
            assert!(is_within(key), "{key}");
        }
        for key in [
            "namespaces/shop-test",
            "pods/a/shop",
            "minions/shop",
            "a.io/shop/a",
            "a.io/kinds/shop",
            "",
        ] {
            assert!(!is_within(key), "{key}");
        }
    }

    #[test]
    fn deletion_timestamp_is_found_in_both_encodings() {
        let object = b"k8s\0\x0a\x00\x12\x08\x0a\x06\x38\x01\x4a\x02\x08\x01";
        assert_eq!(State::of(object), State::Terminating);
        assert!((0..object.len()).all(|len| State::of(&object[..len]) == State::Live));
        assert_eq!(State::of(br#"{"metadata":{"deletionTimestamp":"x"}}"#), State::Terminating);
        assert_eq!(State::of(br#"{"spec":{"deletionTimestamp":"x"}}"#), State::Live);
    }
}
