//! Key ranges as etcd's requests express them.

use bytes::Bytes;

/// The `range_end` that covers all keys with `prefix`. If no key sorts after all of them, it is a single zero byte,
/// which means that the range has no upper bound.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    // Trailing 0xff bytes cannot be incremented, so they are dropped.
    let Some(last) = prefix.iter().rposition(|byte| *byte != 0xff) else {
        return Bytes::from_static(b"\0");
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

#[cfg(test)]
mod tests {
    use super::prefix_end;

    #[test]
    fn prefix_end_is_the_first_key_after_the_prefix() {
        assert_eq!(prefix_end(b"bench/"), &b"bench0"[..]);
        assert_eq!(prefix_end(b"a\xff\xff"), &b"b"[..]);
    }

    #[test]
    fn prefix_range_is_unbounded_if_no_key_sorts_after_the_prefix() {
        for prefix in [&b""[..], b"\xff", b"\xff\xff"] {
            assert_eq!(prefix_end(prefix), &b"\0"[..]);
        }
    }
}
