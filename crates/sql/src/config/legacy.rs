//! The settings that the statements of a stored job spec may set to invalid values.

use super::keys::{
    AGGREGATE_PHASES, CDC_EVENTS_DUPLICATE, COLUMN_EXPANSION, FORCE_RECOMPILE, JOIN_REORDER, LEGACY_CAST,
    NESTED_ENFORCER, REQUIRE_ON_CONFLICT, SORT_DEFAULT_LIMIT, TYPE_LENGTH_ENFORCER, UPSERT_MATERIALIZE,
};
use crate::planner_config::CONVERT_EQUALITY_DELETES;

/// Whether a job below plan version 5 ignores an invalid value of this key.
pub(crate) fn ignores_invalid_value(key: &str) -> bool {
    const PREFIXES: [&str; 3] = ["job.autoscaler.", "table.exec.async-scalar.", "table.exec.emit."];
    const KEYS: &[&str] = &[
        AGGREGATE_PHASES,
        CDC_EVENTS_DUPLICATE,
        COLUMN_EXPANSION,
        CONVERT_EQUALITY_DELETES,
        FORCE_RECOMPILE,
        JOIN_REORDER,
        LEGACY_CAST,
        NESTED_ENFORCER,
        REQUIRE_ON_CONFLICT,
        SORT_DEFAULT_LIMIT,
        TYPE_LENGTH_ENFORCER,
        UPSERT_MATERIALIZE,
        "execution.savepoint-restore-mode",
        "savepoints.state.backend.fs.dir",
        "state.backend.fs.checkpointdir",
        "state.checkpoints.num-retained",
        "task.cancellation-interval",
        "taskmanager.memory.size",
    ];

    KEYS.contains(&key) || PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}
