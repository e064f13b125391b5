//! Identifies a restored state, and reads and writes the archive's entries in a manifest. Performs no I/O.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::data::element::BarrierKind;
use crate::snapshot::manifest::{Manifest, PLAN_KEY};

/// This key in [`Manifest::names`] confirms that the checkpoint chain's archive is complete up to the
/// manifest's barrier.
const CONFIRMATION_KEY: &str = "$undo-history";

/// The key in [`Manifest::names`] that holds the [`RestorePoint`] of an import.
const IMPORT_KEY: &str = "$imported";

/// The key in [`Manifest::names`] that holds the checkpoint directory of the chain.
const DIRECTORY_KEY: &str = "$directory";

/// A savepoint or checkpoint, as the chain that wrote it knows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::checkpoint) struct RestorePoint {
    pub(super) chain_id: String,
    pub(super) checkpoint: CheckpointId,
    pub(super) taken_ms: Timestamp,
    /// Whether the job kept running after this savepoint. It is false for a checkpoint, and for a stop.
    #[serde(default)]
    pub(in crate::checkpoint) is_outlived: bool,
    /// The checkpoint directory of the chain, if it is known.
    pub(in crate::checkpoint) directory: Option<PathBuf>,
}

impl RestorePoint {
    pub(in crate::checkpoint) fn of(manifest: &Manifest) -> Self {
        let directory = manifest.names.get(DIRECTORY_KEY).map(PathBuf::from);
        // Only the checkpoint that a stop has exported has a directory without a confirmation.
        let is_exported_by_stop = directory.is_some() && !Self::is_confirmed(manifest);
        Self {
            chain_id: manifest.chain_id.clone(),
            checkpoint: manifest.checkpoint,
            taken_ms: manifest.timestamp_ms,
            is_outlived: manifest.kind == BarrierKind::Savepoint && !is_exported_by_stop,
            directory,
        }
    }

    /// The source of an imported manifest.
    pub(super) fn imported_as(manifest: &Manifest) -> Option<Self> {
        serde_json::from_str(manifest.names.get(IMPORT_KEY)?).ok()
    }

    /// Preserves the identity of a SQL job's manifest, which an import is about to replace.
    pub(in crate::checkpoint) fn preserve(manifest: &mut Manifest) {
        let point = serde_json::json!(Self::of(manifest));
        insert_for_sql_job(manifest, IMPORT_KEY, point.to_string());
    }

    /// Records in a SQL job's manifest where the archive of its chain is.
    pub(in crate::checkpoint) fn set_directory(manifest: &mut Manifest, directory: &Path) {
        insert_for_sql_job(manifest, DIRECTORY_KEY, directory.display().to_string());
    }

    /// Records in the manifest of an exported checkpoint whether its job keeps running.
    pub(in crate::checkpoint) fn set_outlived(manifest: &mut Manifest, is_outlived: bool) {
        if is_outlived {
            Self::confirm(manifest);
        } else {
            manifest.names.remove(CONFIRMATION_KEY);
        }
    }

    pub(super) fn confirm(manifest: &mut Manifest) {
        insert_for_sql_job(manifest, CONFIRMATION_KEY, String::new());
    }

    pub(super) fn is_confirmed(manifest: &Manifest) -> bool {
        manifest.names.contains_key(CONFIRMATION_KEY)
    }
}

fn insert_for_sql_job(manifest: &mut Manifest, key: &str, value: String) {
    if manifest.names.contains_key(PLAN_KEY) {
        manifest.names.insert(key.to_owned(), value);
    }
}
