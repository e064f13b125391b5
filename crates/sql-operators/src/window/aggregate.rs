//! The window aggregation operator: `GROUP BY` keys and a window.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::{WindowAggregateSpec, WindowInput, WindowKind, WindowTableFunctionSpec};
use streamkeeper_types::schema::{Field, TypeKind};

use super::assign::LocalClock;
use super::session::SessionAggregateState;
use super::sliced::SlicedAggregate;
use super::table_function::WindowTableFunction;
use crate::account::{Footprint, SqlOperator};
use crate::keyed::KeyedOperator;

type Windows = Box<dyn SqlOperator>;

/// Aggregates rows by key and window, and emits a window's groups when the watermark has passed it.
pub struct WindowAggregate {
    spec: WindowAggregateSpec,
    is_global_phase: bool,
    /// The time zone of attached windows, whose bounds are already columns of the input rows.
    time_zone: Option<String>,
    /// Appends the windows to each row, for a HOP whose size is not a multiple of its slide.
    assigner: Option<WindowTableFunction>,
    windows: Option<Windows>,
}

/// Passes rows on to the aggregation, which emits only at watermarks.
struct AggregationInput<'a>(&'a mut Windows);

impl Output<RecordBatch> for AggregationInput<'_> {
    fn emit(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.0.on_batch(0, batch, &mut Vec::new())
    }
}

/// Splits an aggregation into a window table function, and the aggregation of the windows that it appends.
fn split_off_table_function(spec: &WindowAggregateSpec) -> (WindowTableFunction, WindowAggregateSpec) {
    let width = spec.input.len();
    let mut input = spec.input.clone();
    let appended = ["window_start", "window_end", "window_time"];
    input.extend(appended.map(|name| Field::new(name, TypeKind::Timestamp(3).into())));
    let assigner = WindowTableFunction::new(WindowTableFunctionSpec {
        input: spec.input.clone(),
        window: spec.window.clone(),
        keys: Vec::new(),
        output: input.clone(),
    });
    let window = WindowInput::Attached { start: width, end: width + 1 };
    (assigner, WindowAggregateSpec { input, window, ..spec.clone() })
}

impl WindowAggregate {
    /// Creates a single-phase window aggregation.
    pub fn new(spec: WindowAggregateSpec) -> Self {
        Self { spec, is_global_phase: false, time_zone: None, assigner: None, windows: None }
    }

    /// Creates the global phase, which merges the output of
    /// [`LocalWindowAggregate`](super::LocalWindowAggregate). `spec` describes the whole aggregation, and
    /// must not use SESSION windows.
    pub fn of_groups(spec: WindowAggregateSpec) -> Self {
        Self { is_global_phase: true, ..Self::new(spec) }
    }

    /// Sets the time zone of attached windows that were derived from a TIMESTAMP_LTZ column.
    #[must_use]
    pub fn with_time_zone(self, time_zone: Option<String>) -> Self {
        Self { time_zone, ..self }
    }

    fn windows(&mut self) -> OperatorResult<&mut Windows> {
        self.windows.as_mut().ok_or_else(|| OperatorError::fatal("the operator was not opened"))
    }
}

impl SqlOperator for WindowAggregate {
    fn footprint(&self) -> Footprint<'_> {
        self.windows.as_ref().map_or(Footprint::Resident(0), |windows| windows.footprint())
    }
}

impl Operator<RecordBatch, RecordBatch> for WindowAggregate {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let windows: Windows = match &self.spec.window {
            WindowInput::TimeColumn { column, time_zone, kind: WindowKind::Session { gap_ms } } => {
                let sessions =
                    SessionAggregateState::new(&self.spec, *column, time_zone.as_deref(), *gap_ms)?;
                Box::new(KeyedOperator::from_logic(sessions))
            }
            WindowInput::TimeColumn {
                time_zone, kind: WindowKind::Hop { slide_ms, size_ms, .. }, ..
            } if size_ms.checked_rem(*slide_ms).is_some_and(|rest| rest != 0) && !self.is_global_phase => {
                let (assigner, spec) = split_off_table_function(&self.spec);
                self.assigner.insert(assigner).open(context)?;
                let clock = LocalClock::new(time_zone.as_deref())?;
                Box::new(SlicedAggregate::new(&spec)?.with_attached_clock(clock))
            }
            _ => {
                let clock = LocalClock::new(self.time_zone.as_deref())?;
                Box::new(SlicedAggregate::new(&self.spec)?.with_attached_clock(clock))
            }
        };
        self.windows.insert(windows).open(context)
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.windows()?.reassign(context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if let (Some(assigner), Some(windows)) = (&mut self.assigner, &mut self.windows) {
            return assigner.on_batch(input, batch, &mut AggregationInput(windows));
        }
        self.windows()?.on_batch(input, batch, out)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.windows()?.on_watermark(watermark, out)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.windows.iter_mut().for_each(|windows| windows.builds_on(checkpoint));
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.windows()?.snapshot(checkpoint)
    }
}
