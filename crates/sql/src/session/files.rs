//! Queries files directly by path, with an inferred schema: `SELECT … FROM 'data.csv'`.
//!
//! Invariant: the file becomes an ordinary table, which a job carries as a temporary table of the same name.
//! If that table already exists, as in a cluster's processes, the schema is not inferred again.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_formats::infer::{InferredTable, infer_table_with_warnings};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};

use super::{Result, Session, StatementLookups};
use crate::binder::quoted;
use crate::binder::scope::suggestion;
use crate::catalog::{Catalog, CatalogObject, CatalogTable, Column, ColumnSource, DatabasePath, ObjectPath};
use crate::error::{ErrorKind, SqlError};
use crate::parser::{Watermark, parse_expression};

/// Maximum number of directory entries that are searched for a "did you mean" suggestion.
const MAX_SUGGESTION_CANDIDATES: usize = 10_000;

/// The table of the files at `path`, and its name in the catalog; no table: the catalog has another one of this name.
pub(super) fn find(
    catalog: &Catalog,
    found: &Mutex<StatementLookups>,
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
    let known = super::found(found).files.get(&name).cloned();
    if let Some((table, known)) = &known
        && known == hints
    {
        return Ok((name, Some(table.clone())));
    }
    let warnings = super::found(found).warnings.clone();
    let inferred = infer_table_with_warnings(path, base_dir, hints, &warnings).map_err(|error| {
        let missing = matches!(&error, ConnectorError::Io { reason, .. } if reason.kind() == std::io::ErrorKind::NotFound);
        let message = if missing { not_there(catalog, &name, path, base_dir) } else { error.to_string() };
        SqlError::new(ErrorKind::Validation, message).at(span)
    })?;
    let message = format!(
        "'{path}' is referenced twice, with OPTIONS that define different tables: use the same \
         OPTIONS for both, or declare a table for one of them"
    );
    let mut found = super::found(found);
    if found.told.insert(inferred.summary.clone()) {
        found.notes.push(inferred.summary.clone());
    }
    let table = table(inferred);
    // The job takes the table along, under its one name.
    if known.is_some_and(|(known, _)| known != table) {
        return Err(SqlError::new(ErrorKind::Validation, message).at(span));
    }
    found.files.insert(name.clone(), (table.clone(), hints.clone()));
    Ok((name, Some(table)))
}

/// Makes a column the time attribute of files, which counts milliseconds. Its watermark stays behind all rows until they have been read, in
/// whatever order.
pub(super) fn make_rowtime(table: &mut CatalogTable, column: &str) {
    let found = table.columns.iter_mut().find(|known| known.name == column);
    let Some(data_type) = found.and_then(|found| found.data_type.as_mut()) else { return };
    match &mut data_type.kind {
        TypeKind::Timestamp(precision) | TypeKind::TimestampLtz(precision) => {
            *precision = (*precision).min(3)
        }
        _ => return,
    }
    let never = parse_expression(&format!("CAST(NULL AS {data_type})")).ok();
    table.watermark = never.map(|expr| Watermark { column: vec![Ident::new(column)], expr });
}

fn table(inferred: InferredTable) -> CatalogTable {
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

/// What may have been meant: a file beside it, or a table.
fn not_there(catalog: &Catalog, name: &ObjectPath, path: &str, base_dir: &Path) -> String {
    let (directory, file) = path.rsplit_once('/').map_or(("", path), |(directory, file)| (directory, file));
    let listed =
        base_dir.join(if path.starts_with('/') { format!("{directory}/") } else { directory.to_owned() });
    let listed = if listed.as_os_str().is_empty() { Path::new(".") } else { &listed };
    let files: Vec<String> = std::fs::read_dir(listed)
        .into_iter()
        .flatten()
        .take(MAX_SUGGESTION_CANDIDATES)
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect();
    let with_another_end =
        || files.iter().find(|found| found.starts_with(&format!("{file}."))).map(String::as_str);
    if let Some(near) = suggestion(file, files.iter().map(String::as_str)).or_else(with_another_end) {
        let directory = if path.contains('/') { format!("{directory}/") } else { String::new() };
        return format!("File '{path}' not found; did you mean '{directory}{near}'?");
    }
    let tables = catalog.names(&name.parent());
    if let Some(near) = suggestion(path, tables.iter().map(|(table, _)| table.as_str())) {
        return format!("File '{path}' not found; did you mean the table {near}, without quotes?");
    }
    let place = std::path::absolute(listed).unwrap_or_else(|_| listed.to_owned());
    format!("File '{path}' not found (relative paths are resolved against {})", place.display())
}

impl Session {
    /// The catalog with the table of the files that a quoted name stands for, and that table's own name; `None`: it is no such name.
    pub(super) fn with_files(&self, name: Option<&ObjectName>) -> Result<Option<(Catalog, String)>> {
        let Some((name, path)) = name.and_then(|name| Some((name, quoted(name)?))) else { return Ok(None) };
        if self.is_confined {
            return Err(super::tables::denied(path, name.span()));
        }
        let (_, table) =
            find(&self.catalog, &self.found, None, path, &BTreeMap::new(), &self.base_dir, name.span())?;
        // What is shown says it all.
        super::found(&self.found).notes.clear();
        let mut catalog = self.catalog.clone();
        let Some(table) = table else { return Ok(None) };
        if catalog.object(&catalog.path(name)?).is_none() {
            catalog.add_temporary_table(path, table)?;
        }
        Ok(Some((catalog, crate::binder::file_stem(path).to_owned())))
    }
}
