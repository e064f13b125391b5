//! Narrows the candidates of a probe row by inequalities, as in `ip BETWEEN lo AND hi`.
//!
//! The build rows of each key are sorted by one value (`lo`), so a binary search applies its bounds. A
//! [`MaxTree`] over a second value (`hi`) skips the rows that miss its bound, in logarithmic time per candidate.
//!
//! Invariant: no matching row is skipped. The join still evaluates its whole condition for the candidates.

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float32Type, Float64Type};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::key_index::{KeyIndex, Span};
use super::table::evaluate;
use super::{RangeBound, RangeCondition};
use crate::expr::ExprRef;
use crate::integer_columns::widen;

/// An integer that is ordered like the number or time that it stands for.
pub(super) type Ordinal = i128;

/// The ordinal of NULL, which satisfies no bound.
const NULL: Ordinal = Ordinal::MIN;

/// The lower bound that all values satisfy.
pub(super) const LOWEST: Ordinal = NULL + 1;

/// The ordinal of each row's value of `expr`.
fn ordinals(expr: &ExprRef, batch: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
    let column = evaluate(expr, batch)?;
    let mut ordinals = ordinals_ignoring_nulls(&column)?;
    if let Some(nulls) = column.nulls() {
        (!nulls.inner()).set_indices().for_each(|row| ordinals[row] = NULL);
    }
    Ok(ordinals)
}

fn ordinals_ignoring_nulls(column: &ArrayRef) -> OperatorResult<Vec<Ordinal>> {
    if let Some(values) = widen(column) {
        return Ok(values.iter().map(|value| Ordinal::from(*value)).collect());
    }

    Ok(match column.data_type() {
        ArrowType::Decimal128(..) => column.as_primitive::<Decimal128Type>().values().to_vec(),
        ArrowType::Float32 => column
            .as_primitive::<Float32Type>()
            .values()
            .iter()
            .map(|value| float_ordinal(f64::from(*value)))
            .collect(),
        ArrowType::Float64 => {
            column.as_primitive::<Float64Type>().values().iter().copied().map(float_ordinal).collect()
        }
        other => return Err(OperatorError::fatal(format!("a range index cannot order Arrow type {other}"))),
    })
}

/// Both zeros are equal. NaN is the largest value, in case a comparison accepts it.
fn float_ordinal(value: f64) -> Ordinal {
    let magnitude = Ordinal::from(value.abs().to_bits());
    if value.is_nan() {
        Ordinal::from(u64::MAX)
    } else if value < 0.0 {
        -magnitude
    } else {
        magnitude
    }
}

/// The inclusive lower bound that each probe row sets. An upper bound is negated, as the values must be too.
fn lower_bounds(bound: &RangeBound, batch: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
    let mut limits = ordinals(&bound.limit, batch)?;
    for limit in &mut limits {
        *limit = match *limit {
            NULL => Ordinal::MAX,
            limit if bound.is_upper => -limit + Ordinal::from(bound.is_strict),
            limit => limit + Ordinal::from(bound.is_strict),
        };
    }
    Ok(limits)
}

/// A segment tree that finds the next position whose value reaches a threshold.
pub(super) struct MaxTree {
    /// Node `n` is the maximum of the nodes `2n` and `2n + 1`. The second half holds the values.
    nodes: Vec<Ordinal>,
}

impl MaxTree {
    pub(super) fn new(values: impl ExactSizeIterator<Item = Ordinal>) -> Self {
        let leaves = values.len().next_power_of_two();
        let mut nodes = Vec::with_capacity(2 * leaves);
        nodes.resize(leaves, NULL);
        nodes.extend(values);
        nodes.resize(2 * leaves, NULL);
        for node in (1..leaves).rev() {
            nodes[node] = nodes[2 * node].max(nodes[2 * node + 1]);
        }
        Self { nodes }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.nodes[..])
    }

    /// The first position in the nonempty `span` whose value is at least `threshold`.
    pub(super) fn find(&self, span: Span, threshold: Ordinal) -> Option<u32> {
        let leaves = self.nodes.len() / 2;
        let mut node = leaves + span.start as usize;
        while self.nodes[node] < threshold {
            // Move to the largest subtree that begins after this one.
            node += 1;
            node >>= node.trailing_zeros();
            if node == 1 {
                return None;
            }
        }

        while node < leaves {
            node = 2 * node + usize::from(self.nodes[2 * node] < threshold);
        }
        Some((node - leaves) as u32).filter(|position| *position < span.end)
    }

    /// Excludes a position from all further searches.
    pub(super) fn remove(&mut self, position: u32) {
        let mut node = self.nodes.len() / 2 + position as usize;
        self.nodes[node] = NULL;
        while node > 1 {
            node /= 2;
            self.nodes[node] = self.nodes[2 * node].max(self.nodes[2 * node + 1]);
        }
    }
}

/// The values by which the rows of each key are sorted, by position.
pub(super) struct SortedValues(Vec<Ordinal>);

impl SortedValues {
    /// Sorts the rows of each key in `index` by the value of `range`.
    pub(super) fn new(
        range: &RangeCondition,
        build: &RecordBatch,
        index: &mut KeyIndex,
    ) -> OperatorResult<Self> {
        let values = ordinals(&range.value, build)?;
        index.sort_spans_by(|row| values[row as usize]);
        Ok(Self(index.rows.iter().map(|row| values[*row as usize]).collect()))
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.0[..])
    }

    /// Restricts the spans to the values within the bounds of their probe rows, and drops the empty ones.
    pub(super) fn narrow(
        &self,
        range: &RangeCondition,
        probe: &RecordBatch,
        spans: &mut Vec<Span>,
    ) -> OperatorResult<()> {
        for bound in &range.bounds {
            let limits = lower_bounds(bound, probe)?;
            for span in spans.iter_mut() {
                let limit = limits[span.probe_row as usize];
                let values = &self.0[span.start as usize..span.end as usize];
                if bound.is_upper {
                    span.end = span.start + values.partition_point(|value| *value <= -limit) as u32;
                    if values.first() == Some(&NULL) {
                        span.start += values.partition_point(|value| *value == NULL) as u32;
                    }
                } else {
                    span.start += values.partition_point(|value| *value < limit) as u32;
                }
            }
        }
        spans.retain(|span| !span.is_empty());
        Ok(())
    }
}

/// A tree in which the rows that satisfy the first bound of `range` reach their [`thresholds`].
pub(super) fn bound_tree(
    range: &RangeCondition,
    build: &RecordBatch,
    index: &KeyIndex,
) -> OperatorResult<MaxTree> {
    let values = ordinals(&range.value, build)?;
    let is_negated = range.bounds[0].is_upper;
    Ok(MaxTree::new(index.rows.iter().map(|row| match values[*row as usize] {
        value if is_negated && value != NULL => -value,
        value => value,
    })))
}

/// The threshold of each probe row in the [`bound_tree`] of `range`.
pub(super) fn thresholds(range: &RangeCondition, probe: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
    lower_bounds(&range.bounds[0], probe)
}
