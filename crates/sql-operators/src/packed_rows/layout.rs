//! Converts between Arrow columns and packed rows. The format exists only in memory.
//!
//! ```text
//! | a NULL bit per column | fixed-width values | the end of each other value (u32) | the other values |
//! ```
//!
//! Strings are stored as plain bytes, and nested values in Arrow's row format.
//!
//! Invariant: unpacking returns the values that were packed, with the same Arrow types.

use std::hint::black_box;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayData, ArrayRef, AsArray, BinaryArray, BooleanArray, StringArray, UInt32Array, make_array,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer, OffsetBuffer};
use arrow::datatypes::{ArrowNativeType, DataType as ArrowType};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, Rows, SortField};
use streamkeeper_dataflow::base::read_ahead::PREFETCH_ROWS;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size;
use streamkeeper_sql_expr::gather::{WIDE_ROWS, take};

use super::slab::{Location, Slab};

const END_BYTES: usize = size_of::<u32>();
const CACHE_LINE_BYTES: usize = 64;

/// The location of a column in a packed row.
#[derive(Debug, Clone, Copy)]
enum Placement {
    Fixed {
        offset: usize,
        width: usize,
    },
    /// The index among the variable-width columns.
    Variable(usize),
}

/// The format of packed rows with given column types.
#[derive(Debug, Clone)]
pub(super) struct RowLayout {
    types: Vec<ArrowType>,
    placements: Vec<Placement>,
    /// The offset of the table that holds the end of each variable-width value.
    ends_offset: usize,
    /// The offset of the first variable-width value.
    header_bytes: usize,
}

/// The columns of a batch, prepared for packing.
#[derive(Default)]
struct Sources<'a> {
    nulls: Vec<(usize, &'a NullBuffer)>,
    fixed: Vec<FixedSource>,
    variable: Vec<VariableSource<'a>>,
}

struct FixedSource {
    offset: usize,
    width: usize,
    values: Buffer,
}

enum VariableSource<'a> {
    Bytes {
        offsets: &'a [i32],
        data: &'a [u8],
    },
    /// The selected rows only, in Arrow's row format.
    Encoded(Rows),
}

impl VariableSource<'_> {
    /// The value of batch row `row`, which is at `index` among the selected rows.
    #[inline]
    fn value(&self, index: usize, row: usize) -> &[u8] {
        match self {
            Self::Bytes { offsets, data } => &data[offsets[row] as usize..offsets[row + 1] as usize],
            Self::Encoded(rows) => rows.row(index).data(),
        }
    }
}

impl FixedSource {
    #[inline]
    fn write(&self, row: usize, target: &mut [u8]) {
        // Dispatch on the width, because a copy of constant size is inlined instead of calling `memcpy`.
        match self.width {
            8 => self.write_sized::<8>(row, target),
            4 => self.write_sized::<4>(row, target),
            2 => self.write_sized::<2>(row, target),
            1 => self.write_sized::<1>(row, target),
            _ => self.write_sized::<16>(row, target),
        }
    }

    #[inline]
    fn write_sized<const WIDTH: usize>(&self, row: usize, target: &mut [u8]) {
        target[self.offset..][..WIDTH].copy_from_slice(&self.values[row * WIDTH..][..WIDTH]);
    }
}

fn fixed_width(data_type: &ArrowType) -> Option<usize> {
    match data_type {
        ArrowType::Boolean => Some(1),
        other => other.primitive_width().filter(|width| *width <= size_of::<i128>()),
    }
}

impl RowLayout {
    pub(super) fn new(types: Vec<ArrowType>) -> Self {
        let mut offset = types.len().div_ceil(8);
        let mut variable_count = 0;
        let mut placements = Vec::with_capacity(types.len());
        for data_type in &types {
            if let Some(width) = fixed_width(data_type) {
                placements.push(Placement::Fixed { offset, width });
                offset += width;
            } else {
                placements.push(Placement::Variable(variable_count));
                variable_count += 1;
            }
        }
        Self { types, placements, ends_offset: offset, header_bytes: offset + variable_count * END_BYTES }
    }

    pub(super) fn width(&self) -> usize {
        self.types.len()
    }

