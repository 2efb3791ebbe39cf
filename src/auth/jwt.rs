//! JSON Web Tokens (RFC 7519; algorithms from RFC 7518 and RFC 8037). A token is signed with the operator's key and
//! carries a user name, an auth revision and an expiry time.
//!
//! A token is accepted only if it names the configured algorithm. The key type is fixed by that algorithm when the keys
//! are loaded, so a public key is never used as a shared secret.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair, UnparsedPublicKey};
use aws_lc_rs::{hmac, signature as algorithms};
use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde_json::{Value, json};

use super::{Identity, der};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

/// Maximum number of JWTs in the cache of verified tokens. A full cache takes a few megabytes.
const VERIFIED_MAX: usize = 4_096;

/// The reason why the configured JWT keys are unusable, reported to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("invalid auth signature method")]
    Method,
    #[error("missing key data")]
    Missing,
    #[error("public and private keys don't match")]
    Mismatch,
    #[error("the private key cannot be read, or does not fit the method")]
    Private,
    #[error("the public key cannot be read, or does not fit the method")]
    Public,
}

/// A signing algorithm, named as in the `sign-method` option and a token's `alg` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Method {
    name: &'static str,
    family: Family,
    /// Output size of the signing algorithm's hash function in bits, such as 256 for `RS256`.
    bits: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Hmac,
    RsaPkcs1,
    RsaPss,
    Ecdsa,
    Ed25519,
}

pub const METHODS: [Method; 13] = [
    Method { name: "HS256", family: Family::Hmac, bits: 256 },
    Method { name: "HS384", family: Family::Hmac, bits: 384 },
    Method { name: "HS512", family: Family::Hmac, bits: 512 },
    Method { name: "RS256", family: Family::RsaPkcs1, bits: 256 },
    Method { name: "RS384", family: Family::RsaPkcs1, bits: 384 },
    Method { name: "RS512", family: Family::RsaPkcs1, bits: 512 },
    Method { name: "PS256", family: Family::RsaPss, bits: 256 },
    Method { name: "PS384", family: Family::RsaPss, bits: 384 },
    Method { name: "PS512", family: Family::RsaPss, bits: 512 },
    Method { name: "ES256", family: Family::Ecdsa, bits: 256 },
    Method { name: "ES384", family: Family::Ecdsa, bits: 384 },
    Method { name: "ES512", family: Family::Ecdsa, bits: 512 },
    Method { name: "EdDSA", family: Family::Ed25519, bits: 0 },
];

enum Signing {
    Hmac(Box<hmac::Key>),
    Rsa(Box<RsaKeyPair>, &'static dyn algorithms::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

enum Verifying {
    Hmac(Box<hmac::Key>),
    Public(UnparsedPublicKey<Vec<u8>>),
}

/// Signs and verifies tokens with the configured algorithm and keys.
pub struct Jwt {
    method: Method,
    ttl_s: u64,
    /// The key that signs new tokens. `None` if only a public key was configured; this server then only verifies tokens
    /// issued elsewhere.
    signing: Option<Signing>,
    verifying: Verifying,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Jwt({})", self.method.name)
    }
}

impl Jwt {
    /// Loads the keys. `public` and `private` are the contents of PEM files; for HMAC, `private` is the raw secret.
    pub fn new(
        method: &str,
        public: Option<&[u8]>,
        private: Option<&[u8]>,
        ttl_s: u64,
    ) -> Result<Jwt, KeyError> {
        let method = METHODS.into_iter().find(|known| known.name == method);
        let method = method.ok_or(KeyError::Method)?;
        // An empty file counts as missing, so that an empty HMAC secret is never accepted.
        let public = public.filter(|file| !file.is_empty());
        let private = private.filter(|file| !file.is_empty());
        if method.family == Family::Hmac {
            let key = Box::new(hmac::Key::new(method.hmac(), private.ok_or(KeyError::Missing)?));
            let (signing, verifying) = (Some(Signing::Hmac(key.clone())), Verifying::Hmac(key));
            return Ok(Jwt { method, ttl_s, signing, verifying });
        }
        let signing = private.map(|file| method.signing(file)).transpose()?;
        let given = match public {
            Some(file) => Some(public_key(file).ok_or(KeyError::Public)?),
            None => None,
        };
        let own = signing.as_ref().map(Signing::public_key);
        let key = match (own, given) {
            (None, None) => return Err(KeyError::Missing),
            // With mismatched keys, members would issue tokens that they then reject. Fail at startup instead.
            (Some(own), Some(given)) if own != given => return Err(KeyError::Mismatch),
            (Some(key), _) | (None, Some(key)) => key,
        };
        let verifying = method.verifying(key)?;
        Ok(Jwt { method, ttl_s, signing, verifying })
    }

