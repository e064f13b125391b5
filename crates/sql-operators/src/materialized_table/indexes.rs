//! The indexes of one shard: sorted copies of its rows, in stores that spill.
//!
//! An index is derived from the rows, so no checkpoint holds it. The first request for it starts a build, also
//! after a restore, a rescale or a refresh. Readers scan until it is ready.
//!
//! ```text
//! step                                 the index's store        the builder's store
//! a snapshot of the rows is taken      logs changes from now
//! the builder sorts the snapshot       more changes             the snapshot
//! it takes and applies the log         starts another log       nearly current
//! the rest is applied under the lock   is replaced by ───────►  current
//! ```
//!
//! Invariants: a ready index has exactly the shard's current rows, and a snapshot for each earlier version that it
//! serves. The failure of an index never fails the table.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::{Int64Type, SchemaRef};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::byte_state::ByteState;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, RunReader, WriteBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::index::IndexQuery;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::schema::to_arrow_schema;

use super::BATCH_ROWS;
use super::index_keys::{END_OF_VALUES, IndexKeys};
use super::rows::{Epoch, RowChanges, Snapshot, with_count_column};
use crate::keyed::{EncodedKeys, RowDecoder, RowEncoder};
use crate::keys::key_columns;

/// The limits of one read of a shard's index. They bound its memory, and a scan is faster for more rows.
pub(super) const MAX_READ_ROWS: usize = 1 << 16;
const MAX_READ_BYTES: usize = 32 << 20;

/// The range of page sizes. A read starts with a small page, because it often needs only a few rows.
const PAGE_BYTES: (usize, usize) = (1 << 10, 512 << 10);

/// The assumed size of an entry. A read with a limit sizes its first page by it, so that it rarely needs a second.
const TYPICAL_ENTRY_BYTES: usize = 128;

/// Maximum number of indexes of a shard.
const MAX_INDEXES: usize = 32;

/// Maximum number of earlier versions that an index serves. Each pins buffers and files.
const MAX_SNAPSHOTS: usize = 64;

/// An index that is unread for this long may be evicted. A failed one is built again after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The end of an epoch flushes this many buffered bytes, so that the next reader need not sort them.
const FLUSH_BYTES: usize = 256 << 10;

/// Marks a removed row in the log of a build. A tombstone would be invisible to the builder.
const REMOVED: &[u8] = &[];

/// Entries are never redistributed, so all have the same position, and are ordered by their suffix.
fn entry_key(suffix: &[u8]) -> Key<'_> {
    Key { position: 0, suffix }
}

/// Describes the entries of an index. The key is the indexed values followed by the row's own key, and the value is
/// the row with its count.
pub(super) struct IndexLayout {
    order: Vec<SortKey>,
    row_key: Vec<usize>,
    /// The schema of rows with their counts.
    schema: SchemaRef,
    memory: Arc<StateMemory>,
}

impl IndexLayout {
    fn new_store(&self) -> OperatorResult<ByteState> {
        // The state of a detached context is never uploaded.
        let context =
            OperatorContext { memory: self.memory.clone(), ..OperatorContext::detached("table index", 0, 1) };
        ByteState::open(&context, "index", "")
    }

