//! Decides whether a sink's rows are a function of what its inputs can deliver again.
//!
//! A log or a file delivers all its rows again, in their order. A changelog delivers only its current rows, in any
//! order. So `GROUP BY` over a CDC table is reproducible, and a window over it is not: the window has counted rows
//! that have been deleted since.
//!
//! Choices that SQL leaves open, such as ties or the order within `ARRAY_AGG`, do not count as a loss. Whether an
//! input is still complete is checked when a backfill starts.
//!
//! Invariant: the matches on nodes and aggregate functions are exhaustive, so a new one must be classified.

use std::time::Duration;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::error_values::attempted;
use streamkeeper_sql_expr::expr::postgres::ClockSeries;
use streamkeeper_sql_expr::spec::{AggregateCall, WindowKind};
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{JoinAlgorithm, Node, Plan, Table};

use crate::analysis::delivery::Delivery;
use crate::analysis::tables::tables;
use crate::planner_config::PlannerConfig;

/// Names the part of an INSERT that a backfill cannot reproduce, and what it would lose, as a clause. `query` is the
/// INSERT's query before its scans were widened to the columns of other INSERTs.
pub(super) fn find_loss(
    sink: &SinkPlan,
    delivery: &Delivery,
    query: &Plan,
    config: &PlannerConfig,
) -> Option<String> {
    // A batch job has no past: it computes its result from one read of each table.
    if config.batch {
        return None;
    }

    let nodes = sink.plan.nodes();
    let of_operators = || nodes.iter().find_map(|plan| operator_loss(plan, config));
    let of_functions = || nodes.iter().find_map(|plan| function_loss(plan));
    let of_scans = || query.nodes().into_iter().find_map(scan_loss);
    let of_conflicts = || match sink.on_conflict {
        Some(OnConflict::Nothing) => order_loss("ON CONFLICT DO NOTHING", &sink.plan, &delivery.key),
        Some(OnConflict::Deduplicate | OnConflict::Error) | None => None,
    };
    of_operators().or_else(of_functions).or_else(of_scans).or_else(of_conflicts)
}

fn operator_loss(plan: &Plan, config: &PlannerConfig) -> Option<String> {
    match &plan.node {
        // A temporal filter retracts its rows as time passes, so they do not depend on when they arrived.
        Node::Scan { .. }
        | Node::Values { .. }
        | Node::Calc { .. }
        | Node::Unnest { .. }
        | Node::Union { .. }
        | Node::Shared { .. }
        | Node::ExactRetractions { .. }
        | Node::Sort { .. }
        | Node::TemporalFilter { .. }
        | Node::Join { algorithm: JoinAlgorithm::Hash, .. }
        | Node::ChangeCodes { read: Some(_), .. } => None,

        Node::Aggregate { input, keys, calls, ttl } => {
            let by_order = calls.iter().find(|call| selects_by_arrival(call));
            by_order
                .and_then(|call| order_loss(call.function.sql_name(), input, keys))
                .or_else(|| ttl_loss("aggregation", *ttl, config))
        }
        Node::Rank { input, partition, order, .. } if order.is_empty() => {
            order_loss("deduplication or LIMIT", input, partition)
                .or_else(|| ttl_loss("deduplication", None, config))
        }
        Node::Rank { .. } => ttl_loss("Top-N", None, config),
        Node::Deduplicate { .. } => ttl_loss("deduplication", None, config),
        // An OVER window that waits for watermarks accepts no changelog.
        Node::Over { .. } | Node::RowNumber { .. } => ttl_loss("OVER aggregation", None, config),
        Node::MultiJoin { ttl, .. } => ttl_loss("join", *ttl, config),
        Node::Join { left, right, ttl, .. } => {
            let operator = match classify(plan)?.strategy {
                JoinStrategy::Regular => return ttl.iter().find_map(|hint| ttl_loss("join", *hint, config)),
                JoinStrategy::Interval { .. } => "interval join",
                JoinStrategy::Window { .. } => "window join",
            };
            history_loss(operator, left).or_else(|| history_loss(operator, right))
        }

        Node::WindowTvf { input, window, .. } => match window.kind {
            WindowKind::Session { .. } => history_loss("session window", input),
            // These windows are a function of the row.
            WindowKind::Tumble { .. } | WindowKind::Hop { .. } | WindowKind::Cumulate { .. } => None,
        },
        Node::WindowAggregate { input, .. } => history_loss("window aggregation", input),
        Node::WindowRank { input, .. } => history_loss("window Top-N", input),
        Node::Match { input, .. } => history_loss("MATCH_RECOGNIZE", input),
        Node::ChangeCodes { input, read: None, .. } => history_loss("TO_CHANGELOG", input),

        Node::TemporalJoin { right, .. } => Some(format!(
            "its temporal join with {} has used versions that cannot be read again, so a backfill would drop or \
             alter those rows",
            table_names(right)
        )),
        Node::LookupJoin { table, .. } => Some(format!(
            "its lookup join with {} has used the values of each row's time, so a backfill would replace them with \
             the current ones, and drop the rows that no longer match",
            table_names(table)
        )),
        Node::Predict { how, .. } => Some(format!(
            "its model `{}` can respond differently each time, so a backfill would call it for every row again, and \
             alter the results",
            how.model.name
        )),
    }
}

