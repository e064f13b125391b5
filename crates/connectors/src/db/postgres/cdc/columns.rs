//! Checks up front that the publication includes the required columns. Otherwise the problem would surface
//! only at the first change, after the snapshot.

use std::collections::HashSet;
use std::fmt::Display;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::TypeKind;

use super::Settings;
use super::catalog::{ColumnDefinition, TableDefinition};
use super::identity::Server;
use super::progress::Progress;
use super::setup::first_value;
use crate::db::postgres::client::{Connection, literal};

/// The first PostgreSQL version that can publish generated columns.
pub(super) const MIN_VERSION_FOR_GENERATED_COLUMNS: u32 = 18;
/// The first PostgreSQL version that supports column lists in publications.
const MIN_VERSION_FOR_COLUMN_LISTS: u32 = 15;

/// The columns that the publication omits from its tables, as table OIDs and column numbers.
pub(super) struct PublishedColumns {
    omitted: HashSet<(u32, i16)>,
}

impl Settings {
    pub(super) fn query_published_columns(
        &self,
        connection: &mut Connection,
        server: &Server,
    ) -> OperatorResult<PublishedColumns> {
        if server.version < MIN_VERSION_FOR_COLUMN_LISTS {
            return Ok(PublishedColumns { omitted: HashSet::new() });
        }

        let query = format!(
            "WITH published AS MATERIALIZED (SELECT attnames, (SELECT c.oid FROM pg_class c JOIN pg_namespace n \
             ON n.oid = c.relnamespace WHERE c.relname = tablename AND n.nspname = schemaname) AS oid \
             FROM pg_publication_tables WHERE pubname = {}) \
             SELECT attrelid, attnum FROM published JOIN pg_attribute ON attrelid = oid \
             WHERE attnum > 0 AND NOT attisdropped AND attname <> ALL (attnames)",
            literal(&self.publication)
        );
        let rows = connection.query(&query).map_err(self.operation_error("cannot query the publication"))?;
        let omitted = rows.iter().filter_map(|row| match row.as_slice() {
            [Some(table), Some(number)] => table.parse().ok().zip(number.parse().ok()),
            _ => None,
        });
        Ok(PublishedColumns { omitted: omitted.collect() })
    }

    /// Looks up the projected columns in a table.
    pub(super) fn projected_columns<'a>(
        &self,
        table: &'a TableDefinition,
    ) -> OperatorResult<Vec<&'a ColumnDefinition>> {
        let missing = |name: &str| {
            let available: Vec<String> =
                table.columns.iter().map(|column| format!("`{}`", column.name)).collect();
            self.fatal_error(format!(
                "table {table} has no column `{name}`; its columns are {}",
                available.join(", ")
            ))
        };
        let fields = self.spec.projection.columns.iter();
        fields.map(|field| table.column(&field.name).ok_or_else(|| missing(&field.name))).collect()
    }

    /// Rejects an ARRAY whose elements are not separated by commas, as in `box[]`.
    pub(super) fn check_arrays(
        &self,
        connection: &mut Connection,
        progress: &Progress,
    ) -> OperatorResult<()> {
        let projection = &self.spec.projection;
        let arrays =
            projection.columns.iter().filter(|field| matches!(field.data_type.kind, TypeKind::Array(_)));
        let names = Vec::from_iter(arrays.map(|field| literal(&field.name)));
        if names.is_empty() || projection.rules.is_legacy() {
            return Ok(());
        }

        let oids = Vec::from_iter(progress.tables.iter().map(|table| table.oid.to_string()));
        let query = format!(
            "SELECT attname FROM pg_attribute JOIN pg_type AS y ON y.oid = atttypid \
             WHERE attrelid = ANY ('{{{}}}'::oid[]) AND attname IN ({}) AND typdelim <> ','",
            oids.join(","),
            names.join(", ")
        );
        let rows = connection.query(&query).map_err(self.operation_error("cannot query the column types"))?;
        let Some(name) = first_value(&rows) else { return Ok(()) };
        Err(self.fatal_error(format!(
            "cannot read column `{name}` as an ARRAY, because commas do not separate its elements. Declare it as STRING"
        )))
    }

    /// Checks that the projected columns exist and are replicated in each captured table that is not gone.
    pub(super) fn check_columns(
        &self,
        connection: &mut Connection,
        server: &Server,
        published: &PublishedColumns,
        progress: &Progress,
    ) -> OperatorResult<()> {
        self.check_arrays(connection, progress)?;

        let captured = progress.tables.iter().filter(|table| !table.is_gone);
        for table in captured.filter_map(|table| progress.catalog.table(table.oid)) {
            for ColumnDefinition { name, number, is_generated, .. } in self.projected_columns(table)? {
                let is_omitted = published.omitted.contains(&(table.oid, *number));
                if *is_generated && (is_omitted || server.version < MIN_VERSION_FOR_GENERATED_COLUMNS) {
                    let query = format!(
                        "SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = {} AND adnum = {number}",
                        table.oid
                    );
                    let rows = self.query_table(connection, table, &query)?;
                    let expression = first_value(&rows).unwrap_or_default();
                    let message =
                        generated_column_message(table, name, expression, server.version, &self.publication);
                    return Err(self.fatal_error(message));
                }
                if is_omitted {
                    return Err(self.fatal_error(format!(
                        "the column list of publication '{}' for table {table} does not include `{name}`: omit \
                         the column, or publish the whole table",
                        self.publication
                    )));
                }
            }
        }
        Ok(())
    }
}

/// The error message for a generated column that is not replicated.
fn generated_column_message(
    table: impl Display,
    name: &str,
    expression: &str,
    version: u32,
    publication: &str,
) -> String {
    let publish = match version >= MIN_VERSION_FOR_GENERATED_COLUMNS {
        true => format!(
            ", or run ALTER PUBLICATION \"{publication}\" SET (publish_generated_columns = stored) if it is STORED"
        ),
        false => String::new(),
    };
    format!(
        "column `{name}` of table {table} is generated, and is not replicated. Declare it \
         as a computed column instead, as in `{name} AS {expression}`{publish}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_column_error_suggests_a_remedy_for_the_server_version() {
        let message = generated_column_message("public.t", "gross", "(net * 1.19)", 15, "p");
        assert!(message.ends_with("as in `gross AS (net * 1.19)`"), "{message}");
        let message = generated_column_message("public.t", "gross", "(net * 1.19)", 18, "p");
        assert!(
            message.contains("ALTER PUBLICATION \"p\" SET (publish_generated_columns = stored)"),
            "{message}"
        );
    }
}
