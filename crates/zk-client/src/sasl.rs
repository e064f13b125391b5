//! SASL DIGEST-MD5 (RFC 2831) as Java implements it: authentication only (`qop=auth`), with one [`Service`]
//! for clients and another for the servers of an ensemble.
//!
//! There are two round trips. The client sends an empty token and gets a challenge. It responds with a hash
//! of its password, and gets back a hash that proves that the server knows the password too.

use std::collections::BTreeMap;

use md5::{Digest, Md5};
use streamkeeper_tls::Secret;

/// The realm, which is the name of the server as well.
pub(crate) const REALM: &str = "zk-sasl-md5";
/// The `digest-uri` that clients request: the service and the server name.
pub(crate) const DIGEST_URI: &str = "zookeeper/zk-sasl-md5";

/// The realm and `digest-uri` of a service that a peer authenticates to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Service {
    /// The realm, which is the name of the server as well.
    pub realm: &'static str,
    /// The `digest-uri`, in the form `service/server-name`.
    pub uri: &'static str,
}

impl Service {
    /// The service for client connections.
    pub const CLIENTS: Service = Service { realm: REALM, uri: DIGEST_URI };
    /// The service for connections between ensemble members.
    pub const QUORUM: Service =
        Service { realm: "zk-quorum-sasl-md5", uri: "zookeeper-quorum/zk-quorum-sasl-md5" };
}

/// Why the authentication of a client or a server failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SaslError {
    /// A token arrived after the exchange ended, or before the client had responded to a challenge.
    #[error("unexpected SASL token: each connection has one exchange, with two tokens in each direction")]
    OutOfTurn,
    /// The token cannot be read.
    #[error("malformed SASL token: {0}")]
    Malformed(&'static str),
    /// A required directive is missing from the token.
    #[error("a SASL token has no `{0}`")]
    Missing(&'static str),
    /// A directive has an unexpected value.
    #[error("a SASL token has {key}=`{value}`, which was not offered")]
    Mismatch {
        /// The directive's name.
        key: &'static str,
        /// The directive's value.
        value: String,
    },
    /// There is no such user, or the password is wrong.
    #[error("the SASL user `{0}` is unknown, or the password is wrong")]
    Refused(String),
}

/// The server's response in a SASL exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SaslResponse {
    /// The token for the client.
    pub token: Vec<u8>,
    /// The user name, once the client is authenticated.
    pub user: Option<String>,
}

/// The server's side of one exchange.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SaslServer {
    /// No token has arrived yet.
    #[default]
    New,
    /// The server has sent a challenge with this nonce.
    Challenged(String),
    /// The exchange has succeeded or failed. It cannot be retried.
    Done,
}

impl SaslServer {
    /// Handles a client's token. `nonce` is called for the first token, and must return a fresh,
    /// unpredictable value.
    pub fn step(
        &mut self,
        token: &[u8],
        users: &BTreeMap<String, Secret>,
        nonce: impl FnOnce() -> String,
    ) -> Result<SaslResponse, SaslError> {
        self.step_for(Service::CLIENTS, token, users, nonce)
    }

    /// Like [`SaslServer::step`], for the given service.
    pub fn step_for(
        &mut self,
        service: Service,
        token: &[u8],
        users: &BTreeMap<String, Secret>,
        nonce: impl FnOnce() -> String,
    ) -> Result<SaslResponse, SaslError> {
        match std::mem::replace(self, SaslServer::Done) {
            // The client's initial token is ignored, as in Java.
            SaslServer::New => {
                let nonce = nonce();
                let challenge =
                    format!("realm=\"{}\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess", service.realm);
                *self = SaslServer::Challenged(nonce);
                Ok(SaslResponse { token: challenge.into_bytes(), user: None })
            }
            SaslServer::Challenged(nonce) => verify(service, token, users, &nonce),
            SaslServer::Done => Err(SaslError::OutOfTurn),
        }
    }
}

