//! The UNNEST operator: emits one row per element of an array, map or multiset.
//!
//! Invariant: the output preserves the order of the input rows and of their elements, and each element
//! inherits the row kind of its row. A multiset element is repeated according to its multiplicity.
//!
//! The operator also joins table functions. As in Flink, the rows that a table function emits in `finish` are
//! joined to the subtask's last input row.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Int32Array, NullArray, OffsetSizeTrait, RecordBatch, StructArray, UInt32Array,
};
use arrow::buffer::NullBuffer;
use arrow::compute::{cast, take_record_batch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int32Type, Schema, SchemaRef};
use streamkeeper_connector_api::bad_rows::placeholder;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size::{self, row_bytes, widest_row};
use streamkeeper_sql_expr::expr::budget::Slicer;
use streamkeeper_sql_expr::gather::{NO_ROW, take_rows};
use streamkeeper_sql_expr::spec::UnnestSpec;
use streamkeeper_sql_expr::udf::UserFunction;
use streamkeeper_types::map_entries::MapEntries;
use streamkeeper_types::row_kind::INSERT;
use streamkeeper_types::schema::TypeKind;

use super::account::{Footprint, SqlOperator};
use super::bad_rows::{
    FailedRow, UnrepeatableRows, explain_unskippable, fail_unless_tolerant, first_row_kind,
    isolate_failing_rows,
};
use super::calc::{changelog_schema, to_operator_error};
use super::keys::key_columns;
use crate::row_kinds::missing_row_kind;

const OUTPUT_ROWS: usize = 8192;

/// Turns collections into rows.
#[derive(Debug)]
pub struct Unnest {
    spec: UnnestSpec,
    schema: SchemaRef,
    /// The input columns that are not emitted; see [`Unnest::with_read_columns`].
    omitted_columns: Vec<usize>,
    slicer: Slicer,
    /// The columns by which a retraction cancels a failed row; see [`Unnest::with_failed_row_columns`].
    failed_row_columns: Option<Vec<usize>>,
    is_unrepeatable: bool,
    skips_null_rows: bool,
    bad_rows: BadRows,
    /// The table function that computes the collection, if it has a `finish` method.
    function_to_finish: Option<Arc<UserFunction>>,
    /// The last input row, retained until the table function has finished.
    last_row: Option<RecordBatch>,
}

/// The collections of a batch, one per row.
struct Collections {
    /// Elements of row `i` are `offsets[i]..offsets[i + 1]`.
    offsets: Vec<usize>,
    nulls: Option<NullBuffer>,
    /// The elements' columns.
    columns: Vec<ArrayRef>,
    /// The NULL mask of ROW elements, whose fields are in `columns`.
    null_elements: Option<NullBuffer>,
    /// The multiplicity of each multiset element.
    counts: Option<Int32Array>,
}

/// Output rows that were not emitted yet.
#[derive(Default)]
struct PendingUnnestOutput {
    /// An upper bound of the bytes of an output row.
    max_row_bytes: usize,
    rows: Vec<u32>,
    /// The element index of each output row, or [`NO_ROW`] for a row of NULLs.
    elements: Vec<u32>,
    positions: Vec<Option<i32>>,
}

impl Unnest {
    /// Creates the operator for an UNNEST of one expression.
    pub fn new(spec: UnnestSpec) -> Self {
        let schema = changelog_schema(&spec.output, spec.changelog);
        Self {
            spec,
            schema,
            omitted_columns: Vec::new(),
            slicer: Slicer::default(),
            failed_row_columns: None,
            is_unrepeatable: false,
            skips_null_rows: false,
            bad_rows: BadRows::default(),
            function_to_finish: None,
            last_row: None,
        }
    }

    /// Emits only these input columns, or all for `None`. The others are placeholders of Arrow's null type,
    /// which the consumer must not read. Copying a collection for each of its elements takes quadratic time.
    pub fn with_read_columns(self, read_columns: Option<&BTreeSet<usize>>) -> Self {
        let Some(read_columns) = read_columns else { return self };
        let omitted_columns: Vec<usize> =
            (0..self.spec.input.len()).filter(|column| !read_columns.contains(column)).collect();
        let mut fields = self.schema.fields().to_vec();
        for column in &omitted_columns {
            let field = &mut fields[*column];
            *field = Arc::new(ArrowField::new(field.name(), ArrowType::Null, true));
        }
        Self { schema: Arc::new(Schema::new(fields)), omitted_columns, ..self }
    }

    /// Sets the table function that computes the collection, if there is one.
    pub fn with_function(self, function: Option<Arc<UserFunction>>) -> Self {
        Self {
            function_to_finish: function.filter(|function| function.evaluation.finisher().is_some()),
            ..self
        }
    }

