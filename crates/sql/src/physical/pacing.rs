//! Decides which operators are [paced](streamkeeper_dataflow::processing::pacing): those that call user code or an external
//! system, and those that multiply rows, which would otherwise flood the queue of a slow operator.
//!
//! Invariant: no operator whose state depends on the watermark is paced, so its subtasks agree on the watermark
//! at each checkpoint.

use streamkeeper_connector_api::sharing::MAX_CHECKPOINT_DELAY;
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_dataflow::processing::pacing::PacedOperator;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_values::calls_udf;
use streamkeeper_sql_expr::expr::live_config::documents;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::describe::describe;
use streamkeeper_sql_planner::plan::digest::{fields_text, fingerprint};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table, fields};

use super::kind::OperatorKind;
use super::node::Pacing;
use crate::analysis::tables::tables;
use crate::planner_config::PlannerConfig;

/// The maximum rows per slice of an input batch for a paced lookup or sink, whose calls have a high fixed
/// cost.
const MAX_REQUEST_ROWS: usize = 4096;

/// The minimum rows per slice of an input batch for a paced operator that cancels opposite changes within a
/// batch.
const MIN_NETTED_ROWS: usize = 32;

/// Whether lookups in the table, or writes to it, wait for an external server that processes each row.
fn is_remote(table: &Table) -> bool {
    table.capabilities().is_remote
}

fn scans_any(plan: &Plan, predicate: fn(&Table) -> bool) -> bool {
    tables(plan).into_iter().any(predicate)
}

/// Whether the table's source aligns its barriers with transactions. Each barrier then marks a consistent
/// state, which the job's checkpoints must reflect.
fn aligns_transactions(table: &Table) -> bool {
    let delay = table.options.get(MAX_CHECKPOINT_DELAY);
    // A suspended table is read again at a restore, and its snapshot must precede the first barrier. A replay of
    // in-flight rows needs a barrier before that.
    let may_suspend =
        table.options.get("scan.divergence.mode").is_some_and(|mode| mode.eq_ignore_ascii_case("suspend"));
    table.is_materialized()
        || may_suspend
        || delay.is_some_and(|delay| parse_duration(delay).is_ok_and(|delay| !delay.is_zero()))
}

/// A fingerprint of the operator's identity, and of the columns and changelog mode of its inputs.
fn input_type(operator: &str, inputs: &[&Plan]) -> String {
    let columns = inputs.iter().map(|input| (fields_text(&fields(&input.schema)), is_changelog(input)));
    let columns: Vec<String> =
        columns.map(|(fields, has_changes)| format!("{fields} {has_changes}")).collect();
    fingerprint(&format!("{operator}\n{}", columns.join("\n")))
}

/// Whether the operator `kind` of `plan` may be slow. `None` if it is never paced.
fn may_be_slow(kind: OperatorKind, plan: &Plan) -> Option<bool> {
    use OperatorKind as K;

    match (kind, &plan.node) {
        (K::Calc, Node::Calc { filter, projection, .. }) => {
            Some(projection.iter().chain(filter).any(calls_udf))
        }
        (K::Correlate, Node::Unnest { collection, .. }) => Some(calls_udf(collection)),
        (K::MlPredict, _) => Some(true),
        (K::LookupJoin, Node::LookupJoin { table, condition, .. }) => {
            Some(scans_any(table, is_remote) || condition.iter().any(calls_udf))
        }
        (K::Join, Node::Join { condition, .. }) => Some(condition.iter().any(calls_udf)),
        (K::MultiJoin, _) => Some(false),
        (K::GroupAggregate, Node::Aggregate { calls, .. }) => {
            calls.iter().any(|call| call.of_user.is_some()).then_some(true)
        }
        (
            K::Source
            | K::RegisteredStream
            | K::Values
            | K::ClockSeries
            | K::Writes
            | K::Splits
            | K::Changes
            | K::Calc
            | K::Project
            | K::DropWatermarkColumn
            | K::ReadConfig
            | K::PinConfig
            | K::ChangelogNormalize
            | K::ExactRetractions
            | K::Inserts
            | K::Union
            | K::Expand
            | K::Correlate
            | K::ProcessTableFunction
            | K::TemporalFilter
            | K::LocalGroupAggregate
            | K::GroupAggregate
            | K::WindowTableFunction
            | K::LocalWindowAggregate
            | K::WindowAggregate
            | K::GlobalWindowAggregate
            | K::WindowRank
            | K::Rank
            | K::Deduplicate
            | K::OverAggregate
            | K::Match
            | K::Sort
            | K::Limit
            | K::JoinKeys
            | K::WithoutJoinKeys
            | K::RuntimeFilter
            | K::Join
            | K::HashJoin
            | K::WindowJoin
            | K::IntervalJoin
            | K::TemporalJoin
            | K::LookupJoin
            | K::DeadLetters
            | K::ConstraintEnforcer
            | K::SinkMaterializer
            | K::BackfillStage
            | K::Upserts
            | K::WriteAhead
            | K::TransactionBuffer
            | K::Writer
            | K::Sink
            | K::MaterializedTable
            | K::PlainTable,
            _,
        ) => None,
    }
}

