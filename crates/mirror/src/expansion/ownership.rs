//! Decides whether a pipeline may write an existing target. Reading a table again deletes all other rows of
//! its target, so a target has one owner.
//!
//! The comments of a table's columns name the mirror that has created them. Kafka, Iceberg and Paimon also
//! record a *claim*, which covers the targets that the user has created, and changes with a takeover.

use super::alteration::StoredColumn;
use super::digest;
use crate::definition::{Definition, SinkKind};
use crate::error::{Error, Result};

/// The table property in which Iceberg and Paimon store a claim.
pub(crate) const OWNER_PROPERTY: &str = "streamkeeper.mirror.owner";

/// The id with which a new pipeline marks its targets.
pub(crate) fn owner_id(definition: &Definition) -> String {
    let source = ["hostname", "port", "database-name"].map(|option| definition.source.option(option));
    digest(&(&definition.name, source))
}

/// The claim on an existing target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The id of the mirror that has claimed the target.
    By(String),
    /// No mirror has claimed the target, and it is not known to have rows.
    Vacant,
    /// No mirror has claimed the target, but it has rows.
    Occupied,
}

/// A pipeline that is about to write an existing target.
pub(crate) struct Claimant<'a> {
    pub(crate) owner: &'a str,
    pub(crate) sink: SinkKind,
    /// Whether the previous version of its job has the target.
    pub(crate) has_written: bool,
    /// Whether the user has passed `--resnapshot`.
    pub(crate) takes_over: bool,
}

impl Claimant<'_> {
    /// Rejects a foreign target. Returns whether a mirror may have left rows in it.
    pub(crate) fn check(&self, claim: &Claim, columns: &[StoredColumn]) -> Result<bool> {
        let (owner, is_admitted) = match claim {
            Claim::By(owner) => (Some(owner.as_str()), self.takes_over),
            // Comments outlast a takeover, so they do not count against a pipeline that has written the target.
            _ => (columns.iter().find_map(StoredColumn::owner), self.takes_over || self.has_written),
        };
        let conflict = match owner {
            _ if is_admitted => None,
            Some(owner) if owner != self.owner => {
                Some("a mirror with another name or source owns it, and each would delete the other's rows")
            }
            None if *claim == Claim::Occupied => {
                Some("it has the rows of another writer, which the mirror would overwrite and delete")
            }
            _ => None,
        };
        let Some(conflict) = conflict else { return Ok(owner.is_some()) };

        let remedy = match self.sink {
            SinkKind::Kafka => {
                "Choose other topics with kafka://HOST:PORT?topic.prefix=NAME or the sink's `topic.prefix`"
            }
            _ => "Choose another target",
        };
        Err(Error::invalid(format!("{conflict}. {remedy}, or take it over with --resnapshot")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_target_is_written_only_after_a_takeover() {
        let by = |owner: &str| Claim::By(owner.to_owned());
        // Whether a new pipeline and one that has written the target are admitted.
        for (claim, comment, expected) in [
            (Claim::Vacant, "", [true, true]),
            (Claim::Vacant, "Mirrored as INT by other", [false, true]),
            (Claim::Occupied, "", [false, true]),
            (Claim::Occupied, "Mirrored as INT by own", [true, true]),
            (by("own"), "Mirrored as INT by other", [true, true]),
            (by("other"), "Mirrored as INT by own", [false, false]),
        ] {
            let columns = [StoredColumn { name: "id".to_owned(), comment: comment.to_owned(), is_key: true }];
            let is_admitted = |has_written, takes_over| {
                let claimant = Claimant { owner: "own", sink: SinkKind::Iceberg, has_written, takes_over };
                claimant.check(&claim, &columns).is_ok()
            };
            assert_eq!(
                [is_admitted(false, false), is_admitted(true, false)],
                expected,
                "{claim:?} {comment}"
            );
            assert!(is_admitted(false, true) && is_admitted(true, true));
        }
    }
}
