//! Turns the errors inside a subquery into columns and [`FailedRows`], before the subquery is decorrelated.
//!
//! The rewrite descends from the subquery's root. It stops at a node that has no rule. Errors further down are
//! raised at once.

use std::collections::{BTreeSet, HashMap, HashSet};

use streamkeeper_sql_expr::expr::error_values::can_raise;

use super::failed_rows::{FailedRows, can_read_twice, merge_paths};
use super::groups::{capture_aggregate, capture_sort, capture_union};
use super::postpone::without_checks;
use super::results::{
    aggregate_udf_calls, can_forward, drops_required_rows, has_required_rows, with_aggregate_udf_columns,
    with_forwarded_failures,
};
use super::table_rows::fails_only_on_table_rows;
use super::unchecked::UncheckedPlan;
use crate::plan::columns::{ColumnUse, RowDependency};
use crate::plan::correlated::{correlated_columns, is_correlated_plan};
use crate::plan::volatile::is_volatile;
use crate::plan::{Column, Node, Plan, PlanRef};

/// The maximum number of [`FailedRows`] of a subquery. Each costs a join, and each level of shared views could
/// double their number.
const MAX_FAILURE_PATHS: usize = 16;

/// How the rows of a subquery, or of a part of it, reach the outer query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Consumer {
    /// They are joined with the outer rows.
    Join,
    /// They are first aggregated or limited for each outer row.
    Grouping,
}

/// How the outer query uses a subquery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubqueryUse {
    /// As a value, which an outer row may ignore.
    Value(Consumer),
    /// As the right input of a correlated semi or anti join.
    SemiJoin,
    /// As a relation, which the outer query may filter.
    Lateral,
    /// Each outer row is compared with all rows. These get no error columns, so that they can be join keys.
    AllRows {
        /// Whether a missing row can only remove outer rows, as in `WHERE x IN (…)`.
        is_monotonic: bool,
    },
}

/// A subquery, or a part of it, whose errors have not been raised yet.
#[derive(Clone)]
pub(crate) struct CapturedPlan {
    pub(crate) rows: UncheckedPlan,
    /// The rows that `rows` lacks, because they have failed.
    pub(crate) failed: Vec<FailedRows>,
}

impl From<UncheckedPlan> for CapturedPlan {
    fn from(rows: UncheckedPlan) -> Self {
        Self { rows, failed: Vec::new() }
    }
}

impl CapturedPlan {
    /// Whether the policy for bad rows can drop a [required row](super::results) inside the subquery.
    fn drops_required_rows(&self) -> bool {
        drops_required_rows(&self.rows.plan)
    }

    fn has_errors(&self) -> bool {
        self.rows.has_errors() || !self.failed.is_empty()
    }
}

/// Describes the job of a subquery. The tests are lazy, because most subqueries cannot fail.
#[derive(Clone, Copy)]
pub(crate) struct CaptureContext<'a> {
    /// Whether the subquery and the outer query read only bounded tables.
    pub(crate) is_bounded: &'a dyn Fn() -> bool,
    /// Whether the [errors of table rows](super::table_rows) are raised at once.
    pub(crate) raises_row_errors: &'a dyn Fn() -> bool,
    pub(crate) warn: &'a dyn Fn(String),
}

/// Rewrites a subquery to emit its errors. A subquery that cannot fail is unchanged.
///
/// The outer query has the columns `outer`, and reads the subquery's first `width` columns.
pub(crate) fn capture_errors(
    subquery: &Plan,
    usage: SubqueryUse,
    width: usize,
    outer: &[Column],
    context: CaptureContext<'_>,
) -> CapturedPlan {
    if !can_raise_in(subquery) {
        return UncheckedPlan::plain(subquery.clone()).into();
    }

    let captured = capture_most_errors(subquery, usage, width, outer, context, true);
    if !captured.drops_required_rows() {
        return captured;
    }
    // A failed result that cannot reach the outer rows has to fail the job.
    capture_most_errors(subquery, usage, width, outer, context, false)
}

