//! Validates all targets of a step before any of them is created or altered.

use super::Rereads;
use super::reconciliation::Reconciliation;
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{Alteration, Permissions, StoredColumn, alterations};
use crate::expansion::ownership::Claimant;
use crate::expansion::target::{Target, targets};
use crate::schema::{Column, SourceTable};

/// The targets that can be written, and why the others cannot.
pub(super) struct Plan<'t> {
    pub(super) targets: Vec<Target<'t>>,
    pub(super) problems: Vec<Error>,
}

impl Reconciliation<'_> {
    /// Derives and validates the targets. Changes nothing.
    pub(super) fn plan<'t>(&mut self, tables: &'t [SourceTable], is_edited: bool) -> Result<Plan<'t>> {
        let mut plan = Plan { targets: Vec::new(), problems: Vec::new() };
        for target in targets(self.definition, tables) {
            match target.and_then(|target| self.admit(target, is_edited)) {
                Ok(mut target) => {
                    if let Some(owner) = self.previous.and_then(|previous| previous.owner.as_ref()) {
                        target.owner.clone_from(owner);
                    }
                    let problems = self.problems_of(&target, is_edited)?;
                    if problems.is_empty() {
                        plan.targets.push(target);
                    }
                    plan.problems.extend(problems);
                }
                Err(problem) => plan.problems.push(problem),
            }
        }

        // A column that the source drops later is no reason to stop.
        if is_edited {
            plan.problems.extend(self.unused_overrides(tables));
        }
        Ok(plan)
    }

    fn unused_overrides(&self, tables: &[SourceTable]) -> Vec<Error> {
        let namespace = self.definition.source.namespace();
        let mut problems = Vec::new();
        for entry in &self.definition.rules.column_types {
            if !tables.iter().any(|table| entry.applies_to(namespace, table)) {
                let message = format!(
                    "cannot override the type of `{}`: no mirrored table that matches `{}` has that column",
                    entry.column, entry.tables
                );
                problems.push(Error::invalid(message).at(entry.line));
            }
        }
        problems
    }

    fn problems_of(&mut self, target: &Target<'_>, is_edited: bool) -> Result<Vec<Error>> {
        let previous = self.previous_state(target);
        let is_written =
            previous.is_some_and(|state| state.query.is_some() && state.columns == target.columns);
        if is_written && self.job.is_running && !is_edited {
            return Ok(Vec::new());
        }

        let context = |error: Error| error.context(format_args!("cannot prepare the target {}", target.id));
        let stored = self.system.describe(target).map_err(context)?;
        let mut problems = match self.system.check(target, stored.is_some()) {
            Ok(causes) => causes.into_iter().map(Error::invalid).collect(),
            Err(error) if error.kind == ErrorKind::Invalid => vec![error],
            Err(error) => return Err(context(error)),
        };

        if let Some(stored) = &stored {
            match self.check_owner(target, stored) {
                Err(error) if error.kind != ErrorKind::Invalid => return Err(context(error)),
                result => problems.extend(result.err()),
            }

            problems.extend(self.needed_alterations(target, stored).err());
        }
        Ok(problems.into_iter().map(context).collect())
    }

    /// The alterations that make a `stored` table fit, as far as `schema.change.behavior` permits them.
    pub(super) fn needed_alterations(
        &self,
        target: &Target<'_>,
        stored: &[StoredColumn],
    ) -> Result<Vec<Alteration>> {
        let written = self.previous_state(target).map_or(&[][..], |previous| &previous.columns);
        let drops_columns = self.definition.rules.behavior.drops_columns();
        let permissions =
            Permissions { drops_columns, replaces_key: drops_columns && self.system.can_replace_key() };
        let storage_type = |column: &Column| self.system.storage_type(target, column);
        alterations(target, stored, written, permissions, &storage_type)
    }

    /// Rejects an existing target of another writer. Returns whether it already names this pipeline as its owner.
    pub(super) fn check_owner(&mut self, target: &Target<'_>, stored: &[StoredColumn]) -> Result<bool> {
        let claimant = Claimant {
            owner: &target.owner,
            definition: self.definition,
            // A savepoint does not record its targets.
            has_written: self.previous_state(target).is_some()
                || (self.previous.is_none() && self.job.rereads == Rereads::All),
            claims_targets: self.job.claims_targets,
        };
        let claimed_by = self.system.claimed_by(target)?;
        claimant.check(claimed_by.as_deref(), stored, || self.system.has_rows(target))
    }
}
