//! Finds the changes that the database rejects, and writes the others.
//!
//! A unique or foreign key rejects a change because of other rows. Such *conflicts* can be many, so queries find
//! them in bulk. Bisection finds all other rejections.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::api::interrupt;

use super::super::copy_text::describe_row;
use super::super::dialect::{Change, JdbcWriteTarget, Rows, Session, UNIQUE_VIOLATION};
use super::super::target::{ForeignKey, is_true};
use super::relations::CASCADE;
use super::statements::{Obstacle, Probe, RowSql};
use crate::db::DatabaseError;

const FOREIGN_KEY_VIOLATION: &str = "23503";
const EXCLUSION_VIOLATION: &str = "23P01";

/// Maximum number of rows that one query asks about.
pub(super) const MAX_QUERY_ROWS: usize = 50;

/// A script is sent when it reaches this size.
const SCRIPT_BYTES: usize = 256 << 10;

const SAVEPOINT: &str = "streamkeeper_attempt";

/// Why the database has rejected a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RejectionKind {
    /// The column's type cannot hold the value.
    Value,
    /// A constraint on the row itself, or a trigger.
    Check,
    Conflict,
}

/// Classifies an error by its SQLSTATE. Returns `None` unless a row has caused it.
fn rejection_kind(failure: &DatabaseError) -> Option<RejectionKind> {
    if failure.is_transient {
        return None;
    }

    match failure.code.as_deref()? {
        // NOT NULL, CHECK, a view's CHECK OPTION, an oversized index entry, and errors raised by triggers.
        "23502" | "23514" | "44000" | "54000" | "45000" | "P0001" => Some(RejectionKind::Check),
        code if code.starts_with("22") => Some(RejectionKind::Value),
        code if code.starts_with("23") => Some(RejectionKind::Conflict),
        _ => None,
    }
}

pub(super) fn is_rejection(failure: &DatabaseError) -> bool {
    rejection_kind(failure).is_some()
}

pub(super) fn is_conflict(failure: &DatabaseError) -> bool {
    rejection_kind(failure) == Some(RejectionKind::Conflict)
}

pub(super) fn violates_foreign_key(failure: &DatabaseError) -> bool {
    is_conflict(failure) && !failure.is(UNIQUE_VIOLATION) && !failure.is(EXCLUSION_VIOLATION)
}

