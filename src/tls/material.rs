//! Builds rustls server and client configurations from the contents of certificate, key, CA and CRL files. If any of
//! the files is invalid, the whole set is rejected.

use std::sync::Arc;

use rustls::client::{ClientConfig, Resumption};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ServerConfig, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{InconsistentKeys, RootCertStore, crypto::CryptoProvider};
use x509_parser::parse_x509_certificate;

use super::revoked::{self, Revoked};
use super::secret::KEY_PREFIX;
use super::verify::{ClientVerifier, Restrictions, ServerVerifier, Trusted};
use super::{Certificate, Policy, pem};

/// A file's contents, and its path for error messages.
#[derive(Clone, Debug)]
pub struct Content {
    pub path: String,
    pub bytes: Vec<u8>,
}

/// A certificate chain and its private key.
#[derive(Clone, Debug)]
pub struct Pair {
    pub certificate: Content,
    pub key: Content,
}

/// The contents of the certificate, key, CA and revocation files for either client traffic or peer traffic.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub certificate: Option<Pair>,
    /// A separate certificate for outgoing connections. If `None`, `certificate` is used.
    pub client_certificate: Option<Pair>,
    pub trusted: Option<Content>,
    pub revoked: Option<Content>,
    /// The root certificates to trust if no CA file is configured.
    pub system_roots: Vec<CertificateDer<'static>>,
}

/// The TLS handshake settings that do not come from files: which certificates to accept from the remote side, and which
/// ALPN protocols to offer.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    pub client_cert_auth: bool,
    pub allowed_cns: Vec<String>,
    pub allowed_hostnames: Vec<String>,
    /// Whether members generate their own certificates (auto-TLS). If so, server certificates cannot be verified.
    pub is_self_signed: bool,
    /// ALPN protocols to offer, in order of preference.
    pub protocols: Vec<&'static [u8]>,
}

/// The rustls configurations for new connections.
#[derive(Clone, Debug)]
pub struct Material {
    /// The rustls configuration for incoming connections. `None` if no certificate is configured.
    pub server: Option<Arc<ServerConfig>>,
    pub client: Arc<ClientConfig>,
    /// The expiry time of each certificate file, in Unix seconds, paired with what the file is used for. For a file
    /// with several certificates, it is the earliest of their expiry times.
    pub ends: Vec<(Role, i64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Certificate,
    ClientCertificate,
    Trusted,
}

impl Material {
    /// Builds the rustls server and client configurations from the contents of the TLS files. The error is a single
    /// line that names the faulty file.
    pub fn new(contents: &Contents, rules: &Rules, policy: &Policy) -> Result<Material, String> {
        Material::with_shared_name(contents, rules, policy, None)
    }

    /// Like [`Material::new`]. If `shared_name` is given, servers must have that name instead of the dialled one.
    pub(super) fn with_shared_name(
        contents: &Contents,
        rules: &Rules,
        policy: &Policy,
        shared_name: Option<ServerName<'static>>,
    ) -> Result<Material, String> {
        let provider = policy.provider();
        let mut ends = Vec::new();
        let mut note = |role, certificates: &[CertificateDer<'static>]| -> Result<(), String> {
            for der in certificates {
                ends.push((role, Certificate::read(der)?.not_after_s));
            }
            Ok(())
        };
        let trusted = match &contents.trusted {
            Some(file) => {
                let certificates = read_certificates(file)?;
                note(Role::Trusted, &certificates).map_err(|error| in_file(file, &error))?;
                trusted(file, certificates)?
            }
            None => {
                let mut roots = RootCertStore::empty();
                // One unusable certificate in the system's store must not disable all the others.
                roots.add_parsable_certificates(contents.system_roots.iter().cloned());
                Trusted { roots: Arc::new(roots), certificates: Arc::default() }
            }
        };
        let revoked = match &contents.revoked {
            Some(file) => revoked::read(&file.bytes).map_err(|error| in_file(file, &error))?,
            None => Revoked::new(),
        };
        let restrictions = Restrictions {
            allowed_cns: rules.allowed_cns.clone(),
            allowed_hostnames: rules.allowed_hostnames.clone(),
            revoked,
        };
        // As in etcd, a CA file alone makes client certificates mandatory.
        let asks_clients = contents.trusted.is_some() || rules.client_cert_auth;
        let verifier: Arc<dyn ClientCertVerifier> = if asks_clients {
            let clients = ClientVerifier::new(trusted.clone(), restrictions.clone(), &provider);
            Arc::new(clients.map_err(|error| format!("client certificates: {error}"))?)
        } else {
            WebPkiClientVerifier::no_client_auth()
        };
        let mut own = None;
        if let Some(pair) = &contents.certificate {
            let read = read_pair(pair)?;
            note(Role::Certificate, &read.0).map_err(|error| in_file(&pair.certificate, &error))?;
            own = Some((pair, read));
        }
        let server = match &own {
            Some((pair, read)) => {
                let builder = ServerConfig::builder_with_provider(provider.clone())
                    .with_protocol_versions(&policy.versions())
                    .map_err(|error| error.to_string())?
                    .with_client_cert_verifier(verifier);
                let mut config = builder.with_cert_resolver(certified_key(pair, read, &provider)?);
                // Disable session resumption, so that every connection is verified under the current rules.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
                config.alpn_protocols = rules.protocols.iter().map(|name| name.to_vec()).collect();
                Some(Arc::new(config))
            }
            None => None,
        };
        let dialling = match &contents.client_certificate {
            Some(pair) => {
                let read = read_pair(pair)?;
                note(Role::ClientCertificate, &read.0)
                    .map_err(|error| in_file(&pair.certificate, &error))?;
                Some((pair, read))
            }
            None => own,
        };
        let accepts_any = rules.is_self_signed;
        let mut servers = ServerVerifier::new(trusted, accepts_any, restrictions, &provider)?;
        servers.shared_name = shared_name;
        let client = client(&provider, policy, Arc::new(servers), dialling, rules)?;
        // Keep only the earliest expiry of each file.
        ends.sort();
        ends.dedup_by_key(|(role, _)| *role);
        Ok(Material { server, client, ends })
    }
}

type Read = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn client(
    provider: &Arc<CryptoProvider>,
    policy: &Policy,
    servers: Arc<ServerVerifier>,
    own: Option<(&Pair, Read)>,
    rules: &Rules,
) -> Result<Arc<ClientConfig>, String> {
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&policy.versions())
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(servers);
    let mut config = match own {
        Some((pair, read)) => {
            builder.with_client_cert_resolver(certified_key(pair, &read, provider)?)
        }
        None => builder.with_no_client_auth(),
    };
    // As on the server side, every connection is verified under the current rules.
    config.resumption = Resumption::disabled();
    config.alpn_protocols = rules.protocols.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

fn trusted(file: &Content, certificates: Vec<CertificateDer<'static>>) -> Result<Trusted, String> {
    let mut roots = RootCertStore::empty();
    // Unlike with the system's roots, a bad certificate is an error: the operator has chosen this file.
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| in_file(file, &error))?;
    }
    Ok(Trusted { roots: Arc::new(roots), certificates: Arc::new(certificates) })
}

