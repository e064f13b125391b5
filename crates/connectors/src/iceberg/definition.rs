//! Converts a SQL table definition into a new Iceberg table.

use streamkeeper_connector_api::catalog::ExternalTable;

use super::format::metadata::NewTable;
use super::format::partition::{FIRST_FIELD_ID, PartitionField, PartitionSpec, Transform};
use super::format::schema::Schema;

/// Converts a table's DDL definition to a new Iceberg table. The table options become table properties.
pub(super) fn new_table(table: &ExternalTable) -> Result<NewTable, String> {
    let (mut schema, last_column) = Schema::of_sql(&table.columns, &table.primary_key)?;
    let field = |(id, name): (i32, &String)| {
        let column = schema.named(name).filter(|column| column.data_type.inner().is_empty());
        let source = column.ok_or_else(|| format!("a table cannot be partitioned by `{name}`"))?.id;
        Ok(PartitionField { id, name: name.clone(), source, transform: Transform::Identity })
    };
    let fields = (FIRST_FIELD_ID..).zip(&table.partition_keys).map(field).collect::<Result<_, String>>()?;
    let mut properties = table.options.clone();
    match properties.get("format-version").map(String::as_str) {
        None | Some("2") => {}
        Some("3") => {
            for (column, (field, _)) in schema.columns.iter_mut().zip(&table.columns) {
                column.use_nanoseconds(&field.data_type, 0);
            }
        }
        Some(version) => {
            return Err(format!("'format-version' = '{version}' is not supported: use '2' or '3'"));
        }
    }
    properties.extend(table.comment.clone().map(|comment| ("comment".to_owned(), comment)));
    let location = properties.remove("location");
    Ok(NewTable { schema, last_column, spec: PartitionSpec { id: 0, fields }, properties, location })
}
