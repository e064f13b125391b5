//! Packs a short composite key into 32 bytes, which are hashed and compared as two integers.
//!
//! Arrow's row format pads strings, and needs an arena, an extra cache miss and a call to `memcmp` per key.
//! Here each column has a fixed range: a marker byte, and then the value, padded with zeros. Integers take
//! their natural width, and strings share the remainder.
//!
//! Invariant: two keys that fit are equal exactly when their packed forms are. The packed form of a key that
//! does not fit differs from that of every key that fits.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BinaryArray, StringArray};
use arrow::buffer::{BooleanBuffer, NullBuffer, OffsetBuffer};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::{is_integer_like, narrow, widen};

use super::group_table::as_bytes;

const KEY_BYTES: usize = 32;

/// Minimum room for each string in a packed key. Keys that would leave less room are not packed.
const MIN_STRING_BYTES: usize = 4;

/// The marker byte of NULL. The marker of an integer is 1, and that of a string is its length plus one.
const NULL_MARKER: u8 = 0;
const TOO_LONG_MARKER: u8 = u8::MAX;

/// All columns of one key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(align(16))]
pub(super) struct PackedKey([u8; KEY_BYTES]);

impl Hash for PackedKey {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        for half in self.0.as_chunks().0 {
            state.write_u128(u128::from_ne_bytes(*half));
        }
    }
}

/// The keys of a batch.
pub(super) struct PackedBatch {
    pub(super) keys: Vec<PackedKey>,
    /// Whether every string fitted into its range.
    pub(super) is_complete: bool,
}

/// A key column, and its range in a packed key.
#[derive(Debug, Clone)]
struct PackedField {
    data_type: ArrowType,
    /// The offset of the marker.
    offset: usize,
    /// The number of bytes after the marker.
    width: usize,
}

/// Converts between key columns and packed keys.
#[derive(Debug, Clone)]
pub(super) struct KeyPacker {
    fields: Vec<PackedField>,
}

fn is_string(data_type: &ArrowType) -> bool {
    matches!(data_type, ArrowType::Utf8 | ArrowType::Binary)
}

fn integer_width(data_type: &ArrowType) -> Option<usize> {
    is_integer_like(data_type).then(|| data_type.primitive_width().unwrap_or(1))
}

impl KeyPacker {
    /// Returns `None` unless all columns are integers or strings, and fit into a packed key.
    pub(super) fn new(types: &[ArrowType]) -> Option<Self> {
        let mut free_bytes = KEY_BYTES.checked_sub(types.len())?;
        let mut string_count = 0;
        for data_type in types {
            if is_string(data_type) {
                string_count += 1;
            } else {
                free_bytes = free_bytes.checked_sub(integer_width(data_type)?)?;
            }
        }
        if free_bytes < string_count * MIN_STRING_BYTES {
            return None;
        }

        let mut fields = Vec::new();
        let mut offset = 0;
        for data_type in types {
            let width = integer_width(data_type).unwrap_or_else(|| free_bytes / string_count);
            fields.push(PackedField { data_type: data_type.clone(), offset, width });
            offset += 1 + width;
        }
        Some(Self { fields })
    }

    /// Packs `rows` keys. The columns must have the packer's types.
    pub(super) fn pack(&self, columns: &[ArrayRef], rows: usize) -> PackedBatch {
        let mut batch = PackedBatch { keys: vec![PackedKey::default(); rows], is_complete: true };
        for (field, column) in self.fields.iter().zip(columns) {
            let Some(values) = widen(column) else {
                batch.is_complete &= field.pack_strings(&as_bytes(column), &mut batch.keys);
                continue;
            };
            match field.width {
                1 => field.pack_integers::<1>(&values, column.nulls(), &mut batch.keys),
                2 => field.pack_integers::<2>(&values, column.nulls(), &mut batch.keys),
                4 => field.pack_integers::<4>(&values, column.nulls(), &mut batch.keys),
                _ => field.pack_integers::<8>(&values, column.nulls(), &mut batch.keys),
            }
        }
        batch
    }