/// Checks a client's response to the challenge with this nonce.
fn verify(
    service: Service,
    token: &[u8],
    users: &BTreeMap<String, Secret>,
    nonce: &str,
) -> Result<SaslResponse, SaslError> {
    let directives = Directives::parse(token)?;
    if let Some(charset) = directives.get("charset")
        && charset != b"utf-8"
    {
        return Err(directives.mismatch("charset"));
    }
    let utf8 = directives.get("charset").is_some();
    let user = decode(directives.require("username")?, utf8);

    for (key, wanted) in [("realm", service.realm), ("nonce", nonce), ("nc", "00000001")] {
        if directives.require(key)? != wanted.as_bytes() {
            return Err(directives.mismatch(key));
        }
    }
    if directives.get("qop").is_some_and(|qop| qop != b"auth") {
        return Err(directives.mismatch("qop"));
    }
    let uri = directives.require("digest-uri")?;
    if !uri.eq_ignore_ascii_case(service.uri.as_bytes()) {
        return Err(directives.mismatch("digest-uri"));
    }
    let response = directives.require("response")?;

    // Compute the hash for an unknown user too, so that the timing does not reveal whether the user exists.
    let (is_known_user, password) =
        users.get(&user).map_or((false, ""), |password| (true, password.0.as_str()));
    let inputs = DigestInputs {
        user: &user,
        realm: service.realm,
        password,
        nonce: nonce.as_bytes(),
        cnonce: directives.require("cnonce")?,
        authzid: directives.get("authzid"),
        uri,
        utf8,
    };

    if !equal(inputs.response("AUTHENTICATE").as_bytes(), response) || !is_known_user {
        return Err(SaslError::Refused(user));
    }
    Ok(SaslResponse { token: format!("rspauth={}", inputs.response("")).into_bytes(), user: Some(user) })
}

/// The client's side of an exchange, used by the shell and by a server that connects to another server.
#[derive(Debug, Clone)]
pub struct SaslClient {
    service: Service,
    user: String,
    password: Secret,
    expected_rspauth: Option<String>,
}

impl SaslClient {
    /// Creates a client that authenticates as `user`. Its first token is empty.
    pub fn new(user: &str, password: &str) -> Self {
        SaslClient::of(Service::CLIENTS, user, password)
    }

    /// Like [`SaslClient::new`], for the given service.
    pub fn of(service: Service, user: &str, password: &str) -> Self {
        SaslClient {
            service,
            user: user.to_owned(),
            password: Secret(password.to_owned()),
            expected_rspauth: None,
        }
    }

    /// Computes the response to the server's challenge. `cnonce` must be unpredictable.
    pub fn respond(&mut self, challenge: &[u8], cnonce: &str) -> Result<Vec<u8>, SaslError> {
        let directives = Directives::parse(challenge)?;
        let nonce = directives.require("nonce")?;
        let utf8 = directives.get("charset").is_some();
        let realm = directives.get("realm").map_or_else(String::new, |realm| decode(realm, utf8));

        let inputs = DigestInputs {
            user: &self.user,
            realm: &realm,
            password: &self.password.0,
            nonce,
            cnonce: cnonce.as_bytes(),
            authzid: None,
            uri: self.service.uri.as_bytes(),
            utf8,
        };
        self.expected_rspauth = Some(inputs.response(""));
        let response = inputs.response("AUTHENTICATE");

        let charset = if utf8 { "charset=utf-8," } else { "" };
        let token = format!(
            "{charset}username=\"{}\",realm=\"{}\",nonce=\"{}\",nc=00000001,cnonce=\"{}\",\
             digest-uri=\"{}\",maxbuf=65536,response={response},qop=auth",
            escape_quotes(&self.user),
            escape_quotes(&realm),
            escape_quotes(&String::from_utf8_lossy(nonce)),
            escape_quotes(cnonce),
            self.service.uri
        );
        Ok(token.into_bytes())
    }

    /// Verifies the server's last token, which proves that the server knows the password too.
    pub fn finish(&self, token: &[u8]) -> Result<(), SaslError> {
        let directives = Directives::parse(token)?;
        let proof = directives.require("rspauth")?;
        match &self.expected_rspauth {
            Some(expected) if equal(expected.as_bytes(), proof) => Ok(()),
            Some(_) => Err(directives.mismatch("rspauth")),
            None => Err(SaslError::OutOfTurn),
        }
    }
}

