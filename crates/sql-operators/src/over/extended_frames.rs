//! Finds the rows in an [`ExtendedFrame`]: GROUPS, RANGE with computed bounds, and EXCLUDE.
//!
//! An exclusion cuts a hole into a frame, which accumulators cannot slide over in order. Each frame is
//! therefore a list of ranges, which [`super::frame_tree`] aggregates.
//!
//! Invariant: the ranges of a frame are disjoint and ascending.

use std::ops::Range;

use arrow::array::make_comparator;
use arrow::compute::SortOptions;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::{Bound, ExtendedFrame, Frame, FrameExclusion, FrameUnits};

use super::partitions::{NullDistance, SortedPartitions};

/// The number of ranges per frame: the rows before the exclusion, the current row, and the rows after the
/// exclusion.
pub(super) const RANGES_PER_FRAME: usize = 3;

impl SortedPartitions<'_> {
    /// The [`RANGES_PER_FRAME`] ranges of each row's frame.
    pub(super) fn extended_frames(&self, frame: ExtendedFrame) -> OperatorResult<Vec<Range<usize>>> {
        let ExtendedFrame { units, start, end, exclusion } = frame;
        let frames = match units {
            FrameUnits::Rows | FrameUnits::Range => {
                self.frames(Frame { rows: units == FrameUnits::Rows, start, end }, NullDistance::Any)?
            }
            FrameUnits::Groups => self.group_frames(start, end),
            FrameUnits::ComputedRange => self.computed_frames(start, end)?,
        };

        let mut ranges = Vec::with_capacity(frames.len() * RANGES_PER_FRAME);
        for (row, frame) in frames.into_iter().enumerate() {
            let excluded = match exclusion {
                FrameExclusion::NoOthers => frame.end..frame.end,
                FrameExclusion::CurrentRow => row..row + 1,
                FrameExclusion::Group | FrameExclusion::Ties => self.peers[row].clone(),
            };
            let has_current_row = exclusion == FrameExclusion::Ties && frame.contains(&row);
            ranges.push(frame.start..excluded.start.clamp(frame.start, frame.end));
            ranges.push(row..row + usize::from(has_current_row));
            ranges.push(excluded.end.clamp(frame.start, frame.end)..frame.end);
        }
        Ok(ranges)
    }

    fn group_frames(&self, start: Bound, end: Bound) -> Vec<Range<usize>> {
        let mut frames = Vec::with_capacity(self.peers.len());
        // The first row of each peer group, and the end of the partition.
        let mut boundaries = Vec::new();
        for partition in &self.partitions {
            boundaries.clear();
            boundaries.extend(partition.clone().filter(|row| self.peers[*row].start == *row));
            let groups = boundaries.len();
            boundaries.push(partition.end);

            let boundary = |group: usize, offset: i64| {
                boundaries[(group as i64).saturating_add(offset).clamp(0, groups as i64) as usize]
            };
            for group in 0..groups {
                let first =
                    if let Bound::Offset(offset) = start { boundary(group, offset) } else { partition.start };
                let last =
                    if let Bound::Offset(offset) = end { boundary(group + 1, offset) } else { partition.end };
                frames.resize(boundary(group, 1), first.min(last)..last);
            }
        }
        frames
    }

    fn computed_frames(&self, start: Bound, end: Bound) -> OperatorResult<Vec<Range<usize>>> {
        let [key, value, start_value, end_value] = self.order else {
            return Err(OperatorError::fatal("RANGE with an offset requires exactly one ORDER BY column"));
        };
        let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
        let values = self.column(value.column)?;
        let compare_to_start = make_comparator(&values, &self.column(start_value.column)?, options)?;
        let compare_to_end = make_comparator(&values, &self.column(end_value.column)?, options)?;

        let mut frames = Vec::with_capacity(self.peers.len());
        for partition in &self.partitions {
            // As in PostgreSQL, a bound never moves back.
            let mut first = partition.start;
            let mut last = if end == Bound::Unbounded { partition.end } else { partition.start };
            for row in partition.clone() {
                while start != Bound::Unbounded
                    && first < partition.end
                    && compare_to_start(first, row).is_lt()
                {
                    first += 1;
                }
                while last < partition.end && compare_to_end(last, row).is_le() {
                    last += 1;
                }
                frames.push(first.min(last)..last);
            }
        }
        Ok(frames)
    }
}
