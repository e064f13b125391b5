//! Tracks where time attributes are lost: a regular join emits and retracts rows of any age, so watermarks no
//! longer apply to their event times and windows.
//!
//! If an operator waits for the watermark of such a column, the first of these remedies applies:
//!
//! 1. The join's other input is bounded. Its watermark is held back until it ends, and the column stays valid.
//! 2. The operator has an [updating form](streamkeeper_sql_planner::plan::updating_forms), and the sink accepts updates.
//!
//! Otherwise the query is rejected. Only a job below plan version 5 can still drop rows, with a warning.
//!
//! Invariant: without that warning, no operator that waits for watermarks receives a lost attribute.

use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::spec::{JoinKind, WindowKind};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::batch::settled;
use streamkeeper_sql_planner::plan::dag::Rewrites;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::updating_forms::updating_form;
use streamkeeper_sql_planner::plan::{Column, Node, Plan, PlanRef, WindowSource};

use super::limits::unbounded_limits_to_top_n;
use crate::analysis::tables::{has_bounded_input, tables};
use crate::planner_config::PlannerConfig;

const LATE_ROWS_MESSAGE: &str = "a window or temporal join after a regular join of unbounded inputs misses the \
    rows that the join emits or retracts later: apply it before the join, or use an interval or lookup join. TUMBLE \
    and HOP update their results instead, if the sink accepts updates";

/// Turns the time attributes that pass through a regular join into plain columns. Returns the plan, and for
/// each column whether it lost its attribute. `allows_updates` tests whether the consumer accepts a changelog.
///
/// # Errors
/// When a window or a versioned table depends on a lost attribute, and there is no remedy.
pub(super) fn materialize(
    plan: &Plan,
    allows_updates: &dyn Fn() -> bool,
    config: &PlannerConfig,
) -> Result<(Plan, Vec<bool>), SqlError> {
    let apply = |policy| {
        let (plan, lost) = TimeTracker { policy, config }.rewrite(plan.clone(), &mut Rewrites::default())?;
        Ok::<_, SqlError>((plan.into_plan(), lost))
    };

    // A plan that needs no remedy must stay unchanged, because checkpoints of earlier releases depend on it.
    if let Ok(materialized) = apply(Policy::Reject) {
        return Ok(materialized);
    }
    if has_bounded_input(plan, &config.base_dir)? {
        return apply(Policy::HoldWatermarks);
    }
    if allows_updates()
        && let Ok((plan, lost)) = apply(Policy::Remedy { allows_updates: true })
    {
        return Ok((unbounded_limits_to_top_n(plan, &config.base_dir), lost));
    }
    apply(Policy::Remedy { allows_updates: false })
}

/// How to treat an operator that waits for the watermark of a lost time attribute.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Reject,
    /// All input is bounded, so each join holds back its watermark until the end, and loses no attribute.
    HoldWatermarks,
    /// Applies the remedies in the module documentation. `allows_updates` is set if the sink accepts updates.
    Remedy {
        allows_updates: bool,
    },
}

/// A rewritten plan, and for each of its columns whether it lost its time attribute.
type RewriteResult = Result<(PlanRef, Vec<bool>), SqlError>;

struct TimeTracker<'a> {
    policy: Policy,
    config: &'a PlannerConfig,
}