/// The inputs that both sides hash.
struct DigestInputs<'a> {
    user: &'a str,
    realm: &'a str,
    password: &'a str,
    nonce: &'a [u8],
    cnonce: &'a [u8],
    authzid: Option<&'a [u8]>,
    uri: &'a [u8],
    utf8: bool,
}

impl DigestInputs<'_> {
    /// Computes the response value of RFC 2831, 2.1.2.1. `method` is `AUTHENTICATE` for the client's hash,
    /// and empty for the server's.
    fn response(&self, method: &str) -> String {
        let encode = |text| encode(text, self.utf8);
        let secret = md5(&[&encode(self.user), b":", &encode(self.realm), b":", &encode(self.password)]);
        let mut a1 = vec![&secret[..], b":", self.nonce, b":", self.cnonce];
        if let Some(authzid) = self.authzid {
            a1.extend([&b":"[..], authzid]);
        }
        let a1 = hex::encode(md5(&a1));
        let a2 = hex::encode(md5(&[method.as_bytes(), b":", self.uri]));
        let parts = [a1.as_bytes(), b":", self.nonce, b":00000001:", self.cnonce, b":auth:", a2.as_bytes()];
        hex::encode(md5(&parts))
    }
}

fn md5(parts: &[&[u8]]) -> [u8; 16] {
    let mut hash = Md5::new();
    for part in parts {
        hash.update(part);
    }
    hash.finalize().into()
}

/// Encodes text for hashing. Uses Latin-1 whenever possible, even if the text arrived as UTF-8.
fn encode(text: &str, utf8: bool) -> Vec<u8> {
    let latin1: Option<Vec<u8>> = text.chars().map(|char| u8::try_from(u32::from(char)).ok()).collect();
    match latin1 {
        Some(latin1) => latin1,
        None if utf8 => text.as_bytes().to_vec(),
        None => text.chars().map(|char| u8::try_from(u32::from(char)).unwrap_or(b'?')).collect(),
    }
}

fn decode(bytes: &[u8], utf8: bool) -> String {
    match utf8 {
        true => String::from_utf8_lossy(bytes).into_owned(),
        false => bytes.iter().map(|byte| char::from(*byte)).collect(),
    }
}

fn escape_quotes(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"")
}

/// Compares in constant time, which does not reveal the position of the first difference.
pub fn equal(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && left.iter().zip(right).fold(0, |bits, (l, r)| bits | (l ^ r)) == 0
}

/// The directives of a token: `key=value,key="value"`.
struct Directives(BTreeMap<String, Vec<u8>>);

impl Directives {
    fn parse(token: &[u8]) -> Result<Directives, SaslError> {
        let is_blank = |byte: u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
        let mut directives = BTreeMap::new();
        let mut bytes = token.iter().copied().peekable();
        loop {
            while bytes.next_if(|byte| is_blank(*byte) || *byte == b',').is_some() {}
            if bytes.peek().is_none() {
                return Ok(Directives(directives));
            }

            let mut key = String::new();
            while let Some(byte) = bytes.next_if(|byte| !matches!(byte, b'=' | b',')) {
                key.push(byte.into());
            }
            if bytes.next() != Some(b'=') {
                return Err(SaslError::Malformed("a directive has no value"));
            }

            while bytes.next_if(|byte| is_blank(*byte)).is_some() {}
            let mut value = Vec::new();
            if bytes.next_if_eq(&b'"').is_some() {
                loop {
                    match bytes.next() {
                        Some(b'"') => break,
                        Some(b'\\') => value.extend(bytes.next()),
                        Some(byte) => value.push(byte),
                        None => return Err(SaslError::Malformed("unterminated quoted string")),
                    }
                }
            } else {
                while let Some(byte) = bytes.next_if(|byte| *byte != b',' && !is_blank(*byte)) {
                    value.push(byte);
                }
                if value.is_empty() {
                    return Err(SaslError::Malformed("a directive has no value"));
                }
            }
            while bytes.next_if(|byte| is_blank(*byte)).is_some() {}
            if bytes.peek().is_some_and(|byte| *byte != b',') {
                return Err(SaslError::Malformed("expected a comma after a value"));
            }

            let key = key.trim().to_ascii_lowercase();
            if directives.insert(key, value).is_some() {
                return Err(SaslError::Malformed("duplicate directive"));
            }
        }
    }

    fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.get(key).map(Vec::as_slice)
    }

    fn require(&self, key: &'static str) -> Result<&[u8], SaslError> {
        self.get(key).ok_or(SaslError::Missing(key))
    }

    fn mismatch(&self, key: &'static str) -> SaslError {
        let value = String::from_utf8_lossy(self.get(key).unwrap_or_default()).into_owned();
        SaslError::Mismatch { key, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn users(list: &[(&str, &str)]) -> BTreeMap<String, Secret> {
        list.iter().map(|(user, password)| ((*user).to_owned(), Secret((*password).to_owned()))).collect()
    }

    #[test]
    fn digests_match_the_example_in_rfc_2831() {
        // The IMAP example from section 4 of the RFC.
        let inputs = DigestInputs {
            user: "chris",
            realm: "elwood.innosoft.com",
            password: "secret",
            nonce: b"OA6MG9tEQGm2hh",
            cnonce: b"OA6MHXh6VqTrRk",
            authzid: None,
            uri: b"imap/elwood.innosoft.com",
            utf8: true,
        };
        assert_eq!(inputs.response("AUTHENTICATE"), "d388dad90d4bbd760a152321f2143af7");
        assert_eq!(inputs.response(""), "ea40f60335c427b5527b84dbabcdfffd");
    }

    #[test]
    fn tokens_match_exchanges_recorded_from_java() {
        // Exchanges recorded between Java 17's `SaslClient` and `SaslServer`, with umlauts in the password.
        for (user, nonce, cnonce, authzid, response, proof) in [
            (
                "bob",
                "PQaJF1+PojZ41HK93UlX4i7vSLKTZMI1DujcItue",
                "Zv4jgy/yIG/hYP0Yr/7Si4Mq4aOkFYhwsr2425LJ",
                "",
                "f9e974f85eba561eba5ac027d1bfe84e",
                "65696336b5269c063a3914c00169bf3a",
            ),
            (
                "böb",
                "D0itxxxu+Ewk5bu80U4Nbi9VC35zq1twBCWmtpHs",
                "gm6Exaf7IKl+yrI/y79SuUJaXZOGcihi0+LVEBWe",
                "",
                "f95189112c8202daefd4a94e0bc7fdd0",
                "0fcfccbe1d95b34b26a894b986433009",
            ),
            (
                "b€b",
                "OVhuHfXeRXu+qdiGlZ8xrM2fQTjt397MRdA1Q11d",
                "3VAZIOFj90+TXt7RMZz3v/H/foDicmj5vvPAPVQH",
                "",
                "23f3d84b0ecc36e155193594d1f2190d",
                "bf862540e1f948e1f7226a4f0ea05819",
            ),
            (
                "bob",
                "tDLS/BRZIWDTjYez0TY/FCDn3u08gttxXmDGBDSM",
                "mlI+kgxz2TjWJ3EsuNPPvMfBwCBaxnxO0rsSmprX",
                ",authzid=\"other\"",
                "9787087d0a735fd9c59c980bc2c27222",
                "090bc9b779e5b085f02f00e75b38a04c",
            ),
        ] {
            let users = users(&[(user, "pässwörd")]);
            let mut server = SaslServer::default();
            let challenge = server.step(b"", &users, || nonce.to_owned()).unwrap();
            assert_eq!(
                String::from_utf8(challenge.token.clone()).unwrap(),
                format!("realm=\"zk-sasl-md5\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess")
            );
            assert_eq!(challenge.user, None);
            let token = format!(
                "charset=utf-8,username=\"{user}\",realm=\"zk-sasl-md5\",nonce=\"{nonce}\",nc=00000001,\
                 cnonce=\"{cnonce}\",digest-uri=\"zookeeper/zk-sasl-md5\",maxbuf=65536,response={response},\
                 qop=auth{authzid}"
            );
            let mut client = SaslClient::new(user, "pässwörd");
            let client_token = client.respond(&challenge.token, cnonce).unwrap();
            if authzid.is_empty() {
                assert_eq!(String::from_utf8(client_token).unwrap(), token);
            }
            let answer = server.step(token.as_bytes(), &users, String::new).unwrap();
            assert_eq!(String::from_utf8(answer.token.clone()).unwrap(), format!("rspauth={proof}"));
            assert_eq!(answer.user.as_deref(), Some(user));
            assert_eq!(client.finish(&answer.token).is_ok(), authzid.is_empty());
            assert_eq!(server.step(b"", &users, String::new), Err(SaslError::OutOfTurn));
        }
    }

    #[test]
    fn invalid_token_is_rejected_and_ends_the_exchange() {
        let users = users(&[("bob", "pw"), ("joe", "")]);
        let mut client = SaslClient::new("bob", "pw");
        let good = client.respond(b"realm=\"zk-sasl-md5\",nonce=\"N\",charset=utf-8", "c").unwrap();
        let good = String::from_utf8(good).unwrap();

        let run = |token: &str| {
            let mut server = SaslServer::default();
            server.step(b"", &users, || "N".to_owned()).unwrap();
            let result = server.step(token.as_bytes(), &users, String::new);
            assert_eq!(server.step(good.as_bytes(), &users, String::new), Err(SaslError::OutOfTurn));
            result.map(|answer| answer.user)
        };

        let bob = Ok(Some("bob".to_owned()));
        assert_eq!(run(&good), bob);
        assert_eq!(run(&good.replace(',', " , ")), bob);
        assert_eq!(run(&format!("{good},foo=bar,")), bob);
        assert_eq!(run(&good.replace(",qop=auth", "")), bob);
        assert_eq!(run(&good.replace("username=\"bob\"", "username=bob")), bob);

        let mismatch = |key, value: &str| Err(SaslError::Mismatch { key, value: value.to_owned() });
        for (from, to, wanted) in [
            ("nonce=\"N\"", "nonce=\"M\"", mismatch("nonce", "M")),
            ("nc=00000001", "nc=00000002", mismatch("nc", "00000002")),
            ("zookeeper/", "http/", mismatch("digest-uri", "http/zk-sasl-md5")),
            ("qop=auth", "qop=auth-int", mismatch("qop", "auth-int")),
            ("charset=utf-8", "charset=x", mismatch("charset", "x")),
            ("realm=\"zk-sasl-md5\",", "", Err(SaslError::Missing("realm"))),
            (",cnonce=\"c\"", "", Err(SaslError::Missing("cnonce"))),
            ("username=\"bob\",", "", Err(SaslError::Missing("username"))),
            ("username=\"bob\"", "username=\"joe\"", Err(SaslError::Refused("joe".to_owned()))),
            ("username=\"bob\"", "username=\"eve\"", Err(SaslError::Refused("eve".to_owned()))),
            ("qop=auth", "qop=auth,nc=1", Err(SaslError::Malformed("duplicate directive"))),
            ("qop=auth", "qop=", Err(SaslError::Malformed("a directive has no value"))),
            ("qop=auth", "x=\"", Err(SaslError::Malformed("unterminated quoted string"))),
        ] {
            assert!(good.contains(from), "{from}");
            assert_eq!(run(&good.replacen(from, to, 1)), wanted, "{to}");
        }

        // An unknown user is rejected even with an empty password.
        let mut unknown_user = SaslClient::new("eve", "");
        let token = unknown_user.respond(b"realm=\"zk-sasl-md5\",nonce=\"N\",charset=utf-8", "c").unwrap();
        assert_eq!(run(&String::from_utf8(token).unwrap()), Err(SaslError::Refused("eve".to_owned())));

        let mut server = SaslServer::default();
        assert_eq!(server.step(b"x", &users, || "N".to_owned()).unwrap().user, None);
        assert_eq!(server.step(good.as_bytes(), &users, String::new).map(|answer| answer.user), bob);
    }
}
