//! What a connector declares so that a job reads its tables of one database through one reader.

use std::sync::Arc;

use streamkeeper_dataflow::api::shared_source::SharedSource;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_types::ConnectorError;

use crate::capabilities::ResolvedConnector;
use crate::connector::OptionMap;
use crate::table::{ScanRequest, TableDescriptor};

/// The option that limits how long a checkpoint waits for the end of a transaction. Zero disables the wait.
pub const MAX_CHECKPOINT_DELAY: &str = "scan.transaction.max-checkpoint-delay";

/// The option whose change makes a restored job read the table again.
pub const SNAPSHOT_ID: &str = "scan.snapshot.id";

/// Creates the source of several tables.
pub type SharedSourceFn =
    fn(&ResolvedConnector, ReaderRequest) -> Result<Arc<dyn SharedSource>, ConnectorError>;

/// How the tables of a connector share a reader.
#[derive(Debug, Clone, Copy)]
pub struct Sharing {
    /// Tables with equal keys share a reader. A bounded table has no key.
    pub key: fn(&OptionMap) -> Option<String>,
    /// The option that names the reader's position on the server. All tables of a reader get the same value.
    pub slot_option: Option<&'static str>,
    pub create: SharedSourceFn,
}

/// The tables of one reader, and what the job asks of it.
pub struct ReaderRequest {
    /// The tables. There is at least one.
    pub tables: Vec<ReaderTable>,
    /// The job's parallelism, which limits the connections of a snapshot.
    pub parallelism: usize,
    /// Whether a later run can continue from the job's position.
    pub can_resume: bool,
    /// Whether a sink keeps the snapshot rows of a failed attempt, because it has neither transactions nor an undo log.
    pub has_unreverted_sink: bool,
    /// Whether the job serves tables, and hides each checkpoint within a snapshot or transaction from readers.
    pub hides_torn_checkpoints: bool,
    /// Whether batches should be small, because sinks wait for a slow operator to finish each one.
    pub cuts_frequently: bool,
    /// The options of each slot that a start without a checkpoint discards, for a resnapshot.
    pub reset_slots: Vec<OptionMap>,
    /// The options of the slot from which the [joining](ReaderTable::is_joining) tables come. The reader drops it
    /// once no checkpoint needs it.
    pub former_slot: Option<OptionMap>,
    /// If set, a bad row suspends its table instead of failing the job.
    pub observer: Option<Arc<dyn ReaderObserver>>,
}

/// Learns which of a reader's rows other jobs may rely on.
pub trait ReaderObserver: Send + Sync {
    /// Reports that the table with this index is no longer read, before the next barrier.
    fn on_suspension(&self, table: usize, cause: &str);

    /// Reports a barrier, and whether the rows before it are a committed state of the database.
    fn on_barrier(&self, checkpoint: CheckpointId, is_consistent: bool);
}

/// One table of a reader.
pub struct ReaderTable {
    pub descriptor: TableDescriptor,
    pub scan: ScanRequest,
    /// Whether no barrier may precede the end of a new snapshot, because a sink replaces its contents with it.
    pub replaces_sink: bool,
    /// Whether the table's progress may come from the reader of a backfill's shadow job.
    pub is_joining: bool,
}
