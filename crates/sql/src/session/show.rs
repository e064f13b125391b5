//! Executes SHOW, DESCRIBE, and SET without a key.

use std::collections::{BTreeMap, BTreeSet};

use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::secrets::{is_secret, is_secret_in, is_secret_of_unknown_connector};
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::secret::{HIDDEN, hidden, shown};
use streamkeeper_diagnostics::secret_reference::is_reference;
use streamkeeper_diagnostics::sql_options::redacted;
use streamkeeper_sql_expr::models::{Model, Models};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Show, ShowKind, ShowLike, Statement};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogTable, DescribeRow, TEMPORARY_DATABASE,
};
use wildmatch::WildMatchPattern;

use super::{Session, StatementResult};

fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

type Result<T> = std::result::Result<T, SqlError>;

/// Lists all configuration keys that are set, with their values.
pub(super) fn show_configuration(config: &Config) -> StatementResult {
    let rows = config.entries().iter().map(|(key, value)| vec![key.clone(), shown(key, value)]).collect();
    table_result(&["key", "value"], rows)
}

pub(super) fn table_result(columns: &[&str], rows: Vec<Vec<String>>) -> StatementResult {
    StatementResult::Table { columns: columns.iter().map(|c| (*c).to_owned()).collect(), rows }
}

/// Executes `SHOW [USER] FUNCTIONS`, given the names of the session's UDFs.
pub(super) fn show_functions(show: &Show, user_functions: impl Iterator<Item = String>) -> StatementResult {
    let mut names: BTreeSet<String> = user_functions.collect();
    if show.kind == ShowKind::Functions {
        names.extend(super::functions::function_names().into_iter().map(str::to_lowercase));
    }
    names.retain(|name| show.like.as_ref().is_none_or(|like| matches(like, name)));
    table_result(&["function name"], names.into_iter().map(|name| vec![name]).collect())
}

/// Executes `SHOW MODELS` and `SHOW CREATE MODEL`.
pub(super) fn show_models(show: &Show, models: &Models) -> Result<StatementResult> {
    if let (ShowKind::CreateModel, Some(name)) = (show.kind, &show.name) {
        let definition = models.find(name)?.definition.to_string();
        return Ok(StatementResult::Text(redacted(&definition, &is_secret_in)));
    }
    let names = models.names().filter(|name| show.like.as_ref().is_none_or(|like| matches(like, name)));
    Ok(table_result(&["model name"], names.map(|name| vec![name.clone()]).collect()))
}

/// Executes `DESCRIBE MODEL`.
pub(super) fn describe_model(model: &Model) -> StatementResult {
    let columns =
        model.input.iter().map(|field| (field, true)).chain(model.output.iter().map(|field| (field, false)));
    let upper_case_bool = |value: bool| value.to_string().to_uppercase();
    let rows = columns.map(|(field, is_input)| {
        vec![
            field.name.clone(),
            field.data_type.kind.to_string(),
            upper_case_bool(field.data_type.nullable),
            upper_case_bool(is_input),
        ]
    });
    table_result(&["name", "type", "null", "is input"], rows.collect())
}

