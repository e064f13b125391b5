//! The refusals of a submitted job whose restored state does not fit it.

use std::path::Path;

use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_dataflow::job::{open, state_mismatch};

use crate::planner::JobPlan;

/// The refusal of a job that would lose or lack state if it restored `path`. `None` if the restore has another obstacle.
pub(crate) fn state_refusal(plan: &JobPlan, path: &Path) -> Option<Refusal> {
    let (_, manifest) = open(path).ok()?;
    let is_decisive =
        !plan.settings.allow_non_restored_state && manifest.max_parallelism == plan.graph.max_parallelism;
    let mismatch = state_mismatch(&plan.graph, &manifest).filter(|_| is_decisive)?;
    Some(restore_refusal(format!("checkpoint {} cannot be restored: {mismatch}", path.display())))
}

/// A refusal that an upgrade avoids, because it backfills before the new version writes.
pub(crate) fn restore_refusal(reason: String) -> Refusal {
    Refusal {
        last_resort: Some("restore the previous query, and then upgrade the job".to_owned()),
        ..reason.into()
    }
}
