//! The scope that identifies a configuration document: the cluster, a job, a shared document, or alerts.
//!
//! Invariant: the name under which a job addresses a document ([`Scope::of_job`]) identifies exactly one
//! scope, so no shared document can be named `job` or `cluster`.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, Result};
use crate::name::check_name;

/// Identifies a configuration document.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// `cluster`: the cluster-wide document.
    Cluster,
    /// `job/<name>`: the document of the job with this name.
    Job(String),
    /// `shared/<doc>`: a document that any job can read.
    Shared(String),
    /// `alerts`: the alert rules and their receivers. No job reads it.
    Alerts,
}

impl Scope {
    /// Parses `cluster`, `alerts`, `job/<name>`, or a shared document's `shared/<doc>` or `<doc>`.
    ///
    /// # Errors
    /// [`Error::InvalidName`] for anything else.
    pub fn parse(text: &str) -> Result<Self> {
        let fail = |reason: String| Error::InvalidName { what: "scope".into(), name: text.into(), reason };
        let scope = match text.split_once('/') {
            None if text == "cluster" => return Ok(Self::Cluster),
            None if text == "alerts" => return Ok(Self::Alerts),
            Some(("job", name)) => Self::Job(name.into()),
            Some(("shared", name)) => Self::Shared(name.into()),
            None if !["job", "shared"].contains(&text) => Self::Shared(text.into()),
            _ => return Err(fail("expected <doc>, shared/<doc>, job/<name>, cluster or alerts".into())),
        };

        if let Self::Job(name) | Self::Shared(name) = &scope {
            check_name(name).map_err(fail)?;
        }
        if let Self::Shared(name) = &scope
            && (name == "job" || name == "cluster")
        {
            return Err(fail(format!(
                "a shared document cannot be named `{name}`: the name is reserved for a job's own documents"
            )));
        }
        Ok(scope)
    }

    /// Resolves the document name `doc` for a job. `job` is the job's own document, and `cluster` is the
    /// cluster's. Any other name, with or without `shared/`, is a shared document.
    ///
    /// # Errors
    /// [`Error::InvalidName`] when no document can have that name.
    pub fn of_job(job: &str, doc: &str) -> Result<Self> {
        match doc {
            "cluster" => Ok(Self::Cluster),
            "job" => Self::parse(&format!("job/{job}")),
            shared if shared.starts_with("shared/") => Self::parse(shared),
            shared => Self::parse(&format!("shared/{shared}")),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Alerts => f.write_str("alerts"),
            Self::Job(name) => write!(f, "job/{name}"),
            Self::Shared(name) => write!(f, "shared/{name}"),
        }
    }
}

impl FromStr for Scope {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_round_trips_through_text() {
        for text in ["cluster", "alerts", "job/a job: with spaces", "shared/rules.v2"] {
            assert_eq!(Scope::parse(text).expect("valid").to_string(), text);
        }
        for text in ["", "jobs/a", "shared", "shared/", "shared/a/b", "shared/..", "shared/job", "cluster/x"]
        {
            assert!(Scope::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn short_document_names_resolve_to_scopes_within_a_job() {
        let resolve = |doc| Scope::of_job("etl", doc).expect("valid").to_string();
        assert_eq!(
            (resolve("rules"), resolve("job"), resolve("cluster")),
            ("shared/rules".into(), "job/etl".into(), "cluster".into())
        );
        assert!(Scope::of_job("etl", "a/b").is_err());
    }

    #[test]
    fn shared_prefix_is_optional() {
        for name in ["rules", "shared/rules"] {
            let expected = Some(Scope::Shared("rules".into()));
            assert_eq!(
                (Scope::parse(name).ok(), Scope::of_job("etl", name).ok()),
                (expected.clone(), expected)
            );
        }
    }
}
