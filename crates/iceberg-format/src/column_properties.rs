//! Keeps the table properties that name columns in step with a schema change.
//!
//! Invariant: the name mapping retains a column's former names, which imported files still use, until another
//! column takes such a name.

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::Properties;
use crate::metadata::Metadata;
use crate::metrics::COLUMN_MODE_PREFIX;
use crate::schema::{Column, Schema, items};

const NAME_MAPPING: &str = "schema.name-mapping.default";

/// The prefixes of the properties that end with a column's dotted name.
const COLUMN_PREFIXES: [&str; 6] = [
    COLUMN_MODE_PREFIX,
    "write.parquet.bloom-filter-enabled.column.",
    "write.parquet.bloom-filter-fpp.column.",
    "write.parquet.bloom-filter-ndv.column.",
    "write.parquet.dict-encoding-enabled.column.",
    "write.parquet.stats-enabled.column.",
];

#[derive(Debug, Clone, Default)]
pub(crate) struct PropertyChanges {
    pub(crate) set: Properties,
    pub(crate) removed: Vec<String>,
}

impl PropertyChanges {
    /// The changes that go with making `schema` the table's current schema.
    pub(crate) fn for_schema(base: &Metadata, schema: &Schema) -> Self {
        let mut changes = Self::default();
        let new_names: HashMap<i32, String> = schema.full_names().into_iter().collect();
        for (id, old_name) in base.schema.full_names() {
            let new_name = new_names.get(&id);
            if new_name == Some(&old_name) {
                continue;
            }
            for prefix in COLUMN_PREFIXES {
                let old_key = format!("{prefix}{old_name}");
                let Some(value) = base.properties.get(&old_key) else { continue };
                changes.set.extend(new_name.map(|name| (format!("{prefix}{name}"), value.clone())));
                changes.removed.push(old_key);
            }
        }

        // As in Java, an invalid mapping does not prevent a schema change. Queries report it.
        if let Some(Ok(mapping)) = base.property(NAME_MAPPING).map(serde_json::from_str::<Value>) {
            let updated = updated_mapping(&mapping, &schema.columns, &base.schema);
            if mapping.is_array() && updated != mapping {
                changes.set.insert(NAME_MAPPING.to_owned(), updated.to_string());
            }
        }
        changes
    }
}

/// Adds the names of the new and the renamed `columns` to one nesting level of a name mapping.
fn updated_mapping(mapping: &Value, columns: &[Column], old_schema: &Schema) -> Value {
    let mut fields = items(mapping).to_vec();
    for column in columns {
        let has_new_name = old_schema.find(column.id).is_none_or(|old| old.name != column.name);
        if has_new_name {
            assign_name(&mut fields, column);
        }

        let nested = column.data_type.inner();
        if let Some(field) = fields.iter_mut().find(|field| field["field-id"] == column.id)
            && !nested.is_empty()
        {
            field["fields"] = updated_mapping(&field["fields"], nested, old_schema);
        }
    }
    Value::Array(fields)
}

/// Maps a column's name to that column, and to no other.
fn assign_name(fields: &mut Vec<Value>, column: &Column) {
    for names in fields.iter_mut().filter_map(|field| field.get_mut("names")?.as_array_mut()) {
        names.retain(|name| *name != column.name);
    }

    match fields.iter_mut().find(|field| field["field-id"] == column.id) {
        Some(field) => {
            field["names"] = items(&field["names"]).iter().cloned().chain([json!(column.name)]).collect()
        }
        None => fields.push(json!({"field-id": column.id, "names": [column.name]})),
    }
}