fn capture_most_errors(
    subquery: &Plan,
    usage: SubqueryUse,
    width: usize,
    outer: &[Column],
    context: CaptureContext<'_>,
    may_forward_results: bool,
) -> CapturedPlan {
    let CaptureContext { is_bounded, raises_row_errors, warn } = context;
    let can_join = |failed: &FailedRows, is_required: bool| {
        // The filters of the outer query are not known yet, and may exclude the failed rows.
        let may_be_excluded = usage == SubqueryUse::Lateral && failed.columns.iter().any(Option::is_some);
        !may_be_excluded && (is_required || failed.is_scalable() || is_bounded())
    };

    // Each further attempt raises more errors at once.
    let may_divert = !may_join_by_time(subquery, width, outer);
    let mut attempts = vec![(may_divert, true), (may_divert, false), (false, false)];
    attempts.dedup();

    let mut exceeds_limit = false;
    for (may_divert, may_rewrite_shared) in attempts {
        let mut capturer = Capturer {
            usage,
            is_bounded,
            raises_row_errors,
            may_divert,
            may_forward_results,
            has_join_checks: false,
            has_lost_paths: false,
            shared_nodes: may_rewrite_shared.then(HashSet::new),
            results: HashMap::new(),
        };
        let captured = capturer.capture_root(subquery, width);
        let is_complete = !capturer.has_lost_paths && !capturer.has_split_shared_node(&captured.rows.plan);
        let is_required = captured.failed.iter().any(FailedRows::is_required);
        if is_complete && captured.failed.iter().all(|failed| can_join(failed, is_required)) {
            if exceeds_limit {
                warn(format!(
                    "a subquery has more than {MAX_FAILURE_PATHS} places that can fail, so it may also fail for \
                     outer rows that do not use it; use TRY_CAST, or filter its tables"
                ));
            }
            return captured;
        }
        exceeds_limit |= capturer.has_lost_paths;
    }
    unreachable!("the last attempt has neither failed rows nor rewritten shared nodes")
}

/// Whether the subquery may become a window or interval join. A regular join with its failed rows would make
/// the state unbounded.
fn may_join_by_time(subquery: &Plan, width: usize, outer: &[Column]) -> bool {
    let has_time = |schema: &[Column]| schema.iter().any(Column::is_time);
    (has_time(outer) && has_time(&subquery.schema[..width]))
        || correlated_columns(&mut subquery.clone()).into_iter().any(|at| outer[at].is_time())
}

pub(super) fn can_raise_in(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct CanRaise(bool);

    let of_input = |input: &PlanRef| input.property(|input| CanRaise(can_raise_in(input))).0;
    plan.node.expressions().into_iter().any(can_raise)
        || plan.aggregate_calls().0.iter().any(can_forward)
        || plan.input_refs().into_iter().any(of_input)
}

/// What the rest of the subquery does with the rows of a node.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Demand {
    pub(super) consumer: Consumer,
    /// The columns that are read. The optimizer prunes the others, so their errors must have no effect.
    pub(super) columns: BTreeSet<usize>,
    /// Whether a filter or a join may drop a row.
    pub(super) is_filtered: bool,
}

impl Demand {
    /// The columns that a node reads to meet this demand, as positions in the concatenation of its inputs.
    pub(super) fn read_by(&self, plan: &Plan) -> Vec<usize> {
        let mut pruned = plan.clone();
        pruned.prune_outputs(&Vec::from_iter(self.columns.iter().copied()));

        let mut read = Vec::new();
        for column_use in pruned.node.column_uses() {
            match column_use {
                ColumnUse::Column(_, at) => read.push(*at),
                ColumnUse::Expression(expr) => read.extend(expr.columns()),
                ColumnUse::All => unreachable!("a node that has a rule names the columns that it reads"),
            }
        }
        read
    }

    /// The demand of a node on its only input, or on the concatenated inputs of a join.
    pub(super) fn below(&self, plan: &Plan) -> Self {
        let origins = plan.origins();
        let forwarded = self.columns.iter().filter_map(|at| origins[*at].first().copied());
        let is_join = matches!(plan.node, Node::Join { .. });
        let is_grouping =
            !is_join && matches!(plan.node.reach(), RowDependency::Group(_) | RowDependency::Any);
        Self {
            consumer: if is_grouping { Consumer::Grouping } else { self.consumer },
            columns: forwarded.chain(self.read_by(plan)).collect(),
            is_filtered: self.is_filtered
                || is_join
                || matches!(plan.node, Node::Calc { filter: Some(_), .. }),
        }
    }
}

/// Rewrites the nodes of one subquery.
pub(super) struct Capturer<'a> {
    pub(super) usage: SubqueryUse,
    pub(super) is_bounded: &'a dyn Fn() -> bool,
    raises_row_errors: &'a dyn Fn() -> bool,
    /// Whether the subquery may have [`FailedRows`].
    may_divert: bool,
    /// Whether the errors of aggregate functions may be captured.
    may_forward_results: bool,
    /// Whether a condition of the join with the outer rows checks an error column.
    pub(super) has_join_checks: bool,
    /// Whether [`FailedRows`] above the limit were dropped, so that the result must be discarded.
    has_lost_paths: bool,
    /// The digests of the rewritten [`Node::Shared`] nodes. `None` if they must not be rewritten.
    pub(super) shared_nodes: Option<HashSet<String>>,
    /// The results by node address. The node is retained, so that its address is not reused.
    results: HashMap<(usize, Demand), (PlanRef, CapturedPlan)>,
}

