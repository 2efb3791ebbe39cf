//! Compatibility tests for certificates, files and clients that are common in practice.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, NamedGroup, RootCertStore};

use super::authority::{Authority, Issued, Order};
use super::tests::{client_error, content, files, handshake, material, pair, plain, server_error};
use super::*;

fn of_version(contents: &Contents, version: Version) -> Material {
    let policy = Policy::new(version, version, Vec::new()).unwrap();
    material(contents, &Rules::default(), &policy)
}

#[test]
fn x509_v1_client_certificate_is_accepted() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let old = authority.issue_version_1(&Order::new("alice", &[]));
    let expired =
        authority.issue_version_1(&Order { has_expired: true, ..Order::new("late", &[]) });
    let untrusted = Authority::new("ca").issue_version_1(&Order::new("alice", &[]));
    for version in [Version::Tls12, Version::Tls13] {
        let server = of_version(&files(Some(&own), Some(&authority)), version);
        let handshake = |client: &Issued| {
            let client = of_version(&files(Some(client), Some(&authority)), version);
            handshake(&server, &client, "localhost")
        };
        let session = handshake(&old).server.unwrap();
        assert_eq!(session.certificate().unwrap().common_name, "alice");
        let error = server_error(handshake(&expired));
        assert!(error.to_lowercase().contains("expired"), "{error}");
        assert!(server_error(handshake(&untrusted)).ends_with("signed by unknown authority"));
    }
    // Without a subjectAltName it has none of the allowed host names.
    let rules = Rules { allowed_hostnames: vec!["alice".to_owned()], ..Rules::default() };
    let server = material(&files(Some(&own), Some(&authority)), &rules, &Policy::default());
    let client = plain(&files(Some(&old), Some(&authority)));
    let error = server_error(handshake(&server, &client, "localhost"));
    assert!(error.contains("none of the allowed names (alice)"), "{error}");
}

#[test]
fn error_for_x509_v1_server_certificate_mentions_subject_alt_name() {
    let mut authority = Authority::new("ca");
    let old = authority.issue_version_1(&Order::new("localhost", &[]));
    let server = plain(&files(Some(&old), None));
    let error =
        client_error(handshake(&server, &plain(&files(None, Some(&authority))), "localhost"));
    assert!(error.contains("subjectAltName"), "{error}");
}

#[test]
fn leaf_certificate_with_ca_true_is_accepted() {
    let mut authority = Authority::new("ca");
    let order = Order { is_authority: true, ..Order::new("m1", &["m1.example"]) };
    let own = authority.issue(&order);
    let member = plain(&files(Some(&own), Some(&authority)));
    let outcome = handshake(&member, &member, "m1.example");
    assert!(outcome.client.is_ok(), "{:?}", outcome.client.err());
    assert!(outcome.server.is_ok(), "{:?}", outcome.server.err());
    let error = client_error(handshake(&member, &member, "m2.example"));
    assert!(error.contains("m2.example"), "{error}");
    let expired = authority.issue(&Order { has_expired: true, ..order });
    let expired = plain(&files(Some(&expired), Some(&authority)));
    let error = client_error(handshake(&expired, &member, "m1.example"));
    assert!(error.to_lowercase().contains("expired"), "{error}");
    let untrusted = plain(&files(Some(&Authority::new("ca").issue(&order)), Some(&authority)));
    assert!(
        server_error(handshake(&member, &untrusted, "m1.example")).ends_with("unknown authority")
    );
}

#[test]
fn chain_through_non_ca_intermediate_is_rejected() {
    let root = Authority::new("root");
    for (may_sign, is_taken) in [(true, true), (false, false)] {
        let between = root.subordinate("between", may_sign);
        let mut below = between.subordinate("below", true);
        let order = Order { is_authority: true, ..Order::new("m1", &["localhost"]) };
        for issued in [below.issue(&order), below.issue_version_1(&order)] {
            let chain = [&issued.certificate, &below.certificate(), &between.certificate()];
            let chain = Issued { certificate: chain.map(String::as_str).concat(), ..issued };
            let server = plain(&files(Some(&chain), Some(&root)));
            // Skip verification of the server: this test is about the client's chain.
            let client = Contents { trusted: None, ..files(Some(&chain), None) };
            let rules = Rules { is_self_signed: true, ..Rules::default() };
            let client = material(&client, &rules, &Policy::default());
            assert_eq!(handshake(&server, &client, "localhost").server.is_ok(), is_taken);
        }
    }
}

#[test]
fn chain_may_have_many_certificates_but_few_are_searched() {
    let root = Authority::new("root");
    let mut between = root.subordinate("between", true);
    let (issued, known) = (between.issue(&Order::new("m1", &["localhost"])), between.certificate());
    let simple = Issued {
        certificate: [&*issued.certificate, &known].concat(),
        key: issued.key.clone(),
        ..issued
    };
    for (names, count) in [("other", 100), ("between", 12), ("root", 12)] {
        let more = String::from_iter((0..count).map(|_| Authority::new(names).certificate()));
        let certificate =
            [&*issued.certificate, &more, &known, &known, &root.certificate()].concat();
        let chain: Vec<_> =
            rustls::pki_types::pem::PemObject::pem_slice_iter(certificate.as_bytes())
                .map(Result::unwrap)
                .collect();
        let long = Issued { certificate, key: issued.key.clone(), ..issued };
        let [simple, long] = [&simple, &long].map(|it| plain(&files(Some(it), Some(&root))));
        let outcomes = [
            handshake(&simple, &long, "localhost").server,
            handshake(&long, &simple, "localhost").client,
        ];
        assert_eq!(outcomes.map(Result::err), [None, None], "{count} of {names}");
        assert!(issuers::reachable(&chain[0], &chain[1..]).len() <= 6, "{count} of {names}");
    }
}

