//! The stored encoding of a row. Arrow's row format cannot serve: it may change with any Arrow release.
//!
//! A row is a bitmap of its NULL columns (at least one byte, lowest bit first), followed by the other values:
//!
//! | type | encoding |
//! |---|---|
//! | booleans, signed integers, dates, times, timestamps | a signed [integer](super::bytes) |
//! | decimals | two signed integers: the low 64 bits, and the high ones without the sign extension |
//! | floating-point and unsigned numbers | their bytes, little endian |
//! | text and binary | the length, and the bytes |
//! | `ROW` | a row |
//! | `ARRAY`, `MAP` | the number of elements, and a row for each |
//!
//! Invariants: equal rows have equal bytes, and no row is a prefix of another row of the same types.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayData, ArrayRef, AsArray, BinaryArray, Decimal128Array, ListArray, MapArray, NullArray,
    StringArray, StructArray, make_array,
};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, ToByteSlice};
use streamkeeper_dataflow::base::read_ahead::read_ahead_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::{is_integer_like, narrow, widen};

use super::bytes::{
    Corrupt, MAX_INTEGER_BYTES, max_signed_bytes, read_bytes, read_signed, read_unsigned, write_signed,
    write_unsigned,
};

const _: () = assert!(cfg!(target_endian = "little"), "fixed-width values are copied from Arrow's buffers");

/// The buffers for a longer list are allocated at once. Doubling needs up to four times their address space.
const MIN_PRESIZED_ROWS: usize = 4096;

fn bitmap_bytes(column_count: usize) -> usize {
    column_count.div_ceil(8).max(1)
}

fn fixed_width(data_type: &ArrowType) -> OperatorResult<usize> {
    let unsupported = || OperatorError::fatal(format!("state of Arrow type {data_type} cannot be stored"));
    data_type.primitive_width().ok_or_else(unsupported)
}

/// Encodes the rows of some columns.
pub(crate) struct RowEncoder<'a> {
    columns: Vec<(Option<NullBuffer>, Source<'a>)>,
}

