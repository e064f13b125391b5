//! The Calc operator: a combined projection and filter on whole batches.
//!
//! Invariant: rows that pass keep their row kind and their order, and unchanged columns are shared with the
//! input where possible. The live configuration is constant between barriers, and CURRENT_WATERMARK between
//! watermarks. A batch whose results would be too large is evaluated and emitted in slices.

mod failed_rows;

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch, RecordBatchOptions};
use arrow::compute::{FilterBuilder, filter_record_batch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{KnownFault, WarningKind};
use streamkeeper_sql_expr::batch_size::array_bytes;
use streamkeeper_sql_expr::expr::budget::{Slicer, charge_growth};
use streamkeeper_sql_expr::expr::live_config::{bind_config, missing};
use streamkeeper_sql_expr::expr::projection::FilteredProjection;
use streamkeeper_sql_expr::expr::subset::select_rows;
use streamkeeper_sql_expr::expr::watermark::{bind_watermark, reads_watermark};
use streamkeeper_sql_expr::expr::{ColumnarValue, EvalError, ExprRef, ScalarExpr, clock, fold};
use streamkeeper_sql_expr::spec::CalcSpec;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::Field;

pub use self::failed_rows::FailedRowMatch;
use super::account::{Footprint, SqlOperator};
pub(crate) use crate::row_kinds::changelog_schema;
use crate::row_kinds::missing_row_kind;

/// Projects and filters.
#[derive(Debug)]
pub struct Calc {
    spec: CalcSpec,
    program: FilteredProjection,
    schema: SchemaRef,
    config: Arc<ConfigSnapshot>,
    watermark: Timestamp,
    reads_watermark: bool,
    slicer: Slicer,
    failed_row_match: Option<FailedRowMatch>,
    /// The input columns, for dead letters.
    input: Vec<Field>,
    bad_rows: BadRows,
    /// The missing-configuration warnings that were already logged. `None` except in the first subtask, which
    /// alone logs them.
    warnings: Option<BTreeSet<String>>,
}

impl Calc {
    /// Creates a Calc with a projection, a filter, or both.
    pub fn new(mut spec: CalcSpec) -> Self {
        let program = FilteredProjection::unshared(spec.filter.take(), spec.projection.take());
        Self::with_program(spec, program)
    }

    /// Evaluates `program` instead of the filter and the projection of `spec`.
    pub fn with_program(spec: CalcSpec, program: FilteredProjection) -> Self {
        let schema = changelog_schema(&spec.output, spec.changelog);
        let live = spec.live.iter();
        let mut expressions = live.flat_map(|live| live.projection.iter().flatten().chain(&live.filter));
        let reads_watermark = expressions.any(reads_watermark);

        Self {
            spec,
            program,
            schema,
            config: Arc::default(),
            watermark: MIN_WATERMARK,
            reads_watermark,
            slicer: Slicer::default(),
            failed_row_match: None,
            input: Vec::new(),
            bad_rows: BadRows::default(),
            warnings: None,
        }
    }

    /// Sets how a later change cancels a failed row of `input`. With `None`, any error fails the job.
    pub fn with_failed_row_match(self, failed_row_match: Option<FailedRowMatch>, input: &[Field]) -> Self {
        Self { failed_row_match, input: input.to_vec(), ..self }
    }

    /// The output schema.
    pub(crate) fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    /// Recompiles the filter and the projection, with the configuration and the watermark as constants.
    fn recompile(&mut self) -> OperatorResult<()> {
        let Some(live) = &self.spec.live else { return Ok(()) };
        let bind = |expr: &ScalarExpr| {
            fold(&bind_watermark(&bind_config(expr, &self.config), self.watermark), &live.context)
        };
        let filter = live.filter.as_ref().map(bind);
        let outputs = live.projection.as_ref().map(|outputs| outputs.iter().map(bind).collect::<Vec<_>>());

        self.program = FilteredProjection::compile(filter.as_ref(), outputs.as_deref(), &live.context)
            .map_err(|error| OperatorError::coded(SqlError::from(error), false))?;
        Ok(())
    }

    /// Logs a warning for each configuration document or key that has become missing.
    fn warn_of_missing_config(&mut self) {
        let (Some(live), Some(reported)) = (&self.spec.live, &mut self.warnings) else { return };
        let expressions = live.projection.iter().flatten().chain(&live.filter);
        let current: BTreeSet<String> = expressions.flat_map(|expr| missing(expr, &self.config)).collect();
        current
            .difference(reported)
            .for_each(|text| notice::warn(WarningKind::Fault(KnownFault::MissingConfigKey), text));
        *reported = current;
    }

    /// Filters and projects a batch. Returns `None` if no row passes.
    fn filter_and_project(&self, batch: &RecordBatch) -> OperatorResult<Option<RecordBatch>> {
        // Freeze the clock, so that time functions return the same time in all columns of a row.
        let _clock = clock::hold();
        let FilteredProjection { before_filter, filter, read_after_filter, outputs, .. } = &self.program;
        let extended = before_filter.append_to(batch.clone()).map_err(to_operator_error)?;
        let mask = match filter.as_ref().map(|filter| select(filter, &extended)).transpose()? {
            Some(Selection::None) => return Ok(None),
            Some(Selection::Some(mask)) => Some(mask),
            Some(Selection::All) | None => None,
        };

        let Some(outputs) = outputs else {
            let selected =
                mask.map_or_else(|| Ok(batch.clone()), |mask| filter_record_batch(batch, &mask))?;
            return self.output_batch(selected.columns().to_vec(), selected.num_rows()).map(Some);
        };

        let kinds = if self.spec.changelog {
            Some(batch.columns().last().ok_or_else(|| missing_row_kind("calc"))?)
        } else {
            None
        };
        let Some(mask) = mask else { return self.project(outputs, extended, kinds.cloned()).map(Some) };

        let predicate = FilterBuilder::new(&mask).optimize().build();
        let selected = match read_after_filter {
            Some(columns) => select_rows(&extended, columns, predicate.count(), |c| predicate.filter(c))?,
            None => filter_record_batch(&extended, &mask)?,
        };
        self.project(outputs, selected, kinds.map(|kinds| predicate.filter(kinds)).transpose()?).map(Some)
    }

    fn project(
        &self,
        outputs: &[ExprRef],
        batch: RecordBatch,
        kinds: Option<ArrayRef>,
    ) -> OperatorResult<RecordBatch> {
        let rows = batch.num_rows();
        let bytes = |columns: &[ArrayRef]| columns.iter().map(array_bytes).sum::<usize>();
        let input_bytes = bytes(batch.columns());

        let evaluate = || {
            let batch = self.program.after_filter.append_to(batch)?;
            outputs.iter().map(|expr| expr.eval(&batch)?.into_array(rows)).collect::<Result<Vec<_>, _>>()
        };
        let growth = |values: &Vec<ArrayRef>| bytes(values).saturating_sub(input_bytes);
        let mut columns = charge_growth(evaluate, growth).map_err(to_operator_error)?;

        columns.extend(kinds);
        self.output_batch(columns, rows)
    }

    fn output_batch(&self, columns: Vec<ArrayRef>, rows: usize) -> OperatorResult<RecordBatch> {
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(Arc::clone(&self.schema), columns, &options)?)
    }
}

