//! Iceberg literals: single values used as partition values and column bounds.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float32Array,
    Float64Array, Int64Array, StringArray, Time32MillisecondArray, TimestampMicrosecondArray,
    TimestampNanosecondArray,
};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Date32Type, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type,
    Int32Type, Int64Type, Time32MillisecondType, Time64MicrosecondType, TimeUnit, TimestampMicrosecondType,
    TimestampMillisecondType, TimestampNanosecondType,
};
use serde::{Deserialize, Serialize};

use super::schema::Type;

/// A value of a primitive type. Type promotion (int to long, float to double) does not change it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Literal<'a> {
    /// NULL.
    Null,
    /// A boolean.
    Boolean(bool),
    /// An integer, date or time.
    Long(i64),
    /// A floating-point number, as the bits of a double.
    Double(u64),
    /// The unscaled value of a decimal.
    Decimal(i128),
    /// Bytes or a string.
    Bytes(Cow<'a, [u8]>),
}

/// A partition tuple: one value per field of the partition spec.
pub type Partition = Vec<Literal<'static>>;

impl Literal<'_> {
    pub(crate) fn double(value: f64) -> Self {
        Self::Double(if value.is_nan() { f64::NAN } else { value }.to_bits())
    }

    pub(crate) fn is_nan(&self) -> bool {
        matches!(self, Self::Double(bits) if f64::from_bits(*bits).is_nan())
    }

    /// Compares by value. The derived `Ord` compares doubles by their bits instead.
    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Double(one), Self::Double(other)) => {
                f64::from_bits(*one).total_cmp(&f64::from_bits(*other))
            }
            _ => self.cmp(other),
        }
    }

    /// A copy that borrows nothing.
    pub fn owned(&self) -> Literal<'static> {
        match self {
            Self::Null => Literal::Null,
            Self::Boolean(value) => Literal::Boolean(*value),
            Self::Long(value) => Literal::Long(*value),
            Self::Double(bits) => Literal::Double(*bits),
            Self::Decimal(value) => Literal::Decimal(*value),
            Self::Bytes(bytes) => Literal::Bytes(bytes.to_vec().into()),
        }
    }

    /// Serializes the value as a column bound.
    pub fn to_bound(&self, data_type: &Type) -> Vec<u8> {
        match (self, data_type) {
            (Self::Null, _) => Vec::new(),
            (Self::Boolean(value), _) => vec![u8::from(*value)],
            (Self::Long(value), Type::Int | Type::Date) => (*value as i32).to_le_bytes().to_vec(),
            (Self::Long(value), _) => value.to_le_bytes().to_vec(),
            (Self::Double(bits), Type::Float) => (f64::from_bits(*bits) as f32).to_le_bytes().to_vec(),
            (Self::Double(bits), _) => bits.to_le_bytes().to_vec(),
            (Self::Decimal(value), _) => minimal_twos_complement(&value.to_be_bytes()).to_vec(),
            (Self::Bytes(bytes), _) => bytes.to_vec(),
        }
    }

    /// Converts to a one-element array, which can be cast to the column's SQL type.
    pub fn to_array(&self, data_type: &Type) -> Option<ArrayRef> {
        Some(match (self, data_type) {
            (Self::Boolean(value), _) => Arc::new(BooleanArray::from(vec![*value])),
            (Self::Long(days), Type::Date) => Arc::new(Date32Array::from(vec![i32::try_from(*days).ok()?])),
            (Self::Long(time), Type::Time) => {
                Arc::new(Time32MillisecondArray::from(vec![i32::try_from(time / 1_000).ok()?]))
            }
            (Self::Long(time), Type::Timestamp | Type::Timestamptz) => {
                Arc::new(TimestampMicrosecondArray::from(vec![*time]))
            }
            (Self::Long(time), _) if data_type.has_nanoseconds() => {
                Arc::new(TimestampNanosecondArray::from(vec![*time]))
            }
            (Self::Long(value), _) => Arc::new(Int64Array::from(vec![*value])),
            (Self::Double(bits), Type::Float) => {
                Arc::new(Float32Array::from(vec![f64::from_bits(*bits) as f32]))
            }
            (Self::Double(bits), _) => Arc::new(Float64Array::from(vec![f64::from_bits(*bits)])),
            (Self::Decimal(value), Type::Decimal(precision, scale)) => Arc::new(
                Decimal128Array::from(vec![*value])
                    .with_precision_and_scale(*precision, *scale as i8)
                    .ok()?,
            ),
            (Self::Bytes(text), Type::String) => {
                Arc::new(StringArray::from(vec![std::str::from_utf8(text).ok()?]))
            }
            (Self::Bytes(bytes), _) => Arc::new(BinaryArray::from(vec![bytes.as_ref()])),
            (Self::Null | Self::Decimal(_), _) => return None,
        })
    }
}

