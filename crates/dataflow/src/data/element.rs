//! The elements that a channel carries in order: batches, watermarks, checkpoint barriers and status markers.

use std::sync::Arc;

use super::live_config::ConfigSnapshot;
use super::transaction_marker::TransactionMarker;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;

/// Why a barrier was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum BarrierKind {
    /// A periodic checkpoint.
    Checkpoint,
    /// A checkpoint that applies a new configuration. With an unchanged configuration, it prepares for a new
    /// version of the job, and is always aligned.
    Reconfigure,
    /// The last checkpoint of a job whose input has ended.
    Final,
    /// A savepoint, which belongs to the user. The job does not restart from it, so sinks commit nothing for
    /// it.
    Savepoint,
    /// Stop with savepoint: sources read nothing after the barrier, and sinks commit.
    Stop {
        /// Whether event time is first advanced to its end, so that operators emit all pending results.
        drain: bool,
    },
    /// A checkpoint for rescaling. Tasks pause after the barrier until they resume or are reassigned, because
    /// key groups are about to move.
    Rescale,
}

impl BarrierKind {
    /// Whether a job whose latest checkpoint is of this kind has ended.
    pub fn ends_job(self) -> bool {
        matches!(self, Self::Final | Self::Stop { .. })
    }
}

/// A checkpoint barrier: the records before it belong to the checkpoint, and those after it do not (Chandy
/// and Lamport 1985; Carbone et al. 2015).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Barrier {
    /// The id of the barrier's checkpoint.
    pub checkpoint: CheckpointId,
    /// Why the barrier was sent.
    pub kind: BarrierKind,
    /// The configuration that applies to the rows after the barrier.
    #[serde(with = "crate::data::live_config::as_text")]
    pub config: Arc<ConfigSnapshot>,
    /// The savepoint directory, or `None` to write to the job's checkpoint directory.
    pub savepoint: Option<String>,
    /// The base of an incremental checkpoint: the latest completed checkpoint, whose
    /// [shared files](crate::base::shared_file) it may list. With a base of 0, stored files are checked
    /// before they are reused. `None` requires full snapshots, which list no files.
    pub builds_on: Option<CheckpointId>,
}

/// One message on a channel.
#[derive(Debug, Clone)]
pub enum Element<B> {
    /// A batch of records.
    Batch(B),
    /// A control element, which is broadcast to every channel.
    Control(Control),
}

/// A message that carries no records.
#[derive(Debug, Clone)]
pub enum Control {
    /// A watermark: no further record with an event time at or below it is expected.
    Watermark(Timestamp),
    /// A checkpoint barrier.
    Barrier(Barrier),
    /// A transaction marker, from which a task learns where its input is a consistent cut.
    Marker(TransactionMarker),
    /// The channel is idle, and is excluded from the combined watermark until `Active`.
    Idle,
    /// The channel is active, and counts towards the combined watermark again.
    Active,
    /// The end of input: no batch or watermark follows, but barriers still can.
    End,
}
