//! Completes a `CREATE TABLE` without columns with the schema of its source.
//!
//! Invariant: the result is an ordinary definition, so the source is never asked again. The option
//! [`INFERRED_OPTION`] lists the parts that the statement has not declared.

use sqlparser::ast::{Ident, Spanned};
use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_sql_parser::parser::{ColumnDef, ColumnKind, CreateTable, PrimaryKey, TypeName};
use streamkeeper_types::schema::{Field, TypeKind};

use super::table::{CatalogTable, ColumnSource};

/// The table option that lists the inferred clauses and options, separated by `;`. No connector receives it.
pub const INFERRED_OPTION: &str = "schema.inferred";

const COLUMNS: &str = "columns";
const PRIMARY_KEY: &str = "primary-key";
const PARTITIONS: &str = "partitions";

/// Whether the statement declares a column that the connector reads or writes.
pub fn has_physical_columns(create: &CreateTable) -> bool {
    create.columns.iter().any(|column| matches!(column.kind, ColumnKind::Physical(_)))
}

/// Adds `schema` to a statement. `declared` has its own options and those of its LIKE table, which
/// take precedence.
pub fn with_schema(create: &CreateTable, declared: &CatalogTable, schema: ExternalTable) -> CreateTable {
    let span = create.name.span();
    let identifiers =
        |names: &[String]| Vec::from_iter(names.iter().map(|name| Ident::with_span(span, name)));
    let mut completed = CreateTable { columns: Vec::new(), ..create.clone() };
    let mut parts = vec![COLUMNS.to_owned()];

    for (Field { name, mut data_type }, comment) in schema.columns {
        let is_rowtime = create
            .watermark
            .as_ref()
            .is_some_and(|watermark| matches!(&watermark.column[..], [only] if only.value == name));
        if is_rowtime
            && let TypeKind::Timestamp(digits) | TypeKind::TimestampLtz(digits) = &mut data_type.kind
        {
            *digits = (*digits).min(3);
        }
        let kind = ColumnKind::Physical(TypeName { data_type, span });
        completed.columns.push(ColumnDef { name: Ident::with_span(span, name), kind, comment });
    }
    completed.columns.extend_from_slice(&create.columns);

    if create.primary_key.is_none() && !schema.primary_key.is_empty() {
        completed.primary_key =
            Some(PrimaryKey { name: None, columns: identifiers(&schema.primary_key), enforced: false });
        parts.push(PRIMARY_KEY.to_owned());
    }
    if create.partitioned_by.is_empty() && !schema.partition_keys.is_empty() {
        completed.partitioned_by = identifiers(&schema.partition_keys);
        parts.push(PARTITIONS.to_owned());
    }
    for (name, value) in schema.options.into_iter().filter(|(name, _)| declared.option(name).is_none()) {
        parts.push(name.clone());
        completed.options.push((name, value));
    }
    completed.options.retain(|(name, _)| name != INFERRED_OPTION);
    completed.options.push((INFERRED_OPTION.to_owned(), parts.join(";")));
    completed
}

impl CatalogTable {
    /// Removes and returns the inferred parts of the definition, if it has any.
    pub fn take_inferred(&mut self) -> Option<ExternalTable> {
        let (_, parts) =
            self.options.remove(self.options.iter().position(|(name, _)| name == INFERRED_OPTION)?);
        let is_inferred = |name: &str| parts.split(';').any(|part| part == name);

        let mut schema = ExternalTable::default();
        schema.options.extend(self.options.extract_if(.., |(name, _)| is_inferred(name)));
        for column in self.columns.extract_if(.., |column| column.source == ColumnSource::Physical) {
            schema.columns.extend(
                column.data_type.map(|data_type| (Field::new(column.name, data_type), column.comment)),
            );
        }
        if let Some(key) = self.primary_key.take_if(|_| is_inferred(PRIMARY_KEY)) {
            schema.primary_key = key.columns;
        }
        if is_inferred(PARTITIONS) {
            schema.partition_keys = self.partition_keys.drain(..).map(|key| key.value).collect();
        }
        Some(schema)
    }

    /// Makes a table that has declared only options a template again, for a LIKE with its own columns.
    pub(super) fn reduce_to_template(&mut self) {
        let mut template = self.clone();
        template.take_inferred();
        let has_keys = template.primary_key.is_some() || !template.partition_keys.is_empty();
        if template.columns.is_empty() && template.watermark.is_none() && !has_keys {
            *self = template;
        }
    }
}
