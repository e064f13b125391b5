//! The manifest of a checkpoint: one line of JSON and the CRC-32 of that line.
//!
//! Invariant: a manifest that parses and matches its checksum describes a checkpoint whose state objects were
//! durable before it was written. Each piece of state has a checksum of its own, checked when it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use super::entry::StateEntry;
use super::entry::StateSemantics;
use super::fingerprints;
pub use super::frames::decode_frames;
use super::plan::{CanonicalState, PlanRecord};
use super::sink_results::SinkResult;
use super::table_identity::KnownSinks;
use super::table_names::TableNames;
use crate::base::error::DecodeError;
use crate::base::fencing::Writer;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::data::element::BarrierKind;
use crate::data::live_config::ConfigSnapshot;

/// The manifest version of a full checkpoint.
pub const VERSION: u32 = 1;
/// The manifest version of a checkpoint with [shared files](crate::base::shared_file) and deduplicated fingerprints.
/// The versions 2 and 3 have [deltas](super::legacy), and are only read.
const SHARED_FILES_VERSION: u32 = 4;

/// A checkpoint's metadata and the list of its state entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The format version: [`VERSION`], or a later one if there are deltas or shared files.
    pub v: u32,
    /// Identifies the run that the checkpoint belongs to, across restores.
    #[serde(rename = "lineage")]
    pub chain_id: String,
    /// The job's name.
    pub job: String,
    /// The checkpoint's id.
    pub checkpoint: CheckpointId,
    /// The kind of barrier that triggered the checkpoint.
    pub kind: BarrierKind,
    /// The trigger time, in epoch milliseconds.
    pub timestamp_ms: Timestamp,
    /// Number of key groups.
    pub max_parallelism: u16,
    /// The configuration that the barrier carried. A restored job never uses an older revision.
    #[serde(default, skip_serializing_if = "ConfigSnapshot::is_empty")]
    pub config: ConfigSnapshot,
    /// The source of the job's initial state. Set only in the imported checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<StateOrigin>,
    /// The writer of the job that took the checkpoint, which a restored job succeeds. Absent before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<Writer>,
    /// Uids of all operators of the job.
    pub operators: Vec<String>,
    /// The name of each operator's task, by operator uid. The key `$plan` holds the plan of a SQL job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, String>,
    /// The state semantics by uid, used to map state to a changed job whose operators have other uids.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub meanings: BTreeMap<String, StateSemantics>,
    /// Uids of vertices all of whose subtasks had finished.
    pub finished: Vec<String>,
    /// The state entries of all subtasks.
    #[serde(with = "super::stored_entry")]
    pub states: Vec<StateEntry>,
}

/// The savepoint or checkpoint from which a job got its initial state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateOrigin {
    /// The directory of a savepoint, or `chk-<n>` of another checkpoint chain.
    #[serde(rename = "savepoint")]
    pub path: PathBuf,
    /// Whether the job owns the origin (Flink's claim mode), and deletes it once it is no longer needed.
    pub claimed: bool,
}

/// The magic number of the `_metadata` file of Flink's checkpoints and savepoints.
const FLINK_METADATA_MAGIC: [u8; 4] = 0x4960_672d_u32.to_be_bytes();

impl Manifest {
    /// The format version in which a new checkpoint with these entries is written.
    pub(crate) fn min_format_version(&self) -> u32 {
        if self.states.iter().any(StateEntry::is_file) { SHARED_FILES_VERSION } else { VERSION }
    }

    /// Protects these objects from deletion, although a restore does not read them.
    pub(crate) fn reserve(&mut self, objects: BTreeSet<String>) {
        if !objects.is_empty() {
            self.names.insert(RESERVED_FILES_KEY.to_owned(), Vec::from_iter(objects).join("\n"));
        }
    }

    /// The objects that the checkpoint lists or reserves. A reserved object need not exist.
    pub fn protected_objects(&self) -> BTreeSet<&str> {
        let reserved = self.names.get(RESERVED_FILES_KEY).into_iter().flat_map(|objects| objects.lines());
        self.states.iter().map(|entry| entry.object.as_str()).chain(reserved).collect()
    }

    /// Serializes the manifest as JSON.
    ///
    /// # Errors
    /// When it cannot be written as JSON.
    pub fn encode(&self) -> serde_json::Result<String> {
        let mut stored = self.clone();
        if self.v >= SHARED_FILES_VERSION {
            fingerprints::deduplicate(&mut stored.states);
        }
        let json = serde_json::to_string(&stored)?;
        let crc = crc32fast::hash(json.as_bytes());
        Ok(format!("{json}\ncrc32 {crc:08x}\n"))
    }