    /// Unpacks `keys` into columns, starting at the key column `first`.
    pub(super) fn unpack(&self, first: usize, keys: &[PackedKey]) -> OperatorResult<Vec<ArrayRef>> {
        self.fields[first..].iter().map(|field| field.unpack(keys)).collect()
    }
}

impl PackedField {
    fn pack_integers<const WIDTH: usize>(
        &self,
        values: &[i64],
        nulls: Option<&NullBuffer>,
        keys: &mut [PackedKey],
    ) {
        for (row, (PackedKey(bytes), value)) in keys.iter_mut().zip(values).enumerate() {
            if nulls.is_none_or(|nulls| nulls.is_valid(row)) {
                bytes[self.offset] = 1;
                bytes[self.offset + 1..][..WIDTH].copy_from_slice(&value.to_le_bytes()[..WIDTH]);
            }
        }
    }

    /// Packs a string column into `keys`, and returns whether all strings fit.
    fn pack_strings(&self, strings: &BinaryArray, keys: &mut [PackedKey]) -> bool {
        let mut all_fit = true;
        for (PackedKey(bytes), string) in keys.iter_mut().zip(strings) {
            let Some(string) = string else { continue };
            if string.len() > self.width {
                bytes[self.offset] = TOO_LONG_MARKER;
                all_fit = false;
            } else {
                bytes[self.offset] = string.len() as u8 + 1;
                copy_short(string, &mut bytes[self.offset + 1..][..string.len()]);
            }
        }
        all_fit
    }

    fn unpack(&self, keys: &[PackedKey]) -> OperatorResult<ArrayRef> {
        let is_valid = BooleanBuffer::collect_bool(keys.len(), |row| keys[row].0[self.offset] != NULL_MARKER);
        let nulls = Some(NullBuffer::new(is_valid)).filter(|nulls| nulls.null_count() > 0);
        if !is_string(&self.data_type) {
            return Ok(narrow(
                keys.iter().map(|key| self.read_integer(key)).collect(),
                nulls,
                &self.data_type,
            ));
        }

        let mut data = Vec::new();
        keys.iter().for_each(|key| data.extend_from_slice(self.read_string(key)));
        if i32::try_from(data.len()).is_err() {
            return Err(OperatorError::fatal("the keys of one batch exceed 2 GiB"));
        }
        let offsets = OffsetBuffer::from_lengths(keys.iter().map(|key| self.read_string(key).len()));
        Ok(match self.data_type {
            ArrowType::Utf8 => Arc::new(StringArray::try_new(offsets, data.into(), nulls)?),
            _ => Arc::new(BinaryArray::try_new(offsets, data.into(), nulls)?),
        })
    }

    fn read_integer(&self, key: &PackedKey) -> i64 {
        let padding = size_of::<i64>() - self.width;
        let mut bytes = [0; size_of::<i64>()];
        copy_short(&key.0[self.offset + 1..][..self.width], &mut bytes[padding..]);
        // The shift extends the sign.
        i64::from_le_bytes(bytes) >> (8 * padding)
    }

    fn read_string<'a>(&self, key: &'a PackedKey) -> &'a [u8] {
        &key.0[self.offset + 1..][..usize::from(key.0[self.offset].saturating_sub(1))]
    }
}

