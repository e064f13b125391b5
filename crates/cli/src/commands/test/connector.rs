//! The source, lookup table and sink that replace a table's connector.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int8Array, RecordBatch, RecordBatchOptions};
use arrow::compute::concat;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema};
use parking_lot::Mutex;
use streamkeeper_connector_api::collect::{CollectSink, RowConsumer};
use streamkeeper_connector_api::jar::{HostedSink, HostedSinkRequest, HostedTable};
use streamkeeper_connector_api::lookup::{LookupSource, LookupTable};
use streamkeeper_connector_api::table::{ChangelogSupport, ScanTable, SinkTable, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::projected_schema;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::{ROW_KIND_COLUMN, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::rows::{Changes, Rows};

/// How long a reader waits without a notification.
const POLL_INTERVAL_MS: i64 = 3_600_000;

/// An element of a table's input.
#[derive(Debug, Clone)]
pub(super) enum Event {
    Changes(Changes),
    Watermark(Timestamp),
}

/// The input of a table, which each of its readers receives in full.
#[derive(Default)]
pub(super) struct Input {
    events: Mutex<Vec<Event>>,
    readers: Mutex<Vec<Arc<Signal>>>,
}

impl Input {
    pub(super) fn push(&self, event: Event) {
        self.events.lock().push(event);
        self.readers.lock().iter().for_each(|reader| reader.notify());
    }
}

/// The rows that a sink or a query has received.
#[derive(Default)]
pub(super) struct Output {
    pub(super) columns: Mutex<Vec<Field>>,
    pub(super) rows: Mutex<Rows>,
}

impl RowConsumer for Output {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        self.rows.lock().apply(&batch, &self.columns.lock()).map_err(OperatorError::fatal)
    }
}

/// Replaces a connector, and has its changelog modes.
#[derive(Clone)]
pub(super) struct FixtureConnector {
    /// The columns of the input's rows.
    pub(super) columns: Vec<Field>,
    pub(super) input: Arc<Input>,
    pub(super) output: Arc<Output>,
    pub(super) is_changelog: bool,
    pub(super) is_upsert: bool,
    /// Whether the source ends after the events that its input has when the job starts.
    pub(super) is_bounded: bool,
    /// The changes that the sink accepts, or the reason why the table cannot be written.
    pub(super) accepted_changes: Result<ChangelogSupport, String>,
    /// The columns by which the sink applies changes.
    pub(super) sink_key: Vec<usize>,
}

impl std::fmt::Debug for FixtureConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FixtureConnector")
    }
}

impl HostedTable for FixtureConnector {
    fn gives_changes(&self) -> bool {
        self.is_changelog
    }

    fn gives_upserts(&self) -> bool {
        self.is_upsert
    }

    fn needs_update_before(&self) -> bool {
        true
    }

    fn sink_accepts(&self) -> Result<ChangelogSupport, ConnectorError> {
        self.accepted_changes.clone().map_err(ConnectorError::invalid)
    }

    fn is_lake_table(&self) -> bool {
        false
    }

    fn merges_rows(&self) -> bool {
        self.sink_key.is_empty()
    }

    fn in_batch_mode(&self) -> Result<Arc<dyn HostedTable>, ConnectorError> {
        Ok(Arc::new(self.clone()))
    }

    fn sink_keys(&self, _: &TableDescriptor) -> Option<Vec<usize>> {
        Some(self.sink_key.clone()).filter(|key| !key.is_empty())
    }

    fn create_source(
        &self,
        _: &TableDescriptor,
        projection: &[usize],
        _: usize,
        _: bool,
    ) -> Result<ScanTable, ConnectorError> {
        let scan = Scan { table: self.clone(), projection: projection.to_vec() };
        Ok(ScanTable { source: Arc::new(scan), description: "fixture".to_owned() })
    }

    fn create_lookup(
        &self,
        _: &TableDescriptor,
        projection: &[usize],
        _: Option<&[usize]>,
    ) -> Result<Arc<dyn LookupSource>, ConnectorError> {
        let table = Self { is_changelog: true, is_upsert: false, ..self.clone() };
        Ok(Arc::new(Scan { table, projection: projection.to_vec() }))
    }

