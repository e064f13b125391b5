//! The [journals](super::journal) of keys whose rows have slots in a store.
//!
//! Each row of such a key has a *label*, by which a patch removes it: its stored position or sequence number.
//!
//! Invariant: the labels of a key's stored rows are below those of its unwritten rows, which ascend in arrival
//! order.

use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::gather::NO_ROW;

use super::journal::JournalSize;

/// A key is written whole before its labels exceed the range of sequence numbers.
const MAX_LABEL: usize = i32::MAX as usize;

#[derive(Default)]
pub(crate) struct RowJournals {
    by_key: Vec<Option<Box<RowJournal>>>,
    /// The label of each slot. It is meaningful only for the rows of keys that have a journal.
    labels: Vec<u32>,
    journal_bytes: usize,
}

#[derive(Default)]
struct RowJournal {
    /// The number of stored rows that have not been removed.
    stored_count: usize,
    /// The labels of the stored rows that have been removed.
    removed: Vec<u32>,
    /// The slots of the unwritten rows, with [`NO_ROW`] for those that were removed again.
    added: Vec<u32>,
    hole_count: usize,
    first_added_label: u32,
}

/// The content of the journals of some keys.
#[derive(Default)]
pub(crate) struct ChangedRows {
    /// The slots of the new rows, grouped by key.
    pub(crate) slots: Vec<u32>,
    /// The index of each new row's key.
    pub(crate) owners: Vec<u32>,
    /// For each key, the labels of its removed rows.
    pub(crate) removed: Vec<Vec<u32>>,
}

impl RowJournal {
    /// The approximate memory, assuming that the vectors are half full.
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + 2 * size_of::<u32>() * (self.removed.len() + self.added.len())
    }

    fn remove_holes(&mut self, labels: &mut [u32]) {
        if std::mem::take(&mut self.hole_count) == 0 {
            return;
        }
        self.added.retain(|slot| *slot != NO_ROW);
        for (slot, label) in self.added.iter().zip(self.first_added_label..) {
            labels[*slot as usize] = label;
        }
    }
}

impl RowJournals {
    fn get(&self, key: u32) -> Option<&RowJournal> {
        self.by_key.get(key as usize)?.as_deref()
    }

    fn set_label(&mut self, slot: u32, label: u32) {
        if self.labels.len() <= slot as usize {
            self.labels.resize(slot as usize + 1, 0);
        }
        self.labels[slot as usize] = label;
    }

    pub(crate) fn label(&self, slot: u32) -> u32 {
        self.labels[slot as usize]
    }

    /// Starts the journal of a key, given the slot and the label of each of its rows. New rows get higher
    /// labels, and at least `min_new_label`.
    pub(crate) fn start(&mut self, key: u32, rows: impl Iterator<Item = (u32, u32)>, min_new_label: u32) {
        self.end(key);
        let mut journal = RowJournal { first_added_label: min_new_label, ..RowJournal::default() };
        for (slot, label) in rows {
            self.set_label(slot, label);
            journal.stored_count += 1;
            journal.first_added_label = journal.first_added_label.max(label + 1);
        }

        if self.by_key.len() <= key as usize {
            self.by_key.resize_with(key as usize + 1, || None);
        }
        self.journal_bytes += journal.memory_bytes();
        self.by_key[key as usize] = Some(Box::new(journal));
    }

    pub(crate) fn end(&mut self, key: u32) {
        if let Some(journal) = self.by_key.get_mut(key as usize).and_then(Option::take) {
            self.journal_bytes -= journal.memory_bytes();
        }
    }

    /// Whether a row is stored, and its key has a journal.
    #[inline]
    pub(crate) fn is_stored(&self, key: u32, slot: u32) -> bool {
        self.get(key).is_some_and(|journal| self.label(slot) < journal.first_added_label)
    }

    #[inline]
    pub(crate) fn record_addition(&mut self, key: u32, slot: u32) {
        let Some(Some(journal)) = self.by_key.get_mut(key as usize) else { return };
        let label = journal.first_added_label as usize + journal.added.len();
        if label >= MAX_LABEL {
            return self.end(key);
        }

        self.journal_bytes -= journal.memory_bytes();
        journal.added.push(slot);
        self.journal_bytes += journal.memory_bytes();
        self.set_label(slot, label as u32);
    }

    #[inline]
    pub(crate) fn record_removal(&mut self, key: u32, slot: u32) {
        let Some(Some(journal)) = self.by_key.get_mut(key as usize) else { return };
        self.journal_bytes -= journal.memory_bytes();

        let label = self.labels[slot as usize];
        if let Some(index) = label.checked_sub(journal.first_added_label) {
            debug_assert_eq!(journal.added[index as usize], slot);
            journal.added[index as usize] = NO_ROW;
            journal.hole_count += 1;
            if 2 * journal.hole_count > journal.added.len() {
                journal.remove_holes(&mut self.labels);
            }
        } else {
            journal.removed.push(label);
            journal.stored_count -= 1;
        }
        self.journal_bytes += journal.memory_bytes();
    }

    /// The size of a key's journal, if its rows have `row_bytes` each.
    pub(crate) fn size(&self, key: u32, row_bytes: impl FnOnce() -> usize) -> Option<JournalSize> {
        let journal = self.get(key)?;
        let row_bytes = row_bytes().max(1);
        let added_count = journal.added.len() - journal.hole_count;
        Some(JournalSize {
            live_bytes: (journal.stored_count + added_count) * row_bytes,
            added_bytes: added_count * row_bytes,
            garbage_bytes: journal.removed.len() * row_bytes,
        })
    }

    /// Empties the journals of these keys, whose rows then count as stored.
    pub(crate) fn take(&mut self, keys: &[u32]) -> ChangedRows {
        let mut changed = ChangedRows::default();
        for (owner, key) in (0..).zip(keys) {
            let journal = self.by_key[*key as usize].as_mut().expect("a patched key has a journal");
            self.journal_bytes -= journal.memory_bytes();
            journal.remove_holes(&mut self.labels);
            journal.stored_count += journal.added.len();
            journal.first_added_label += journal.added.len() as u32;

            changed.slots.extend(std::mem::take(&mut journal.added));
            changed.owners.resize(changed.slots.len(), owner);
            changed.removed.push(std::mem::take(&mut journal.removed));
            self.journal_bytes += journal.memory_bytes();
        }
        changed
    }

    pub(crate) fn renumber(&mut self, keys: &Renumbering, slots: &Renumbering) {
        keys.apply(&mut self.by_key);
        slots.apply(&mut self.labels);
        self.journal_bytes = 0;
        for journal in self.by_key.iter_mut().flatten() {
            journal.added.iter_mut().for_each(|slot| *slot = slots.get(*slot).unwrap_or(NO_ROW));
            self.journal_bytes += journal.memory_bytes();
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        vector_bytes(&self.by_key, 0) + vector_bytes(&self.labels, 0) + self.journal_bytes
    }
}
