//! The [journals](crate::keyed::Journals) of groups with many values: those of DISTINCT calls, of COLLECT, and
//! of MIN and MAX with retraction.
//!
//! The state of such a call is a list of values with their counts. Merging it adds the counts, so a change is
//! one more element, with the count 1 or -1. A patch has the state of the other calls in full.
//!
//! Without retractions or a TTL, only a DISTINCT value's first occurrence matters, so repeats are not recorded.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Clock;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::batch_size::{is_variable, row_bytes};

use super::rows::list_column;
use super::selection::Selection;
use super::{Aggregates, Call, ResultSize};
use crate::keyed::{JournalSize, PatchKind, Patches, RowDecoder, RowEncoder, StoredEntries};

/// The estimated stored size of a list element.
const ELEMENT_BYTES: usize = 4;

#[derive(Default)]
pub(super) struct ValueJournals {
    by_group: Vec<Option<Box<ValueJournal>>>,
    journal_bytes: usize,
    pub(super) has_retractions: bool,
    /// The clock for write times. Set if values expire.
    pub(super) clock: Option<Arc<dyn Clock>>,
}

struct ValueJournal {
    /// For each change: the index of its call as a byte, and a row with an element for each of the call's lists.
    changes: Vec<u8>,
    size: JournalSize,
}

impl ValueJournal {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.changes.capacity()
    }
}

/// The rows that one call has accumulated or retracted.
pub(super) struct AppliedRows<'a> {
    pub(super) groups: &'a [u32],
    pub(super) args: &'a [ArrayRef],
    /// 1 for each accumulated row, and -1 for each retracted one. `None` if all were accumulated.
    pub(super) counts: Option<&'a [i8]>,
    /// For a DISTINCT call, 1 for each row whose value has entered its group.
    pub(super) steps: Option<&'a [i8]>,
}

impl AppliedRows<'_> {
    fn is_new(&self, row: usize) -> bool {
        self.steps.is_some_and(|steps| steps[row] == 1)
    }
}

impl ValueJournals {
    /// Whether any group has a journal.
    pub(super) fn is_active(&self) -> bool {
        self.journal_bytes > 0
    }

    /// Whether a call's state changes with every row, and not only with new DISTINCT values.
    pub(super) fn records_repeats(&self, call: &Call) -> bool {
        self.has_retractions || call.expiry_columns > 0 || call.distinct.is_none()
    }

    pub(super) fn end(&mut self, group: u32) {
        if let Some(journal) = self.by_group.get_mut(group as usize).and_then(Option::take) {
            self.journal_bytes -= journal.memory_bytes();
        }
    }

    /// Records the selected rows of a batch, if the call counts values. `steps` is that of [`AppliedRows`].
    pub(super) fn record_batch(
        &mut self,
        call: &Call,
        selection: &Selection<'_>,
        batch: &RecordBatch,
        steps: Option<&[i8]>,
    ) -> OperatorResult<()> {
        if !self.is_active() || !call.counts_values() {
            return Ok(());
        }
        let args = selection.columns(batch, &call.args)?;
        let counts = selection.steps.as_deref();
        self.record(call, &AppliedRows { groups: &selection.groups, args: &args, counts, steps })
    }

    /// The rows that change a journal. The loop has no branch, because the CPU could not predict it.
    fn rows_to_record(&self, call: &Call, rows: &AppliedRows<'_>) -> Vec<usize> {
        let records_repeats = self.records_repeats(call);
        let mut recorded_rows = vec![0; rows.groups.len()];
        let mut count = 0;
        for (row, group) in rows.groups.iter().enumerate() {
            let has_journal = self.by_group.get(*group as usize).is_some_and(Option::is_some);
            recorded_rows[count] = row;
            count += usize::from(has_journal & (records_repeats | rows.is_new(row)));
        }
        recorded_rows.truncate(count);
        recorded_rows
    }

    pub(super) fn record(&mut self, call: &Call, rows: &AppliedRows<'_>) -> OperatorResult<()> {
        let recorded_rows = self.rows_to_record(call, rows);
        if recorded_rows.is_empty() {
            return Ok(());
        }

        let counts = match rows.counts {
            Some(counts) => Int64Array::from_iter_values(counts.iter().map(|count| i64::from(*count))),
            None => Int64Array::from_value(1, rows.groups.len()),
        };
        let mut columns = rows.args.to_vec();
        columns.push(Arc::new(counts));
        if call.expiry_columns > 0
            && let Some(clock) = &self.clock
        {
            columns.push(Arc::new(Int64Array::from_value(clock.now_ms(), rows.groups.len())));
        }

        let encoder = RowEncoder::new(&columns)?;
        let change_bytes = columns.len() * ELEMENT_BYTES;
        for row in recorded_rows {
            let group = rows.groups[row];
            let is_new = rows.is_new(row);
            let Some(Some(journal)) = self.by_group.get_mut(group as usize) else { continue };

            self.journal_bytes -= journal.memory_bytes();
            journal.changes.push(call.index as u8);
            encoder.write(row, &mut journal.changes);
            self.journal_bytes += journal.memory_bytes();

            journal.size.added_bytes += change_bytes;
            if is_new {
                journal.size.live_bytes += change_bytes;
                continue;
            }

            // A retraction may also cancel an earlier element. Ending a journal that is too long for a patch
            // bounds its memory.
            let is_retraction = rows.counts.is_some_and(|counts| counts[row] < 0);
            journal.size.garbage_bytes += if is_retraction { 2 * change_bytes } else { change_bytes };
            if journal.size.garbage_bytes > journal.size.live_bytes / 2 {
                self.end(group);
            }
        }
        Ok(())
    }