    pub(super) fn check_types(&self, columns: &[ArrayRef]) -> OperatorResult<()> {
        let found = columns.iter().map(|column| column.data_type());
        if found.clone().eq(&self.types) {
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "the rows to store have types {:?}, but the plan expects {:?}",
            found.collect::<Vec<_>>(),
            self.types
        )))
    }

    /// Packs the given `rows` of `columns` into the slab, and returns their locations.
    pub(super) fn pack(
        &self,
        columns: &[ArrayRef],
        rows: &[u32],
        slab: &mut Slab,
    ) -> OperatorResult<Vec<Location>> {
        let sources = self.column_sources(columns, rows)?;
        let null_bytes = self.width().div_ceil(8);

        let mut lengths = vec![self.header_bytes; rows.len()];
        for source in &sources.variable {
            for (index, (length, row)) in lengths.iter_mut().zip(rows).enumerate() {
                *length += source.value(index, *row as usize).len();
            }
        }
        if lengths.iter().any(|length| u32::try_from(*length).is_err()) {
            return Err(OperatorError::fatal("cannot store a row of over 4 GiB; use shorter values"));
        }

        let has_holes = slab.hole_bytes() > 0;
        let locations: Vec<Location> = lengths.into_iter().map(|length| slab.allocate(length)).collect();
        for (index, row) in rows.iter().map(|row| *row as usize).enumerate() {
            // Prefetch the targets, because reused holes are scattered over the slab.
            if has_holes && index.is_multiple_of(PREFETCH_ROWS) {
                locations[index..]
                    .iter()
                    .take(PREFETCH_ROWS)
                    .for_each(|location| prefetch(slab.get(*location)));
            }
            let target = slab.get_mut(locations[index]);

            // Clearing a whole word avoids a `memset` call. Values overwrite the bytes after the NULL bits.
            target[..8].fill(0);
            if null_bytes > 8 {
                target[..null_bytes].fill(0);
            }
            for (column, nulls) in &sources.nulls {
                target[column / 8] |= u8::from(nulls.is_null(row)) << (column % 8);
            }
            for source in &sources.fixed {
                source.write(row, target);
            }

            let mut end = self.header_bytes;
            for (number, source) in sources.variable.iter().enumerate() {
                let value = source.value(index, row);
                target[end..][..value.len()].copy_from_slice(value);
                end += value.len();
                target[self.ends_offset + number * END_BYTES..][..END_BYTES]
                    .copy_from_slice(&(end as u32).to_ne_bytes());
            }
        }
        Ok(locations)
    }

    fn column_sources<'a>(&self, columns: &'a [ArrayRef], rows: &[u32]) -> OperatorResult<Sources<'a>> {
        let mut sources = Sources::default();
        for (index, (column, placement)) in columns.iter().zip(&self.placements).enumerate() {
            if let Some(nulls) = column.nulls().filter(|nulls| nulls.null_count() > 0) {
                sources.nulls.push((index, nulls));
            }
            match *placement {
                Placement::Fixed { offset, width } => {
                    sources.fixed.push(FixedSource { offset, width, values: fixed_values(column, width) });
                }
                Placement::Variable(_) => sources.variable.push(variable_source(column, rows)?),
            }
        }
        Ok(sources)
    }

    /// Converts packed rows to the columns with these indices.
    pub(super) fn unpack(
        &self,
        rows: &[&[u8]],
        columns: impl IntoIterator<Item = usize>,
    ) -> OperatorResult<Vec<ArrayRef>> {
        let bytes: usize = rows.iter().map(|row| row.len()).sum();
        let is_large = bytes > 2 * MAX_BATCH_BYTES;
        let _reservation = is_large.then(|| batch_size::reserve(bytes, WIDE_ROWS)).transpose()?;

        rows.iter().for_each(|row| prefetch(row));

        let null_bits = |byte: usize| rows.iter().fold(0, |bits, row| bits | row[byte]);
        let has_nulls: Vec<u8> = (0..self.width().div_ceil(8)).map(null_bits).collect();

        let mut arrays = Vec::new();
        for column in columns {
            let byte = column / 8;
            let bit = 1 << (column % 8);
            let is_valid = |row: usize| rows[row][byte] & bit == 0;
            let nulls = (has_nulls[byte] & bit != 0)
                .then(|| BooleanBuffer::collect_bool(rows.len(), is_valid).into());

            let data_type = &self.types[column];
            arrays.push(match self.placements[column] {
                Placement::Fixed { offset, width } => unpack_fixed(rows, offset, width, data_type, nulls)?,
                Placement::Variable(number) => self.unpack_variable(rows, number, data_type, nulls)?,
            });
        }
        Ok(arrays)
    }

    #[inline]
    fn variable_value<'a>(&self, row: &'a [u8], number: usize) -> &'a [u8] {
        let end_of = |number: usize| {
            u32::from_ne_bytes(read_bytes(row, self.ends_offset + number * END_BYTES)) as usize
        };
        let start = if number == 0 { self.header_bytes } else { end_of(number - 1) };
        &row[start..end_of(number)]
    }

    fn unpack_variable(
        &self,
        rows: &[&[u8]],
        number: usize,
        data_type: &ArrowType,
        nulls: Option<NullBuffer>,
    ) -> OperatorResult<ArrayRef> {
        let values: Vec<&[u8]> = rows.iter().map(|row| self.variable_value(row, number)).collect();
        if !matches!(data_type, ArrowType::Utf8 | ArrowType::Binary) {
            let converter = RowConverter::new(vec![SortField::new(data_type.clone())])?;
            let parser = converter.parser();
            return Ok(converter.convert_rows(values.iter().map(|value| parser.parse(value)))?.remove(0));
        }

        let length: usize = values.iter().map(|value| value.len()).sum();
        i32::try_from(length).map_err(|_| ArrowError::OffsetOverflowError(length))?;
        let mut data = Vec::with_capacity(length);
        values.iter().for_each(|value| data.extend_from_slice(value));

        let offsets = OffsetBuffer::from_lengths(values.iter().map(|value| value.len()));
        Ok(match data_type {
            ArrowType::Utf8 => Arc::new(StringArray::try_new(offsets, data.into(), nulls)?),
            _ => Arc::new(BinaryArray::try_new(offsets, data.into(), nulls)?),
        })
    }
}

