//! Builds lookup queries for PostgreSQL. The keys are cast to the columns' types and joined with the table,
//! so they are compared as in any other query.

use arrow::array::RecordBatch;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::{Field, TypeKind};

use super::copy_text::{CopyTextEncoder, write_item};
use super::dialect::LookupQuery;
use super::stored::StoredTable;
use crate::db::DatabaseError;
use crate::db::postgres::client::{literal, quoted};
use crate::db::values::split_type_parameters;

pub(super) fn lookup_query(
    table: &StoredTable,
    selected: &str,
    (fields, rows): (&[Field], &RecordBatch),
) -> Result<LookupQuery, DatabaseError> {
    let mut lines = Vec::new();
    let encoded = CopyTextEncoder::for_lookup_keys(table, fields).encode(rows, &mut lines);
    encoded.map_err(|error| DatabaseError::settings(error.to_string()))?;
    let types = Vec::from_iter(fields.iter().map(|field| comparison_type(table, field)));

    let mut arrays = vec![vec![b'{']; fields.len()];
    for line in lines.strip_suffix(b"\n").unwrap_or(&lines).split(|byte| *byte == b'\n') {
        for ((value, stored), array) in line.split(|byte| *byte == b'\t').zip(&types).zip(&mut arrays) {
            if array.len() > 1 {
                array.push(b',');
            }
            write_item(if may_parse_as(stored, value) { value } else { b"\\N" }, array);
        }
    }

    let arrays = arrays
        .iter()
        .zip(&types)
        .map(|(array, stored)| format!("{}::{stored}[]", literal(&(String::from_utf8_lossy(array) + "}"))));
    let arrays = arrays.collect::<Vec<_>>().join(", ");

    // Use unusual aliases, so that they do not collide with the table's column names.
    let names: Vec<String> = (0..fields.len()).map(|at| format!("\"streamkeeper's key {at}\"")).collect();
    let same = fields.iter().zip(&names).map(|(field, name)| format!("{} = {name}", quoted(&field.name)));
    let same = same.collect::<Vec<_>>().join(" AND ");
    let names = names.join(", ");
    let table = &table.name;
    let query = format!(
        "SELECT \"streamkeeper's place\" - 1, {selected} FROM {table} JOIN unnest({arrays}) WITH ORDINALITY AS \"streamkeeper's keys\" \
         ({names}, \"streamkeeper's place\") ON {same}"
    );
    Ok(LookupQuery { query, has_key_indices: true, keys: rows.num_rows() })
}

/// The type in which a column and a key are compared. It has no length or scale, so that a key that is too long
/// matches no row instead of raising an error.
fn comparison_type(table: &StoredTable, key: &Field) -> String {
    let data_type = table.column(&key.name).map_or("text", |column| &column.data_type);
    let (name, _) = split_type_parameters::<u32>(data_type);
    let unbounded = match name.as_str() {
        "smallint" | "integer" | "bigint" => match key.data_type.kind {
            TypeKind::Decimal { precision, scale } if scale > 0 || precision > 18 => "numeric",
            TypeKind::Float | TypeKind::Double => "double precision",
            _ => "bigint",
        },
        // Without a length, these names would mean a length of 1.
        "character" => "bpchar",
        "bit" => "\"bit\"",
        name => name,
    };
    unbounded.to_owned()
}

/// Whether `value` may be valid for the PostgreSQL type `stored`. An invalid key is sent as NULL, so that it
/// matches nothing instead of failing the query.
fn may_parse_as(stored: &str, value: &[u8]) -> bool {
    match stored {
        "uuid" => value.iter().filter(|byte| byte.is_ascii_hexdigit()).count() == 32,
        "bigint" => std::str::from_utf8(value).is_ok_and(|text| text.parse::<i64>().is_ok()),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Int64Array, StringArray};
    use streamkeeper_types::schema::DataType;

    use super::*;
    use crate::db::postgres::values::stored_type;

    #[test]
    fn lookup_keys_are_cast_to_the_column_types() {
        let types = StoredTable::of(&[("id", "bigint"), ("u", "uuid")], stored_type);
        let fields = [("id", TypeKind::BigInt), ("u", TypeKind::Varchar(40))]
            .map(|(name, kind)| Field::new(name, DataType { kind, nullable: true }));
        let ids: ArrayRef = Arc::new(Int64Array::from(vec![1, 2]));
        let texts: ArrayRef =
            Arc::new(StringArray::from(vec!["no \"'\\", "00000000-0000-0000-0000-000000000001"]));
        let rows = RecordBatch::try_from_iter([("id", ids), ("u", texts)]).expect("a valid batch");
        let query = lookup_query(&types, "\"v\"", (&fields, &rows)).expect("the values can be encoded").query;
        let keys =
            "unnest('{\"1\",\"2\"}'::bigint[], '{NULL,\"00000000-0000-0000-0000-000000000001\"}'::uuid[])";
        assert!(query.contains(keys), "{query}");
        let types = StoredTable::of(&[("id", "bigint"), ("u", "text")], stored_type);
        let query = lookup_query(&types, "\"v\"", (&fields, &rows)).expect("the values can be encoded").query;
        assert!(query.contains("E'{\"no \\\\\"''\\\\\\\\\",\""), "{query}");
    }
}