impl TimeTracker<'_> {
    fn rewrite(&self, plan: Plan, rewrites: &mut Rewrites<RewriteResult>) -> RewriteResult {
        let rewrite_input = |input, rewrites: &mut _| self.rewrite(input, rewrites);
        let mut lost_in_inputs = Vec::new();
        let mut first_error = None;
        let mut plan = plan.map_input_refs(&mut |input| match rewrites.of(input, rewrite_input) {
            Ok((input, lost)) => {
                lost_in_inputs.extend(lost);
                input
            }
            Err(error) => {
                first_error.get_or_insert(error);
                PlanRef::new(Plan::placeholder())
            }
        });
        if let Some(error) = first_error {
            return Err(error);
        }

        let is_lost = |column: usize| lost_in_inputs.get(column).copied().unwrap_or(false);
        let mut lost: Vec<bool> =
            plan.origins().into_iter().map(|from| from.into_iter().any(is_lost)).collect();
        let is_regular = classify(&plan).is_some_and(|join| join.strategy == JoinStrategy::Regular);
        if is_regular {
            let is_held = self.hold_watermarks(&mut plan)?;
            for ((lost, column), is_held) in lost.iter_mut().zip(&plan.schema).zip(is_held) {
                *lost |= self.is_tracked(column) && !is_held;
            }
            if self.policy == Policy::HoldWatermarks && lost.contains(&true) {
                return Ok((PlanRef::new(with_final_watermark(plan)), vec![false; lost.len()]));
            }
        } else if self.awaited_columns(&plan).into_iter().any(is_lost) {
            let loses_times = self.apply_remedy(&mut plan, &is_lost)?;
            for (lost, column) in lost.iter_mut().zip(&plan.schema) {
                *lost |= self.is_tracked(column) && loses_times;
            }
        }

        for (column, _) in plan.schema.iter_mut().zip(&lost).filter(|(_, lost)| **lost) {
            column.rowtime = false;
            column.grouped_time = false;
            // Dropping the window property turns a window join on the column into a regular join.
            if self.policy == (Policy::Remedy { allows_updates: true }) {
                column.window = None;
            }
        }
        Ok((PlanRef::new(plan), lost))
    }

    /// Whether watermarks apply to a column.
    fn is_tracked(&self, column: &Column) -> bool {
        let tracks_windows = matches!(self.policy, Policy::Remedy { .. })
            || self.config.features.includes(PlanChange::WindowsAfterJoins);
        column.is_event_time()
            || (tracks_windows && column.window.is_some_and(|(_, window)| !window.proctime))
    }

    /// The input columns whose watermark a node waits for.
    fn awaited_columns(&self, plan: &Plan) -> Vec<usize> {
        match &plan.node {
            Node::WindowAggregate { source: WindowSource::Attached { end, .. }, .. }
            | Node::WindowRank { end, .. } => vec![*end],
            Node::Join { left, .. } => match classify(plan).map(|join| join.strategy) {
                Some(JoinStrategy::Window { left: (_, left_end), right: (_, right_end) }) => {
                    vec![left_end, left.schema.len() + right_end]
                }
                _ => Vec::new(),
            },
            Node::TemporalJoin { left, left_time, right_time, .. }
                if matches!(self.policy, Policy::Remedy { .. }) =>
            {
                vec![*left_time, left.schema.len() + right_time]
            }
            Node::Match { order, .. } | Node::Sort { order, fetch: None, .. }
                if self.policy == (Policy::Remedy { allows_updates: true }) =>
            {
                Vec::from_iter(order.first().map(|key| key.column))
            }
            node => Vec::from_iter(node.waits_for()),
        }
    }

    /// Holds back the watermarks of a regular join's bounded inputs, if that keeps a time attribute valid.
    /// Returns a flag for each join column, which is set if its time attribute is preserved in this way.
    fn hold_watermarks(&self, plan: &mut Plan) -> Result<Vec<bool>, SqlError> {
        let mut is_held = vec![false; plan.schema.len()];
        let (Node::Join { left, right, kind, .. }, Policy::Remedy { .. }) = (&mut plan.node, self.policy)
        else {
            return Ok(is_held);
        };

        // A side that the join pads with NULLs cannot retain its time attribute.
        let (left_is_held, right_is_held) = is_held.split_at_mut(left.schema.len());
        let is_left_padded = matches!(kind, JoinKind::Right | JoinKind::Full);
        let is_right_complete = matches!(kind, JoinKind::Inner | JoinKind::Right);
        let [holds_right, holds_left] = [
            !is_left_padded && self.can_wait_for(left, right)?,
            is_right_complete && self.can_wait_for(right, left)?,
        ];

        if holds_right {
            left_is_held.fill(true);
            right.replace(final_rows_and_watermark);
        }
        if holds_left {
            right_is_held.fill(true);
            left.replace(final_rows_and_watermark);
        }
        Ok(is_held)
    }

    /// Whether `input` has a time attribute, and the other input of its join is bounded.
    fn can_wait_for(&self, input: &Plan, other: &Plan) -> Result<bool, SqlError> {
        Ok(input.schema.iter().any(|column| self.is_tracked(column))
            && has_bounded_input(other, &self.config.base_dir)?)
    }

    /// Adapts a node that waits for the watermark of a lost time attribute. Returns whether the node's output
    /// loses its time attributes too.
    fn apply_remedy(&self, plan: &mut Plan, is_lost: &dyn Fn(usize) -> bool) -> Result<bool, SqlError> {
        let Policy::Remedy { allows_updates } = self.policy else { return Err(lost_time_error()) };

        // A deduplication may always emit updates, as it does in Flink when its time attribute is lost.
        let may_update = allows_updates || matches!(plan.node, Node::Deduplicate { .. });
        if may_update && let Some(updating) = updating_form(plan) {
            *plan = updating;
            return Ok(true);
        }

        let may_drop_rows = match &plan.node {
            // A window table function only assigns windows. Its consumer is the one that waits for the
            // watermark.
            Node::WindowTvf { window, .. }
                if !matches!(window.kind, WindowKind::Session { .. })
                    && (allows_updates || window.is_group_window) =>
            {
                return Ok(true);
            }
            Node::WindowTvf { window, .. }
            | Node::WindowAggregate { window, source: WindowSource::Time { .. }, .. } => {
                window.is_group_window
            }
            Node::TemporalJoin { left, right_time, .. } => !is_lost(left.schema.len() + right_time),
            Node::Match { .. } | Node::Sort { .. } => false,
            _ => true,
        };
        if !may_drop_rows {
            return Err(lost_time_error());
        }
        self.config.reject_lossy_construct(LATE_ROWS_MESSAGE)?;
        Ok(false)
    }
}

/// The rows of a bounded plan, with no watermark before its last row.
fn with_final_watermark(plan: Plan) -> Plan {
    let schema = plan.schema.clone();
    Plan { node: Node::Sort { input: PlanRef::new(plan), order: Vec::new(), offset: 0, fetch: None }, schema }
}

/// Like [`with_final_watermark`], but a changelog is reduced to its final rows, so that the join processes
/// fewer changes.
fn final_rows_and_watermark(plan: Plan) -> Plan {
    let has_watermarks = tables(&plan).iter().any(|table| table.watermark.is_some());
    let plan = settled(plan);
    if has_watermarks { with_final_watermark(plan) } else { plan }
}

fn lost_time_error() -> SqlError {
    SqlError::validation(
        "A regular join of unbounded inputs does not preserve event-time (rowtime) attributes: \
         apply windows before the join, or use an interval join",
        Span::empty(),
    )
}