    /// Passes the position and the key of each row with a positive count to `each`.
    fn for_each_key(&self, rows: &RecordBatch, mut each: impl FnMut(usize, Key<'_>)) -> OperatorResult<()> {
        let columns = Vec::from_iter(self.order.iter().map(|key| rows.column(key.column).clone()));
        let values = IndexKeys::new(&self.order, &columns)?;
        let row_keys = EncodedKeys::new(&key_columns(rows, &self.row_key)?, rows.num_rows(), 1)?;
        let counts = rows.column(self.schema.fields().len() - 1).as_primitive::<Int64Type>().values();

        let mut key = Vec::new();
        for row in (0..rows.num_rows()).filter(|row| counts[*row] > 0) {
            key.clear();
            values.write(row, &mut key);
            key.push(END_OF_VALUES);
            key.extend_from_slice(row_keys.get(row).suffix);
            each(row, entry_key(&key));
        }
        Ok(())
    }

    fn add_rows(&self, rows: &RecordBatch, writes: &mut WriteBatch) -> OperatorResult<()> {
        let encoder = RowEncoder::new(&rows.columns()[..self.schema.fields().len()])?;
        self.for_each_key(rows, |row, key| {
            writes.put_with(key, Timestamp::MAX, |value| encoder.write(row, value));
        })
    }

    /// Sorts a snapshot of the rows into a new store. It ends early if `check_is_needed` fails.
    pub(super) fn build(
        &self,
        rows: Snapshot,
        check_is_needed: &dyn Fn() -> OperatorResult<()>,
    ) -> OperatorResult<ByteState> {
        let mut entries = self.new_store()?;
        let mut writes = WriteBatch::default();
        rows.read(&Vec::from_iter(0..self.schema.fields().len()), &mut |rows| {
            for start in (0..rows.num_rows()).step_by(BATCH_ROWS) {
                self.add_rows(&rows.slice(start, BATCH_ROWS.min(rows.num_rows() - start)), &mut writes)?;
                if writes.bytes() >= PAGE_BYTES.1 {
                    check_is_needed()?;
                    entries.write(std::mem::take(&mut writes), interrupt::check)?;
                }
            }
            Ok(())
        })?;
        entries.write(writes, interrupt::check)?;
        entries.flush();
        Ok(entries)
    }
}

/// Applies the changes that were logged during a build.
pub(super) fn apply_log(log: &ByteState, entries: &mut ByteState) -> OperatorResult<()> {
    let log = log.reader();
    let mut range = KeyRange::all();
    while !range.is_empty() {
        let mut writes = WriteBatch::default();
        log.scan(&mut range, PAGE_BYTES.1, |entry| {
            if entry.value == REMOVED {
                writes.delete(entry.key);
            } else {
                writes.put(entry.key, entry.value, Timestamp::MAX);
            }
            Ok(())
        })?;
        entries.write(writes, interrupt::check)?;
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    /// The store logs the changes since the builder's snapshot.
    Building,
    /// The index serves the versions from this epoch on.
    Ready(Epoch),
    Failed(Instant),
}

struct Index {
    layout: Arc<IndexLayout>,
    status: Status,
    entries: ByteState,
    /// The entries before the first write of each epoch, oldest first.
    snapshots: VecDeque<(Epoch, RunReader)>,
    unflushed_bytes: usize,
    last_read: Instant,
    rows_written_since_read: u64,
}

impl Index {
    fn apply(&mut self, changes: &RowChanges) -> OperatorResult<()> {
        let mut writes = WriteBatch::default();
        self.layout.for_each_key(&changes.removed, |_, key| match self.status {
            Status::Building => writes.put(key, REMOVED, Timestamp::MAX),
            _ => writes.delete(key),
        })?;
        self.layout.add_rows(&changes.added, &mut writes)?;

        self.unflushed_bytes += writes.bytes();
        self.rows_written_since_read += writes.len() as u64;
        self.entries.write(writes, interrupt::check)
    }

    /// Preserves the entries for the versions before `epoch`.
    fn take_snapshot(&mut self, epoch: Epoch) {
        self.snapshots.push_back((epoch, self.entries.reader()));
        if self.snapshots.len() > MAX_SNAPSHOTS
            && let Some((oldest, _)) = self.snapshots.pop_front()
        {
            self.status = Status::Ready(oldest);
        }
    }

    /// Drops the snapshots that none of the ascending `versions` reads.
    fn retain_snapshots(&mut self, versions: &[Epoch]) {
        let mut served_count = 0;
        self.snapshots.retain(|(epoch, _)| {
            let earlier_count = versions.partition_point(|version| version < epoch);
            std::mem::replace(&mut served_count, earlier_count) < earlier_count
        });
    }

    fn fail(&mut self, error: &OperatorError) {
        let names = self.layout.order.iter().map(|key| self.layout.schema.field(key.column).name().as_str());
        let names = Vec::from_iter(names).join(", ");
        warn!(Speed, "cannot store a table's index on ({names}), so queries scan the table: {error}");
        self.status = Status::Failed(Instant::now());
        self.entries.clear();
        self.snapshots.clear();
    }

    /// Whether the index has not been read for a while, and is not being built.
    fn is_idle(&self) -> bool {
        self.status != Status::Building && self.last_read.elapsed() > IDLE_TIMEOUT
    }
}

/// The indexes of a shard.
pub(super) struct Indexes {
    indexes: Vec<Index>,
    last_write_epoch: Epoch,
    memory: Arc<StateMemory>,
}

impl Indexes {
    pub(super) fn new(memory: Arc<StateMemory>) -> Self {
        Self { indexes: Vec::new(), last_write_epoch: 0, memory }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }

    fn find(&mut self, order: &[SortKey]) -> Option<&mut Index> {
        self.indexes.iter_mut().find(|index| index.layout.order == order)
    }

    /// Applies the changes of one batch. They may be `None` while there are no indexes.
    pub(super) fn on_write(&mut self, epoch: Epoch, changes: Option<RowChanges>) {
        let is_first_write = std::mem::replace(&mut self.last_write_epoch, epoch) != epoch;
        debug_assert!(changes.is_some() || self.is_empty(), "an index must not miss a write");
        let Some(changes) = changes else { return };

        for index in &mut self.indexes {
            match index.status {
                Status::Failed(_) => continue,
                Status::Ready(_) if is_first_write => index.take_snapshot(epoch),
                Status::Ready(_) | Status::Building => {}
            }
            if let Err(error) = index.apply(&changes) {
                index.fail(&error);
            }
        }
    }

    /// Frees what no reader needs. `versions` are the ascending epochs that may still be read.
    pub(super) fn trim(&mut self, versions: &[Epoch], row_count: u64) {
        // A shard does not learn of DROP INDEX. It evicts an unread index once a new build would be less work than
        // its maintenance has been.
        self.indexes.retain(|index| !index.is_idle() || index.rows_written_since_read <= row_count);
        for index in &mut self.indexes {
            index.retain_snapshots(versions);
            if index.unflushed_bytes >= FLUSH_BYTES {
                index.unflushed_bytes = 0;
                index.entries.flush();
            }
        }
    }

    /// Whether an index that the user has not asked for is cheap enough for a shard of this size.
    pub(super) fn can_afford(&self, table_bytes: u64) -> bool {
        table_bytes <= self.memory.limit() as u64 && !self.memory.has_disk_limit()
    }

    /// Registers an index and starts its log, unless it exists or there are too many. The caller must then build it
    /// from a snapshot that it takes under the same lock.
    pub(super) fn begin_build(
        &mut self,
        shape: &Shape,
        order: &[SortKey],
    ) -> OperatorResult<Option<Arc<IndexLayout>>> {
        self.indexes
            .retain(|index| !matches!(index.status, Status::Failed(at) if at.elapsed() > IDLE_TIMEOUT));
        if self.find(order).is_some() {
            return Ok(None);
        }
        if self.indexes.len() == MAX_INDEXES {
            let Some(idle) = self.indexes.iter().position(Index::is_idle) else { return Ok(None) };
            self.indexes.remove(idle);
        }

        let layout = Arc::new(IndexLayout {
            order: order.to_vec(),
            row_key: shape.kept_by(),
            schema: to_arrow_schema(&with_count_column(&shape.columns)),
            memory: self.memory.clone(),
        });
        self.indexes.push(Index {
            entries: layout.new_store()?,
            layout: layout.clone(),
            status: Status::Building,
            snapshots: VecDeque::new(),
            unflushed_bytes: 0,
            last_read: Instant::now(),
            rows_written_since_read: 0,
        });
        Ok(Some(layout))
    }

    /// The index of a build, unless its log has failed.
    fn building(&mut self, layout: &Arc<IndexLayout>) -> Option<&mut Index> {
        let mut indexes = self.indexes.iter_mut();
        indexes.find(|index| Arc::ptr_eq(&index.layout, layout) && index.status == Status::Building)
    }

    /// Takes the changes that a build has logged so far, and starts another log.
    pub(super) fn take_log(&mut self, layout: &Arc<IndexLayout>) -> OperatorResult<ByteState> {
        let empty = layout.new_store()?;
        Ok(match self.building(layout) {
            Some(index) => std::mem::replace(&mut index.entries, empty),
            None => empty,
        })
    }

    /// Applies the remaining log to the built entries, and makes the index ready.
    pub(super) fn finish_build(&mut self, layout: &Arc<IndexLayout>, built: OperatorResult<ByteState>) {
        let first_epoch = self.last_write_epoch;
        let Some(index) = self.building(layout) else { return };
        match built.and_then(|mut entries| apply_log(&index.entries, &mut entries).map(|()| entries)) {
            Ok(entries) => {
                index.entries = entries;
                index.status = Status::Ready(first_epoch);
            }
            Err(error) => index.fail(&error),
        }
    }

    /// The entries of an index in a retained epoch, if it is ready and serves that epoch.
    pub(super) fn version(&mut self, order: &[SortKey], epoch: Epoch) -> Option<IndexVersion> {
        let index = self.find(order)?;
        index.last_read = Instant::now();
        index.rows_written_since_read = 0;
        if !matches!(index.status, Status::Ready(first_epoch) if first_epoch <= epoch) {
            return None;
        }

        let snapshot = index.snapshots.iter().find(|(written_in, _)| *written_in > epoch);
        let entries = snapshot.map_or_else(|| index.entries.reader(), |(_, entries)| entries.clone());
        Some(IndexVersion { entries, schema: index.layout.schema.clone() })
    }
}

/// The entries of an index in one version of its table. Reading them needs no lock.
pub(super) struct IndexVersion {
    entries: RunReader,
    schema: SchemaRef,
}

impl IndexVersion {
    /// Reads all columns of the requested rows, with their counts. Returns `None` if they exceed a limit.
    pub(super) fn read(&self, query: &IndexQuery) -> OperatorResult<Option<RecordBatch>> {
        let limit = query.limit.unwrap_or(usize::MAX);
        let mut decoder = RowDecoder::new(self.schema.fields().iter().map(|field| field.data_type()))?;
        let mut row_bytes = Vec::new();
        let mut total_bytes = 0;
        let expected_bytes = query.limit.unwrap_or(0).saturating_mul(TYPICAL_ENTRY_BYTES);

        for range in &query.ranges {
            let mut range =
                KeyRange { start: entry_key(&range.start).into(), end: entry_key(&range.end).into() };
            let mut page_bytes = expected_bytes.clamp(PAGE_BYTES.0, PAGE_BYTES.1);
            while !range.is_empty() && row_bytes.len() < limit {
                self.entries.scan(&mut range, page_bytes, |mut entry| {
                    if row_bytes.len() < limit {
                        row_bytes.push(entry.value.len());
                        total_bytes += entry.value.len();
                        decoder.read(&mut entry.value)?;
                    }
                    Ok(())
                })?;
                if row_bytes.len() > MAX_READ_ROWS || total_bytes > MAX_READ_BYTES {
                    return Ok(None);
                }
                page_bytes = (2 * page_bytes).min(PAGE_BYTES.1);
            }
        }

        // The client repeats each row as often as its count says.
        let rows = RecordBatch::try_new(self.schema.clone(), decoder.finish()?)?;
        let counts = rows.column(rows.num_columns() - 1).as_primitive::<Int64Type>().values();
        let sizes =
            counts.iter().zip(row_bytes).map(|(count, bytes)| (*count as usize).saturating_mul(bytes));
        Ok((sizes.fold(0, usize::saturating_add) <= MAX_READ_BYTES).then_some(rows))
    }
}
