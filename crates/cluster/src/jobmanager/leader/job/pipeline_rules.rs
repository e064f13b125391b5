//! How the leader treats a pipeline's job differently from other jobs. Performs no I/O.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::error::{BadValue, OperatorError};

use crate::jobmanager::documents::desired::{UpgradeState, UpgradeStatus};
use crate::sealed::open_pipeline;

/// Replaces the remedy for a bad value, because the user of a pipeline writes no SQL.
pub(crate) fn use_pipeline_remedy(error: &mut OperatorError) {
    let Some(BadValue { reason, .. }) = error.bad_value() else { return };
    *error = error.map_message(|_| {
        format!(
            "{reason} (correct the value at the source, declare another type with --column-type or `column-types`, \
             or skip such rows with --dead-letters or `dead-letters`)"
        )
    });
}

/// Whether both specs are versions of one pipeline definition, so that they differ only by the source's schema.
pub(crate) fn has_same_definition(current: &JobSpec, next: &JobSpec) -> bool {
    next.role().is_pipeline() && open_pipeline(next) == open_pipeline(current)
}

/// Whether the version `next` is still valid although the job's `last` upgrade has been rolled back to `current`
/// since. A pipeline's version names each snapshot that it needs, so it can follow any version of its definition.
pub(crate) fn survives_rollback(next: &JobSpec, current: &JobSpec, last: Option<&UpgradeStatus>) -> bool {
    last.is_some_and(|last| last.state == UpgradeState::RolledBack) && has_same_definition(current, next)
}
