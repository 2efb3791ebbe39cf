//! Mutual TLS from a shared secret. Every member derives the same key and certificate, and trusts only that one. So the
//! secret protects all peer traffic, and is never sent.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ED25519};
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};

use super::{Content, Contents, Material, Pair, Policy, Rules};

/// Anyone who connects sees the public key, and can test guesses against it. So a secret must be long.
const SECRET_BYTES_MIN: usize = 16;
// The following values are part of the peer protocol: members with other ones would not trust each other.
const SALT: &[u8] = b"ringd join secret 1";
const ITERATIONS: NonZeroU32 = NonZeroU32::new(20_000).expect("it is not 0");
const NAME: &str = "ringd-peer";
/// The PKCS #8 encoding of an Ed25519 key up to its 32 bytes (RFC 8410).
pub(super) const KEY_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

impl Material {
    /// Builds the configurations from the content of `--ringd-join-secret-file`. White space around it does not count.
    pub(crate) fn of_secret(file: &Content, policy: &Policy) -> Result<Material, String> {
        let line = |what: &dyn std::fmt::Display| format!("{}: {what}", file.path);
        let secret =
            file.bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&file.bytes).trim_ascii();
        if secret.len() < SECRET_BYTES_MIN {
            return Err(line(&format!(
                "a join secret needs at least {SECRET_BYTES_MIN} bytes; make one with `head -c 32 /dev/urandom | base64`"
            )));
        }
        let (certificate, key) = derive(secret).map_err(|error| line(&error))?;
        let content = |text: String| Content { path: file.path.clone(), bytes: text.into_bytes() };
        let pair = Pair { certificate: content(certificate), key: content(key) };
        let trusted = Some(pair.certificate.clone());
        let contents = Contents { certificate: Some(pair), trusted, ..Contents::default() };
        let name = ServerName::try_from(NAME).map_err(|error| line(&error))?;
        let material =
            Material::with_shared_name(&contents, &Rules::default(), policy, Some(name))?;
        // The certificate does not expire.
        Ok(Material { ends: Vec::new(), ..material })
    }
}

/// Returns the certificate and the key, as PEM.
fn derive(secret: &[u8]) -> Result<(String, String), rcgen::Error> {
    let mut seed = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, SALT, secret, &mut seed);
    let der = PrivatePkcs8KeyDer::from([&KEY_PREFIX[..], &seed].concat());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?;
    // The default validity, from 1975 to 4096, does not depend on a clock.
    let mut params = CertificateParams::new([NAME.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, NAME);
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}
