//! The window aggregation operator: `GROUP BY` keys and a window.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::state::SnapshotFn;
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::session::SessionAggregateState;
use super::sliced::SlicedAggregate;
use crate::operators::account::{Footprint, SqlOperator};
use crate::operators::keyed::KeyedOperator;
use crate::plan::spec::{WindowAggregateSpec, WindowInput, WindowKind};

type Windows = Box<dyn SqlOperator>;

/// Aggregates rows by key and window, and emits a window's groups when the watermark has passed it.
pub struct WindowAggregate {
    spec: WindowAggregateSpec,
    of_groups: bool,
    windows: Option<Windows>,
}

impl WindowAggregate {
    /// The operator of `spec`.
    pub fn new(spec: WindowAggregateSpec) -> Self {
        Self { spec, of_groups: false, windows: None }
    }

    /// The same of what [`LocalWindowAggregate`](super::LocalWindowAggregate) gives. `spec` is that of the whole aggregation, whose windows are not SESSION.
    pub fn of_groups(spec: WindowAggregateSpec) -> Self {
        Self { spec, of_groups: true, windows: None }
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
                Box::new(KeyedOperator::of(sessions))
            }
            _ => Box::new(SlicedAggregate::new(&self.spec, self.of_groups)?),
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
