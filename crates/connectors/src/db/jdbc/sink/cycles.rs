//! Writes changes that wait for each other: rows that swap unique values, or that refer to each other.
//!
//! Invariant: a row whose change is still rejected ends up unchanged, unless another row has taken its value,
//! or has come to refer to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::super::dialect::{Change, Session};
use super::parking::Parking;
use super::rejection::{ChangeBatch, Steps, is_any_true, is_rejection, is_statement_error};
use super::statements::{RowSql, cascade_condition};
use crate::db::DatabaseError;

/// After this time, no further subset of the changes is tried, except for the first [`MIN_TRANSACTIONS`].
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
const MIN_TRANSACTIONS: usize = 3;

/// How long unique values are released. Other processes retry their changes meanwhile.
const RELEASE_DURATION: Duration = Duration::from_millis(400);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The waiting changes of one sink's subtasks.
#[derive(Clone)]
pub(super) struct TableChanges<'a> {
    pub(super) sql: RowSql<'a>,
    pub(super) changes: Vec<Change<'a>>,
    /// Whether the table's foreign keys lead back to it.
    pub(super) is_cyclic: bool,
}

/// Writes some of the changes, and returns those. Referenced tables come first.
pub(super) type Resolver =
    for<'a> fn(&mut dyn Session, &[TableChanges<'a>]) -> Result<Vec<TableChanges<'a>>, DatabaseError>;

fn count(tables: &[TableChanges<'_>]) -> usize {
    tables.iter().map(|table| table.changes.len()).sum()
}

fn without<'a>(tables: &[TableChanges<'a>], removed: &[TableChanges<'a>]) -> Vec<TableChanges<'a>> {
    let mut tables = tables.to_vec();
    for (table, removed) in tables.iter_mut().zip(removed) {
        let keys = BTreeSet::from_iter(removed.changes.iter().map(|change| change.key));
        table.changes.retain(|change| !keys.contains(change.key));
    }
    tables
}

/// Writes and removes the changes that the tables accept now. Returns whether there were any.
fn write_accepted(steps: &mut Steps<'_>, tables: &mut [TableChanges<'_>]) -> Result<bool, DatabaseError> {
    let count_before = count(tables);
    for table in tables.iter_mut() {
        let batch = ChangeBatch {
            target: table.sql.target,
            sql: Some(table.sql),
            changes: &table.changes,
            isolates_bad_rows: true,
        };
        let rejections = batch.apply(steps)?;
        table.changes = rejections.keys().map(|index| table.changes[*index]).collect();
    }
    Ok(count(tables) < count_before)
}

/// Parks the rows by the first method that works. Outside a transaction, returns the statements that undo this.
fn park<'a>(
    steps: &mut Steps<'_>,
    table: &TableChanges<'a>,
) -> Result<BTreeMap<&'a [u8], String>, DatabaseError> {
    let TableChanges { sql, changes, .. } = table;
    let mut undo = BTreeMap::new();
    if changes.is_empty() {
        return Ok(undo);
    }

    let needs_undo = !steps.is_in_transaction;
    for method in Parking::methods(steps.session, sql)? {
        let statements = steps.attempt(|session| {
            if needs_undo {
                undo = method.undo_statements(session, sql, changes)?;
            }
            method.statements(session, sql, changes)
        });
        match statements.and_then(|statements| steps.execute(&statements)) {
            Err(failure) if is_statement_error(&failure) => {
                tracing::debug!("cannot free the unique values of {}: {}", sql.target.name, failure.message);
            }
            parked => return parked.map(|()| undo),
        }
    }
    Ok(BTreeMap::new())
}

