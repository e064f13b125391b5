//! The changes that exceed a buffer's memory, or wait past a checkpoint.
//!
//! An entry has the position of its partition key. Its suffix is the netting key, followed by the change's sequence
//! number unless a later change simply overwrites it. Its value is that number, the row kind and the row. The
//! changes of a key are thus adjacent, and a release sorts the remaining ones back into their order.

use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::backend::byte_state::ByteState;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::spill::place;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, OwnedKey, WriteBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::{Netting, TransactionBufferSpec};
use crate::calc::changelog_schema;
use crate::keyed::{EncodedKeys, RowDecoder, RowEncoder};
use crate::keys::{hash_columns, key_columns};
use crate::row_kinds::{is_retraction, split_kinds};

const CHANGES: &str = "held-changes";
/// The name and fingerprint of the state with each subtask's next sequence number.
const SEQUENCE: (&str, &str) = ("sequence", "u64");
const PAGE_BYTES: usize = 256 << 10;

pub(super) struct StoredChanges {
    spec: TransactionBufferSpec,
    state: ByteState,
    next_sequence: u64,
    /// A context whose state is never uploaded.
    scratch_context: OperatorContext,
}

fn corrupt_error() -> OperatorError {
    OperatorError::fatal(
        "the state of a transaction buffer is corrupt. Restore another checkpoint or savepoint",
    )
}

/// Splits a value into its sequence number, row kind and row.
fn parse_value(value: &[u8]) -> OperatorResult<(u64, i8, &[u8])> {
    let Some((sequence, [kind, row @ ..])) = value.split_first_chunk() else { return Err(corrupt_error()) };
    Ok((u64::from_be_bytes(*sequence), *kind as i8, row))
}

impl StoredChanges {
    pub(super) fn open(spec: &TransactionBufferSpec, context: &OperatorContext) -> OperatorResult<Self> {
        let mut next_sequence = 0;
        for item in context.restored.union(SEQUENCE.0, SEQUENCE.1)? {
            next_sequence =
                u64::from_be_bytes(item.try_into().map_err(|_| corrupt_error())?).max(next_sequence);
        }

        Ok(Self {
            spec: spec.clone(),
            state: ByteState::open(context, CHANGES, &spec.fingerprint())?,
            next_sequence,
            scratch_context: OperatorContext {
                restored: RestoredState::default(),
                ..context.without_state()
            },
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.is_empty()
    }

    pub(super) fn append(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let max_parallelism = self.scratch_context.max_parallelism;
        let (rows, kinds) = split_kinds(batch, "a transaction buffer")?;
        let encoder = RowEncoder::new(rows.columns())?;
        let keys = EncodedKeys::new(&key_columns(batch, &self.spec.key)?, kinds.len(), max_parallelism)?;
        let mut hashes = Vec::new();
        hash_columns(&key_columns(batch, &self.spec.partition_key)?, kinds.len(), &mut hashes)?;

        let mut writes = WriteBatch::default();
        let mut suffix = Vec::new();
        for (row, kind) in kinds.iter().enumerate() {
            let sequence = self.next_sequence.to_be_bytes();
            self.next_sequence += 1;
            suffix.clear();
            suffix.extend_from_slice(keys.get(row).suffix);
            if self.spec.netting != Netting::Upserts {
                suffix.extend(sequence);
            }

            // The halves of an update are netted apart, so either may be left alone.
            let kind = match self.spec.netting {
                Netting::Pairs if is_retraction(*kind) => DELETE,
                Netting::Pairs => INSERT,
                Netting::Upserts | Netting::KeyedRows => *kind,
            };
            let key = Key { position: place(hashes[row], max_parallelism), suffix: &suffix };
            writes.put_with(key, Timestamp::MAX, |value| {
                value.extend(sequence);
                value.push(kind as u8);
                encoder.write(row, value);
            });
        }
        self.state.write(writes, interrupt::check)
    }

    /// Emits the net changes in their original order, and empties the store.
    pub(super) fn release(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let sorted = self.sort_needed_changes()?;
        self.state.clear();
        self.next_sequence = 0;

        let schema = changelog_schema(&self.spec.columns, true);
        let fields = &schema.fields()[..self.spec.columns.len()];
        let mut range = KeyRange::all();
        while !range.is_empty() {
            let mut decoder = RowDecoder::new(fields.iter().map(|field| field.data_type()))?;
            let mut kinds = Vec::new();
            sorted.reader().scan(&mut range, PAGE_BYTES, |entry| {
                let (_, kind, mut row) = parse_value(entry.value)?;
                kinds.push(kind);
                Ok(decoder.read(&mut row)?)
            })?;

            let mut columns = decoder.finish()?;
            columns.push(Arc::new(Int8Array::from(kinds)));
            self.spec.emit(RecordBatch::try_new(Arc::clone(&schema), columns)?, out)?;
        }
        Ok(())
    }

    /// Copies the needed changes to a store whose positions are their sequence numbers.
    fn sort_needed_changes(&self) -> OperatorResult<ByteState> {
        let netting = self.spec.netting;
        let sequence_bytes = if netting == Netting::Upserts { 0 } else { size_of::<u64>() };
        let mut sorted = ByteState::open(&self.scratch_context, CHANGES, "")?;
        let mut current_key = OwnedKey::default();
        let mut removable = Vec::new();

        let mut range = KeyRange::all();
        while !range.is_empty() {
            interrupt::check()?;
            let mut writes = WriteBatch::default();
            self.state.reader().scan(&mut range, PAGE_BYTES, |entry| {
                let Key { position, suffix } = entry.key;
                let suffix = &suffix[..suffix.len().saturating_sub(sequence_bytes)];
                if current_key.as_key() != (Key { position, suffix }) {
                    current_key.position = position;
                    suffix.clone_into(&mut current_key.suffix);
                    removable.clear();
                }

                // After a rescale, the changes of several subtasks have equal numbers.
                let suffix = &position.to_be_bytes();
                let (sequence, kind, _) = parse_value(entry.value)?;
                if netting.removes_earlier(kind)
                    && let Some(earlier) = removable.pop()
                {
                    writes.delete(Key { position: earlier, suffix });
                    if netting == Netting::Pairs {
                        return Ok(());
                    }
                }
                if netting.is_removable(kind) {
                    removable.push(sequence);
                }
                writes.put(Key { position: sequence, suffix }, entry.value, Timestamp::MAX);
                Ok(())
            })?;
            sorted.write(writes, interrupt::check)?;
        }
        Ok(sorted)
    }

    pub(super) fn snapshot(&mut self) -> Option<SnapshotFn> {
        let write_changes = self.state.snapshot()?;
        let next_sequence = self.next_sequence;
        Some(Box::new(move |writer| {
            writer.union(SEQUENCE.0, SEQUENCE.1, next_sequence.to_be_bytes().to_vec());
            write_changes(writer)
        }))
    }
}
