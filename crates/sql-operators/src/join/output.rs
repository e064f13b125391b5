//! Builds join output: the columns of both inputs side by side, in batches of bounded size.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayBuilder, ArrayRef, AsArray, BooleanArray, BooleanBuilder, Int8Array, NullArray, RecordBatch,
    RecordBatchOptions,
};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_sql_expr::batch_size::{self, row_bytes, widest_row};
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_expr::expr::budget::Slicer;
use streamkeeper_sql_expr::expr::error_rows::with_declared_names;
use streamkeeper_sql_expr::expr::subset::batch_of;
pub(crate) use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_sql_expr::spec::{JoinKind, JoinSpec};
use streamkeeper_types::row_kind::INSERT;
use streamkeeper_types::schema::Field;

use super::pair_monitor::PairMonitor;
use super::row_store::{NO_ROW, RowStore};
use crate::bad_rows::{FailedRow, fail_unless_tolerant, isolate_failing_rows};
use crate::calc::{Selection, changelog_schema, select};
use crate::keys::GroupTable;

/// Maximum number of rows in an output batch.
pub(crate) const OUTPUT_ROWS: usize = 8192;

/// The storage that holds the rows of one side of a join.
#[derive(Clone, Copy)]
pub(crate) enum RowSource<'a> {
    /// Columns, addressed by row number.
    Columns(&'a [ArrayRef]),
    /// A row store, addressed by slot.
    Store(&'a RowStore),
}

impl RowSource<'_> {
    fn gather(self, columns: &[usize], rows: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        match self {
            Self::Columns(all) => take_rows(&Vec::from_iter(columns.iter().map(|at| all[*at].clone())), rows),
            Self::Store(store) => store.gather_columns(columns, rows),
        }
    }
}

/// Builds the output batches of a join.
#[derive(Debug)]
pub(crate) struct JoinOutputBuilder {
    schema: SchemaRef,
    condition: Option<ExprRef>,
    /// The columns of each side that the condition reads.
    condition_columns: [Vec<usize>; 2],
    /// The columns of each side that [`Self::gather_batch`] copies.
    output_columns: [Vec<usize>; 2],
    left_width: usize,
    is_changelog: bool,
    slicer: Slicer,
    /// The columns of both inputs, for dead letters.
    pair_fields: Vec<Field>,
    /// Receives the pairs whose condition fails.
    pub(super) bad_rows: BadRows,
    /// Whether such a pair matches. It does in an anti join, whose left row is not known to lack a match.
    pub(super) matches_failed_pairs: bool,
    pub(super) monitor: PairMonitor,
}

impl JoinOutputBuilder {
    /// Creates a builder for the output of `spec`, with a row kind column if `changelog` is set.
    pub(crate) fn new(spec: &JoinSpec, changelog: bool) -> Self {
        let left_width = spec.left.len();
        let emitted_right_width = spec.output.len().saturating_sub(left_width);
        let read = spec.condition.as_ref().and_then(|c| c.columns());
        let read_columns_in = |first: usize, width: usize| {
            (0..width)
                .filter(|at| read.is_none_or(|read| read.binary_search(&(first + at)).is_ok()))
                .collect()
        };
        Self {
            schema: changelog_schema(&spec.output, changelog),
            condition: spec.condition.clone(),
            condition_columns: [
                read_columns_in(0, left_width),
                read_columns_in(left_width, spec.right.len()),
            ],
            output_columns: [left_width, emitted_right_width].map(|width| (0..width).collect()),
            left_width,
            is_changelog: changelog,
            slicer: Slicer::default(),
            pair_fields: with_declared_names(
                [spec.left.as_slice(), &spec.right].concat(),
                spec.condition.as_ref().and_then(|condition| condition.source()),
            ),
            bad_rows: BadRows::default(),
            matches_failed_pairs: spec.kind == JoinKind::Anti,
            monitor: PairMonitor::default(),
        }
    }

    /// Makes [`Self::gather_batch`] copy only these output columns. The others get Arrow's null type, which
    /// has no buffers.
    pub(crate) fn retain_columns(&mut self, columns: &BTreeSet<usize>) {
        let mut fields = self.schema.fields().to_vec();
        for (first, side_columns) in [0, self.left_width].into_iter().zip(&mut self.output_columns) {
            for omitted in side_columns.extract_if(.., |column| !columns.contains(&(first + *column))) {
                let field = &mut fields[first + omitted];
                *field = Arc::new(ArrowField::new(field.name(), ArrowType::Null, true));
            }
        }
        self.schema = Arc::new(Schema::new(fields));
    }

