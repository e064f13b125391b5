//! Schema evolution: adds, drops, renames, reorders and widens columns, also within structs.
//!
//! Invariant: a field id is never reused, and every existing file can be read with the new schema.

use serde_json::{Value, json};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::column_properties::PropertyChanges;
use crate::metadata::Metadata;
use crate::schema::{Column, Schema, Type, assign_field_ids, int, items};
use crate::update::Update;

/// A validated change of a table's current schema.
#[derive(Debug, Clone)]
pub struct SchemaUpdate {
    schema: Schema,
    last_column_id: i32,
    properties: PropertyChanges,
}

impl SchemaUpdate {
    /// Changes the table's columns to `columns`, each given with its comment. Columns are matched to the
    /// current schema by name.
    pub fn to_columns(base: &Metadata, columns: &[(Field, Option<String>)]) -> Result<Self, String> {
        let fields: Vec<Field> = columns.iter().map(|(field, _)| field.clone()).collect();
        let last_existing_id = int(&base.document, "last-column-id")?;
        let mut last_column_id = last_existing_id;
        let mut evolved = evolve_struct(&base.schema.columns, &fields, &mut last_column_id)?;
        for (column, (field, comment)) in evolved.iter_mut().zip(columns) {
            column.doc = comment.clone().or(column.doc.take());
            if base.version >= 3 {
                column.use_nanoseconds(&field.data_type, last_existing_id);
            }
        }
        Self::new(base, evolved, last_column_id)
    }

    /// Renames a top-level column.
    pub fn rename(base: &Metadata, from: &str, to: &str) -> Result<Self, String> {
        if base.schema.named(to).is_some() {
            return Err(format!("column `{to}` already exists"));
        }
        let mut columns = base.schema.columns.clone();
        let column = columns.iter_mut().find(|column| column.name == from);
        let column = column.ok_or_else(|| format!("column `{from}` does not exist in the table"))?;
        to.clone_into(&mut column.name);
        Self::new(base, columns, int(&base.document, "last-column-id")?)
    }

    fn new(base: &Metadata, columns: Vec<Column>, last_column_id: i32) -> Result<Self, String> {
        if base.version < 2 {
            return Err(format!(
                "format version {} is read-only: use Flink or Spark to alter its columns",
                base.version
            ));
        }
        if columns.is_empty() {
            return Err("a table needs at least one column".to_owned());
        }

        let id = base.schemas.iter().map(|schema| schema.id).max().unwrap_or(0).saturating_add(1);
        let schema = Schema { id, columns, identifiers: base.schema.identifiers.clone() };
        check_references(base, &schema)?;
        let properties = PropertyChanges::for_schema(base, &schema);
        Ok(Self { schema, last_column_id, properties })
    }

    /// Whether the table already has the new columns.
    pub fn is_applied(&self, table: &Metadata) -> bool {
        table.schema.columns == self.schema.columns
    }

    /// The `requirements` and `updates` of a REST commit.
    pub fn to_request(&self, base: &Metadata) -> Value {
        let schema = base.schema_json(&self.schema);
        let mut updates = match self.identical_schema_id(base, &schema) {
            // A server does not add a schema that it already has, and then rejects the id -1.
            Some(id) => vec![json!({"action": "set-current-schema", "schema-id": id})],
            None => vec![
                json!({"action": "add-schema", "schema": schema, "last-column-id": self.last_column_id}),
                json!({"action": "set-current-schema", "schema-id": -1}),
            ],
        };
        if !self.properties.set.is_empty() {
            updates.push(json!({"action": "set-properties", "updates": self.properties.set}));
        }
        if !self.properties.removed.is_empty() {
            updates.push(json!({"action": "remove-properties", "removals": self.properties.removed}));
        }

        json!({
            "requirements": [
                {"type": "assert-table-uuid", "uuid": base.uuid},
                {"type": "assert-current-schema-id", "current-schema-id": base.schema.id},
                {"type": "assert-last-assigned-field-id", "last-assigned-field-id": base.document["last-column-id"]},
            ],
            "updates": updates,
        })
    }

    /// The id of an earlier schema that equals the new one, as when a column is added and dropped again.
    fn identical_schema_id(&self, base: &Metadata, new_json: &Value) -> Option<i32> {
        for (earlier, json) in base.schemas.iter().zip(items(&base.document["schemas"])) {
            let has_same_defaults = base.version < 3 || json["fields"] == new_json["fields"];
            if has_same_defaults
                && earlier.columns == self.schema.columns
                && earlier.identifiers == self.schema.identifiers
            {
                return Some(earlier.id);
            }
        }
        None
    }

    /// Like [`Update::apply`], returns the next metadata document and the files that were dropped from its
    /// metadata log.
    pub fn apply(&self, base: &Metadata, file: &str, now_ms: i64) -> (Vec<u8>, Vec<String>) {
        let mut next = base.clone();
        let schemas = items(&base.document["schemas"]).iter().cloned();
        next.document["schemas"] = schemas.chain([base.schema_json(&self.schema)]).collect();
        next.document["current-schema-id"] = json!(self.schema.id);
        next.document["last-column-id"] = json!(self.last_column_id);
        Update::Properties(&self.properties.set, &self.properties.removed).apply(&next, file, now_ms)
    }
}

