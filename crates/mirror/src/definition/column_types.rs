//! Type overrides: the SQL type in which a pipeline reads a column, in place of the mapped one.

use serde::{Deserialize, Serialize};
use sqlparser::ast::Expr;
use streamkeeper_sql_parser::parser::{data_type, parse_expression};
use streamkeeper_types::schema::{MAX_LENGTH, TypeKind};

use super::pattern::{ANY_NAME, TablePattern, split};
use super::{Engine, Source};
use crate::error::{Error, Result};
use crate::schema::{SourceTable, find_column};
use crate::types::ColumnType;

/// One entry of `column-types`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct TypeOverride {
    pub(crate) tables: TablePattern,
    pub(crate) column: String,
    column_type: ColumnType,
    #[serde(skip)]
    pub(crate) line: Option<usize>,
}

impl TypeOverride {
    /// Parses `TABLE.COLUMN` and a SQL type. The table is a pattern, which need not name a schema.
    pub(super) fn parse(path: &str, sql_type: &str, line: Option<usize>) -> Result<Self> {
        let (tables, column) = match &split(path, '.')[..] {
            [table, column] => (format!("{ANY_NAME}.{table}"), *column),
            [table @ .., column] if !table.is_empty() => (table.join("."), *column),
            _ => {
                let message = format!("`{path}` does not name a column: expected [SCHEMA.]TABLE.COLUMN");
                return Err(Error::invalid(message).at(line));
            }
        };
        let tables = TablePattern::try_from(tables).map_err(|error| error.at(line))?;
        let column_type = parse_type(sql_type).ok_or_else(|| {
            let message = format!(
                "`{sql_type}` is not a type that a target can store: use a SQL type such as STRING, BYTES, DOUBLE or \
                 DECIMAL(20, 4)"
            );
            Error::invalid(message).at(line)
        })?;
        Ok(Self { tables, column: column.replace("[.]", "."), column_type, line })
    }

    pub(crate) fn applies_to(&self, namespace: &str, table: &SourceTable) -> bool {
        self.tables.matches(namespace, &table.id) && find_column(&table.columns, &self.column).is_some()
    }
}

fn parse_type(text: &str) -> Option<ColumnType> {
    let Expr::Cast { data_type: parsed, .. } = parse_expression(&format!("CAST(NULL AS {text})")).ok()?
    else {
        return None;
    };
    match data_type(&parsed).ok()?.kind {
        TypeKind::Varchar(length) if length < MAX_LENGTH => Some(ColumnType::Varchar(length)),
        kind => ColumnType::from_sql(&kind),
    }
}

/// Replaces the types of a table's columns. Of several overrides for one column, the first applies.
pub(crate) fn override_types(overrides: &[TypeOverride], source: &Source, table: &mut SourceTable) {
    for column in &mut table.columns {
        let applies = |entry: &&TypeOverride| {
            entry.column == column.name && entry.tables.matches(source.namespace(), &table.id)
        };
        let Some(TypeOverride { column_type, .. }) = overrides.iter().find(applies) else { continue };

        // PostgreSQL's reader would decode a text that looks like a `bytea`, so the query converts it instead.
        let is_encoded = source.engine == Engine::Postgres
            && *column_type == ColumnType::Bytes
            && column.column_type != ColumnType::Bytes;
        column.column_type = if is_encoded { ColumnType::String } else { column_type.clone() };
        table.original_types.remove(&column.name);
        table.overridden_types.insert(column.name.clone(), column_type.clone());
    }
}