pub(super) fn show(show: &Show, catalog: &Catalog) -> Result<StatementResult> {
    let list = |title: &str, names: Vec<String>| {
        let names =
            names.into_iter().filter(|name| show.like.as_ref().is_none_or(|like| matches(like, name)));
        Ok(table_result(&[title], names.map(|name| vec![name]).collect()))
    };
    let database = || match &show.name {
        Some(name) => catalog.existing_database(name),
        None => Ok(catalog.current().clone()),
    };
    let temporary_names = || match (&show.name, catalog.search_path()) {
        (None, Some(_)) => catalog.names(TEMPORARY_DATABASE),
        _ => Vec::new(),
    };
    let span = show.name.as_ref().map_or(Span::empty(), Spanned::span);
    match show.kind {
        ShowKind::Catalogs => {
            list("catalog name", catalog.catalogs().into_iter().map(str::to_owned).collect())
        }
        ShowKind::CurrentCatalog => list("current catalog name", vec![catalog.current().catalog.clone()]),
        ShowKind::Databases => {
            let catalog_name = show.name.as_ref().map(|name| catalog.named_catalog(name)).transpose()?;
            let catalog_name =
                catalog_name.map_or_else(|| catalog.current().catalog.clone(), |(name, _)| name);
            list("database name", catalog.all_databases(&catalog_name, span)?)
        }
        ShowKind::CurrentDatabase => list("current database name", vec![catalog.current().database.clone()]),
        ShowKind::CreateCatalog => {
            let Some(name) = &show.name else { return Err(unsupported_show_error(show)) };
            let (name, entry) = catalog.named_catalog(name)?;
            let statement = Statement::CreateCatalog {
                if_not_exists: false,
                name: Ident::with_quote('`', name),
                comment: entry.comment.clone(),
                connection: None,
                options: shown_catalog_options(&entry.options),
            };
            Ok(StatementResult::Text(statement.to_string()))
        }
        ShowKind::Tables => {
            let names = catalog.all_names(&database()?, span)?.into_iter().chain(temporary_names());
            list("table name", sorted(names.map(|(name, _)| name)))
        }
        ShowKind::MaterializedTables => {
            let database = database()?;
            let names = catalog.names(&database).into_iter().map(|(name, _)| name);
            list(
                "materialized table name",
                names.filter(|name| catalog.is_materialized(&database.object(name))).collect(),
            )
        }
        ShowKind::CreateMaterializedTable => {
            let Some(name) = &show.name else { return Err(unsupported_show_error(show)) };
            let (path, table, _) = catalog.materialized(name)?;
            Ok(StatementResult::Text(hidden(&table.show_create(&path, false)).into_owned()))
        }
        ShowKind::Views => {
            let temporary =
                temporary_names().into_iter().filter(|(_, is_view)| *is_view).map(|(name, _)| name);
            list("view name", sorted(catalog.view_names(&database()?, span)?.into_iter().chain(temporary)))
        }
        ShowKind::Jobs => Ok(table_result(&["job id", "job name", "status", "start time"], Vec::new())),
        ShowKind::Procedures => {
            let named = show.name.as_ref().map(|name| catalog.database_path(name)).transpose()?;
            let namespace = named.as_ref().unwrap_or(catalog.current());
            let procedures = catalog.procedures(&namespace.catalog, &namespace.database);
            if procedures.is_empty() {
                database()?;
            }
            list("procedure name", procedures.iter().map(|(name, _)| (*name).to_owned()).collect())
        }
        ShowKind::Partitions => {
            let Some(name) = &show.name else { return Err(unsupported_show_error(show)) };
            list("partition name", catalog.partitions(name, &show.partition)?)
        }
        ShowKind::CreateTable | ShowKind::CreateView => {
            let Some(name) = &show.name else { return Err(unsupported_show_error(show)) };
            let (path, object) = catalog.resolve(name)?;
            let temporary = catalog.is_temporary(&path);
            match (&*object, show.kind) {
                (CatalogObject::Table(table), ShowKind::CreateTable) if table.materialized.is_none() => {
                    Ok(StatementResult::Text(without_secrets(table).show_create(&path, temporary)))
                }
                (CatalogObject::View(view), ShowKind::CreateView) => {
                    Ok(StatementResult::Text(redacted(&view.show_create(&path, temporary), &is_secret_in)))
                }
                (object, _) => Err(SqlError::validation(
                    format!(
                        "'{path}' is a {}; use SHOW CREATE {}",
                        object.kind(),
                        object.kind().to_uppercase()
                    ),
                    name.span(),
                )),
            }
        }
        ShowKind::Columns => {
            let Some(name) = &show.name else { return Err(unsupported_show_error(show)) };
            Ok(matching_columns(show, describe(catalog, name)?))
        }
        _ => Err(unsupported_show_error(show)),
    }
}

/// Applies the pattern of `SHOW COLUMNS` to the result of `DESCRIBE`.
pub(super) fn matching_columns(show: &Show, mut described: StatementResult) -> StatementResult {
    if let (Some(like), StatementResult::Table { rows, .. }) = (&show.like, &mut described) {
        rows.retain(|row| row.first().is_some_and(|name| matches(like, name)));
    }
    described
}

/// Copies a table with its secrets redacted, since users who can see a table must not learn its passwords.
fn without_secrets(table: &CatalogTable) -> CatalogTable {
    let mut table = table.clone();
    table.remove_catalog_options();
    let options = table.options.iter().cloned().collect();
    for (name, value) in &mut table.options {
        *value = shown_option(name, value, is_secret(&options, name));
    }
    table
}

fn shown_option(name: &str, value: &str, is_secret: bool) -> String {
    if is_reference(value) {
        value.to_owned()
    } else if is_secret {
        HIDDEN.to_owned()
    } else {
        shown(name, value)
    }
}

pub(super) fn shown_catalog_options(options: &[(String, String)]) -> Vec<(String, String)> {
    let values = options.iter().cloned().collect();
    let redact = |(name, value): &(String, String)| {
        let is_secret = is_secret_of_unknown_connector(&values, name);
        (name.clone(), shown_option(name, value, is_secret))
    };
    options.iter().map(redact).collect()
}

