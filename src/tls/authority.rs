//! A certificate authority for tests and benchmarks.

use core::net::IpAddr;

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber, SigningKey, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::asn1_rs::{Any, FromDer, Tag, ToDer};

/// A certificate authority for tests. The certificates that it issues are valid until 2100, unless the test asks for an
/// expired one.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    issued: u64,
}

/// An issued certificate and its private key, both PEM-encoded.
#[derive(Clone, Debug)]
pub struct Issued {
    pub certificate: String,
    pub key: String,
    pub serial: u64,
}

/// Describes a certificate that a test wants the test CA to issue. Every issued certificate is valid for both client
/// and server authentication.
#[derive(Clone, Copy, Debug)]
pub struct Order<'a> {
    pub common_name: &'a str,
    /// Subject alternative names: host names or IP addresses.
    pub names: &'a [&'a str],
    pub has_expired: bool,
    /// Whether the certificate has `CA:TRUE`.
    pub is_authority: bool,
}

impl Order<'_> {
    pub fn new<'a>(common_name: &'a str, names: &'a [&'a str]) -> Order<'a> {
        Order { common_name, names, has_expired: false, is_authority: false }
    }
}

impl Authority {
    pub fn new(name: &str) -> Authority {
        let key = KeyPair::generate().expect("a key");
        let issuer = CertifiedIssuer::self_signed(params(name), key).expect("an authority");
        Authority { issuer, issued: 0 }
    }

    /// Creates an intermediate CA that is signed by this CA. The new CA's certificate has `CA:TRUE` only if `may_sign`
    /// is set.
    pub fn subordinate(&self, name: &str, may_sign: bool) -> Authority {
        let mut params = params(name);
        if !may_sign {
            params.is_ca = IsCa::ExplicitNoCa;
        }
        let key = KeyPair::generate().expect("a key");
        let issuer = CertifiedIssuer::signed_by(params, key, &self.issuer).expect("an authority");
        Authority { issuer, issued: 0 }
    }

    pub fn certificate(&self) -> String {
        self.issuer.pem()
    }

    pub fn issue(&mut self, order: &Order<'_>) -> Issued {
        self.issued += 1;
        let mut params = CertificateParams::default();
        params.distinguished_name = named(order.common_name);
        params.serial_number = Some(SerialNumber::from(self.issued));
        for name in order.names {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName((*name).try_into().expect("a name of ASCII")),
            });
        }
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(if order.has_expired { 2021 } else { 2100 }, 1, 1);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        if order.is_authority {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        Issued { certificate: certificate.pem(), key: key.serialize_pem(), serial: self.issued }
    }

    /// Issues an X.509 version 1 certificate, which has no extensions, as `openssl x509 -req` does.
    pub fn issue_version_1(&mut self, order: &Order<'_>) -> Issued {
        let issued = self.issue(order);
        let der = CertificateDer::from_pem_slice(issued.certificate.as_bytes()).expect("PEM");
        let [to_be_signed, algorithm, _] = elements(content(&der))[..] else {
            panic!("a certificate has three parts")
        };
        // Only the version and the extensions have context-specific tags.
        let all = elements(content(to_be_signed)).into_iter();
        let kept: Vec<u8> = all.filter(|element| element[0] < 0x80).flatten().copied().collect();
        let to_be_signed = element(Tag::Sequence, &kept);
        let mut signature = self.issuer.key().sign(&to_be_signed).expect("a signature");
        // A BIT STRING begins with its number of unused bits.
        signature.insert(0, 0);
        let parts = [&to_be_signed, algorithm, &element(Tag::BitString, &signature)].concat();
        let block = Pem::new("CERTIFICATE", element(Tag::Sequence, &parts));
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let certificate = pem::encode_config(&block, config);
        Issued { certificate, ..issued }
    }

    /// Returns a revocation list for `serials`, as DER and as PEM.
    pub fn revoke(&self, serials: &[u64]) -> (Vec<u8>, String) {
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).expect("a revocation list");
        (list.der().to_vec(), list.pem().expect("as PEM"))
    }
}

/// Encodes a DER element: tag, length and content.
fn element(tag: Tag, content: &[u8]) -> Vec<u8> {
    Any::from_tag_and_data(tag, content).to_der_vec().expect("DER")
}

fn content(element: &[u8]) -> &[u8] {
    Any::from_der(element).expect("DER").1.data
}

/// Splits a sequence of DER elements. Each keeps its tag and its length.
fn elements(mut all: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while !all.is_empty() {
        let (rest, _) = Any::from_der(all).expect("DER");
        let (element, after) = all.split_at(all.len() - rest.len());
        found.push(element);
        all = after;
    }
    found
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "ringd");
    if !common_name.is_empty() {
        name.push(DnType::CommonName, common_name);
    }
    name
}