/// Whether any of the conditions is true.
pub(super) fn is_any_true(session: &mut dyn Session, conditions: &[String]) -> Result<bool, DatabaseError> {
    for conditions in conditions.chunks(MAX_QUERY_ROWS) {
        let rows = session.query(&format!("SELECT {}", conditions.join(" OR ")))?;
        if rows.iter().flatten().flatten().any(|result| is_true(result)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the server has rejected a statement for good, and the connection is intact.
pub(super) fn is_statement_error(failure: &DatabaseError) -> bool {
    !failure.is_transient && failure.code.is_some()
}

pub(super) struct Rejection {
    pub(super) failure: DatabaseError,
    /// Whether the server would accept the change, but it would cascade to rows of the job.
    pub(super) would_cascade: bool,
}

/// The rejections by the index of their change.
pub(super) type Rejections = BTreeMap<usize, Rejection>;

/// A session in which a failed step has no effect, and leaves the session usable.
pub(super) struct Steps<'a> {
    pub(super) session: &'a mut dyn Session,
    /// Whether the steps are part of an open transaction. Otherwise each one commits.
    pub(super) is_in_transaction: bool,
}

impl<'a> Steps<'a> {
    pub(super) fn committing(session: &'a mut dyn Session) -> Self {
        Self { session, is_in_transaction: false }
    }

    pub(super) fn attempt<T>(
        &mut self,
        step: impl FnOnce(&mut dyn Session) -> Result<T, DatabaseError>,
    ) -> Result<T, DatabaseError> {
        interrupt::check().map_err(|error| DatabaseError::settings(error.to_string()))?;
        if self.is_in_transaction {
            self.session.execute(&format!("SAVEPOINT {SAVEPOINT}"))?;
        }

        let result = step(self.session);
        match &result {
            Ok(_) => {}
            Err(failure) if !is_statement_error(failure) => return result,
            Err(_) if self.is_in_transaction => self.session.roll_back_to(SAVEPOINT)?,
            Err(_) => self.session.roll_back()?,
        }
        if self.is_in_transaction {
            self.session.execute(&format!("RELEASE SAVEPOINT {SAVEPOINT}"))?;
        }
        result
    }

    /// Executes all statements, or none.
    pub(super) fn execute(&mut self, statements: &[String]) -> Result<(), DatabaseError> {
        let commits = !self.is_in_transaction;
        self.attempt(|session| {
            if commits {
                session.begin()?;
            }
            let mut script = String::new();
            for statement in statements {
                if script.len() >= SCRIPT_BYTES {
                    session.execute_script(&std::mem::take(&mut script))?;
                }
                script.extend([statement, ";"]);
            }
            if commits {
                script.push_str("COMMIT");
            }
            if script.is_empty() { Ok(()) } else { session.execute_script(&script) }
        })
    }

    /// Executes those statements that the table accepts.
    pub(super) fn execute_accepted(&mut self, statements: &[String]) -> Result<(), DatabaseError> {
        bisect(statements, &mut |statements| self.execute(statements), &mut |_, _| ())
    }

    /// Returns the conditions that are true. One with a value that its column cannot hold is not.
    fn evaluate<'c>(&mut self, conditions: BTreeSet<&'c str>) -> Result<BTreeSet<&'c str>, DatabaseError> {
        let mut satisfied = BTreeSet::new();
        let mut query = |conditions: &[&'c str]| {
            let rows = self.attempt(|session| session.query(&format!("SELECT {}", conditions.join(", "))))?;
            for (condition, result) in conditions.iter().zip(rows.into_iter().flatten()) {
                if result.is_some_and(|result| is_true(&result)) {
                    satisfied.insert(*condition);
                }
            }
            Ok(())
        };
        for conditions in Vec::from_iter(conditions).chunks(MAX_QUERY_ROWS) {
            bisect(conditions, &mut query, &mut |_, _| ())?;
        }
        Ok(satisfied)
    }
}

/// Adds the remedy to the failure of a query for child rows. The change must not proceed without that query.
pub(super) fn with_privilege_remedy(mut failure: DatabaseError) -> DatabaseError {
    if is_statement_error(&failure) {
        failure.message = format!(
            "cannot check whether a change would cascade: {}. Grant SELECT and UPDATE on the table and its child \
             tables, or set '{CASCADE}' = 'ALL' to skip the check",
            failure.message
        );
    }
    failure
}

/// Writes the valid items in order, and passes each other one to `reject`.
fn bisect<T>(
    items: &[T],
    write: &mut impl FnMut(&[T]) -> Result<(), DatabaseError>,
    reject: &mut impl FnMut(&T, DatabaseError),
) -> Result<(), DatabaseError> {
    match (write(items), items) {
        (Err(failure), [item]) if is_rejection(&failure) => {
            reject(item, failure);
            Ok(())
        }
        (Err(failure), [_, _, ..]) if is_rejection(&failure) => {
            items.chunks(items.len().div_ceil(2)).try_for_each(|half| bisect(half, write, reject))
        }
        (result, _) => result,
    }
}

/// Changes of one table, in the order of their arrival.
pub(super) struct ChangeBatch<'a> {
    pub(super) target: &'a JdbcWriteTarget,
    /// `None` if the table's constraints are unknown.
    pub(super) sql: Option<RowSql<'a>>,
    pub(super) changes: &'a [Change<'a>],
    /// Whether to isolate invalid rows too. Otherwise the first one may fail the whole batch.
    pub(super) isolates_bad_rows: bool,
}

