//! Encodes index keys, and the key ranges that hold a set of values.
//!
//! Arrow's row format does not serve here: the bounds of a [`Domain`] need not be values of the column's type.
//!
//! Invariants: keys compare as `ORDER BY` compares their values. No encoded value is a prefix of another, and the
//! byte after one is never [`AFTER_PREFIX`].

use std::ops::Range;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType as ArrowType, Float32Type, Float64Type};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::ordinals::column_ordinals;
use streamkeeper_sql_expr::integer_columns::is_integer_like;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::predicate::{Domain, Value};
use streamkeeper_types::schema::DataType;

/// The first byte of a value. Those of the values other than NULL lie between these two.
const NULL_FIRST: u8 = 0;
const NULL_LAST: u8 = 0xfe;

/// The first byte of a string, and of zero. A longer integer has a tag that is further from it.
const MIDDLE_TAG: u8 = 0x80;

/// Appended to a prefix, it forms a key that follows all keys with that prefix.
const AFTER_PREFIX: u8 = 0xff;

/// Precedes the row's own key, which makes the entries with equal values distinct.
pub(super) const END_OF_VALUES: u8 = 1;

pub(super) type ByteRange = Range<Vec<u8>>;

/// Whether an index can have a column of this type.
pub fn is_indexable(data_type: &DataType) -> bool {
    let stored = data_type.to_arrow();
    is_integer_like(&stored)
        || matches!(
            stored,
            ArrowType::Decimal128(..)
                | ArrowType::Float32
                | ArrowType::Float64
                | ArrowType::Utf8
                | ArrowType::Binary
        )
}

enum Values {
    Integers(Vec<i128>),
    Bytes(BinaryArray),
}

impl Values {
    fn new(column: &ArrayRef) -> Option<Self> {
        Some(match column.data_type() {
            ArrowType::Utf8 => Self::Bytes(column.as_string::<i32>().clone().into()),
            ArrowType::Binary => Self::Bytes(column.as_binary::<i32>().clone()),
            ArrowType::Float32 => {
                let values = column.as_primitive::<Float32Type>().values().iter();
                Self::Integers(values.map(|value| float_position(f64::from(*value))).collect())
            }
            ArrowType::Float64 => {
                let values = column.as_primitive::<Float64Type>().values().iter();
                Self::Integers(values.copied().map(float_position).collect())
            }
            _ => Self::Integers(column_ordinals(column)?),
        })
    }
}

/// The position of a number in the total order of IEEE 754, which `ORDER BY` uses.
fn float_position(value: f64) -> i128 {
    let magnitude = i128::from(value.abs().to_bits());
    if value.is_sign_negative() { -magnitude - 1 } else { magnitude }
}

/// Encodes the index keys of a batch.
pub(super) struct IndexKeys(Vec<(SortKey, Option<NullBuffer>, Values)>);

impl IndexKeys {
    /// `columns` has one array for each key of `order`.
    pub(super) fn new(order: &[SortKey], columns: &[ArrayRef]) -> OperatorResult<Self> {
        let prepare = |(key, column): (&SortKey, &ArrayRef)| {
            let values = Values::new(column).ok_or_else(|| {
                OperatorError::fatal(format!("an index cannot order values of type {}", column.data_type()))
            })?;
            Ok((*key, column.logical_nulls(), values))
        };
        order.iter().zip(columns).map(prepare).collect::<OperatorResult<_>>().map(Self)
    }

    /// Appends the key of a row to `out`.
    pub(super) fn write(&self, row: usize, out: &mut Vec<u8>) {
        for (key, nulls, values) in &self.0 {
            match values {
                _ if nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) => out.push(null_tag(key)),
                Values::Integers(values) => write_integer(values[row], key, out),
                Values::Bytes(values) => write_bytes(values.value(row), key, out),
            }
        }
    }
}

fn null_tag(key: &SortKey) -> u8 {
    if key.nulls_first { NULL_FIRST } else { NULL_LAST }
}

