//! Enforces the checks, unique keys and foreign keys of plain tables.
//!
//! Invariant: a constraint reads a table only under its lock, which the transaction holds until it has committed.
//! A statement locks parents before their children.

use arrow::array::{ArrayRef, AsArray, RecordBatch, new_null_array};
use arrow::compute::{cast, filter_record_batch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_operators::materialized_table::{TableTransaction, complete_keys, key_text};
use streamkeeper_sql_parser::parser::postgres::rules::ReferentialAction;
use streamkeeper_sql_planner::binder::write::{Reference, UniqueColumns};

use super::TableHost;
use super::open_tables::{OpenTables, Target};
use crate::session::direct::projection::evaluate;

/// The executable form of [`BoundConstraints`](streamkeeper_sql_planner::binder::write::BoundConstraints).
pub(super) struct Constraints {
    pub(super) tables: Vec<CheckedTable>,
    pub(super) unique_keys: Vec<UniqueColumns>,
    pub(super) outgoing: Vec<Reference>,
    pub(super) incoming: Vec<Reference>,
}

/// A table, with the name and the condition of each of its checks.
pub(super) struct CheckedTable {
    pub(super) target: Target,
    pub(super) checks: Vec<(String, ExprRef)>,
}

/// How rows were removed from a table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    Delete,
    Update,
    Truncate,
}

/// The index of a table in [`Constraints::tables`], with rows that it has lost.
type RemovedRows = (usize, RecordBatch, Removal);

fn violation(state: SqlState, message: String) -> OperatorError {
    OperatorError::from(state.error(message))
}

/// The values of `columns`, in the types of `target_columns`. A value outside their range becomes NULL.
fn keys_for(
    rows: &RecordBatch,
    columns: &[usize],
    target: &Target,
    target_columns: &[usize],
) -> OperatorResult<Vec<ArrayRef>> {
    let pairs = columns.iter().zip(target_columns);
    pairs
        .map(|(from, to)| Ok(cast(rows.column(*from), &target.shape.columns[*to].data_type.to_arrow())?))
        .collect()
}

impl CheckedTable {
    fn check(&self, rows: &RecordBatch) -> OperatorResult<()> {
        for (name, condition) in &self.checks {
            if evaluate(condition, rows)?.as_boolean().false_count() > 0 {
                let table = self.target.name();
                let message = format!("new row for table \"{table}\" violates check constraint \"{name}\"");
                return Err(violation(SqlState::CheckViolation, message));
            }
        }
        Ok(())
    }
}

impl Constraints {
    /// The table that the statement names.
    pub(super) fn target(&self) -> &Target {
        &self.tables[0].target
    }

    pub(super) fn lock_parents(&self, tables: &mut OpenTables, host: &dyn TableHost) -> OperatorResult<()> {
        self.outgoing
            .iter()
            .try_for_each(|key| tables.locked(&self.tables[key.parent].target, host).map(drop))
    }

    /// Checks the constraints that involve only one new row.
    pub(super) fn check_values(
        &self,
        rows: &RecordBatch,
        transaction: &TableTransaction,
    ) -> OperatorResult<()> {
        transaction.check_constraints(rows)?;
        self.tables[0].check(rows)
    }

    /// Inserts rows, unless they violate a unique key.
    pub(super) fn insert(
        &self,
        rows: &RecordBatch,
        transaction: &mut TableTransaction,
    ) -> OperatorResult<()> {
        for UniqueColumns { name, columns } in &self.unique_keys {
            let is_new = transaction.insertable_rows(std::slice::from_ref(columns), rows)?;
            if let Some(row) = is_new.iter().position(|is_new| !is_new) {
                let key = key_text(&self.target().shape, columns, rows, row);
                let message = format!(
                    "duplicate key value violates unique constraint \"{name}\": {key} already exists"
                );
                return Err(violation(SqlState::UniqueViolation, message));
            }
        }
        transaction.insert(rows)
    }

    /// Checks that the statement's new rows reference existing rows.
    pub(super) fn check_parents(
        &self,
        new: &[RecordBatch],
        tables: &mut OpenTables,
        host: &dyn TableHost,
    ) -> OperatorResult<()> {
        for key in &self.outgoing {
            let parent = &self.tables[key.parent].target;
            for rows in new {
                let values = keys_for(rows, &key.child_columns, parent, &key.parent_columns)?;
                let exists = tables.locked(parent, host)?.contains(&key.parent_columns, &values)?;
                let is_reference = complete_keys(rows.project(&key.child_columns)?.columns());

                if let Some(row) = is_reference.set_indices().find(|row| !exists.value(*row)) {
                    let message = format!(
                        "insert or update on table \"{}\" violates foreign key constraint \"{}\": {} is not present in \
                         table \"{}\"",
                        self.target().name(),
                        key.name,
                        key_text(&self.target().shape, &key.child_columns, rows, row),
                        parent.name()
                    );
                    return Err(violation(SqlState::ForeignKeyViolation, message));
                }
            }
        }
        Ok(())
    }

