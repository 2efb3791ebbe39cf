//! Password hashing and token signing jobs. bcrypt is slow by design, so it runs on another thread: the state machine
//! emits an [`Op`], and its driver calls [`Op::run`] and passes back the result.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use zeroize::Zeroize;

use super::Identity;
use super::jwt::Jwt;

/// The lowest valid bcrypt cost. A configured cost outside `COST_MIN..=COST_MAX` is replaced by `COST_DEFAULT`, etcd's
/// default.
pub const COST_MIN: u32 = 4;
pub const COST_MAX: u32 = 31;
pub const COST_DEFAULT: u32 = 10;

/// The longest password that can be hashed, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 72;

/// A password that is hidden in debug output and zeroed on drop.
pub struct Secret(String);

impl Secret {
    pub fn new(text: String) -> Secret {
        Secret(text)
    }

    /// Keeps only the beginning of `text`, because bcrypt compares no more.
    pub(crate) fn to_compare(text: String) -> Secret {
        let whole = Secret(text);
        Secret(whole.0[..whole.0.ceil_char_boundary(PASSWORD_BYTES_MAX)].to_owned())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Clone for Secret {
    fn clone(&self) -> Secret {
        Secret(self.0.clone())
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Cryptographically secure random bytes for one password operation. They supply the bcrypt salt, or the random letters
/// of a new simple auth token.
pub type Entropy = [u8; 80];

const TOKEN_LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const TOKEN_PREFIX_LEN: usize = 16;

#[derive(Debug)]
pub enum Op {
    Hash {
        password: Secret,
        cost: u32,
    },
    Compare {
        password: Secret,
        hash: Bytes,
    },
    /// Signs a JWT for a user whose password has been verified.
    Sign {
        jwt: Arc<Jwt>,
        who: Identity,
        unix_s: u64,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub enum Done {
    Hashed(String),
    /// The password is correct. Carries the random letters for a new simple token.
    Matches(String),
    Differs,
    /// The signed JWT, or `None` if the key cannot sign.
    Signed(Option<String>),
}

/// Computes a bcrypt hash in the `$2a$` format, which etcd uses.
pub(crate) fn hash(password: &str, cost: u32, salt: [u8; 16]) -> String {
    // bcrypt fails only for a cost out of range, which the clamp rules out.
    let hashed = bcrypt::hash_with_salt(password, cost.clamp(COST_MIN, COST_MAX), salt);
    hashed.expect("the cost is allowed").format_for_version(bcrypt::Version::TwoA)
}

impl Op {
    pub fn run(self, entropy: &Entropy) -> Done {
        let (salt, letters) = entropy.split_first_chunk::<16>().expect("80 bytes are more than 16");
        match self {
            Op::Sign { jwt, who, unix_s } => Done::Signed(jwt.sign(&who, unix_s)),
            Op::Hash { password, cost } => Done::Hashed(hash(&password.0, cost, *salt)),
            Op::Compare { password, hash } => {
                let hash = std::str::from_utf8(&hash).unwrap_or_default();
                match bcrypt::verify(&password.0, hash) {
                    Ok(true) => Done::Matches(token_prefix(letters)),
                    // A malformed hash matches no password.
                    Ok(false) | Err(_) => Done::Differs,
                }
            }
        }
    }
}

fn token_prefix(entropy: &[u8]) -> String {
    // Four bytes per letter make the bias of the modulo negligible.
    let numbers = entropy.as_chunks::<4>().0.iter().map(|bytes| u32::from_be_bytes(*bytes));
    let letters = numbers.filter_map(|n| TOKEN_LETTERS.get(n as usize % TOKEN_LETTERS.len()));
    letters.take(TOKEN_PREFIX_LEN).map(|letter| char::from(*letter)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret {
        Secret::new(text.to_owned())
    }

    #[test]
    fn hash_matches_only_the_original_password() {
        let Done::Hashed(hash) = Op::Hash { password: secret("pass"), cost: 4 }.run(&[7; 80])
        else {
            panic!("a hash was asked for")
        };
        assert!(hash.starts_with("$2a$04$") && hash.len() == 60);
        let compare = |password: &str, hash: &str| {
            Op::Compare { password: secret(password), hash: hash.to_owned().into() }.run(&[9; 80])
        };
        assert!(matches!(compare("pass", &hash), Done::Matches(_)));
        assert_eq!(compare("Pass", &hash), Done::Differs);
        assert_eq!(compare("", &hash), Done::Differs);
        assert_eq!(compare("pass", ""), Done::Differs);
        assert_eq!(compare("pass", "no hash"), Done::Differs);
    }

    #[test]
    fn verifies_bcrypt_hash_from_go() {
        // golang.org/x/crypto/bcrypt's own vector.
        let hash = "$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";
        let password = secret("allmine");
        let compared = Op::Compare { password, hash: hash.to_owned().into() }.run(&[0; 80]);
        assert_eq!(compared, Done::Matches("a".repeat(16)));
    }

    #[test]
    fn token_prefix_is_sixteen_random_letters() {
        let of = |byte: u8| token_prefix(&[byte; 64]);
        assert_eq!(of(1).len(), 16);
        assert!(of(200).bytes().all(|letter| letter.is_ascii_alphabetic()));
        assert_ne!(of(1), of(2));
    }
}
