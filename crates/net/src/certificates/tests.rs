use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, RootCertStore};

use super::*;

const CA: &[u8] = include_bytes!("../../tests/data/authority.pem");
const SERVER: &[u8] = include_bytes!("../../tests/data/server.pem");
const CLIENT: &[u8] = include_bytes!("../../tests/data/client.pem");
/// A certificate that the client certificate has signed.
const SIGNED_BY_CLIENT: &[u8] = include_bytes!("../../tests/data/below.pem");
const OLD_CA: &[u8] = include_bytes!("../../tests/data/old-authority.pem");
const SIGNED_BY_OLD_CA: &[u8] = include_bytes!("../../tests/data/of-old.pem");

fn certificate(pem: &[u8]) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem).expect("a certificate")
}

/// Converts epoch seconds to a `UnixTime`.
fn unix_time(seconds: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

const YEAR_2024: u64 = 1_704_067_200;

fn roots(authority: &[u8]) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate(authority)).expect("a valid CA");
    Arc::new(roots)
}

fn client_verifier(authority: &[u8]) -> Arc<dyn ClientCertVerifier> {
    clients(roots(authority).into(), Arc::new(crate::crypto::provider()), true).expect("a verifier")
}

fn server_verifier(authority: &[u8]) -> Arc<dyn ServerCertVerifier> {
    servers(roots(authority).into(), Arc::new(crate::crypto::provider())).expect("a verifier")
}

fn expect_rejected(result: Result<impl Sized, Error>) -> CertificateError {
    match result.err() {
        Some(Error::InvalidCertificate(error)) => error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn version_1_client_certificates_are_verified_like_version_3() {
    let verifier = client_verifier(CA);
    let verify = |pem, intermediates: &[CertificateDer], seconds| {
        verifier.verify_client_cert(&certificate(pem), intermediates, unix_time(seconds))
    };
    verify(CLIENT, &[], YEAR_2024).expect("the issuing CA is trusted");
    assert!(matches!(expect_rejected(verify(CLIENT, &[], 0)), CertificateError::NotValidYetContext { .. }));
    assert!(matches!(expect_rejected(verify(CLIENT, &[], 1 << 36)), CertificateError::ExpiredContext { .. }));
    assert_eq!(expect_rejected(verify(SIGNED_BY_OLD_CA, &[], YEAR_2024)), CertificateError::UnknownIssuer);
    // One byte of the name differs from what was signed.
    let mut forged = certificate(CLIENT).to_vec();
    let name = forged.windows(6).rposition(|bytes| bytes == b"client").expect("the subject name");
    forged[name] = b'C';
    let forged = verifier.verify_client_cert(&forged.into(), &[], unix_time(YEAR_2024));
    assert_eq!(expect_rejected(forged), CertificateError::BadSignature);
}

#[test]
fn version_1_certificate_signs_others_only_as_a_configured_ca() {
    let leaf = certificate(SIGNED_BY_CLIENT);
    for other in [CLIENT, CA] {
        let result =
            client_verifier(CA).verify_client_cert(&leaf, &[certificate(other)], unix_time(YEAR_2024));
        expect_rejected(result);
    }
    client_verifier(CLIENT)
        .verify_client_cert(&leaf, &[], unix_time(YEAR_2024))
        .expect("the issuer is a configured CA");
    let old = client_verifier(OLD_CA);
    old.verify_client_cert(&certificate(SIGNED_BY_OLD_CA), &[], unix_time(YEAR_2024))
        .expect("the issuing CA is trusted");
    assert_eq!(
        expect_rejected(old.verify_client_cert(&certificate(CLIENT), &[], unix_time(YEAR_2024))),
        CertificateError::UnknownIssuer
    );
}

#[test]
fn version_1_server_certificate_is_valid_for_its_common_name() {
    let verifier = server_verifier(CA);
    let verify = |pem, name: &'static str| {
        let name = ServerName::try_from(name).expect("a name");
        verifier.verify_server_cert(&certificate(pem), &[], &name, &[], unix_time(YEAR_2024))
    };
    verify(SERVER, "localhost").expect("the host name matches");
    for other in ["127.0.0.1", "elsewhere.example", "client"] {
        let error = verify(SERVER, other).expect_err("the host name differs").to_string();
        assert!(error.ends_with(&format!("is for localhost, not for {other}")), "{error}");
    }
    assert_eq!(expect_rejected(verify(SIGNED_BY_OLD_CA, "localhost")), CertificateError::UnknownIssuer);
}

#[test]
fn self_signed_server_certificate_is_accepted_if_it_is_in_the_trust_store() {
    let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(2030, 1, 1);
    let key = rcgen::KeyPair::generate().expect("a key");
    let own = params.self_signed(&key).expect("a certificate").der().clone();

    let verify = |trust: &Trust, name: &'static str, seconds| {
        let verifier = servers(trust.clone(), Arc::new(crate::crypto::provider())).expect("a verifier");
        let name = ServerName::try_from(name).expect("a name");
        verifier.verify_server_cert(&own, &[], &name, &[], unix_time(seconds)).map(drop)
    };

    let mut trust = Trust::from(roots(CA));
    expect_rejected(verify(&trust, "localhost", YEAR_2024));

    trust.add(own.clone()).expect("the certificate can be parsed");
    for (host, accepts_other_host) in
        [(HostCheck::Always, false), (HostCheck::UnlessKnown, true), (HostCheck::Never, true)]
    {
        trust.host = host;
        verify(&trust, "localhost", YEAR_2024).expect("the certificate is in the trust store");
        assert_eq!(verify(&trust, "elsewhere.example", YEAR_2024).is_ok(), accepts_other_host, "{host:?}");
        let expired = expect_rejected(verify(&trust, "localhost", 1 << 36));
        assert!(matches!(expired, CertificateError::ExpiredContext { .. }), "{expired:?}");
    }
}

