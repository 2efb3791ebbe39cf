//! The P-521 curve, which `ring` lacks. It is needed for key exchange with clients that offer no other curve, and to
//! verify signatures made with P-521 keys.

use std::sync::OnceLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{Signature, VerifyingKey};
use p521::elliptic_curve::point::AffineCoordinates;
use p521::elliptic_curve::rand_core::OsRng;
use p521::elliptic_curve::sec1::ToEncodedPoint;
use p521::{ProjectivePoint, PublicKey, SecretKey};
use rustls::crypto::{
    ActiveKeyExchange, SharedSecret, SupportedKxGroup, WebPkiSupportedAlgorithms,
};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureScheme};
use sha2::{Digest, Sha256, Sha384, Sha512};

/// Size in bytes of one coordinate of a point on the P-521 curve.
const FIELD_BYTES: usize = 66;
/// First byte of an uncompressed point, the only form that TLS allows.
const UNCOMPRESSED: u8 = 4;

/// The `secp521r1` key exchange group.
#[derive(Debug)]
pub struct Group;

struct Exchange {
    secret: SecretKey,
    public: Vec<u8>,
}

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = SecretKey::random(&mut OsRng);
        let public = secret.public_key().to_encoded_point(false).as_bytes().to_vec();
        Ok(Box::new(Exchange { secret, public }))
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        let point = Some(theirs).filter(|point| point.first() == Some(&UNCOMPRESSED));
        // `from_sec1_bytes` refuses points off the curve and the point at infinity.
        let theirs = point
            .and_then(|point| PublicKey::from_sec1_bytes(point).ok())
            .ok_or(PeerMisbehaved::InvalidKeyShare)?;
        let shared = ProjectivePoint::from(*theirs.as_affine()) * *self.secret.to_nonzero_scalar();
        // The shared secret is only the x coordinate (RFC 8446, 7.4.2).
        Ok(SharedSecret::from(shared.to_affine().x().as_slice()))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

/// A signature verification algorithm for rustls: ECDSA on the P-521 curve, combined with one hash function such as
/// SHA-256.
#[derive(Debug)]
struct Signed {
    id: AlgorithmIdentifier,
    hash: fn(&[u8]) -> Vec<u8>,
}

static WITH_SHA256: Signed =
    Signed { id: alg_id::ECDSA_SHA256, hash: |message| Sha256::digest(message).to_vec() };
static WITH_SHA384: Signed =
    Signed { id: alg_id::ECDSA_SHA384, hash: |message| Sha384::digest(message).to_vec() };
static WITH_SHA512: Signed =
    Signed { id: alg_id::ECDSA_SHA512, hash: |message| Sha512::digest(message).to_vec() };

