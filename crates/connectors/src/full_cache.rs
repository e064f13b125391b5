//! The full lookup cache for tables without a changelog: a thread periodically reloads the whole table, and
//! emits the difference.
//!
//! Invariant: the changes emitted so far add up to the table as it was last read. The thread's copy of the
//! table is charged to the state memory.
//!
//! A table in a changelog format is also reloaded in full. Its rows are the net result of its changes, so no
//! row is emitted before a reload has ended.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use arrow::array::{AsArray, Int8Array, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema, SchemaRef};
use arrow::row::{RowConverter, SortField};
use streamkeeper_connector_api::connector::Connector;
use streamkeeper_connector_api::lookup::{LookupSource, LookupTable};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::bad_rows::{BadRows, CollectedLetter};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source};
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory, table_bytes};
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_formats::declared::{OptionSpec, ignored, needless, only, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::{DELETE, INSERT, ROW_KIND_COLUMN, UPDATE_AFTER};

pub(crate) const RELOAD_INTERVAL_OPTION: &str = "lookup.full-cache.periodic-reload.interval";

/// Rows are compared and sent in batches of about this size, so that those in flight take little memory.
const BATCH_BYTES: usize = 1 << 20;

/// The allocator's overhead per row.
const ROW_OVERHEAD_BYTES: usize = 16;

/// Maximum number of bad rows that are remembered. Further ones have a dead letter at each reload.
const MAX_REPORTED_ROWS: usize = 100_000;

/// Options of connectors with [`Lookup::Reads`](streamkeeper_connector_api::connector::Lookup::Reads). The full cache
/// makes the ignored options unnecessary.
pub(crate) const OPTIONS: &[OptionSpec] = &[
    text(RELOAD_INTERVAL_OPTION, "10 s", "how often a lookup table is reloaded"),
    only("lookup.cache", "FULL"),
    needless("lookup.full-cache.periodic-reload.schedule-mode"),
    only("lookup.full-cache.reload-strategy", "PERIODIC"),
    needless("lookup.max-retries"),
    needless("lookup.partial-cache.cache-missing-key"),
    ignored("lookup.partial-cache.expire-after-access"),
    ignored("lookup.partial-cache.expire-after-write"),
    needless("lookup.partial-cache.max-rows"),
];

/// Whether an option configures the full cache, and so implicitly enables it.
#[cfg(feature = "db")]
pub(crate) fn is_full_cache_option(option: &str) -> bool {
    option.starts_with("lookup.full-cache.")
}

/// A lookup table that is reloaded periodically.
pub(crate) struct ReloadingLookupSource {
    source: Arc<dyn Source<RecordBatch>>,
    name: String,
    interval: Duration,
    /// Whether the source's batches end with a row-kind column.
    is_changelog: bool,
}

impl ReloadingLookupSource {
    pub(crate) fn new(
        connector: &Connector,
        table: &TableDescriptor,
        request: &ScanRequest,
    ) -> Result<Self, ConnectorError> {
        let interval = Options::new(&table.name, "", &table.options)
            .duration(RELOAD_INTERVAL_OPTION, Duration::from_secs(10))?;
        let source = connector.create_source(table, request)?.source;
        if !source.is_bounded() {
            return Err(ConnectorError::invalid(format!(
                "table `{}` is unbounded, so it cannot be used in a lookup join",
                table.name
            )));
        }
        let is_changelog = (connector.gives_changes)(&table.options);
        Ok(Self { source, name: table.name.clone(), interval, is_changelog })
    }
}

impl LookupSource for ReloadingLookupSource {
    fn follow(&self, context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        let (changes, received) = sync_channel(16);

        let is_closed = Arc::new(AtomicBool::new(false));
        let reloader = Reloader {
            name: self.name.clone(),
            should_stop: is_closed.clone(),
            changes,
            waker: Arc::clone(&context.waker),
            source: self.source.clone(),
            is_changelog: self.is_changelog,
            interval: self.interval,
            has_dead_letters: context.bad_rows().has_dead_letters(),
        };

        let memory = Arc::clone(&context.memory);
        std::thread::Builder::new()
            .name(format!("lookup {}", self.name))
            .spawn(move || reloader.run(memory))
            .map_err(|e| OperatorError::io("cannot start a thread", &e))?;
        Ok(Box::new(ReloadingLookupTable {
            changes: received,
            peeked_event: RefCell::default(),
            is_complete: false,
            is_closed,
            bad_rows: context.bad_rows(),
        }))
    }
}

/// The background thread that reloads the table for one subtask.
struct Reloader {
    name: String,
    should_stop: Arc<AtomicBool>,
    changes: SyncSender<ReloadEvent>,
    waker: Arc<Signal>,
    source: Arc<dyn Source<RecordBatch>>,
    is_changelog: bool,
    interval: Duration,
    has_dead_letters: bool,
}

impl Reloader {
    /// Reloads the table periodically, until the lookup table is dropped or a reload fails permanently.
    fn run(self, memory: Arc<StateMemory>) {
        let Self { source, name, interval, is_changelog, changes, waker, should_stop, has_dead_letters } =
            &self;
        // The reload has its own thread, so the table's reader runs with a detached context.
        let mut context = OperatorContext::detached("lookup", 0, 1);
        if *has_dead_letters {
            context.collect_bad_rows();
        }

        let mut cache = CachedRows::new(name.clone(), MemoryShare::new(memory));
        let mut is_complete = false;
        let mut is_up_to_date = true;
        while !should_stop.load(Ordering::Relaxed) {
            let has_emitted = Cell::new(false);
            let emit = |event: ReloadEvent| {
                has_emitted.set(true);
                let is_sent = changes.send(event).is_ok();
                waker.notify();
                is_sent
            };
            match cache.reload(source, *is_changelog, &context, &emit) {
                Ok(()) => (is_complete, is_up_to_date) = (true, true),
                // Keep serving the cache, which still has a complete copy from the last reload.
                Err(error) if is_complete && error.is_recoverable() && !has_emitted.get() => {
                    if is_up_to_date {
                        warn!(Retry, "{error}; using the cached rows of `{name}` until it can be reloaded");
                    }
                    is_up_to_date = false;
                }
                Err(error) => {
                    emit(ReloadEvent::Failed(error));
                    return;
                }
            }

            if !emit(ReloadEvent::Complete) {
                return;
            }
            let next = Instant::now() + *interval;
            while Instant::now() < next && !should_stop.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(50).min(*interval));
            }
        }
    }
}

