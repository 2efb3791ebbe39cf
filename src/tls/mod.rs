//! TLS compatible with etcd 3.7, without file or socket I/O: protocol versions and cipher suites, certificate
//! verification, reloading of changed files, and the session that encrypts and decrypts a connection.
//!
//! ```text
//! policy.rs       protocol versions and cipher suites, named as in the flags
//! certificate.rs  certificate fields: names, common name, serial number, expiry
//! revoked.rs      serial numbers from certificate revocation lists
//! issuers.rs      the intermediates that a chain can use
//! verify.rs       certificate verification: chain, revocation, allowed names
//! chain.rs        chain verification for certificates that webpki rejects
//! p521.rs         the key exchange on the P-521 curve, which some clients require
//! pem.rs          cleanup and diagnosis of malformed PEM files
//! address.rs      checks a peer's certificate against its source address
//! material.rs     builds server and client configurations from file contents
//! reload.rs       decides when changed files are stable enough to reload
//! self_signed.rs  certificates for --auto-tls and --peer-auto-tls
//! secret.rs       the certificate that members derive from --ringd-join-secret-file
//! authority.rs    issues certificates, for tests and benchmarks
//! session.rs      one connection: ciphertext to plaintext and back
//! ```
//!
//! Invariants: a configuration is built only from a complete, valid set of files; one unreadable, truncated or
//! mismatched file rejects the set. Sessions are never resumed, so each connection is verified under the rules in force
//! when it opens. Bad input from the remote side ends the session, never the process.
//!
//! rustls reads the wall clock itself, only to check certificate validity, and aws-lc draws its own randomness.

mod address;
#[doc(hidden)]
pub mod authority;
mod certificate;
mod chain;
#[cfg(test)]
mod compat_tests;
mod issuers;
mod material;
mod p521;
mod pem;
mod policy;
mod reload;
mod revoked;
mod secret;
mod self_signed;
mod session;
#[cfg(test)]
pub(crate) mod tests;
mod verify;

pub use address::{Resolver, fits_address};
pub use certificate::Certificate;
pub use material::{Content, Contents, Material, Pair, Role, Rules};
pub use policy::{Policy, PolicyError, Version, read_suites, read_version};
pub use reload::{Reload, Stamp, Step};
pub use self_signed::{SelfSigned, self_signed};
pub use session::{Session, describe, dial};