    /// Parses the output of [`Manifest::encode`].
    ///
    /// # Errors
    /// When the text is not a valid manifest. The message names the cause.
    pub fn decode(text: impl AsRef<[u8]>) -> Result<Self, DecodeError> {
        if text.as_ref().starts_with(&FLINK_METADATA_MAGIC) {
            return Err(
                "it was written by Apache Flink, and only its Kafka offsets can be read, with --from-savepoint \
                 or `savepoint inspect`: see docs/operations/flink-savepoints.md"
                    .into(),
            );
        }
        let text = std::str::from_utf8(text.as_ref()).map_err(|e| format!("the manifest is corrupt: {e}"))?;
        let mut lines = text.lines();
        let (json, crc) = match (lines.next(), lines.next().and_then(|l| l.strip_prefix("crc32 "))) {
            (Some(json), Some(crc)) => (json, crc),
            _ => return Err("the manifest is truncated: its checksum line is missing".into()),
        };

        let actual = crc32fast::hash(json.as_bytes());
        if u32::from_str_radix(crc, 16) != Ok(actual) {
            return Err(
                format!("the manifest is corrupt: its checksum is {actual:08x}, expected {crc}").into()
            );
        }

        let version = serde_json::from_str::<serde_json::Value>(json).map_err(|e| e.to_string())?;
        match version.get("v").and_then(serde_json::Value::as_u64) {
            Some(v) if (u64::from(VERSION)..=u64::from(SHARED_FILES_VERSION)).contains(&v) => {}
            v => {
                return Err(format!(
                    "the manifest has version {v:?}; this build reads versions {VERSION} to {SHARED_FILES_VERSION}"
                ).into());
            }
        }

        let mut manifest: Self =
            serde_json::from_str(json).map_err(|e| format!("cannot parse the manifest: {e}"))?;
        if manifest.v >= SHARED_FILES_VERSION {
            fingerprints::expand(&mut manifest.states);
        }
        Ok(manifest)
    }
}

/// The key in [`Manifest::names`] that lists the reserved objects, one per line.
const RESERVED_FILES_KEY: &str = "$reserved-files";

/// The key of the plan in [`Manifest::names`].
pub(crate) const PLAN_KEY: &str = "$plan";

/// The key in [`Manifest::names`] that is present once a job has had a dead-letter table. The retraction of a
/// dead letter's row must be skipped even after that table is removed.
pub(crate) const SKIPPED_ROWS_KEY: &str = "$skipped-rows";

/// The part of a [`PlanInfo`](crate::snapshot::plan::PlanInfo) that a manifest stores.
#[derive(Serialize, Deserialize)]
pub struct StoredPlan {
    pub(crate) record: PlanRecord,
    #[serde(default)]
    pub(crate) sinks: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) sink_state: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<SinkResult>,
    #[serde(default, skip_serializing_if = "TableNames::is_empty")]
    pub(crate) tables: TableNames,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub known_sinks: KnownSinks,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) canonical_states: BTreeMap<String, CanonicalState>,
}

impl StoredPlan {
    /// The plan that `manifest` records, if it has one.
    pub fn from_manifest(manifest: &Manifest) -> Option<Self> {
        serde_json::from_str(manifest.names.get(PLAN_KEY)?).ok()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn manifest() -> Manifest {
        Manifest {
            v: VERSION,
            chain_id: "l".into(),
            job: "j".into(),
            checkpoint: 3,
            kind: BarrierKind::Checkpoint,
            timestamp_ms: 5,
            max_parallelism: 128,
            config: ConfigSnapshot::default(),
            origin: None,
            writer: None,
            operators: vec!["a".into()],
            names: BTreeMap::new(),
            meanings: BTreeMap::new(),
            finished: vec![],
            states: vec![],
        }
    }

    #[test]
    fn corrupt_manifest_is_rejected() {
        let text = manifest().encode().expect("plain data");
        assert_eq!(Manifest::decode(&text), Ok(manifest()));
        for cut in 0..text.len() - 1 {
            assert!(Manifest::decode(&text[..cut]).is_err(), "cut at {cut}");
        }
        assert!(Manifest::decode(text.replace("\"checkpoint\":3", "\"checkpoint\":4")).is_err());
        let flink_metadata = Manifest::decode(b"\x49\x60\x67\x2d\x00\x00\x00\x06\xff");
        assert!(flink_metadata.is_err_and(|reason| reason.to_string().contains("written by Apache Flink")));
    }
}
