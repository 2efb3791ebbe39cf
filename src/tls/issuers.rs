//! Selects the intermediates that a peer's chain can use, and limits the paths through them.
//!
//! webpki follows names before it checks a signature, and parses all intermediates at each step. Twelve certificates with one
//! name would take it a second, on the thread that serves all clients.

use std::collections::BTreeSet;

use rustls::Error;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::chain::{INTERMEDIATES_MAX, read};
use super::verify::Rejection;

/// A chain with two cross-signed keys for one name takes about a dozen steps.
const STEPS_MAX: usize = 32;

/// Returns those of `others` that the names of issuers lead to from `end_entity`.
pub fn reachable<'a>(
    end_entity: &CertificateDer<'_>,
    others: &'a [CertificateDer<'_>],
) -> Result<Vec<CertificateDer<'a>>, Error> {
    if others.is_empty() {
        return Ok(Vec::new());
    }
    let mut seen = BTreeSet::new();
    let unique = Vec::from_iter(others.iter().filter(|der| seen.insert(&der[..])));
    let parsed = Vec::from_iter(unique.iter().map(|der| read(der).ok()));
    let mut visited = Vec::new();
    if let Ok(leaf) = read(end_entity) {
        visit(&parsed, &mut vec![&leaf], &mut visited)?;
    }
    let found = BTreeSet::from_iter(visited).into_iter();
    Ok(found.map(|at| CertificateDer::from(&unique[at][..])).collect())
}

/// Visits each issuer of the last certificate in `path`, and theirs. Like webpki, it uses each name and key once in a path.
fn visit<'c>(
    all: &'c [Option<X509Certificate<'c>>],
    path: &mut Vec<&'c X509Certificate<'c>>,
    visited: &mut Vec<usize>,
) -> Result<(), Rejection> {
    let Some(last) = path.last().copied().filter(|_| path.len() <= INTERMEDIATES_MAX) else {
        return Ok(());
    };
    let identity = |it: &'c X509Certificate<'c>| (it.subject().as_raw(), it.public_key().raw);
    for (at, issuer) in all.iter().enumerate().filter_map(|(at, it)| Some((at, it.as_ref()?))) {
        if issuer.subject().as_raw() == last.issuer().as_raw()
            && path.iter().all(|it| identity(it) != identity(issuer))
        {
            if visited.len() == STEPS_MAX {
                return Err(Rejection::TooManyPaths);
            }
            visited.push(at);
            path.push(issuer);
            visit(all, path, visited)?;
            path.pop();
        }
    }
    Ok(())
}