    /// Sets the columns that identify a row whose evaluation failed, so that its retraction can cancel the
    /// deferred error. With `None`, any error fails the job.
    pub fn with_failed_row_columns(self, failed_row_columns: Option<Vec<usize>>) -> Self {
        Self { failed_row_columns, ..self }
    }

    /// Sets whether the input is a changelog on which a nondeterministic function is called.
    pub fn with_unrepeatable_rows(self, is_unrepeatable: bool) -> Self {
        Self { is_unrepeatable, ..self }
    }

    /// Sets whether a NULL element of type ROW produces no output, instead of NULL in each column.
    pub fn skipping_null_rows(self, skips_null_rows: bool) -> Self {
        Self { skips_null_rows, ..self }
    }

    fn unrepeatable_rows(&self) -> UnrepeatableRows<'_> {
        UnrepeatableRows { bad_rows: &self.bad_rows, fields: &self.spec.input }
    }

    /// The columns of an input batch, with placeholders for the omitted ones.
    fn forwarded_columns(&self, batch: &RecordBatch) -> Vec<ArrayRef> {
        let mut columns = batch.columns().to_vec();
        for column in &self.omitted_columns {
            columns[*column] = Arc::new(NullArray::new(batch.num_rows()));
        }
        columns
    }

    /// Reports a failed change. A retraction is emitted once with placeholders, which retracts all rows of its key.
    fn report_unrepeatable(
        &self,
        row: &RecordBatch,
        error: OperatorError,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if !self.unrepeatable_rows().report(row, error)? {
            return Ok(());
        }

        let width = self.spec.input.len();
        let mut columns = self.forwarded_columns(row);
        columns.splice(
            width..width,
            self.spec.output[width..].iter().map(|field| placeholder(&field.data_type)),
        );
        out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)
    }

    fn finish_function(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let (Some(last_row), Some(function)) = (self.last_row.take(), &self.function_to_finish) else {
            return Ok(());
        };
        let Some(finisher) = function.evaluation.finisher() else { return Ok(()) };
        let rows = finisher.finish().map_err(|error| error.context(&function.name).into_task_failure())?;
        // Emit nothing for an empty result, because an outer join must not pad the last row again.
        if rows.as_list_opt::<i32>().is_none_or(|rows| rows.values().is_empty()) {
            return Ok(());
        }
        self.expand(&last_row, &self.collections_of(&rows)?, out)
    }

    fn report(&self, row: &RecordBatch, columns: &[usize], error: OperatorError) -> OperatorResult<()> {
        let kind = if self.spec.changelog { first_row_kind(row)? } else { INSERT };
        let arguments = &key_columns(row, columns)?;
        FailedRow { fields: &self.spec.input, values: row.columns(), arguments, kind }
            .report(&self.bad_rows, error)
    }

    fn collections(&self, batch: &RecordBatch) -> OperatorResult<Collections> {
        let value = self.spec.collection.eval(batch);
        self.collections_of(
            &value.and_then(|value| value.into_array(batch.num_rows())).map_err(to_operator_error)?,
        )
    }

    fn collections_of(&self, array: &ArrayRef) -> OperatorResult<Collections> {
        let collection = &self.spec.collection;
        let multiset = matches!(collection.data_type().kind, TypeKind::Multiset(_));
        match array.data_type() {
            ArrowType::List(_) => {
                let list = array.as_list::<i32>();
                Ok(Collections::new(list.value_offsets(), list.nulls(), list.values(), None))
            }
            ArrowType::Map(..) => {
                let MapEntries { offsets, keys, values, nulls } = MapEntries::decode(array.as_map())?;
                if multiset {
                    let counts = values.as_primitive::<Int32Type>().clone();
                    return Ok(Collections::new(&offsets, nulls.as_ref(), &keys, Some(counts)));
                }
                let offsets = offsets.iter().map(|o| *o as usize).collect();
                Ok(Collections {
                    offsets,
                    nulls,
                    columns: vec![keys, values],
                    null_elements: None,
                    counts: None,
                })
            }
            other => Err(OperatorError::fatal(format!(
                "UNNEST takes an ARRAY, MAP or MULTISET, but got {} ({other})",
                collection.data_type()
            ))),
        }
    }

    fn expand(
        &self,
        batch: &RecordBatch,
        collections: &Collections,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let forwarded = self.forwarded_columns(batch);
        let max_row_bytes = widest_row(&forwarded).saturating_add(widest_row(&collections.columns));
        let mut pending = PendingUnnestOutput { max_row_bytes, ..PendingUnnestOutput::default() };
        for row in 0..batch.num_rows() {
            let elements = if collections.is_null(row) {
                0..0
            } else {
                collections.offsets[row]..collections.offsets[row + 1]
            };

            let mut position = 0;
            for element in elements {
                let is_null = collections.null_elements.as_ref().is_some_and(|nulls| nulls.is_null(element));
                if is_null && self.skips_null_rows {
                    continue;
                }
                for _ in 0..collections.multiplicity(element) {
                    position += 1;
                    pending.rows.push(row as u32);
                    pending.elements.push(if is_null { NO_ROW } else { element as u32 });
                    pending.positions.push(Some(position));
                    if pending.rows.len() == OUTPUT_ROWS {
                        self.emit(&forwarded, collections, &mut pending, out)?;
                    }
                }
            }

            if position == 0 && self.spec.outer {
                pending.rows.push(row as u32);
                pending.elements.push(NO_ROW);
                pending.positions.push(None);
            }
        }
        self.emit(&forwarded, collections, &mut pending, out)
    }

    fn emit(
        &self,
        forwarded: &[ArrayRef],
        collections: &Collections,
        pending: &mut PendingUnnestOutput,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let max_row_bytes = pending.max_row_bytes;
        let PendingUnnestOutput { rows, elements, positions, .. } = std::mem::replace(
            pending,
            PendingUnnestOutput { max_row_bytes, ..PendingUnnestOutput::default() },
        );
        let (input, kinds) = forwarded.split_at(self.spec.input.len());
        let bytes = |at: usize| {
            row_bytes(input, rows[at] as usize) + row_bytes(&collections.columns, elements[at] as usize)
        };

        for range in batch_size::ranges(rows.len(), max_row_bytes, bytes) {
            let mut columns = take_rows(input, &rows[range.clone()])?;
            columns.extend(take_rows(&collections.columns, &elements[range.clone()])?);
            if self.spec.with_ordinality {
                let positions: ArrayRef = Arc::new(Int32Array::from(positions[range.clone()].to_vec()));
                columns.push(cast(&positions, self.schema.field(columns.len()).data_type())?);
            }
            if self.spec.changelog {
                let kinds = kinds.get(..1).ok_or_else(|| missing_row_kind("UNNEST"))?;
                columns.extend(take_rows(kinds, &rows[range])?);
            }
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        }
        Ok(())
    }
}

