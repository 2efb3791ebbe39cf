//! Simple tokens: sixteen random letters, a dot, and the index of the log entry that created the token.
//!
//! etcd puts the preceding index into its tokens, and so does ringd while the cluster has etcd members. Lookup always
//! accepts either index, so a token stays valid after the last etcd member has left.
//!
//! Every member learns of a token by applying its entry, and drops it once it has been unused for its TTL, measured on
//! that member's clock. Tokens are not persisted.

use std::collections::HashMap;

use super::limits::{TOKEN_SWEEP_MS, TOKENS_MAX};

/// The default lifetime of an unused simple token, in milliseconds. Same as in etcd.
pub const TOKEN_TTL_MS: u64 = 300_000;

struct Token {
    user: String,
    expiry_ms: u64,
}

pub struct Tokens {
    ttl_ms: u64,
    is_enabled: bool,
    /// Whether new simple tokens use etcd's numbering. A token ends in a log index. Normally that is the index of the
    /// entry that created the token, but etcd uses that index minus one. True while the cluster has etcd members.
    pub names_index_before: bool,
    /// The simple tokens, by their text. The hasher is randomly seeded, because clients choose the text that is looked
    /// up. Nothing depends on the iteration order.
    by_text: HashMap<String, Token>,
    sweep_ms: u64,
}

impl Default for Tokens {
    fn default() -> Tokens {
        Tokens {
            ttl_ms: TOKEN_TTL_MS,
            is_enabled: false,
            names_index_before: false,
            by_text: HashMap::new(),
            sweep_ms: 0,
        }
    }
}

/// Parses the log index from a token. Returns `None` if the token is malformed.
fn applied_at(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    // `parse` alone would accept a leading `+`.
    let digits = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    index.parse().ok().filter(|_| digits)
}

impl Tokens {
    /// Sets the token TTL. 0 selects etcd's default.
    pub fn set_ttl_ms(&mut self, ttl_ms: u64) {
        self.ttl_ms = if ttl_ms == 0 { TOKEN_TTL_MS } else { ttl_ms };
    }

    pub(super) fn set_enabled(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
        if !is_enabled {
            self.by_text.clear();
        }
    }

    pub fn len(&self) -> usize {
        self.by_text.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_text.is_empty()
    }

    pub(super) fn assign(&mut self, user: &str, token: &str, now_ms: u64) {
        if !self.is_enabled {
            return;
        }
        self.sweep(now_ms);
        if self.by_text.len() >= TOKENS_MAX {
            let first = self.by_text.iter().min_by_key(|(_, token)| token.expiry_ms);
            if let Some(first) = first.map(|(text, _)| text.clone()) {
                self.by_text.remove(&first);
            }
        }
        let expiry_ms = now_ms.saturating_add(self.ttl_ms);
        self.by_text.insert(token.to_owned(), Token { user: user.to_owned(), expiry_ms });
    }

    pub(super) fn drop_user(&mut self, user: &str) {
        self.by_text.retain(|_, token| token.user != user);
    }

    /// Returns the log index by which a valid `token` would have been created. This member must apply up to that index
    /// before it rejects the token as unknown. Returns `None` if the token is malformed.
    pub fn known_at(&self, token: &str) -> Option<u64> {
        // An etcd-style token names the index before its entry, so an unknown one may need one more entry.
        let may_be_next = self.names_index_before && !self.by_text.contains_key(token);
        applied_at(token)?.checked_add(may_be_next.into())
    }

    /// Returns the token's user and restarts the token's TTL.
    pub fn user_of(&mut self, token: &str, now_ms: u64) -> Option<&str> {
        self.sweep(now_ms);
        // An etcd-style token carries the index before the one under which it is stored.
        let of_next = |token: &str| {
            let (letters, _) = token.split_once('.')?;
            Some(format!("{letters}.{}", applied_at(token)?.checked_add(1)?))
        };
        let next;
        let text = if self.by_text.contains_key(token) {
            token
        } else {
            next = of_next(token)?;
            next.as_str()
        };
        // The sweep runs only once a second, so an expired token may still be in the map.
        let found = self.by_text.get_mut(text).filter(|token| token.expiry_ms > now_ms)?;
        found.expiry_ms = now_ms.saturating_add(self.ttl_ms);
        Some(&found.user)
    }

