//! Describes stored state: its kind, its semantics, and its location in a checkpoint.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::CheckpointId;

/// How a state is redistributed among subtasks on restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StateKind {
    /// By key group.
    Keyed,
    /// Items are redistributed round-robin.
    List,
    /// Every subtask receives all items, as with Flink's union list state and broadcast state.
    Union,
}

/// Describes the semantics of an operator's state, independently of the job's sources and sinks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StateSemantics {
    /// Ids from the most specific to the most general. Operators with the same id at the same index have
    /// compatible state.
    pub ids: Vec<String>,
    /// A human-readable description of the operator.
    pub what: String,
    /// Human-readable descriptions of the operator's stateful functions, by id. A function that is missing
    /// from the restored state starts empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub functions: BTreeMap<String, String>,
    /// By the id of a function, that of another whose state it can continue.
    #[serde(skip)]
    pub narrower_functions: BTreeMap<String, String>,
}

/// One named state of one subtask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateEntry {
    /// The operator's uid.
    pub uid: String,
    /// The state's name.
    pub name: String,
    /// How the state is redistributed on restore.
    pub kind: StateKind,
    /// Describes the types of the state.
    pub fingerprint: String,
    /// The first and last key group of this entry.
    pub key_groups: (u16, u16),
    /// The object's path, relative to the checkpoint chain's directory or to the savepoint. It is
    /// absolute if the object is stored elsewhere.
    pub object: String,
    /// The entry's byte offset in the object.
    pub offset: u64,
    /// The entry's length in bytes.
    pub length: u64,
    /// CRC-32 (IEEE) of the bytes.
    pub crc32: u32,
    /// The number of rows in the entry: keys with their values, timers, or list items. Missing in older
    /// checkpoints.
    pub rows: Option<u64>,
    /// The format of the entry's bytes.
    pub content: EntryContent,
}

/// The format of a [`StateEntry`]'s bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryContent {
    /// The [frames](super::frames) of a full snapshot.
    Frames,
    /// A [shared file](crate::base::shared_file).
    File {
        /// The numbers that the file's store has listed it with.
        attributes: Vec<u64>,
    },
    /// The frames of a base or a delta in a [legacy](super::legacy) incremental checkpoint.
    LegacyFrames(DeltaPosition),
}

/// The position of an entry's frames in a chain of a base and its deltas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaPosition {
    /// The checkpoint that wrote the delta, or 0 for the base.
    pub(super) layer: CheckpointId,
    /// The columns that identify the key of a row.
    pub(super) key_columns: Vec<usize>,
}

impl StateEntry {
    /// The name of the state as users know it. A `#` in the stored name starts the name of a part, such as a pane.
    pub fn state_name(&self) -> &str {
        self.name.split_once('#').map_or(&self.name, |(name, _)| name)
    }

    /// Whether the entry is a shared file instead of frames.
    pub fn is_file(&self) -> bool {
        matches!(self.content, EntryContent::File { .. })
    }

    /// Whether the job master restores the entry. The tasks read all others on their workers.
    pub(crate) fn is_read_by_master(&self) -> bool {
        self.name.starts_with('$') && !self.is_file()
    }

    /// Whether `checkpoint` wrote this entry, rather than inheriting it from an earlier checkpoint.
    pub fn is_written_for(&self, checkpoint: CheckpointId) -> bool {
        let id_and_file = self.object.strip_prefix("chk-").and_then(|rest| rest.split_once('/'));
        id_and_file.is_none_or(|(id, _)| id.parse() == Ok(checkpoint))
    }
}