/// Writes and removes the deletes of cyclic tables, if they cascade only to each other's rows. Returns whether it has.
/// An earlier attempt in the same transaction must have locked these rows.
fn delete_cycles(steps: &mut Steps<'_>, tables: &mut [TableChanges<'_>]) -> Result<bool, DatabaseError> {
    let mut key_conditions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut deletes = Vec::new();
    for TableChanges { sql, changes, .. } in tables.iter().filter(|table| table.is_cyclic) {
        for change in changes.iter().filter(|change| change.row.is_none()) {
            key_conditions.entry(&sql.checked.table.name).or_default().push(sql.key_condition(change.key));
            deletes.push(sql.delete(change.key));
        }
    }

    let is_deleted = |table: &str| key_conditions.get(table).map(|conditions| conditions.join(" OR "));
    let mut obstacles = Vec::new();
    for TableChanges { sql, .. } in tables.iter() {
        let Some(is_parent) = is_deleted(&sql.checked.table.name) else { continue };
        let parents = sql.rows_where(&is_parent);
        for key in sql.referrers.iter().filter(|key| key.cascades()) {
            obstacles.push(cascade_condition(key, &parents, is_deleted(&key.child).as_deref()));
        }
    }
    if obstacles.is_empty() {
        return Ok(false);
    }

    let deleted = steps.attempt(|session| {
        if is_any_true(session, &obstacles)? {
            return Ok(false);
        }
        deletes.iter().try_for_each(|delete| session.execute(delete)).map(|()| true)
    });
    match deleted {
        Ok(true) => {}
        Err(failure) if !is_statement_error(&failure) => return Err(failure),
        _ => return Ok(false),
    }

    for table in tables.iter_mut().filter(|table| table.is_cyclic) {
        table.changes.retain(|change| change.row.is_some());
    }
    Ok(true)
}

/// Updates the referenced values of `parent`, if that cascades only to references that the changes of
/// `tables` will overwrite. An earlier attempt in the same transaction must have locked the parent's rows.
fn update_referenced_values(
    steps: &mut Steps<'_>,
    parent: &TableChanges<'_>,
    tables: &[TableChanges<'_>],
) -> Result<(), DatabaseError> {
    let TableChanges { sql, changes, .. } = parent;
    let mut obstacles = Vec::new();
    for key in sql.update_referrers {
        let is_replaced =
            Vec::from_iter(changes.iter().filter_map(|change| sql.replaced_value_condition(key, change)));
        if is_replaced.is_empty() {
            return Ok(());
        }

        let child = tables.iter().find(|child| {
            child.sql.checked.table.name == key.child
                && !child.changes.is_empty()
                && key.columns.iter().all(|column| child.sql.is_freely_updated(column))
        });
        let is_overwritten = child.map(|child| child.sql.keys_condition(&child.changes));
        let parents = sql.rows_where(&is_replaced.join(" OR "));
        obstacles.push(cascade_condition(key, &parents, is_overwritten.as_deref()));
    }

    match steps.attempt(|session| is_any_true(session, &obstacles)) {
        Ok(false) => {}
        Err(failure) if !is_statement_error(&failure) => return Err(failure),
        _ => return Ok(()),
    }
    steps.execute_accepted(&Vec::from_iter(changes.iter().filter_map(|change| sql.update_referenced(change))))
}

/// Removes all obstacles between the changes and writes them, in the open transaction. Returns the rejected ones.
fn write_together<'a>(
    session: &mut dyn Session,
    tables: &[TableChanges<'a>],
) -> Result<Vec<TableChanges<'a>>, DatabaseError> {
    let mut steps = Steps { session, is_in_transaction: true };
    for table in tables {
        park(&mut steps, table)?;
    }

    let mut remaining = tables.to_vec();
    write_accepted(&mut steps, &mut remaining)?;
    loop {
        for table in remaining.iter().filter(|table| table.is_cyclic) {
            steps.execute_accepted(&Vec::from_iter(
                table.changes.iter().filter_map(|change| table.sql.detach(change)),
            ))?;
        }
        for table in remaining.iter().filter(|table| !table.sql.update_referrers.is_empty()) {
            update_referenced_values(&mut steps, table, &remaining)?;
        }
        if !write_accepted(&mut steps, &mut remaining)? && !delete_cycles(&mut steps, &mut remaining)? {
            return Ok(remaining);
        }
    }
}