enum Source<'a> {
    Null,
    Integers(Cow<'a, [i64]>),
    Decimals(&'a [i128]),
    Fixed { width: usize, bytes: Buffer },
    Strings { offsets: &'a [i32], bytes: &'a [u8] },
    Rows(RowEncoder<'a>),
    Lists { offsets: &'a [i32], elements: RowEncoder<'a> },
}

impl<'a> Source<'a> {
    fn new(column: &'a ArrayRef) -> OperatorResult<Self> {
        if let Some(values) = widen(column) {
            return Ok(Self::Integers(values));
        }
        Ok(match column.data_type() {
            ArrowType::Null => Self::Null,
            ArrowType::Decimal128(..) => Self::Decimals(column.as_primitive::<Decimal128Type>().values()),
            ArrowType::Utf8 => {
                let strings = column.as_string::<i32>();
                Self::Strings { offsets: strings.value_offsets(), bytes: strings.value_data() }
            }
            ArrowType::Binary => {
                let strings = column.as_binary::<i32>();
                Self::Strings { offsets: strings.value_offsets(), bytes: strings.value_data() }
            }
            ArrowType::Struct(_) => Self::Rows(RowEncoder::new(column.as_struct().columns())?),
            ArrowType::List(_) => {
                let lists = column.as_list::<i32>();
                let elements = RowEncoder::new(std::slice::from_ref(lists.values()))?;
                Self::Lists { offsets: lists.value_offsets(), elements }
            }
            ArrowType::Map(..) => {
                let maps = column.as_map();
                let elements = RowEncoder::new(maps.entries().columns())?;
                Self::Lists { offsets: maps.value_offsets(), elements }
            }
            other => {
                let width = fixed_width(other)?;
                let data = column.to_data();
                Self::Fixed { width, bytes: data.buffers()[0].slice(data.offset() * width) }
            }
        })
    }

    fn max_bytes(&self, rows: Range<usize>) -> usize {
        let children = |offsets: &[i32]| offsets[rows.start] as usize..offsets[rows.end] as usize;
        let length_bytes = |offsets: &[i32]| {
            rows.len() * max_signed_bytes(rows.clone().map(|row| i64::from(offsets[row + 1] - offsets[row])))
        };
        match self {
            Self::Null => 0,
            Self::Integers(values) => rows.len() * max_signed_bytes(values[rows].iter().copied()),
            Self::Decimals(_) => rows.len() * 2 * MAX_INTEGER_BYTES,
            Self::Fixed { width, .. } => rows.len() * width,
            Self::Strings { offsets, .. } => length_bytes(offsets) + children(offsets).len(),
            Self::Rows(fields) => fields.max_bytes(rows),
            Self::Lists { offsets, elements } => {
                length_bytes(offsets) + elements.max_bytes(children(offsets))
            }
        }
    }

    #[inline]
    fn write(&self, row: usize, out: &mut Vec<u8>) {
        match self {
            Self::Null => {}
            Self::Integers(values) => write_signed(values[row], out),
            Self::Decimals(values) => {
                let low = values[row] as i64;
                write_signed(low, out);
                write_signed((values[row] >> 64) as i64 ^ (low >> 63), out);
            }
            Self::Fixed { width, bytes } => out.extend_from_slice(&bytes[row * width..(row + 1) * width]),
            Self::Strings { offsets, bytes } => {
                let string = &bytes[offsets[row] as usize..offsets[row + 1] as usize];
                write_unsigned(string.len() as u64, out);
                out.extend_from_slice(string);
            }
            Self::Rows(fields) => fields.write(row, out),
            Self::Lists { offsets, elements } => {
                elements.write_list(offsets[row] as usize..offsets[row + 1] as usize, out);
            }
        }
    }
}

impl<'a> RowEncoder<'a> {
    pub(crate) fn new(columns: &'a [ArrayRef]) -> OperatorResult<Self> {
        Self::of_columns(columns.iter())
    }

    pub(super) fn of_columns(columns: impl Iterator<Item = &'a ArrayRef>) -> OperatorResult<Self> {
        let columns = columns.map(|column| Ok((column.logical_nulls(), Source::new(column)?)));
        Ok(Self { columns: columns.collect::<OperatorResult<_>>()? })
    }

    /// An upper bound on the encoded size of `rows`.
    pub(super) fn max_bytes(&self, rows: Range<usize>) -> usize {
        let value_bytes: usize = self.columns.iter().map(|(_, values)| values.max_bytes(rows.clone())).sum();
        rows.len() * bitmap_bytes(self.columns.len()) + value_bytes
    }

    /// Prefetches the strings and integers of all rows. Reading them in order is faster than at random.
    pub(super) fn read_ahead(&self) {
        for (_, values) in &self.columns {
            match values {
                Source::Strings { offsets, bytes } => {
                    read_ahead_bytes(offsets.to_byte_slice());
                    read_ahead_bytes(&bytes[offsets[0] as usize..offsets[offsets.len() - 1] as usize]);
                }
                Source::Integers(values) => read_ahead_bytes(values.to_byte_slice()),
                _ => {}
            }
        }
    }

    /// Appends one row to `out`.
    pub(crate) fn write(&self, row: usize, out: &mut Vec<u8>) {
        let bitmap = out.len();
        out.push(0);
        if self.columns.len() > 8 {
            out.resize(bitmap + bitmap_bytes(self.columns.len()), 0);
        }

        for (index, (nulls, values)) in self.columns.iter().enumerate() {
            match nulls {
                Some(nulls) if nulls.is_null(row) => out[bitmap + index / 8] |= 1 << (index % 8),
                _ => values.write(row, out),
            }
        }
    }

    /// Appends the number of `rows`, and each of them.
    pub(super) fn write_list(&self, rows: Range<usize>, out: &mut Vec<u8>) {
        write_unsigned(rows.len() as u64, out);
        if let [(None, Source::Integers(values))] = &self.columns[..] {
            for value in &values[rows] {
                out.push(0);
                write_signed(*value, out);
            }
            return;
        }
        for row in rows {
            self.write(row, out);
        }
    }
}

/// Decodes rows, and collects them as columns.
pub(crate) struct RowDecoder {
    columns: Vec<ColumnBuilder>,
    row_count: usize,
}

struct ColumnBuilder {
    data_type: ArrowType,
    null_rows: Vec<usize>,
    values: Values,
}

enum Values {
    Null,
    Integers(Vec<i64>),
    Decimals(Vec<i128>),
    Fixed { width: usize, bytes: Vec<u8> },
    Strings { lengths: Vec<usize>, bytes: Vec<u8> },
    Rows(RowDecoder),
    Lists { lengths: Vec<usize>, elements: RowDecoder },
}

impl ColumnBuilder {
    fn new(data_type: &ArrowType) -> OperatorResult<Self> {
        let values = match data_type {
            ArrowType::Null => Values::Null,
            ArrowType::Decimal128(..) => Values::Decimals(Vec::new()),
            ArrowType::Utf8 | ArrowType::Binary => Values::Strings { lengths: Vec::new(), bytes: Vec::new() },
            ArrowType::Struct(fields) => {
                Values::Rows(RowDecoder::new(fields.iter().map(|it| it.data_type()))?)
            }
            ArrowType::List(element) => {
                Values::Lists { lengths: Vec::new(), elements: RowDecoder::new([element.data_type()])? }
            }
            ArrowType::Map(entry, _) => {
                let Values::Rows(elements) = Self::new(entry.data_type())?.values else {
                    return Err(Corrupt.into());
                };
                Values::Lists { lengths: Vec::new(), elements }
            }
            integer if is_integer_like(integer) => Values::Integers(Vec::new()),
            other => Values::Fixed { width: fixed_width(other)?, bytes: Vec::new() },
        };
        Ok(Self { data_type: data_type.clone(), null_rows: Vec::new(), values })
    }

    #[inline]
    fn read(&mut self, input: &mut &[u8]) -> Result<(), Corrupt> {
        match &mut self.values {
            Values::Null => return Err(Corrupt),
            Values::Integers(values) => values.push(read_signed(input)?),
            Values::Decimals(values) => {
                let low = read_signed(input)?;
                values.push(i128::from(low) ^ (i128::from(read_signed(input)?) << 64));
            }
            Values::Fixed { width, bytes } => bytes.extend_from_slice(read_bytes(input, *width)?),
            Values::Strings { lengths, bytes } => {
                let length = read_unsigned(input)? as usize;
                bytes.extend_from_slice(read_bytes(input, length)?);
                lengths.push(length);
            }
            Values::Rows(fields) => fields.read(input)?,
            Values::Lists { lengths, elements } => lengths.push(elements.read_list(input)?),
        }
        Ok(())
    }

    fn push_null(&mut self, row: usize) {
        self.null_rows.push(row);
        match &mut self.values {
            Values::Null => {}
            Values::Integers(values) => values.push(0),
            Values::Decimals(values) => values.push(0),
            Values::Fixed { width, bytes } => bytes.resize(bytes.len() + *width, 0),
            Values::Strings { lengths, .. } | Values::Lists { lengths, .. } => lengths.push(0),
            Values::Rows(fields) => {
                fields.columns.iter_mut().for_each(|field| field.push_null(row));
                fields.row_count += 1;
            }
        }
    }

    fn nulls(&self, row_count: usize) -> Option<NullBuffer> {
        if self.null_rows.is_empty() {
            return None;
        }
        let mut is_valid = vec![true; row_count];
        self.null_rows.iter().for_each(|row| is_valid[*row] = false);
        Some(is_valid.into())
    }

    fn finish(self, row_count: usize) -> OperatorResult<ArrayRef> {
        let nulls = self.nulls(row_count);
        Ok(match (self.values, self.data_type) {
            (Values::Null, _) => Arc::new(NullArray::new(row_count)),
            (Values::Integers(values), data_type) => narrow(shrunk(values), nulls, &data_type),
            (Values::Decimals(values), data_type) => {
                Arc::new(Decimal128Array::new(shrunk(values).into(), nulls).with_data_type(data_type))
            }
            (Values::Fixed { bytes, .. }, data_type) => {
                let data = ArrayData::builder(data_type).len(row_count).nulls(nulls);
                make_array(data.add_buffer(Buffer::from_slice_ref(&bytes)).build()?)
            }
            (Values::Strings { lengths, bytes }, ArrowType::Utf8) => {
                Arc::new(StringArray::try_new(offsets(lengths)?, shrunk(bytes).into(), nulls)?)
            }
            (Values::Strings { lengths, bytes }, _) => {
                Arc::new(BinaryArray::try_new(offsets(lengths)?, shrunk(bytes).into(), nulls)?)
            }
            (Values::Rows(fields), data_type) => Arc::new(fields.finish_struct(&data_type, nulls)?),
            (Values::Lists { lengths, elements }, ArrowType::List(element)) => {
                Arc::new(ListArray::try_new(element, offsets(lengths)?, elements.finish()?.remove(0), nulls)?)
            }
            (Values::Lists { lengths, elements }, ArrowType::Map(entry, is_sorted)) => {
                let entries = elements.finish_struct(entry.data_type(), None)?;
                Arc::new(MapArray::try_new(entry, offsets(lengths)?, entries, nulls, is_sorted)?)
            }
            (Values::Lists { .. }, other) => unreachable!("{other} has no elements"),
        })
    }
}

/// Frees spare capacity, which an operator that retains the column would hold without being charged for it.
fn shrunk<T>(mut values: Vec<T>) -> Vec<T> {
    values.shrink_to_fit();
    values
}

fn offsets(lengths: Vec<usize>) -> OperatorResult<OffsetBuffer<i32>> {
    if i32::try_from(lengths.iter().sum::<usize>()).is_err() {
        return Err(OperatorError::fatal("cannot read keyed state: a column of one key exceeds 2 GiB"));
    }
    Ok(OffsetBuffer::from_lengths(lengths))
}

impl RowDecoder {
    pub(crate) fn new<'a>(types: impl IntoIterator<Item = &'a ArrowType>) -> OperatorResult<Self> {
        let columns = types.into_iter().map(ColumnBuilder::new).collect::<OperatorResult<_>>()?;
        Ok(Self { columns, row_count: 0 })
    }

    /// Decodes the row at the start of `input`, and advances `input` past it.
    pub(crate) fn read(&mut self, input: &mut &[u8]) -> Result<(), Corrupt> {
        let bitmap = read_bytes(input, bitmap_bytes(self.columns.len()))?;
        for (index, column) in self.columns.iter_mut().enumerate() {
            if bitmap[index / 8] & (1 << (index % 8)) == 0 {
                column.read(input)?;
            } else {
                column.push_null(self.row_count);
            }
        }
        self.row_count += 1;
        Ok(())
    }

    /// Decodes the output of [`RowEncoder::write_list`], and returns its number of rows.
    pub(super) fn read_list(&mut self, input: &mut &[u8]) -> Result<usize, Corrupt> {
        let count = read_unsigned(input)? as usize;
        if count >= MIN_PRESIZED_ROWS {
            // A stored row has at least one byte, which bounds a corrupt count.
            self.reserve(count.min(input.len()));
        }
        for _ in 0..count {
            self.read(input)?;
        }
        Ok(count)
    }

    #[cold]
    fn reserve(&mut self, rows: usize) {
        for column in &mut self.columns {
            match &mut column.values {
                Values::Null => {}
                Values::Integers(values) => values.reserve(rows),
                Values::Decimals(values) => values.reserve(rows),
                Values::Fixed { width, bytes } => bytes.reserve(rows * *width),
                Values::Strings { lengths, .. } | Values::Lists { lengths, .. } => lengths.reserve(rows),
                Values::Rows(fields) => fields.reserve(rows),
            }
        }
    }

    /// The number of decoded rows, and of the elements of their lists.
    pub(super) fn entry_count(&self) -> usize {
        let element_count = |column: &ColumnBuilder| match &column.values {
            Values::Lists { elements, .. } => elements.row_count,
            _ => 0,
        };
        self.row_count + self.columns.iter().map(element_count).sum::<usize>()
    }

    pub(crate) fn finish(self) -> OperatorResult<Vec<ArrayRef>> {
        self.columns.into_iter().map(|column| column.finish(self.row_count)).collect()
    }

    fn finish_struct(self, data_type: &ArrowType, nulls: Option<NullBuffer>) -> OperatorResult<StructArray> {
        let ArrowType::Struct(fields) = data_type else { unreachable!("{data_type} has no fields") };
        let row_count = self.row_count;
        Ok(StructArray::try_new_with_length(fields.clone(), self.finish()?, nulls, row_count)?)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use arrow::array::{
        BooleanArray, Float32Array, Int32Builder, Int64Array, MapBuilder, StringBuilder,
        TimestampMicrosecondArray,
    };
    use arrow::datatypes::{Field, Int16Type};
    use proptest::prelude::*;

    use super::*;

    /// Three rows of each kind of column: ordinary values, NULLs, and extreme values.
    pub(in crate::keyed::runs) fn sample_columns() -> Vec<ArrayRef> {
        let lists = [Some(vec![Some(1), None]), None, Some(vec![])];
        let lists: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Int16Type, _, _>(lists));
        let fields = vec![Field::new("a", lists.data_type().clone(), false)];
        let rows = StructArray::new(fields.into(), vec![lists.clone()], lists.nulls().cloned());

        let mut maps = MapBuilder::new(None, StringBuilder::new(), Int32Builder::new());
        maps.keys().append_value("k");
        maps.values().append_value(2);
        [true, false, true].into_iter().for_each(|is_valid| maps.append(is_valid).unwrap());

        vec![
            Arc::new(Int64Array::from(vec![Some(-300), None, Some(i64::MIN)])),
            Arc::new(BooleanArray::from(vec![Some(true), None, Some(false)])),
            Arc::new(
                TimestampMicrosecondArray::from(vec![Some(5), None, Some(i64::MAX)]).with_timezone("UTC"),
            ),
            Arc::new(Decimal128Array::from(vec![Some(-2), None, Some(i128::MIN + (1 << 63))])),
            Arc::new(Float32Array::from(vec![Some(1.0), None, Some(-0.0)])),
            Arc::new(StringArray::from(vec![Some("é"), None, Some("")])),
            Arc::new(BinaryArray::from(vec![Some(&[0xff][..]), None, Some(&[])])),
            lists,
            Arc::new(rows),
            Arc::new(maps.finish()),
            Arc::new(NullArray::new(3)),
        ]
    }

    fn encode(columns: &[ArrayRef]) -> Vec<u8> {
        let mut bytes = Vec::new();
        RowEncoder::new(columns).unwrap().write_list(0..columns[0].len(), &mut bytes);
        bytes
    }

    fn decode(mut bytes: &[u8]) -> OperatorResult<Vec<ArrayRef>> {
        let mut decoder = RowDecoder::new(sample_columns().iter().map(|column| column.data_type()))?;
        decoder.read_list(&mut bytes)?;
        decoder.finish()
    }

    #[test]
    fn encoding_is_stable_because_checkpoints_store_it() {
        let columns: Vec<_> = sample_columns().iter().map(|column| column.slice(0, 2)).collect();
        let expected = b"\x02\0\x04\xd7\x04\x02\x0a\x03\0\0\0\x80\x3f\x02\xc3\xa9\x01\xff\
                         \x02\0\x02\x01\0\x02\0\x02\x01\x01\0\x01k\x04\xff\x07";
        assert_eq!(encode(&columns), expected);
    }

    #[test]
    fn sliced_columns_round_trip() {
        for start in 0..=3 {
            let columns: Vec<_> = sample_columns().iter().map(|it| it.slice(start, 3 - start)).collect();
            assert_eq!(decode(&encode(&columns)).unwrap(), columns);
        }
    }

    #[test]
    fn no_row_exceeds_its_bound() {
        let powers = (0..63).flat_map(|bit| [1 << bit, (1 << bit) - 1, -1 << bit]);
        let mut columns = sample_columns();
        columns.push(Arc::new(Int64Array::from_iter_values(powers)));

        for column in columns.chunks(1) {
            let encoder = RowEncoder::new(column).unwrap();
            for row in 0..column[0].len() {
                let mut bytes = Vec::new();
                encoder.write(row, &mut bytes);
                assert!(bytes.len() <= encoder.max_bytes(row..row + 1), "row {row} of {column:?}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(200, 50_000) as u32))]

        #[test]
        fn corrupt_rows_yield_an_error_or_valid_columns(changes: [(usize, u8); 2], length: usize) {
            let mut bytes = encode(&sample_columns());
            let len = bytes.len();
            prop_assert!(decode(&bytes[..length % len]).is_err());

            changes.into_iter().for_each(|(at, byte)| bytes[at % len] = byte);
            for column in decode(&bytes).unwrap_or_default() {
                prop_assert!(column.to_data().validate_full().is_ok());
            }
        }
    }
}
