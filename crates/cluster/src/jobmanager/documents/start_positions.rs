//! The positions at which a job's sources first started, for sources that start at the end of their input.
//! Performs no I/O.
//!
//! They are in the details of the job's status. Invariant: until the job has a checkpoint, they pass to the spec
//! of each job that resumes it, so that no record in between is skipped.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use streamkeeper_coordination::jobs::{JobSpec, JobStatus};

use super::desired::with_detail;

const KEY: &str = "start_positions";

/// The field of a position that is stored compressed. Earlier releases stored only strings.
const COMPRESSED_KEY: &str = "zstd";

/// The limit for all stored positions of a job, which holds several thousand Kafka partitions.
const MAX_BYTES: usize = 48 << 10;

/// The limit for one decompressed position.
const MAX_STATE_BYTES: usize = 16 << 20;

/// The positions in a job's status.
pub(crate) fn of_status(status: &JobStatus) -> Map<String, Value> {
    status.details[KEY].as_object().cloned().unwrap_or_default()
}

/// Decodes the position `id`.
pub(crate) fn load(positions: &Map<String, Value>, id: &str) -> Option<Vec<u8>> {
    match positions.get(id)? {
        Value::String(plain) => STANDARD.decode(plain).ok(),
        position => {
            let compressed = STANDARD.decode(position[COMPRESSED_KEY].as_str()?).ok()?;
            zstd::bulk::decompress(&compressed, MAX_STATE_BYTES).ok()
        }
    }
}

/// Adds a position to a status. Returns `None` if the positions would be too large.
pub(crate) fn with_position(status: JobStatus, id: &str, state: &[u8]) -> Option<JobStatus> {
    let compressed = zstd::bulk::compress(state, zstd::DEFAULT_COMPRESSION_LEVEL).ok()?;
    let position = json!({ COMPRESSED_KEY: STANDARD.encode(compressed) });
    let positions = with_detail(status.details[KEY].clone(), id, position);
    if state.len() > MAX_STATE_BYTES || positions.to_string().len() > MAX_BYTES {
        return None;
    }
    Some(JobStatus { details: with_detail(status.details, KEY, positions), ..status })
}

/// Copies `positions` to `spec`, unless there are none.
pub(crate) fn inherit(spec: &mut JobSpec, positions: &Map<String, Value>) {
    if !positions.is_empty() {
        spec.details.start_positions.clone_from(positions);
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    /// A state like that of a Kafka source, with an unpredictable offset in each partition.
    fn state_of(partitions: u32) -> Vec<u8> {
        let split = |partition: u32| {
            let offset = xxh3_64(&partition.to_le_bytes()).to_le_bytes();
            let id = format!("shop.orders-{partition}shop.orders");
            [id.as_bytes(), &partition.to_le_bytes(), b"a 16-byte topic id", &offset[..4]].concat()
        };
        (0..partitions).flat_map(split).collect()
    }

    #[test]
    fn thousands_of_partitions_fit_and_uncompressed_positions_load() {
        let status = || JobStatus { details: json!({ KEY: { "old": "AQI=" } }), ..JobStatus::default() };
        let positions = of_status(&with_position(status(), "new", &state_of(2_000)).unwrap());
        assert_eq!(load(&positions, "new"), Some(state_of(2_000)));
        assert_eq!(load(&positions, "old"), Some(vec![1, 2]));
        assert!(with_position(status(), "new", &state_of(20_000)).is_none());
    }
}
