//! Column builders that decoders append to, one value at a time and without a per-value allocation.
//!
//! Invariant: between rows, all columns of a decoder have the same length. An incomplete or malformed row is
//! undone with [`Column::truncate`].

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float32Array, Float64Array, Int8Array,
    Int16Array, Int32Array, Int64Array, ListArray, MapArray, NullArray, StringArray, StructArray,
    Time32MillisecondArray, TimestampMicrosecondArray, TimestampMillisecondArray, TimestampNanosecondArray,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::datatypes::DataType as ArrowType;
use arrow::error::ArrowError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::notation::{self, DateOrder};
use streamkeeper_types::text::number::{self, Decimal};
use streamkeeper_types::text::time;

use crate::simd::{self, BLOCK_BYTES};

/// The indices of the NULL rows, in ascending order. Appending a non-NULL value needs no update.
#[derive(Default)]
pub struct Nulls(Vec<u32>);

impl Nulls {
    fn truncate(&mut self, rows: usize) {
        while self.0.last().is_some_and(|row| *row as usize >= rows) {
            self.0.pop();
        }
    }

    fn finish(&mut self, rows: usize) -> Option<NullBuffer> {
        if self.0.is_empty() {
            return None;
        }
        let mut valid = vec![true; rows];
        for row in self.0.drain(..) {
            valid[row as usize] = false;
        }
        Some(NullBuffer::new(BooleanBuffer::from(valid)))
    }
}

/// A builder of fixed-width values.
pub struct Fixed<T> {
    pub values: Vec<T>,
    nulls: Nulls,
}

impl<T: Default> Fixed<T> {
    fn new() -> Self {
        Self { values: Vec::new(), nulls: Nulls::default() }
    }

    fn push_null(&mut self) {
        self.nulls.0.push(self.values.len() as u32);
        self.values.push(T::default());
    }

    /// Whether the value last appended is NULL.
    #[cfg(test)]
    pub(crate) fn ends_with_null(&self) -> bool {
        self.nulls.0.last().is_some_and(|row| *row as usize + 1 == self.values.len())
    }

    fn truncate(&mut self, rows: usize) {
        self.values.truncate(rows);
        self.nulls.truncate(rows);
    }

    fn take(&mut self) -> (Vec<T>, Option<NullBuffer>) {
        let nulls = self.nulls.finish(self.values.len());
        let capacity = self.values.len();
        (std::mem::replace(&mut self.values, Vec::with_capacity(capacity)), nulls)
    }
}

/// A builder of string or binary values, which are stored contiguously.
pub struct Bytes {
    pub values: Vec<u8>,
    offsets: Vec<i32>,
    nulls: Nulls,
}

impl Bytes {
    fn new() -> Self {
        Self { values: Vec::new(), offsets: vec![0], nulls: Nulls::default() }
    }

    #[inline]
    pub(crate) fn rows(&self) -> usize {
        self.offsets.len() - 1
    }

    #[inline]
    pub fn push(&mut self, value: &[u8]) {
        self.values.extend_from_slice(value);
        self.close();
    }

    /// Appends the value `bytes[from..to]`.
    #[inline(always)]
    pub(crate) fn push_range(&mut self, bytes: &[u8], from: usize, to: usize) {
        simd::append_range(&mut self.values, bytes, from, to);
        self.close();
    }

    /// Ends a value whose bytes were appended to `values`.
    #[inline]
    pub fn close(&mut self) {
        // The cast is lossless: a batch stays far below 2 GiB, with 8192 rows whose size the reader limits.
        self.offsets.push(self.values.len() as i32);
    }

    #[inline]
    pub fn value(&self, row: usize) -> &[u8] {
        &self.values[self.offsets[row] as usize..self.offsets[row + 1] as usize]
    }

    pub(crate) fn push_null(&mut self) {
        self.nulls.0.push(self.rows() as u32);
        self.close();
    }

    fn truncate(&mut self, rows: usize) {
        self.offsets.truncate(rows + 1);
        self.values.truncate(self.offsets[rows] as usize);
        self.nulls.truncate(rows);
    }

