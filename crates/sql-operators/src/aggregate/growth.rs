//! Reserves memory before accumulators grow, and before their values are copied.
//!
//! An operator's memory is checked between batches, which suffices for gradual growth. But a single group
//! cannot spill, and one operation can double its buffers or copy all its values.
//!
//! Invariant: if such an operation lacks memory, the job fails with an error and the process does not abort.

use std::cell::Cell;
use std::collections::{TryReserveError, VecDeque};
use std::hint::black_box;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::reservation::{Reservation, allocation_failure};
use streamkeeper_sql_expr::batch_size::array_bytes;

use super::{Aggregates, BOX_OVERHEAD_BYTES, TREE_ENTRY_BYTES};

/// Names the state in the out-of-memory error.
const STATE: &str = "the state of an aggregate function";

/// Free memory is checked after this much growth.
const CHECK_INTERVAL_BYTES: usize = 32 << 20;

/// Smaller buffers double without a memory check. Even if one doubles for every row of a batch, the total
/// stays below [`CHECK_INTERVAL_BYTES`].
const MIN_CHECKED_BUFFER_BYTES: usize = 1 << 10;

/// The memory for copying a number and its count into columns that grow by doubling.
const COPIED_ENTRY_BYTES: usize = 40;

thread_local! {
    /// The bytes that this task has allocated since the last memory check. The count covers all groups,
    /// because groups of equal size grow in the same batch.
    static UNCHECKED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Records an allocation of state, and checks free memory once per [`CHECK_INTERVAL_BYTES`].
pub(super) fn reserve(bytes: usize) -> OperatorResult<Reservation> {
    let unchecked = UNCHECKED_BYTES.get().saturating_add(bytes);
    let is_due = unchecked >= CHECK_INTERVAL_BYTES;
    UNCHECKED_BYTES.set(if is_due { 0 } else { unchecked });
    Reservation::new(if is_due { unchecked } else { 0 }, STATE)
}

/// Reserves memory for a temporary copy of `entries` counted values, which hold `value_bytes` on the heap.
pub(crate) fn reserve_copy(entries: usize, value_bytes: usize) -> OperatorResult<Reservation> {
    Reservation::new(entries * COPIED_ENTRY_BYTES + value_bytes, STATE)
}

/// Reserves memory for buffers of `bytes` that may double. Only the copied half of a new buffer becomes
/// resident, but all of it needs address space.
pub(crate) fn reserve_doubling(bytes: usize) -> OperatorResult<Reservation> {
    reserve_doubling_for(bytes, STATE)
}

/// Like [`reserve_doubling`]. `purpose` is the subject of the error message.
pub(crate) fn reserve_doubling_for(bytes: usize, purpose: &str) -> OperatorResult<Reservation> {
    if 2 * bytes >= CHECK_INTERVAL_BYTES {
        let mut probe = Vec::<u8>::new();
        probe.try_reserve_exact(2 * bytes).map_err(|_| allocation_failure(2 * bytes, purpose))?;
        black_box(&probe);
    }
    Reservation::new(bytes, purpose)
}

#[cold]
fn double_capacity(bytes: usize, grow: impl FnOnce() -> Result<(), TryReserveError>) -> OperatorResult<()> {
    let _reservation = reserve(bytes)?;
    grow().map_err(|_| allocation_failure(2 * bytes, STATE))
}

/// Like [`Vec::resize`], but returns an error instead of aborting. One reservation for several buffers does not
/// ensure that the address space has a gap for each.
pub(super) fn resize<T: Clone>(values: &mut Vec<T>, len: usize, filler: T) -> OperatorResult<()> {
    let additional = len.saturating_sub(values.len());
    values.try_reserve(additional).map_err(|_| allocation_failure(len * size_of::<T>(), STATE))?;
    values.resize(len, filler);
    Ok(())
}

/// Makes room for `additional` more of a group's values.
pub(super) fn reserve_exact<T>(values: &mut Vec<T>, additional: usize) -> OperatorResult<()> {
    let bytes = additional * size_of::<T>();
    if additional > values.capacity() - values.len() && bytes >= MIN_CHECKED_BUFFER_BYTES {
        return double_capacity(bytes, || values.try_reserve_exact(additional));
    }
    values.reserve_exact(additional);
    Ok(())
}

/// Appends one of a group's values.
#[inline]
pub(crate) fn push_value<T>(values: &mut VecDeque<T>, value: T) -> OperatorResult<()> {
    let bytes = values.len() * size_of::<T>();
    if values.len() == values.capacity() && bytes >= MIN_CHECKED_BUFFER_BYTES {
        double_capacity(bytes, || values.try_reserve(1))?;
    }
    values.push_back(value);
    Ok(())
}

/// Appends to the bytes of a group's values.
#[inline]
pub(super) fn push_bytes(data: &mut Vec<u8>, value: &[u8]) -> OperatorResult<()> {
    let bytes = data.len() + value.len();
    if bytes > data.capacity() && bytes >= MIN_CHECKED_BUFFER_BYTES {
        double_capacity(bytes, || data.try_reserve(value.len()))?;
    }
    data.extend_from_slice(value);
    Ok(())
}

/// Appends to a temporary vector, which may get an element for each value of a group.
#[inline]
pub(super) fn push_copy<T>(values: &mut Vec<T>, value: T) -> OperatorResult<()> {
    let bytes = size_of_val(values.as_slice());
    if values.len() == values.capacity() && 8 * bytes >= CHECK_INTERVAL_BYTES {
        double_capacity(bytes, || values.try_reserve(1))?;
    }
    values.push(value);
    Ok(())
}

/// The memory for encoding `columns` and retaining their `values`.
fn retained_bytes<'a>(columns: impl Iterator<Item = &'a ArrayRef>, values: usize) -> usize {
    2 * columns.map(array_bytes).sum::<usize>() + values * (BOX_OVERHEAD_BYTES + TREE_ENTRY_BYTES)
}

