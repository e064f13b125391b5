//! The state of one input of a regular join: its rows by key, with an index by content for retractions.
//!
//! Rows count as equal if they agree in all columns, or in the columns passed to [`KeyedRows::identify_by`].
//!
//! Invariant: the rows of a key form a list in arrival order.

mod journals;

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, new_empty_array};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::base::read_ahead::{self, PREFETCH_ROWS, from_here, read_ahead};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::equality::{holds_maps, in_order};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::content::{ContentHasher, first_equal_content};
use super::content_index::ContentIndex;
use super::output::{OUTPUT_ROWS, key_types, take_rows};
use super::row_store::{CapturedChunk, NO_ROW, RowStore, split_extra};
use super::segmented::SegmentedVec;
use super::state::fingerprint;
use crate::change_buffer::is_retraction;
use crate::keyed::containers::Container;
use crate::keyed::{KeyedStateDescriptor, RowJournals};
use crate::keys::hash_columns;
use crate::write_times::{WriteTimes, stored_write_times, timed_fingerprint, timed_schema};

/// Maximum number of rows that are prefetched for each key.
const MAX_PREFETCHED_LIST_ROWS: usize = 32;

/// Rows stored by key, such as those of one join input.
pub(crate) struct KeyedRows {
    pub(crate) name: &'static str,
    pub(crate) columns: Vec<Field>,
    pub(crate) keys: Vec<usize>,
    /// The checkpoint fingerprint of the rows and their keys.
    pub(super) fingerprint: String,
    /// Whether rows without a match are emitted with NULLs.
    pub(crate) outer: bool,
    /// Whether the input has a row-kind column.
    pub(crate) changelog: bool,
    pub(crate) rows: RowStore,
    /// The number of unmatched retractions that the operator has not reported yet.
    pub(crate) unmatched_retractions: u64,
    /// First and last row, by key.
    heads_and_tails: Vec<(u32, u32)>,
    /// Previous and next row of the same key, by slot.
    links: SegmentedVec<(u32, u32)>,
    /// By slot: the row's match count in a join, or its sequence number in other operators. It is empty
    /// unless `counts_associations` is set.
    associations: Vec<i32>,
    pub(super) counts_associations: bool,
    /// The columns whose hash identifies a row.
    identity_columns: Vec<usize>,
    hasher: ContentHasher,
    index: Option<ContentIndex>,
    /// The key whose list is [detached](KeyedRows::detach).
    detached_key: Option<u32>,
    journals: RowJournals,
}

/// The slots of a key's list, from the last to the first. An unknown `key` yields no slots.
#[inline]
fn reversed_list<'a>(
    heads_and_tails: &'a [(u32, u32)],
    links: &'a SegmentedVec<(u32, u32)>,
    key: u32,
) -> impl Iterator<Item = u32> + Clone + 'a {
    let mut current = None;
    std::iter::from_fn(move || {
        let next = match current {
            None => heads_and_tails.get(key as usize)?.1,
            Some(slot) => links[slot as usize].0,
        };
        if next == NO_ROW {
            return None;
        }
        current = Some(next);
        current
    })
}

/// Rows from a checkpoint or a spill file that were added to the row store.
pub(crate) struct LoadedRows {
    pub(crate) rows: RecordBatch,
    pub(crate) slots: Vec<u32>,
    /// The match count or sequence number that was stored with each row, or 0.
    pub(crate) stored_numbers: Vec<i32>,
}

impl KeyedRows {
    /// Creates an empty store. If `counts_associations` is set, a match count or sequence number is stored
    /// with each row.
    pub(crate) fn new(
        name: &'static str,
        columns: &[Field],
        keys: &[usize],
        outer: bool,
        changelog: bool,
        counts_associations: bool,
    ) -> Self {
        Self {
            name,
            columns: columns.to_vec(),
            keys: keys.to_vec(),
            fingerprint: fingerprint(columns, keys),
            outer,
            changelog,
            rows: RowStore::new(&to_arrow_schema(columns)),
            unmatched_retractions: 0,
            heads_and_tails: Vec::new(),
            links: SegmentedVec::default(),
            associations: Vec::new(),
            counts_associations,
            identity_columns: (0..columns.len()).collect(),
            hasher: ContentHasher::new(),
            index: None,
            detached_key: None,
            journals: RowJournals::default(),
        }
    }

    /// Stores a write time with each row. There must be no rows yet.
    pub(crate) fn track_write_times(&mut self, clock: &Arc<dyn Clock>) {
        self.rows.write_times = Some(WriteTimes::new(clock));
    }

