//! Certificate revocation lists. As in etcd, a certificate is rejected if its serial number is listed, regardless of
//! who issued the list. etcd reads only DER; ringd also accepts PEM, with any number of lists in one file.

use std::collections::BTreeSet;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::parse_x509_crl;

use super::certificate::strip_leading_zeros;
use super::pem;

/// Serial numbers of revoked certificates, without leading zeros.
pub type Revoked = BTreeSet<Vec<u8>>;

pub fn read(bytes: &[u8]) -> Result<Revoked, String> {
    const PEM: &[u8] = b"-----BEGIN ";
    let mut revoked = Revoked::new();
    if !bytes.windows(PEM.len()).any(|window| window == PEM) {
        read_one(bytes, &mut revoked)?;
        return Ok(revoked);
    }
    // Only text has byte-order marks. In DER the same bytes are part of a number or a signature.
    let text = pem::clean(bytes);
    let mut lists = 0;
    for list in CertificateRevocationListDer::pem_slice_iter(&text) {
        let list =
            list.map_err(|error| format!("not a revocation list: {}", pem::describe(&error)))?;
        read_one(&list, &mut revoked)?;
        lists += 1;
    }
    if lists == 0 { Err("contains no revocation list".to_owned()) } else { Ok(revoked) }
}

fn read_one(der: &[u8], revoked: &mut Revoked) -> Result<(), String> {
    let (rest, list) =
        parse_x509_crl(der).map_err(|error| format!("not a revocation list: {error}"))?;
    // A second DER list appended to the file would otherwise be ignored, with all its revocations.
    if !rest.is_empty() {
        return Err("not a revocation list: there are bytes after its end".to_owned());
    }
    let serials = list.iter_revoked_certificates();
    revoked.extend(serials.map(|entry| strip_leading_zeros(entry.raw_serial()).to_vec()));
    Ok(())
}