impl Capturer<'_> {
    fn capture_root(&mut self, subquery: &Plan, width: usize) -> CapturedPlan {
        let consumer = if let SubqueryUse::Value(consumer) = self.usage { consumer } else { Consumer::Join };
        let is_filtered = self.usage == SubqueryUse::SemiJoin && width > 0;
        let demand = Demand { consumer, columns: (0..width).collect(), is_filtered };
        let mut captured = self.capture_node(subquery, &demand);

        let is_usable = !matches!(self.usage, SubqueryUse::AllRows { .. })
            || self.divert(&mut captured, &Vec::from_iter(0..width));
        self.limit_paths(&mut captured.failed);
        let can_fail = captured.rows.error_in(0..width).is_some() || !captured.failed.is_empty();
        if is_usable && (can_fail || self.has_join_checks) {
            return captured;
        }
        UncheckedPlan::plain(subquery.clone()).into()
    }

    pub(super) fn capture(&mut self, plan: &PlanRef, demand: &Demand) -> CapturedPlan {
        let key = (std::ptr::from_ref::<Plan>(plan).addr(), demand.clone());
        if let Some((_, captured)) = self.results.get(&key) {
            return captured.clone();
        }

        let mut captured = self.capture_node(plan, demand);
        self.limit_paths(&mut captured.failed);
        // The rest of the job can share a node that is unchanged.
        if !captured.has_errors() && !is_correlated_plan(plan) {
            captured = UncheckedPlan::plain(Plan::clone(plan)).into();
        }
        self.results.insert(key, (plan.clone(), captured.clone()));
        captured
    }

    fn capture_node(&mut self, plan: &Plan, demand: &Demand) -> CapturedPlan {
        // Other consumers of a volatile node must find it unchanged.
        let is_shared = is_volatile(plan) && !is_correlated_plan(plan);
        if is_shared || !can_raise_in(plan) || ((self.raises_row_errors)() && fails_only_on_table_rows(plan))
        {
            return without_checks(plan.clone()).into();
        }

        if self.may_forward_results && has_required_rows(plan) {
            if let Some(plan) = with_forwarded_failures(plan).or_else(|| with_aggregate_udf_columns(plan)) {
                return self.capture_calc(&plan, demand);
            }
        } else if !aggregate_udf_calls(plan).is_empty() {
            return without_checks(plan.clone()).into();
        }

        let mut captured = match &plan.node {
            Node::Calc { .. } => return self.capture_calc(plan, demand),
            Node::Join { .. } => return self.capture_join(plan, demand),
            Node::Shared { input } => return self.capture_shared(plan, input),
            Node::Aggregate { input, .. } => {
                let input = self.capture(input, &demand.below(plan));
                CapturedPlan { rows: capture_aggregate(plan.clone(), input.rows), ..input }
            }
            // A failed row takes the place of another row, so nothing may drop it afterwards.
            Node::Sort { input, offset: 0, fetch, .. } if fetch.is_none() || !demand.is_filtered => {
                let input = self.capture(input, &demand.below(plan));
                CapturedPlan { rows: capture_sort(plan.clone(), input.rows), ..input }
            }
            Node::Union { inputs } => {
                let inputs = inputs.iter().map(|input| self.capture(input, demand));
                let (rows, failed): (Vec<_>, Vec<_>) = inputs.map(|input| (input.rows, input.failed)).unzip();
                CapturedPlan { rows: capture_union(rows, &plan.schema), failed: failed.concat() }
            }
            Node::Sort { input, .. }
            | Node::RowNumber { input, .. }
            | Node::Over { input, .. }
            | Node::Rank { input, .. }
            | Node::Unnest { input, .. } => {
                let mut input = self.capture(input, &demand.below(plan));
                if !self.divert(&mut input, &demand.read_by(plan)) {
                    return without_checks(plan.clone()).into();
                }
                CapturedPlan { rows: UncheckedPlan::forward(plan.clone(), vec![input.rows]), ..input }
            }
            _ => return without_checks(plan.clone()).into(),
        };

        captured.failed.iter_mut().for_each(|failed| failed.pass(plan));
        captured
    }

    fn limit_paths(&mut self, paths: &mut Vec<FailedRows>) {
        merge_paths(paths, MAX_FAILURE_PATHS);
        self.has_lost_paths |= paths.len() > MAX_FAILURE_PATHS;
        paths.truncate(MAX_FAILURE_PATHS);
    }

    pub(super) fn can_divert(&self, rows: &Plan) -> bool {
        self.may_divert && can_read_twice(rows)
    }

    /// Moves the rows that have a row error, or an error in one of `columns`, to the failed rows. Returns false
    /// if that is not possible.
    pub(super) fn divert(&self, input: &mut CapturedPlan, columns: &[usize]) -> bool {
        let Some(error) = input.rows.error_in(BTreeSet::from_iter(columns.iter().copied())) else {
            return true;
        };
        if !self.can_divert(&input.rows.plan) {
            return false;
        }

        input.failed.push(FailedRows::take(&mut input.rows, error));
        input.rows.row_error = None;
        for at in columns {
            input.rows.errors[*at] = None;
        }
        true
    }
}
