//! Selects the intermediates that a peer's chain can use, and limits the paths through them.
//!
//! webpki follows names before it checks a signature, and parses all intermediates at each step. Twelve certificates with one
//! name would take it a second, on the thread that serves all clients.

use std::collections::BTreeSet;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use super::chain::{INTERMEDIATES_MAX, read};

/// Five keys of one name that each sign the next take 325 steps.
const STEPS_MAX: usize = 400;
/// The limit on the steps times the size of all certificates that they reach.
const PARSED_BYTES_MAX: usize = 1 << 20;

/// Returns those of `others` that the names of issuers lead to from `end_entity`.
///
/// If they form too many paths, it leaves out the roots among them, which no path needs, and then the last ones.
pub fn reachable<'a>(
    end_entity: &CertificateDer<'_>,
    others: &'a [CertificateDer<'_>],
) -> Vec<CertificateDer<'a>> {
    let Some(Ok(leaf)) = (!others.is_empty()).then(|| read(end_entity)) else { return Vec::new() };
    let mut seen = BTreeSet::new();
    let unique = others.iter().filter(|der| seen.insert(&der[..]));
    let mut usable = Vec::from_iter(unique.filter_map(|der| Some((der, read(der).ok()?))));
    usable.sort_by_cached_key(|(_, it)| {
        (it.subject().as_raw() == it.issuer().as_raw(), seems_root(it))
    });
    let (encoded, parsed): (Vec<&CertificateDer<'_>>, Vec<_>) = usable.into_iter().unzip();
    let search = |count: usize| {
        let mut visited = Vec::new();
        visit(&parsed[..count], &mut vec![&leaf], &mut visited)?;
        let found = BTreeSet::from_iter(visited.iter().copied());
        let bytes: usize = found.iter().map(|at| encoded[*at].len()).sum();
        (visited.len() * bytes <= PARSED_BYTES_MAX).then_some(found)
    };
    let most = || Vec::from_iter(1..=parsed.len()).partition_point(|it| search(*it).is_some());
    let found = search(parsed.len()).or_else(|| search(most())).unwrap_or_default();
    found.into_iter().map(|at| CertificateDer::from(&encoded[at][..])).collect()
}

/// Whether a certificate names no other name or key as its issuer.
fn seems_root(certificate: &X509Certificate<'_>) -> bool {
    let extensions = || certificate.extensions().iter().map(|it| it.parsed_extension());
    let is_own = |id| {
        extensions().any(|it| matches!(it, ParsedExtension::SubjectKeyIdentifier(own) if own == id))
    };
    certificate.subject().as_raw() == certificate.issuer().as_raw()
        && extensions().all(|it| match it {
            ParsedExtension::AuthorityKeyIdentifier(key) => {
                key.key_identifier.as_ref().is_none_or(is_own)
            }
            _ => true,
        })
}

/// Visits each issuer of the last certificate in `path`, and theirs. Like webpki, it uses each name and key once in a path.
/// Returns `None` after too many steps.
fn visit<'c>(
    all: &'c [X509Certificate<'c>],
    path: &mut Vec<&'c X509Certificate<'c>>,
    visited: &mut Vec<usize>,
) -> Option<()> {
    let Some(last) = path.last().copied().filter(|_| path.len() <= INTERMEDIATES_MAX) else {
        return Some(());
    };
    let identity = |it: &'c X509Certificate<'c>| (it.subject().as_raw(), it.public_key().raw);
    for (at, issuer) in all.iter().enumerate() {
        if issuer.subject().as_raw() == last.issuer().as_raw()
            && path.iter().all(|it| identity(it) != identity(issuer))
        {
            (visited.len() < STEPS_MAX).then(|| visited.push(at))?;
            path.push(issuer);
            visit(all, path, visited)?;
            path.pop();
        }
    }
    Some(())
}