    fn take(&mut self) -> (OffsetBuffer<i32>, Buffer, Option<NullBuffer>) {
        let nulls = self.nulls.finish(self.rows());
        // Reserve a margin: otherwise about half of all batches would just exceed the capacity and
        // reallocate.
        let capacity = (self.offsets.len(), self.values.len() + self.values.len() / 32 + BLOCK_BYTES);
        let mut offsets = std::mem::replace(&mut self.offsets, Vec::with_capacity(capacity.0));
        self.offsets.push(0);
        offsets.shrink_to_fit();
        let values = std::mem::replace(&mut self.values, Vec::with_capacity(capacity.1));
        (OffsetBuffer::new(ScalarBuffer::from(offsets)), Buffer::from_vec(values), nulls)
    }
}

/// The end offsets of each row's items in a list or map column.
pub struct Repeated {
    offsets: Vec<i32>,
    nulls: Nulls,
}

impl Repeated {
    fn new() -> Self {
        Self { offsets: vec![0], nulls: Nulls::default() }
    }

    /// Discards all but the first `rows` rows, and returns the number of items that remain.
    fn truncate(&mut self, rows: usize) -> usize {
        self.offsets.truncate(rows + 1);
        self.nulls.truncate(rows);
        self.offsets[rows] as usize
    }

    fn take(&mut self) -> (OffsetBuffer<i32>, Option<NullBuffer>) {
        let nulls = self.nulls.finish(self.offsets.len() - 1);
        let offsets = std::mem::replace(&mut self.offsets, vec![0]);
        (OffsetBuffer::new(ScalarBuffer::from(offsets)), nulls)
    }
}

/// A column builder for one type.
// An explicit tag is cheaper to match on, which decoders do for each value.
#[repr(u8)]
pub enum Column {
    Boolean(Fixed<bool>),
    TinyInt(Fixed<i8>),
    SmallInt(Fixed<i16>),
    Int(Fixed<i32>),
    BigInt(Fixed<i64>),
    Float(Fixed<f32>),
    Double(Fixed<f64>),
    Decimal { values: Fixed<i128>, precision: u8, scale: u8 },
    Text(Bytes),
    Binary(Bytes),
    Date(Fixed<i32>),
    Time(Fixed<i32>),
    Timestamp { values: Fixed<i64>, per_second: i64, zoned: bool },
    List { rows: Repeated, item: Box<Column>, arrow: ArrowType },
    Map { rows: Repeated, key: Box<Column>, value: Box<Column>, arrow: ArrowType },
    Row { len: usize, nulls: Nulls, names: Vec<String>, fields: Vec<Column>, arrow: ArrowType },
    Null(usize),
}

/// Ticks per second of the unit that holds a timestamp of this precision.
pub(crate) fn ticks_per_second(precision: u8) -> i64 {
    match precision {
        0..=3 => 1_000,
        4..=6 => 1_000_000,
        _ => 1_000_000_000,
    }
}

impl Column {
    /// An empty column of a type.
    pub fn new(data_type: &DataType) -> Self {
        let arrow = data_type.to_arrow();
        match &data_type.kind {
            TypeKind::Char(_) | TypeKind::Varchar(_) | TypeKind::Variant => Self::Text(Bytes::new()),
            TypeKind::Binary(_) | TypeKind::Varbinary(_) | TypeKind::Bitmap => Self::Binary(Bytes::new()),
            TypeKind::Boolean => Self::Boolean(Fixed::new()),
            TypeKind::TinyInt => Self::TinyInt(Fixed::new()),
            TypeKind::SmallInt => Self::SmallInt(Fixed::new()),
            TypeKind::Int | TypeKind::IntervalYearMonth => Self::Int(Fixed::new()),
            TypeKind::BigInt | TypeKind::IntervalDayTime => Self::BigInt(Fixed::new()),
            TypeKind::Float => Self::Float(Fixed::new()),
            TypeKind::Double => Self::Double(Fixed::new()),
            TypeKind::Decimal { precision, scale } => {
                Self::Decimal { values: Fixed::new(), precision: *precision, scale: *scale }
            }
            TypeKind::Date => Self::Date(Fixed::new()),
            TypeKind::Time(_) => Self::Time(Fixed::new()),
            TypeKind::Timestamp(p) | TypeKind::TimestampLtz(p) => Self::Timestamp {
                values: Fixed::new(),
                per_second: ticks_per_second(*p),
                zoned: matches!(data_type.kind, TypeKind::TimestampLtz(_)),
            },
            TypeKind::Array(item) => {
                Self::List { rows: Repeated::new(), item: Box::new(Self::new(item)), arrow }
            }
            TypeKind::Map(key, value) => Self::Map {
                rows: Repeated::new(),
                key: Box::new(Self::new(key)),
                value: Box::new(Self::new(value)),
                arrow,
            },
            TypeKind::Multiset(item) => Self::Map {
                rows: Repeated::new(),
                key: Box::new(Self::new(item)),
                value: Box::new(Self::Int(Fixed::new())),
                arrow,
            },
            TypeKind::Row(fields) => Self::Row {
                len: 0,
                nulls: Nulls::default(),
                names: fields.iter().map(|f| f.name.clone()).collect(),
                fields: fields.iter().map(|f: &Field| Self::new(&f.data_type)).collect(),
                arrow,
            },
            TypeKind::Null => Self::Null(0),
        }
    }