impl SqlOperator for Calc {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for Calc {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.warnings = (context.subtask == 0).then(BTreeSet::new);
        self.on_config(&context.config)
    }

    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.config = config.clone();
        self.warn_of_missing_config();
        self.recompile()
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.reads_watermark && watermark > self.watermark {
            self.watermark = watermark;
            self.recompile()?;
        }
        Ok(watermark)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if let Some(matching) = &self.failed_row_match
            && self.bad_rows.is_tolerant()
        {
            return self.process_withholding_bad_rows(&batch, matching, out);
        }

        let emit = |_: &RecordBatch, rows: Option<RecordBatch>| rows.map_or(Ok(()), |rows| out.emit(rows));
        let evaluate =
            |slice: &RecordBatch| self.filter_and_project(slice).map_err(|error| self.with_remedy(error));
        self.slicer.for_each(&batch, evaluate, emit)
    }
}

/// The rows of a batch that pass a filter.
pub(crate) enum Selection {
    All,
    None,
    Some(BooleanArray),
}

/// The rows for which `condition` is true (neither false nor NULL).
pub(crate) fn select(condition: &ExprRef, batch: &RecordBatch) -> OperatorResult<Selection> {
    let value = condition.eval(batch).map_err(to_operator_error)?;
    let (ColumnarValue::Array(array) | ColumnarValue::Scalar(array)) = &value;
    let mask = array.as_any().downcast_ref::<BooleanArray>().ok_or_else(|| {
        OperatorError::fatal(format!("a condition must be BOOLEAN, but it is {}", condition.data_type()))
    })?;

    let selected = mask.true_count();
    Ok(match value {
        _ if selected == 0 => Selection::None,
        ColumnarValue::Scalar(_) => Selection::All,
        ColumnarValue::Array(_) if selected == batch.num_rows() => Selection::All,
        ColumnarValue::Array(_) => Selection::Some(mask.clone()),
    })
}

pub(crate) fn to_operator_error(error: EvalError) -> OperatorError {
    error.into_task_failure()
}

#[cfg(test)]
mod tests;
