//! Names the last checkpoint of a backfill's shadow job in the spec of the version that takes over.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;

pub(crate) fn store(spec: &mut JobSpec, location: &CheckpointLocation) {
    let CheckpointLocation { directory, lineage, checkpoint } = location.clone();
    spec.details.shadow_checkpoint = Some((directory, lineage, checkpoint));
}

/// Removes and returns the checkpoint, which is deleted after the takeover.
pub(crate) fn take(spec: &mut JobSpec) -> Option<CheckpointLocation> {
    let (directory, lineage, checkpoint) = spec.details.shadow_checkpoint.take()?;
    Some(CheckpointLocation { directory, lineage, checkpoint })
}
