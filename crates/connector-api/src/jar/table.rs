//! A table whose connector is in a JAR.

use std::fmt::Debug;
use std::sync::Arc;

use streamkeeper_types::ConnectorError;

use crate::lookup::LookupSource;
use crate::table::{ChangelogSupport, ScanTable, SinkRequest, SinkTable, TableDescriptor};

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

    /// Creates the sink. `is_batch` is true if the job runs in batch mode.
    fn create_sink(&self, request: &SinkRequest, is_batch: bool) -> Result<SinkTable, ConnectorError>;
}
