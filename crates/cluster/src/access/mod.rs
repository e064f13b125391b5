//! Who may use the REST API, and as what.
//!
//! - `role`: what somebody may do; `users`: the file that says so (pure); `password`: what it holds of passwords (pure)
//! - `login`: passwords that are checked, one at a time, and `turns`: whose is next (pure); `tokens`: those that an OpenID provider has signed, with its `keys`
//! - [`audit`]: who did what

pub mod audit;
mod keys;
mod login;
pub mod password;
mod role;
mod tokens;
mod turns;
pub mod users;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use streamkeeper_tls::renewed::Renewed;
use streamkeeper_tls::subject::subject_name;

use self::login::Logins;
use self::password::Hashed;
pub use self::role::Role;
pub use self::tokens::TokenSettings;
use self::tokens::Tokens;
use self::users::Users;

/// Somebody whom this is certain of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// As the file of users or the token calls him.
    pub name: String,
    /// What he may do.
    pub role: Role,
}

/// Why somebody is not let in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// He has not said who he is.
    Unknown,
    /// What he says is not so, or not any more.
    Wrong(String),
    /// Too many want to know whether their password is right.
    Busy,
}

/// Where it stands who may use the REST API.
#[derive(Debug, Clone, Default)]
pub struct AccessSettings {
    /// `security.rest.users`.
    pub users: Option<PathBuf>,
    /// `security.rest.oidc.*`.
    pub tokens: Option<TokenSettings>,
}

/// Judges who asks. What it is made of is read again when it changes.
#[derive(Debug)]
pub struct Access {
    users: Option<Renewed<Arc<Users>>>,
    logins: Logins,
    tokens: Option<Tokens>,
}

impl Access {
    /// Reads who may. `None`: nobody has to log in.
    ///
    /// # Errors
    /// When a file cannot be read, or is malformed.
    pub fn new(settings: AccessSettings) -> Result<Option<Self>, String> {
        if settings.users.is_none() && settings.tokens.is_none() {
            return Ok(None);
        }
        let users = settings.users.map(|path| {
            let read = {
                let path = path.clone();
                move || read(&path)
            };
            Renewed::new(format!("users of the REST API ({})", path.display()), vec![path], read)
        });
        Ok(Some(Self {
            users: users.transpose()?,
            logins: Logins::default(),
            tokens: settings.tokens.map(Tokens::new).transpose()?,
        }))
    }

    /// Who sends these credentials from this address: the header `Authorization`, and the certificate that TLS has verified.
    ///
    /// # Errors
    /// When he is not to be let in.
    pub async fn judge(
        &self,
        authorization: Option<&str>,
        certificate: Option<&CertificateDer<'_>>,
        client: IpAddr,
    ) -> Result<User, Refusal> {
        let users = self.users.as_ref().map(Renewed::current);
        let Some(authorization) = authorization else {
            let subject = certificate.and_then(|certificate| subject_name(certificate));
            let Some(subject) = subject else { return Err(Refusal::Unknown) };
            let role = users.as_ref().and_then(|users| users.of_certificate(&subject));
            // A browser that has shown a certificate for something else can still log in.
            return role.map(|role| User { name: subject, role }).ok_or(Refusal::Unknown);
        };
        let (scheme, proof) = authorization.split_once(' ').unwrap_or((authorization, ""));
        match (scheme.to_ascii_lowercase().as_str(), users, &self.tokens) {
            ("basic", Some(users), _) => self.logins.judge(&users, proof.trim(), client).await,
            ("bearer", _, Some(tokens)) => tokens.judge(proof.trim()).await.map_err(Refusal::Wrong),
            ("basic", None, _) => {
                Err(Refusal::Wrong("This cluster has no users with passwords: send a token.".into()))
            }
            ("bearer", ..) => {
                Err(Refusal::Wrong("This cluster takes no tokens: send a user's name and password.".into()))
            }
            _ => Err(Refusal::Wrong("Authorization must be Basic or Bearer.".into())),
        }
    }

    /// What a protocol checks a user's password by. One whom there is not cannot be told from others by it.
    pub fn password(&self, name: &str) -> Hashed {
        let users = self.users.as_ref().map(Renewed::current);
        let known = users.as_ref().and_then(|users| users.of_password(name));
        known.map_or_else(|| Hashed::of_unknown(name), |(_, hashed)| hashed.clone())
    }

    /// The user whom a certificate proves that TLS has verified.
    pub fn holder(&self, certificate: &CertificateDer<'_>) -> Option<String> {
        let users = self.users.as_ref()?.current();
        subject_name(certificate).filter(|subject| users.of_certificate(subject).is_some())
    }

    /// What somebody who has proven who he is may do now; `None`: he is no user any more.
    pub fn role(&self, name: &str) -> Option<Role> {
        let users = self.users.as_ref()?.current();
        users.of_password(name).map(|(role, _)| role).or_else(|| users.of_certificate(name))
    }

    /// Whether tokens are taken.
    pub fn takes_tokens(&self) -> bool {
        self.tokens.is_some()
    }
}

fn read(path: &Path) -> Result<Arc<Users>, String> {
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|error| format!("security.rest.users {}: {error}", path.display()))?;
    text.parse().map(Arc::new).map_err(|problem| format!("security.rest.users {}: {problem}", path.display()))
}