/// The number of values in a state column.
fn value_count(column: &ArrayRef) -> usize {
    match column.as_list_opt::<i32>() {
        Some(lists) => (lists.value_offsets()[lists.len()] - lists.value_offsets()[0]) as usize,
        None => column.len(),
    }
}

impl Aggregates {
    /// Reserves memory for accumulating `batch`.
    pub(super) fn reserve_rows(&mut self, batch: &RecordBatch) -> OperatorResult<Option<Reservation>> {
        let mut bytes = 0;
        for call in self.calls.iter().filter(|call| call.can_grow) {
            bytes += retained_bytes(call.args.iter().map(|arg| batch.column(*arg)), batch.num_rows());
        }
        self.reserve_growth(bytes)
    }

    /// Reserves memory for merging `state`.
    pub(super) fn reserve_state(&mut self, mut state: &[ArrayRef]) -> OperatorResult<Option<Reservation>> {
        let mut bytes = 0;
        for call in &self.calls {
            let columns = state.split_off(..call.state_columns + call.expiry_columns).unwrap_or_default();
            if call.can_grow {
                bytes += retained_bytes(columns.iter(), columns.iter().map(value_count).max().unwrap_or(0));
            }
        }
        self.reserve_growth(bytes)
    }

    /// Reserves memory for `bytes` of state growth, because windows and OVER can accumulate many batches
    /// between two of the operator's memory checks. State of a constant size is never checked.
    fn reserve_growth(&mut self, bytes: usize) -> OperatorResult<Option<Reservation>> {
        if bytes == 0 {
            return Ok(None);
        }

        let used_bytes = self.memory_bytes(0);
        self.checked_bytes = self.checked_bytes.min(used_bytes);
        if used_bytes + bytes < self.checked_bytes + CHECK_INTERVAL_BYTES {
            return Ok(None);
        }
        self.checked_bytes = used_bytes;
        Reservation::new(bytes + CHECK_INTERVAL_BYTES, STATE).map(Some)
    }
}