    fn create_sink(&self, _: &HostedSinkRequest) -> Result<HostedSink, ConnectorError> {
        let table = SinkTable {
            sink: Arc::new(CollectSink::new(self.output.clone())),
            fencing: Fencing::Unneeded,
            writers: None,
            accepts: self.sink_accepts()?,
            description: "fixture".to_owned(),
        };
        Ok(HostedSink { table, is_gathered: false })
    }
}

/// Reads some columns of a fixture.
#[derive(Clone)]
struct Scan {
    table: FixtureConnector,
    projection: Vec<usize>,
}

impl Scan {
    fn open(&self, context: &OperatorContext) -> Reader {
        self.table.input.readers.lock().push(context.waker.clone());
        Reader { scan: self.clone(), position: 0, splits: Vec::new() }
    }

    fn batch(&self, mut changes: Changes) -> OperatorResult<RecordBatch> {
        if self.table.is_upsert {
            changes.retain(|(kind, _)| *kind != UPDATE_BEFORE);
        }

        let mut fields = projected_schema(&self.table.columns, &self.projection).fields().to_vec();
        let mut columns: Vec<ArrayRef> = Vec::new();
        for column in &self.projection {
            let values: Vec<&dyn Array> = changes.iter().map(|(_, row)| &*row.values[*column]).collect();
            columns.push(concat(&values)?);
        }
        if self.table.is_changelog {
            fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
            columns.push(Arc::new(Int8Array::from_iter_values(changes.iter().map(|(kind, _)| *kind))));
        }
        let options = RecordBatchOptions::new().with_row_count(Some(changes.len()));
        Ok(RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)?)
    }
}

impl Source<RecordBatch> for Scan {
    fn enumerator(&self, _: usize, _: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(Enumerator(vec![split(0, MIN_WATERMARK)])))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(self.open(context)))
    }

    fn is_bounded(&self) -> bool {
        self.table.is_bounded
    }
}

impl LookupSource for Scan {
    fn follow(&self, context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        Ok(Box::new(self.open(context)))
    }
}

fn split(position: usize, watermark: Timestamp) -> Split {
    Split { id: position.to_string(), payload: Vec::new(), watermark }
}

/// Assigns the first split of a fixture. A test's job is never restored, so its snapshot is empty.
struct Enumerator(Vec<Split>);

impl SplitEnumerator for Enumerator {
    fn next_split(&mut self, _: usize) -> Assignment {
        self.0.pop().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.0.extend(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        Ok(Vec::new())
    }
}

/// Reads the events of an input. To advance the watermark, it replaces its split by one that starts there.
struct Reader {
    scan: Scan,
    /// The index of the next event.
    position: usize,
    /// The current split, followed by its successor if there is one.
    splits: Vec<Split>,
}

impl Reader {
    fn next_event(&self) -> Option<Event> {
        self.scan.table.input.events.lock().get(self.position).cloned()
    }
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.splits.push(split);
        Ok(())
    }

    fn found(&mut self) -> Option<Split> {
        let (1, Some(Event::Watermark(watermark))) = (self.splits.len(), self.next_event()) else {
            return None;
        };
        self.position += 1;
        Some(split(self.position, watermark))
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        Ok(match (self.splits.as_slice(), self.next_event()) {
            ([], _) => Poll::NeedSplit,
            ([current], Some(Event::Changes(changes))) => {
                self.position += 1;
                Poll::Batch { split: current.id.clone(), batch: self.scan.batch(changes)? }
            }
            ([_], _) if !self.scan.table.is_bounded => Poll::WaitUntil(now_ms + POLL_INTERVAL_MS),
            _ => Poll::SplitEnd(self.splits.remove(0).id),
        })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(self.splits.clone())
    }
}

impl LookupTable for Reader {
    fn changes(&mut self) -> OperatorResult<Option<RecordBatch>> {
        while let Some(event) = self.next_event() {
            self.position += 1;
            if let Event::Changes(changes) = event {
                return self.scan.batch(changes).map(Some);
            }
        }
        Ok(None)
    }

    fn has_changes(&self) -> bool {
        self.position < self.scan.table.input.events.lock().len()
    }

    fn is_complete(&self) -> bool {
        true
    }
}