    /// Makes rows count as equal if they agree in their keys and in these columns. There must be no rows yet.
    pub(crate) fn identify_by(&mut self, columns: &[usize]) {
        self.identity_columns.retain(|column| columns.contains(column) || self.keys.contains(column));
    }

    /// Whether rows with the same content are identical. False for map columns, because equal maps can order
    /// their entries differently.
    pub(super) fn has_exact_contents(&self) -> bool {
        self.identity_columns.len() == self.columns.len()
            && !self.columns.iter().any(|column| holds_maps(&column.data_type.to_arrow()))
    }

    /// Creates the content index, if the input has retractions.
    pub(crate) fn open(&mut self) -> OperatorResult<()> {
        if !self.changelog {
            return Ok(());
        }

        let types = key_types(&self.columns, &self.identity_columns);
        let columns: Vec<ArrayRef> = types.iter().map(new_empty_array).collect();
        self.hasher.hash_rows(&columns, 0).map_err(|e| {
            OperatorError::fatal(format!("rows of the {} input cannot be compared: {e}", self.name))
        })?;
        self.index.insert(ContentIndex::new()).reserve_keys(self.heads_and_tails.len());
        Ok(())
    }

    /// Builds the content index lazily, before the first retraction. Use it instead of [`KeyedRows::open`] if
    /// retractions may never arrive.
    pub(crate) fn index_linked_rows(&mut self) -> OperatorResult<()> {
        if self.index.is_some() {
            return Ok(());
        }

        self.open()?;
        let keys = 0..self.heads_and_tails.len() as u32;
        if let Some(index) = &mut self.index {
            keys.clone().for_each(|key| index.index_key(key, std::iter::empty()));
        }

        let linked: Vec<u32> = keys.flat_map(|key| self.slots_of_key(key)).collect();
        let schema = to_arrow_schema(&self.columns);
        for slots in linked.chunks(OUTPUT_ROWS) {
            let content =
                self.content_hashes(&RecordBatch::try_new(schema.clone(), self.rows.gather(slots)?)?)?;
            let Some(index) = &mut self.index else { break };
            index.reserve_slots(self.rows.capacity());
            slots.iter().zip(content).for_each(|(slot, content)| index.push(*slot, content));
        }
        Ok(())
    }

    /// The schema of checkpointed rows: the input columns, then the match count or sequence number, and the
    /// write time, if those are stored.
    pub(crate) fn stored_schema(&self) -> SchemaRef {
        let schema = to_arrow_schema(&self.columns);
        let schema = if self.counts_associations { RowStore::stored_schema(&schema) } else { schema };
        if self.rows.write_times.is_some() { timed_schema(&schema) } else { schema }
    }

    /// Appends checkpointed or spilled rows to the lists of their keys, and returns their slots.
    pub(crate) fn restore(
        &mut self,
        stored: RecordBatch,
        key: impl Fn(usize) -> u32,
    ) -> OperatorResult<Vec<u32>> {
        let LoadedRows { rows, slots, stored_numbers: associations } = self.load(stored)?;
        let content = self.content_hashes(&rows)?;
        self.reserve_slots();
        for (row, slot) in slots.iter().enumerate() {
            self.link(*slot, key(row), content.get(row).copied(), associations[row]);
        }
        Ok(slots)
    }

    /// Detaches a key's list, so that other rows can be linked before it. Pass the result to
    /// [`KeyedRows::attach`].
    pub(crate) fn detach(&mut self, key: u32) -> (u32, u32) {
        // Index the key's rows by content first, because a scan of its list cannot find detached rows.
        if let Some(index) = &mut self.index {
            index.index_key(key, reversed_list(&self.heads_and_tails, &self.links, key));
        }
        self.detached_key = Some(key);
        self.journals.end(key);
        std::mem::replace(&mut self.heads_and_tails[key as usize], (NO_ROW, NO_ROW))
    }

    /// Appends a detached list to the key's current rows, and returns the slots of the appended rows.
    pub(crate) fn attach(&mut self, key: u32, head_and_tail: (u32, u32)) -> Vec<u32> {
        self.detached_key = None;
        if head_and_tail.0 == NO_ROW {
            return Vec::new();
        }
        let (first, last) = std::mem::replace(&mut self.heads_and_tails[key as usize], head_and_tail);
        let slots = self.slots_of_key(key).collect();
        if first != NO_ROW {
            self.heads_and_tails[key as usize].0 = first;
            self.links[last as usize].1 = head_and_tail.0;
            self.links[head_and_tail.0 as usize].0 = last;
        }
        slots
    }