enum ReloadEvent {
    Changes(RecordBatch),
    BadRow(CollectedLetter),
    /// All changes of a reload were sent.
    Complete,
    Failed(OperatorError),
}

/// The rows emitted so far, with their counts.
struct CachedRows {
    table: String,
    rows: HashMap<Box<[u8]>, Counts, foldhash::fast::RandomState>,
    /// The memory that the keys of `rows` take.
    row_bytes: usize,
    /// The schema and row converter, set by the first batch.
    encoding: Option<(SchemaRef, RowConverter)>,
    share: MemoryShare,
    /// The ids of the bad rows that have a dead letter.
    reported: HashSet<String>,
}

/// Counts the copies of a row: `emitted_count` were emitted, and `loaded_count` were read by the current
/// reload. A retraction decrements `loaded_count`. It may be read before its row, if the two are in different
/// files.
struct Counts {
    emitted_count: i32,
    loaded_count: i32,
}

impl CachedRows {
    fn new(table: String, share: MemoryShare) -> Self {
        Self {
            table,
            rows: HashMap::default(),
            row_bytes: 0,
            encoding: None,
            share,
            reported: HashSet::new(),
        }
    }

    /// Reads the table. Emits new rows as they arrive, and deletes the vanished rows at the end.
    fn reload(
        &mut self,
        source: &Arc<dyn Source<RecordBatch>>,
        is_changelog: bool,
        context: &OperatorContext,
        emit: &dyn Fn(ReloadEvent) -> bool,
    ) -> OperatorResult<()> {
        let mut enumerator = source.enumerator(1, None)?;
        let mut reader = source.reader(context)?;
        self.rows.values_mut().for_each(|counts| counts.loaded_count = 0);

        loop {
            while let Some(split) = reader.found() {
                reader.add_split(split)?;
            }
            let polled = reader.poll(SystemClock.now_ms())?;
            self.send_new_bad_rows(&context.bad_rows(), emit);
            match polled {
                Poll::Batch { batch, .. } => {
                    let rows = batch.num_rows();
                    let bytes = batch.num_bytes();
                    let step = (rows * BATCH_BYTES / bytes.max(1)).max(1);
                    for start in (0..rows).step_by(step) {
                        let part = batch.slice(start, step.min(rows - start));
                        self.charge_memory(part.num_rows(), bytes)?;
                        if is_changelog {
                            self.count_changes(&part)?;
                            continue;
                        }

                        let new = UInt32Array::from(self.new_rows(&part)?);
                        if !new.is_empty()
                            && !emit(ReloadEvent::Changes(with_kind(
                                &take_record_batch(&part, &new)?,
                                INSERT,
                            )?))
                        {
                            return Ok(());
                        }
                    }
                }
                Poll::NeedSplit => match enumerator.next_split(0) {
                    Assignment::Split(split) => reader.add_split(split)?,
                    Assignment::NoMoreSplits => break,
                },
                Poll::WaitUntil(_) => std::thread::sleep(Duration::from_millis(1)),
                Poll::SplitEnd(_) => {}
            }
        }

        self.send_difference(emit)?;
        self.charge_memory(0, 0)
    }

