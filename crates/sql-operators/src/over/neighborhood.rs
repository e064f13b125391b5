//! Limits the recomputation of an updating OVER window to the rows near a change.
//!
//! If a result depends on `p` preceding and `f` following rows, a change affects the `f` rows before it and
//! the `p` rows after it. Their results depend on no row that is more than `p + f` rows, the *margin*, from
//! the change. The operator therefore evaluates the window on those rows only, as if they were the partition,
//! once without the change and once with it.
//!
//! Invariant: a row whose frame is truncated by the selection has no change in its frame. Its old and new
//! results are wrong but equal, so they are not emitted.

use std::ops::Bound::{Excluded, Unbounded};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int32Type;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{AggregateCall, Bound, Frame};

use super::frame_tree::is_floating_point;
use super::sorted_rows::{Partition, SortPosition};

/// Maximum frame size for which a floating-point aggregate is recomputed only near a change. It must then be
/// computed row by row to be repeatable, which is too slow for wider frames.
pub(super) const MAX_FLOATING_POINT_FRAME_ROWS: usize = 1024;

/// A row's partition key, position and slot.
pub(super) type SortedRow<'a> = (u32, &'a SortPosition, u32);

/// How many rows before and after a row determine its results.
#[derive(Debug, Clone, Default)]
pub(super) struct DependencyRange {
    preceding: usize,
    following: usize,
    /// The offset columns of LAG (direction -1) and LEAD (1).
    offsets: Vec<(usize, i64)>,
}

impl DependencyRange {
    /// The dependency range of these calls, or `None` if a result can depend on any row of the partition.
    pub(super) fn for_calls(frame: Frame, calls: &[AggregateCall]) -> Option<Self> {
        let mut range = Self::default();
        for call in calls {
            let direction = if call.function == F::Lead { 1 } else { -1 };
            match (call.function, frame) {
                (F::Lag | F::Lead, _) => match call.args.get(1) {
                    Some(column) => range.offsets.push((*column, direction)),
                    None => range.extend_to_offset(direction),
                },
                (_, Frame { rows: true, start: Bound::Offset(start), end: Bound::Offset(end) })
                    if depends_only_on_frame(call, start.abs_diff(end).saturating_add(1)) =>
                {
                    range.extend_to_offset(start);
                    range.extend_to_offset(end);
                }
                _ => return None,
            }
        }
        Some(range)
    }

    /// Extends the range to the LAG and LEAD offsets in `rows`. Call this for every row before the row is
    /// stored.
    pub(super) fn extend_to_offsets(&mut self, rows: &RecordBatch) {
        for (column, direction) in self.offsets.clone() {
            let offsets = rows.column(column).as_primitive_opt::<Int32Type>();
            for offset in offsets.into_iter().flatten() {
                self.extend_to_offset(i64::from(offset.unwrap_or(1)) * direction);
            }
        }
    }

    fn extend_to_offset(&mut self, offset: i64) {
        let side = if offset < 0 { &mut self.preceding } else { &mut self.following };
        *side = (*side).max(usize::try_from(offset.unsigned_abs()).unwrap_or(usize::MAX));
    }

    pub(super) fn margin(&self) -> usize {
        self.preceding.saturating_add(self.following)
    }
}

/// Whether a result is independent of the rows that have left the frame, including its rounding and its
/// order.
fn depends_only_on_frame(call: &AggregateCall, frame_rows: u64) -> bool {
    if is_floating_point(call) {
        return frame_rows <= MAX_FLOATING_POINT_FRAME_ROWS as u64;
    }
    match call.function {
        F::Count | F::Min | F::Max => true,
        F::Sum | F::Sum0 | F::Avg | F::FirstValue | F::LastValue | F::ListAgg | F::ArrayAgg => {
            !call.distinct && call.of_user.is_none()
        }
        _ => false,
    }
}

/// A row that was inserted into a partition, or removed from it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edit {
    pub(super) key: u32,
    pub(super) position: SortPosition,
    pub(super) slot: u32,
    pub(super) is_insert: bool,
}

/// The rows near the changes of one batch, in order.
pub(super) struct Neighborhoods<'a> {
    margin: usize,
    /// Whether the calls are running aggregates. If so, the margin counts peer groups, because peers share a
    /// result. The end of each partition is included too, because the accumulators continue from there.
    is_running: bool,
    /// The selected rows without the changes.
    pub(super) before: Vec<SortedRow<'a>>,
    /// The selected rows with the changes.
    pub(super) after: Vec<SortedRow<'a>>,
}

impl<'a> Neighborhoods<'a> {
    pub(super) fn new(margin: usize, is_running: bool) -> Self {
        // Running aggregates need two more peer groups: one holds the changed row's peers, and the first row
        // of the other marks the end of the last group.
        let margin = margin.saturating_add(if is_running { 2 } else { 0 });
        Self { margin, is_running, before: Vec::new(), after: Vec::new() }
    }

    /// Adds the rows near `edits`, which must be sorted and already applied to `partition`.
    pub(super) fn add(&mut self, partition: &'a Partition, edits: &'a [Edit]) {
        let Some(key) = edits.first().map(|edit| edit.key) else { return };
        let mut previous = None;
        for edits in edits.chunk_by(|a, b| a.position == b.position) {
            let Edit { position, slot, is_insert, .. } = &edits[0];
            self.add_gap(key, partition, previous, Some(position));
            // Two edits at one position mean that the same batch inserted and removed the row.
            if edits.len() == 1 {
                if *is_insert { &mut self.after } else { &mut self.before }.push((key, position, *slot));
            }
            previous = Some(position);
        }
        self.add_gap(key, partition, previous, None);
    }

    /// Adds both ends of the unchanged rows between two edits. `None` is an end of the partition.
    fn add_gap(
        &mut self,
        key: u32,
        partition: &'a Partition,
        from: Option<&SortPosition>,
        to: Option<&SortPosition>,
    ) {
        let gap = partition.range((from.map_or(Unbounded, Excluded), to.map_or(Unbounded, Excluded)));
        let mut rows = gap.map(|(position, (slot, _))| (key, position, *slot));
        let first = self.after.len();
        if from.is_some() {
            self.take_margin(rows.by_ref());
        }
        if to.is_some() || self.is_running {
            let reversed = self.after.len();
            self.take_margin(rows.rev());
            self.after[reversed..].reverse();
        }
        self.before.extend_from_slice(&self.after[first..]);
    }

    fn take_margin(&mut self, rows: impl Iterator<Item = SortedRow<'a>>) {
        let mut taken = 0;
        let mut previous = None;
        for row in rows {
            let order = &row.1.0;
            taken += usize::from(!self.is_running || previous.replace(order) != Some(order));
            self.after.push(row);
            if taken >= self.margin {
                break;
            }
        }
    }
}
