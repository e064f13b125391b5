//! Decides whether a pipeline may write an existing target. Reading a table again deletes all other rows of
//! its target, so a target has one owner.
//!
//! The comments of a table's columns name the mirror that has created them. Kafka, Iceberg and Paimon also
//! record a *claim*, which covers the targets that the user has created, and changes with `--resnapshot`.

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

/// A pipeline that is about to write an existing target.
pub(crate) struct Claimant<'a> {
    pub(crate) owner: &'a str,
    pub(crate) definition: &'a Definition,
    /// Whether an earlier version of its job has written the target.
    pub(crate) has_written: bool,
    /// Whether the user has passed `--resnapshot`.
    pub(crate) claims_targets: bool,
}

impl Claimant<'_> {
    /// Rejects a foreign target. Returns whether the target already names this pipeline as its owner.
    pub(crate) fn check(
        &self,
        claimed_by: Option<&str>,
        columns: &[StoredColumn],
        has_rows: impl FnOnce() -> Result<bool>,
    ) -> Result<bool> {
        let owner = claimed_by.or_else(|| columns.iter().find_map(StoredColumn::owner));
        if owner == Some(self.owner) {
            return Ok(true);
        }
        // Comments outlast a change of owner, so only a claim counts against a pipeline that has written the
        // target.
        if self.claims_targets || (self.has_written && claimed_by.is_none()) {
            return Ok(false);
        }

        // A pipeline without snapshots continues an earlier copy, and never replaces its rows.
        let conflict = if owner.is_some() {
            "a mirror with another name or source owns it, and each would delete the other's rows"
        } else if self.definition.source.takes_snapshot() && has_rows()? {
            "it already has rows of another writer, which the mirror would overwrite and delete"
        } else {
            return Ok(false);
        };
        let remedy = match self.definition.sink.kind {
            SinkKind::Kafka => {
                "Choose other topics with `topic.prefix`, as a parameter of the URL or an option of the sink"
            }
            _ => "Choose another target",
        };
        Err(Error::invalid(format!("{conflict}. {remedy}, or claim it with --resnapshot")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_target_is_written_only_after_it_is_claimed() {
        let file = "{source: {type: mysql, hostname: s, username: u, tables: a.b}, \
                    sink: {type: kafka, properties.bootstrap.servers: k}}";
        let definition = Definition::from_yaml(file, "test", &|_| None).unwrap();

        // Whether a new pipeline and one that has written the target are admitted.
        for (claimed_by, comment, has_rows, expected) in [
            (None, "", false, [true, true]),
            (None, "", true, [false, true]),
            (None, "Mirrored as INT by other", false, [false, true]),
            (None, "Mirrored as INT by own", true, [true, true]),
            (Some("own"), "Mirrored as INT by other", true, [true, true]),
            (Some("other"), "Mirrored as INT by own", false, [false, false]),
        ] {
            let columns = [StoredColumn { name: "id".to_owned(), comment: comment.to_owned(), is_key: true }];
            let is_admitted = |has_written, claims_targets| {
                let claimant =
                    Claimant { owner: "own", definition: &definition, has_written, claims_targets };
                claimant.check(claimed_by, &columns, || Ok(has_rows)).is_ok()
            };
            assert_eq!(
                [is_admitted(false, false), is_admitted(true, false)],
                expected,
                "{claimed_by:?} {comment}"
            );
            assert!(is_admitted(false, true) && is_admitted(true, true));
        }
    }
}