    fn send_new_bad_rows(&mut self, bad_rows: &BadRows, emit: &dyn Fn(ReloadEvent) -> bool) {
        for letter in bad_rows.take_collected() {
            let id = letter.id();
            if self.reported.contains(&id) {
                continue;
            }

            if self.reported.len() < MAX_REPORTED_ROWS {
                self.reported.insert(id);
            }
            emit(ReloadEvent::BadRow(letter));
        }
    }

    /// Emits inserts for the rows that the last reload has read but not sent. Then emits deletes for the
    /// cached rows that the reload has not read, and evicts those rows.
    fn send_difference(&mut self, emit: &dyn Fn(ReloadEvent) -> bool) -> OperatorResult<()> {
        let Some((schema, converter)) = &self.encoding else { return Ok(()) };
        let parser = converter.parser();
        for (kind, sign) in [(INSERT, 1), (DELETE, -1)] {
            let copies = |counts: &Counts| 0..(counts.loaded_count.max(0) - counts.emitted_count) * sign;
            let mut changed =
                self.rows.iter().flat_map(|(row, counts)| copies(counts).map(move |_| row)).peekable();
            while changed.peek().is_some() {
                let mut rows = Vec::new();
                let mut bytes = 0;
                while let Some(row) = changed.next_if(|_| bytes < BATCH_BYTES) {
                    bytes += row.len() + ROW_OVERHEAD_BYTES;
                    rows.push(parser.parse(row));
                }
                let batch = RecordBatch::try_new(schema.clone(), converter.convert_rows(rows)?)?;
                if !emit(ReloadEvent::Changes(with_kind(&batch, kind)?)) {
                    break;
                }
            }
        }

        self.rows.retain(|_, counts| {
            counts.emitted_count = counts.loaded_count;
            counts.loaded_count > 0
        });
        self.row_bytes = self.rows.keys().map(|row| row.len() + ROW_OVERHEAD_BYTES).sum();
        Ok(())
    }

    /// Charges the cache to the memory budget, and checks that there is room for `added_rows` more rows and
    /// the reader's next batch.
    fn charge_memory(&mut self, added_rows: usize, batch_bytes: usize) -> OperatorResult<()> {
        let table = self.rows.capacity() * size_of::<(Box<[u8]>, Counts)>();
        let grown = table_bytes(table, self.rows.capacity(), self.rows.len() + added_rows);
        // The cache cannot spill, but reporting its size makes operators spill to make room for it.
        self.share.is_too_large(self.row_bytes + grown + batch_bytes);
        self.share.check_growth(grown - table + batch_bytes).map_err(|error| {
            OperatorError::fatal(format!(
                "a lookup join caches all of table `{}` in each subtask; look up fewer columns, or join without FOR \
                 SYSTEM_TIME AS OF, which spills: {error}",
                self.table
            ))
        })
    }

    fn encode(&mut self, batch: &RecordBatch) -> OperatorResult<arrow::row::Rows> {
        let (_, converter) = match &mut self.encoding {
            Some(encoding) => encoding,
            none => {
                let types = batch.columns().iter().map(|column| SortField::new(column.data_type().clone()));
                none.insert((batch.schema(), RowConverter::new(types.collect())?))
            }
        };
        Ok(converter.convert_columns(batch.columns())?)
    }

    /// Counts the insertions and retractions of a changelog batch.
    fn count_changes(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let kinds = batch.columns().last().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        let kinds = kinds.ok_or_else(|| OperatorError::fatal("a changelog batch has no row kind column"))?;
        let rows = self.encode(&batch.project(&(0..batch.num_columns() - 1).collect::<Vec<_>>())?)?;
        for (row, kind) in rows.iter().zip(kinds.values()) {
            let change = if matches!(*kind, INSERT | UPDATE_AFTER) { 1 } else { -1 };
            let bytes = row.data().len() + ROW_OVERHEAD_BYTES;
            let Some(counts) = self.rows.get_mut(row.data()) else {
                self.row_bytes += bytes;
                self.rows.insert(row.data().into(), Counts { emitted_count: 0, loaded_count: change });
                continue;
            };
            counts.loaded_count += change;
            if counts.loaded_count == 0 && counts.emitted_count == 0 {
                self.row_bytes -= bytes;
                self.rows.remove(row.data());
            }
        }
        Ok(())
    }

