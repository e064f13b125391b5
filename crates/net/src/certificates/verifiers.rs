//! TLS certificate verifiers. Each user of TLS specifies the certificates that it accepts in a [`Trust`].
//! Both sides of a handshake verify against it, using rustls's own verifiers plus support for X.509 version 1.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, SignatureVerificationAlgorithm, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertRevocationListError, CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    RootCertStore, SignatureScheme,
};
use sha1::{Digest, Sha1};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList, RevocationOptionsBuilder,
    UnknownStatusPolicy,
};

use super::first_version::{OriginalBytesVerifier, ReencodedCertificate, readable, restate};
use super::hosts::Hosts;

/// Whether a server's certificate must match the host name that was connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HostCheck {
    /// It must.
    #[default]
    Always,
    /// It must, unless it is trusted itself: then whoever has its key is meant, on any host.
    UnlessKnown,
    /// It need not.
    Never,
}

/// The trust configuration: CAs, pinned certificates, revocation lists and host name verification.
#[derive(Debug, Clone)]
pub struct Trust {
    /// Who may vouch for others.
    pub authorities: Arc<RootCertStore>,
    /// Certificates that are trusted themselves until their time is over, whoever has signed them: as Java has it, and as is usual where
    /// certificates sign themselves.
    pub known: HashSet<CertificateDer<'static>>,
    /// The authorities' lists of certificates that do not count any more. Who has no list has revoked none; one that is over counts on.
    pub revoked: Vec<CertificateRevocationListDer<'static>>,
    /// The SHA-1 sum of the only certificate that counts, if there is but one, in small hexadecimal digits.
    pub fingerprint: Option<String>,
    /// Of servers.
    pub host: HostCheck,
    /// The setting that takes a server whose certificate is for another host, as `key=value`; empty: there is none to be told.
    pub any_host: &'static str,
}

impl From<Arc<RootCertStore>> for Trust {
    /// Trusts those for whom these authorities vouch.
    fn from(authorities: Arc<RootCertStore>) -> Self {
        Self {
            authorities,
            known: HashSet::new(),
            revoked: Vec::new(),
            fingerprint: None,
            host: HostCheck::default(),
            any_host: "",
        }
    }
}

impl Trust {
    /// Trusts a certificate, and those for whom it vouches.
    ///
    /// # Errors
    /// When it cannot vouch for anybody, since it cannot be read.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        Arc::make_mut(&mut self.authorities).add(certificate.clone())?;
        self.known.insert(certificate);
        Ok(())
    }
}

/// Judges clients. `mandatory`: one must have a certificate.
///
/// # Errors
/// When there is no authority, or a list of revoked certificates is malformed.
pub fn clients(
    trust: Trust,
    provider: Arc<CryptoProvider>,
    mandatory: bool,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    let mut usual = WebPkiClientVerifier::builder_with_provider(trust.authorities.clone(), provider.clone());
    if !trust.revoked.is_empty() {
        usual = usual.with_crls(trust.revoked.clone()).allow_unknown_revocation_status();
    }
    if !mandatory {
        usual = usual.allow_unauthenticated();
    }
    Ok(Arc::new(ClientVerifier { usual: usual.build()?, judge: TrustVerifier::new(trust, provider)? }))
}

/// Judges servers.
///
/// # Errors
/// As [`clients`].
pub fn servers(
    trust: Trust,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let mut usual = WebPkiServerVerifier::builder_with_provider(trust.authorities.clone(), provider.clone());
    if !trust.revoked.is_empty() {
        usual = usual.with_crls(trust.revoked.clone()).allow_unknown_revocation_status();
    }
    Ok(Arc::new(ServerVerifier { usual: usual.build()?, judge: TrustVerifier::new(trust, provider)? }))
}