#[test]
fn private_key_must_match_its_certificate() {
    let provider = crate::crypto::provider();
    let key = |pem: &[u8]| PrivateKeyDer::from_pem_slice(pem).expect("a key");
    let server_key = include_bytes!("../../tests/data/server.key");
    let client_key = include_bytes!("../../tests/data/client.key");
    own(vec![certificate(SERVER)], key(server_key), &provider).expect("the key matches the certificate");
    let error = own(vec![certificate(SERVER)], key(client_key), &provider).err();
    assert_eq!(error, Some(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)));
}

#[test]
fn only_complete_version_1_certificates_are_reencoded() {
    let authority = certificate(CA);
    assert!(first_version::reencode(&authority, true).is_none());
    let client = certificate(CLIENT);
    for cut in 0..client.len() {
        assert!(first_version::reencode(&client[..cut], true).is_none(), "{cut}");
    }
}

#[test]
fn nonconforming_field_does_not_prevent_parsing_the_other_fields() {
    let mut params = rcgen::CertificateParams::new(vec!["a.example.com".to_owned()]).expect("a name");
    params.not_before = rcgen::date_time_ymd(1960, 1, 1);
    params.not_after = rcgen::date_time_ymd(2024, 1, 1);
    params.serial_number = Some(vec![0x11; 32].into());
    params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[2, 25, 1 << 60], vec![5, 0]));
    params.distinguished_name = rcgen::DistinguishedName::new();
    let universal = rcgen::DnValue::UniversalString("x".try_into().expect("a string"));
    params.distinguished_name.push(rcgen::DnType::OrganizationName, universal);
    params.distinguished_name.push(rcgen::DnType::CommonName, "name");
    let signed = params.self_signed(&rcgen::KeyPair::generate().expect("a key")).expect("a certificate");

    let parsed = x509::Certificate::parse(signed.der()).expect("the certificate can be parsed");
    assert_eq!(parsed.subject().common_name().as_deref(), Some("name"));
    assert_eq!(parsed.not_after(), Some(Duration::from_secs(YEAR_2024)));
    assert_eq!(hosts::Hosts::of(signed.der()).to_string(), "a.example.com");
}