    pub(super) fn renumber(&mut self, groups: &Renumbering) {
        groups.apply(&mut self.by_group);
        self.journal_bytes = self.by_group.iter().flatten().map(|journal| journal.memory_bytes()).sum();
    }

    pub(super) fn memory_bytes(&self) -> usize {
        vector_bytes(&self.by_group, 0) + self.journal_bytes
    }
}

impl Call {
    /// Whether the call's state starts with lists of values and of their counts.
    pub(super) fn counts_values(&self) -> bool {
        self.distinct.is_some() || self.accumulator.counts_values()
    }

    fn has_small_accumulator(&self) -> bool {
        let has_one_value = self.accumulator.result_size() == ResultSize::OneValue;
        let is_small = |state: &ArrowType| !is_variable(state) || (has_one_value && !state.is_nested());
        self.accumulator.state_types().iter().all(is_small)
    }
}

/// Collects the elements of one call's lists.
struct ListsBuilder {
    elements: RowDecoder,
    lengths: Vec<usize>,
}

impl Aggregates {
    /// Whether patches can describe the changes of all calls, and would be smaller than their state.
    pub(super) fn supports_journals(&self) -> bool {
        let is_supported = |call: &Call| {
            let Some((set, call_in_set)) = call.distinct else {
                return call.counts_values() || call.has_small_accumulator();
            };
            // Other functions than COUNT may depend on the order in which values have entered and left. Calls
            // that share their values would restore different write times.
            let shares_write_times = call.expiry_columns > 0 && call_in_set > 0;
            !self.journals.records_repeats(call) || (self.distinct[set].is_for_count && !shares_write_times)
        };
        u8::try_from(self.calls.len()).is_ok()
            && self.calls.iter().any(Call::counts_values)
            && self.calls.iter().all(is_supported)
    }

    pub(crate) fn start_journal(&mut self, group: u32, stored: &StoredEntries) {
        debug_assert!(self.has_journals);
        let live_bytes = (stored.count * ELEMENT_BYTES).saturating_sub(stored.garbage_bytes).max(1);
        let size = JournalSize { live_bytes, ..JournalSize::default() };
        let journal = ValueJournal { changes: Vec::new(), size };

        let journals = &mut self.journals;
        journals.end(group);
        if journals.by_group.len() <= group as usize {
            journals.by_group.resize_with(group as usize + 1, || None);
        }
        journals.journal_bytes += journal.memory_bytes();
        journals.by_group[group as usize] = Some(Box::new(journal));
    }

    pub(crate) fn end_journal(&mut self, group: u32) {
        self.journals.end(group);
    }

    pub(crate) fn journal_size(&self, group: u32) -> Option<JournalSize> {
        Some(self.journals.by_group.get(group as usize)?.as_ref()?.size)
    }

    /// Empties the journals of `groups`. `columns` has the state columns that precede those of the calls.
    pub(crate) fn take_patches(
        &mut self,
        groups: &[u32],
        mut columns: Vec<ArrayRef>,
    ) -> OperatorResult<Patches> {
        let mut replaced_columns = columns.clone();
        for (ListsBuilder { elements, lengths }, call) in
            self.take_changes(groups)?.into_iter().zip(&self.calls)
        {
            for elements in elements.finish()? {
                columns.push(list_column(elements, lengths.iter().copied())?);
            }
            if !call.counts_values() || (call.distinct.is_some() && call.expiry_columns > 0) {
                let state = call.accumulator.state(groups)?;
                replaced_columns.extend_from_slice(&state);
                columns.extend(state);
            }
        }

        // The next patch supersedes the columns that are not lists.
        for (row, group) in groups.iter().enumerate() {
            if let Some(journal) = &mut self.journals.by_group[*group as usize] {
                journal.size.added_bytes = 0;
                journal.size.garbage_bytes = row_bytes(&replaced_columns, row);
            }
        }

        let owners = (0..groups.len() as u32).collect();
        Ok(Patches { kind: PatchKind::Lists, columns, owners, removed: vec![Vec::new(); groups.len()] })
    }

    /// Decodes and removes the changes of `groups`. Returns the lists of each call, which may have none.
    fn take_changes(&mut self, groups: &[u32]) -> OperatorResult<Vec<ListsBuilder>> {
        let mut lists = Vec::new();
        for call in &self.calls {
            let types = match call.distinct {
                Some((set, _)) => self.distinct[set].values.state_types(),
                None => call.accumulator.state_types(),
            };
            let element_types = types.iter().filter_map(|state| match state {
                ArrowType::List(element) => Some(element.data_type()),
                _ => None,
            });
            lists.push(ListsBuilder {
                elements: RowDecoder::new(element_types)?,
                lengths: vec![0; groups.len()],
            });
        }

        for (row, group) in groups.iter().enumerate() {
            let journal =
                self.journals.by_group[*group as usize].as_mut().expect("a patched group has a journal");
            let changes = std::mem::take(&mut journal.changes);
            self.journals.journal_bytes -= changes.capacity();

            let mut unread = &changes[..];
            while let Some(call_index) = unread.split_off_first() {
                let builder = &mut lists[usize::from(*call_index)];
                builder.elements.read(&mut unread)?;
                builder.lengths[row] += 1;
            }
        }
        Ok(lists)
    }
}