fn write_integer(value: i128, key: &SortKey, out: &mut Vec<u8>) {
    let value = if key.descending { !value } else { value };
    let magnitude = if value < 0 { !value } else { value };
    let length = (i128::BITS - magnitude.leading_zeros()).div_ceil(8) as u8;
    out.push(if value < 0 { MIDDLE_TAG - 1 - length } else { MIDDLE_TAG + length });
    out.extend_from_slice(&value.to_be_bytes()[size_of::<i128>() - usize::from(length)..]);
}

/// Two zeros end the string, so a zero within it is escaped.
fn write_bytes(value: &[u8], key: &SortKey, out: &mut Vec<u8>) {
    out.push(MIDDLE_TAG);
    let start = out.len();
    for part in value.split_inclusive(|byte| *byte == 0) {
        out.extend_from_slice(part);
        if part.last() == Some(&0) {
            out.push(u8::MAX);
        }
    }
    out.extend_from_slice(&[0, 0]);
    if key.descending {
        out[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}

fn encode(value: &Value, key: &SortKey) -> Vec<u8> {
    let mut bytes = Vec::new();
    match value {
        Value::Integer(value) => write_integer(*value, key, &mut bytes),
        Value::Bytes(value) => write_bytes(value, key, &mut bytes),
    }
    bytes
}

/// The keys that start with some encoded values.
pub(super) fn prefix_range(prefix: Vec<u8>) -> ByteRange {
    let end = [&prefix[..], &[AFTER_PREFIX]].concat();
    prefix..end
}

/// The encoded members of a domain, if it is a list of single values. Those of a floating-point column never are,
/// because equal numbers can have different keys.
pub(super) fn listed_values(domain: &Domain, key: &SortKey, data_type: &DataType) -> Option<Vec<Vec<u8>>> {
    if data_type.to_arrow().is_floating() {
        return None;
    }
    let single_value = |(start, end): (Option<&Value>, Option<&Value>)| {
        let start = start?;
        (start.successor() == *end?).then(|| encode(start, key))
    };
    let null = domain.has_null().then(|| Some(vec![null_tag(key)]));
    domain.ranges().map(single_value).chain(null).collect()
}

/// Ranges that include the keys of all members of a domain. They may overlap.
pub(super) fn domain_ranges(domain: &Domain, key: &SortKey, data_type: &DataType) -> Vec<ByteRange> {
    let is_float = data_type.to_arrow().is_floating();
    // In a domain, both zeros have the rank 0, and each NaN is the largest value.
    let to_position = |bound: &Value| match bound {
        Value::Integer(rank @ ..=0) if is_float => Value::Integer(rank - 1),
        other => other.clone(),
    };

    let mut ranges = Vec::new();
    for (start, end) in domain.ranges() {
        ranges.push(value_range(start.map(to_position), end.map(to_position), key));
        if is_float && end.is_none() {
            ranges.push(value_range(None, Some(Value::Integer(float_position(f64::NEG_INFINITY))), key));
        }
    }
    ranges.extend(domain.has_null().then(|| prefix_range(vec![null_tag(key)])));
    ranges
}

/// The keys of the values from `start` up to, but excluding, `end`.
fn value_range(start: Option<Value>, end: Option<Value>, key: &SortKey) -> ByteRange {
    let (lower, upper) = if key.descending { (end, start) } else { (start, end) };
    let bound = |value: Value| {
        let equal_keys = prefix_range(encode(&value, key));
        if key.descending { equal_keys.end } else { equal_keys.start }
    };
    lower.map_or(vec![NULL_FIRST + 1], bound)..upper.map_or(vec![NULL_LAST], bound)
}

/// Sorts ranges, and merges those that overlap.
pub(super) fn disjoint(mut ranges: Vec<ByteRange>) -> Vec<ByteRange> {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup_by(|next, previous| {
        let overlaps = next.start <= previous.end;
        if overlaps && next.end > previous.end {
            std::mem::swap(&mut next.end, &mut previous.end);
        }
        overlaps
    });
    ranges
}