/// The loss of an operator whose result includes rows that its input has retracted since.
fn history_loss(operator: &str, input: &Plan) -> Option<String> {
    is_changelog(input).then(|| {
        format!(
            "its {operator} over the changes of {} has used rows that may have been updated or deleted since, so a \
             backfill would drop or alter their results",
            table_names(input)
        )
    })
}

/// The loss of an operator that selects rows of each group by their order of arrival.
fn order_loss(operator: &str, input: &Plan, group: &[usize]) -> Option<String> {
    let preserves_order =
        |table: &Table| table.capabilities().rereading.is_some_and(|rereading| rereading.preserves_order);
    let is_reproducible = match is_changelog(input) {
        true => Keys::of(input).is_unique_by(group),
        false => tables(input).into_iter().all(preserves_order),
    };
    (!is_reproducible).then(|| {
        format!(
            "its {operator} depends on the order in which the rows of {} arrived, so a backfill would select other \
             rows",
            table_names(input)
        )
    })
}

fn ttl_loss(operator: &str, hint: Option<Duration>, config: &PlannerConfig) -> Option<String> {
    (!config.ttl(hint).is_zero()).then(|| {
        format!(
            "its {operator} has a state TTL, so a backfill would bring back the rows that have expired, and alter \
             the results"
        )
    })
}

fn selects_by_arrival(call: &AggregateCall) -> bool {
    use AggregateFunction as F;
    match call.function {
        F::FirstValue | F::LastValue => true,
        F::Count
        | F::Sum
        | F::Sum0
        | F::Avg
        | F::Min
        | F::Max
        | F::ListAgg
        | F::StddevPop
        | F::StddevSamp
        | F::VarPop
        | F::VarSamp
        | F::Collect
        | F::ArrayAgg
        | F::JsonArrayAgg
        | F::JsonObjectAgg
        | F::Percentile
        | F::BitmapBuild
        | F::BitmapBuildCardinality
        | F::BitmapAnd
        | F::BitmapAndCardinality
        | F::BitmapOr
        | F::BitmapOrCardinality
        | F::BitmapXor
        | F::BitmapXorCardinality
        | F::SingleValue
        | F::RowNumber
        | F::Rank
        | F::DenseRank
        | F::Lag
        | F::Lead
        | F::Ntile
        | F::PercentRank
        | F::CumeDist
        | F::Postgres(_) => false,
    }
}

fn function_loss(plan: &Plan) -> Option<String> {
    let mut expressions = plan.node.all_expressions();
    // A clock series grows as time passes, so its rows do not depend on when the job started.
    expressions.retain(|expr| ClockSeries::of(expr).is_none());

    let mut aggregate_udfs = plan.aggregate_calls().0.iter().filter_map(|call| call.of_user.as_ref());
    let of_aggregates =
        aggregate_udfs.find(|udf| !udf.deterministic).map(|udf| nondeterministic_loss(&udf.name));
    of_aggregates.or_else(|| expressions.into_iter().find_map(expression_loss))
}

/// The loss of the first call that is not deterministic.
fn expression_loss(expr: &ScalarExpr) -> Option<String> {
    // An attempt is volatile only because its error may be transient.
    if let Some(operand) = attempted(expr) {
        return expression_loss(operand);
    }
    if expr.is_deterministic() {
        return None;
    }

    let has_deterministic_args = expr.children().iter().all(ScalarExpr::is_deterministic);
    match expr {
        ScalarExpr::User { function, .. } if !function.deterministic => {
            Some(nondeterministic_loss(&function.name))
        }
        ScalarExpr::Call { function, .. } if has_deterministic_args => {
            if !expr.reads_clock() && !expr.is_proctime() && expr.operator_supplied_function().is_none() {
                return Some(nondeterministic_loss(function));
            }
            Some(format!(
                "its call of {function} has returned the value of each row's time, so a backfill would compute all \
                 rows with the current one"
            ))
        }
        _ => expr.children().iter().find_map(expression_loss),
    }
}

fn nondeterministic_loss(function: &str) -> String {
    format!(
        "its call of {function} is not deterministic, so a backfill would compute other values for all rows"
    )
}

/// A table that cannot be read again at all is an obstacle instead.
fn scan_loss(plan: &Plan) -> Option<String> {
    let Node::Scan { table, columns } = &plan.node else { return None };
    let rereading = table.capabilities().rereading?;
    let name = &table.path[2];
    if let Some(option) = (rereading.archive_option)(&table.options) {
        return Some(format!(
            "its option '{option}' makes `{name}` an archive, so a backfill would delete the rows that the source \
             no longer has"
        ));
    }

    let positions = columns.iter().filter_map(|column| column.checked_sub(table.physical.len()));
    let metadata = positions
        .map(|at| &table.metadata[at])
        .find(|metadata| !(rereading.repeats_metadata)(&metadata.key))?;
    Some(format!(
        "its metadata column `{}` of `{name}` describes changes that cannot be read again, so a backfill would \
         alter it in all rows",
        metadata.field.name
    ))
}

fn table_names(plan: &Plan) -> String {
    let mut names = Vec::from_iter(tables(plan).into_iter().map(|table| format!("`{}`", table.path[2])));
    names.sort_unstable();
    names.dedup();
    if names.is_empty() { "VALUES".to_owned() } else { names.join(" and ") }
}