/// Loads the cache lines of a short row. In a loop that does nothing else, the cache misses overlap.
#[inline]
fn prefetch(row: &[u8]) {
    let last = row.len() - 1;
    black_box((row[0], row[last.min(CACHE_LINE_BYTES)], row[last.min(2 * CACHE_LINE_BYTES)], row[last]));
}

/// The values of a fixed-width column, with a byte for each boolean.
fn fixed_values(column: &ArrayRef, width: usize) -> Buffer {
    if let Some(booleans) = column.as_boolean_opt() {
        return Buffer::from_vec(booleans.values().iter().map(u8::from).collect::<Vec<u8>>());
    }
    let data = column.to_data();
    data.buffers()[0].slice(data.offset() * width)
}

fn variable_source<'a>(column: &'a ArrayRef, rows: &[u32]) -> OperatorResult<VariableSource<'a>> {
    if let Some(strings) = column.as_string_opt::<i32>() {
        return Ok(VariableSource::Bytes { offsets: strings.value_offsets(), data: strings.value_data() });
    }
    if let Some(strings) = column.as_binary_opt::<i32>() {
        return Ok(VariableSource::Bytes { offsets: strings.value_offsets(), data: strings.value_data() });
    }

    let selected = take(column, &UInt32Array::from(rows.to_vec()))?;
    let converter = RowConverter::new(vec![SortField::new(column.data_type().clone())])?;
    Ok(VariableSource::Encoded(converter.convert_columns(&[selected])?))
}

#[inline]
fn read_bytes<const WIDTH: usize>(row: &[u8], offset: usize) -> [u8; WIDTH] {
    let mut bytes = [0; WIDTH];
    bytes.copy_from_slice(&row[offset..][..WIDTH]);
    bytes
}

fn unpack_fixed(
    rows: &[&[u8]],
    offset: usize,
    width: usize,
    data_type: &ArrowType,
    nulls: Option<NullBuffer>,
) -> OperatorResult<ArrayRef> {
    fn collect_buffer<T: ArrowNativeType>(rows: &[&[u8]], value: impl Fn(&[u8]) -> T) -> Buffer {
        Buffer::from_vec(rows.iter().map(|row| value(row)).collect::<Vec<T>>())
    }

    if *data_type == ArrowType::Boolean {
        let values = BooleanBuffer::collect_bool(rows.len(), |row| rows[row][offset] != 0);
        return Ok(Arc::new(BooleanArray::new(values, nulls)));
    }

    let values = match width {
        8 => collect_buffer(rows, |row| u64::from_ne_bytes(read_bytes(row, offset))),
        4 => collect_buffer(rows, |row| u32::from_ne_bytes(read_bytes(row, offset))),
        2 => collect_buffer(rows, |row| u16::from_ne_bytes(read_bytes(row, offset))),
        1 => collect_buffer(rows, |row| row[offset]),
        _ => collect_buffer(rows, |row| i128::from_ne_bytes(read_bytes(row, offset))),
    };
    let data = ArrayData::builder(data_type.clone()).len(rows.len()).add_buffer(values).nulls(nulls);
    Ok(make_array(data.build()?))
}
