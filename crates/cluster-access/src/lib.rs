//! Authentication and role-based access control for the REST API.
//!
//! - `role`: roles; `users`: the users file; `password`: password hashes. None of them performs I/O
//! - `login`: password verification, throttled by `login_throttle`; `tokens`: JWTs signed by an OpenID
//!   provider, verified with `jwks`
//! - [`audit`]: the audit log

pub mod audit;
mod jwks;
mod login;
mod login_throttle;
pub mod password;
mod role;
mod tokens;
pub mod users;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use streamkeeper_tls::reload::Reloadable;
use streamkeeper_tls::subject::subject_name;

use self::login::PasswordVerifier;
use self::password::PasswordHash;
pub use self::role::Role;
pub use self::tokens::TokenSettings;
use self::tokens::TokenValidator;
use self::users::{UserCredential, Users};

/// An authenticated user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The name from the users file or the token.
    pub name: String,
    /// The user's role.
    pub role: Role,
}

/// Why a client could not be authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthenticationError {
    /// The client presented no known identity.
    Unknown,
    /// The credentials are invalid or expired.
    Wrong(String),
    /// Too many password verifications are queued.
    Busy,
}

/// The sources of the REST API's users: a users file, an OpenID provider, or both.
#[derive(Debug, Clone, Default)]
pub struct AccessSettings {
    /// The path of the users file (`security.rest.users`).
    pub users: Option<PathBuf>,
    /// The OpenID provider whose tokens are accepted (`security.rest.oidc.*`).
    pub tokens: Option<TokenSettings>,
}

/// Authenticates clients. Its files are reloaded when they change.
#[derive(Debug)]
pub struct Authenticator {
    users: Option<Reloadable<Arc<Users>>>,
    password_verifier: PasswordVerifier,
    tokens: Option<TokenValidator>,
}

impl Authenticator {
    /// Loads the configured users and OIDC settings. Returns `None` if authentication is disabled.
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
                move || read_users(&path)
            };
            Reloadable::new(format!("REST API users ({})", path.display()), vec![path], read)
        });

        Ok(Some(Self {
            users: users.transpose()?,
            password_verifier: PasswordVerifier::default(),
            tokens: settings.tokens.map(TokenValidator::new).transpose()?,
        }))
    }

    /// Admits one administrator, whose credentials are `user:password`.
    ///
    /// # Errors
    /// When the name is invalid, or the password cannot be hashed.
    pub fn for_administrator(login: &str) -> Result<Self, String> {
        let (name, password) = login.split_once(':').ok_or("expected user:password")?;
        let mut users = Users::default();
        users.set(name, Role::Administer, UserCredential::Password(PasswordHash::new(password)?))?;
        let users = Arc::new(users);
        let users = Reloadable::new("the REST API's administrator", Vec::new(), move || {
            Ok::<_, String>(users.clone())
        })?;
        Ok(Self { users: Some(users), password_verifier: PasswordVerifier::default(), tokens: None })
    }

    /// Authenticates a client by its `Authorization` header, or by the certificate that TLS has verified.
    ///
    /// # Errors
    /// When authentication fails.
    pub async fn judge(
        &self,
        authorization: Option<&str>,
        certificate: Option<&CertificateDer<'_>>,
        client: IpAddr,
    ) -> Result<User, AuthenticationError> {
        let users = self.users.as_ref().map(Reloadable::current);
        let Some(authorization) = authorization else {
            let subject = certificate.and_then(|certificate| subject_name(certificate));
            let Some(subject) = subject else { return Err(AuthenticationError::Unknown) };
            let role = users.as_ref().and_then(|users| users.certificate_role(&subject));
            // Treat a certificate of no known user as no credentials, so that the browser can still try a
            // password or token.
            return role.map(|role| User { name: subject, role }).ok_or(AuthenticationError::Unknown);
        };

        let (scheme, credentials) = authorization.split_once(' ').unwrap_or((authorization, ""));
        match (scheme.to_ascii_lowercase().as_str(), users, &self.tokens) {
            ("basic", Some(users), _) => {
                self.password_verifier.authenticate(&users, credentials.trim(), client).await
            }
            ("bearer", _, Some(tokens)) => {
                tokens.validate(credentials.trim()).await.map_err(AuthenticationError::Wrong)
            }
            ("basic", None, _) => Err(AuthenticationError::Wrong(
                "This cluster does not use password authentication: send a token.".into(),
            )),
            ("bearer", ..) => Err(AuthenticationError::Wrong(
                "This cluster does not accept tokens: send a user name and password.".into(),
            )),
            _ => Err(AuthenticationError::Wrong(
                "The Authorization header must use the Basic or Bearer scheme.".into(),
            )),
        }
    }

    /// A user's password hash. An unknown user gets a dummy hash, which prevents user enumeration.
    pub fn password(&self, name: &str) -> PasswordHash {
        let users = self.users.as_ref().map(Reloadable::current);
        let user = users.as_ref().and_then(|users| users.password_user(name));
        user.map_or_else(|| PasswordHash::dummy_for_name(name), |(_, hash)| hash.clone())
    }

    /// Returns the user that a verified client certificate identifies.
    pub fn holder(&self, certificate: &CertificateDer<'_>) -> Option<String> {
        let users = self.users.as_ref()?.current();
        subject_name(certificate).filter(|subject| users.certificate_role(subject).is_some())
    }

    /// The current role of an authenticated user, or `None` if the user was removed.
    pub fn role(&self, name: &str) -> Option<Role> {
        let users = self.users.as_ref()?.current();
        users.password_user(name).map(|(role, _)| role).or_else(|| users.certificate_role(name))
    }

    /// Whether bearer tokens are accepted.
    pub fn takes_tokens(&self) -> bool {
        self.tokens.is_some()
    }
}

fn read_users(path: &Path) -> Result<Arc<Users>, String> {
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|error| format!("security.rest.users {}: {error}", path.display()))?;
    text.parse().map(Arc::new).map_err(|problem| format!("security.rest.users {}: {problem}", path.display()))
}
