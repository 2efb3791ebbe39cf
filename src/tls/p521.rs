//! The key exchange on the P-521 curve, which rustls lacks. Some clients offer no other curve.

use aws_lc_rs::agreement::{self, ECDH_P521, PrivateKey, UnparsedPublicKey};
use rustls::crypto::{ActiveKeyExchange, GetRandomFailed, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved};

/// First byte of an uncompressed point, the only form that TLS allows.
const UNCOMPRESSED: u8 = 4;

/// The `secp521r1` key exchange group.
#[derive(Debug)]
pub struct Group;

struct Exchange {
    secret: PrivateKey,
    public: Vec<u8>,
}

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = PrivateKey::generate(&ECDH_P521).map_err(|_| GetRandomFailed)?;
        let public = secret.compute_public_key().map_err(|_| GetRandomFailed)?.as_ref().to_vec();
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
        let invalid = Error::from(PeerMisbehaved::InvalidKeyShare);
        if theirs.first() != Some(&UNCOMPRESSED) {
            return Err(invalid);
        }
        let theirs = UnparsedPublicKey::new(&ECDH_P521, theirs);
        agreement::agree(&self.secret, theirs, invalid, |shared| Ok(SharedSecret::from(shared)))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Generated with openssl: our private key, the peer's public key, and the shared secret from `pkeyutl -derive`.
    const OWN: &str = "01e8ce94cd6da450b38b5aa145829cad83f20ffa05970550d03b8a2675451adaf35e759ee083b517db57fdf3\
        8c0f7ddd84d8d51f0c60b310bd6d2267003d43fb6347";
    const THEIRS: &str = "04009ad0476d0fcb6c34649e1126e86cb6c0b1b5a33a248b3cdd7e100313703c3842629f14132e874f911a4b\
        9316243aeec6e4bf2e69c550860b116d98ae3ba6e64d2c0105bcd86d885aaa469a4a98151022290d9ed6f898\
        5e0cc3f3189c26cc0a106b2eb9f6234ce0146fb578d79fe29cac51395574e1b9b7372e298faab9390a27fd28\
        b9";
    const SHARED: &str = "010cfc5f8cbc5b2778a165a1fcda35e7b1a9753b87e0024a7b8963e1d01c8250b897fdc163d06be5d8ba7ea1\
        8019471f4880aa15025ba62058a593c7a1e2eeb93187";

    fn bytes(hex: &str) -> Vec<u8> {
        let pairs = hex.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).unwrap());
        pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
    }

    #[test]
    fn shared_secret_matches_openssl() {
        let exchange = || {
            let secret = PrivateKey::from_private_key(&ECDH_P521, &bytes(OWN)).unwrap();
            Box::new(Exchange { secret, public: Vec::new() })
        };
        let shared = exchange().complete(&bytes(THEIRS)).unwrap();
        assert_eq!(shared.secret_bytes(), bytes(SHARED));
        let off_the_curve = [&[4][..], &[7; 2 * 66]].concat();
        let compressed = [&[2][..], &bytes(THEIRS)[1..=66]].concat();
        for bad in [&b""[..], &[0], &off_the_curve, &compressed, &bytes(THEIRS)[1..]] {
            assert!(exchange().complete(bad).is_err(), "{bad:?}");
        }
    }
}