    /// Whether a private key is configured, so that tokens can be issued.
    pub fn can_sign(&self) -> bool {
        self.signing.is_some()
    }

    /// Issues a token for `who`. Returns `None` if there is no private key or signing fails.
    pub fn sign(&self, who: &Identity, unix_s: u64) -> Option<String> {
        let head = json!({ "alg": self.method.name, "typ": "JWT" });
        let claims = json!({
            "exp": unix_s.saturating_add(self.ttl_s),
            "revision": who.revision,
            "username": who.user,
        });
        let part = |value: &Value| BASE64.encode(value.to_string());
        let signed = format!("{}.{}", part(&head), part(&claims));
        let signature = self.signing.as_ref()?.sign(signed.as_bytes())?;
        Some(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Returns the token's identity and its expiry in Unix milliseconds, or `None` if the token is invalid.
    pub fn verify(&self, token: &str, unix_ms: u64) -> Option<(Identity, u64)> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (head, claims) = signed.split_once('.')?;
        let object = |part: &str| {
            let bytes = BASE64.decode(part).ok()?;
            serde_json::from_slice::<serde_json::Map<String, Value>>(&bytes).ok()
        };
        // The token must not choose the algorithm, or it could name `none`.
        if !self.verifying.verify(signed.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }
        // JSON is parsed only now that the signature has proved its origin, because it can take a hundred times its size.
        if object(head)?.get("alg")?.as_str()? != self.method.name {
            return None;
        }
        let claims = object(claims)?;
        // Time claims are in seconds and may be fractional.
        let time_ms = |name: &str| match claims.get(name) {
            None | Some(Value::Null) => Some(None),
            Some(value) => Some(Some((value.as_f64()? * 1000.0) as u64)),
        };
        let ends_ms = time_ms("exp")?.unwrap_or(u64::MAX);
        let begins_ms = time_ms("nbf")?.unwrap_or(0);
        if unix_ms >= ends_ms || unix_ms < begins_ms {
            return None;
        }
        let user = claims.get("username")?.as_str()?.to_owned();
        let revision = claims.get("revision")?.as_f64()? as u64;
        Some((Identity { user, revision }, ends_ms))
    }
}

impl Method {
    /// About the nanoseconds that checking a signature takes.
    fn verifying_cost(self) -> u64 {
        match (self.family, self.bits) {
            (Family::Hmac, _) => 2_000,
            (Family::Ecdsa, 384..) => 1_000_000,
            _ => 100_000,
        }
    }

    fn hmac(self) -> hmac::Algorithm {
        match self.bits {
            256 => hmac::HMAC_SHA256,
            384 => hmac::HMAC_SHA384,
            _ => hmac::HMAC_SHA512,
        }
    }

    fn signing(self, file: &[u8]) -> Result<Signing, KeyError> {
        self.read_private(file).ok_or(KeyError::Private)
    }

