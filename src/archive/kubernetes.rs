//! Parses Kubernetes keys, and detects terminating objects.

use bytes::Bytes;
use prost::encoding::{self, decode_varint};
use serde_json::Value;

pub(crate) const ROOT: &str = "/registry/";
/// The field numbers that lead to `metadata.deletionTimestamp` in a stored protobuf object.
const DELETION_TIMESTAMP: [u64; 3] = [2, 1, 9];

/// The same for `metadata.uid`.
const UID: [u64; 3] = [2, 1, 5];
/// The field of the metadata that has the references to the owners, and the fields of a reference.
const OWNERS: u64 = 13;
const OWNER_FIELDS: [(u64, &str); 3] = [(4, "uid"), (1, "kind"), (3, "name")];
/// The fields of the metadata by which policies select objects.
const LABELS: [Field; 2] = [(11, "labels"), (12, "annotations")];
const FINALIZERS: Field = (14, "finalizers");
/// The field numbers that lead to the kind, and to the phase of a namespace.
const KIND: [u64; 2] = [1, 2];
const PHASE: [u64; 3] = [2, 3, 1];
const NAMESPACE: &str = "Namespace";
const TERMINATING: &str = "Terminating";

/// The number of a field in protobuf, and its name in JSON.
pub(super) type Field = (u64, &'static str);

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
        let (root, rest) = split_root(key, root)?;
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

/// Splits `key` after the API server's prefix.
pub(crate) fn split_root(key: &[u8], root: Option<usize>) -> Option<(&str, &str)> {
    let key = str::from_utf8(key).ok()?;
    // Some distributions have another first segment.
    let root = root
        .or_else(|| Some(key.find(ROOT)? + ROOT.len()))
        .or_else(|| Some(key.strip_prefix('/')?.find('/')? + 2))?;
    key.split_at_checked(root)
}

/// The key of the definition of the custom resource with this `key`.
pub(super) fn definition_of(key: &[u8], root: Option<usize>) -> Option<Bytes> {
    let (root, rest) = split_root(key, root)?;
    let (group, rest) = rest.split_once('/').filter(|(group, _)| group.contains('.'))?;
    let (plural, _) = rest.split_once('/')?;
    Some(format!("{root}apiextensions.k8s.io/customresourcedefinitions/{plural}.{group}").into())
}

pub(super) fn name_of(key: &[u8]) -> &[u8] {
    key.rsplit(|it| *it == b'/').next().unwrap_or_default()
}

/// `None` for an object outside of all namespaces, such as a namespace.
pub(super) fn namespace_of(key: &[u8], root: Option<usize>) -> Option<&str> {
    Key::parse(key, root).filter(|it| !it.is_namespace()).map(|it| it.namespace)
}

/// The plural of the kind of the object with this `key`.
pub(super) fn resource_of(key: &[u8], root: Option<usize>) -> &[u8] {
    let has_namespace = namespace_of(key, root).is_some();
    match key.rsplit(|it| *it == b'/').nth(1 + usize::from(has_namespace)).unwrap_or_default() {
        b"minions" => b"nodes",
        b"controllers" => b"replicationcontrollers",
        b"specs" => b"services",
        b"ingress" => b"ingresses",
        plural => plural,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Also any value that is no object of Kubernetes.
    Live,
    /// The object is marked for deletion.
    Terminating,
    /// A namespace that an undo has [`frozen`].
    Frozen,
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
                    && serde_json::from_slice::<Value>(value)
                        .is_ok_and(|it| it["metadata"]["deletionTimestamp"].is_string())
            }
        };
        match is_terminating {
            true => State::Terminating,
            false if phase_of_namespace(value).is_some_and(|it| it == TERMINATING.as_bytes()) => {
                State::Frozen
            }
            false => State::Live,
        }
    }

    /// Whether a namespace in this state takes no new objects.
    pub fn is_closed(self) -> bool {
        matches!(self, State::Terminating | State::Frozen)
    }
}

/// `None` if `value` is no namespace that can be read.
fn phase_of_namespace(value: &[u8]) -> Option<Vec<u8>> {
    if let Some(object) = value.strip_prefix(b"k8s\0") {
        KIND.into_iter().try_fold(object, field).filter(|it| *it == NAMESPACE.as_bytes())?;
        return Some(PHASE.into_iter().try_fold(object, field).unwrap_or_default().to_vec());
    }
    memchr::memmem::find(value, NAMESPACE.as_bytes())?;
    let object =
        serde_json::from_slice::<Value>(value).ok().filter(|it| it["kind"] == NAMESPACE)?;
    Some(object["status"]["phase"].as_str().unwrap_or_default().into())
}