    /// Exports the rows in these slots in the stored schema.
    pub(crate) fn stored_rows(&self, slots: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let numbers = || slots.iter().map(|slot| self.associations(*slot)).collect();
        self.rows.export(slots, self.counts_associations.then(numbers))
    }

    /// Adds rows from a checkpoint or a spill file to the row store. To link them, call
    /// [`KeyedRows::reserve_slots`] first.
    pub(crate) fn load(&mut self, mut stored: RecordBatch) -> OperatorResult<LoadedRows> {
        let stored_times = stored_write_times(&stored, self.columns.len()).cloned();
        if stored_times.is_some() {
            stored.remove_column(stored.num_columns() - 1);
        }
        let row_count = stored.num_rows();
        let (rows, numbers) =
            if self.counts_associations { split_extra(&stored)? } else { (stored, vec![0; row_count]) };

        let slots = self.rows.add(rows.clone())?;
        if let (Some(times), Some(stored_times)) = (&mut self.rows.write_times, stored_times) {
            slots.iter().zip(stored_times.values()).for_each(|(slot, time)| times.set(*slot, *time));
        }
        Ok(LoadedRows { rows, slots, stored_numbers: numbers })
    }

    /// The approximate memory of the rows and their indexes, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let index = self.index.as_ref().map_or(0, ContentIndex::memory_bytes);
        let key_bytes = vector_bytes(&self.heads_and_tails, self.heads_and_tails.len());
        let link_bytes =
            self.links.memory_bytes() + vector_bytes(&self.associations, self.associations.len());
        self.rows.memory_bytes() + key_bytes + link_bytes + index + self.journals.memory_bytes()
    }

    /// The content hash of each row of `batch`. The result is empty if there is no content index.
    pub(crate) fn content_hashes(&self, batch: &RecordBatch) -> OperatorResult<Vec<u128>> {
        if self.index.is_none() {
            return Ok(Vec::new());
        }
        let columns = self.identity_columns.iter().map(|column| in_order(batch.column(*column)));
        let columns = columns.collect::<Result<Vec<_>, _>>()?;
        Ok(self.hasher.hash_rows(&columns, batch.num_rows())?)
    }

    /// A hash of each row that is equal for equal contents. Unlike those, it is the same in every process.
    pub(super) fn stable_hashes(&self, columns: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<u64>> {
        let identity: Vec<ArrayRef> =
            self.identity_columns.iter().map(|column| Arc::clone(&columns[*column])).collect();
        let mut hashes = Vec::new();
        hash_columns(&identity, row_count, &mut hashes)?;
        Ok(hashes)
    }

    /// Prefetches the list tails of these keys.
    pub(crate) fn read_ahead(&self, keys: &[u32]) {
        read_ahead(&self.heads_and_tails, read_ahead::places(keys));
        let last = |key: usize| self.heads_and_tails.get(key).map_or(NO_ROW, |ends| ends.1) as usize;
        self.links.read_ahead(read_ahead::places(keys).map(last));
    }

    /// Prefetches the lists of at most [`PREFETCH_ROWS`] keys. A walk along one list would wait for a cache
    /// miss at each row, so all lists advance together.
    pub(super) fn read_ahead_lists(&self, keys: &[u32]) {
        read_ahead(&self.heads_and_tails, read_ahead::places(keys));
        if !self.links.is_large() {
            return;
        }

        let mut cursors = [NO_ROW; PREFETCH_ROWS];
        for (cursor, key) in cursors.iter_mut().zip(keys) {
            *cursor = self.heads_and_tails.get(*key as usize).map_or(NO_ROW, |ends| ends.0);
        }
        let mut count = keys.len();
        for _ in 0..MAX_PREFETCHED_LIST_ROWS {
            for index in 0..std::mem::take(&mut count) {
                let cursor = cursors[index];
                cursors[count] = cursor;
                count += usize::from(cursor != NO_ROW);
            }
            if count == 0 {
                break;
            }
            cursors[..count].iter_mut().for_each(|cursor| *cursor = self.links[*cursor as usize].1);
        }
    }

    /// Prefetches the match counts of a bounded prefix of `slots`.
    pub(super) fn read_ahead_associations(&self, slots: &[u32]) {
        let slots = read_ahead::places(slots).take(PREFETCH_ROWS * MAX_PREFETCHED_LIST_ROWS);
        read_ahead(&self.associations, slots);
    }

    /// Prefetches the removal of the last row of each key, which is often its only row.
    pub(super) fn read_ahead_retractions(&self, keys: &[u32]) {
        let last_rows =
            keys.iter().map(|key| self.heads_and_tails.get(*key as usize).map_or(NO_ROW, |ends| ends.1));
        self.rows.prefetch_removals(last_rows);
    }

    /// Prefetches the content lookups of the rows from `row` on. A loop calls it for each row of a batch, and
    /// it prefetches at regular intervals.
    #[inline]
    pub(crate) fn read_ahead_contents(&self, keys: &[u32], contents: &[u128], row: usize) {
        if let Some(keys) = from_here(keys, row)
            && let Some(index) = &self.index
        {
            let last_row = |key: u32| self.heads_and_tails.get(key as usize).map_or(NO_ROW, |ends| ends.1);
            index.read_ahead(keys, &contents[row..], last_row);
        }
    }

    /// Whether these rows differ from each other, and from all rows in memory.
    pub(super) fn are_all_new(&self, keys: &[u32], contents: &[u128]) -> bool {
        for (row, (&key, &content)) in keys.iter().zip(contents).enumerate() {
            self.read_ahead_contents(keys, contents, row);
            if self.find(key, content).is_some() {
                return false;
            }
        }
        first_equal_content(contents).into_iter().eq(0..contents.len())
    }

    pub(crate) fn has_rows(&self, key: u32) -> bool {
        self.heads_and_tails[key as usize].0 != NO_ROW
    }

    /// Slots of a key's rows, in their order of arrival.
    pub(crate) fn slots_of_key(&self, key: u32) -> impl Iterator<Item = u32> + '_ {
        let first = self.heads_and_tails[key as usize].0;
        std::iter::successors((first != NO_ROW).then_some(first), |slot| {
            streamkeeper_sql_expr::work::count(1);
            let next = self.links[*slot as usize].1;
            (next != NO_ROW).then_some(next)
        })
    }

    /// The slot of a key's last row.
    pub(crate) fn last_of_key(&self, key: u32) -> Option<u32> {
        let last = self.heads_and_tails[key as usize].1;
        (last != NO_ROW).then_some(last)
    }

    /// The content hash of a linked row.
    pub(crate) fn content_of(&self, slot: u32) -> Option<u128> {
        self.index.as_ref()?.content_of(slot)
    }

    /// Stores the rows of `batch`. Lookups find them only after they are linked.
    pub(crate) fn add(&mut self, batch: RecordBatch) -> OperatorResult<Vec<u32>> {
        let slots = self.rows.add(batch)?;
        self.reserve_slots();
        Ok(slots)
    }

    /// [Adds](Self::add) the rows that are not retractions. Returns the slot of each row, or [`NO_ROW`].
    pub(crate) fn add_additions(&mut self, rows: &RecordBatch, kinds: &[i8]) -> OperatorResult<Vec<u32>> {
        let additions: Vec<u32> =
            (0..kinds.len() as u32).filter(|row| !is_retraction(kinds[*row as usize])).collect();
        let added = self.add(RecordBatch::try_new(rows.schema(), take_rows(rows.columns(), &additions)?)?)?;

        let mut slots = vec![NO_ROW; kinds.len()];
        for (row, slot) in additions.into_iter().zip(added) {
            slots[row as usize] = slot;
        }
        Ok(slots)
    }

    /// Makes room to link every row of the row store.
    pub(crate) fn reserve_slots(&mut self) {
        let capacity = self.rows.capacity();
        self.links.grow(capacity, (NO_ROW, NO_ROW));
        if self.counts_associations {
            self.associations.resize(capacity, 0);
        }
        if let Some(index) = &mut self.index {
            index.reserve_slots(capacity);
        }
    }

    /// Appends a row to its key's list, and adds it to the content index.
    #[inline]
    pub(crate) fn link(&mut self, slot: u32, key: u32, content: Option<u128>, associations: i32) {
        if let (Some(index), Some(content)) = (&mut self.index, content) {
            index.insert(key, slot, content, reversed_list(&self.heads_and_tails, &self.links, key));
            index.register_duplicate(slot, &mut self.rows);
        }

        let (first, last) = &mut self.heads_and_tails[key as usize];
        self.links[slot as usize] = (*last, NO_ROW);
        if *first == NO_ROW {
            *first = slot;
        } else {
            self.links[*last as usize].1 = slot;
        }
        *last = slot;
        self.journals.record_addition(key, slot);

        if self.counts_associations {
            self.associations[slot as usize] = associations;
        }
    }

    /// Like [`KeyedRows::link`], for a list that is sorted by sequence number.
    pub(crate) fn link_in_order(&mut self, slot: u32, key: u32, content: u128, number: i32) {
        self.journals.end(key);
        self.associations[slot as usize] = number;
        if let Some(index) = &mut self.index {
            if index.find(key, content, reversed_list(&self.heads_and_tails, &self.links, key)).is_some() {
                index.index_key(key, reversed_list(&self.heads_and_tails, &self.links, key));
            }
            index.insert(key, slot, content, reversed_list(&self.heads_and_tails, &self.links, key));
            index.register_duplicate(slot, &mut self.rows);
            index.sift_down(slot, content, &self.associations);
        }

        let mut before = self.heads_and_tails[key as usize].1;
        while before != NO_ROW && self.associations[before as usize] > number {
            before = self.links[before as usize].0;
        }

        let next = match before {
            NO_ROW => &mut self.heads_and_tails[key as usize].0,
            _ => &mut self.links[before as usize].1,
        };
        let after = std::mem::replace(next, slot);
        self.links[slot as usize] = (before, after);
        match after {
            NO_ROW => self.heads_and_tails[key as usize].1 = slot,
            _ => self.links[after as usize].0 = slot,
        }
    }

    /// The sequence number for a new last row of a key. On overflow, the key's rows are renumbered.
    pub(crate) fn next_number(&mut self, key: u32) -> i32 {
        let Some(last) = self.last_of_key(key) else { return 0 };
        if let Some(next) = self.associations[last as usize].checked_add(1) {
            return next;
        }

        let slots: Vec<u32> = self.slots_of_key(key).collect();
        self.journals.end(key);
        (0i32..).zip(&slots).for_each(|(number, slot)| self.associations[*slot as usize] = number);
        slots.len() as i32
    }

    /// The slot of the row that a retraction with this key and content would remove.
    #[inline]
    pub(super) fn find(&self, key: u32, content: u128) -> Option<u32> {
        self.index.as_ref()?.find(key, content, reversed_list(&self.heads_and_tails, &self.links, key))
    }

    /// The slot of the equal row that would be removed after the one in `slot`.
    pub(super) fn find_next(&self, slot: u32) -> Option<u32> {
        self.index.as_ref()?.below(slot)
    }

    /// Removes a row of this key and content, and returns the slot that it had. A miss counts as an unmatched
    /// retraction.
    pub(crate) fn retract(&mut self, key: u32, content: u128) -> Option<u32> {
        let slot = self.unlink_by_content(key, content);
        match slot {
            Some(slot) => self.rows.remove(slot),
            None => self.unmatched_retractions += 1,
        }
        slot
    }

    /// Unlinks a row of this key and content. It stays in the row store, until the caller removes it.
    pub(crate) fn unlink_by_content(&mut self, key: u32, content: u128) -> Option<u32> {
        let slot = self.index.as_mut()?.take(
            key,
            content,
            reversed_list(&self.heads_and_tails, &self.links, key),
        )?;
        if let Some(times) = &mut self.rows.write_times
            && let Some(renewed) = times.retract(slot)
        {
            self.record_update(key, renewed);
        }
        self.unlink(key, slot);
        Some(slot)
    }

    /// Drops the rows of a key that were written before `cutoff`. Returns whether there were any.
    pub(crate) fn expire(&mut self, key: u32, cutoff: Timestamp) -> bool {
        let is_expired = |slot: u32| self.rows.is_expired(slot, cutoff);
        let expired: Vec<u32> = self.slots_of_key(key).filter(|slot| is_expired(*slot)).collect();
        if let Some(index) = &mut self.index {
            let key_rows = reversed_list(&self.heads_and_tails, &self.links, key);
            if !expired.is_empty() && key_rows.clone().any(|slot| index.below(slot).is_some()) {
                index.index_key(key, key_rows);
            }
            index.remove_all(key, &expired, is_expired);
        }
        for &slot in &expired {
            self.unlink(key, slot);
            self.rows.remove(slot);
        }
        !expired.is_empty()
    }

    /// Removes a row that is no longer indexed from its key's list.
    fn unlink(&mut self, key: u32, slot: u32) {
        self.journals.record_removal(key, slot);
        let (previous, next) = self.links[slot as usize];
        match previous {
            NO_ROW => self.heads_and_tails[key as usize].0 = next,
            _ => self.links[previous as usize].1 = next,
        }
        match next {
            NO_ROW => self.heads_and_tails[key as usize].1 = previous,
            _ => self.links[next as usize].0 = previous,
        }
        if previous == NO_ROW && next == NO_ROW {
            self.reset_key(key);
        }
    }

    /// Resets the content filter of a key whose list has become empty, unless the key has detached rows.
    fn reset_key(&mut self, key: u32) {
        if let Some(index) = &mut self.index
            && self.detached_key != Some(key)
        {
            index.reset_key(key);
        }
    }

    /// The match count or sequence number of the row in `slot`.
    pub(crate) fn associations(&self, slot: u32) -> i32 {
        self.associations[slot as usize]
    }

    /// Adds `change` to the match count of a key's row.
    pub(crate) fn add_association(&mut self, key: u32, slot: u32, change: i32) {
        self.record_update(key, slot);
        self.associations[slot as usize] += change;
    }
}

