//! An operator that takes simulated time for each row. It is chained after a probe operator, and checks that
//! the rows of each of the probe's key groups arrive in order, even if the key group moves to another
//! subtask.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::monotonic;
use streamkeeper_dataflow::base::time::Clock;

use super::probe::{Ledger, ensure};
use super::scenario::RowCost;
use super::source::Rows;

/// Packs a key group and a row's 1-based number within that group into one sequence number. Rows of an
/// unkeyed probe have the sequence number 0.
pub(crate) fn sequence_number(group: u16, number: u64) -> u32 {
    u32::from(group) << 24 | number as u32
}

pub(crate) fn node(vertex: usize, cost: RowCost, ledger: &Ledger) -> OperatorNode<Rows, Rows> {
    let ledger = ledger.clone();
    let factory = move || -> Box<dyn Operator<Rows, Rows>> {
        Box::new(SlowStage {
            vertex,
            cost,
            ledger: ledger.clone(),
            clock: None,
            processed_rows: 0,
            was_fast: false,
        })
    };
    OperatorNode::new(format!("slow-{vertex}"), "slow", Arc::new(factory))
}

struct SlowStage {
    vertex: usize,
    cost: RowCost,
    ledger: Ledger,
    clock: Option<Arc<dyn Clock>>,
    processed_rows: usize,
    was_fast: bool,
}

impl Operator<Rows, Rows> for SlowStage {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = Some(context.clock.clone());
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: Rows, out: &mut dyn Output<Rows>) -> OperatorResult<()> {
        let mut entries = self.ledger.entries();
        entries.progress_count += 1;
        for &(_, _, sequence) in &batch.values {
            // A restart repeats rows, but must not skip any.
            let highest =
                entries.sequences.entry((self.vertex, sequence >> 24)).or_insert(sequence >> 24 << 24);
            ensure(sequence <= *highest + 1, "a row overtook an earlier row of its key")?;
            *highest = sequence.max(*highest);
        }

        let is_fast = self.processed_rows < self.cost.rows_before_slowdown;
        let cost_ms = if is_fast { 0 } else { self.cost.ms * batch.values.len() as u64 };
        monotonic::simulate(Some(monotonic::now() + Duration::from_millis(cost_ms)));
        if self.was_fast && !is_fast {
            let end_ms = self.clock.as_ref().expect("the operator should be open").now_ms() + cost_ms as i64;
            entries.slowdown_end_ms = entries.slowdown_end_ms.max(end_ms);
        }
        self.was_fast = is_fast;
        self.processed_rows += batch.values.len();

        drop(entries);
        out.emit(batch)
    }
}
