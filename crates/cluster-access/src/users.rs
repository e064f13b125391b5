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
    /// When the name is invalid.
    pub fn set(&mut self, name: &str, role: Role, proof: UserCredential) -> Result<(), String> {
        if name.trim() != name || name.is_empty() || name.starts_with('#') || name.contains(char::is_control)
        {
            return Err("a user name must not be empty, start with # or have leading or trailing whitespace"
                .to_owned());
        }
        if proof != UserCredential::Certificate && name.contains(':') {
            return Err("the name of a user with a password must not contain a colon".to_owned());
        }
        self.0.insert(name.to_owned(), (role, proof));
        match self.0.len() > MAX_USERS {
            true => Err(format!("there are more than {MAX_USERS} users; use an OpenID provider instead")),
            false => Ok(()),
        }
    }

    /// Removes a user. Returns whether the user existed.
    pub fn remove(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some()
    }

    /// Each user's name, role and credential.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Role, &UserCredential)> {
        self.0.iter().map(|(name, (role, proof))| (name.as_str(), *role, proof))
    }

    /// The role and password hash of a user who authenticates by password.
    pub(super) fn of_password(&self, name: &str) -> Option<(Role, &PasswordHash)> {
        match self.0.get(name)? {
            (role, UserCredential::Password(hashed)) => Some((*role, hashed)),
            (_, UserCredential::Certificate) => None,
        }
    }

    /// The role of the user with this certificate subject.
    pub(super) fn of_certificate(&self, subject: &str) -> Option<Role> {
        self.0.get(subject).filter(|(_, proof)| *proof == UserCredential::Certificate).map(|(role, _)| *role)
    }
}

impl fmt::Display for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|(name, role, proof)| match proof {
            UserCredential::Password(hashed) => writeln!(f, "{name}:{role}:{hashed}"),
            UserCredential::Certificate => writeln!(f, "{name}:{role}:{CERTIFICATE}"),
        })
    }
}

impl FromStr for Users {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut users = Self::default();
        for (at, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let wrong = |problem: String| format!("line {}: {problem}", at + 1);
            // Certificate subjects may contain colons.
            let mut parts = line.rsplitn(3, ':');
            let (Some(proof), Some(role), Some(name)) = (parts.next(), parts.next(), parts.next()) else {
                return Err(wrong(
                    "expected NAME:ROLE:PASSWORD; create the line with `streamkeeper user add`".into(),
                ));
            };
            let proof = match proof {
                CERTIFICATE => UserCredential::Certificate,
                hashed => UserCredential::Password(hashed.parse().map_err(wrong)?),
            };
            if users.0.contains_key(name) {
                return Err(wrong("duplicate user".into()));
            }
            users.set(name, role.parse().map_err(wrong)?, proof).map_err(wrong)?;
        }
        Ok(users)
    }
}

#[deprecated(note = "renamed to `UserCredential`")]
#[doc(hidden)]
pub use self::UserCredential as Proof;

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: &str = "$pbkdf2-sha256$1000$c2FsdCtzYWx0$SoqmdMTLvsmM9wUU9DXdbzV85NZuqE3dykxvpqL6bpQ";

    #[test]
    fn users_are_read_and_written() {
        let text = format!("# ours\n\nbob:see:{KEPT}\nCN=a\\:b,O=c:Operate:certificate\n");
        let mut users: Users = text.parse().expect("well formed");
        assert_eq!(users.of_password("bob").map(|(role, _)| role), Some(Role::See));
        assert_eq!(users.of_certificate("CN=a\\:b,O=c"), Some(Role::Operate));
        assert!(users.of_certificate("bob").is_none() && users.of_password("CN=a\\:b,O=c").is_none());
        assert_eq!(users.to_string(), format!("CN=a\\:b,O=c:operate:certificate\nbob:see:{KEPT}\n"));
        assert!(users.remove("bob") && !users.remove("bob"));
        for name in ["", " a", "#a", "a:b", "a\nb"] {
            assert!(
                users.set(name, Role::See, UserCredential::Password(KEPT.parse().expect("kept"))).is_err(),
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
            let told = text.parse::<Users>().expect_err("refused");
            assert!(told.starts_with(wanted) && !told.contains("hunter2"), "{told}");
        }
    }
}