impl SignatureVerificationAlgorithm for Signed {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        // The `p521` crate rejects short hashes. Padding with leading zeros keeps the numeric value.
        let hash = (self.hash)(message);
        let mut number = [0; FIELD_BYTES];
        let start = FIELD_BYTES.saturating_sub(hash.len());
        number.get_mut(start..).ok_or(InvalidSignature)?.copy_from_slice(&hash);
        key.verify_prehash(&number, &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

/// Returns the signature algorithms in `known`, extended with those for P-521 keys.
pub fn with_signatures(known: WebPkiSupportedAlgorithms) -> WebPkiSupportedAlgorithms {
    type Algorithms = Vec<&'static dyn SignatureVerificationAlgorithm>;
    /// The signature algorithms, including those for P-521. rustls needs `'static` lists, so they are built once and
    /// leaked.
    static ALL: OnceLock<WebPkiSupportedAlgorithms> = OnceLock::new();
    *ALL.get_or_init(|| {
        let own: [&dyn SignatureVerificationAlgorithm; 3] =
            [&WITH_SHA256, &WITH_SHA384, &WITH_SHA512];
        let all: Algorithms = known.all.iter().copied().chain(own).collect();
        // In TLS 1.2 a scheme fixes only the hash, not the curve. TLS 1.3 uses only the first algorithm of each list.
        let besides = |scheme| match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => Some(&WITH_SHA256),
            SignatureScheme::ECDSA_NISTP384_SHA384 => Some(&WITH_SHA384),
            _ => None,
        };
        let mut mapping: Vec<(SignatureScheme, &'static [_])> = Vec::new();
        for (scheme, algorithms) in known.mapping {
            let mut algorithms: Algorithms = algorithms.to_vec();
            if let Some(algorithm) = besides(*scheme) {
                algorithms.push(algorithm);
            }
            mapping.push((*scheme, algorithms.leak()));
        }
        let own: Algorithms = vec![&WITH_SHA512];
        mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, own.leak()));
        WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // Generated with openssl: our key pair, the peer's public key, and the shared secret from `pkeyutl -derive`.
    const OWN: &str = "01e8ce94cd6da450b38b5aa145829cad83f20ffa05970550d03b8a2675451adaf35e759ee083b517db57fdf3\
        8c0f7ddd84d8d51f0c60b310bd6d2267003d43fb6347";
    const OWN_PUBLIC: &str = "04003e32a523d008e3b267b2c18ea717cc569c659fd48a7078cb5ad8c135be180debabc5b9a39feab511da98\
        da75c437e9ec4350c9c3d0c650ea57edfe11c84e346ca701cbc26778828010aebf5d7e4798604d74a3c67a15\
        44b8d8d6ef8e307205cab3d4084851d7da2d1bf7d97ded4c177c28e2dd94684514236b11484d1147164034c2\
        71";
    const THEIRS: &str = "04009ad0476d0fcb6c34649e1126e86cb6c0b1b5a33a248b3cdd7e100313703c3842629f14132e874f911a4b\
        9316243aeec6e4bf2e69c550860b116d98ae3ba6e64d2c0105bcd86d885aaa469a4a98151022290d9ed6f898\
        5e0cc3f3189c26cc0a106b2eb9f6234ce0146fb578d79fe29cac51395574e1b9b7372e298faab9390a27fd28\
        b9";
    const SHARED: &str = "010cfc5f8cbc5b2778a165a1fcda35e7b1a9753b87e0024a7b8963e1d01c8250b897fdc163d06be5d8ba7ea1\
        8019471f4880aa15025ba62058a593c7a1e2eeb93187";
    /// The text that was signed to make the test signatures. Each signature was made with `openssl dgst -sign`, the
    /// P-521 test key, and a different hash function.
    const MESSAGE: &[u8] = b"signed by openssl";
    const SIGNED: [(&Signed, &str); 3] = [
        (
            &WITH_SHA256,
            "30818702420155fd9058c554cb114cb78f8b8283f6e93ef341a8ed2b8938342f6e0a7336d3348d7e639f75e9\
        e10dd3a07f89af5690ca6640c16ba1d617450ba928fa3a32213747024121ac6f1519a5ca84b0e4de898d71dc\
        5f659d0ac91e164b000f2461f98231bcb76c2d5424c33542ddd915384ab7786e0b1c7e977c94ab56616e4377\
        3c8e87cabe13",
        ),
        (
            &WITH_SHA384,
            "308187024201eb37e97b5c2a28467fea28be14e61b8b8df8620bc77b5e59282ea5d6ad494e81107b6074e291\
        29dee13cc0fd352ec819f8e50fa6890df4ed8a3183b7ad17e1051a02410bdff62e619e85ab21edcf638b887f\
        ea49be1bd2b2e86ce726a536cab8049561f75f8bbc8e0289152d7a171b2e62cae0243fe8e36b2b08355397e3\
        492576fc7bb5",
        ),
        (
            &WITH_SHA512,
            "308187024200a1724fb8435f78f066b715247fb87a938cd7be2c5a497b4e7ba7fc7d800a8337ec6c82b96719\
        8d657028d25fbb190f7dd10aaec4e4feefd21ba7ac18e64de961c502413e6cb6b46d54c50537f91c3aed7930\
        419ce1d40abc3f223df9fc87734d1fbb459ef65fc7b8182b372e4803b411c4af59f5f290e1a99d3f1f8aa0e9\
        6b1b78da52de",
        ),
    ];

    fn bytes(hex: &str) -> Vec<u8> {
        let pairs = hex.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).unwrap());
        pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
    }

    #[test]
    fn shared_secret_matches_openssl() {
        let exchange = || {
            let secret = SecretKey::from_slice(&bytes(OWN)).unwrap();
            Box::new(Exchange { secret, public: Vec::new() })
        };
        let shared = exchange().complete(&bytes(THEIRS)).unwrap();
        assert_eq!(shared.secret_bytes(), bytes(SHARED));
        let off_the_curve = [&[4][..], &[7; 2 * FIELD_BYTES]].concat();
        let compressed = [&[2][..], &bytes(THEIRS)[1..=FIELD_BYTES]].concat();
        for bad in [&b""[..], &[0], &off_the_curve, &compressed, &bytes(THEIRS)[1..]] {
            assert!(exchange().complete(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn signatures_of_openssl_are_verified_with_each_hash() {
        let key = bytes(OWN_PUBLIC);
        for (algorithm, signature) in SIGNED {
            let signature = bytes(signature);
            assert!(algorithm.verify_signature(&key, MESSAGE, &signature).is_ok(), "{algorithm:?}");
            assert!(algorithm.verify_signature(&key, b"another", &signature).is_err());
            assert!(algorithm.verify_signature(&bytes(THEIRS), MESSAGE, &signature).is_err());
            assert!(algorithm.verify_signature(&key, MESSAGE, &signature[1..]).is_err());
        }
    }
}
