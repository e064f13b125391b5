//! Functions on BITMAP: sets of unsigned 32-bit integers in the portable Roaring format. A negative INT is
//! reinterpreted as the unsigned integer with the same bits.

use std::ops::{BitAnd, BitOr, BitXor, Sub};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BinaryArray, Int32Builder, Int64Array, ListBuilder};
use arrow::datatypes::Int32Type;
use roaring::RoaringBitmap;
use streamkeeper_types::bitmap::bitmap_text;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::signature::ResultNullability::OfArguments;
use super::signature::{Function, TypedCall, bytes, function, inferred, nullable, string};
use super::string::string_column;
use crate::expr::eval::Args;
use crate::expr::infer::{FunctionError, coerce};
use crate::expr::{EvalError, ScalarExpr, budget};

const fn binary_operation(name: &'static str, about: &'static str, kernel: super::Kernel) -> Function {
    function(name, about, "PP", |_| TypeKind::Bitmap, OfArguments, kernel)
}

pub const TABLE: &[Function] = &[
    binary_operation("BITMAP_AND", "the numbers in both bitmaps", |a| combine(a, BitAnd::bitand)),
    binary_operation("BITMAP_ANDNOT", "the first bitmap's numbers that are not in the second", |a| {
        combine(a, Sub::sub)
    }),
    inferred("BITMAP_BUILD", "a bitmap of the array's integers, ignoring NULLs", "R", infer_build, build),
    function(
        "BITMAP_CARDINALITY",
        "the number of integers in the bitmap",
        "P",
        |_| TypeKind::BigInt,
        OfArguments,
        cardinality,
    ),
    function(
        "BITMAP_FROM_BYTES",
        "the bitmap deserialized from the portable Roaring format",
        "X",
        |_| TypeKind::Bitmap,
        OfArguments,
        from_bytes,
    ),
    binary_operation("BITMAP_OR", "the numbers in either bitmap", |a| combine(a, BitOr::bitor)),
    function(
        "BITMAP_TO_ARRAY",
        "the bitmap's integers as a sorted array",
        "P",
        |_| TypeKind::Array(Box::new(DataType::from(TypeKind::Int))),
        OfArguments,
        to_array,
    ),
    function(
        "BITMAP_TO_BYTES",
        "the bitmap serialized in the portable Roaring format",
        "P",
        bytes,
        OfArguments,
        |a| a.values[0].clone().into_array(a.rows),
    ),
    function("BITMAP_TO_STRING", "the bitmap as a string, such as {1,2}", "P", string, OfArguments, |a| {
        require_expansion(a.values[0].array(), TEXT_BYTES)?;
        let bitmap = a.bin(0);
        string_column(a, |i, out| {
            out.push_str(&bitmap_text(bitmap.get(i)?));
            Some(())
        })
    }),
    binary_operation("BITMAP_XOR", "the numbers in exactly one of the two bitmaps", |a| {
        combine(a, BitXor::bitxor)
    }),
];

/// The memory needed per element while a bitmap is formatted as text.
pub(crate) const TEXT_BYTES: usize = 16;

/// Requests `bytes` of memory per element of the bitmaps, because a few bytes can encode billions of
/// elements.
pub(crate) fn require_expansion(bitmaps: &ArrayRef, bytes: usize) -> Result<(), EvalError> {
    let bitmaps = bitmaps.as_binary::<i32>().iter().flatten();
    let numbers = bitmaps.map(|bitmap| Ok(read(bitmap)?.len())).sum::<Result<u64, EvalError>>()?;
    budget::require(usize::try_from(numbers).unwrap_or(usize::MAX).saturating_mul(bytes))
}

/// Deserializes a bitmap.
pub fn read(bytes: &[u8]) -> Result<RoaringBitmap, EvalError> {
    RoaringBitmap::deserialize_from(bytes)
        .map_err(|e| EvalError::new(format!("invalid serialized bitmap: {e}")))
}

/// Serializes a bitmap.
pub fn write(bitmap: &RoaringBitmap) -> Result<Vec<u8>, EvalError> {
    let mut bytes = Vec::with_capacity(bitmap.serialized_size());
    bitmap.serialize_into(&mut bytes).map_err(|e| EvalError::new(e.to_string()))?;
    Ok(bytes)
}

fn infer_build(mut args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let nullable = nullable(&args);
    let ints = TypeKind::Array(Box::new(TypeKind::Int.into()));
    args[0] = coerce(args[0].clone(), &ints)?;
    Ok(Some((args, DataType { kind: TypeKind::Bitmap, nullable })))
}

/// Builds a bitmap column by calling `eval_row` for each row.
fn bitmap_column(
    args: &Args<'_>,
    eval_row: impl Fn(usize) -> Result<Option<RoaringBitmap>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let bitmaps = (0..args.rows).map(|row| eval_row(row)?.map(|bitmap| write(&bitmap)).transpose());
    let bitmaps = bitmaps.collect::<Result<Vec<_>, _>>()?;
    Ok(Arc::new(bitmaps.iter().map(Option::as_deref).collect::<BinaryArray>()))
}

fn build(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = args.any(0);
    bitmap_column(args, |row| {
        let Some(row) = lists.index(row) else { return Ok(None) };
        let numbers = lists.array.as_list::<i32>().value(row);
        Ok(Some(numbers.as_primitive::<Int32Type>().iter().flatten().map(i32::cast_unsigned).collect()))
    })
}

fn from_bytes(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let bytes = args.bin(0);
    bitmap_column(args, |row| bytes.get(row).map(read).transpose())
}

fn combine(
    args: &Args<'_>,
    operator: impl Fn(RoaringBitmap, RoaringBitmap) -> RoaringBitmap,
) -> Result<ArrayRef, EvalError> {
    let left = args.bin(0);
    let right = args.bin(1);
    bitmap_column(args, |row| match (left.get(row), right.get(row)) {
        (Some(left), Some(right)) => Ok(Some(operator(read(left)?, read(right)?))),
        _ => Ok(None),
    })
}

fn cardinality(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let bitmap = args.bin(0);
    let count = |row| bitmap.get(row).map(|bytes| Ok(read(bytes)?.len() as i64)).transpose();
    Ok(Arc::new((0..args.rows).map(count).collect::<Result<Int64Array, EvalError>>()?))
}

fn to_array(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    require_expansion(args.values[0].array(), size_of::<i32>())?;
    let bitmap = args.bin(0);
    let mut lists = ListBuilder::new(Int32Builder::new());
    for row in 0..args.rows {
        if let Some(bytes) = bitmap.get(row) {
            lists.values().extend(read(bytes)?.iter().map(|number| Some(number.cast_signed())));
        }
        lists.append(bitmap.get(row).is_some());
    }
    Ok(Arc::new(lists.finish()))
}
