//! The CDC source of one or more tables. The change log is ordered, so a single subtask reads it; any other
//! subtasks finish immediately.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use parking_lot::Mutex;
use streamkeeper_connector_api::capabilities::ResolvedConnector;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::create;
use streamkeeper_connector_api::sharing::ReaderRequest;
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::shared_source::{FREQUENT_CUT_ROWS, SharedReader, SharedSource, TableBatch};
use streamkeeper_dataflow::api::source::{Assignment, Split, SplitEnumerator};
use streamkeeper_dataflow::task::table_router::TableRouter;
use streamkeeper_formats::codec::BATCH_ROWS;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::follow::ChangeLogReader;
use super::reader::{Reader, ReaderSpec, log_split};
use super::stages::{CapturedTable, encode_progress};
use super::{BLOCKS_CHECKPOINTS, MAX_CHECKPOINT_DELAY, SNAPSHOT_ID};
use crate::split_queue::SplitQueue;

/// A transaction is read only once it has committed, so the wait for its end is bounded by its size.
const DEFAULT_CHECKPOINT_DELAY: Duration = Duration::MAX;

/// Half a batch, so that only large transactions are sent in parts.
const DEFAULT_FLUSH_ROWS: usize = BATCH_ROWS / 2;

struct CdcSource<L: ChangeLogReader> {
    spec: Arc<ReaderSpec<L>>,
    /// The slots that a start without a checkpoint discards, and the function that does so.
    reset_slots: Vec<OptionMap>,
    reset_position: fn(&OptionMap, bool) -> OperatorResult<()>,
}