    /// Counts a batch's rows, and returns the indices of the rows to emit: copies beyond those already
    /// emitted.
    fn new_rows(&mut self, batch: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut new = Vec::new();
        for (at, row) in (0u32..).zip(self.encode(batch)?.iter()) {
            let Some(counts) = self.rows.get_mut(row.data()) else {
                self.row_bytes += row.data().len() + ROW_OVERHEAD_BYTES;
                self.rows.insert(row.data().into(), Counts { emitted_count: 1, loaded_count: 1 });
                new.push(at);
                continue;
            };
            counts.loaded_count += 1;
            if counts.emitted_count < counts.loaded_count {
                counts.emitted_count += 1;
                new.push(at);
            }
        }
        Ok(new)
    }
}

fn with_kind(batch: &RecordBatch, kind: i8) -> OperatorResult<RecordBatch> {
    let mut fields: Vec<_> = batch.schema().fields().iter().cloned().collect();
    fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
    let mut columns = batch.columns().to_vec();
    columns.push(Arc::new(Int8Array::from(vec![kind; batch.num_rows()])));
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}

struct ReloadingLookupTable {
    changes: Receiver<ReloadEvent>,
    /// An event that `has_changes` has received, but `changes` has not returned yet.
    peeked_event: RefCell<Option<ReloadEvent>>,
    is_complete: bool,
    is_closed: Arc<AtomicBool>,
    bad_rows: BadRows,
}

impl Drop for ReloadingLookupTable {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

impl LookupTable for ReloadingLookupTable {
    fn changes(&mut self) -> OperatorResult<Option<RecordBatch>> {
        loop {
            let event = match self.peeked_event.take() {
                Some(event) => event,
                None => match self.changes.try_recv() {
                    Ok(event) => event,
                    Err(TryRecvError::Empty) => return Ok(None),
                    Err(TryRecvError::Disconnected) => {
                        return Err(OperatorError::recoverable(
                            "the thread that reloads the table has exited",
                        ));
                    }
                },
            };
            match event {
                ReloadEvent::Changes(batch) => return Ok(Some(batch)),
                ReloadEvent::Complete => self.is_complete = true,
                ReloadEvent::BadRow(letter) => self.bad_rows.forward(letter)?,
                ReloadEvent::Failed(error) => return Err(self.bad_rows.with_remedy(error)),
            }
        }
    }

    fn has_changes(&self) -> bool {
        let mut next = self.peeked_event.borrow_mut();
        if next.is_none() {
            *next = self.changes.try_recv().ok();
        }
        next.is_some()
    }

    fn is_complete(&self) -> bool {
        self.is_complete
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, AsArray, StringArray};
    use streamkeeper_dataflow::spill::machine::MemoryLimit;

    use super::*;

    fn batch(values: &[&str]) -> RecordBatch {
        RecordBatch::try_from_iter([("v", Arc::new(StringArray::from(values.to_vec())) as ArrayRef)]).unwrap()
    }

    #[test]
    fn cache_fails_when_memory_is_exhausted_and_releases_the_memory_of_deleted_rows() {
        let exhausted = || Some(MemoryLimit { all: 1 << 30, free: 0 });
        let memory = Arc::new(StateMemory::new(1 << 20, std::env::temp_dir()).on(exhausted));
        let mut cache = CachedRows::new("rates".into(), MemoryShare::new(memory.clone()));
        let wide = "x".repeat(5 << 20);
        assert_eq!(cache.new_rows(&batch(&["a", &wide, "a"])).unwrap(), [0, 1, 2]);
        let error = cache.charge_memory(0, 0).unwrap_err();
        assert!(!error.is_recoverable() && error.to_string().contains("all of table `rates`"), "{error}");

        cache.rows.values_mut().for_each(|counts| counts.loaded_count = 0);
        assert_eq!(cache.new_rows(&batch(&["a", "b"])).unwrap(), [1]);
        let deleted = RefCell::new(Vec::new());
        let collect = |event| {
            let ReloadEvent::Changes(rows) = event else { return false };
            deleted.borrow_mut().extend(rows.column(0).as_string::<i32>().iter().flatten().map(str::len));
            true
        };
        cache.send_difference(&collect).unwrap();
        deleted.borrow_mut().sort_unstable();
        assert_eq!(deleted.into_inner(), [1, wide.len()]);
        cache.charge_memory(0, 0).unwrap();
        assert!((1..1000).contains(&memory.used()), "{} bytes", memory.used());
    }
}
