//! The matches of one input of a multi-way join.
//!
//! A *match* is a row that the input contributes to a key's result. Its *reference* is the columns of input 0
//! that selected it. A key normally has one match, and more only while changes of its reference are in
//! flight, so a list is enough. References are compared by a 64-bit hash with a random seed, and only within
//! one key.

use std::hash::BuildHasher;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use foldhash::quality::RandomState;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::MatchInput;
use crate::join::key_types;
use crate::join::row_store::{NO_ROW, RowStore};

pub(super) struct Matches {
    /// The stored matches. Each has its reference columns, followed by the columns that it adds to the
    /// result.
    pub(super) store: RowStore,
    schema: SchemaRef,
    reference_width: usize,
    converter: RowConverter,
    seed: RandomState,
    /// By key: the slot of its first match.
    heads: Vec<u32>,
    /// The hash of the reference columns of each key's row. An entry is meaningless while its key has no row.
    selected_references: Vec<u64>,
    /// By slot: the next match of the same key.
    next: Vec<u32>,
    /// By slot: the hash of the match's reference.
    references: Vec<u64>,
}

impl Matches {
    /// Creates an empty store for the matches of `input`. `row_columns` are the columns of input 0.
    pub(super) fn new(row_columns: &[Field], input: &MatchInput) -> OperatorResult<Self> {
        let reference = input.reference.iter().map(|column| &row_columns[*column]);
        let fields: Vec<Field> = reference.chain(&input.columns).cloned().collect();
        let schema = to_arrow_schema(&fields);
        let sort_fields = key_types(row_columns, &input.reference).into_iter().map(SortField::new);

        Ok(Self {
            store: RowStore::new(&schema),
            schema,
            reference_width: input.reference.len(),
            converter: RowConverter::new(sort_fields.collect())?,
            seed: RandomState::default(),
            heads: Vec::new(),
            selected_references: Vec::new(),
            next: Vec::new(),
            references: Vec::new(),
        })
    }

    pub(super) fn reserve_keys(&mut self, capacity: usize) {
        self.heads.resize(capacity, NO_ROW);
        self.selected_references.resize(capacity, 0);
    }

    /// The approximate memory with room for this many keys, in bytes.
    pub(super) fn memory_bytes(&self, key_count: usize) -> usize {
        let by_key =
            vector_bytes(&self.heads, key_count) + vector_bytes(&self.selected_references, key_count);
        let slot_count = self.next.len();
        let by_slot = vector_bytes(&self.next, slot_count) + vector_bytes(&self.references, slot_count);
        self.store.memory_bytes() + by_key + by_slot
    }

    pub(super) fn hash_references(&self, columns: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<u64>> {
        if columns.is_empty() {
            return Ok(vec![0; row_count]);
        }
        let rows = self.converter.convert_columns(columns)?;
        Ok(rows.iter().map(|row| self.seed.hash_one(row.data())).collect())
    }

    /// Stores matches, and returns their slots. They belong to no key until they are [linked](Self::link).
    pub(super) fn add(&mut self, columns: Vec<ArrayRef>) -> OperatorResult<Vec<u32>> {
        let rows = RecordBatch::try_new(self.schema.clone(), columns)?;
        let references = self.hash_references(&rows.columns()[..self.reference_width], rows.num_rows())?;
        let slots = self.store.add(rows)?;

        self.next.resize(self.store.capacity(), NO_ROW);
        self.references.resize(self.store.capacity(), 0);
        for (slot, reference) in slots.iter().zip(references) {
            self.references[*slot as usize] = reference;
        }
        Ok(slots)
    }

    pub(super) fn link(&mut self, key: u32, slot: u32) {
        self.next[slot as usize] = std::mem::replace(&mut self.heads[key as usize], slot);
    }

    /// Unlinks the key's match that has the same reference as the one in `slot`, and returns its slot.
    pub(super) fn unlink_same_reference(&mut self, key: u32, slot: u32) -> Option<u32> {
        let found = self.find(key, self.references[slot as usize])?;
        let next = self.next[found as usize];
        let previous = self.slots_of_key(key).find(|other| self.next[*other as usize] == found);
        match previous {
            Some(previous) => self.next[previous as usize] = next,
            None => self.heads[key as usize] = next,
        }
        Some(found)
    }

    /// The slots of a key's matches.
    pub(super) fn slots_of_key(&self, key: u32) -> impl Iterator<Item = u32> + '_ {
        let live = |slot: u32| (slot != NO_ROW).then_some(slot);
        std::iter::successors(live(self.heads[key as usize]), move |slot| live(self.next[*slot as usize]))
    }

    fn find(&self, key: u32, reference: u64) -> Option<u32> {
        self.slots_of_key(key).find(|slot| self.references[*slot as usize] == reference)
    }

    /// Records the reference hash of the key's row, which selects the match to join.
    pub(super) fn select(&mut self, key: u32, reference: u64) {
        self.selected_references[key as usize] = reference;
    }

    /// The slot of the match for the key's row, or [`NO_ROW`].
    pub(super) fn selected_slot(&self, key: u32) -> u32 {
        self.find(key, self.selected_references[key as usize]).unwrap_or(NO_ROW)
    }

    /// Whether the match in `slot` has the reference of the key's row.
    pub(super) fn is_selected(&self, key: u32, slot: u32) -> bool {
        self.references[slot as usize] == self.selected_references[key as usize]
    }

    /// Copies the columns that the matches in these slots add to the result. [`NO_ROW`] yields NULLs.
    pub(super) fn gather(&self, slots: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        self.store.gather_columns(&Vec::from_iter(self.reference_width..self.schema.fields().len()), slots)
    }

    pub(super) fn clear_key(&mut self, key: u32) {
        let mut slot = std::mem::replace(&mut self.heads[key as usize], NO_ROW);
        while slot != NO_ROW {
            self.store.remove(slot);
            slot = self.next[slot as usize];
        }
    }

    /// Moves the matches of the remaining keys to their new ids, and drops the others.
    pub(super) fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.heads);
        keys.apply(&mut self.selected_references);

        let mut is_retained = vec![false; self.store.capacity()];
        for key in 0..self.heads.len() as u32 {
            self.slots_of_key(key).for_each(|slot| is_retained[slot as usize] = true);
        }
        let slots = self.store.retain(&is_retained)?;

        slots.apply(&mut self.next);
        slots.apply(&mut self.references);
        for slot in self.heads.iter_mut().chain(&mut self.next) {
            *slot = slots.get(*slot).unwrap_or(NO_ROW);
        }
        Ok(())
    }
}