    fn read_private(self, file: &[u8]) -> Option<Signing> {
        let der::Block { label, bytes } = der::pem(file)?;
        let is_pkcs8 = label == "PRIVATE KEY";
        match self.family {
            Family::RsaPkcs1 | Family::RsaPss => {
                let key = match is_pkcs8 {
                    true => RsaKeyPair::from_pkcs8(&bytes),
                    false => RsaKeyPair::from_der(&bytes),
                };
                Some(Signing::Rsa(Box::new(key.ok()?), self.rsa_encoding()))
            }
            Family::Ecdsa => {
                let inner = if is_pkcs8 { der::pkcs8_key(&bytes)? } else { &bytes };
                let (private, point) = der::ec_key(inner)?;
                let algorithm = match self.bits {
                    256 => &algorithms::ECDSA_P256_SHA256_FIXED_SIGNING,
                    384 => &algorithms::ECDSA_P384_SHA384_FIXED_SIGNING,
                    _ => &algorithms::ECDSA_P521_SHA512_FIXED_SIGNING,
                };
                let key = match point {
                    Some(it) => {
                        EcdsaKeyPair::from_private_key_and_public_key(algorithm, private, it)
                    }
                    None => EcdsaKeyPair::from_private_key_der(algorithm, &bytes),
                };
                Some(Signing::Ecdsa(key.ok()?))
            }
            Family::Ed25519 => {
                // Only the seed counts, as in Go. Old releases of ring gave the public key a wrong tag.
                let seed = der::pkcs8_key(&bytes)?.strip_prefix(&[4, 32]);
                let is_ed25519 = bytes.windows(5).any(|it| it == [6, 3, 0x2b, 0x65, 0x70]);
                let key = Ed25519KeyPair::from_seed_unchecked(seed.filter(|_| is_ed25519)?);
                Some(Signing::Ed25519(key.ok()?))
            }
            Family::Hmac => None,
        }
    }

    fn rsa_encoding(self) -> &'static dyn algorithms::RsaEncoding {
        match (self.family, self.bits) {
            (Family::RsaPss, 256) => &algorithms::RSA_PSS_SHA256,
            (Family::RsaPss, 384) => &algorithms::RSA_PSS_SHA384,
            (Family::RsaPss, _) => &algorithms::RSA_PSS_SHA512,
            (_, 256) => &algorithms::RSA_PKCS1_SHA256,
            (_, 384) => &algorithms::RSA_PKCS1_SHA384,
            _ => &algorithms::RSA_PKCS1_SHA512,
        }
    }

    fn verifying(self, key: Vec<u8>) -> Result<Verifying, KeyError> {
        let algorithm: &'static dyn algorithms::VerificationAlgorithm =
            match (self.family, self.bits) {
                (Family::RsaPkcs1, 256) => &algorithms::RSA_PKCS1_2048_8192_SHA256,
                (Family::RsaPkcs1, 384) => &algorithms::RSA_PKCS1_2048_8192_SHA384,
                (Family::RsaPkcs1, _) => &algorithms::RSA_PKCS1_2048_8192_SHA512,
                (Family::RsaPss, 256) => &algorithms::RSA_PSS_2048_8192_SHA256,
                (Family::RsaPss, 384) => &algorithms::RSA_PSS_2048_8192_SHA384,
                (Family::RsaPss, _) => &algorithms::RSA_PSS_2048_8192_SHA512,
                (Family::Ecdsa, 256) => &algorithms::ECDSA_P256_SHA256_FIXED,
                (Family::Ecdsa, 384) => &algorithms::ECDSA_P384_SHA384_FIXED,
                (Family::Ecdsa, _) => &algorithms::ECDSA_P521_SHA512_FIXED,
                (Family::Ed25519, _) => &algorithms::ED25519,
                (Family::Hmac, _) => return Err(KeyError::Public),
            };
        // Reject a key for another curve, which shows in its length.
        let lengths: &[usize] = match (self.family, self.bits) {
            (Family::Ecdsa, 256) => &[65],
            (Family::Ecdsa, 384) => &[97],
            // The point may be compressed.
            (Family::Ecdsa, _) => &[133, 67],
            (Family::Ed25519, _) => &[32],
            _ => &[],
        };
        if !lengths.is_empty() && !lengths.contains(&key.len()) {
            return Err(KeyError::Public);
        }
        Ok(Verifying::Public(UnparsedPublicKey::new(algorithm, key)))
    }
}

impl Signing {
    /// Returns the public half of this signing key, encoded as in a key file, so that it can be compared with the
    /// configured public key.
    fn public_key(&self) -> Vec<u8> {
        match self {
            Signing::Hmac(_) => Vec::new(),
            Signing::Rsa(key, _) => key.public_key().as_ref().to_vec(),
            Signing::Ecdsa(key) => key.public_key().as_ref().to_vec(),
            Signing::Ed25519(key) => key.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self {
            Signing::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            Signing::Rsa(key, encoding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*encoding, &random, message, &mut signature).ok()?;
                signature
            }
            Signing::Ecdsa(key) => key.sign(&random, message).ok()?.as_ref().to_vec(),
            Signing::Ed25519(key) => key.sign(message).as_ref().to_vec(),
        })
    }
}