    /// Number of values.
    #[inline]
    #[allow(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        match self {
            Self::Boolean(c) => c.values.len(),
            Self::TinyInt(c) => c.values.len(),
            Self::SmallInt(c) => c.values.len(),
            Self::Int(c) | Self::Date(c) | Self::Time(c) => c.values.len(),
            Self::BigInt(c) | Self::Timestamp { values: c, .. } => c.values.len(),
            Self::Float(c) => c.values.len(),
            Self::Double(c) => c.values.len(),
            Self::Decimal { values: c, .. } => c.values.len(),
            Self::Text(c) | Self::Binary(c) => c.rows(),
            Self::List { rows, .. } | Self::Map { rows, .. } => rows.offsets.len() - 1,
            Self::Row { len, .. } | Self::Null(len) => *len,
        }
    }

    /// Whether the column has a numeric type.
    pub(crate) fn is_number(&self) -> bool {
        use Column as C;
        matches!(
            self,
            C::TinyInt(_)
                | C::SmallInt(_)
                | C::Int(_)
                | C::BigInt(_)
                | C::Float(_)
                | C::Double(_)
                | C::Decimal { .. }
        )
    }

    /// The approximate size of the values in bytes.
    pub fn num_bytes(&self) -> usize {
        match self {
            Self::Text(c) | Self::Binary(c) => c.values.len(),
            Self::List { item, .. } => item.num_bytes(),
            Self::Map { key, value, .. } => key.num_bytes() + value.num_bytes(),
            Self::Row { fields, .. } => fields.iter().map(Self::num_bytes).sum(),
            other => other.len() * 8,
        }
    }

    /// Whether a value from `first_row` on has a string that is not UTF-8.
    pub(crate) fn has_invalid_text(&self, first_row: usize) -> bool {
        match self {
            Self::Text(c) => {
                !c.values[c.offsets[first_row] as usize..].is_ascii()
                    && (first_row..c.rows()).any(|row| std::str::from_utf8(c.value(row)).is_err())
            }
            Self::List { rows, item, .. } => item.has_invalid_text(rows.offsets[first_row] as usize),
            Self::Map { rows, key, value, .. } => {
                let first_entry = rows.offsets[first_row] as usize;
                key.has_invalid_text(first_entry) || value.has_invalid_text(first_entry)
            }
            Self::Row { fields, .. } => fields.iter().any(|field| field.has_invalid_text(first_row)),
            _ => false,
        }
    }

    /// Appends NULL.
    pub fn push_null(&mut self) {
        match self {
            Self::Boolean(c) => c.push_null(),
            Self::TinyInt(c) => c.push_null(),
            Self::SmallInt(c) => c.push_null(),
            Self::Int(c) | Self::Date(c) | Self::Time(c) => c.push_null(),
            Self::BigInt(c) | Self::Timestamp { values: c, .. } => c.push_null(),
            Self::Float(c) => c.push_null(),
            Self::Double(c) => c.push_null(),
            Self::Decimal { values: c, .. } => c.push_null(),
            Self::Text(c) | Self::Binary(c) => c.push_null(),
            Self::List { rows, .. } | Self::Map { rows, .. } => {
                rows.nulls.0.push((rows.offsets.len() - 1) as u32);
                let end = *rows.offsets.last().expect("offsets begin with 0");
                rows.offsets.push(end);
            }
            Self::Row { len, nulls, fields, .. } => {
                nulls.0.push(*len as u32);
                fields.iter_mut().for_each(Self::push_null);
                *len += 1;
            }
            Self::Null(len) => *len += 1,
        }
    }

    /// Ends the current list, map or nested row. Its items are those appended since the previous one.
    pub fn close_row(&mut self) {
        match self {
            Self::List { rows, item, .. } => rows.offsets.push(item.len() as i32),
            Self::Map { rows, key, .. } => rows.offsets.push(key.len() as i32),
            Self::Row { len, .. } => *len += 1,
            _ => {}
        }
    }

    /// Whether the last value duplicates an earlier value at index `first` or later. Always false for types
    /// that cannot be map keys.
    pub fn repeats_since(&self, first: usize) -> bool {
        self.repeated_since(first).is_some()
    }

    /// Finds an earlier value, at index `first` or later, that equals the last value.
    pub fn repeated_since(&self, first: usize) -> Option<usize> {
        fn find_duplicate<T: PartialEq>(values: &[T]) -> Option<usize> {
            let (last, others) = values.split_last()?;
            others.iter().position(|other| other == last)
        }
        let relative_index = match self {
            Self::Boolean(c) => find_duplicate(&c.values[first..]),
            Self::TinyInt(c) => find_duplicate(&c.values[first..]),
            Self::SmallInt(c) => find_duplicate(&c.values[first..]),
            Self::Int(c) | Self::Date(c) | Self::Time(c) => find_duplicate(&c.values[first..]),
            Self::BigInt(c) | Self::Timestamp { values: c, .. } => find_duplicate(&c.values[first..]),
            Self::Decimal { values: c, .. } => find_duplicate(&c.values[first..]),
            Self::Text(c) | Self::Binary(c) => {
                let last = c.rows() - 1;
                (first..last).position(|row| c.value(row) == c.value(last))
            }
            _ => None,
        };
        relative_index.map(|relative_index| first + relative_index)
    }

    /// Discards all but the first `rows` values.
    pub fn truncate(&mut self, rows: usize) {
        match self {
            Self::Boolean(c) => c.truncate(rows),
            Self::TinyInt(c) => c.truncate(rows),
            Self::SmallInt(c) => c.truncate(rows),
            Self::Int(c) | Self::Date(c) | Self::Time(c) => c.truncate(rows),
            Self::BigInt(c) | Self::Timestamp { values: c, .. } => c.truncate(rows),
            Self::Float(c) => c.truncate(rows),
            Self::Double(c) => c.truncate(rows),
            Self::Decimal { values: c, .. } => c.truncate(rows),
            Self::Text(c) | Self::Binary(c) => {
                if c.rows() > rows {
                    c.truncate(rows);
                }
                let end = *c.offsets.last().expect("offsets begin with 0") as usize;
                c.values.truncate(end);
            }
            Self::List { rows: repeated, item, .. } => {
                let rows = rows.min(repeated.offsets.len() - 1);
                item.truncate(repeated.truncate(rows));
            }
            Self::Map { rows: repeated, key, value, .. } => {
                let rows = rows.min(repeated.offsets.len() - 1);
                let items = repeated.truncate(rows);
                key.truncate(items);
                value.truncate(items);
            }
            Self::Row { len, nulls, fields, .. } => {
                *len = rows.min(*len);
                nulls.truncate(*len);
                fields.iter_mut().for_each(|f| f.truncate(*len));
            }
            Self::Null(len) => *len = rows.min(*len),
        }
    }

    /// Appends an integer. Returns false if it is out of range, or the type cannot hold integers.
    #[inline]
    pub fn push_integer(&mut self, value: i64) -> bool {
        match self {
            Self::TinyInt(c) => i8::try_from(value).map(|v| c.values.push(v)).is_ok(),
            Self::SmallInt(c) => i16::try_from(value).map(|v| c.values.push(v)).is_ok(),
            Self::Int(c) => i32::try_from(value).map(|v| c.values.push(v)).is_ok(),
            Self::BigInt(c) => {
                c.values.push(value);
                true
            }
            _ => false,
        }
    }

    /// Parses and appends a number. Returns false if `text` is invalid or out of range.
    pub fn push_number(&mut self, text: &[u8]) -> bool {
        // A finite number that overflows is parsed as an infinity.
        let fits = |value: f64| !value.is_infinite() || text.ends_with(b"Infinity");
        match self {
            Self::Float(c) => {
                number::parse_f32(text).filter(|v| fits((*v).into())).map(|v| c.values.push(v)).is_some()
            }
            Self::Double(c) => {
                number::parse_f64(text).filter(|v| fits(*v)).map(|v| c.values.push(v)).is_some()
            }
            Self::Decimal { values, precision, scale } => {
                let Some(Decimal::Value(value)) = number::parse_decimal(text, *precision, *scale) else {
                    return false;
                };
                values.values.push(value);
                true
            }
            _ => number::parse_i64(text).is_some_and(|value| self.push_integer(value)),
        }
    }

    /// Parses and appends a boolean in one of the usual spellings. Returns false for any other text.
    pub fn push_boolean(&mut self, text: &[u8]) -> bool {
        let is_any = |words: [&str; 6]| words.iter().any(|word| text.eq_ignore_ascii_case(word.as_bytes()));
        let is_true = is_any(["true", "t", "1", "yes", "y", "on"]);
        match self {
            Self::Boolean(c) if is_true || is_any(["false", "f", "0", "no", "n", "off"]) => {
                c.values.push(is_true);
                true
            }
            _ => false,
        }
    }

    /// Parses and appends a date, time or timestamp. Returns false if `text` is invalid.
    pub fn push_time(&mut self, text: &[u8], format: time::TimestampFormat) -> bool {
        match self {
            Self::Date(c) => time::parse_date(text).map(|days| c.values.push(days as i32)).is_some(),
            Self::Time(c) => {
                time::parse_iso_time(text).map(|nanos| c.values.push((nanos / 1_000_000) as i32)).is_some()
            }
            Self::Timestamp { values, per_second, zoned } => time::parse_timestamp(text, format, *zoned)
                .and_then(|(days, nanos)| time::to_epoch(days, nanos, *per_second))
                .map(|value| values.values.push(value))
                .is_some(),
            _ => false,
        }
    }

    /// Parses and appends a date or timestamp in any notation. A date alone means midnight. Returns false if
    /// `text` is invalid, or if it would lose precision and `may_cut` is false.
    pub(crate) fn push_localized_time(&mut self, text: &[u8], order: DateOrder, may_cut: bool) -> bool {
        let Some((days, nanos, is_zoned)) = notation::moment(text, order) else { return false };
        match self {
            Self::Date(c) if nanos.is_none() => {
                c.values.push(days as i32);
                true
            }
            Self::Timestamp { values, per_second, zoned } if *zoned == is_zoned => {
                let nanos = nanos.unwrap_or(0);
                let Some(value) = time::to_epoch(days, nanos, *per_second) else { return false };
                if !may_cut && nanos % (1_000_000_000 / *per_second) != 0 {
                    return false;
                }
                values.values.push(value);
                true
            }
            _ => false,
        }
    }

    /// Takes the buffered values as an array, and leaves the column empty.
    ///
    /// Strings are checked to be UTF-8 here, once for all of them.
    pub fn finish(&mut self) -> Result<ArrayRef, ArrowError> {
        macro_rules! primitive {
            ($column:expr, $array:ty) => {{
                let (values, nulls) = $column.take();
                Arc::new(<$array>::new(ScalarBuffer::from(values), nulls)) as ArrayRef
            }};
        }
        Ok(match self {
            Self::Boolean(c) => {
                let (values, nulls) = c.take();
                Arc::new(BooleanArray::new(BooleanBuffer::from(values), nulls))
            }
            Self::TinyInt(c) => primitive!(c, Int8Array),
            Self::SmallInt(c) => primitive!(c, Int16Array),
            Self::Int(c) => primitive!(c, Int32Array),
            Self::BigInt(c) => primitive!(c, Int64Array),
            Self::Float(c) => primitive!(c, Float32Array),
            Self::Double(c) => primitive!(c, Float64Array),
            Self::Date(c) => primitive!(c, Date32Array),
            Self::Time(c) => primitive!(c, Time32MillisecondArray),
            Self::Decimal { values, precision, scale } => {
                let (values, nulls) = values.take();
                let array = Decimal128Array::new(ScalarBuffer::from(values), nulls);
                Arc::new(array.with_precision_and_scale(*precision, *scale as i8)?)
            }
            Self::Timestamp { values, per_second, zoned } => {
                let (values, nulls) = values.take();
                let values = ScalarBuffer::from(values);
                let zone = zoned.then(|| Arc::<str>::from("UTC"));
                match per_second {
                    1_000 => Arc::new(TimestampMillisecondArray::new(values, nulls).with_timezone_opt(zone)),
                    1_000_000 => {
                        Arc::new(TimestampMicrosecondArray::new(values, nulls).with_timezone_opt(zone))
                    }
                    _ => Arc::new(TimestampNanosecondArray::new(values, nulls).with_timezone_opt(zone)),
                }
            }
            Self::Text(c) => {
                let (offsets, values, nulls) = c.take();
                Arc::new(StringArray::try_new(offsets, values, nulls)?)
            }
            Self::Binary(c) => {
                let (offsets, values, nulls) = c.take();
                Arc::new(BinaryArray::try_new(offsets, values, nulls)?)
            }
            Self::List { rows, item, arrow } => {
                let (offsets, nulls) = rows.take();
                let ArrowType::List(field) = arrow else { return Err(type_mismatch(arrow)) };
                Arc::new(ListArray::try_new(field.clone(), offsets, item.finish()?, nulls)?)
            }
            Self::Map { rows, key, value, arrow } => {
                let (offsets, nulls) = rows.take();
                let ArrowType::Map(entries, sorted) = arrow else { return Err(type_mismatch(arrow)) };
                let ArrowType::Struct(fields) = entries.data_type() else { return Err(type_mismatch(arrow)) };
                let pairs = StructArray::try_new(fields.clone(), vec![key.finish()?, value.finish()?], None)?;
                Arc::new(MapArray::try_new(entries.clone(), offsets, pairs, nulls, *sorted)?)
            }
            Self::Row { len, nulls, fields, arrow, .. } => {
                let ArrowType::Struct(types) = arrow else { return Err(type_mismatch(arrow)) };
                let arrays = fields.iter_mut().map(Self::finish).collect::<Result<Vec<_>, _>>()?;
                let nulls = nulls.finish(*len);
                let rows = std::mem::take(len);
                Arc::new(StructArray::try_new_with_length(types.clone(), arrays, nulls, rows)?)
            }
            Self::Null(len) => Arc::new(NullArray::new(std::mem::take(len))),
        })
    }
}

fn type_mismatch(arrow: &ArrowType) -> ArrowError {
    ArrowError::SchemaError(format!("a nested column was declared as {arrow}"))
}

#[cfg(test)]
mod tests {
    use arrow::array::Array;

    use super::*;

    #[test]
    fn truncate_leaves_no_trace_of_the_discarded_values() {
        let row = TypeKind::Row(vec![Field::new("a", TypeKind::Int.into())]);
        let mut column = Column::new(&TypeKind::Array(Box::new(row.into())).into());
        column.push_null();
        let Column::List { item, .. } = &mut column else { unreachable!("an ARRAY is a list") };
        let Column::Row { fields, .. } = item.as_mut() else { unreachable!("a ROW is a row") };
        fields[0].push_integer(1);
        item.close_row();
        item.push_null();
        column.close_row();
        column.truncate(1);
        column.close_row();
        let array = column.finish().unwrap();
        assert_eq!((array.len(), array.null_count()), (2, 1));
        assert_eq!(column.len(), 0);
    }
}
