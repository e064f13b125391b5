//! Optimizer rule that chooses each hash join's build side, and whether to broadcast it.

use streamkeeper_sql_expr::spec::JoinSide;

use crate::optimizer::decisions::{Decisions, shape};
use crate::optimizer::estimates::Estimator;
use crate::plan::{BuildSide, Node, Plan};

/// The assumed size of a string or a nested value.
const VARIABLE_WIDTH_BYTES: usize = 24;

/// The size of a row's entry in the hash table.
const ENTRY_BYTES: usize = 16;

/// A right input of up to this size is the build side even if the left input is smaller.
const NEGLIGIBLE_BYTES: f64 = 32_768.0;

/// The assumed size of an input without statistics, if the other input has them.
const DEFAULT_INPUT_BYTES: f64 = 64e6;

const MAX_BROADCAST_BYTES: f64 = 4e6;

/// The build input is broadcast only if the probe input, which then needs no shuffle, is at least this many
/// times larger.
const MIN_BROADCAST_RATIO: f64 = 8.0;

/// Each build-side choice, with the name under which it is stored in the job's decisions.
const BUILD_SIDES_BY_NAME: [(&str, BuildSide); 4] = [
    ("left", BuildSide { side: JoinSide::Left, is_broadcast: false }),
    ("right", BuildSide { side: JoinSide::Right, is_broadcast: false }),
    ("broadcast left", BuildSide { side: JoinSide::Left, is_broadcast: true }),
    ("broadcast right", BuildSide { side: JoinSide::Right, is_broadcast: true }),
];

/// Sets the build side of each join that has no hint, if statistics or a stored decision give one.
pub(in crate::optimizer) fn choose_build_sides(
    plans: &mut [Plan],
    estimator: &mut Estimator<'_>,
    decisions: &mut Decisions,
) {
    for plan in plans {
        plan.replace(|plan| plan.rewrite_up(&mut |node| with_build_side(node, estimator, decisions)));
    }
}

fn with_build_side(mut plan: Plan, estimator: &mut Estimator<'_>, decisions: &mut Decisions) -> Plan {
    let Node::Join { left, right, build: None, .. } = &plan.node else { return plan };
    let by_size = || {
        let chosen =
            choose_build_side([estimated_bytes(left, estimator), estimated_bytes(right, estimator)])?;
        BUILD_SIDES_BY_NAME.iter().find(|(_, choice)| *choice == chosen).map(|(text, _)| (*text).to_owned())
    };
    let decided = decisions.decide("build", &shape(&plan), &plan, by_size);

    if let Node::Join { build, .. } = &mut plan.node {
        *build = BUILD_SIDES_BY_NAME
            .iter()
            .find(|(text, _)| decided.as_deref() == Some(text))
            .map(|(_, choice)| *choice);
    }
    plan
}

fn choose_build_side(bytes: [Option<f64>; 2]) -> Option<BuildSide> {
    if bytes == [None; 2] {
        return None;
    }

    let [left, right] = bytes.map(|bytes| bytes.unwrap_or(DEFAULT_INPUT_BYTES));
    let stores_left = left < right && right > NEGLIGIBLE_BYTES;
    let (side, build, probe) =
        if stores_left { (JoinSide::Left, left, right) } else { (JoinSide::Right, right, left) };

    let is_broadcast = build <= MAX_BROADCAST_BYTES && build * MIN_BROADCAST_RATIO <= probe;
    Some(BuildSide { side, is_broadcast })
}

fn estimated_bytes(plan: &Plan, estimator: &mut Estimator<'_>) -> Option<f64> {
    let widths = plan.schema.iter().map(|column| column.data_type.to_arrow().primitive_width());
    let row_bytes: usize = widths.map(|width| width.unwrap_or(VARIABLE_WIDTH_BYTES)).sum();
    Some(estimator.estimate(plan)?.rows * (ENTRY_BYTES + row_bytes) as f64)
}