fn parse_table<L: ChangeLogReader>(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<CapturedTable<L>, ConnectorError> {
    let delay = options.duration(MAX_CHECKPOINT_DELAY.name, Duration::ZERO)?;
    let replaces_sink =
        table.options.contains_key(SNAPSHOT_ID.name) && options.get(SNAPSHOT_ID.name).is_some();
    Ok(CapturedTable {
        name: table.name.clone(),
        settings: L::parse(table, request, options)?,
        max_checkpoint_delay: table.options.contains_key(MAX_CHECKPOINT_DELAY.name).then_some(delay),
        replaces_sink,
        blocks_checkpoints: options.bool(BLOCKS_CHECKPOINTS.name, false)?,
        is_joining: false,
    })
}

/// Creates the source of a bounded table, or of a table in a plan without shared readers.
pub(crate) fn table_source<L: ChangeLogReader>(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    let table = parse_table::<L>(table, request, options)?;
    let description = L::describe(&table.settings);
    let spec = ReaderSpec {
        tables: vec![table],
        default_checkpoint_delay: Duration::ZERO,
        snapshot_parallelism: 1,
        splits_large_transactions: true,
        hides_torn_checkpoints: false,
        flush_rows: DEFAULT_FLUSH_ROWS,
        can_resume: true,
        has_unreverted_sink: false,
        has_stores: false,
        former_slot: None,
        observer: None,
        early_suspensions: Mutex::default(),
    };
    let source = CdcSource { spec: Arc::new(spec), reset_slots: Vec::new(), reset_position: |_, _| Ok(()) };
    Ok(ScanTable { source: Arc::new(TableRouter::of_single_table(Arc::new(source))), description })
}

/// Creates the source of a job's tables of one database.
pub(crate) fn shared_source<L: ChangeLogReader>(
    connector: &ResolvedConnector,
    request: ReaderRequest,
) -> Result<Arc<dyn SharedSource>, ConnectorError> {
    let definition = connector
        .definition
        .ok_or_else(|| ConnectorError::invalid(format!("connector '{}' is not registered", L::NAME)))?;
    let mut tables = Vec::new();
    for table in &request.tables {
        let options = create::options(&table.descriptor, definition);
        let parsed = parse_table::<L>(&table.descriptor, &table.scan, &options)?;
        tables.push(CapturedTable {
            replaces_sink: table.replaces_sink,
            is_joining: table.is_joining,
            ..parsed
        });
    }

    let spec = ReaderSpec {
        tables,
        default_checkpoint_delay: DEFAULT_CHECKPOINT_DELAY,
        snapshot_parallelism: request.parallelism,
        // The subscribers of copies wait for a committed state themselves.
        splits_large_transactions: request.observer.is_some(),
        hides_torn_checkpoints: request.hides_torn_checkpoints,
        flush_rows: if request.cuts_frequently { FREQUENT_CUT_ROWS } else { DEFAULT_FLUSH_ROWS },
        can_resume: request.can_resume,
        has_unreverted_sink: request.has_unreverted_sink,
        has_stores: L::STORES_ROWS,
        former_slot: request.former_slot,
        observer: request.observer,
        early_suspensions: Mutex::default(),
    };
    Ok(Arc::new(CdcSource {
        spec: Arc::new(spec),
        reset_slots: request.reset_slots,
        reset_position: connector.capabilities.reset_position,
    }))
}

impl<L: ChangeLogReader> SharedSource for CdcSource<L> {
    fn enumerator(&self, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let settings = Vec::from_iter(self.spec.tables.iter().map(|table| &table.settings));
        // The slot of a job that cannot resume is temporary, and no other job waits for it.
        let cleanup = L::cleanup(&settings).filter(|_| self.spec.can_resume);
        if let Some(stored) = restored {
            return Ok(Box::new(LogEnumerator {
                queue: SplitQueue::restore(stored)?,
                start_position_id: None,
                cleanup,
            }));
        }

        let tables = &self.spec.tables;
        let start = L::new(tables.iter().map(|table| table.settings.clone()).collect()).start_position()?;
        let start_position_id =
            start.is_some().then(|| format!("{} {}", tables[0].name, L::describe(&tables[0].settings)));
        let split = log_split(encode_progress(&start.unwrap_or_default())?);
        Ok(Box::new(LogEnumerator { queue: SplitQueue([split].into()), start_position_id, cleanup }))
    }

    fn reader(
        &self,
        context: &OperatorContext,
        uids: &[&str],
        restored: Vec<Option<Split>>,
    ) -> OperatorResult<SharedReader> {
        // Subtask 0 receives the only split when it is deployed.
        if context.is_fresh_start() && context.subtask == 0 {
            for options in &self.reset_slots {
                (self.reset_position)(options, context.attempt == 0)?;
            }
        }
        let mut reader = Reader::new(Arc::clone(&self.spec), context, restored);
        if self.spec.has_stores {
            reader.open_stores(context, uids)?;
        }
        Ok(Box::new(reader))
    }

    fn screen(&self, batch: TableBatch, bad_rows: &BadRows) -> OperatorResult<RecordBatch> {
        bad_rows.set_source_batch(&batch.rows, batch.position);
        L::projection(&self.spec.tables[batch.table].settings).withhold_bad_rows(batch.rows, bad_rows)
    }

    fn is_bounded(&self) -> bool {
        L::new(vec![self.spec.tables[0].settings.clone()]).is_bounded()
    }
}

/// Assigns the only split.
struct LogEnumerator {
    queue: SplitQueue,
    start_position_id: Option<String>,
    cleanup: Option<Cleanup>,
}

impl SplitEnumerator for LogEnumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        self.queue.next_split(subtask)
    }

    /// A table that has shared its reader has a split but no enumerator state, so that split replaces the new one.
    fn add_splits_back(&mut self, splits: Vec<Split>) {
        if !splits.is_empty() {
            self.queue = SplitQueue(splits.into());
        }
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        self.queue.snapshot()
    }

    fn start_position_id(&self) -> Option<String> {
        self.start_position_id.clone()
    }

    fn cleanup(&self) -> Option<Cleanup> {
        self.cleanup.clone()
    }
}
