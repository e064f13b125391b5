//! Estimates how many rows a plan has, from the statistics of its tables.
//!
//! Values are assumed to be uniformly distributed and independent. A join is assumed to follow a foreign key:
//! the key values of its larger input all occur in the unfiltered smaller input. [`distinct`] finds the keys for
//! which this is wrong.

pub mod distinct;
mod selectivity;

use std::collections::HashMap;
use std::rc::Rc;

use streamkeeper_connector_api::statistics::{ColumnStatistics, TableStatistics};
use streamkeeper_sql_expr::expr::types::is_integer;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_types::schema::TypeKind;

pub(super) use self::distinct::is_unique;
pub(super) use self::selectivity::selectivity;
use super::StatisticsSource;
use crate::plan::digest::{digest, table_text};
use crate::plan::{Node, Plan, Table};

/// The assumed number of rows that UNNEST emits per input row.
const UNNEST_FAN_OUT: f64 = 4.0;

/// The maximum share of rows that a semi join retains, or that an anti join removes. It is below 1, on the
/// assumption that such a join does filter its input.
const MAX_SEMI_SELECTIVITY: f64 = 0.75;

/// The estimated contents of a relation.
#[derive(Debug, Clone)]
pub(super) struct Estimate {
    /// The estimated row count, which is at least 1.
    pub(super) rows: f64,
    pub(super) columns: Vec<ColumnEstimate>,
}

/// The estimated domain of a column. A filter on another column does not change it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ColumnEstimate {
    /// The number of distinct values, if it is known from statistics or from a key.
    distinct: Option<f64>,
    /// An upper bound of the number of distinct values.
    max_distinct: f64,
    /// The row count of the table that the column comes from.
    table_rows: f64,
    range: Option<(f64, f64)>,
    null_fraction: Option<f64>,
}

impl ColumnEstimate {
    fn unknown(rows: f64) -> Self {
        Self { distinct: None, max_distinct: rows, table_rows: rows, range: None, null_fraction: None }
    }

    fn of_table(statistics: &ColumnStatistics, kind: &TypeKind, rows: f64) -> Self {
        let mut max_distinct = statistics.distinct_count.unwrap_or(rows).clamp(1.0, rows);
        if let Some((min, max)) = statistics.range
            && (is_integer(kind) || *kind == TypeKind::Date)
        {
            max_distinct = max_distinct.min(max - min + 1.0).max(1.0);
        }
        Self {
            distinct: statistics.distinct_count.map(|_| max_distinct),
            max_distinct,
            table_rows: rows,
            range: statistics.range,
            null_fraction: statistics.null_fraction,
        }
    }

    /// Estimates the domain of an expression. A function of one column has at most as many distinct values as
    /// that column.
    pub(super) fn of_expression(expr: &ScalarExpr, columns: &[Self], rows: f64) -> Self {
        match (expr, expr.columns().as_slice()) {
            (ScalarExpr::Column { index, .. }, _) => columns[*index],
            (_, []) => Self::unknown(1.0),
            (_, [only]) => Self { distinct: None, range: None, null_fraction: None, ..columns[*only] },
            _ => Self::unknown(rows),
        }
    }
}

/// The estimated number of distinct values of a join key that equates all these columns.
pub(super) fn key_domain(columns: impl Iterator<Item = ColumnEstimate> + Clone) -> f64 {
    let smallest_bound = columns.clone().map(|column| column.max_distinct).fold(f64::INFINITY, f64::min);
    columns.filter_map(|column| column.distinct).fold(smallest_bound, f64::max).max(1.0)
}

/// An upper bound on the number of distinct value combinations of these columns, if they seem to come from
/// one table. The bound is needed because the parts of a composite key are not independent.
pub(super) fn max_combinations(mut columns: impl Iterator<Item = ColumnEstimate>) -> Option<f64> {
    let table_rows = columns.next()?.table_rows;
    columns.all(|column| column.table_rows == table_rows).then_some(table_rows)
}

/// The number of rows that a join emits per left row. `matches` is the number of right rows that match a left
/// row.
pub(super) fn fan_out(kind: JoinKind, matches: f64) -> f64 {
    match kind {
        JoinKind::Inner => matches,
        JoinKind::Left | JoinKind::Right | JoinKind::Full => matches.max(1.0),
        JoinKind::Semi => matches.min(MAX_SEMI_SELECTIVITY),
        JoinKind::Anti => 1.0 - matches.min(MAX_SEMI_SELECTIVITY),
    }
}

/// The share of all pairs of rows that satisfy a join's condition. `columns` are those of the joined row.
pub(super) fn join_selectivity(condition: &[ScalarExpr], columns: &[ColumnEstimate], rows: f64) -> f64 {
    let mut keys = Vec::new();
    let mut residual = Vec::new();
    for conjunct in condition {
        match conjunct {
            ScalarExpr::Call { function: "=", args, .. }
                if args.iter().all(|arg| !arg.columns().is_empty()) =>
            {
                let mut operands = [&args[0], &args[1]];
                operands.sort_by_key(|operand| operand.columns());
                keys.push(operands.map(|operand| ColumnEstimate::of_expression(operand, columns, rows)));
            }
            _ => residual.push(conjunct),
        }
    }

    let mut domain: f64 = keys.iter().map(|key| key_domain(key.iter().copied())).product();
    if keys.len() > 1
        && let Some(left) = max_combinations(keys.iter().map(|key| key[0]))
        && let Some(right) = max_combinations(keys.iter().map(|key| key[1]))
    {
        domain = domain.min(left).min(right);
    }
    selectivity(&residual, columns) / domain
}