#[test]
fn chain_may_link_five_keys_of_one_name() {
    let root = Authority::new("root");
    let (mut last, mut links) = (root.subordinate("root", true), String::new());
    for _ in 0..3 {
        links.insert_str(0, &last.certificate());
        last = last.subordinate("root", true);
    }
    let issued = last.issue(&Order::new("m1", &["localhost"]));
    let certificate = [&*issued.certificate, &last.certificate(), &links].concat();
    let both = plain(&files(
        Some(&Issued { certificate, key: issued.key.clone(), ..issued }),
        Some(&root),
    ));
    let outcome = handshake(&both, &both, "localhost");
    assert_eq!([outcome.client, outcome.server].map(Result::err), [None, None]);
}

#[test]
fn client_offering_only_p521_or_a_post_quantum_group_can_connect() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let contents = files(Some(&own), Some(&authority));
    for (version, only) in [
        (Version::Tls12, NamedGroup::secp521r1),
        (Version::Tls13, NamedGroup::secp521r1),
        (Version::Tls13, NamedGroup::X25519MLKEM768),
        (Version::Tls13, NamedGroup::secp256r1MLKEM768),
    ] {
        let policy = Policy::new(version, version, Vec::new()).unwrap();
        let server = material(&contents, &Rules::default(), &policy);
        let mut provider = CryptoProvider::clone(&policy.provider());
        provider.kx_groups.retain(|group| group.name() == only);
        let client = plain(&contents);
        let verifier = verify::ServerVerifier::new(
            verify::Trusted {
                roots: Arc::new(RootCertStore::empty()),
                certificates: Arc::default(),
            },
            true,
            verify::Restrictions::default(),
            &policy.provider(),
        );
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier.unwrap()))
            .with_client_cert_resolver(client.client.client_auth_cert_resolver.clone());
        let client = Material { server: None, client: Arc::new(config), ends: Vec::new() };
        let outcome = handshake(&server, &client, "localhost");
        assert!(outcome.server.is_ok(), "{:?}", outcome.server.err());
        assert!(outcome.client.is_ok(), "{:?}", outcome.client.err());
    }
}

#[test]
fn pem_loading_ignores_byte_order_marks_and_explains_malformed_files() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let marked = |text: &str| format!("\u{feff}{text}");
    let other = Authority::new("other").certificate();
    let contents = Contents {
        trusted: Some(content(
            "ca.pem",
            format!("{}{}", marked(&other), marked(&authority.certificate())),
        )),
        ..files(
            Some(&Issued {
                certificate: marked(&own.certificate),
                key: marked(&own.key),
                serial: own.serial,
            }),
            None,
        )
    };
    let member = plain(&contents);
    assert!(handshake(&member, &member, "localhost").server.is_ok());

    let error = |certificate: &str, key: &str| {
        let own = Issued { certificate: certificate.to_owned(), key: key.to_owned(), serial: 0 };
        let contents = Contents { certificate: Some(pair(&own)), ..Contents::default() };
        Material::new(&contents, &Rules::default(), &Policy::default()).unwrap_err()
    };
    let escaped = error(&own.certificate.replace('\n', "\\n"), &own.key);
    assert!(escaped.starts_with("cert.pem: has the two characters \\n"), "{escaped}");
    let escaped = error(&own.certificate, &own.key.replace('\n', "\\n"));
    assert!(escaped.starts_with("key.pem: has the two characters \\n"), "{escaped}");
    let encrypted = own.key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    let encrypted = error(&own.certificate, &encrypted);
    assert!(encrypted.starts_with("key.pem: the private key is encrypted"), "{encrypted}");
}

#[test]
fn post_quantum_key_exchange_is_preferred() {
    assert_eq!(Policy::default().provider().kx_groups[0].name(), NamedGroup::X25519MLKEM768);
}

#[test]
fn own_certificate_may_have_a_p521_key() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let trusted = Some(content("ca.pem", certificate.clone()));
    let own = Issued { certificate, key: key.serialize_pem(), serial: 1 };
    for version in [Version::Tls12, Version::Tls13] {
        let contents = Contents { trusted: trusted.clone(), ..files(Some(&own), None) };
        let member = of_version(&contents, version);
        let outcome = handshake(&member, &member, "localhost");
        assert_eq!((outcome.server.err(), outcome.client.err()), (None, None));
    }
}

#[test]
fn ed25519_key_as_old_releases_of_ring_wrote_it_is_accepted() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let parts: [&[u8]; 4] = [
        &[0x30, 0x53, 2, 1, 1],
        &key.serialize_der()[5..48],
        &[0xa1, 0x23, 3, 0x21, 0],
        key.public_key_raw(),
    ];
    let key = ::pem::encode(&::pem::Pem::new("PRIVATE KEY", parts.concat()));
    let trusted = Some(content("ca.pem", certificate.clone()));
    let member =
        plain(&Contents { trusted, ..files(Some(&Issued { certificate, key, serial: 1 }), None) });
    assert_eq!(handshake(&member, &member, "localhost").client.err(), None);
}
