//! Aggregates over sliding frames, without subtraction.
//!
//! Retracting the rows that leave a frame is wrong for floating-point numbers: a large value absorbs its
//! neighbors, and one infinity turns all later results into NaN. Instead, each frame merges the partial
//! aggregates of the nodes of a segment tree that cover it. This also serves frames with holes.

use std::ops::Range;

use arrow::array::{Array, ArrayRef, RecordBatch};
use arrow::compute::concat;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_sql_expr::spec::AggregateCall;

use crate::aggregate::{Aggregates, sums_floats};

const FANOUT: usize = 8;
/// Number of nodes after which the frames collected so far are evaluated.
const CHUNK_NODES: usize = 16_384;

/// Whether a call accumulates floating-point numbers, and has a state of constant size.
pub(super) fn is_floating_point(call: &AggregateCall) -> bool {
    !call.distinct && sums_floats(call)
}

/// The result of `call` for each frame, which is `ranges_per_frame` consecutive `ranges` of `rows`.
///
/// Frames of up to `sequential_rows` are aggregated row by row, so their rounding depends only on their
/// values.
pub(super) fn aggregate(
    call: &AggregateCall,
    rows: &RecordBatch,
    ranges: &[Range<usize>],
    ranges_per_frame: usize,
    sequential_rows: usize,
) -> OperatorResult<ArrayRef> {
    let merged = |groups: &[u32], count: usize, states: &[ArrayRef]| {
        let mut aggregates = Aggregates::new(std::slice::from_ref(call), false)?;
        aggregates.merge(count, groups, states).map(|()| aggregates)
    };
    let ids = |count: usize| (0..count as u32).collect::<Vec<_>>();

    let mut count = rows.num_rows();
    let mut leaves = Aggregates::new(std::slice::from_ref(call), false)?;
    leaves.update(count, &ids(count), rows)?;
    let mut levels = vec![leaves.state(&ids(count))?];
    let mut level_starts = vec![0];

    let widest = ranges.iter().map(Range::len).filter(|rows| *rows > sequential_rows).max().unwrap_or(0);
    for level in 0..widest.checked_ilog(FANOUT).unwrap_or(0) as usize {
        let parents: Vec<u32> = (0..count).map(|node| (node / FANOUT) as u32).collect();
        level_starts.push(level_starts[level] + count);
        count = count.div_ceil(FANOUT);
        levels.push(merged(&parents, count, &levels[level])?.state(&ids(count))?);
    }

    let column =
        |column: usize| concat(&levels.iter().map(|level| level[column].as_ref()).collect::<Vec<_>>());
    let states = (0..levels[0].len()).map(column).collect::<Result<Vec<_>, _>>()?;

    let mut results = Vec::new();
    let mut nodes = Vec::new();
    let mut groups = Vec::new();
    let mut count = 0;
    for (row, frame) in ranges.chunks(ranges_per_frame).enumerate() {
        for range in frame {
            let depth = if range.len() > sequential_rows { level_starts.len() } else { 1 };
            append_covering_nodes(range.clone(), &level_starts[..depth], &mut nodes);
        }
        groups.resize(nodes.len(), count as u32);
        count += 1;
        if nodes.len() >= CHUNK_NODES || (row + 1) * ranges_per_frame == ranges.len() {
            results.extend(merged(&groups, count, &take_rows(&states, &nodes)?)?.evaluate(&ids(count))?);
            nodes.clear();
            groups.clear();
            count = 0;
        }
    }
    Ok(concat(&results.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>())?)
}

/// Appends the fewest nodes that cover `range` of the first level, from left to right.
fn append_covering_nodes(range: Range<usize>, level_starts: &[usize], nodes: &mut Vec<u32>) {
    let ids = |range: Range<usize>| range.map(|node| (level_starts[0] + node) as u32);
    let parents = range.start.div_ceil(FANOUT)..range.end / FANOUT;
    if level_starts.len() == 1 || parents.is_empty() {
        return nodes.extend(ids(range));
    }
    nodes.extend(ids(range.start..parents.start * FANOUT));
    append_covering_nodes(parents.clone(), &level_starts[1..], nodes);
    nodes.extend(ids(parents.end * FANOUT..range.end));
}
