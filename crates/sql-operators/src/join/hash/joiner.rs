//! The immutable part of a hash join: the roles of its inputs, its condition, and the assembly of output
//! batches.
//!
//! Invariant: only the columns that the condition or the consumer reads are gathered, in batches that are bounded
//! in rows and bytes.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch, RecordBatchOptions, new_null_array};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_sql_expr::batch_size::{self, row_bytes, widest_row};
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_sql_expr::spec::{JoinKind, JoinSide};
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::HashJoinSpec;
use crate::join::fingerprint;
use crate::join::output::{JoinOutputBuilder, RowSource};

/// Which rows of an input are emitted on their own, not paired with a row of the other input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SingleRows {
    None,
    Matched,
    Unmatched,
}

impl SingleRows {
    fn for_side(kind: JoinKind, side: JoinSide) -> Self {
        match (kind, side) {
            (JoinKind::Semi, JoinSide::Left) => Self::Matched,
            (JoinKind::Left | JoinKind::Anti, JoinSide::Left)
            | (JoinKind::Right, JoinSide::Right)
            | (JoinKind::Full, _) => Self::Unmatched,
            _ => Self::None,
        }
    }

    /// The rows to emit, given whether each has matched.
    pub(super) fn select(self, matched: &[bool]) -> Vec<u32> {
        if self == Self::None {
            return Vec::new();
        }

        let wanted = self == Self::Matched;
        let selected = BooleanBuffer::collect_bool(matched.len(), |row| matched[row] == wanted);
        selected.set_indices().map(|row| row as u32).collect()
    }
}

/// The build input or the probe input.
pub(super) struct JoinInput {
    /// The index of the operator's input.
    pub(super) input: usize,
    pub(super) keys: Vec<usize>,
    pub(super) single_rows: SingleRows,
    /// Whether stored rows end with a column of match flags.
    pub(super) stores_matches: bool,
    pub(super) stored_schema: SchemaRef,
    pub(super) fingerprint: String,
    /// The columns that are emitted, and their positions in the output.
    emitted_columns: Vec<usize>,
    output_positions: Vec<usize>,
}

impl JoinInput {
    fn new(spec: &HashJoinSpec, side: JoinSide) -> Self {
        let join = &spec.join;
        let (input, columns, keys, first_column) = match side {
            JoinSide::Left => (0, &join.left, &join.left_keys, 0),
            JoinSide::Right => (1, &join.right, &join.right_keys, join.left.len()),
        };
        let single_rows = SingleRows::for_side(join.kind, side);
        let stores_matches = side == spec.build && single_rows != SingleRows::None;

        let nullable = |field: &Field| Field::new(&field.name, field.data_type.clone().with_nullable(true));
        let mut stored: Vec<Field> = columns.iter().map(nullable).collect();
        if stores_matches {
            stored.push(Field::new("$matched", DataType::from(TypeKind::Boolean)));
        }

        let own_column = |column: usize| column.checked_sub(first_column).filter(|at| *at < columns.len());
        let outputs = spec.output_columns.iter().enumerate();
        let (output_positions, emitted_columns) =
            outputs.filter_map(|(position, column)| Some((position, own_column((*column)?)?))).unzip();
        Self {
            input,
            keys: keys.clone(),
            single_rows,
            stores_matches,
            stored_schema: to_arrow_schema(&stored),
            fingerprint: fingerprint(&stored, keys),
            emitted_columns,
            output_positions,
        }
    }

    /// Converts a batch of the input to the schema in which it is buffered.
    pub(super) fn to_stored(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let row_count = batch.num_rows();
        let mut columns = batch.columns().to_vec();
        if self.stores_matches {
            columns.push(Arc::new(BooleanArray::new(BooleanBuffer::new_unset(row_count), None)));
        }
        new_batch(&self.stored_schema, columns, row_count)
    }
}

pub(super) fn new_batch(
    schema: &SchemaRef,
    columns: Vec<ArrayRef>,
    row_count: usize,
) -> OperatorResult<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(row_count));
    Ok(RecordBatch::try_new_with_options(Arc::clone(schema), columns, &options)?)
}

/// A batch from which output rows are gathered.
pub(super) struct SourceRows {
    pub(super) batch: RecordBatch,
    /// An upper bound on the bytes of one row.
    widest_row: usize,
}

impl SourceRows {
    pub(super) fn new(batch: RecordBatch) -> Self {
        Self { widest_row: widest_row(batch.columns()), batch }
    }

    /// Selects `rows`, which may repeat. [`NO_ROW`](streamkeeper_sql_expr::gather::NO_ROW) stands for NULLs.
    pub(super) fn select<'a>(&'a self, rows: &'a [u32]) -> SelectedRows<'a> {
        SelectedRows { source: self, rows }
    }
}

