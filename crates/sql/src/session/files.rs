//! Queries files directly by path, with an inferred schema: `SELECT … FROM 'data.csv'`.
//!
//! Invariant: the file becomes an ordinary table, which a job carries as a temporary table of the same name.
//! If that table already exists, as in a cluster's processes, the schema is not inferred again.

use std::collections::BTreeMap;
use std::path::Path;

use parking_lot::Mutex;
use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_formats::infer::{InferredTable, infer_table};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Watermark, parse_expression};
use streamkeeper_sql_planner::binder::quoted;
use streamkeeper_sql_planner::binder::scope::suggestion;
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogTable, Column, ColumnSource, DatabasePath, ObjectPath,
};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};

use super::{Result, Session, StatementLookups};

/// Maximum number of directory entries that are searched for a "did you mean" suggestion.
const MAX_SUGGESTION_CANDIDATES: usize = 10_000;

/// Returns the catalog name and the inferred table for the files at `path`. The table is `None` if the
/// catalog has a different object of that name.
pub(super) fn find(
    catalog: &Catalog,
    lookups: &Mutex<StatementLookups>,
    database: Option<&DatabasePath>,
    path: &str,
    hints: &BTreeMap<String, String>,
    base_dir: &Path,
    span: Span,
) -> Result<(ObjectPath, Option<CatalogTable>)> {
    let name = database.unwrap_or(catalog.current()).object(path);

    match catalog.object(&name) {
        Some(CatalogObject::Table(table))
            if catalog.is_temporary(&name) && table.option("path") == Some(path) =>
        {
            return Ok((name, Some(table.clone())));
        }
        Some(_) => return Ok((name, None)),
        None => {}
    }

    let cached = lookups.lock().files.get(&name).cloned();
    if let Some((table, cached_hints)) = &cached
        && cached_hints == hints
    {
        return Ok((name, Some(table.clone())));
    }

    let warnings = lookups.lock().warnings.clone();
    let inferred = infer_table(path, base_dir, hints, &warnings).map_err(|error| {
        let missing = matches!(&error, ConnectorError::Io { reason, .. } if reason.kind() == std::io::ErrorKind::NotFound);
        let message = if missing { file_not_found_message(catalog, &name, path, base_dir) } else { error.to_string() };
        SqlError::new(ErrorKind::Validation, message).at(span)
    })?;

    let message = format!(
        "'{path}' is referenced twice, with OPTIONS that define different tables: use the same \
         OPTIONS for both, or declare a table for one of them"
    );

    let mut lookups = lookups.lock();
    if lookups.reported_notes.insert(inferred.summary.clone()) {
        lookups.notes.push(inferred.summary.clone());
    }

    let table = to_catalog_table(inferred);
    // The job carries one definition per path, so all references must agree.
    if cached.is_some_and(|(cached, _)| cached != table) {
        return Err(SqlError::new(ErrorKind::Validation, message).at(span));
    }
    lookups.files.insert(name.clone(), (table.clone(), hints.clone()));
    Ok((name, Some(table)))
}

/// The error for a quoted path that is also the name of a table or view.
pub(super) fn ambiguous_path(path: &str, span: Span) -> SqlError {
    let message = format!(
        "'{path}' is a path, but a table or view has the same name: write './{path}' to read the files, or omit \
         the single quotes to read the table"
    );
    SqlError::validation(message, span)
}

/// Makes `column` the rowtime attribute, with at most millisecond precision. The watermark does not advance
/// until all rows have been read, so they may be in any order.
pub(super) fn make_rowtime(table: &mut CatalogTable, column: &str) {
    let time_column = table.columns.iter_mut().find(|candidate| candidate.name == column);
    let Some(data_type) = time_column.and_then(|time_column| time_column.data_type.as_mut()) else { return };
    match &mut data_type.kind {
        TypeKind::Timestamp(precision) | TypeKind::TimestampLtz(precision) => {
            *precision = (*precision).min(3)
        }
        _ => return,
    }
    let null_watermark = parse_expression(&format!("CAST(NULL AS {data_type})")).ok();
    table.watermark = null_watermark.map(|expr| Watermark { column: vec![Ident::new(column)], expr });
}

fn to_catalog_table(inferred: InferredTable) -> CatalogTable {
    let column = |field: Field| Column {
        name: field.name,
        data_type: Some(field.data_type),
        source: ColumnSource::Physical,
        comment: None,
    };
    let partitions = &inferred.columns[inferred.columns.len() - inferred.partitions..];
    CatalogTable {
        partition_keys: partitions.iter().map(|field| Ident::new(&field.name)).collect(),
        columns: inferred.columns.into_iter().map(column).collect(),
        options: inferred.options,
        ..CatalogTable::default()
    }
}

/// The message for a missing file. It suggests a similar file in the same directory, or a table.
fn file_not_found_message(catalog: &Catalog, name: &ObjectPath, path: &str, base_dir: &Path) -> String {
    let (directory, file) = path.rsplit_once('/').map_or(("", path), |(directory, file)| (directory, file));
    let search_dir =
        base_dir.join(if path.starts_with('/') { format!("{directory}/") } else { directory.to_owned() });
    let search_dir = if search_dir.as_os_str().is_empty() { Path::new(".") } else { &search_dir };
    let files: Vec<String> = std::fs::read_dir(search_dir)
        .into_iter()
        .flatten()
        .take(MAX_SUGGESTION_CANDIDATES)
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect();

    let with_extension =
        || files.iter().find(|candidate| candidate.starts_with(&format!("{file}."))).map(String::as_str);
    if let Some(near) = suggestion(file, files.iter().map(String::as_str)).or_else(with_extension) {
        let directory = if path.contains('/') { format!("{directory}/") } else { String::new() };
        return format!("File '{path}' not found; did you mean '{directory}{near}'?");
    }

    let tables = catalog.names(&name.parent());
    if let Some(near) = suggestion(path, tables.iter().map(|(table, _)| table.as_str())) {
        return format!("File '{path}' not found; did you mean the table {near}, without quotes?");
    }
    let absolute_dir = std::path::absolute(search_dir).unwrap_or_else(|_| search_dir.to_owned());
    format!("File '{path}' not found (relative paths are resolved against {})", absolute_dir.display())
}

impl Session {
    /// If `name` is a quoted path, returns a copy of the catalog with the inferred table, and the file's
    /// stem.
    pub(super) fn with_files(&self, name: Option<&ObjectName>) -> Result<Option<(Catalog, String)>> {
        let Some((name, path)) = name.and_then(|name| Some((name, quoted(name)?))) else { return Ok(None) };
        if self.is_confined {
            return Err(super::tables::permission_denied(path, name.span()));
        }
        let (_, table) =
            find(&self.catalog, &self.lookups, None, path, &BTreeMap::new(), &self.base_dir, name.span())?;
        // Drop the note about the inferred schema, because the statement's result already shows it.
        self.lookups.lock().notes.clear();
        let mut catalog = self.catalog.clone();
        let table = table.ok_or_else(|| ambiguous_path(path, name.span()))?;
        if catalog.object(&catalog.path(name)?).is_none() {
            catalog.add_temporary_table(path, table)?;
        }
        Ok(Some((catalog, streamkeeper_sql_planner::binder::file_stem(path).to_owned())))
    }
}