/// Executes SHOW for files that are queried by path. SHOW CREATE TABLE uses the plain name `table_name`, so
/// the DDL is ready to edit.
pub(super) fn show_files(show: &Show, catalog: &Catalog, table_name: &str) -> Result<StatementResult> {
    let object = show.name.as_ref().map(|name| catalog.resolve(name)).transpose()?;
    match (show.kind, object.as_ref().map(|(_, object)| &**object)) {
        (ShowKind::CreateTable, Some(CatalogObject::Table(table))) => {
            Ok(StatementResult::Text(table.declaration(table_name)))
        }
        _ => self::show(show, catalog),
    }
}

fn unsupported_show_error(show: &Show) -> SqlError {
    let span = show.name.as_ref().map_or(Span::empty(), Spanned::span);
    SqlError::unsupported(format!("`{show}`"), span)
}

/// Executes `DESCRIBE name`.
pub(super) fn describe(catalog: &Catalog, name: &ObjectName) -> Result<StatementResult> {
    Ok(describe_object(&catalog.resolve(name)?.1))
}

/// The result of `DESCRIBE`. There is a column for comments if any column of the table has one.
pub(super) fn describe_object(object: &CatalogObject) -> StatementResult {
    let described = match object {
        CatalogObject::Table(table) => table.describe(),
        CatalogObject::View(view) => view.describe(),
        CatalogObject::Connection(_) => Vec::new(),
    };
    let mut columns = vec!["name", "type", "null", "key", "extras", "watermark"];
    let has_comments = described.iter().any(|row| row.comment.is_some());
    if has_comments {
        columns.push("comment");
    }
    let text = |value: Option<String>| value.unwrap_or_else(|| "<NULL>".to_owned());
    let row = |row: DescribeRow| {
        let nullable = if row.nullable { "TRUE" } else { "FALSE" };
        let mut cells = vec![row.name, row.data_type, nullable.to_owned()];
        cells.extend([row.key, row.extras, row.watermark].map(text));
        if has_comments {
            cells.push(text(row.comment));
        }
        cells
    };
    table_result(&columns, described.into_iter().map(row).collect())
}

impl Session {
    /// Marks the time attributes in the description of a view's columns. Finding them requires binding its
    /// query.
    pub(super) fn with_time_attributes(
        &self,
        mut described: StatementResult,
        name: Option<&ObjectName>,
    ) -> StatementResult {
        let is_view = |name: &&ObjectName| {
            self.catalog.resolve(name).is_ok_and(|(_, object)| matches!(*object, CatalogObject::View(_)))
        };
        let ctx = self.context();
        let names = self.resolver(&ctx);
        // Ignore a binding error, so that a view whose tables are gone can still be described.
        let bind = |name| Binder::new(&names, &ctx).named(name, &BTreeMap::new(), None).ok();
        if let (Some((plan, _)), StatementResult::Table { rows, .. }) =
            (name.filter(is_view).and_then(bind), &mut described)
        {
            for row in rows {
                match plan.schema.iter().find(|column| column.name == row[0]) {
                    Some(column) if column.rowtime => row[1].push_str(" *ROWTIME*"),
                    Some(column) if column.proctime => row[1].push_str(" *PROCTIME*"),
                    _ => {}
                }
            }
        }
        described
    }
}

/// Executes `DESCRIBE CATALOG [EXTENDED] name`.
pub(super) fn describe_catalog(
    catalog: &Catalog,
    name: &ObjectName,
    extended: bool,
) -> Result<StatementResult> {
    let (name, entry) = catalog.named_catalog(name)?;
    let (kind, others): (Vec<_>, Vec<_>) =
        shown_catalog_options(&entry.options).into_iter().partition(|(key, _)| key == "type");
    let mut rows = vec![vec!["name".to_owned(), name]];
    rows.extend(kind.into_iter().map(|(key, value)| vec![key, value]));
    rows.push(vec!["comment".to_owned(), entry.comment.clone().unwrap_or_default()]);
    if extended {
        rows.extend(others.into_iter().map(|(key, value)| vec![format!("option:{key}"), value]));
    }
    Ok(table_result(&["info name", "info value"], rows))
}

/// Whether `name` passes the `[NOT] LIKE` filter of a SHOW, with the wildcards `%` and `_`.
pub fn matches(like: &ShowLike, name: &str) -> bool {
    let fold = |text: &str| if like.ignore_case { text.to_lowercase() } else { text.to_owned() };
    WildMatchPattern::<'%', '_'>::new(&fold(&like.pattern)).matches(&fold(name)) != like.negated
}