/// Copies up to [`KEY_BYTES`] between slices of equal length, as two overlapping pieces instead of a `memcpy`
/// call.
#[inline]
fn copy_short(from: &[u8], to: &mut [u8]) {
    fn copy_ends<const PIECE: usize>(from: &[u8], to: &mut [u8]) {
        let last = from.len() - PIECE;
        to[..PIECE].copy_from_slice(&from[..PIECE]);
        to[last..][..PIECE].copy_from_slice(&from[last..][..PIECE]);
    }

    match from.len() {
        16.. => copy_ends::<16>(from, to),
        8.. => copy_ends::<8>(from, to),
        4.. => copy_ends::<4>(from, to),
        2.. => copy_ends::<2>(from, to),
        1 => to[0] = from[0],
        0 => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use arrow::array::{BooleanArray, Int8Array, Int16Array, Int32Array, Int64Array};
    use streamkeeper_dataflow::data::key_group::KeptKeyGroups;

    use super::*;
    use crate::harness::show;
    use crate::keys::{GroupTable, NO_GROUP};
    use crate::packed_rows::tests::Random;

    const ROW_COUNT: usize = 30;

    /// A column of one of seven types. Its strings have at most `max_length` bytes, and differ in their last
    /// byte.
    fn column(kind: usize, max_length: usize, random: &mut Random) -> ArrayRef {
        let mut string = || {
            let length = [0, 1, max_length / 2, max_length][random.below(4)];
            let last = random.pick(&[None, Some("\0"), Some("a")])?;
            Some(format!("{}{last}", "x".repeat(length))[1..].to_owned())
        };
        let strings: Vec<Option<String>> = (0..ROW_COUNT).map(|_| string()).collect();
        let integers =
            (0..ROW_COUNT).map(|_| random.pick(&[None, Some(0), Some(-1), Some(i64::MIN), Some(i64::MAX)]));
        match kind {
            0 => Arc::new(strings.into_iter().collect::<StringArray>()),
            1 => Arc::new(strings.into_iter().collect::<BinaryArray>()),
            2 => Arc::new(integers.collect::<Int64Array>()),
            3 => Arc::new(integers.map(|value| Some((value? >> 32) as i32)).collect::<Int32Array>()),
            4 => Arc::new(integers.map(|value| Some((value? >> 48) as i16)).collect::<Int16Array>()),
            5 => Arc::new(integers.map(|value| Some((value? >> 56) as i8)).collect::<Int8Array>()),
            _ => Arc::new(integers.map(|value| Some(value? < 0)).collect::<BooleanArray>()),
        }
    }

    fn render_rows(columns: &[ArrayRef]) -> Vec<Vec<String>> {
        (0..columns[0].len()).map(|row| columns.iter().map(|column| show(column, row)).collect()).collect()
    }

    #[test]
    fn keys_retain_their_ids_and_tombstones_when_strings_outgrow_the_packed_form() {
        for seed in streamkeeper_test_rounds::seeds(60, 3000) {
            let random = &mut Random::new(seed);
            let kinds: Vec<usize> = (0..2 + random.below(3)).map(|_| random.below(9) % 7).collect();
            let types: Vec<_> =
                kinds.iter().map(|kind| column(*kind, 0, random).data_type().clone()).collect();
            let mut table = GroupTable::new(&types).unwrap();
            let mut model = HashMap::<Vec<String>, u32>::new();
            let mut removed = Vec::new();
            let mut ids = Vec::new();

            for max_length in 1..=KEY_BYTES {
                let keys: Vec<_> = kinds.iter().map(|kind| column(*kind, max_length, random)).collect();
                table.lookup(&keys, ROW_COUNT, &mut ids).unwrap();
                let expected_ids: Vec<u32> =
                    render_rows(&keys).iter().map(|key| *model.get(key).unwrap_or(&NO_GROUP)).collect();
                assert_eq!(ids, expected_ids, "seed {seed}");

                table.intern(&keys, ROW_COUNT, &mut ids).unwrap();
                for (key, id) in render_rows(&keys).into_iter().zip(&ids) {
                    assert_eq!(model.entry(key).or_insert(*id), id, "seed {seed}");
                }
                assert_eq!(table.len(), model.len(), "seed {seed}");
                assert_eq!(table.key_columns(&ids).unwrap(), keys, "seed {seed}");

                if random.below(3) == 0 {
                    let tombstones = render_rows(&table.key_columns(table.tombstones()).unwrap());
                    table.release_tombstones();
                    assert_eq!(tombstones, std::mem::take(&mut removed), "seed {seed}");
                }
                if removed.is_empty() && random.below(3) == 0 {
                    let renumbering = table.retain(&KeptKeyGroups::new(0..128, 128)).unwrap();
                    model.values_mut().for_each(|id| *id = renumbering.get(*id).unwrap());
                }
                table.track_tombstones(true);
                for key in render_rows(&keys).into_iter().take(5) {
                    if let Some(id) = model.remove(&key) {
                        table.remove(id);
                        removed.push(key);
                    }
                }
            }
        }
    }
}
