//! A table whose connector is in a JAR.

use std::fmt::Debug;
use std::sync::Arc;

use streamkeeper_types::ConnectorError;

use crate::lookup::LookupSource;
use crate::table::{ChangelogSupport, ScanTable, SinkRequest, SinkTable, TableDescriptor};

/// What an INSERT requests from a JAR's sink.
#[derive(Debug, Clone, Default)]
pub struct HostedSinkRequest {
    /// The columns, row kinds and write mode.
    pub insert: SinkRequest,
    /// Whether the job runs in batch mode.
    pub is_batch: bool,
    /// The number of writers that a [gathered](HostedSink::is_gathered) sink runs by default.
    pub parallelism: usize,
    /// The columns and values of the INSERT's `PARTITION` clause.
    pub static_partition: Vec<(String, String)>,
    /// Whether the rows before the first barrier of a fresh start replace the table's contents.
    pub replaces_contents: bool,
    /// The number of the job's sinks that run from JARs, and may thus share a heap.
    pub hosted_sink_count: usize,
}

/// A JAR's sink.
pub struct HostedSink {
    /// The sink.
    pub table: SinkTable,
    /// Whether all rows must go to one subtask, whose JVM partitions them among its writers.
    pub is_gathered: bool,
}

/// A table whose connector runs in a JVM. A method fails if the connector rejects that use of the table.
pub trait HostedTable: Debug + Send + Sync {
    /// Whether the source updates or deletes rows.
    fn gives_changes(&self) -> bool;

    /// Whether the source emits only the new row of each update.
    fn gives_upserts(&self) -> bool;

    /// Whether the sink uses the old row of each update.
    fn needs_update_before(&self) -> bool;

    /// The changes that the sink accepts.
    fn sink_accepts(&self) -> Result<ChangelogSupport, ConnectorError>;

    /// Whether the table is written through its format's library. Each checkpoint then commits one atomic
    /// snapshot, which can also replace the table's contents.
    fn is_lake_table(&self) -> bool;

    /// Whether the table combines the rows of a key, so that it needs all of them and not only the latest.
    fn merges_rows(&self) -> bool;

    /// The table as a batch job sees it.
    fn in_batch_mode(&self) -> Result<Arc<dyn HostedTable>, ConnectorError>;

    /// The columns by which the sink's input must be partitioned.
    fn sink_keys(&self, table: &TableDescriptor) -> Option<Vec<usize>>;

    /// Creates a source for one subtask, whose JVM runs `readers` readers. If `tags_splits` is set, each batch
    /// ends with an extra column that identifies the split.
    fn create_source(
        &self,
        table: &TableDescriptor,
        projection: &[usize],
        readers: usize,
        tags_splits: bool,
    ) -> Result<ScanTable, ConnectorError>;

    /// Creates the lookup table. `keys` are indices into `projection`.
    fn create_lookup(
        &self,
        table: &TableDescriptor,
        projection: &[usize],
        keys: Option<&[usize]>,
    ) -> Result<Arc<dyn LookupSource>, ConnectorError>;

    /// Creates the sink.
    fn create_sink(&self, request: &HostedSinkRequest) -> Result<HostedSink, ConnectorError>;
}