/// Whether `value` is a namespace that can be read. A group may have a custom resource of that kind too.
pub(crate) fn is_namespace(value: &[u8]) -> bool {
    let object: Value = serde_json::from_slice(value).unwrap_or_default();
    phase_of_namespace(value).is_some()
        && object["apiVersion"].as_str().is_none_or(|it| !it.contains('/'))
}

/// Whether `value` is an object of Kubernetes, in any encoding.
pub(crate) fn is_object(value: &[u8]) -> bool {
    let has = |field: &str| memchr::memmem::find(value, field.as_bytes()).is_some();
    ["k8s\0", "k8s:enc:", "{\"apiVersion\"", "{\"kind\""].iter().any(|it| value.starts_with(it.as_bytes()))
        // The fields of a custom resource are sorted by name.
        || (value.starts_with(b"{") && has("\"apiVersion\":") && has("\"metadata\":"))
}

/// The ID that tells an object from an earlier one with the same name.
pub(super) fn uid(value: &[u8]) -> Option<Vec<u8>> {
    match value.strip_prefix(b"k8s\0") {
        Some(object) => UID.into_iter().try_fold(object, field).map(Vec::from),
        None if is_object(value) => {
            serde_json::from_slice::<Value>(value).ok()?["metadata"]["uid"].as_str().map(Vec::from)
        }
        None => None,
    }
}

/// Whether the object `earlier` is known to have the labels and annotations of `current`, and all its finalizers. Each of
/// these may hold up a deletion.
pub(super) fn keeps_protection(earlier: &[u8], current: &[u8]) -> bool {
    let values = [earlier, current];
    let metadata =
        values.map(|it| UID[..2].iter().copied().try_fold(it.strip_prefix(b"k8s\0")?, field));
    if let [Some(a), Some(b)] = metadata {
        return LABELS.iter().all(|(number, _)| fields(a, *number).eq(fields(b, *number)))
            && fields(b, FINALIZERS.0).all(|it| fields(a, FINALIZERS.0).any(|kept| kept == it));
    }
    let [Ok(a), Ok(b)] = values.map(serde_json::from_slice::<Value>) else { return false };
    let [a, b] = [&a["metadata"], &b["metadata"]];
    let [kept, all] = [a, b].map(|it| it[FINALIZERS.1].as_array().cloned().unwrap_or_default());
    LABELS.iter().all(|(_, name)| a[name] == b[name]) && all.iter().all(|it| kept.contains(it))
}

/// A reference to an owner. Kubernetes deletes an object once all of its owners are gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub uid: Vec<u8>,
    pub kind: Vec<u8>,
    pub name: Vec<u8>,
}

impl Owner {
    /// Whether `key` fits this reference of the object with the key `dependent`.
    pub(super) fn may_be(&self, key: &[u8], dependent: &[u8], root: Option<usize>) -> bool {
        // The key has the plural, which may change the last letter.
        let stem = self.kind[..self.kind.len().saturating_sub(1)].to_ascii_lowercase();
        let resource = resource_of(key, root);
        name_of(key) == self.name
            && resource.len() <= stem.len() + 3
            && resource.starts_with(&stem)
            && namespace_of(key, root).is_none_or(|it| Some(it) == namespace_of(dependent, root))
    }
}

pub(super) fn owners(value: &[u8]) -> Vec<Owner> {
    let owner = |[uid, kind, name]: [Option<&[u8]>; 3]| {
        let [kind, name] = [kind, name].map(|it| it.unwrap_or_default().to_vec());
        Some(Owner { uid: uid?.to_vec(), kind, name })
    };
    if let Some(object) = value.strip_prefix(b"k8s\0") {
        let metadata = UID[..2].iter().copied().try_fold(object, field).unwrap_or_default();
        return fields(metadata, OWNERS)
            .filter_map(|it| owner(OWNER_FIELDS.map(|(number, _)| field(it, number))))
            .collect();
    }
    if !is_object(value) || memchr::memmem::find(value, b"ownerReferences").is_none() {
        return Vec::new();
    }
    let object: Value = serde_json::from_slice(value).unwrap_or_default();
    let references = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    references
        .filter_map(|it| owner(OWNER_FIELDS.map(|(_, name)| it[name].as_str().map(str::as_bytes))))
        .collect()
}