/// Deserializes a column bound. Returns `None` if it is unusable.
pub fn of_bound<'a>(bytes: &'a [u8], data_type: &Type) -> Option<Literal<'a>> {
    match data_type {
        Type::Boolean => Some(Literal::Boolean(*bytes.first()? != 0)),
        // A shorter bound is that of a date column, which format version 3 can promote to a timestamp.
        _ if matches!(data_type, Type::Timestamp | Type::Timestamptz) || data_type.has_nanoseconds() => {
            bytes.try_into().ok().map(i64::from_le_bytes).map(Literal::Long)
        }
        Type::Int | Type::Long | Type::Date | Type::Time => {
            let from_four_bytes = || Some(i32::from_le_bytes(bytes.try_into().ok()?).into());
            bytes.try_into().ok().map(i64::from_le_bytes).or_else(from_four_bytes).map(Literal::Long)
        }
        Type::Decimal(..) => unscaled_decimal(bytes).map(Literal::Decimal),
        Type::String | Type::Binary | Type::Fixed(_) => Some(Literal::Bytes(bytes.into())),
        // Ignore UUID bounds, whose order differs by writer, and float bounds, which do not cover NaN.
        _ => None,
    }
}

/// Strips the leading bytes that only repeat the sign of a big-endian two's complement number.
pub(crate) fn minimal_twos_complement(mut bytes: &[u8]) -> &[u8] {
    while let [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] = bytes {
        bytes = &bytes[1..];
    }
    bytes
}

/// Decodes a big-endian two's complement integer.
pub(crate) fn unscaled_decimal(bytes: &[u8]) -> Option<i128> {
    let bytes = minimal_twos_complement(bytes);
    let mut sign_extended = [if *bytes.first()? < 0x80 { 0 } else { 0xff }; 16];
    sign_extended[16usize.checked_sub(bytes.len())?..].copy_from_slice(bytes);
    Some(i128::from_be_bytes(sign_extended))
}

/// Converts an array to literals, with times in microseconds unless the array has nanoseconds.
/// Returns `None` for a non-primitive type.
pub fn literals(array: &dyn Array) -> Option<Vec<Literal<'_>>> {
    fn collect_literals<'a, T>(
        values: impl Iterator<Item = Option<T>>,
        to_literal: impl Fn(T) -> Literal<'a>,
    ) -> Vec<Literal<'a>> {
        values.map(|value| value.map_or(Literal::Null, &to_literal)).collect()
    }
    fn long_literals<T: ArrowPrimitiveType<Native: Into<i64>>>(
        array: &dyn Array,
        factor: i64,
    ) -> Vec<Literal<'_>> {
        collect_literals(array.as_primitive::<T>().iter(), |value| {
            Literal::Long(value.into().saturating_mul(factor))
        })
    }
    Some(match array.data_type() {
        DataType::Boolean => collect_literals(array.as_boolean().iter(), Literal::Boolean),
        DataType::Int8 => long_literals::<Int8Type>(array, 1),
        DataType::Int16 => long_literals::<Int16Type>(array, 1),
        DataType::Int32 => long_literals::<Int32Type>(array, 1),
        DataType::Int64 => long_literals::<Int64Type>(array, 1),
        DataType::Date32 => long_literals::<Date32Type>(array, 1),
        DataType::Time32(TimeUnit::Millisecond) => long_literals::<Time32MillisecondType>(array, 1_000),
        DataType::Time64(TimeUnit::Microsecond) => long_literals::<Time64MicrosecondType>(array, 1),
        DataType::Timestamp(TimeUnit::Millisecond, _) => {
            long_literals::<TimestampMillisecondType>(array, 1_000)
        }
        DataType::Timestamp(TimeUnit::Microsecond, _) => long_literals::<TimestampMicrosecondType>(array, 1),
        DataType::Timestamp(TimeUnit::Nanosecond, _) => long_literals::<TimestampNanosecondType>(array, 1),
        DataType::Float32 => collect_literals(array.as_primitive::<Float32Type>().iter(), |value| {
            Literal::double(value.into())
        }),
        DataType::Float64 => collect_literals(array.as_primitive::<Float64Type>().iter(), Literal::double),
        DataType::Decimal128(..) => {
            collect_literals(array.as_primitive::<Decimal128Type>().iter(), Literal::Decimal)
        }
        DataType::Utf8 => {
            collect_literals(array.as_string::<i32>().iter(), |text| Literal::Bytes(text.as_bytes().into()))
        }
        DataType::Binary => {
            collect_literals(array.as_binary::<i32>().iter(), |bytes| Literal::Bytes(bytes.into()))
        }
        DataType::FixedSizeBinary(_) => {
            collect_literals(array.as_fixed_size_binary().iter(), |bytes| Literal::Bytes(bytes.into()))
        }
        _ => return None,
    })
}