/// A [`Resolver`] for cycles within this process. It commits the largest subset of the changes that succeeds as a
/// whole, so readers see no parked row.
pub(super) fn write_atomically<'a>(
    session: &mut dyn Session,
    tables: &[TableChanges<'a>],
) -> Result<Vec<TableChanges<'a>>, DatabaseError> {
    let started_at = Instant::now();
    let mut candidates = tables.to_vec();
    let mut check_mode = None;
    for transaction in 0.. {
        if count(&candidates) == 0
            || (transaction >= MIN_TRANSACTIONS && started_at.elapsed() > SEARCH_TIMEOUT)
        {
            break;
        }

        session.begin()?;
        if let Some(statement) = check_mode {
            session.execute(statement)?;
        }
        let rejected = write_together(session, &candidates)?;
        if count(&rejected) > 0 {
            session.execute("ROLLBACK")?;
            candidates = without(&candidates, &rejected);
            continue;
        }

        match session.execute("COMMIT") {
            // A deferred constraint does not say which change violates it.
            Err(failure) if is_rejection(&failure) => {
                session.roll_back()?;
                check_mode = tables[0].sql.checked.dialect.immediate_constraints_sql();
            }
            committed => return committed.map(|()| candidates),
        }
    }
    Ok(Vec::new())
}

/// The interim state of one table's rows, which lets other processes write their part of a cycle.
#[derive(Default)]
struct Release<'a> {
    /// The statements that restore the unique values of each key.
    parked: BTreeMap<&'a [u8], String>,
    /// The statements that restore the references of each key whose delete waits.
    detached: BTreeMap<&'a [u8], String>,
    /// The new keys, whose rows are inserted without references.
    inserted: BTreeSet<&'a [u8]>,
}

impl<'a> Release<'a> {
    fn begin(steps: &mut Steps<'_>, table: &TableChanges<'a>) -> Result<Self, DatabaseError> {
        let TableChanges { sql, changes, is_cyclic } = table;
        let method = if *is_cyclic { Parking::of_references(sql) } else { None };
        let Some(method) = method else {
            return Ok(Self { parked: park(steps, table)?, ..Self::default() });
        };

        let mut stored = steps.attempt(|session| method.undo_statements(session, sql, changes))?;
        let mut release = Self { parked: park(steps, table)?, ..Self::default() };
        let mut statements = Vec::new();
        for change in changes {
            match (change.row, stored.remove(change.key)) {
                (Some(_), None) => _ = release.inserted.insert(change.key),
                (None, Some(undo)) => _ = release.detached.insert(change.key, undo),
                _ => continue,
            }
            statements.extend(sql.detach(change));
        }
        steps.execute_accepted(&statements)?;
        Ok(release)
    }

    fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.detached.is_empty() && self.inserted.is_empty()
    }

    /// Restores the rows whose changes are still rejected.
    fn undo(mut self, steps: &mut Steps<'_>, rejected: &TableChanges<'a>) -> Result<(), DatabaseError> {
        let mut deletes = Vec::new();
        let mut statements = Vec::new();
        for &Change { key, .. } in &rejected.changes {
            if self.inserted.contains(key) {
                deletes.push(Change { key, row: None });
            }
            statements.extend(self.parked.remove(key));
            statements.extend(self.detached.remove(key));
        }

        write_accepted(steps, &mut [TableChanges { changes: deletes, ..*rejected }])?;
        steps.execute_accepted(&statements)
    }
}

/// A [`Resolver`] for cycles that pass through other processes. It commits a [`Release`] for a moment.
pub(super) fn release_values<'a>(
    session: &mut dyn Session,
    tables: &[TableChanges<'a>],
) -> Result<Vec<TableChanges<'a>>, DatabaseError> {
    let mut steps = Steps::committing(session);
    let mut releases = Vec::new();
    for table in tables {
        releases.push(Release::begin(&mut steps, table)?);
    }
    if releases.iter().all(Release::is_empty) {
        return Ok(Vec::new());
    }

    let mut remaining = tables.to_vec();
    let mut progressed_at = Instant::now();
    while count(&remaining) > 0 && progressed_at.elapsed() < RELEASE_DURATION {
        std::thread::sleep(RELEASE_POLL_INTERVAL);
        if write_accepted(&mut steps, &mut remaining)? {
            progressed_at = Instant::now();
        }
    }

    for (table, release) in remaining.iter().zip(releases) {
        release.undo(&mut steps, table)?;
    }
    Ok(without(tables, &remaining))
}