impl Collections {
    fn new<O: OffsetSizeTrait>(
        offsets: &[O],
        nulls: Option<&NullBuffer>,
        elements: &ArrayRef,
        counts: Option<Int32Array>,
    ) -> Self {
        let offsets = offsets.iter().map(|offset| offset.as_usize()).collect();
        let (columns, null_elements) = match elements.as_any().downcast_ref::<StructArray>() {
            Some(rows) => (rows.columns().to_vec(), rows.nulls().cloned()),
            None => (vec![Arc::clone(elements)], None),
        };
        Self { offsets, nulls: nulls.cloned(), columns, null_elements, counts }
    }

    fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    fn multiplicity(&self, element: usize) -> i32 {
        self.counts.as_ref().map_or(1, |counts| counts.value(element).max(0))
    }
}

impl SqlOperator for Unnest {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    fn footprint(&self) -> Footprint<'_> {
        match &self.function_to_finish {
            None => Footprint::Stateless,
            Some(_) => {
                Footprint::Resident(self.last_row.as_ref().map_or(0, RecordBatch::get_array_memory_size))
            }
        }
    }
}

impl Operator<RecordBatch, RecordBatch> for Unnest {
    fn open(&mut self, _context: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let evaluate = |slice: &RecordBatch| self.collections(slice);
        if let Some(columns) = &self.failed_row_columns {
            let evaluate = |slice: &RecordBatch| {
                if self.is_unrepeatable {
                    self.unrepeatable_rows().check(slice)?;
                }
                evaluate(slice).map_err(|error| fail_unless_tolerant(&self.bad_rows, error))
            };
            isolate_failing_rows(&self.slicer, &batch, &evaluate, &mut |slice, result| match result {
                Ok(collections) => self.expand(slice, &collections, out),
                Err(error) if self.is_unrepeatable => self.report_unrepeatable(slice, error, out),
                Err(error) => self.report(slice, columns, error),
            })?;
        } else {
            let evaluate = |slice: &RecordBatch| {
                evaluate(slice).map_err(|error| explain_unskippable(&self.bad_rows, error))
            };
            self.slicer
                .for_each(&batch, evaluate, |slice, collections| self.expand(slice, &collections, out))?;
        }

        if let (Some(_), Some(last)) = (&self.function_to_finish, batch.num_rows().checked_sub(1)) {
            self.last_row = Some(match batch.num_columns() {
                0 => batch.slice(last, 1),
                // Copy the last row, so that its batch can be freed.
                _ => take_record_batch(&batch, &UInt32Array::from(vec![last as u32]))?,
            });
        }
        Ok(())
    }

    /// Finishes the table function before forwarding the final watermark, which would make the function's
    /// rows late.
    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if watermark == MAX_WATERMARK {
            self.finish_function(out)?;
        }
        Ok(watermark)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.finish_function(out)
    }
}
