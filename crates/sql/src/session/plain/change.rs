//! Runs one statement against a plain table: computes its rows, and adds them to a transaction.
//!
//! Invariant: a statement changes its transaction only after its query has ended, so the query never sees the
//! statement's own rows. All deletions precede all insertions, so an UPDATE may permute keys.

use arrow::array::{AsArray, BooleanArray, RecordBatch, UInt32Array};
use arrow::compute::{concat_batches, filter_record_batch, is_not_null, not, take_record_batch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::parameter::set_arguments;
use streamkeeper_sql_expr::expr::{ExprRef, clock};
use streamkeeper_sql_operators::materialized_table::{KeySet, TableTransaction};
use streamkeeper_types::schema::Field;

use super::TableHost;
use super::constraints::{Constraints, Removal};
use super::identity::Generator;
use super::input::Rows;
use super::open_tables::{OpenTables, Target};
use crate::session::direct::projection::{Projection, evaluate, side_by_side};

/// The action on a duplicate key: the executable form of
/// [`ConflictAction`](streamkeeper_sql_planner::binder::write::ConflictAction).
pub(super) enum Conflict {
    Fail,
    Skip,
    Replace,
    Update { columns: Projection, condition: Option<ExprRef> },
}

/// The result of a write.
#[derive(Debug, Default)]
pub struct WriteOutcome {
    /// The number of inserted, updated or deleted rows.
    pub row_count: u64,
    /// The rows of the `RETURNING` clause.
    pub returned: Vec<RecordBatch>,
}

/// The error for a rejected batch of COPY rows.
#[derive(Debug)]
pub struct CopyError {
    /// The position of the first invalid row, if a single row is the cause.
    pub row: Option<usize>,
    pub cause: CodedError,
}

impl From<OperatorError> for CopyError {
    fn from(error: OperatorError) -> Self {
        Self { row: None, cause: error.into() }
    }
}

/// The rows that a statement has removed from its table, and added to it.
#[derive(Default)]
struct ChangedRows {
    old: Vec<RecordBatch>,
    new: Vec<RecordBatch>,
}

/// How a statement changes a table with the [`Rows`] of an execution.
pub(super) struct Change {
    pub(super) constraints: Constraints,
    /// Whether the table must be locked, because the changes depend on its current rows.
    pub(super) needs_lock: bool,
    pub(super) truncates: bool,
    pub(super) may_repeat_rows: bool,
    pub(super) deleted: Option<Projection>,
    pub(super) inserted: Option<Projection>,
    pub(super) generators: Vec<Generator>,
    pub(super) on_conflict: Conflict,
    pub(super) conflict_keys: Vec<Vec<usize>>,
    pub(super) returning: Option<(Vec<Field>, Projection)>,
}

impl Change {
    pub(super) fn target(&self) -> &Target {
        self.constraints.target()
    }

    /// Takes the locks that the statement needs before it reads, and returns the transaction of its table.
    fn begin<'t>(
        &self,
        tables: &'t mut OpenTables,
        host: &dyn TableHost,
    ) -> OperatorResult<&'t mut TableTransaction> {
        tables.heartbeat()?;
        self.constraints.lock_parents(tables, host)?;
        tables.open(self.target())?.identify_job(host)?;
        if self.needs_lock { tables.locked(self.target(), host) } else { tables.open(self.target()) }
    }

    /// Adds the statement's changes to a transaction. With `checks_keys`, a duplicate key is reported now, and not
    /// only by the commit.
    pub(super) fn stage(
        &self,
        rows: Rows,
        tables: &mut OpenTables,
        host: &dyn TableHost,
        checks_keys: bool,
    ) -> OperatorResult<WriteOutcome> {
        let transaction = self.begin(tables, host)?;
        let _statement_time = clock::hold();
        let _arguments = rows.arguments().map(set_arguments);
        let batches = rows.compute(transaction, host)?;

        let mut changed = ChangedRows::default();
        if self.truncates {
            changed.old = self.constraints.referable_rows(transaction)?;
            transaction.truncate(host)?;
        }
        let batches = self.delete(batches, transaction, &mut changed)?;

        if let Some(inserted) = &self.inserted {
            let mut seen = self
                .conflict_keys
                .first()
                .map(|key| KeySet::of_columns(&self.target().shape, key))
                .transpose()?;
            for (index, input) in batches.iter().enumerate() {
                transaction.heartbeat()?;
                let mut new = self.generate(input, inserted.apply(input)?, transaction, host)?;
                self.constraints.check_values(&new, transaction)?;

                match (&self.on_conflict, &mut seen) {
                    (Conflict::Fail, _) | (_, None) => {}
                    (Conflict::Skip, _) => {
                        new = filter_record_batch(
                            &new,
                            &transaction.insertable_rows(&self.conflict_keys, &new)?.into(),
                        )?;
                    }
                    (_, Some(seen)) => new = self.upsert(new, seen, transaction, &mut changed)?,
                }
                if (checks_keys || self.returning.is_some())
                    && !self.conflict_keys.contains(&self.target().shape.key)
                    && !self.reinserts_deleted_keys(changed.old.get(index), &new)
                {
                    transaction.check_keys_are_new(&new)?;
                }
                self.constraints.insert(&new, transaction)?;
                changed.new.push(new);
            }
        }

        self.constraints.check_parents(&changed.new, tables, host)?;
        self.constraints.update_children(&changed.old, self.removal(), tables, host)?;
        self.outcome(&changed, tables.open(self.target())?)
    }

    /// Whether an `UPDATE` leaves the keys of a batch unchanged. The statement has just deleted these keys, so
    /// no lookup on a TaskManager is needed to know that the stored rows do not conflict.
    fn reinserts_deleted_keys(&self, old: Option<&RecordBatch>, new: &RecordBatch) -> bool {
        let key = &self.target().shape.key;
        self.deleted.is_some()
            && old.is_some_and(|old| key.iter().all(|&at| old.column(at) == new.column(at)))
    }

    fn removal(&self) -> Removal {
        match self.inserted {
            _ if self.truncates => Removal::Truncate,
            Some(_) => Removal::Update,
            None => Removal::Delete,
        }
    }

    fn outcome(
        &self,
        changed: &ChangedRows,
        transaction: &mut TableTransaction,
    ) -> OperatorResult<WriteOutcome> {
        let affected = if self.removal() == Removal::Delete { &changed.old } else { &changed.new };
        let mut outcome = WriteOutcome::default();
        for rows in affected.iter().filter(|rows| rows.num_rows() > 0) {
            outcome.row_count += rows.num_rows() as u64;
            if let Some((_, returning)) = &self.returning {
                let returned = returning.apply(rows)?;
                transaction.reserve(&returned)?;
                outcome.returned.push(returned);
            }
        }
        Ok(outcome)
    }

    /// Fills in the identity columns of `rows`, which were computed from `input`.
    fn generate(
        &self,
        input: &RecordBatch,
        rows: RecordBatch,
        transaction: &mut TableTransaction,
        host: &dyn TableHost,
    ) -> OperatorResult<RecordBatch> {
        self.generators
            .iter()
            .try_fold(rows, |rows, generator| generator.fill(input, rows, transaction, host))
    }

    /// Deletes the old rows. Returns the query's rows, deduplicated to one per deleted row, because a join
    /// may match a row several times.
    fn delete(
        &self,
        batches: Vec<RecordBatch>,
        transaction: &mut TableTransaction,
        changed: &mut ChangedRows,
    ) -> OperatorResult<Vec<RecordBatch>> {
        let Some(deleted) = &self.deleted else { return Ok(batches) };
        let mut seen = transaction.key_set()?;
        let mut distinct = Vec::new();
        for mut rows in batches {
            transaction.heartbeat()?;
            let mut old = deleted.apply(&rows)?;
            if let Some(seen) = &mut seen {
                let is_first = seen.add(&old)?;
                old = filter_record_batch(&old, &is_first)?;
                rows = filter_record_batch(&rows, &is_first)?;
            } else if self.may_repeat_rows {
                let matches = transaction.match_stored_rows(&old)?;
                old = take_record_batch(&old, &matches)?;
                rows = take_record_batch(&rows, &matches)?;
            }
            transaction.delete(&old)?;
            changed.old.push(old);
            distinct.push(rows);
        }
        Ok(distinct)
    }

    /// Deletes the rows that the conflict action replaces. Returns the rows to insert, in the order of `new`.
    fn upsert(
        &self,
        mut new: RecordBatch,
        seen: &mut KeySet,
        transaction: &mut TableTransaction,
        changed: &mut ChangedRows,
    ) -> OperatorResult<RecordBatch> {
        if matches!(self.on_conflict, Conflict::Replace) {
            new = take_record_batch(&new, &transaction.last_row_of_each_key(&new)?)?;
        } else if seen.add(&new)?.false_count() > 0 {
            let message = "ON CONFLICT DO UPDATE command cannot affect row a second time";
            return Err(OperatorError::from(SqlState::CardinalityViolation.error(message)));
        }

        let key = &self.conflict_keys[0];
        let old = transaction.find_by(key, &new)?;
        let has_conflict = is_not_null(old.column(key[0]))?;
        if has_conflict.true_count() == 0 {
            return Ok(new);
        }

        let old = filter_record_batch(&old, &has_conflict)?;
        let (is_replaced, replacements) = self.resolve(&old, filter_record_batch(&new, &has_conflict)?)?;
        self.constraints.check_values(&replacements, transaction)?;
        let replaced = filter_record_batch(&old, &is_replaced)?;
        transaction.delete(&replaced)?;
        changed.old.push(replaced);

        let added = filter_record_batch(&new, &not(&has_conflict)?)?;
        let rows = concat_batches(new.schema_ref(), [&replacements, &added])?;
        Ok(take_record_batch(&rows, &input_order(&has_conflict, &is_replaced))?)
    }

    /// Applies the conflict action to existing rows and the inserted rows that conflict with them. Returns which
    /// rows to replace, and their replacements.
    fn resolve(&self, old: &RecordBatch, new: RecordBatch) -> OperatorResult<(BooleanArray, RecordBatch)> {
        let all = BooleanArray::from(vec![true; old.num_rows()]);
        let Conflict::Update { columns, condition } = &self.on_conflict else { return Ok((all, new)) };

        let pairs = side_by_side(old, &new)?;
        let is_updated = match condition {
            Some(condition) => evaluate(condition, &pairs)?.as_boolean().clone(),
            None => all,
        };
        let replacements = columns.apply(&filter_record_batch(&pairs, &is_updated)?)?;
        Ok((is_updated, replacements))
    }

    /// Converts a batch of COPY rows from text, and inserts it. Returns the inserted rows, whose foreign keys the
    /// caller must check after the last batch.
    pub(super) fn copy(
        &self,
        texts: &RecordBatch,
        tables: &mut OpenTables,
        host: &dyn TableHost,
    ) -> Result<Option<RecordBatch>, CopyError> {
        let Some(inserted) = &self.inserted else { return Ok(None) };
        let transaction = self.begin(tables, host)?;

        let rows = locate_error(texts, |texts| inserted.apply(texts))?;
        let rows = self.generate(texts, rows, transaction, host)?;
        locate_error(&rows, |rows| self.constraints.check_values(rows, transaction))?;

        transaction.reserve(&rows)?;
        self.constraints.insert(&rows, transaction)?;
        Ok(Some(rows))
    }
}

/// The permutation that restores the input order of an upsert's replacements, followed by its added rows.
/// `is_replaced` has an entry for each conflict.
fn input_order(has_conflict: &BooleanArray, is_replaced: &BooleanArray) -> UInt32Array {
    let mut replacements = 0..;
    let mut added = is_replaced.true_count() as u32..;
    let mut is_replaced = is_replaced.iter();

    let mut order = Vec::new();
    for has_conflict in has_conflict.values() {
        if !has_conflict {
            order.extend(added.next());
        } else if is_replaced.next() == Some(Some(true)) {
            order.extend(replacements.next());
        }
    }
    order.into()
}

/// Applies `step` to rows. If it fails, finds the first row that makes it fail.
fn locate_error<T>(
    rows: &RecordBatch,
    step: impl Fn(&RecordBatch) -> OperatorResult<T>,
) -> Result<T, CopyError> {
    step(rows).map_err(|error| {
        let counts: Vec<usize> = (1..=rows.num_rows()).collect();
        let row = counts.partition_point(|count| step(&rows.slice(0, *count)).is_ok());
        let error = step(&rows.slice(0, rows.num_rows().min(row + 1))).err().unwrap_or(error);
        CopyError { row: Some(row), cause: error.into() }
    })
}