    /// All rows of the statement's table if a foreign key references it, and otherwise none.
    pub(super) fn referable_rows(
        &self,
        transaction: &mut TableTransaction,
    ) -> OperatorResult<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        if !self.incoming.is_empty() {
            transaction.scan(|transaction, rows| transaction.reserve(&rows).map(|()| batches.push(rows)))?;
        }
        Ok(batches)
    }

    /// Applies the referential actions for the statement's `old` rows, and checks that no reference to them remains.
    pub(super) fn update_children(
        &self,
        old: &[RecordBatch],
        removal: Removal,
        tables: &mut OpenTables,
        host: &dyn TableHost,
    ) -> OperatorResult<()> {
        let mut removed: Vec<_> = old.iter().map(|rows| (0, rows.clone(), removal)).collect();
        while !removed.is_empty() {
            removed = self.update_direct_children(removed, tables, host)?;
        }
        Ok(())
    }

    /// Handles one level of a cascade, and returns the rows that it removes. As in PostgreSQL, a deeper level
    /// comes too late to delete a row that blocks this one.
    fn update_direct_children(
        &self,
        parents: Vec<RemovedRows>,
        tables: &mut OpenTables,
        host: &dyn TableHost,
    ) -> OperatorResult<Vec<RemovedRows>> {
        let mut removed = Vec::new();
        // These are checked last, because an action of this level may still delete the referencing rows.
        let mut restricted = Vec::new();
        for (table, rows, removal) in parents {
            host.check_cancelled()?;
            for key in self.incoming.iter().filter(|key| key.parent == table) {
                if removal != Removal::Delete || !key.on_delete.changes_rows() {
                    restricted.push((key, rows.clone(), removal));
                } else if let Some(orphans) = self.orphans(key, &rows, tables, host)? {
                    let removal = self.apply_delete_action(key, &orphans, tables)?;
                    removed.push((key.child, orphans, removal));
                }
            }
        }

        for (key, rows, removal) in restricted {
            if let Some(orphans) = self.orphans(key, &rows, tables, host)? {
                return Err(self.orphan_error(key, &orphans, removal));
            }
        }
        Ok(removed)
    }

    /// The rows that reference a key of the `removed` rows which no longer exists.
    fn orphans(
        &self,
        key: &Reference,
        removed: &RecordBatch,
        tables: &mut OpenTables,
        host: &dyn TableHost,
    ) -> OperatorResult<Option<RecordBatch>> {
        let parent = tables.locked(&self.tables[key.parent].target, host)?;
        let remains =
            parent.contains(&key.parent_columns, removed.project(&key.parent_columns)?.columns())?;
        let gone = filter_record_batch(removed, &(!&remains).into())?;
        if gone.num_rows() == 0 {
            return Ok(None);
        }

        let child = &self.tables[key.child].target;
        let values = keys_for(&gone, &key.parent_columns, child, &key.child_columns)?;
        let orphans = tables.locked(child, host)?.rows_with(&key.child_columns, &values)?;
        Ok((orphans.num_rows() > 0).then_some(orphans))
    }

    fn apply_delete_action(
        &self,
        key: &Reference,
        orphans: &RecordBatch,
        tables: &mut OpenTables,
    ) -> OperatorResult<Removal> {
        let child = &self.tables[key.child];
        let transaction = tables.open(&child.target)?;
        transaction.delete(orphans)?;
        if key.on_delete == ReferentialAction::Cascade {
            return Ok(Removal::Delete);
        }

        let mut columns = orphans.columns().to_vec();
        for at in &key.child_columns {
            columns[*at] = new_null_array(columns[*at].data_type(), orphans.num_rows());
        }
        let detached = RecordBatch::try_new(orphans.schema(), columns)?;
        child.check(&detached)?;
        transaction.insert(&detached).map(|()| Removal::Update)
    }

    fn orphan_error(&self, key: &Reference, orphans: &RecordBatch, removal: Removal) -> OperatorError {
        let child = &self.tables[key.child].target;
        let message = format!(
            "update or delete on table \"{}\" violates foreign key constraint \"{}\": table \"{}\" still has {}",
            self.tables[key.parent].target.name(),
            key.name,
            child.name(),
            key_text(&child.shape, &key.child_columns, orphans, 0)
        );
        if removal == Removal::Update && key.on_update.changes_rows() {
            let action = key.on_update.keywords();
            return violation(
                SqlState::FeatureNotSupported,
                format!("ON UPDATE {action} is not supported, so this {message}"),
            );
        }
        violation(SqlState::ForeignKeyViolation, message)
    }
}
