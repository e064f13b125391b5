//! Builds lookup queries for MySQL and MariaDB. Strings are compared with their column's collation, so the
//! keys are converted to that collation.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::cells::{Column, TypedArray};
use streamkeeper_types::schema::{Field, TypeKind};

use super::dialect::LookupQuery;
use super::mysql::quoted;
use super::stored::StoredTable;
use crate::db::mysql::values::LiteralWriter;
use crate::db::values::StoredType;

/// Maximum number of SELECTs in one query. MySQL 8 processes them recursively, with a stack of only 280 KB in
/// some distributions.
const MAX_SELECTS: usize = 200;

/// The type in which a column and a key are compared.
fn comparison_type(table: &StoredTable, key: &Field) -> StoredType {
    let stored = table.column(&key.name).map_or(&StoredType::Other, |column| &column.stored_type);
    if !matches!(stored, StoredType::Text(_) | StoredType::Other) {
        return stored.clone();
    }
    // Several strings are read as the same number.
    match key.data_type.kind {
        TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int | TypeKind::BigInt => StoredType::Integer,
        TypeKind::Decimal { .. } | TypeKind::Float | TypeKind::Double => StoredType::Double(None),
        _ => StoredType::Other,
    }
}

pub(super) fn lookup_query(
    stored: &StoredTable,
    selected: &str,
    (fields, rows): (&[Field], &RecordBatch),
) -> OperatorResult<LookupQuery> {
    let columns: Vec<Column<'_>> =
        rows.columns().iter().map(|array| Column::new(array.as_ref())).collect::<Result<_, _>>()?;
    let types = Vec::from_iter(fields.iter().map(|field| comparison_type(stored, field)));
    let mut literals = LiteralWriter::new(stored.times, false);
    let mut write_key = |at: usize, row: usize, out: &mut Vec<u8>| {
        // A key that its column cannot store matches nothing.
        if columns[at].is_null(row) || literals.write(&columns[at].cells, row, &types[at], out).is_none() {
            out.extend_from_slice(b"NULL");
        }
    };

    let table = &stored.name;
    // The collation of each string key. Integer keys have none.
    let key_collations: Option<Vec<Option<&str>>> = fields
        .iter()
        .zip(&columns)
        .map(|(field, column)| match &column.cells {
            TypedArray::Text(_) => stored.column(&field.name)?.collation.as_deref().map(Some),
            TypedArray::TinyInt(_) | TypedArray::SmallInt(_) | TypedArray::Int(_) | TypedArray::BigInt(_) => {
                Some(None)
            }
            _ => None,
        })
        .collect();
    let Some(key_collations) = key_collations.filter(|keys| keys.iter().any(Option::is_some)) else {
        let query = format!(
            "SELECT {selected} FROM {table} WHERE {}",
            in_list_condition(fields, rows.num_rows(), write_key)
        );
        return Ok(LookupQuery { query, has_key_indices: false, keys: rows.num_rows() });
    };

    // Use unusual aliases, so that they do not collide with the table's column names.
    let names: Vec<String> = (0..fields.len()).map(|at| format!("`streamkeeper's key {at}`")).collect();
    let mut selects = Vec::new();
    let keys = rows.num_rows().min(MAX_SELECTS);
    for row in 0..keys {
        selects.extend_from_slice(if row > 0 { b" UNION ALL SELECT " } else { b"SELECT " });
        selects.extend_from_slice(row.to_string().as_bytes());
        if row == 0 {
            selects.extend_from_slice(b" AS `streamkeeper's place`");
        }
        for (at, (collation, name)) in key_collations.iter().zip(&names).enumerate() {
            selects.push(b',');
            let mut value = Vec::new();
            write_key(at, row, &mut value);
            match collation {
                Some(collation) if value != b"NULL" => write_collated(&value, collation, &mut selects),
                _ => selects.extend_from_slice(&value),
            }
            if row == 0 {
                selects.extend_from_slice(format!(" AS {name}").as_bytes());
            }
        }
    }

    let key_conditions =
        fields.iter().zip(&names).map(|(field, name)| format!("{} = {name}", quoted(&field.name)));
    let query = format!(
        "SELECT `streamkeeper's place`, {selected} FROM ({}) AS `streamkeeper's keys` JOIN {table} ON {}",
        String::from_utf8_lossy(&selects),
        key_conditions.collect::<Vec<_>>().join(" AND ")
    );
    Ok(LookupQuery { query, has_key_indices: true, keys })
}

