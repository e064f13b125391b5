//! Derives the result types of aggregate functions from their argument types, as Flink does. `None` means
//! that the argument type is not supported.

use streamkeeper_types::schema::{DataType, TypeKind};

pub(super) fn counted(_: &DataType) -> Option<DataType> {
    Some(DataType::from(TypeKind::BigInt).not_null())
}

pub(super) fn summed(arg: &DataType) -> Option<DataType> {
    number(arg, |scale| scale)
}

pub(super) fn summed_or_zero(arg: &DataType) -> Option<DataType> {
    summed(arg).map(DataType::not_null)
}

pub(super) fn averaged(arg: &DataType) -> Option<DataType> {
    number(arg, |scale| scale.max(6))
}

/// Of the forms that divide by n - 1: NULL of one value.
pub(super) fn sampled(arg: &DataType) -> Option<DataType> {
    averaged(arg).map(|data_type| data_type.with_nullable(true))
}

pub(super) fn any(arg: &DataType) -> Option<DataType> {
    Some(arg.clone())
}

/// Of another row, which may not be there.
pub(super) fn optional(arg: &DataType) -> Option<DataType> {
    Some(arg.clone().with_nullable(true))
}

pub(super) fn shares(arg: &DataType) -> Option<DataType> {
    matches!(arg.kind, TypeKind::Int | TypeKind::BigInt).then(|| DataType::from(TypeKind::Int).not_null())
}

pub(super) fn part(_: &DataType) -> Option<DataType> {
    Some(DataType::from(TypeKind::Double).not_null())
}

pub(super) fn ordered_type(arg: &DataType) -> Option<DataType> {
    let refused = matches!(
        arg.kind,
        TypeKind::Array(_)
            | TypeKind::Map(..)
            | TypeKind::Multiset(_)
            | TypeKind::Row(_)
            | TypeKind::Binary(_)
            | TypeKind::Varbinary(_)
            | TypeKind::Null
    );
    (!refused).then(|| arg.clone())
}

pub(super) fn concatenated(arg: &DataType) -> Option<DataType> {
    let text = matches!(arg.kind, TypeKind::Char(_) | TypeKind::Varchar(_));
    text.then(|| DataType::string().with_nullable(arg.nullable))
}

pub(super) fn gathered(arg: &DataType) -> Option<DataType> {
    Some(DataType::from(TypeKind::Multiset(Box::new(arg.clone()))).not_null())
}

pub(super) fn listed(arg: &DataType) -> Option<DataType> {
    Some(TypeKind::Array(Box::new(arg.clone())).into())
}

pub(super) fn ranked(arg: &DataType) -> Option<DataType> {
    number(arg, |scale| scale).map(|_| TypeKind::Double.into())
}

pub(super) fn of_numbers(arg: &DataType) -> Option<DataType> {
    matches!(arg.kind, TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int)
        .then(|| TypeKind::BigInt.into())
}

pub(super) fn of_bitmaps(arg: &DataType) -> Option<DataType> {
    (arg.kind == TypeKind::Bitmap).then(|| TypeKind::BigInt.into())
}

/// The argument's type, but as many digits as there are for a decimal.
fn number(arg: &DataType, scale_of: fn(u8) -> u8) -> Option<DataType> {
    let kind = match &arg.kind {
        TypeKind::Decimal { scale, .. } => TypeKind::Decimal { precision: 38, scale: scale_of(*scale) },
        kind @ (TypeKind::TinyInt
        | TypeKind::SmallInt
        | TypeKind::Int
        | TypeKind::BigInt
        | TypeKind::Float
        | TypeKind::Double) => kind.clone(),
        _ => return None,
    };
    Some(DataType { kind, nullable: arg.nullable })
}
