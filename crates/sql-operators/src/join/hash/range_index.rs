//! Narrows the candidates of a probe row by inequalities, as in `ip BETWEEN lo AND hi`.
//!
//! The build rows of each key are sorted by one value (`lo`), so a binary search finds the rows within the
//! bounds on that value. A [`MaxTree`] over a second value (`hi`) skips the rows that violate the bound on
//! `hi`, in logarithmic time per candidate.
//!
//! Invariant: no matching row is skipped. The join still evaluates its whole condition for the candidates.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;

use super::key_index::{KeyIndex, Span};
use crate::join::range::{NULL, Ordinal, RangeCondition, lower_bounds, ordinals};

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

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.nodes[..])
    }

    /// The first position in the nonempty `span` whose value is at least `threshold`.
    pub(super) fn find(&self, span: Span, threshold: Ordinal) -> Option<u32> {
        let leaves = self.nodes.len() / 2;
        let mut node = leaves + span.start as usize;
        while self.nodes[node] < threshold {
            // Move to the largest subtree that begins right after the subtree of `node`.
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

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.0[..])
    }

    /// Restricts the spans to the values within the bounds of their probe rows, and drops the empty ones.
    pub(super) fn narrow_spans(
        &self,
        range: &RangeCondition,
        probe: &RecordBatch,
        spans: &mut Vec<Span>,
    ) -> OperatorResult<()> {
        if range.is_complement {
            *spans = self.without_values(spans, &ordinals(&range.bounds[0].limit, probe)?);
            return Ok(());
        }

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

    /// The parts of each span below and above the value that its probe row excludes.
    fn without_values(&self, spans: &[Span], excluded: &[Ordinal]) -> Vec<Span> {
        let mut parts = Vec::with_capacity(spans.len());
        for span in spans {
            let excluded = excluded[span.probe_row as usize];
            if excluded == NULL {
                continue;
            }

            let values = &self.0[span.start as usize..span.end as usize];
            let end_of = |last: Ordinal| span.start + values.partition_point(|value| *value <= last) as u32;
            parts.push(Span { start: end_of(NULL), end: end_of(excluded - 1), ..*span });
            parts.push(Span { start: end_of(excluded), ..*span });
        }
        parts.retain(|part| !part.is_empty());
        parts
    }
}
