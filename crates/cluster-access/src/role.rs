//! The roles of role-based access control.

use std::fmt;
use std::str::FromStr;

/// A user's role. Each role includes the permissions of the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Query the tables and views on which the user has a grant, through the PostgreSQL port.
    Read,
    /// View jobs, events, logs and settings.
    See,
    /// Run, stop and change jobs, and the tables that they use.
    Operate,
    /// Change the cluster-wide configuration.
    Administer,
}

impl Role {
    /// All roles, from the least to the most privileged.
    pub(crate) const ALL: [Self; 4] = [Self::Read, Self::See, Self::Operate, Self::Administer];

    /// The role's name in the users file and in tokens.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::See => "see",
            Self::Operate => "operate",
            Self::Administer => "administer",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let matching_role = Self::ALL.into_iter().find(|role| role.name().eq_ignore_ascii_case(text.trim()));
        matching_role.ok_or_else(|| "unknown role: it must be read, see, operate or administer".to_owned())
    }
}