    pub(crate) fn has_condition(&self) -> bool {
        self.condition.is_some()
    }

    /// Evaluates the condition for pairs of a left and a right row. It also checks for cancellation, because
    /// a join whose condition rejects all pairs never emits.
    pub(crate) fn evaluate_condition(
        &self,
        sides: [(RowSource<'_>, &[u32]); 2],
    ) -> OperatorResult<BooleanArray> {
        self.evaluate_condition_of_changes(sides, |_| Ok(INSERT))
    }

    /// Like [`Self::evaluate_condition`]. `kind_of` returns the row kind of the change that a pair belongs to.
    pub(super) fn evaluate_condition_of_changes(
        &self,
        sides: [(RowSource<'_>, &[u32]); 2],
        kind_of: impl Fn(usize) -> OperatorResult<i8>,
    ) -> OperatorResult<BooleanArray> {
        let rows = sides[0].1.len();
        interrupt::check()?;
        streamkeeper_sql_expr::work::count(rows);
        self.monitor.add_pairs(rows);
        let Some(condition) = &self.condition else {
            return Ok(BooleanArray::from(vec![true; rows]));
        };

        let mut accepted = BooleanBuilder::with_capacity(rows);
        let evaluate = |slice: &RecordBatch| {
            select(condition, slice).map_err(|error| fail_unless_tolerant(&self.bad_rows, error))
        };
        isolate_failing_rows(
            &self.slicer,
            &self.condition_input(sides)?,
            &evaluate,
            &mut |slice, result| {
                match result {
                    Ok(selection) => append_selection(&mut accepted, selection, slice.num_rows()),
                    Err(error) => {
                        let pair = accepted.len();
                        let values = &self.pair_values(sides, pair)?;
                        FailedRow {
                            fields: &self.pair_fields,
                            values,
                            arguments: slice.columns(),
                            kind: kind_of(pair)?,
                        }
                        .report(&self.bad_rows, error)?;
                        accepted.append_value(self.matches_failed_pairs);
                    }
                }
                Ok(())
            },
        )?;
        Ok(accepted.finish())
    }

    /// All columns of one pair, if a dead letter needs them.
    fn pair_values(&self, sides: [(RowSource<'_>, &[u32]); 2], pair: usize) -> OperatorResult<Vec<ArrayRef>> {
        let mut values = Vec::new();
        if self.bad_rows.has_dead_letters() {
            let widths = [self.left_width, self.pair_fields.len() - self.left_width];
            for ((source, rows), width) in sides.into_iter().zip(widths) {
                values.extend(source.gather(&Vec::from_iter(0..width), &rows[pair..=pair])?);
            }
        }
        Ok(values)
    }

    /// The kind of a left row, in a join whose output has the row kinds of its left input.
    fn left_row_kind(&self, left: RowSource<'_>, row: u32) -> OperatorResult<i8> {
        if !self.is_changelog {
            return Ok(INSERT);
        }
        Ok(left.gather(&[self.left_width], &[row])?[0].as_primitive::<Int8Type>().value(0))
    }

    /// The columns that the condition reads, with a row for each pair.
    fn condition_input(&self, sides: [(RowSource<'_>, &[u32]); 2]) -> OperatorResult<RecordBatch> {
        let mut columns = Vec::new();
        for (side, (source, indices)) in sides.into_iter().enumerate() {
            let read = &self.condition_columns[side];
            for (at, column) in read.iter().zip(source.gather(read, indices)?) {
                columns.resize(side * self.left_width + at, None);
                columns.push(Some(column));
            }
        }
        Ok(batch_of(columns, sides[0].1.len())?)
    }

    /// Copies pairs of a left and a right row into an output batch.
    pub(crate) fn gather_batch(
        &self,
        sides: [(RowSource<'_>, &[u32]); 2],
        kinds: Option<&[i8]>,
    ) -> OperatorResult<RecordBatch> {
        let row_count = sides[0].1.len();
        let omitted: ArrayRef = Arc::new(NullArray::new(row_count));
        let mut columns = vec![omitted; self.schema.fields().len() - usize::from(kinds.is_some())];

        for (side, (source, rows)) in sides.into_iter().enumerate() {
            let copied = &self.output_columns[side];
            if copied.is_empty() {
                continue;
            }
            for (at, column) in copied.iter().zip(source.gather(copied, rows)?) {
                columns[side * self.left_width + at] = column;
            }
        }
        self.build_batch(columns, Vec::new(), row_count, kinds)
    }

    /// Builds an output batch from the left and right columns. `right` is empty for semi and anti joins.
    pub(crate) fn build_batch(
        &self,
        left: Vec<ArrayRef>,
        right: Vec<ArrayRef>,
        rows: usize,
        kinds: Option<&[i8]>,
    ) -> OperatorResult<RecordBatch> {
        let mut columns = left;
        columns.extend(right);
        if let Some(kinds) = kinds {
            columns.push(Arc::new(Int8Array::from(kinds.to_vec())));
        }
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(Arc::clone(&self.schema), columns, &options)?)
    }
}

fn append_selection(mask: &mut BooleanBuilder, selection: Selection, row_count: usize) {
    match selection {
        Selection::All => mask.append_n(row_count, true),
        Selection::None => mask.append_n(row_count, false),
        Selection::Some(selected) => mask.append_array(&selected),
    }
}

/// Candidate pairs of a left and a right row, grouped by left row. [`NO_ROW`] on the right means that the
/// left row has no candidate.
#[derive(Default)]
pub(crate) struct Candidates {
    pub(crate) left: Vec<u32>,
    pub(crate) right: Vec<u32>,
}

impl Candidates {
    pub(crate) fn push(&mut self, left: u32, right: u32) {
        self.left.push(left);
        self.right.push(right);
    }

    pub(crate) fn len(&self) -> usize {
        self.left.len()
    }

    /// Retains the pairs that the join condition accepts. If `outer` is set, a left row without a match is
    /// paired with [`NO_ROW`].
    pub(crate) fn apply_condition(
        self,
        output_builder: &JoinOutputBuilder,
        outer: bool,
        left: RowSource<'_>,
        right: RowSource<'_>,
    ) -> OperatorResult<Self> {
        let accepted = if output_builder.has_condition() {
            let candidate_pairs = (0..self.len()).filter(|pair| self.right[*pair] != NO_ROW);
            let (lefts, rights): (Vec<u32>, Vec<u32>) =
                candidate_pairs.map(|pair| (self.left[pair], self.right[pair])).unzip();
            let mask = match lefts.len() {
                0 => BooleanArray::from(Vec::<bool>::new()),
                _ => output_builder
                    .evaluate_condition_of_changes([(left, &lefts), (right, &rights)], |pair| {
                        output_builder.left_row_kind(left, lefts[pair])
                    })?,
            };
            Some(mask)
        } else {
            None
        };

        let mut results = accepted.iter().flatten().map(|result| result == Some(true));
        let mut retained = Self::default();
        let mut pairs = self.left.iter().zip(&self.right).peekable();
        let mut has_match = false;
        while let Some((row, candidate)) = pairs.next() {
            let matches = *candidate != NO_ROW && (accepted.is_none() || results.next().unwrap_or_default());
            if matches {
                retained.push(*row, *candidate);
            }
            has_match |= matches;
            if pairs.peek().is_none_or(|(next, _)| *next != row) {
                if outer && !has_match {
                    retained.push(*row, NO_ROW);
                }
                has_match = false;
            }
        }
        Ok(retained)
    }
}

/// Divides pairs of a row of `batch` and a slot of `store` into the ranges of output batches.
pub(super) fn pair_ranges(
    (batch, rows): (&RecordBatch, &[u32]),
    (store, slots): (&RowStore, &[u32]),
) -> Vec<Range<usize>> {
    let widest = widest_row(batch.columns()).saturating_add(store.widest_row());
    let bytes = |pair: usize| row_bytes(batch.columns(), rows[pair] as usize) + store.row_bytes(slots[pair]);
    batch_size::ranges(rows.len(), widest, bytes).collect()
}

/// The types of the columns of `fields` at `keys`.
pub(crate) fn key_types(fields: &[Field], keys: &[usize]) -> Vec<ArrowType> {
    keys.iter().map(|key| fields[*key].data_type.to_arrow()).collect()
}

/// A placeholder for an operator's key table until the operator is opened.
pub(crate) fn placeholder_key_table() -> GroupTable {
    GroupTable::new(&[]).expect("creating a table without key columns cannot fail")
}

/// True for each row with a NULL in one of the columns; `None` when there is no such row.
pub(crate) fn rows_with_null(columns: &[ArrayRef], rows: usize) -> Option<Vec<bool>> {
    let mut has_null: Option<Vec<bool>> = None;
    for nulls in columns.iter().filter_map(|c| c.logical_nulls()).filter(|n| n.null_count() > 0) {
        let has_null = has_null.get_or_insert_with(|| vec![false; rows]);
        for (row, flag) in has_null.iter_mut().enumerate() {
            *flag |= nulls.is_null(row);
        }
    }
    has_null
}