impl Container for KeyedRows {
    fn descriptor(&self) -> KeyedStateDescriptor {
        KeyedStateDescriptor {
            name: self.name,
            fingerprint: match self.rows.write_times {
                Some(_) => timed_fingerprint(&self.fingerprint),
                None => self.fingerprint.clone(),
            },
            keys: self.keys.clone(),
            schema: self.stored_schema(),
            layout: None,
        }
    }

    fn columns_and_keys(&self) -> (&[Field], &[usize]) {
        (&self.columns, &self.keys)
    }

    fn store(&self) -> &RowStore {
        &self.rows
    }

    fn store_mut(&mut self) -> &mut RowStore {
        &mut self.rows
    }

    fn bytes(&self, _key_capacity: usize) -> usize {
        self.memory_bytes()
    }

    fn reserve_keys(&mut self, capacity: usize) {
        self.heads_and_tails.resize(capacity.max(self.heads_and_tails.len()), (NO_ROW, NO_ROW));
        if let Some(index) = &mut self.index {
            index.reserve_keys(self.heads_and_tails.len());
        }
    }

    fn export(&self, keys: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let first_owner = owners.len();
        let mut slots = Vec::with_capacity(keys.len());
        for (owner, key) in keys.iter().enumerate() {
            if let Some(upcoming) = from_here(keys, owner) {
                self.read_ahead_lists(upcoming);
            }
            slots.extend(self.slots_of_key(*key));
            owners.resize(first_owner + slots.len(), owner as u32);
        }
        self.stored_rows(&slots)
    }