    fn sweep(&mut self, now_ms: u64) {
        if now_ms >= self.sweep_ms {
            self.sweep_ms = now_ms + TOKEN_SWEEP_MS;
            self.by_text.retain(|_, token| token.expiry_ms > now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens() -> Tokens {
        let mut tokens = Tokens::default();
        tokens.set_ttl_ms(5_000);
        tokens.set_enabled(true);
        tokens
    }

    #[test]
    fn token_with_the_largest_ttl_does_not_expire() {
        let mut tokens = tokens();
        tokens.set_ttl_ms(u64::MAX);
        tokens.assign("a", "letters.1", 5);
        for now_ms in [6, 1 << 60] {
            assert!(tokens.user_of("letters.1", now_ms).is_some());
        }
    }

    #[test]
    fn token_ending_in_the_previous_log_index_is_also_accepted() {
        let mut tokens = tokens();
        tokens.assign("a", "letters.9201", 0);
        for (token, user) in [
            ("letters.9201", Some("a")),
            ("letters.9200", Some("a")),
            ("letters.9202", None),
            ("letters.9199", None),
            ("others.9200", None),
            ("letters", None),
            ("letters.18446744073709551615", None),
        ] {
            assert_eq!(tokens.user_of(token, 1), user, "{token}");
        }
    }

    #[test]
    fn unknown_token_waits_for_one_more_log_entry_if_etcd_members_exist() {
        let mut tokens = tokens();
        tokens.assign("a", "known.7", 0);
        assert_eq!(tokens.known_at("other.7"), Some(7));
        tokens.names_index_before = true;
        assert_eq!((tokens.known_at("known.7"), tokens.known_at("other.7")), (Some(7), Some(8)));
    }

    #[test]
    fn using_a_token_extends_its_ttl() {
        let mut tokens = tokens();
        tokens.assign("a", "t.1", 0);
        for now_ms in [4_999, 9_998] {
            assert_eq!(tokens.user_of("t.1", now_ms), Some("a"));
        }
        assert_eq!(tokens.user_of("t.1", 14_998), None);
        assert_eq!(tokens.user_of("t.2", 0), None);
        tokens.user_of("t.2", 16_000);
        assert!(tokens.is_empty(), "it was removed");
    }

    #[test]
    fn deleting_user_or_disabling_auth_drops_tokens() {
        let mut tokens = tokens();
        for (user, token) in [("a", "t.1"), ("b", "u.2"), ("a", "t.3")] {
            tokens.assign(user, token, 0);
        }
        tokens.drop_user("a");
        assert_eq!(tokens.user_of("t.1", 1), None);
        assert_eq!(tokens.user_of("t.3", 1), None);
        assert_eq!(tokens.user_of("u.2", 1), Some("b"));
        tokens.set_enabled(false);
        tokens.assign("b", "t.4", 1);
        tokens.set_enabled(true);
        assert_eq!(tokens.user_of("u.2", 1), None);
        assert_eq!(tokens.user_of("t.4", 1), None);
    }

    #[test]
    fn number_of_stored_tokens_is_capped() {
        let mut tokens = tokens();
        for n in 0..TOKENS_MAX as u64 + 5 {
            // The last tokens expire later, which fixes the eviction order. No sweep runs in between.
            tokens.assign("a", &format!("t.{n}"), 1 + n / TOKENS_MAX as u64);
        }
        assert_eq!(tokens.len(), TOKENS_MAX);
        assert!(tokens.user_of(&format!("t.{}", TOKENS_MAX + 4), 2).is_some());
    }

    #[test]
    fn log_index_is_parsed_from_the_part_of_a_token_after_the_dot() {
        assert_eq!(applied_at("abcdefghijklmnop.17"), Some(17));
        for token in ["", "abc", "abc.", "abc.x", "abc.+1", "a.1.2", "abc.99999999999999999999"] {
            assert_eq!(applied_at(token), None, "{token:?}");
        }
    }
}
