//! The keys or the name that a request is about. Only the first fields are read, and the request may be cut or malformed.

use crate::rpc::method::Method;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Target<'a> {
    /// For a transaction, the first key in it.
    pub key: &'a [u8],
    pub range_end: &'a [u8],
    /// The user or role that a request of the Auth service names.
    pub name: &'a [u8],
}

fn has_name(method: Method) -> bool {
    method.describe().service == "etcdserverpb.Auth"
}

#[inline]
pub fn has_target(method: Method, message: &[u8]) -> bool {
    use Method::*;
    match method {
        Put | Range | Txn | DeleteRange | RangeStream | History => true,
        Watch => !field(message, 1).is_empty(),
        _ => method.is_lock_or_election() || has_name(method),
    }
}

impl<'a> Target<'a> {
    #[inline]
    pub fn of(method: Method, message: &'a [u8]) -> Target<'a> {
        match method {
            Method::Put | Method::History => Target { key: field(message, 1), ..Target::default() },
            Method::Range | Method::RangeStream | Method::DeleteRange => Target::of_range(message),
            Method::Watch => Target::of_range(field(message, 1)),
            Method::Txn => Target::of_txn(message),
            Method::Proclaim | Method::Resign => {
                Target { key: field(field(message, 1), 2), ..Target::default() }
            }
            _ if method.is_lock_or_election() => {
                Target { key: field(message, 1), ..Target::default() }
            }
            // A client that gets the password twice sends NAME:PASSWORD as the name.
            Method::Authenticate | Method::UserChangePassword => {
                let name = field(message, 1).split_inclusive(|byte| *byte == b':').next();
                Target { name: name.unwrap_or_default(), ..Target::default() }
            }
            _ if has_name(method) => Target { name: field(message, 1), ..Target::default() },
            _ => Target::default(),
        }
    }

    #[inline]
    fn of_range(message: &'a [u8]) -> Target<'a> {
        Target { key: field(message, 1), range_end: field(message, 2), name: b"" }
    }

    fn of_txn(mut txn: &'a [u8]) -> Target<'a> {
        // Each pass goes into a nested transaction, so the bytes get fewer.
        loop {
            match fields(txn).next() {
                Some((1, compare)) => {
                    return Target {
                        key: field(compare, 3),
                        range_end: field(compare, 64),
                        name: b"",
                    };
                }
                Some((2 | 3, operation)) => match fields(operation).next() {
                    Some((2, put)) => return Target::of(Method::Put, put),
                    Some((1 | 3, range)) => return Target::of_range(range),
                    Some((4, nested)) => txn = nested,
                    _ => return Target::default(),
                },
                _ => return Target::default(),
            }
        }
    }

    /// The longest start that all its keys share. `None` if it has no keys.
    #[inline]
    pub fn scope(&self) -> Option<&'a [u8]> {
        let Target { key, range_end: end, .. } = *self;
        if end.is_empty() {
            return Some(key).filter(|key| !key.is_empty());
        }
        let shared = key.iter().zip(end).take_while(|(own, other)| own == other).count();
        // The end of a prefix is that prefix with its last byte raised.
        let is_prefix = end.len() == shared + 1
            && key.get(shared).is_some_and(|it| it.checked_add(1) == Some(end[shared]));
        Some(&key[..shared + usize::from(is_prefix)])
    }
}

#[inline]
fn field(message: &[u8], number: u64) -> &[u8] {
    fields(message).find(|field| field.0 == number).map_or(b"", |field| field.1)
}

/// The length-delimited fields of a message that has only those and varints. A field that is cut keeps its start.
#[inline]
fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let varint = |rest: &mut &[u8]| match rest.split_first()? {
        (&byte @ ..0x80, after) => {
            *rest = after;
            Some(u64::from(byte))
        }
        _ => prost::encoding::decode_varint(rest).ok(),
    };
    std::iter::from_fn(move || {
        loop {
            let (key, value) = (varint(&mut rest)?, varint(&mut rest)?);
            match key & 7 {
                0 => {}
                2 => return Some((key >> 3, rest.split_off(..rest.len().min(value as usize))?)),
                _ => return None,
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::*;

    #[test]
    fn name_of_a_login_ends_at_its_colon() {
        for (name, shown) in [("root", "root"), ("root:hunter2", "root:"), ("", "")] {
            let login = AuthenticateRequest { name: name.into(), ..Default::default() };
            assert_eq!(
                Target::of(Method::Authenticate, &login.encode_to_vec()).name,
                shown.as_bytes()
            );
        }
    }

    #[test]
    fn scope_of_a_list_is_its_prefix_on_every_page() {
        for (key, end, scope) in [
            ("/p/", "/p0", "/p/"),
            ("/p/ns/a\0", "/p0", "/p/"),
            ("/p/a", "/p/z", "/p/"),
            ("\0", "\0", "\0"),
            ("/p", "\0", ""),
        ] {
            let message =
                RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
                    .encode_to_vec();
            assert_eq!(Target::of(Method::Range, &message).scope(), Some(scope.as_bytes()));
        }
    }

    #[test]
    fn transaction_has_its_first_key_and_never_a_value() {
        let put = PutRequest { key: "put".into(), value: "secret".into(), ..Default::default() };
        let only = |request| TxnRequest {
            success: vec![RequestOp { request: Some(request) }],
            ..Default::default()
        };
        let mut txn = only(Request::RequestTxn(only(Request::RequestPut(put))));
        let message = txn.encode_to_vec();
        assert_eq!(Target::of(Method::Txn, &message), Target { key: b"put", ..Target::default() });
        for len in 0..message.len() {
            assert!(b"put".starts_with(Target::of(Method::Txn, &message[..len]).key));
        }
        txn.compare.push(Compare { key: "compared".into(), target: 2, ..Default::default() });
        assert_eq!(Target::of(Method::Txn, &txn.encode_to_vec()).key, b"compared");
    }
}
