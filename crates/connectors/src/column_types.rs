//! The column types that connectors without nested or interval types accept.

use streamkeeper_types::schema::TypeKind;

/// Whether a column of a database can hold this type.
pub(crate) fn is_supported(kind: &TypeKind) -> bool {
    !matches!(
        kind,
        TypeKind::Array(_)
            | TypeKind::Map(..)
            | TypeKind::Multiset(_)
            | TypeKind::Row(_)
            | TypeKind::Variant
            | TypeKind::Bitmap
            | TypeKind::IntervalDayTime
            | TypeKind::IntervalYearMonth
            | TypeKind::Null
    )
}
