//! The write times of stored rows, by which they [expire
//! individually](super::keyed::KeyedLogic::expire_entries).
//!
//! Checkpoints and spill files store the time in an extra last column, and prefix the state's fingerprint.
//! State without a TTL has neither the column nor the prefix. Each form can be restored as the other: rows
//! without a write time count as written at restore time.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{AsArray, Int64Array, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int64Type, Schema, SchemaRef};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;

/// The name of the column of write times.
pub(super) const WRITE_TIME_COLUMN: &str = "$write_time";

/// The fingerprint prefix of a state that has write times.
const FINGERPRINT_PREFIX: &str = "timed ";

/// Approximate size of an entry of [`WriteTimes::by_content`].
const CONTENT_ENTRY_BYTES: usize = 40;

/// The fingerprint of a state when it is stored with write times.
pub(super) fn timed_fingerprint(fingerprint: &str) -> String {
    format!("{FINGERPRINT_PREFIX}{fingerprint}")
}

/// The fingerprint of a state when it is stored without write times.
pub(super) fn untimed_fingerprint(fingerprint: &str) -> &str {
    fingerprint.strip_prefix(FINGERPRINT_PREFIX).unwrap_or(fingerprint)
}

/// Appends the column of write times to a schema.
pub(super) fn timed_schema(schema: &Schema) -> SchemaRef {
    let mut fields = schema.fields().to_vec();
    fields.push(Arc::new(ArrowField::new(WRITE_TIME_COLUMN, ArrowType::Int64, true)));
    Arc::new(Schema::new(fields))
}

/// The write times of stored rows, if they have any after their first `width` columns.
pub(super) fn stored_write_times(stored: &RecordBatch, width: usize) -> Option<&Int64Array> {
    let last = stored.num_columns().checked_sub(1)?;
    if last < width || stored.schema_ref().field(last).name() != WRITE_TIME_COLUMN {
        return None;
    }
    stored.column(last).as_primitive_opt::<Int64Type>()
}

/// The write time of each row of a row store.
pub(crate) struct WriteTimes {
    clock: Arc<dyn Clock>,
    by_slot: Vec<Timestamp>,
    /// The content hash, write time and slot of the rows that may have duplicates.
    by_content: BTreeSet<(u64, Timestamp, u32)>,
    /// The content hash under which each slot's row is registered in `by_content`. Unused for other rows.
    content_hashes: Vec<u64>,
}

impl std::fmt::Debug for WriteTimes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(&self.by_slot).finish()
    }
}

impl WriteTimes {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self {
            clock: Arc::clone(clock),
            by_slot: Vec::new(),
            by_content: BTreeSet::new(),
            content_hashes: Vec::new(),
        }
    }

    /// An empty instance with the same clock.
    pub(super) fn empty_with_same_clock(&self) -> Self {
        Self::new(&self.clock)
    }

    /// Sets the write time of new rows to now. All slots are below `capacity`.
    pub(super) fn set_to_now(&mut self, slots: &[u32], capacity: usize) {
        let now = self.clock.now_ms();
        self.by_slot.resize(capacity, now);
        for slot in slots {
            self.by_slot[*slot as usize] = now;
        }
    }

    pub(super) fn get(&self, slot: u32) -> Timestamp {
        self.by_slot.get(slot as usize).copied().unwrap_or_default()
    }

    pub(super) fn set(&mut self, slot: u32, time: Timestamp) {
        if let Some(content) = self.unindex(slot) {
            self.by_content.insert((content, time, slot));
        }
        self.by_slot[slot as usize] = time;
    }

    /// The write times of the rows in `slots`, as a column.
    pub(super) fn column(&self, slots: &[u32]) -> Int64Array {
        Int64Array::from_iter_values(slots.iter().map(|slot| self.get(*slot)))
    }

    /// Registers a row that may have duplicates, for [`Self::retract`].
    pub(super) fn index(&mut self, slot: u32, content: u128) {
        self.content_hashes.resize(self.by_slot.len(), 0);
        self.content_hashes[slot as usize] = content as u64;
        self.by_content.insert((content as u64, self.get(slot), slot));
    }

    /// Reverts [`Self::index`]. Returns the content hash if the row was registered.
    pub(super) fn unindex(&mut self, slot: u32) -> Option<u64> {
        let content = *self.content_hashes.get(slot as usize)?;
        self.by_content.remove(&(content, self.get(slot), slot)).then_some(content)
    }

    /// Makes a retraction remove the oldest write time among equal rows, regardless of which row the operator
    /// removes. Otherwise a duplicate would expire even though every row is updated regularly. Returns the slot of
    /// the row whose time has changed.
    pub(super) fn retract(&mut self, slot: u32) -> Option<u32> {
        let content = self.unindex(slot)?;
        let time = self.get(slot);
        let mut older = self.by_content.range((content, Timestamp::MIN, 0)..(content, time, 0));
        let &(_, _, oldest) = older.next()?;
        self.set(oldest, time);
        Some(oldest)
    }

    pub(super) fn renumber(&mut self, slots: &Renumbering) {
        slots.apply(&mut self.by_slot);
        slots.apply(&mut self.content_hashes);
        let entries = std::mem::take(&mut self.by_content).into_iter();
        self.by_content =
            entries.filter_map(|(content, time, slot)| Some((content, time, slots.get(slot)?))).collect();
    }

    pub(super) fn memory_bytes(&self) -> usize {
        vector_bytes(&self.by_slot, self.by_slot.len())
            + vector_bytes(&self.content_hashes, self.content_hashes.len())
            + self.by_content.len() * CONTENT_ENTRY_BYTES
    }
}
