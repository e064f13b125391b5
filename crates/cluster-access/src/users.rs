//! The users file: one `NAME:ROLE:PASSWORD` line per user. `PASSWORD` is a password hash, or `certificate`
//! for a user who authenticates with a client certificate of that name. Empty lines and lines that start with
//! `#` are ignored.
//!
//! Invariant: errors never quote a line, because it may contain a plaintext password.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::password::PasswordHash;
use super::role::Role;

/// Maximum number of users in the file.
const MAX_USERS: usize = 10_000;

/// The value of the password field for a user who authenticates with a client certificate.
const CERTIFICATE: &str = "certificate";

/// How a user authenticates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserCredential {
    /// A password with this hash.
    Password(PasswordHash),
    /// A client certificate whose subject is the user name, in RFC 2253 form: `CN=prometheus,O=Example`.
    Certificate,
}

/// All users, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users(BTreeMap<String, (Role, UserCredential)>);

impl Users {
    /// Adds a user, or replaces the user of this name.
    ///
    /// # Errors
    /// When the name is invalid, or there are too many users.
    pub fn set(&mut self, name: &str, role: Role, credential: UserCredential) -> Result<(), String> {
        if name.trim() != name || name.is_empty() || name.starts_with('#') || name.contains(char::is_control)
        {
            return Err("a user name must not be empty, start with # or have leading or trailing whitespace"
                .to_owned());
        }
        if credential != UserCredential::Certificate && name.contains(':') {
            return Err("the name of a user with a password must not contain a colon".to_owned());
        }
        if self.0.len() >= MAX_USERS && !self.0.contains_key(name) {
            return Err(format!("there are more than {MAX_USERS} users; use an OpenID provider instead"));
        }

        self.0.insert(name.to_owned(), (role, credential));
        Ok(())
    }

    /// Removes a user. Returns whether the user existed.
    pub fn remove(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some()
    }

    /// Each user's name, role and credential.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Role, &UserCredential)> {
        self.0.iter().map(|(name, (role, credential))| (name.as_str(), *role, credential))
    }

    /// The role and password hash of a user who authenticates by password.
    pub(super) fn password_user(&self, name: &str) -> Option<(Role, &PasswordHash)> {
        match self.0.get(name)? {
            (role, UserCredential::Password(hash)) => Some((*role, hash)),
            (_, UserCredential::Certificate) => None,
        }
    }

    /// The role of the user with this certificate subject.
    pub(super) fn certificate_role(&self, subject: &str) -> Option<Role> {
        self.0
            .get(subject)
            .filter(|(_, credential)| *credential == UserCredential::Certificate)
            .map(|(role, _)| *role)
    }
}

impl fmt::Display for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|(name, role, credential)| match credential {
            UserCredential::Password(hash) => writeln!(f, "{name}:{role}:{hash}"),
            UserCredential::Certificate => writeln!(f, "{name}:{role}:{CERTIFICATE}"),
        })
    }
}

impl FromStr for Users {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut users = Self::default();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let line_error = |problem: String| format!("line {}: {problem}", index + 1);
            // Split from the right, because certificate subjects may contain colons.
            let mut parts = line.rsplitn(3, ':');
            let (Some(credential), Some(role), Some(name)) = (parts.next(), parts.next(), parts.next())
            else {
                return Err(line_error(
                    "expected NAME:ROLE:PASSWORD; create the line with `streamkeeper user add`".into(),
                ));
            };

            let credential = match credential {
                CERTIFICATE => UserCredential::Certificate,
                hash => UserCredential::Password(hash.parse().map_err(line_error)?),
            };
            if users.0.contains_key(name) {
                return Err(line_error("duplicate user".into()));
            }
            users.set(name, role.parse().map_err(line_error)?, credential).map_err(line_error)?;
        }
        Ok(users)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED_HASH: &str = "$pbkdf2-sha256$1000$c2FsdCtzYWx0$SoqmdMTLvsmM9wUU9DXdbzV85NZuqE3dykxvpqL6bpQ";

    #[test]
    fn users_file_round_trips_and_invalid_names_are_rejected() {
        let text = format!("# ours\n\nbob:see:{STORED_HASH}\nCN=a\\:b,O=c:Operate:certificate\n");
        let mut users: Users = text.parse().expect("well formed");
        assert_eq!(users.password_user("bob").map(|(role, _)| role), Some(Role::See));
        assert_eq!(users.certificate_role("CN=a\\:b,O=c"), Some(Role::Operate));
        assert!(users.certificate_role("bob").is_none() && users.password_user("CN=a\\:b,O=c").is_none());
        assert_eq!(users.to_string(), format!("CN=a\\:b,O=c:operate:certificate\nbob:see:{STORED_HASH}\n"));
        assert!(users.remove("bob") && !users.remove("bob"));
        for name in ["", " a", "#a", "a:b", "a\nb"] {
            assert!(
                users
                    .set(name, Role::See, UserCredential::Password(STORED_HASH.parse().expect("kept")))
                    .is_err(),
                "{name}"
            );
        }
    }

    #[test]
    fn parse_error_does_not_quote_the_line() {
        for (text, wanted) in [
            ("\nbob:hunter2", "line 2: expected NAME:ROLE:PASSWORD"),
            ("bob:see:hunter2", "line 1: expected a password hash"),
            ("bob:hunter2:certificate", "line 1: unknown role"),
            ("a:see:certificate\na:see:certificate", "line 2: duplicate user"),
        ] {
            let error = text.parse::<Users>().expect_err("refused");
            assert!(error.starts_with(wanted) && !error.contains("hunter2"), "{error}");
        }
    }
}