    fn capture(&self) -> Vec<CapturedChunk> {
        let number = |slot: u32| self.associations(slot);
        self.rows.capture(if self.counts_associations { Some(&number) } else { None })
    }

    fn import(&mut self, keys: &[u32], rows: RecordBatch) -> OperatorResult<()> {
        self.restore(rows, |row| keys[row]).map(drop)
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.rows.clear(&to_arrow_schema(&self.columns));
        (self.heads_and_tails, self.links, self.associations) = Default::default();
        self.journals = RowJournals::default();
        self.open()
    }

    fn clear_key(&mut self, key: u32) {
        self.journals.end(key);
        let slots: Vec<u32> = self.slots_of_key(key).collect();
        for slot in slots {
            // Pop one equal row per listed row. That removes exactly the listed rows: equal rows share a key,
            // and detached rows were indexed earlier, so they are lower in the stack.
            if let Some(index) = &mut self.index {
                index.pop_equal(key, slot);
            }
            self.rows.remove(slot);
        }
        self.heads_and_tails[key as usize] = (NO_ROW, NO_ROW);
        self.reset_key(key);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        let mut is_retained = vec![false; self.rows.capacity()];
        for key in (0..self.heads_and_tails.len() as u32).filter(|key| keys.get(*key).is_some()) {
            self.slots_of_key(key).for_each(|slot| is_retained[slot as usize] = true);
        }
        let slots = self.rows.retain(&is_retained)?;

        let renumber = |(first, second): &mut (u32, u32)| {
            *first = slots.get(*first).unwrap_or(NO_ROW);
            *second = slots.get(*second).unwrap_or(NO_ROW);
        };
        keys.apply(&mut self.heads_and_tails);
        self.heads_and_tails.iter_mut().for_each(renumber);
        self.links.renumber(&slots);
        self.links.iter_mut().for_each(renumber);
        slots.apply(&mut self.associations);
        self.journals.renumber(keys, &slots);
        if let Some(index) = &mut self.index {
            index.renumber(keys, &slots);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
