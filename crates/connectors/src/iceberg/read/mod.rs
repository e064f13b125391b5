//! The Iceberg source. It reads one snapshot, the appends between two snapshots, or new appends continuously.
//!
//! - `snapshot_selection`: selects snapshots from the options; `incremental`: the snapshots after a position
//! - `plan`: selects files; `rows`: reads one file by field id; `deletes`: applies delete files
//! - `reader`: splits and their positions; `lineage`: row ids
//! - `statistics`: estimates a snapshot's contents for the planner; `gaps`: finds rows that a backfill would lack
//! - `metadata_tables`: `$snapshots`, `$history` and, with `files_table`, `$files`
//!
//! Invariant: the snapshot to read, or the one after which a stream starts, is chosen once and stored in the
//! splits.

mod deletes;
mod files_table;
mod gaps;
mod incremental;
mod lineage;
pub(super) mod metadata_tables;
mod plan;
mod reader;
mod rows;
mod snapshot_selection;
mod statistics;

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Source, SourceReader, SplitEnumerator};
use streamkeeper_formats::declared::{OptionSpec, choice, flag, needless, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{Field, MetadataColumn, TypeKind};

pub(super) use self::deletes::{KeyColumns, LoadedDeletes, PositionsByFile, read_positions};
pub(super) use self::gaps::find_gap;
pub(super) use self::lineage::METADATA_KEYS;
use self::metadata_tables::{MetadataSource, MetadataTable};
use self::plan::Scan;
pub(super) use self::plan::check_readable;
use self::reader::{IcebergSplit, Reader, StreamingSplit};
pub(super) use self::rows::{DataFileReader, constant_array, lossless_fields};
use self::snapshot_selection::SnapshotSelection;
pub(crate) use self::statistics::statistics;
use super::catalog::IcebergTableRef;
use crate::split_queue::SplitQueue;

pub(super) const OPTIONS: &[OptionSpec] = &[
    text("snapshot-id", "current snapshot", "reads this snapshot"),
    text(
        "as-of-timestamp",
        "none",
        "reads the snapshot that was current at this time, in epoch milliseconds",
    ),
    text("branch", "`main`", "the branch to read or write"),
    text("tag", "none", "reads the snapshot with this tag"),
    text("start-snapshot-id", "none", "reads the rows appended after this snapshot; or use `start-tag`"),
    text("end-snapshot-id", "current snapshot", "last snapshot of an incremental read; or use `end-tag`"),
    flag("streaming", "false", "reads new appends continuously (unbounded)"),
    text("monitor-interval", "60 s", "how often a streaming read polls for new snapshots"),
    choice(
        "starting-strategy",
        snapshot_selection::STARTING_STRATEGIES,
        "the snapshot at which a streaming read starts",
    ),
    text(
        "start-snapshot-timestamp",
        "none",
        "for `INCREMENTAL_FROM_SNAPSHOT_TIMESTAMP`, in epoch milliseconds",
    ),
    text("split-size", "128 MB", "larger files are read by several subtasks"),
    needless("max-planning-snapshot-count"),
    needless("split-file-open-cost"),
    needless("split-lookback"),
];

/// The parameters of a scan: table, snapshots, projection and pushdown.
struct IcebergScanConfig {
    table_ref: IcebergTableRef,
    selection: SnapshotSelection,
    /// All declared columns.
    columns: Vec<Field>,
    metadata_columns: Vec<MetadataColumn>,
    /// The columns to read, as indices into `columns` followed by `metadata_columns`.
    projection: Vec<usize>,
    pushdown: Pushdown,
    /// The polling interval of a streaming read, or `None` for a bounded read.
    interval: Option<Duration>,
    split_bytes: u64,
    /// Whether a streaming read uses a single reader, because a reader without files would hold back the
    /// watermark.
    in_order: bool,
}

impl IcebergScanConfig {
    /// The field of a column in the projection. A metadata column is named by its key.
    fn field(&self, index: usize) -> Field {
        match index.checked_sub(self.columns.len()) {
            Some(index) => Field::new(&self.metadata_columns[index].key, TypeKind::BigInt.into()),
            None => self.columns[index].clone(),
        }
    }
}

struct IcebergSource(Arc<IcebergScanConfig>);

pub(crate) fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    pushdown: Option<&Pushdown>,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    options.refuse("watermark-column", "declare a WATERMARK, in a TEMPORARY table that is LIKE this one")?;
    let table_ref = IcebergTableRef::of(table, options)?;
    if let Some((base, kind)) = MetadataTable::parse_name(&table_ref.name) {
        if !table.metadata_columns.is_empty() {
            return Err(ConnectorError::invalid(format!(
                "table `{}`: a metadata table has no METADATA columns",
                table.name
            )));
        }
        let fields = request.projection.iter().map(|at| table.columns[*at].clone()).collect();
        let selection = SnapshotSelection::from_options(&table.name, options, false)?;
        let source = Arc::new(MetadataSource::new(
            kind,
            table_ref.sibling(&table_ref.database, base),
            selection,
            fields,
        ));
        return Ok(ScanTable { description: table_ref.description(), source });
    }

    let streams = options.bool("streaming", false)?;
    let interval = options.duration("monitor-interval", Duration::from_secs(60))?;
    let config = IcebergScanConfig {
        table_ref,
        selection: SnapshotSelection::from_options(&table.name, options, streams)?,
        columns: table.columns.clone(),
        metadata_columns: table.metadata_columns.clone(),
        projection: request.projection.clone(),
        pushdown: pushdown.cloned().unwrap_or_else(|| request.pushdown(table)),
        interval: streams.then_some(interval),
        split_bytes: options.memory_size("split-size", 128 << 20)?.max(1),
        in_order: table.in_order,
    };
    Ok(ScanTable {
        description: config.table_ref.description(),
        source: Arc::new(IcebergSource(Arc::new(config))),
    })
}

impl Source<RecordBatch> for IcebergSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(restored) = restored {
            return Ok(Box::new(SplitQueue::restore(restored)?));
        }

        let config = &self.0;
        let scan = Scan::new(config)?;
        let table = &scan.table;
        let span =
            config.selection.resolve_range(&table.metadata).map_err(|reason| table.fatal_error(reason))?;

        let payloads: Vec<IcebergSplit> = match config.interval {
            Some(_) => {
                let shares = if config.in_order { 1 } else { parallelism as u64 };
                (0..shares)
                    .map(|share| IcebergSplit::Follow(StreamingSplit::new(span, share, shares)))
                    .collect()
            }
            None => {
                let tasks = scan.plan_range(span)?.into_iter();
                tasks
                    .flat_map(|task| task.split_into_parts(config.split_bytes))
                    .map(|task| IcebergSplit::File(task, None))
                    .collect()
            }
        };

        let splits = payloads
            .into_iter()
            .enumerate()
            .map(|(at, state)| state.to_split(at.to_string(), &table.metadata.uuid));
        Ok(Box::new(SplitQueue(splits.collect::<OperatorResult<_>>()?)))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader::new(self.0.clone())))
    }

    fn is_bounded(&self) -> bool {
        self.0.interval.is_none()
    }
}
