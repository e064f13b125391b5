//! The columns that a job of an older plan version reads in other notations than CDC.

use streamkeeper_types::schema::{Field, TypeKind};

use super::stored::StoredTable;
use crate::db::mysql::values::Kind;
use crate::db::values::{Conversions, StoredType, split_type_parameters};

/// Whether a MySQL column is read as the server prints it.
pub(super) fn reads_mysql_text(
    conversions: Conversions,
    table: &StoredTable,
    field: &Field,
    kind: &Kind,
) -> bool {
    match conversions {
        Conversions::Current => false,
        Conversions::Version4 => has_other_mysql_notation(table, field),
        Conversions::Version3 => !matches!(kind, Kind::Bits(_)),
    }
}

fn has_other_mysql_notation(table: &StoredTable, field: &Field) -> bool {
    let Some(column) = table.column(&field.name) else { return false };
    let is_string = matches!(field.data_type.kind, TypeKind::Char(_) | TypeKind::Varchar(_));
    let is_bytes = matches!(field.data_type.kind, TypeKind::Binary(_) | TypeKind::Varbinary(_));

    match column.stored_type {
        StoredType::Float(None) => false,
        StoredType::Float(_) => field.data_type.kind != TypeKind::Float,
        StoredType::Double(_) => is_string,
        _ if is_bytes => column.collation.as_deref().is_some_and(|name| !name.starts_with("utf8")),
        _ => is_string && column.data_type.ends_with("zerofill"),
    }
}

/// The type to which the PostgreSQL server casts a column before it is read, if any.
pub(super) fn postgres_cast(conversions: Conversions, table: &StoredTable, field: &Field) -> Option<String> {
    let cast = postgres_type(&field.data_type.kind)?;
    match conversions {
        Conversions::Current => None,
        Conversions::Version4 => {
            let (type_name, _) = split_type_parameters::<u32>(&table.column(&field.name)?.data_type);
            let element_name = match cast.as_str() {
                "text" => type_name.as_str(),
                "text[]" => type_name.trim_end_matches("[]"),
                _ => return None,
            };
            matches!(element_name, "boolean" | "inet" | "xml").then_some(cast)
        }
        Conversions::Version3 => Some(cast),
    }
}

fn postgres_type(kind: &TypeKind) -> Option<String> {
    let name = match kind {
        TypeKind::Char(_) | TypeKind::Varchar(_) => "text",
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => "bytea",
        TypeKind::Date => "date",
        TypeKind::Time(_) => "time",
        TypeKind::Timestamp(_) => "timestamp",
        TypeKind::TimestampLtz(_) => "timestamptz",
        TypeKind::Array(element) => return Some(postgres_type(&element.kind)? + "[]"),
        _ => return None,
    };
    Some(name.to_owned())
}
