//! Continues the aggregates of DEFINE conditions that have no [running form](super::running), such as UDFs and
//! STDDEV, from the state of their accumulators.
//!
//! Invariant: a snapshot is only a cache of a function of a range of rows. It is not stored in checkpoints.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::batch_size::array_bytes;
use streamkeeper_sql_expr::spec::AggregateCall;

use super::Events;
use super::values::CallAccumulator;
use crate::join::row_store::RowStore;

/// Fewer rows than this are aggregated anew, which is as fast as continuing a snapshot.
const MIN_SNAPSHOT_ROWS: u64 = 32;

/// Maximum size of a snapshot's state. A larger one usually holds all values, so that copying it saves no time.
const MAX_STATE_BYTES: usize = 4096;

/// Identifies an aggregate among the conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReferenceId {
    /// The variable that the condition defines.
    pub(super) condition: usize,
    /// The position among the condition's references.
    pub(super) position: usize,
}

/// The latest snapshots of one partial match, which it shares with its successors.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshots(RefCell<Vec<Arc<Snapshot>>>);

#[derive(Debug)]
struct Snapshot {
    id: ReferenceId,
    /// Whether the state is a UDF's. In the other form of the condition, the same reference collects rows.
    is_udf: bool,
    rows: Range<u64>,
    /// The accumulator's state, or `None` if it is too large.
    state: Option<Vec<ArrayRef>>,
    /// The result, or `None` if it is too large.
    result: Option<ArrayRef>,
}

impl Snapshots {
    /// The result of `call` over `rows`.
    pub(super) fn result(
        &self,
        id: ReferenceId,
        call: &AggregateCall,
        rows: Range<u64>,
        events: &Events,
        store: &RowStore,
    ) -> OperatorResult<ArrayRef> {
        let is_udf = call.of_user.is_some();
        let mut snapshots = self.0.borrow_mut();
        let is_prefix = |snapshot: &&Arc<Snapshot>| {
            snapshot.id == id
                && snapshot.is_udf == is_udf
                && snapshot.rows.start == rows.start
                && snapshot.rows.end <= rows.end
        };
        let prefix = snapshots.iter().find(is_prefix);
        if let Some(result) = prefix.filter(|prefix| prefix.rows == rows).and_then(|same| same.result.clone())
        {
            return Ok(result);
        }

        let mut accumulator = CallAccumulator::new(call, 1)?;
        let mut new_rows = rows.clone();
        if let Some(Snapshot { state: Some(state), rows: done, .. }) = prefix.map(Arc::as_ref) {
            accumulator.aggregates.merge(1, &[0], state)?;
            new_rows.start = done.end;
        }
        let slots: Vec<u32> = new_rows.map(|row| events.slot(row)).collect();
        accumulator.update(&vec![0; slots.len()], &slots, store)?;
        let result = accumulator.results()?;
        if rows.end - rows.start < MIN_SNAPSHOT_ROWS {
            return Ok(result);
        }

        let was_too_large = prefix.is_some_and(|prefix| prefix.state.is_none());
        let state = if was_too_large { None } else { Some(accumulator.aggregates.state(&[0])?) };
        let snapshot = Snapshot {
            id,
            is_udf,
            rows,
            state: state.filter(|state| state.iter().map(array_bytes).sum::<usize>() <= MAX_STATE_BYTES),
            result: (array_bytes(&result) <= MAX_STATE_BYTES).then(|| result.clone()),
        };
        snapshots.retain(|other| other.id != id);
        snapshots.push(Arc::new(snapshot));
        Ok(result)
    }
}