fn read_certificates(file: &Content) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = pem::clean(&file.bytes);
    let diagnosed = |error: &dyn std::fmt::Display| match pem::diagnose(&text) {
        Some(reason) => in_file(file, &reason),
        None => in_file(file, error),
    };
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let certificates = read.map_err(|error| diagnosed(&pem::describe(&error)))?;
    // The PEM reader can skip an unterminated block without an error, so count the BEGIN lines.
    let begun = String::from_utf8_lossy(&text).matches("-----BEGIN CERTIFICATE").count();
    if begun > certificates.len() {
        return Err(diagnosed(&"its last certificate is incomplete"));
    }
    if certificates.is_empty() {
        return Err(diagnosed(&"contains no certificate"));
    }
    Ok(certificates)
}

fn read_pair(pair: &Pair) -> Result<Read, String> {
    let chain = read_certificates(&pair.certificate)?;
    let text = pem::clean(&pair.key.bytes);
    if let Some(reason) = pem::diagnose_key(&text) {
        return Err(in_file(&pair.key, &reason));
    }
    let key = PrivateKeyDer::from_pem_slice(&text).map_err(|error| {
        in_file(&pair.key, &format!("contains no readable private key: {}", pem::describe(&error)))
    })?;
    Ok((chain, key))
}

/// Checks that the private key matches the certificate, and returns both in the form that rustls uses in handshakes.
/// rustls's own check is not used, because it rejects X.509 version 1 certificates.
fn certified_key(
    pair: &Pair,
    (chain, key): &Read,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, String> {
    let key = provider.key_provider.load_private_key(without_public_key(key));
    let key = key.map_err(|error| in_pair(pair, &error))?;
    let own = chain.first().and_then(|der| parse_x509_certificate(der).ok());
    let is_its_key = match (&own, key.public_key()) {
        (Some((_, own)), Some(public)) => own.public_key().raw == public.as_ref(),
        // The private key does not expose its public key, so there is nothing to compare.
        (_, None) => true,
        (None, _) => false,
    };
    if !is_its_key {
        return Err(in_pair(pair, &InconsistentKeys::KeyMismatch.into()));
    }
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain.clone(), key))))
}

/// Leaves out the public part of an Ed25519 key. Old releases of ring gave it a wrong tag, which aws-lc refuses.
fn without_public_key(key: &PrivateKeyDer<'_>) -> PrivateKeyDer<'static> {
    // The length and the version come before this.
    let after_version = key.secret_der().get(5..).and_then(|it| it.strip_prefix(&KEY_PREFIX[5..]));
    match after_version.and_then(|it| it.get(..32)) {
        Some(seed) => PrivateKeyDer::Pkcs8([&KEY_PREFIX[..], seed].concat().into()),
        None => key.clone_key(),
    }
}

fn in_file(file: &Content, error: &dyn std::fmt::Display) -> String {
    format!("{}: {error}", file.path)
}

fn in_pair(pair: &Pair, error: &rustls::Error) -> String {
    let what = match error {
        rustls::Error::InconsistentKeys(_) => {
            "the private key does not belong to the certificate".to_owned()
        }
        error => error.to_string(),
    };
    format!("{} with {}: {what}", pair.certificate.path, pair.key.path)
}
