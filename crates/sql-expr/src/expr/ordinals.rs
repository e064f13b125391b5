//! Maps values to the integers (*ordinals*) by which the indexes of joins compare them.
//!
//! Invariant: a larger value never has a smaller ordinal. Hashes are never stored, so they may change.

use std::hash::BuildHasher;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Decimal128Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float32Type, Float64Type};
use arrow::row::{RowConverter, SortField};
use foldhash::quality::FixedState;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::eval::Args;
use super::functions::signature::{Function, internal};
use super::infer::typed_call;
use super::{EvalError, ScalarExpr};
use crate::integer_columns::widen;

/// An integer that is ordered like the number or time that it stands for.
pub type Ordinal = i128;

const ORDINAL: &str = "$ORDINAL";
const ORDINAL_KIND: TypeKind = TypeKind::Decimal { precision: 38, scale: 0 };

const HASH_BITS: u32 = 44;
const VALUE_BITS: u32 = 80;
const MAX_VALUE: Ordinal = (1 << (VALUE_BITS - 1)) - 1;

/// Exceeds the magnitude of every result of [`ordinal`].
pub const INFINITY: Ordinal = 1 << (HASH_BITS + VALUE_BITS);

pub(crate) const TABLE: &[Function] = &[internal(
    ORDINAL,
    "an integer that orders rows by the hash of their keys, and then by a value",
    evaluate,
)
.total()];

/// An expression that orders rows by the hash of their `keys`, and then by `value`, a number or a time. It is
/// `if_null` if any of them is NULL.
pub fn ordinal(keys: &[ScalarExpr], value: ScalarExpr, if_null: Ordinal) -> ScalarExpr {
    let mut args = vec![literal_ordinal(if_null), value];
    args.extend_from_slice(keys);
    typed_call(ORDINAL, args, DataType::from(ORDINAL_KIND).not_null())
}

/// A constant of the type of [`ordinal`].
pub fn literal_ordinal(ordinal: Ordinal) -> ScalarExpr {
    ScalarExpr::Literal { value: to_array(vec![ordinal]), data_type: DataType::from(ORDINAL_KIND).not_null() }
}

/// Whether different values of this type have different results in [`ordinal`].
pub fn has_distinct_ordinals(data_type: &DataType) -> bool {
    !matches!(data_type.kind, TypeKind::Decimal { precision: 24.., .. })
}

/// Whether values of this type can be keys in [`ordinal`].
pub fn is_hashable(data_type: &DataType) -> bool {
    RowConverter::supports_fields(&[SortField::new(data_type.to_arrow())])
}

fn to_array(ordinals: Vec<Ordinal>) -> ArrayRef {
    Arc::new(Decimal128Array::from(ordinals).with_data_type(DataType::from(ORDINAL_KIND).to_arrow()))
}

fn evaluate(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    crate::work::count(args.rows);
    let if_null = args.prim::<Decimal128Type>(0).array.value(0);
    let columns = args.values[1..].iter().map(|value| value.clone().into_array(args.rows));
    let columns = columns.collect::<Result<Vec<_>, _>>()?;

    let mut ordinals = column_ordinals(&columns[0])
        .ok_or_else(|| EvalError::new(format!("an index cannot order values of type {}", args.types[1])))?;
    ordinals.iter_mut().for_each(|ordinal| *ordinal = (*ordinal).clamp(-MAX_VALUE, MAX_VALUE));

    let keys = &columns[1..];
    if !keys.is_empty() {
        let fields = keys.iter().map(|key| SortField::new(key.data_type().clone())).collect();
        let rows = RowConverter::new(fields)?.convert_columns(keys)?;
        let hasher = FixedState::default();
        for (ordinal, row) in ordinals.iter_mut().zip(&rows) {
            *ordinal += Ordinal::from(hasher.hash_one(row.data()) >> (u64::BITS - HASH_BITS)) << VALUE_BITS;
        }
    }

    for is_valid in columns.iter().filter_map(Array::logical_nulls).map(NullBuffer::into_inner) {
        (!&is_valid).set_indices().for_each(|row| ordinals[row] = if_null);
    }
    Ok(to_array(ordinals))
}

/// The ordinal of each number or time, which is arbitrary for NULL. Returns `None` for other types.
pub fn column_ordinals(column: &ArrayRef) -> Option<Vec<Ordinal>> {
    if let Some(values) = widen(column) {
        return Some(values.iter().map(|value| Ordinal::from(*value)).collect());
    }

    Some(match column.data_type() {
        ArrowType::Decimal128(..) => column.as_primitive::<Decimal128Type>().values().to_vec(),
        ArrowType::Float32 => column
            .as_primitive::<Float32Type>()
            .values()
            .iter()
            .map(|value| float_ordinal(f64::from(*value)))
            .collect(),
        ArrowType::Float64 => {
            column.as_primitive::<Float64Type>().values().iter().copied().map(float_ordinal).collect()
        }
        _ => return None,
    })
}

/// The ordinal of a float. Both zeros are equal. NaN is the largest value, in case a comparison accepts it.
fn float_ordinal(value: f64) -> Ordinal {
    let magnitude = Ordinal::from(value.abs().to_bits());
    if value.is_nan() {
        Ordinal::from(u64::MAX)
    } else if value < 0.0 {
        -magnitude
    } else {
        magnitude
    }
}