/// Estimates plans, and reads the statistics of each table at most once.
pub(super) struct Estimator<'a> {
    source: &'a dyn StatisticsSource,
    /// The cached statistics, by the table's canonical text.
    tables: HashMap<String, Option<TableStatistics>>,
    /// The cached estimates, by plan digest.
    plans: HashMap<String, Option<Rc<Estimate>>>,
    /// The cached distinct counts, by plan digest and key expressions.
    distinct_counts: HashMap<String, Option<f64>>,
    /// The cached results of [`Self::cautious_rows`], by plan digest.
    cautious_row_counts: HashMap<String, f64>,
}

impl<'a> Estimator<'a> {
    pub(super) fn new(source: &'a dyn StatisticsSource) -> Self {
        Self {
            source,
            tables: HashMap::new(),
            plans: HashMap::new(),
            distinct_counts: HashMap::new(),
            cautious_row_counts: HashMap::new(),
        }
    }

    /// Estimates a plan's output. Returns `None` if the plan reads a table without statistics.
    pub(super) fn estimate(&mut self, plan: &Plan) -> Option<Rc<Estimate>> {
        let digest = digest(plan);
        if let Some(cached) = self.plans.get(&digest) {
            return cached.clone();
        }

        let estimate = self.derive(plan).map(Rc::new);
        self.plans.insert(digest, estimate.clone());
        estimate
    }

    fn derive(&mut self, plan: &Plan) -> Option<Estimate> {
        if let Node::Scan { table, columns } = &plan.node {
            return self.scan(plan, table, columns);
        }
        let inputs: Vec<Rc<Estimate>> =
            plan.inputs().into_iter().map(|input| self.estimate(input)).collect::<Option<_>>()?;
        let mut input_columns: Vec<ColumnEstimate> =
            inputs.iter().flat_map(|input| input.columns.iter().copied()).collect();
        let rows = node_rows(&plan.node, &inputs, &input_columns).clamp(1.0, f64::from(f32::MAX));

        if let Node::Calc { filter, projection, .. } = &plan.node {
            filter.iter().for_each(|filter| narrow_filtered_columns(filter, &mut input_columns));
            let columns =
                projection.iter().map(|expr| ColumnEstimate::of_expression(expr, &input_columns, rows));
            return Some(Estimate { rows, columns: columns.collect() });
        }
        let copy =
            |origins: Vec<usize>| origins.first().and_then(|origin| input_columns.get(*origin)).copied();
        let columns =
            plan.origins().into_iter().map(|origins| copy(origins).unwrap_or(ColumnEstimate::unknown(rows)));
        Some(Estimate { rows, columns: columns.collect() })
    }

    fn scan(&mut self, plan: &Plan, table: &Table, scanned: &[usize]) -> Option<Estimate> {
        let statistics =
            self.tables.entry(table_text(table)).or_insert_with(|| self.source.statistics(table)).as_ref()?;
        let rows = statistics.row_count.max(1.0);

        let mut columns = Vec::new();
        for (position, column) in scanned.iter().zip(&plan.schema) {
            let is_key = matches!(table.primary_key.as_slice(), [key] if table.columns[*key].value.columns() == [*position]);
            let mut estimate = match statistics.columns.get(*position) {
                Some(column_statistics) => {
                    ColumnEstimate::of_table(column_statistics, &column.data_type.kind, rows)
                }
                None => ColumnEstimate::unknown(rows),
            };
            if is_key {
                estimate.distinct = Some(estimate.max_distinct);
            }
            columns.push(estimate);
        }
        Some(Estimate { rows, columns })
    }
}

/// The estimated row count of a node other than a scan. `columns` are the concatenated columns of its inputs.
fn node_rows(node: &Node, inputs: &[Rc<Estimate>], columns: &[ColumnEstimate]) -> f64 {
    let input_rows = inputs.first().map_or(1.0, |input| input.rows);
    let groups =
        |keys: &[usize]| keys.iter().map(|key| columns[*key].max_distinct).product::<f64>().min(input_rows);
    match node {
        Node::Values { rows } => rows.len() as f64,
        Node::Calc { filter: Some(filter), .. } => input_rows * selectivity(&[filter], columns),
        Node::Aggregate { keys, .. } | Node::Deduplicate { keys, .. } => groups(keys),
        Node::Rank { partition, rank_end, .. } => input_rows.min(groups(partition) * *rank_end as f64),
        Node::Sort { fetch: Some(fetch), .. } => input_rows.min(*fetch as f64),
        Node::Unnest { .. } => input_rows * UNNEST_FAN_OUT,
        Node::Union { .. } => inputs.iter().map(|input| input.rows).sum(),
        Node::Join { kind, condition, .. } => {
            let right_rows = inputs[1].rows;
            let matches = right_rows * join_selectivity(condition, columns, input_rows.min(right_rows));
            match kind {
                JoinKind::Right => right_rows.max(input_rows * matches),
                JoinKind::Full => right_rows.max(input_rows * fan_out(*kind, matches)),
                _ => input_rows * fan_out(*kind, matches),
            }
        }
        _ => input_rows,
    }
}

/// Reduces the distinct count of each column by the selectivity of the conditions that read only that column.
fn narrow_filtered_columns(filter: &ScalarExpr, columns: &mut [ColumnEstimate]) {
    let conditions = conjuncts(filter);
    for position in filter.columns() {
        let column_conditions: Vec<&ScalarExpr> =
            conditions.iter().filter(|condition| condition.columns() == [position]).collect();
        let share = selectivity(&column_conditions, columns);
        let column = &mut columns[position];
        column.distinct = column.distinct.map(|distinct| (distinct * share).max(1.0));
        column.max_distinct = (column.max_distinct * share).max(1.0);
    }
}
