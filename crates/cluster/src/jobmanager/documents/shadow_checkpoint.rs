//! Names the last checkpoint of a backfill's shadow job in the spec of the version that takes over.

use serde::Deserialize;
use serde_json::json;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;

use crate::spec_details::set_detail;

const KEY: &str = "shadow_checkpoint";

pub(crate) fn store(spec: &mut JobSpec, location: &CheckpointLocation) {
    set_detail(spec, KEY, json!([location.directory, location.lineage, location.checkpoint]));
}

/// Removes and returns the checkpoint, which is deleted after the takeover.
pub(crate) fn take(spec: &mut JobSpec) -> Option<CheckpointLocation> {
    let stored = spec.details.as_object_mut()?.remove(KEY)?;
    let (directory, lineage, checkpoint) = Deserialize::deserialize(stored).ok()?;
    Some(CheckpointLocation { directory, lineage, checkpoint })
}