/// Appends a string converted to the column's character set, which is the prefix of the collation name. A
/// string that the character set cannot represent becomes NULL, and so matches nothing.
fn write_collated(text: &[u8], collation: &str, out: &mut Vec<u8>) {
    let text = String::from_utf8_lossy(text);
    let set = collation.split('_').next().unwrap_or_default();
    let converted = format!("CONVERT({text} USING {set})");
    let value = match set {
        "utf8mb4" => text.into_owned(),
        _ if text.is_ascii() && !text.starts_with('_') => converted,
        _ => {
            format!("IF(CONVERT({converted} USING utf8mb4) = {text} COLLATE utf8mb4_bin, {converted}, NULL)")
        }
    };
    out.extend_from_slice(format!("{value} COLLATE {collation}").as_bytes());
}

/// A SQL condition that matches if the columns in `fields` equal one of the given key rows.
fn in_list_condition(
    fields: &[Field],
    row_count: usize,
    mut write_key: impl FnMut(usize, usize, &mut Vec<u8>),
) -> String {
    let mut tuples = Vec::new();
    for row in 0..row_count {
        for at in 0..fields.len() {
            tuples.push(if at == 0 { b'(' } else { b',' });
            write_key(at, row, &mut tuples);
        }
        tuples.extend_from_slice(b"),");
    }
    tuples.pop();

    let names: Vec<String> = fields.iter().map(|field| quoted(&field.name)).collect();
    format!("({}) IN ({})", names.join(", "), String::from_utf8_lossy(&tuples))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Int64Array, StringArray};
    use streamkeeper_types::schema::DataType;

    use super::*;

    #[test]
    fn string_keys_are_compared_with_the_column_collation() {
        let fields = [("id", TypeKind::BigInt), ("Name", TypeKind::Varchar(9))]
            .map(|(name, kind)| Field::new(name, DataType { kind, nullable: true }));
        let ids: ArrayRef = Arc::new(Int64Array::from(vec![1, 2]));
        let texts: ArrayRef = Arc::new(StringArray::from(vec!["a", "é"]));
        let rows = RecordBatch::try_from_iter([("id", ids), ("Name", texts)]).expect("a valid batch");

        let query_for = |collation: &str| {
            let mut table = StoredTable::of(&[("name", "text")], |_| StoredType::Other);
            table.is_mysql = true;
            table.columns[0].collation = Some(collation.to_owned());
            lookup_query(&table, "v", (&fields, &rows)).expect("the values can be encoded").query
        };

        let query = query_for("utf8mb4_general_ci");
        assert!(query.contains("UNION ALL SELECT 1,2,'é' COLLATE utf8mb4_general_ci)"), "{query}");
        let query = query_for("latin1_swedish_ci");
        assert!(query.contains(",CONVERT('a' USING latin1) COLLATE latin1_swedish_ci AS"), "{query}");
        assert!(
            query.contains("= 'é' COLLATE utf8mb4_bin, CONVERT('é' USING latin1), NULL) COLLATE"),
            "{query}"
        );

        let plain =
            lookup_query(&StoredTable::default(), "v", (&fields, &rows)).expect("the values can be encoded");
        assert!(!plain.has_key_indices && plain.query.ends_with("WHERE (`id`, `Name`) IN ((1,'a'),(2,'é'))"));
    }
}