impl Verifying {
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Verifying::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Verifying::Public(key) => key.verify(message, signature).is_ok(),
        }
    }
}

/// Extracts the public key from a PEM file that holds a public key or a certificate.
fn public_key(file: &[u8]) -> Option<Vec<u8>> {
    let der::Block { label, bytes } = der::pem(file)?;
    match label.as_str() {
        "CERTIFICATE" => der::key_of_certificate(&bytes).map(<[u8]>::to_vec),
        // This block is already the bare key (PKCS#1), without a `SubjectPublicKeyInfo` around it.
        "RSA PUBLIC KEY" => Some(bytes),
        _ => der::public_key(&bytes).map(<[u8]>::to_vec),
    }
}

/// An invalid token is checked only once in this time. It may become valid later.
const REJECTED_MS: u64 = 100;
/// The cost of hashing a byte of a token.
const TOKEN_BYTE_COST: u64 = 4;

/// Cache of verified tokens, so that each signature is checked only once.
#[derive(Default)]
pub struct Verified {
    /// Maps each verified JWT to its user and its expiry in Unix milliseconds. The hasher is randomly seeded, because
    /// clients choose the tokens. Nothing depends on the iteration order.
    by_token: HashMap<String, (Identity, u64)>,
    /// The hashes of the tokens that were invalid in one period of `REJECTED_MS`, and the number of that period.
    rejected: (HashSet<u64>, u64),
    /// The cost (`store::cost`) of the checks that the caller has not taken yet.
    pub(crate) cost: u64,
}

impl Verified {
    /// Whether [`Verified::identify`] would check no signature.
    pub(crate) fn knows(&self, token: &str, unix_ms: u64) -> bool {
        self.by_token.contains_key(token)
            || (self.rejected.1 == unix_ms / REJECTED_MS
                && self.rejected.0.contains(&self.by_token.hasher().hash_one(token)))
    }

    /// Returns the token's identity if the token is valid and has not expired.
    pub fn identify(&mut self, jwt: &Jwt, token: &str, unix_ms: u64) -> Option<Identity> {
        if let Some((who, ends_ms)) = self.by_token.get(token) {
            // The cache saves only the signature check; the token can still expire.
            return (unix_ms < *ends_ms).then(|| who.clone());
        }
        let (hash, period) = (self.by_token.hasher().hash_one(token), unix_ms / REJECTED_MS);
        if std::mem::replace(&mut self.rejected.1, period) != period {
            self.rejected.0.clear();
        }
        if self.rejected.0.contains(&hash) {
            return None;
        }
        self.cost += jwt.method.verifying_cost() + token.len() as u64 * TOKEN_BYTE_COST;
        let Some((who, ends_ms)) = jwt.verify(token, unix_ms) else {
            if self.rejected.0.len() < VERIFIED_MAX {
                self.rejected.0.insert(hash);
            }
            return None;
        };
        // Clearing is simpler than evicting, and costs only one more signature check per token in use.
        if self.by_token.len() >= VERIFIED_MAX {
            self.by_token.clear();
        }
        self.by_token.insert(token.to_owned(), (who.clone(), ends_ms));
        Some(who)
    }
}

#[cfg(test)]
mod tests;