impl Metadata {
    /// The names of the optional columns that were added since a column was last dropped or moved, oldest first.
    /// They include the required columns with a default value, which an INSERT may omit too.
    pub fn added_columns(&self) -> Vec<&str> {
        let mut earlier_schemas: Vec<&Schema> =
            self.schemas.iter().filter(|schema| schema.id < self.schema.id).collect();
        earlier_schemas.sort_by_key(|schema| schema.id);

        let mut oldest = &self.schema;
        for earlier in earlier_schemas.into_iter().rev() {
            let retained = oldest
                .columns
                .iter()
                .filter(|column| self.needs_value(column) || earlier.find(column.id).is_some());
            if !retained.map(|column| column.id).eq(earlier.columns.iter().map(|column| column.id)) {
                break;
            }
            oldest = earlier;
        }

        let may_be_omitted = |column: &&Column| {
            oldest.find(column.id).is_none() || column.required && !self.needs_value(column)
        };
        let mut added: Vec<&Column> = self.schema.columns.iter().filter(may_be_omitted).collect();
        added.sort_by_key(|column| column.id);
        added.into_iter().map(|column| column.name.as_str()).collect()
    }

    /// The id of the default sort order.
    pub fn sort_order_id(&self) -> i32 {
        int(&self.document, "default-sort-order-id").unwrap_or(0)
    }
}

/// Rejects a schema that the table's key, partition specs or sort order do not fit.
fn check_references(base: &Metadata, schema: &Schema) -> Result<(), String> {
    let check_not_dropped = |id: i32, user: &str| match (base.schema.find(id), schema.find(id)) {
        (Some(column), None) => Err(format!("cannot drop column `{}`: it is used by {user}", column.name)),
        _ => Ok(()),
    };

    for id in &schema.identifiers {
        check_not_dropped(*id, "the primary key")?;
        if let Some(column) = schema.find(*id).filter(|column| !column.required) {
            return Err(format!("column `{}` is in the primary key: declare it NOT NULL", column.name));
        }
    }
    for field in base.specs.iter().flat_map(|spec| &spec.fields) {
        check_not_dropped(field.source, "a partition spec")?;
        let is_new_name = base.schema.named(&field.name).is_none();
        if is_new_name && schema.named(&field.name).is_some_and(|column| column.id != field.source) {
            return Err(format!("`{}` is the name of a partition field: choose another name", field.name));
        }
    }
    let orders =
        items(&base.document["sort-orders"]).iter().filter(|order| order["order-id"] == base.sort_order_id());
    for field in orders.flat_map(|order| items(&order["fields"])) {
        check_not_dropped(int(field, "source-id")?, "the sort order")?;
    }
    Ok(())
}

fn evolve_struct(
    current: &[Column],
    fields: &[Field],
    last_column_id: &mut i32,
) -> Result<Vec<Column>, String> {
    let mut evolved = Vec::with_capacity(fields.len());
    for field in fields {
        match current.iter().find(|column| column.name == field.name) {
            Some(column) => evolved.push(evolve_column(column, &field.data_type, last_column_id)?),
            None if field.data_type.nullable => {
                evolved.extend(assign_field_ids(std::slice::from_ref(field), last_column_id)?)
            }
            None => {
                return Err(format!(
                    "cannot add column `{}` as NOT NULL: existing rows have no value for it",
                    field.name
                ));
            }
        }
    }
    Ok(evolved)
}

fn evolve_column(column: &Column, target: &DataType, last_column_id: &mut i32) -> Result<Column, String> {
    let name = &column.name;
    if !column.required && !target.nullable {
        return Err(format!("cannot make column `{name}` NOT NULL: existing rows may have no value for it"));
    }

    let data_type = match (&column.data_type, &target.kind) {
        (Type::Struct(current), TypeKind::Row(fields)) if !fields.is_empty() => {
            Type::Struct(evolve_struct(current, fields, last_column_id)?)
        }
        (Type::List(element), TypeKind::Array(item)) => {
            Type::List(Box::new(evolve_column(element, item, last_column_id)?))
        }
        (Type::Map(entry), TypeKind::Map(key, value)) => {
            let key = evolve_column(&entry[0], &key.as_ref().clone().not_null(), last_column_id)?;
            if key != entry[0] {
                return Err(format!("cannot change the key type of map `{name}`"));
            }
            Type::Map(Box::new([key, evolve_column(&entry[1], value, last_column_id)?]))
        }
        (Type::Uuid, TypeKind::Binary(16)) => Type::Uuid,
        (Type::Other(_), _) if column.check(target).is_ok() => column.data_type.clone(),
        (current, kind) => {
            let promoted = Type::of_sql(kind, &mut 0)?;
            if !is_promotion(current, &promoted) {
                return Err(format!(
                    "cannot change column `{name}` from {current} to {promoted}: Iceberg only widens INT to BIGINT, \
                     FLOAT to DOUBLE, and the precision of a DECIMAL. Add a new column instead"
                ));
            }
            promoted
        }
    };
    Ok(Column { data_type, required: !target.nullable, ..column.clone() })
}

fn is_promotion(from: &Type, to: &Type) -> bool {
    match (from, to) {
        (Type::Int, Type::Long) | (Type::Float, Type::Double) => true,
        (Type::Decimal(precision, scale), Type::Decimal(new_precision, new_scale)) => {
            precision <= new_precision && scale == new_scale
        }
        _ => from == to,
    }
}