/// Takes any server: the connection is secret, but not who is at its other end.
pub fn any_server(provider: Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier> {
    Arc::new(AcceptAnyServerVerifier(provider))
}

/// The verification logic that client and server certificate verifiers share.
#[derive(Debug)]
struct TrustVerifier {
    trust: Trust,
    revoked: Vec<CertRevocationList<'static>>,
    provider: Arc<CryptoProvider>,
}

impl TrustVerifier {
    fn new(trust: Trust, provider: Arc<CryptoProvider>) -> Result<Self, VerifierBuilderError> {
        let read = |list: &CertificateRevocationListDer| {
            let read = OwnedCertRevocationList::from_der(list.as_ref());
            let malformed = |_| VerifierBuilderError::InvalidCrl(CertRevocationListError::ParseError);
            read.map(CertRevocationList::Owned).map_err(malformed)
        };
        let revoked = trust.revoked.iter().map(read).collect::<Result<_, _>>()?;
        Ok(Self { trust, revoked, provider })
    }

    /// Whether one of the authorities vouches for a certificate of version 1, now and for this use; and for this name, if one is asked for.
    fn vouched(
        &self,
        restated: &ReencodedCertificate,
        intermediates: &[CertificateDer],
        now: UnixTime,
        usage: KeyUsage,
        name: Option<&ServerName>,
    ) -> Result<(), Error> {
        let all = self.provider.signature_verification_algorithms.all;
        let algorithms: Vec<_> =
            all.iter().map(|of| OriginalBytesVerifier { algorithm: *of, restated }).collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            algorithms.iter().map(|algorithm| algorithm as _).collect();
        let certificate = EndEntityCert::try_from(&restated.certificate).map_err(told)?;
        let revoked: Vec<&CertRevocationList> = self.revoked.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&revoked).ok();
        let revocation = revocation.map(|by| by.with_status_policy(UnknownStatusPolicy::Allow).build());
        let authorities = &self.trust.authorities.roots;
        certificate
            .verify_for_usage(&algorithms, authorities, intermediates, now, usage, revocation, None)
            .map_err(told)?;
        name.map_or(Ok(()), |name| certificate.verify_is_valid_for_subject_name(name).map_err(told))
    }

    /// Whether a certificate counts, by what the chain above it has come to.
    fn admit(&self, own: &CertificateDer, above: Result<(), Error>) -> Result<(), Error> {
        if let Some(wanted) = &self.trust.fingerprint {
            let sum = hex::encode(Sha1::digest(own));
            if sum != *wanted {
                return Err(Error::General(format!("the certificate's fingerprint is {sum}, not {wanted}")));
            }
        }
        match above {
            Err(error) if is_of_structure(&error) && self.trust.known.contains(own) => Ok(()),
            above => above,
        }
    }

    /// Whether a server's certificate that counts does so at this host, for which rustls does not find it to be.
    fn admit_at(&self, own: &CertificateDer, host: &ServerName) -> Result<(), Error> {
        let Trust { known, host: check, any_host, .. } = &self.trust;
        if *check == HostCheck::Never || *check == HostCheck::UnlessKnown && known.contains(own) {
            return Ok(());
        }
        let (hosts, host) = (Hosts::of(own), host.to_str());
        if hosts.include(&host) {
            return Ok(());
        }
        let help = if any_host.is_empty() { String::new() } else { format!(" ({any_host} accepts it)") };
        Err(Error::General(format!("the certificate is for {hosts}, not for {host}{help}")))
    }
}

/// Whether this is what is said about a trusted certificate that nobody else has signed. Its dates have been checked then.
fn is_of_structure(error: &Error) -> bool {
    matches!(error, Error::InvalidCertificate(CertificateError::Other(_) | CertificateError::UnknownIssuer))
}

/// Whether only the name is wrong, which is judged after all else.
fn is_of_name(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        )
    )
}

/// An error as rustls has it, from which follows what the other side is told.
fn told(error: webpki::Error) -> Error {
    Error::InvalidCertificate(match error {
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertRevoked => CertificateError::Revoked,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::CertNotValidForName(names) => {
            CertificateError::NotValidForNameContext { expected: names.expected, presented: names.presented }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

#[derive(Debug)]
struct ClientVerifier {
    judge: TrustVerifier,
    usual: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.usual.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer,
        intermediates: &[CertificateDer],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let above = match restate(end_entity, false) {
            None => self.usual.verify_client_cert(end_entity, intermediates, now).map(drop),
            Some(restated) => {
                self.judge.vouched(&restated, intermediates, now, KeyUsage::client_auth(), None)
            }
        };
        self.judge.admit(end_entity, above).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, &readable(certificate), signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, &readable(certificate), signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}

#[derive(Debug)]
struct ServerVerifier {
    judge: TrustVerifier,
    usual: Arc<dyn ServerCertVerifier>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer,
        intermediates: &[CertificateDer],
        name: &ServerName,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let above = match restate(end_entity, true) {
            None => self.usual.verify_server_cert(end_entity, intermediates, name, ocsp, now).map(drop),
            Some(restated) => {
                self.judge.vouched(&restated, intermediates, now, KeyUsage::server_auth(), Some(name))
            }
        };
        let is_for_host = above.is_ok();
        self.judge.admit(end_entity, above.or_else(|e| if is_of_name(&e) { Ok(()) } else { Err(e) }))?;
        if !is_for_host {
            self.judge.admit_at(end_entity, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, &readable(certificate), signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, &readable(certificate), signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}

#[derive(Debug)]
struct AcceptAnyServerVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyServerVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer,
        _: &[CertificateDer],
        _: &ServerName,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, &readable(certificate), signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, &readable(certificate), signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
