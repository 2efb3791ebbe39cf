//! Builds a client's TLS configuration from files.

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;

use super::error::reason;
use crate::tls::{Content, Contents, Material, Pair, Policy, Rules};

/// Loads a TLS client configuration. Without `cacert`, the system's CAs are trusted. With `insecure`, any server
/// certificate is accepted.
pub fn client(
    cert: Option<&Path>,
    key: Option<&Path>,
    cacert: Option<&Path>,
    insecure: bool,
) -> Result<Arc<ClientConfig>, String> {
    let read = |path: &Path| match std::fs::read(path) {
        Ok(bytes) => Ok(Content { path: path.display().to_string(), bytes }),
        Err(error) => Err(format!("open {}: {}", path.display(), reason(&error))),
    };
    let client_certificate = match (cert, key) {
        (Some(certificate), Some(key)) => {
            Some(Pair { certificate: read(certificate)?, key: read(key)? })
        }
        _ => None,
    };
    let trusted = cacert.map(read).transpose()?;
    let system_roots = match trusted.is_none() && !insecure {
        true => rustls_native_certs::load_native_certs().certs,
        false => Vec::new(),
    };
    let contents = Contents { client_certificate, trusted, system_roots, ..Contents::default() };
    let rules = Rules { is_self_signed: insecure, protocols: vec![b"h2"], ..Rules::default() };
    let material = Material::new(&contents, &rules, &Policy::default())?;
    Ok(material.client)
}