impl<'a> ChangeBatch<'a> {
    /// Writes the changes that the table accepts.
    pub(super) fn apply(&self, steps: &mut Steps<'_>) -> Result<Rejections, DatabaseError> {
        let Some(sql) = self.sql else { return self.apply_except(steps, Rejections::new()) };
        let guards_deletes = sql.referrers.iter().any(|key| key.cascades());
        let guards_upserts = !sql.update_referrers.is_empty();
        if !guards_deletes && !guards_upserts {
            return self.apply_except(steps, Rejections::new());
        }

        let (deletes, upserts): (Vec<_>, Vec<_>) =
            (0..self.changes.len()).partition(|index| self.changes[*index].row.is_none());
        let mut parts = vec![(deletes.as_slice(), guards_deletes)];
        // Within one table, an upsert can add a child to the row that the next one updates.
        let is_recursive = sql.update_referrers.iter().any(|key| key.child == key.parent);
        let part_size = if is_recursive { 1 } else { usize::MAX };
        parts.extend(upserts.chunks(part_size).map(|indices| (indices, guards_upserts)));

        let mut rejections = Rejections::new();
        for (indices, is_guarded) in parts {
            let changes = Vec::from_iter(indices.iter().map(|index| self.changes[*index]));
            let batch = ChangeBatch {
                target: self.target,
                sql: self.sql,
                changes: &changes,
                isolates_bad_rows: self.isolates_bad_rows,
            };
            let rejected = if is_guarded {
                batch.apply_guarded(steps, &sql)?
            } else {
                batch.apply_except(steps, Rejections::new())?
            };
            rejections.extend(rejected.into_iter().map(|(index, rejection)| (indices[index], rejection)));
        }
        Ok(rejections)
    }

    /// Writes the changes that cascade to no row. It locks their rows first, so that these get no new child.
    fn apply_guarded(&self, steps: &mut Steps<'_>, sql: &RowSql<'_>) -> Result<Rejections, DatabaseError> {
        let mut rejections = Rejections::new();
        if self.changes.is_empty() {
            return Ok(rejections);
        }
        if !steps.is_in_transaction {
            steps.session.begin()?;
            if let Some(statement) = sql.checked.dialect.immediate_constraints_sql() {
                steps.session.execute(statement)?;
            }
            let applied =
                self.apply_guarded(&mut Steps { session: &mut *steps.session, is_in_transaction: true }, sql);
            return match applied {
                Ok(rejections) => steps.session.execute("COMMIT").map(|()| rejections),
                Err(failure) if is_statement_error(&failure) => {
                    steps.session.execute("ROLLBACK").and(Err(failure))
                }
                Err(failure) => Err(failure),
            };
        }

        let locks = Vec::from_iter(self.changes.iter().map(|change| sql.lock_condition(change.key)));
        steps.evaluate(locks.iter().map(String::as_str).collect()).map_err(with_privilege_remedy)?;
        self.probe(steps, RowSql::cascade_probes, &mut rejections).map_err(with_privilege_remedy)?;
        self.apply_except(steps, rejections)
    }

    /// Writes the accepted changes among those that are not in `rejections`, and adds the others.
    fn apply_except(
        &self,
        steps: &mut Steps<'_>,
        mut rejections: Rejections,
    ) -> Result<Rejections, DatabaseError> {
        let Err(failure) = self.write(steps, &self.remaining(&rejections)) else { return Ok(rejections) };
        if is_conflict(&failure) {
            // A trigger may change the values that the probes would ask for.
            let has_triggers = self.sql.is_some_and(|sql| sql.checked.table.has_triggers);
            if !has_triggers {
                match self.probe(steps, RowSql::conflict_probes, &mut rejections) {
                    // Bisection finds the conflicts too, as without the SELECT privilege.
                    Err(failure) if is_statement_error(&failure) => {
                        tracing::debug!("cannot query for conflicting rows: {}", failure.message);
                    }
                    probed => probed?,
                }
            }
        } else if !is_rejection(&failure) || !self.isolates_bad_rows {
            return Err(failure);
        }

        let remaining = self.remaining(&rejections);
        let isolated =
            bisect(&remaining, &mut |indices| self.write(steps, indices), &mut |index: &usize, failure| {
                // If the table cannot hold a key, there is nothing to delete.
                if self.changes[*index].row.is_some()
                    || rejection_kind(&failure) != Some(RejectionKind::Value)
                {
                    rejections.insert(*index, Rejection { failure, would_cascade: false });
                }
            });
        // Some rows may have been written before the failure.
        isolated.map_err(|failure| DatabaseError { is_certain: false, ..failure })?;
        Ok(rejections)
    }