/// Returns the namespace `value` with the phase Terminating, but without the mark for deletion. The API server then creates
/// no objects in it, and the namespace controller deletes none. `None` if the value is encrypted, or no namespace.
pub(crate) fn frozen(value: &[u8]) -> Option<Bytes> {
    phase_of_namespace(value)?;
    with_text(value, [(PHASE[1], "status"), (PHASE[2], "phase")], TERMINATING)
}

/// `None` if the field at `path` is missing or empty, or if the object `value` is encrypted.
pub(super) fn text_at(value: &[u8], path: &[Field]) -> Option<Vec<u8>> {
    let text = match value.strip_prefix(b"k8s\0") {
        Some(object) => path.iter().map(|it| it.0).try_fold(field(object, 2)?, field)?.to_vec(),
        None => {
            let object: Value = serde_json::from_slice(value).ok()?;
            path.iter().fold(&object, |it, (_, name)| &it[name]).as_str()?.into()
        }
    };
    Some(text).filter(|it| !it.is_empty())
}

/// Returns the object `value` with `text` in the field `inner` of its field `outer`.
pub(super) fn with_text(value: &[u8], [outer, inner]: [Field; 2], text: &str) -> Option<Bytes> {
    if let Some(object) = value.strip_prefix(b"k8s\0") {
        // In protobuf, a repeated message is merged into the first, and repeated bytes replace the first.
        let (mut message, mut raw, mut changed) =
            (Vec::new(), field(object, 2)?.to_vec(), value.to_vec());
        encoding::string::encode(inner.0 as u32, &text.to_owned(), &mut message);
        encoding::bytes::encode(outer.0 as u32, &message, &mut raw);
        encoding::bytes::encode(2, &raw, &mut changed);
        return Some(changed.into());
    }
    let mut object: Value = serde_json::from_slice(value).ok()?;
    let message = object.as_object_mut()?.entry(outer.1).or_insert_with(|| serde_json::json!({}));
    message.as_object_mut()?.insert(inner.1.to_owned(), text.into());
    Some(object.to_string().into())
}

/// Finds the last occurrence of a field, which is the one that counts.
fn field(message: &[u8], number: u64) -> Option<&[u8]> {
    fields(message, number).last()
}

/// Kubernetes has no fields of fixed size.
fn fields(mut message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || {
        let (key, value) = (decode_varint(&mut message).ok()?, decode_varint(&mut message).ok()?);
        Some((
            key >> 3,
            message.split_off(..if key & 7 == 2 { value.try_into().ok()? } else { 0 })?,
        ))
    });
    all.filter(move |(found, _)| *found == number).map(|(_, content)| content)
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
    fn owners_are_found_in_both_encodings() {
        let protobuf = b"k8s\0\x12\x12\x0a\x10\x6a\x09\x0a\x01K\x1a\x01n\x22\x01a\x6a\x03\x22\x01b";
        let json = br#"{"a":1,"apiVersion":"","metadata":{"ownerReferences":[{"kind":"K","name":"n","uid":"a"},{"uid":"b"}]}}"#;
        let wanted = [["a", "K", "n"], ["b", "", ""]]
            .map(|it| it.map(Vec::from))
            .map(|[uid, kind, name]| Owner { uid, kind, name });
        assert_eq!([owners(protobuf), owners(json)], [wanted.clone(), wanted]);
        assert!((0..protobuf.len()).all(|len| owners(&protobuf[..len]).is_empty()));
    }

    #[test]
    fn labels_annotations_and_finalizers_are_compared_in_protobuf() {
        let object = |tag: u8, text: u8| [&b"k8s\0\x12\x05\x0a\x03"[..], &[tag, 1, text]].concat();
        let same =
            [0x4a, 0x5a, 0x62, 0x72].map(|tag| keeps_protection(&object(tag, 1), &object(tag, 2)));
        assert_eq!(same, [true, false, false, false]);
        assert!(keeps_protection(&object(0x72, 1), &object(0x4a, 1)));
    }

    #[test]
    fn frozen_namespace_has_the_phase_but_not_the_mark() {
        let protobuf = b"k8s\0\x0a\x0b\x12\x09Namespace\x12\x0a\x1a\x08\x0a\x06Active";
        for value in [&protobuf[..], br#"{"kind":"Namespace","status":{"phase":"Active"}}"#] {
            assert_eq!(
                [value, &frozen(value).unwrap()].map(State::of),
                [State::Live, State::Frozen]
            );
        }
        assert_eq!(
            State::of(br#"{"kind":"NamespaceSet","status":{"phase":"Terminating"}}"#),
            State::Live
        );
        assert_eq!([&b"k8s:enc:1"[..], b"1"].map(frozen), [None, None]);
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
