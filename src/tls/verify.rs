//! Verifies client and server certificates, for all incoming and outgoing connections.
//!
//! webpki verifies the chain. Like Go, ringd also accepts two cases that webpki rejects: a certificate that is itself
//! listed in the CA file, and the kinds of certificate that `chain.rs` handles.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::parse_x509_certificate;

use super::Certificate;
use super::chain::{self, Purpose};
use super::issuers;
use super::revoked::Revoked;

/// A reason to reject a certificate, other than a bad signature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
    #[error(
        "client certificate authentication failed: its common name {0:?} is not among the allowed ones ({1})"
    )]
    CommonName(String, String),
    #[error(
        "client certificate authentication failed: it has {0}, and none of the allowed names ({1})"
    )]
    Hostname(String, String),
    #[error("it is not valid for this purpose")]
    Purpose,
    #[error("there is no trusted certificate to verify it")]
    NobodyTrusted,
    #[error(
        "it is an X.509 certificate of version 1, which cannot name hosts; issue one with a subjectAltName"
    )]
    NamesNoHost,
    #[error("{0}")]
    Unreadable(String),
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        CertificateError::Other(OtherError(Arc::new(rejection))).into()
    }
}

/// The conditions that a certificate must meet besides having a valid chain: it must have an allowed name, and must not
/// be revoked.
#[derive(Clone, Debug, Default)]
pub struct Restrictions {
    pub allowed_cns: Vec<String>,
    pub allowed_hostnames: Vec<String>,
    pub revoked: Revoked,
}

impl Restrictions {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let certificate = Certificate::read(end_entity).map_err(Rejection::Unreadable)?;
        if !self.revoked.is_empty() {
            // Check the intermediates too: revoking a CA revokes what it has issued.
            for der in std::iter::once(end_entity).chain(others) {
                let sent = Certificate::read(der).map_err(Rejection::Unreadable)?;
                if self.revoked.contains(&sent.serial) {
                    return Err(Rejection::Revoked(sent.serial_hex()).into());
                }
            }
        }
        if !self.allowed_cns.is_empty() && !self.allowed_cns.contains(&certificate.common_name) {
            let allowed = self.allowed_cns.join(", ");
            return Err(Rejection::CommonName(certificate.common_name, allowed).into());
        }
        if !self.allowed_hostnames.is_empty() {
            // A certificate that webpki cannot read has no names.
            let parsed = ParsedCertificate::try_from(end_entity);
            let fits = |name: &String| match (&parsed, ServerName::try_from(name.as_str())) {
                (Ok(parsed), Ok(name)) => verify_server_name(parsed, &name).is_ok(),
                _ => false,
            };
            if !self.allowed_hostnames.iter().any(fits) {
                let allowed = self.allowed_hostnames.join(", ");
                return Err(Rejection::Hostname(certificate.names(), allowed).into());
            }
        }
        Ok(())
    }
}

/// Checks the validity period and key usage of a certificate that is itself listed in the CA file.
fn check_validity(der: &CertificateDer<'_>, now: UnixTime, purpose: Purpose) -> Result<(), Error> {
    let (_, parsed) =
        parse_x509_certificate(der).map_err(|error| Rejection::Unreadable(error.to_string()))?;
    chain::check_validity(&parsed, now, purpose)
}

/// Checks that a server's certificate is valid for `host`.
fn is_for_host(der: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    // webpki cannot parse version 1, and its error would not tell the operator what to do.
    if chain::is_version_1(der) {
        return Err(Rejection::NamesNoHost.into());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, host)
}

/// The CA certificates that the remote side is verified against. A remote certificate is trusted if it chains to one of
/// them, or if it is itself listed in the CA file.
#[derive(Clone, Debug)]
pub struct Trusted {
    pub roots: Arc<RootCertStore>,
    pub certificates: Arc<Vec<CertificateDer<'static>>>,
}

/// Verifies client certificates on incoming connections.
#[derive(Debug)]
pub struct ClientVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    trusted: Trusted,
    restrictions: Restrictions,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub fn new(
        trusted: Trusted,
        restrictions: Restrictions,
        provider: &Arc<CryptoProvider>,
    ) -> Result<ClientVerifier, String> {
        let chain =
            WebPkiClientVerifier::builder_with_provider(trusted.roots.clone(), provider.clone())
                .build()
                .map_err(|error| error.to_string())?;
        let algorithms = provider.signature_verification_algorithms;
        Ok(ClientVerifier { chain, trusted, restrictions, algorithms })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let issuers = &issuers::reachable(end_entity, intermediates);
        // A certificate in the CA file needs no chain. The handshake signature still proves that the client has its
        // key.
        if self.trusted.certificates.contains(end_entity) {
            check_validity(end_entity, now, Purpose::Client)?;
        } else if chain::needs_custom_verification(end_entity) {
            let (roots, purpose) = (&self.trusted.roots, Purpose::Client);
            chain::verify(end_entity, issuers, roots, &self.algorithms, now, purpose)?;
        } else {
            self.chain.verify_client_cert(end_entity, issuers, now)?;
        }
        // Runs after all three branches, so that even a directly trusted certificate can be revoked.
        self.restrictions.check(end_entity, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        chain::verify_handshake_tls12(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        chain::verify_handshake_tls13(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Verifies server certificates on outgoing connections.
#[derive(Debug)]
pub struct ServerVerifier {
    chain: Chain,
    /// The name that every server must have, instead of the dialled one.
    pub(super) shared_name: Option<ServerName<'static>>,
    trusted: Trusted,
    restrictions: Restrictions,
    algorithms: WebPkiSupportedAlgorithms,
}

/// How a server's certificate chain is verified.
#[derive(Debug)]
enum Chain {
    Verified(Arc<WebPkiServerVerifier>),
    /// Accept any certificate. Used with auto-TLS, whose self-signed certificates encrypt but do not authenticate.
    AnyServer,
    Nobody,
}

impl ServerVerifier {
    pub fn new(
        trusted: Trusted,
        accepts_any: bool,
        restrictions: Restrictions,
        provider: &Arc<CryptoProvider>,
    ) -> Result<ServerVerifier, String> {
        let chain = if accepts_any {
            Chain::AnyServer
        } else if trusted.roots.is_empty() {
            // webpki refuses to build a verifier without roots. That must fail only outgoing connections, not the whole
            // configuration.
            Chain::Nobody
        } else {
            let roots = trusted.roots.clone();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
            Chain::Verified(verifier.build().map_err(|error| error.to_string())?)
        };
        let algorithms = provider.signature_verification_algorithms;
        Ok(ServerVerifier { chain, shared_name: None, trusted, restrictions, algorithms })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server_name = self.shared_name.as_ref().unwrap_or(server_name);
        let issuers = &issuers::reachable(end_entity, intermediates);
        match &self.chain {
            Chain::AnyServer => {}
            _ if self.trusted.certificates.contains(end_entity) => {
                check_validity(end_entity, now, Purpose::Server)?;
                is_for_host(end_entity, server_name)?;
            }
            Chain::Verified(_) if chain::needs_custom_verification(end_entity) => {
                let (roots, purpose) = (&self.trusted.roots, Purpose::Server);
                chain::verify(end_entity, issuers, roots, &self.algorithms, now, purpose)?;
                is_for_host(end_entity, server_name)?;
            }
            Chain::Verified(chain) => {
                chain.verify_server_cert(end_entity, issuers, server_name, ocsp_response, now)?;
            }
            Chain::Nobody => return Err(Rejection::NobodyTrusted.into()),
        }
        self.restrictions.check(end_entity, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        chain::verify_handshake_tls12(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        chain::verify_handshake_tls13(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
