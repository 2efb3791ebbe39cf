//! Chain verification for two kinds of certificate that Go accepts but webpki rejects: X.509 version 1, which a plain
//! `openssl x509 -req` produces, and leaf certificates with `CA:TRUE`.
//!
//! webpki verifies all other certificates. This module builds the path to a trusted root by the same rules: each
//! certificate must be signed by the next, be currently valid and allow the intended use, and each issuer must be a CA.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore};
use x509_parser::asn1_rs::{Any, BitString, FromDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::{AlgorithmIdentifier, X509Version};

use super::verify::Rejection;

/// Maximum number of intermediate certificates between a leaf and a trusted root.
pub const INTERMEDIATES_MAX: usize = 6;
/// Maximum number of signature checks while verifying one certificate chain. It bounds the work, however many
/// intermediate certificates the peer sends.
const SIGNATURES_MAX: usize = 10;

/// Whether a certificate authenticates a client or a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Client,
    Server,
}

pub fn read<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    match parse_x509_certificate(der) {
        // Bytes after the certificate are not covered by its signature, so reject them.
        Ok((&[], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

/// Whether the certificate is X.509 version 1 or has `CA:TRUE`. webpki rejects both kinds as leaf certificates, so
/// [`verify`] must check them instead.
pub fn needs_custom_verification(der: &CertificateDer<'_>) -> bool {
    is_version_1(der) || read(der).is_ok_and(|certificate| is_ca(&certificate))
}

pub fn is_version_1(der: &CertificateDer<'_>) -> bool {
    read(der).is_ok_and(|certificate| certificate.version() == X509Version::V1)
}

fn is_ca(certificate: &X509Certificate<'_>) -> bool {
    certificate.basic_constraints().is_ok_and(|found| found.is_some_and(|found| found.value.ca))
}

/// Verifies that `end_entity` chains to one of `roots`, using `others` as intermediates.
pub fn verify(
    end_entity: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    roots: &RootCertStore,
    algorithms: &WebPkiSupportedAlgorithms,
    now: UnixTime,
    purpose: Purpose,
) -> Result<(), Error> {
    let leaf = read(end_entity)?;
    check_validity(&leaf, now, purpose)?;
    // A critical extension that is not understood must fail the verification (RFC 5280, 4.2).
    if !knows_critical_extensions(&leaf) {
        return Err(CertificateError::UnhandledCriticalExtension.into());
    }
    // A certificate that cannot be read cannot be part of the path.
    let others: Vec<_> = others.iter().filter_map(|der| read(der).ok()).collect();
    let names_hosts = leaf.subject_alternative_name().is_ok_and(|names| names.is_some());
    let mut search =
        Search { others, roots, algorithms, now, purpose, names_hosts, left: SIGNATURES_MAX };
    if search.leads_to_root(&leaf, 0) {
        Ok(())
    } else {
        Err(CertificateError::UnknownIssuer.into())
    }
}

/// Checks a certificate's validity period, and that its extended key usage allows `purpose`.
pub fn check_validity(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
    purpose: Purpose,
) -> Result<(), Error> {
    let now_s = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now_s < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now_s > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    // A certificate without this extension may be used for any purpose.
    let is_for_it = usage.is_none_or(|usage| {
        usage.value.any
            || match purpose {
                Purpose::Client => usage.value.client_auth,
                Purpose::Server => usage.value.server_auth,
            }
    });
    if is_for_it { Ok(()) } else { Err(Rejection::Purpose.into()) }
}

/// Whether this module knows all critical extensions of the certificate.
fn knows_critical_extensions(certificate: &X509Certificate<'_>) -> bool {
    let is_known = |extension: &ParsedExtension<'_>| {
        matches!(
            extension,
            ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::BasicConstraints(_)
                | ParsedExtension::NameConstraints(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::CertificatePolicies(_)
        )
    };
    let mut extensions = certificate.extensions().iter();
    extensions.all(|extension| !extension.critical || is_known(extension.parsed_extension()))
}

/// Verifies a TLS 1.2 handshake signature, also for certificates that webpki cannot parse.
pub fn verify_handshake_tls12(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    if ParsedCertificate::try_from(der).is_ok() {
        return verify_tls12_signature(message, der, signed, algorithms);
    }
    let key = Key::of(&read(der)?).ok_or(CertificateError::BadEncoding)?;
    let named = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    // In TLS 1.2 a scheme does not fix the curve, so it can map to several algorithms.
    let mut fitting = named
        .into_iter()
        .flat_map(|(_, algorithms)| algorithms.iter())
        .filter(|algorithm| key.is_for(**algorithm));
    match fitting.any(|with| with.verify_signature(&key.bits, message, signed.signature()).is_ok())
    {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Verifies a TLS 1.3 handshake signature, also for certificates that webpki cannot parse.
pub fn verify_handshake_tls13(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    if ParsedCertificate::try_from(der).is_ok() {
        return verify_tls13_signature(message, der, signed, algorithms);
    }
    let certificate = read(der)?;
    let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

struct Search<'a> {
    others: Vec<X509Certificate<'a>>,
    roots: &'a RootCertStore,
    algorithms: &'a WebPkiSupportedAlgorithms,
    now: UnixTime,
    purpose: Purpose,
    /// Whether the leaf has subject alternative names, to which a CA's name constraints could apply.
    names_hosts: bool,
    /// The number of signature checks that the search for a chain to a trusted root may still make.
    left: usize,
}

impl Search<'_> {
    /// Whether a valid chain leads from `certificate` to a trusted root. `below` is the number of intermediate
    /// certificates that the chain from the leaf has used so far.
    fn leads_to_root(&mut self, certificate: &X509Certificate<'_>, below: usize) -> bool {
        let issuer = certificate.issuer().as_raw();
        for root in &self.roots.roots {
            // Name constraints are not evaluated here, so a root that has any cannot vouch for a leaf with names.
            let is_limited = root.name_constraints.is_some() && self.names_hosts;
            if !is_limited && content(issuer) == Some(root.subject.as_ref()) {
                let key = Key::of_root(root);
                if key.is_some_and(|key| self.is_signed(certificate, &key)) {
                    return true;
                }
            }
        }
        if below == INTERMEDIATES_MAX {
            return false;
        }
        // Index and clone, because the recursive call borrows `self` mutably.
        for at in 0..self.others.len() {
            let Some(other) = self.others.get(at).cloned() else { break };
            let fits = other.subject().as_raw() == issuer && self.may_sign(&other, below);
            if fits
                && Key::of(&other).is_some_and(|key| self.is_signed(certificate, &key))
                && self.leads_to_root(&other, below + 1)
            {
                return true;
            }
        }
        false
    }

    /// Whether the CA certificate `authority` may act as an issuer in the chain being verified. `below` is the number
    /// of intermediate certificates between `authority` and the leaf; that number must not exceed the CA's path length
    /// constraint.
    fn may_sign(&self, authority: &X509Certificate<'_>, below: usize) -> bool {
        let constraints = authority.basic_constraints().ok().flatten();
        let is_authority = constraints.is_some_and(|found| {
            let longest = found.value.path_len_constraint;
            found.value.ca && longest.is_none_or(|longest| below <= longest as usize)
        });
        let signs = authority
            .key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        // Name constraints are not evaluated here, so a CA that has any, or unreadable ones, cannot vouch for a leaf
        // with names.
        let is_limited = self.names_hosts
            && authority.name_constraints().map_or(true, |constraints| constraints.is_some());
        is_authority
            && signs
            && !is_limited
            && knows_critical_extensions(authority)
            && check_validity(authority, self.now, self.purpose).is_ok()
    }

    fn is_signed(&mut self, certificate: &X509Certificate<'_>, key: &Key) -> bool {
        // The peer chooses the intermediates. Without a budget, many with the same subject would make the search
        // exponential.
        let Some(left) = self.left.checked_sub(1) else { return false };
        self.left = left;
        let signed = &certificate.tbs_certificate;
        // The outer algorithm field is not signed, so it must equal the inner one (RFC 5280, 4.1.1.2).
        if certificate.signature_algorithm != signed.signature {
            return false;
        }
        let Some(id) = identifier(&certificate.signature_algorithm) else { return false };
        let fits = |algorithm: &&&dyn SignatureVerificationAlgorithm| {
            algorithm.signature_alg_id().as_ref() == id && key.is_for(**algorithm)
        };
        self.algorithms.all.iter().filter(fits).any(|algorithm| {
            let signature = &certificate.signature_value.data;
            algorithm.verify_signature(&key.bits, signed.as_ref(), signature).is_ok()
        })
    }
}

/// A public key in the form that rustls's signature algorithms expect.
struct Key {
    algorithm: Vec<u8>,
    bits: Vec<u8>,
}

impl Key {
    fn new(algorithm: &AlgorithmIdentifier<'_>, bits: &BitString<'_>) -> Option<Key> {
        Some(Key { algorithm: identifier(algorithm)?, bits: bits.data.to_vec() })
    }

    fn of(certificate: &X509Certificate<'_>) -> Option<Key> {
        let key = certificate.public_key();
        Key::new(&key.algorithm, &key.subject_public_key)
    }

    fn of_root(root: &TrustAnchor<'_>) -> Option<Key> {
        // A trust anchor stores its key without the outer SEQUENCE, so the two fields are parsed one by one.
        let (rest, algorithm) =
            AlgorithmIdentifier::from_der(&root.subject_public_key_info).ok()?;
        let (_, bits) = BitString::from_der(rest).ok()?;
        Key::new(&algorithm, &bits)
    }

    fn is_for(&self, algorithm: &dyn SignatureVerificationAlgorithm) -> bool {
        algorithm.public_key_alg_id().as_ref() == self.algorithm
    }
}

/// Returns the content of the DER element at the start of `der`, without its tag and length.
fn content(der: &[u8]) -> Option<&[u8]> {
    Any::from_der(der).ok().map(|(_, any)| any.data)
}

/// Re-encodes an `AlgorithmIdentifier` without its outer SEQUENCE header, for comparison with rustls's identifiers.
fn identifier(algorithm: &AlgorithmIdentifier<'_>) -> Option<Vec<u8>> {
    /// Exclusive upper bound, in bytes, on the length of a DER element that this function encodes. Below it, DER writes
    /// the length as a single byte. The identifiers of all supported algorithms fit.
    const SHORT: usize = 0x80;
    let mut out = Vec::new();
    let mut element = |tag: u8, data: &[u8]| {
        out.extend([tag, u8::try_from(data.len()).ok().filter(|len| usize::from(*len) < SHORT)?]);
        out.extend_from_slice(data);
        Some(())
    };
    // 6 is the tag of an OBJECT IDENTIFIER.
    element(6, algorithm.algorithm.as_bytes())?;
    if let Some(parameters) = &algorithm.parameters {
        let header = &parameters.header;
        let constructed = if header.is_constructed() { 0x20 } else { 0 };
        element(u8::try_from(header.tag().0).ok()? | constructed, parameters.data)?;
    }
    Some(out)
}