    fn remaining(&self, rejections: &Rejections) -> Vec<usize> {
        (0..self.changes.len()).filter(|index| !rejections.contains_key(index)).collect()
    }

    fn write(&self, steps: &mut Steps<'_>, indices: &[usize]) -> Result<(), DatabaseError> {
        let changes = Vec::from_iter(indices.iter().map(|index| self.changes[*index]));
        if changes.is_empty() {
            return Ok(());
        }
        if self.target.keys.is_empty() {
            let lines = Vec::from_iter(changes.iter().filter_map(|change| change.row)).concat();
            let count = changes.len();
            if steps.is_in_transaction {
                return steps.attempt(|session| session.append(self.target, &lines, count));
            }
            return steps
                .attempt(|session| session.write(self.target, Rows::Appends { lines: &lines, count }));
        }
        if steps.is_in_transaction {
            let sql = self.sql.expect("only inspected tables share a transaction");
            return steps.execute(&Vec::from_iter(changes.iter().map(|change| sql.apply(change))));
        }
        steps.attempt(|session| session.write(self.target, Rows::KeyedChanges(&changes)))
    }

    /// Rejects each change for which a probe finds an obstacle.
    fn probe(
        &self,
        steps: &mut Steps<'_>,
        probes_of: impl Fn(&RowSql<'a>, &Change<'_>) -> Vec<Probe<'a>>,
        rejections: &mut Rejections,
    ) -> Result<(), DatabaseError> {
        let Some(sql) = &self.sql else { return Ok(()) };
        let mut probes = Vec::new();
        for index in self.remaining(rejections) {
            probes.extend(probes_of(sql, &self.changes[index]).into_iter().map(|probe| (index, probe)));
        }

        let satisfied = steps.evaluate(probes.iter().map(|(_, probe)| probe.condition.as_str()).collect())?;
        for (index, probe) in probes.iter().filter(|(_, probe)| satisfied.contains(probe.condition.as_str()))
        {
            rejections
                .entry(*index)
                .or_insert_with(|| rejection_by(probe.obstacle, sql, &self.changes[*index]));
        }
        Ok(())
    }
}

fn cascade_cause(change: &str, ForeignKey { name, child, .. }: &ForeignKey, mode: &str) -> String {
    format!(
        "{change} would cascade through foreign key constraint {name} to rows of table {child} that the job has \
         not changed (to permit that, set '{CASCADE}' = '{mode}' on the parent table)"
    )
}

fn rejection_by(obstacle: Obstacle<'_>, sql: &RowSql<'_>, change: &Change<'_>) -> Rejection {
    let (code, cause) = match obstacle {
        Obstacle::Duplicate(name) => {
            (UNIQUE_VIOLATION, format!("duplicate key value violates unique constraint {name}"))
        }
        Obstacle::MissingParent(key) => (
            FOREIGN_KEY_VIOLATION,
            format!(
                "a reference to a missing row of {} violates foreign key constraint {}",
                key.parent, key.name
            ),
        ),
        Obstacle::UpdatedChildren(key) => (FOREIGN_KEY_VIOLATION, cascade_cause("an update", key, "UPDATES")),
        Obstacle::Children(key) if key.cascades() => {
            (FOREIGN_KEY_VIOLATION, cascade_cause("a delete", key, "ALL"))
        }
        Obstacle::Children(key) => (
            FOREIGN_KEY_VIOLATION,
            format!("a delete violates foreign key constraint {} of table {}", key.name, key.child),
        ),
    };
    let columns = if change.row.is_some() { &sql.target.columns } else { &sql.target.keys };
    let values = sql.checked.dialect.literals(change.row.unwrap_or(change.key)).join(", ");
    let message = format!("{cause}, in the row {}", describe_row(columns, values.as_bytes()));

    Rejection {
        failure: DatabaseError { code: Some(code.to_owned()), ..DatabaseError::settings(message) },
        would_cascade: matches!(obstacle, Obstacle::Children(key) if key.cascades())
            || matches!(obstacle, Obstacle::UpdatedChildren(_)),
    }
}
