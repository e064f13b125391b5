//! Names the last checkpoint of a backfill's shadow job in the spec of the version that takes over.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;

pub(crate) fn store(spec: &mut JobSpec, location: &CheckpointLocation) {
    let CheckpointLocation { directory, chain_id, checkpoint } = location.clone();
    spec.details.shadow_checkpoint = Some((directory, chain_id, checkpoint));
}

/// Removes and returns the checkpoint, which is deleted after the takeover.
pub(crate) fn take(spec: &mut JobSpec) -> Option<CheckpointLocation> {
    let (directory, chain_id, checkpoint) = spec.details.shadow_checkpoint.take()?;
    Some(CheckpointLocation { directory, chain_id, checkpoint })
}
