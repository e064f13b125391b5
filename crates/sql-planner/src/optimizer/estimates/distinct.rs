//! Estimates how often the values of a join key repeat, from declared keys, statistics or a sample.
//!
//! A sample yields the *effective* distinct count: the row count, divided by the number of rows that share the
//! value of a random row. It equals the real count for uniform values. With skew it is lower, and so still predicts
//! the size of a join.

use std::collections::{BTreeSet, HashMap};

use streamkeeper_sql_expr::expr::error_values::{calls_udf, or_else};
use streamkeeper_sql_expr::expr::ordinals::{
    INFINITY, Ordinal, column_ordinals, is_hashable, literal_ordinal, ordinal,
};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, compile, literal_int};
use streamkeeper_sql_expr::spec::JoinKind;

use super::{ColumnEstimate, Estimator};
use crate::optimizer::calc::node_count;
use crate::plan::digest::{digest, expressions};
use crate::plan::keys::Keys;
use crate::plan::{Node, Plan, Table};

/// A key is traced to its table only up to this size. Each level of nested views could double it.
const MAX_KEY_NODES: usize = 100;

/// Numbers are assumed to fill their range if it has at most this many values per row.
const MAX_DENSE_RANGE_PER_ROW: f64 = 16.0;

/// The share of its larger input that a join is cautiously assumed to retain.
const MIN_JOIN_SHARE: f64 = 0.25;

impl Estimator<'_> {
    /// The number of rows that share the `keys` of a random row. `None` if there is no evidence.
    pub(in crate::optimizer) fn rows_per_key(&mut self, plan: &Plan, keys: &[ScalarExpr]) -> Option<f64> {
        if is_unique(plan, keys) {
            return Some(1.0);
        }
        Some((self.cautious_rows(plan)? / self.distinct_count(plan, keys)?).max(1.0))
    }

    /// An estimated row count in which each join stays close to its larger input. The errors of plain estimates
    /// multiply with each join, in either direction.
    pub(in crate::optimizer) fn cautious_rows(&mut self, plan: &Plan) -> Option<f64> {
        let digest = digest(plan);
        if let Some(cached) = self.cautious_row_counts.get(&digest) {
            return Some(*cached);
        }

        let mut rows = self.estimate(plan)?.rows;
        match &plan.node {
            Node::Calc { input, .. } => rows *= self.cautious_rows(input)? / self.estimate(input)?.rows,
            Node::Join { left, right, kind, .. } => {
                let mut input_rows = self.cautious_rows(left)?;
                if !matches!(kind, JoinKind::Semi | JoinKind::Anti) {
                    input_rows = input_rows.max(self.cautious_rows(right)?);
                }
                rows = rows.clamp(input_rows * MIN_JOIN_SHARE, input_rows);
            }
            _ => {}
        }
        self.cautious_row_counts.insert(digest, rows);
        Some(rows)
    }

    /// The number of distinct `keys` in the unfiltered tables of a plan. `None` if there is no evidence.
    pub(in crate::optimizer) fn distinct_count(&mut self, plan: &Plan, keys: &[ScalarExpr]) -> Option<f64> {
        if keys.iter().all(ScalarExpr::is_constant) {
            return Some(1.0);
        }
        if keys.iter().any(|key| node_count(key) > MAX_KEY_NODES || calls_udf(key) || !key.is_deterministic())
        {
            return None;
        }

        let cache_key = digest(plan) + &expressions(keys);
        if let Some(cached) = self.distinct_counts.get(&cache_key) {
            return *cached;
        }
        let count = match &plan.node {
            Node::Scan { table, columns } => self.count_in_table(plan, table, columns, keys),
            Node::Calc { input, projection, .. } => self.distinct_count(
                input,
                &Vec::from_iter(keys.iter().map(|key| key.inline_columns(projection))),
            ),
            _ => self.count_in_operands(plan, keys),
        };
        self.distinct_counts.insert(cache_key, count);
        count
    }

    /// Assumes that the keys of different operands are independent.
    fn count_in_operands(&mut self, plan: &Plan, keys: &[ScalarExpr]) -> Option<f64> {
        let operands = plan.node.operands();
        let mut keys_by_operand = vec![Vec::new(); operands.len()];
        for key in keys.iter().filter(|key| !key.is_constant()) {
            let origins = key.columns().into_iter().map(|column| Some((column, plan.origin(column)?)));
            let origins: HashMap<usize, (usize, usize)> = origins.collect::<Option<_>>()?;
            let (operand, _) = *origins.values().next()?;
            if origins.values().any(|(other, _)| *other != operand) {
                return None;
            }
            keys_by_operand[operand].push(key.remap_columns(&|column| origins[&column].1));
        }
        operands
            .into_iter()
            .zip(keys_by_operand)
            .map(|(operand, keys)| self.distinct_count(operand, &keys))
            .product()
    }

    fn count_in_table(
        &mut self,
        scan: &Plan,
        table: &Table,
        scanned: &[usize],
        keys: &[ScalarExpr],
    ) -> Option<f64> {
        let estimate = self.estimate(scan)?;
        if is_unique(scan, keys) {
            return Some(estimate.rows);
        }
        let known = keys.iter().map(|key| known_count(&estimate.columns[plain_column(key)?]));
        if let Some(count) = known.product::<Option<f64>>() {
            return Some(count.min(estimate.rows));
        }
        if !keys.iter().all(|key| is_hashable(key.data_type())) {
            return None;
        }

        let read = BTreeSet::from_iter(keys.iter().flat_map(ScalarExpr::columns));
        let sample =
            self.source.sample(table, &Vec::from_iter(read.iter().map(|column| scanned[*column])))?;
        let hash = or_else(ordinal(keys, literal_int(0), INFINITY), literal_ordinal(INFINITY));
        let hash =
            compile(&hash.remap_columns(&|column| read.range(..column).count()), &EvalContext::default())
                .ok()?;
        let mut hashes = column_ordinals(hash.eval(&sample).ok()?.array())?;

        // NULLs match nothing.
        hashes.retain(|hash| *hash != INFINITY);
        let scale = (estimate.rows / sample.num_rows() as f64).max(1.0);
        (!hashes.is_empty()).then(|| (estimate.rows / repetitions(&hashes, scale)).max(1.0))
    }
}