/// The rows that one input contributes to a sequence of joined rows.
#[derive(Clone, Copy)]
pub(super) struct SelectedRows<'a> {
    source: &'a SourceRows,
    rows: &'a [u32],
}

/// Divides joined rows into batches.
fn batch_ranges(parts: &[SelectedRows<'_>]) -> impl Iterator<Item = Range<usize>> {
    let widest = parts.iter().map(|part| part.source.widest_row).fold(0, usize::saturating_add);
    let bytes = |row: usize| {
        parts.iter().map(|part| row_bytes(part.source.batch.columns(), part.rows[row] as usize)).sum()
    };
    batch_size::ranges(parts.first().map_or(0, |part| part.rows.len()), widest, bytes)
}

/// Evaluates the condition of a hash join, and emits its rows.
pub(super) struct Joiner {
    pub(super) spec: HashJoinSpec,
    pub(super) build: JoinInput,
    pub(super) probe: JoinInput,
    pub(super) condition: JoinOutputBuilder,
    output_schema: SchemaRef,
}

impl Joiner {
    pub(super) fn new(spec: HashJoinSpec) -> Self {
        let probe_side = match spec.build {
            JoinSide::Left => JoinSide::Right,
            JoinSide::Right => JoinSide::Left,
        };
        let build = JoinInput::new(&spec, spec.build);
        debug_assert!(!spec.is_broadcast || !build.stores_matches);

        let schema = to_arrow_schema(&spec.join.output);
        let fields = schema.fields().iter().zip(&spec.output_columns).map(|(field, column)| match column {
            Some(_) => Arc::clone(field),
            None => Arc::new(ArrowField::new(field.name(), ArrowType::Null, true)),
        });
        Self {
            build,
            probe: JoinInput::new(&spec, probe_side),
            condition: JoinOutputBuilder::new(&spec.join, false),
            output_schema: Arc::new(Schema::new(fields.collect::<Vec<_>>())),
            spec,
        }
    }

    /// Whether matching rows are emitted side by side. A semi or anti join only tests for a match.
    pub(super) fn emits_pairs(&self) -> bool {
        !matches!(self.spec.join.kind, JoinKind::Semi | JoinKind::Anti)
    }

    pub(super) fn has_condition(&self) -> bool {
        self.condition.has_condition()
    }

    /// The positions of the pairs that satisfy the condition.
    pub(super) fn accepted_positions(
        &self,
        build: SelectedRows<'_>,
        probe: SelectedRows<'_>,
    ) -> OperatorResult<Vec<usize>> {
        let sides = if self.spec.build == JoinSide::Left { [build, probe] } else { [probe, build] };
        let mut accepted = Vec::new();
        for range in batch_ranges(&sides) {
            let pairs = sides
                .map(|side| (RowSource::Columns(side.source.batch.columns()), &side.rows[range.clone()]));
            let mask = self.condition.evaluate_condition(pairs)?;
            let is_true = match mask.nulls() {
                Some(nulls) => mask.values() & nulls.inner(),
                None => mask.values().clone(),
            };
            accepted.extend(is_true.set_indices().map(|pair| range.start + pair));
        }
        Ok(accepted)
    }

    /// Emits joined rows. The columns of an absent input are NULL.
    pub(super) fn emit(
        &self,
        build: Option<SelectedRows<'_>>,
        probe: Option<SelectedRows<'_>>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let parts: Vec<_> = build.into_iter().chain(probe).collect();
        for range in batch_ranges(&parts) {
            streamkeeper_sql_expr::work::count(range.len());
            let mut columns = vec![None; self.spec.output_columns.len()];
            for (input, part) in [(&self.build, build), (&self.probe, probe)] {
                let Some(SelectedRows { source, rows }) = part else { continue };
                if input.emitted_columns.is_empty() || source.batch.num_rows() == 0 {
                    continue;
                }

                let source_columns: Vec<_> =
                    input.emitted_columns.iter().map(|at| source.batch.column(*at).clone()).collect();
                for (position, column) in
                    input.output_positions.iter().zip(take_rows(&source_columns, &rows[range.clone()])?)
                {
                    columns[*position] = Some(column);
                }
            }

            let fields = self.output_schema.fields().iter();
            let columns = columns.into_iter().zip(fields).map(|(column, field)| {
                column.unwrap_or_else(|| new_null_array(field.data_type(), range.len()))
            });
            out.emit(new_batch(&self.output_schema, columns.collect(), range.len())?)?;
        }
        Ok(())
    }
}