impl Pacing {
    /// The pacing of the operator `kind`, which implements `plan` or a part of it.
    pub(super) fn of_operator(kind: OperatorKind, plan: &Plan, config: &PlannerConfig) -> Self {
        let Some(may_be_slow) = may_be_slow(kind, plan) else { return Self::default() };
        let is_stateful =
            matches!(plan.node, Node::Join { .. } | Node::MultiJoin { .. } | Node::Aggregate { .. });
        let reads_config = matches!(&plan.node, Node::Calc { filter, projection, .. }
            if projection.iter().chain(filter).any(|expr| !documents(expr).is_empty()));
        let is_order_insensitive = !is_stateful && !is_changelog(plan);

        let pacing = Self { queue: None, may_be_slow, is_order_insensitive, reads_config };
        let is_calc = kind == OperatorKind::Calc;
        if is_calc && !may_be_slow && config.pacing.is_unaligned != Some(true) {
            return pacing;
        }

        // Identify an operator other than a plain Calc by its full description, because it can have
        // additional input columns, such as computed keys.
        let identity = if is_calc && !reads_config { kind.traits().label.to_owned() } else { describe(plan) };
        let mut queue =
            PacedOperator { input_type: input_type(&identity, &plan.inputs()), ..PacedOperator::default() };
        if is_stateful && is_changelog(plan) {
            queue.min_rows = MIN_NETTED_ROWS;
        }
        if kind == OperatorKind::LookupJoin {
            queue.max_rows = MAX_REQUEST_ROWS;
        }
        Self { queue: Some(queue), ..pacing }
    }

    /// The pacing of the operator that computes the `keys` of a join's `input`.
    pub(super) fn of_join_keys(input: &Plan, keys: &[ScalarExpr]) -> Self {
        if !keys.iter().any(calls_udf) {
            return Self::default();
        }

        let input_type = input_type(OperatorKind::JoinKeys.traits().label, &[input]);
        let queue = PacedOperator { input_type, ..PacedOperator::default() };
        Self { queue: Some(queue), may_be_slow: true, ..Self::default() }
    }

    /// The pacing of the operator that writes to `sink`. `has_changes` is set if the rows have a row kind.
    pub(super) fn of_sink(sink: &SinkPlan, has_changes: bool) -> Self {
        let table = &sink.table;
        let is_order_insensitive =
            table.capabilities().ignores_insert_order && !has_changes && table.primary_key.is_empty();
        if !is_remote(table) {
            return Self { is_order_insensitive, ..Self::default() };
        }

        let input_type = input_type(&format!("{} {has_changes}", table.state_name()), &[&sink.plan]);
        let queue = PacedOperator { min_rows: MIN_NETTED_ROWS, max_rows: MAX_REQUEST_ROWS, input_type };
        Self { queue: Some(queue), may_be_slow: true, is_order_insensitive, reads_config: false }
    }
}

/// Whether no barrier may overtake the queued rows of a job that computes `plan`.
pub(super) fn requires_alignment(plan: &Plan, config: &PlannerConfig) -> bool {
    config.resnapshot || config.backfill.is_some() || scans_any(plan, aligns_transactions)
}
