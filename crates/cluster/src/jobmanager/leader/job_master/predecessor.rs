//! Reads how far the sources of a job have come, for the backfill that repeats their reads.

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::checkpoint::backfill::stored_progress;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;

use crate::jobmanager::documents::restore_point;
use crate::jobmanager::leader::store::{LeaderStore, StoreError};

/// How often the read is repeated because a newer checkpoint may have replaced the one that it reads.
const MAX_READ_ATTEMPTS: usize = 5;

/// The progress in the latest checkpoint of `job`. Empty if it has none.
pub(super) fn read_progress(store: &LeaderStore, job: &str) -> Result<Vec<SourceProgress>, String> {
    let mut failure = String::new();
    for _ in 0..MAX_READ_ATTEMPTS {
        let documents = match store.read(job) {
            Ok(documents) => documents,
            Err(StoreError::Refused(CoordinationError::NoJob { .. })) => return Ok(Vec::new()),
            Err(StoreError::Refused(error)) => return Err(error.to_string()),
            Err(StoreError::Deposed) => return Err("leadership is lost".to_owned()),
        };
        let Some(latest) = restore_point(&documents, now_ms()) else { return Ok(Vec::new()) };

        let storage = CheckpointStorage::directory(&latest.directory, &latest.chain_id);
        match storage.and_then(|storage| stored_progress(&storage, latest.checkpoint)) {
            Ok((_, sources)) => return Ok(sources.into_values().collect()),
            Err(error) => failure = error.to_string(),
        }
    }
    Err(failure)
}