/// Whether the keys include a declared or derived unique key of the plan.
pub(in crate::optimizer) fn is_unique(plan: &Plan, keys: &[ScalarExpr]) -> bool {
    Keys::of(plan).is_unique_by(&Vec::from_iter(keys.iter().filter_map(plain_column)))
}

fn plain_column(key: &ScalarExpr) -> Option<usize> {
    if let ScalarExpr::Column { index, .. } = key { Some(*index) } else { None }
}

/// The distinct count that the table's metadata implies.
fn known_count(column: &ColumnEstimate) -> Option<f64> {
    let is_dense =
        column.range.is_some_and(|(min, max)| max - min <= MAX_DENSE_RANGE_PER_ROW * column.table_rows);
    (is_dense || column.distinct.is_some()).then_some(column.max_distinct)
}

/// Estimates how many rows share the value of a random row, in a table that is `scale` times as large as a sample
/// of consecutive rows.
///
/// Adjacent repetitions suggest a sorted table, in which the value does not occur again. Only the other
/// repetitions are extrapolated, less the two standard deviations that chance can explain.
pub fn repetitions(sample: &[Ordinal], scale: f64) -> f64 {
    let mut counts: HashMap<Ordinal, usize> = HashMap::new();
    let mut adjacent_pairs = 0;
    let mut distant_pairs = 0;
    for run in sample.chunk_by(PartialEq::eq) {
        let count = counts.entry(run[0]).or_default();
        adjacent_pairs += run.len() * run.len();
        distant_pairs += *count * run.len();
        *count += run.len();
    }
    if counts.len() == 1 {
        return sample.len() as f64 * scale;
    }

    let distant_pairs = distant_pairs as f64;
    let significant_pairs = (distant_pairs - 2.0 * distant_pairs.sqrt()).max(0.0);
    (adjacent_pairs as f64 + 2.0 * significant_pairs * scale) / sample.len() as f64
}
