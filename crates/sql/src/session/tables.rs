//! Resolves catalog tables for the binder: derives the types of computed columns, and resolves watermarks and
//! options.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::Connector;
use streamkeeper_connectors::resolution;
use streamkeeper_connectors::secrets::check_references;
use streamkeeper_connectors::table::{metadata_keys, metadata_type};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_flink_connectors::{
    JarConnectors, JarTable, LAKE_TARGET_OPTIONS, TableDefinition, is_built_in,
};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, cast};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::CreateTable;
use streamkeeper_sql_parser::parser::postgres::rules::{TableRules, is_rule_option};
use streamkeeper_sql_planner::binder::scope::Scope;
use streamkeeper_sql_planner::binder::settings::QuerySettings;
use streamkeeper_sql_planner::binder::{Binder, RelationResolver, ResolvedRelation};
use streamkeeper_sql_planner::catalog::materialized::CONNECTOR;
use streamkeeper_sql_planner::catalog::plain::{STORAGE, Storage};
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogTable, ColumnSource, DEFAULT_CATALOG, DatabasePath, ObjectPath,
};
use streamkeeper_sql_planner::plan::batch::scan_snapshots;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::table::{
    Metadata, SCAN_MODE, SNAPSHOT, Table, TableColumn, TableIndex, Watermark,
};
use streamkeeper_sql_planner::plan::{Column, Plan, column};
use streamkeeper_text::nearest;
use streamkeeper_types::schema::{DataType, Field, MetadataColumn, TypeKind};

use crate::analysis::tables::{has_bounded_input, tables};
use crate::session::connections::connected;
use crate::session::fixtures::Fixtures;
use crate::session::materialized::scan_hints;
use crate::session::plain::PlainScope;
use crate::session::postgres::{path_from, respell};
use crate::session::streams::RegisteredStream;
use crate::session::{StatementLookups, files};

/// Resolves the binder's table and view names in the session's catalog.
pub(super) struct CatalogResolver<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) ctx: &'a EvalContext,
    pub(super) jars: Arc<JarConnectors>,
    pub(super) streams: &'a [RegisteredStream],
    /// Records the objects and files that are resolved.
    pub(super) lookups: &'a Mutex<StatementLookups>,
    /// The directory against which relative paths are resolved.
    pub(super) base_dir: &'a Path,
    /// Where unqualified names are looked up, if not in the current database.
    pub(super) base_database: Option<&'a DatabasePath>,
    /// The database that a PostgreSQL client is connected to.
    pub(super) client_database: Option<&'a str>,
    /// Whether `now()` is the start of the client's transaction.
    pub(super) has_transaction_time: bool,
    /// Whether materialized tables are read as changelogs, unless a hint says otherwise.
    pub(super) reads_changelogs: bool,
    /// Whether only materialized tables may be read.
    pub(super) is_confined: bool,
    /// The user whose grants must cover each relation that the statement itself names.
    pub(super) grantee: Option<&'a str>,
    pub(super) plain: PlainScope,
    pub(super) settings: QuerySettings,
    pub(super) has_dead_letters: bool,
    pub(super) fixtures: Option<&'a dyn Fixtures>,
}

impl RelationResolver for CatalogResolver<'_> {
    fn connector_names(&self, predicate: fn(&Connector, &Capabilities) -> bool) -> String {
        resolution::connector_names(predicate)
    }

    fn is_bounded(&self, plan: &Plan) -> bool {
        let plan = if self.ctx.streaming { plan.clone() } else { scan_snapshots(plan.clone()) };
        if let Some(fixtures) = self.fixtures {
            return tables(&plan).into_iter().all(|table| fixtures.is_bounded(table, !self.ctx.streaming));
        }
        // An invalid table is reported when its source is created.
        has_bounded_input(&plan, self.base_dir) == Ok(true)
    }

    fn settings(&self) -> QuerySettings {
        self.settings
    }

    fn has_dead_letters(&self) -> bool {
        self.has_dead_letters
    }

    fn needs_view_barriers(&self) -> bool {
        self.grantee.is_some()
    }

    fn table_rules(&self, table: &Table) -> Result<TableRules, SqlError> {
        match self.catalog.object(&path_of(table)) {
            Some(CatalogObject::Table(table)) => table.rules(),
            _ => Ok(TableRules::default()),
        }
    }

    fn referencing_tables(&self, table: &Table) -> Vec<String> {
        self.catalog.referencing_tables(&path_of(table)).into_iter().map(|path| path.object).collect()
    }

    fn lookup_count(&self) -> usize {
        self.lookups.lock().object_paths.len()
    }

    fn repeat_lookups(&self, lookups: Range<usize>) {
        let paths = &mut self.lookups.lock().object_paths;
        // Repeat only the last lookup of each object, which determines the dependency order. Repeating all
        // lookups would double the list with each level of views.
        let mut seen = BTreeSet::new();
        let latest: Vec<_> = paths[lookups].iter().rev().filter(|path| seen.insert(*path)).cloned().collect();
        paths.extend(latest.into_iter().rev());
    }

    fn respell(&self, database: Option<&DatabasePath>, name: &mut ObjectName) {
        // A stored query names the database of the client that has created it, and was checked then.
        let stored_in = database.or(self.base_database);
        let is_client_database = |first: &str| {
            if stored_in.is_some() {
                return true;
            }
            if self.client_database.is_none() {
                self.ctx.warn(
                    WarningKind::NoEffect,
                    format!("`{first}` is not a catalog, and is read as the current catalog"),
                );
                return true;
            }
            self.is_client_database(first)
        };
        respell(self.catalog, stored_in, name, is_client_database);
    }

    fn respell_target(&self, name: &mut ObjectName) {
        respell(self.catalog, None, name, |first| self.is_client_database(first));
    }

    fn has_exact_names(&self, table: &Table) -> bool {
        self.catalog.has_exact_names(&table.path[0])
    }

    fn statement_time(&self) -> Option<String> {
        if !self.has_transaction_time || self.ctx.streaming {
            return None;
        }
        let now = || chrono::Utc::now().format("%Y-%m-%d %H:%M:%S%.3f+00").to_string();
        Some(self.lookups.lock().statement_time.get_or_insert_with(now).clone())
    }

    fn find(
        &self,
        database: Option<&DatabasePath>,
        name: &[String],
        hints: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        let parts: Vec<Ident> = name.iter().map(|part| Ident::with_span(span, part)).collect();
        let path = path_from(self.catalog, database.or(self.base_database), &ObjectName::from(parts))?;
        // The binder passes a database only within a view, whose grant covers the relations that it reads.
        if let (Some(user), None) = (self.grantee, database)
            && !self.catalog.is_granted(user, &path)
        {
            let message = format!("permission denied for table {}: {user} has no grant on it", path.object);
            return Err(SqlError::validation(SqlState::InsufficientPrivilege.error(message), span));
        }
        if let Some(connection) = self.catalog.connection_of_catalog(&path.catalog) {
            self.lookups.lock().object_paths.push(connection);
            if self.is_confined {
                return Err(permission_denied(&path.object, span));
            }
            if self.fixtures.is_some() {
                let message = format!("a test reads no database: declare `{path}` in a SQL file in tests/");
                return Err(SqlError::validation(message, span));
            }
        }
        let object = self.catalog.find(&path, span).map_err(|error| self.with_suggestion(error, &path))?;

        self.lookups.lock().object_paths.push(path.clone());
        if database.is_none() {
            self.lookups.lock().references.push((path.clone(), span));
            if name.len() == 1 {
                self.lookups.lock().unqualified_references.push((path.clone(), span));
            }
        }
        let names = [path.catalog.clone(), path.database.clone(), path.object.clone()];

        if let Some(table) = self.find_plain(&path, &object, hints, span)? {
            return Ok(ResolvedRelation::Table(Arc::new(table)));
        }

        match &*object {
            CatalogObject::Table(table)
                if table.materialized.is_some() || table.option("connector") == Some(CONNECTOR) =>
            {
                let hints =
                    scan_hints(&path, hints, self.reads_changelogs).map_err(|error| error.at(span))?;
                if hints[SCAN_MODE] == SNAPSHOT {
                    self.lookups.lock().snapshot_tables.insert(path.clone());
                }
                Ok(ResolvedRelation::Table(Arc::new(resolve(
                    &path,
                    &table.for_snapshot_readers(),
                    &hints,
                    self.ctx,
                    &self.jars,
                )?)))
            }
            CatalogObject::Table(_) if self.is_confined => Err(permission_denied(&path.object, span)),
            CatalogObject::Table(table) => {
                let slot_owner = self.lookups.lock().slot_owner.clone();
                let table = connected(self.catalog, table, &slot_owner, span)?;
                let mut resolved = self.resolve(&path, &table, hints)?;
                if let Some(stream) = table.stream.and_then(|number| self.streams.get(number)) {
                    resolved.stream = Some(stream.input);
                    // The option makes the stream's uid part of the digests of downstream operators.
                    resolved.options.insert("stream".to_owned(), stream.uid.clone());
                }
                Ok(ResolvedRelation::Table(Arc::new(resolved)))
            }
            CatalogObject::View(view) => Ok(ResolvedRelation::View {
                path: names,
                query: view.query.clone(),
                columns: view.columns.clone(),
                database: view.database.clone(),
            }),
            CatalogObject::Connection(_) => Err(SqlError::validation(
                SqlState::WrongObjectType.error(format!("`{path}` is a connection, not a table")),
                span,
            )),
        }
    }

    fn find_files(
        &self,
        database: Option<&DatabasePath>,
        path: &str,
        hints: &BTreeMap<String, String>,
        rowtime: Option<&str>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        if self.is_confined {
            return Err(permission_denied(path, span));
        }
        if self.fixtures.is_some() {
            let message =
                format!("a test cannot replace the path '{path}' by a fixture: declare a table for it");
            return Err(SqlError::validation(message, span));
        }

        let is_in_view = database.is_some();
        let database = database.or(self.base_database);
        let (name, table) =
            files::find(self.catalog, self.lookups, database, path, hints, self.base_dir, span)?;

        match table {
            Some(mut table) => {
                self.lookups.lock().object_paths.push(name.clone());
                if !is_in_view {
                    self.lookups.lock().file_references.insert(path.to_owned());
                }
                if let Some(column) = rowtime {
                    files::make_rowtime(&mut table, column);
                }
                let resolved = self.resolve(&name, &table, hints)?;
                Ok(ResolvedRelation::Table(Arc::new(Table { inferred: true, ..resolved })))
            }
            None if self.settings.features.includes(PlanChange::StrictStatements) => {
                Err(files::ambiguous_path(path, span))
            }
            // A job of an earlier plan version has read the table, and must still restore.
            None => self.find(database, &[path.to_owned()], hints, span),
        }
    }
}

pub(super) fn path_of(table: &Table) -> ObjectPath {
    let [catalog, database, object] = table.path.clone();
    ObjectPath { catalog, database, object }
}

/// Whether a job's statements declare this object as a plain table.
pub(super) fn is_declared_plain(object: &CatalogObject) -> bool {
    matches!(object, CatalogObject::Table(table) if table.option("connector") == Some(CONNECTOR) && table.option(STORAGE).is_some())
}

impl CatalogResolver<'_> {
    /// Like [`resolve`], with the connector capabilities of the statement's plan version.
    pub(super) fn resolve(
        &self,
        path: &ObjectPath,
        table: &CatalogTable,
        hints: &BTreeMap<String, String>,
    ) -> Result<Table, SqlError> {
        let mut table = resolve(path, table, hints, self.ctx, &self.jars)?;
        if !self.settings.features.includes(PlanChange::DeclaredCapabilities) {
            let name = table.connector().to_owned();
            resolution::assume_legacy_capabilities(
                &name,
                table.jar.is_some(),
                &mut table.provider.capabilities,
            );
        } else if table.is_hosted_lake_table() {
            table.provider.capabilities.target_options = LAKE_TARGET_OPTIONS;
        }
        Ok(table)
    }

    fn is_client_database(&self, name: &str) -> bool {
        self.client_database.is_some_and(|database| database.eq_ignore_ascii_case(name))
    }

    /// Resolves an object if it is a plain table whose rows this session has access to.
    fn find_plain(
        &self,
        path: &ObjectPath,
        object: &CatalogObject,
        hints: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<Option<Table>, SqlError> {
        let CatalogObject::Table(table) = object else { return Ok(None) };
        if is_declared_plain(object) && table.option(STORAGE) != Some(Storage::Cluster.name()) {
            let message = format!(
                "the rows of `{}` exist only in the session that has created it, where a cluster's job cannot use \
                 them: create it in {DEFAULT_CATALOG}, without TEMPORARY",
                path.object
            );
            return Err(SqlError::validation(SqlState::FeatureNotSupported.error(message), span));
        }

        // A table whose connector comes from a hint is not read as a plain table.
        if !table.is_plain() || hints.contains_key("connector") {
            return Ok(None);
        }
        let Some(storage) = self.plain.storage(self.catalog, path, self.catalog.is_temporary(path)) else {
            return Ok(None);
        };
        self.lookups.lock().plain_tables.insert(path.clone(), storage);

        // Read a snapshot if nothing can change the rows, because a changelog would make the job unbounded.
        let can_change = storage == Storage::Cluster || self.plain.follows_local_rows;
        let hints =
            scan_hints(path, hints, self.reads_changelogs && can_change).map_err(|error| error.at(span))?;
        resolve(path, &table.stored_in(storage), &hints, self.ctx, &self.jars).map(Some)
    }

    /// Extends the error for a missing table with the file or table that was probably meant.
    fn with_suggestion(&self, mut error: SqlError, path: &ObjectPath) -> SqlError {
        let name = &path.object;
        // Suggest nothing to a confined session, which must not learn which files exist.
        if self.is_confined
            || error.state != Some(SqlState::UndefinedTable)
            || self.catalog.spelling_hint(path).is_some()
        {
            return error;
        }
        let files = ["", ".csv", ".parquet", ".json", ".jsonl", ".tsv", ".xlsx", ".arrow", ".csv.gz"];
        let mut files = files.iter().map(|extension| format!("{name}{extension}"));
        let tables = self.catalog.names(&path.parent());
        if let Some(file) = files.find(|file| self.base_dir.join(file).is_file()) {
            error.message += &format!("; to read the file, quote its path: '{file}'");
        } else if let Some(near) = nearest(name, tables.iter().map(|(table, _)| &**table), name.len() / 4) {
            error.message += &format!("; did you mean `{near}`?");
        }
        error
    }
}

/// The permission error that a [confined](super::Session::confine) session returns.
pub(super) fn permission_denied(table: &str, span: Span) -> SqlError {
    SqlError::validation(
        SqlState::InsufficientPrivilege.error(format!(
            "permission denied for table {table}: this user may read materialized tables only"
        )),
        span,
    )
}

/// A resolver without tables, for the expressions in CREATE TABLE.
struct EmptyResolver;

impl RelationResolver for EmptyResolver {
    fn find(
        &self,
        _: Option<&DatabasePath>,
        name: &[String],
        _: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        Err(SqlError::validation(format!("Table '{}' not found", name.join(".")), span))
    }

    fn find_files(
        &self,
        database: Option<&DatabasePath>,
        path: &str,
        hints: &BTreeMap<String, String>,
        _: Option<&str>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        self.find(database, &[path.to_owned()], hints, span)
    }
}

/// The table that a statement declares, with the types of all its columns.
pub(super) fn build_catalog_table(
    catalog: &Catalog,
    create: &CreateTable,
    ctx: &EvalContext,
    jars: &Arc<JarConnectors>,
) -> Result<CatalogTable, SqlError> {
    let mut table = catalog.resolve_table(create)?;
    let options = table.options.iter().cloned().collect();
    let connector = table.option("connector");

    // Defer the validation if the connector may come from a JAR: creating a table starts no JVM, and the JAR
    // may be added later. A catalog from a JAR may also supply the connector.
    let is_deferred = jars.reason(&options).is_some()
        || connector.is_some_and(needs_jar)
        || !create.temporary
            && catalog.path(&create.name).is_ok_and(|path| catalog.is_from_jar(&path.catalog));

    set_computed_types(&mut table, ctx, is_deferred)?;
    table.check_watermark()?;
    Ok(table)
}

/// Binds a new table's computed columns to derive their types, and its watermark to validate it. If
/// `is_deferred`, the connector validates the metadata columns later.
pub(super) fn set_computed_types(
    table: &mut CatalogTable,
    ctx: &EvalContext,
    is_deferred: bool,
) -> Result<(), SqlError> {
    let metadata =
        resolve_metadata(table, if is_deferred { MetadataTypes::Declared } else { MetadataTypes::BuiltIn })?;
    let columns = resolve_columns(table, &metadata, ctx)?;
    for column in &columns {
        table.set_type(&column.field.name, column.field.data_type.clone());
    }
    resolve_watermark(table, &columns, ctx).map(|_| ())
}

pub(super) fn resolve(
    path: &ObjectPath,
    table: &CatalogTable,
    hints: &BTreeMap<String, String>,
    ctx: &EvalContext,
    jars: &Arc<JarConnectors>,
) -> Result<Table, SqlError> {
    let mut options: BTreeMap<String, String> = table.options.iter().cloned().collect();
    let mut rules = TableRules::default();
    if table.option("connector") == Some(CONNECTOR) {
        rules = table.rules()?;
        // A new index or default must not change the uids of the table's readers.
        options.retain(|key, _| !is_rule_option(key));
    }
    options.extend(hints.iter().map(|(k, v)| (k.clone(), v.clone())));

    let jar = jar_table(path, table, &options, ctx, jars)?;
    check_references(&options, jar.is_some())
        .map_err(|error| SqlError::validation(format!("table `{}`: {error}", path.object), Span::empty()))?;
    let types = match &jar {
        Some(jar) => jar.readable_metadata().map_or(MetadataTypes::Declared, MetadataTypes::Jar),
        // Accept the declared types for now. The planner reports the missing connector later.
        None if table.option("connector").is_some_and(needs_jar) => MetadataTypes::Declared,
        None => MetadataTypes::BuiltIn,
    };

    let connector = options.get("connector").map_or("", String::as_str);
    let provider =
        if jar.is_some() { resolution::resolve_jar(connector) } else { resolution::resolve(connector) };

    let metadata = resolve_metadata(table, types)?;
    let columns = resolve_columns(table, &metadata, ctx)?;
    let watermark = resolve_watermark(table, &columns, ctx)?;

    let position = |name: &String| columns.iter().position(|c| c.field.name == *name);
    let primary_key = table.primary_key.iter().flat_map(|k| &k.columns).filter_map(position).collect();
    let physical: Vec<Field> = columns.iter().filter(|c| c.is_physical).map(|c| c.field.clone()).collect();
    let partitions = table.partition_keys.iter();
    let partitions = partitions.filter_map(|key| physical.iter().position(|f| f.name == key.value)).collect();
    Ok(Table {
        path: [path.catalog.clone(), path.database.clone(), path.object.clone()],
        former_name: None,
        indexes: resolve_indexes(&rules, &physical),
        physical,
        partition_keys: partitions,
        columns,
        metadata,
        watermark,
        primary_key,
        options,
        inferred: false,
        may_be_absent: false,
        stream: None,
        jar: jar.map(|jar| Arc::new(jar) as _),
        provider,
    })
}

/// The indexes and unique keys among a table's rules.
fn resolve_indexes(rules: &TableRules, physical: &[Field]) -> Vec<TableIndex> {
    let non_unique = rules.indexes.iter().filter(|(_, index)| !index.is_unique);
    let position = |name: &String| physical.iter().position(|field| field.name == *name);
    let resolve = |(name, columns): (&String, &Vec<String>)| {
        Some(TableIndex { name: name.clone(), columns: columns.iter().map(position).collect::<Option<_>>()? })
    };
    non_unique
        .map(|(name, index)| (name, &index.columns))
        .chain(rules.unique_keys())
        .filter_map(resolve)
        .collect()
}

/// Whether only a JAR can provide a connector of this name.
fn needs_jar(connector: &str) -> bool {
    connector != CONNECTOR && !is_built_in(connector)
}

/// Describes the table through its connector JAR. Returns `None` if it does not use one.
fn jar_table(
    path: &ObjectPath,
    table: &CatalogTable,
    options: &BTreeMap<String, String>,
    ctx: &EvalContext,
    connectors: &Arc<JarConnectors>,
) -> Result<Option<JarTable>, SqlError> {
    let is_internal = table.stream.is_some() || table.option("connector") == Some(CONNECTOR);
    if is_internal || connectors.reason(options).is_none() {
        return Ok(None);
    }

    let physical = table.columns.iter().filter(|column| column.source == ColumnSource::Physical);
    let declared = |Metadata { field, key, is_virtual }| {
        (MetadataColumn { name: field.name, key, data_type: field.data_type }, is_virtual)
    };

    let definition = TableDefinition {
        path: [path.catalog.clone(), path.database.clone(), path.object.clone()],
        columns: physical
            .map(|column| Field::new(&column.name, type_of(column.data_type.as_ref())))
            .collect(),
        metadata: resolve_metadata(table, MetadataTypes::Declared)?.into_iter().map(declared).collect(),
        primary_key: table.primary_key.iter().flat_map(|key| key.columns.clone()).collect(),
        partition_keys: table.partition_keys.iter().map(|key| key.value.clone()).collect(),
        options: options.clone(),
    };

    JarTable::describe(connectors, definition, !ctx.streaming)
        .map_err(|error| SqlError::new(ErrorKind::Configuration, error.to_string()))
}

/// Where the types of a table's metadata come from.
#[derive(Clone, Copy)]
enum MetadataTypes<'a> {
    BuiltIn,
    /// The keys and SQL types that a connector JAR can read. The connector itself validates any other key,
    /// which may be writable.
    Jar(&'a [(String, String)]),
    /// The types are taken as declared, because the connector is not known yet.
    Declared,
}

/// Resolves the table's METADATA columns, in DDL order.
fn resolve_metadata(table: &CatalogTable, types: MetadataTypes<'_>) -> Result<Vec<Metadata>, SqlError> {
    let connector = table.option("connector").unwrap_or_default();
    let mut resolved = Vec::new();
    for column in &table.columns {
        let ColumnSource::Metadata { key, is_virtual } = &column.source else { continue };
        let key = key.clone().unwrap_or_else(|| column.name.clone());
        let invalid = |detail: String| {
            let message = format!("Invalid metadata key '{key}' in column '{}': {detail}", column.name);
            SqlError::validation(message, Span::empty())
        };
        let declared = type_of(column.data_type.as_ref());
        let provided = match types {
            MetadataTypes::BuiltIn => {
                let Some(keys) = metadata_keys(connector) else {
                    let detail = format!("The METADATA column '{}'", column.name);
                    return Err(SqlError::unsupported(detail, Span::empty()));
                };
                metadata_type(connector, &key)
                    .ok_or_else(|| invalid(format!("connector '{connector}' has {keys}")))?
            }
            MetadataTypes::Jar(readable) => {
                match readable.iter().find(|(readable_key, _)| *readable_key == key) {
                    Some((_, text)) => streamkeeper_sql_expr::udf::type_of(text).map_err(invalid)?,
                    None => declared.clone(),
                }
            }
            MetadataTypes::Declared => declared.clone(),
        };
        // Only built-in connectors are checked here. A JAR connector accepts any valid cast, as in Flink.
        if matches!(types, MetadataTypes::BuiltIn) && !is_castable(&provided.kind, &declared.kind) {
            return Err(invalid(format!("its type is {}, not {}", provided.kind, declared.kind)));
        }
        let data_type = if declared.kind == provided.kind { declared } else { provided };
        resolved.push(Metadata {
            field: Field::new(column.name.clone(), data_type),
            key,
            is_virtual: *is_virtual,
        });
    }
    Ok(resolved)
}

/// Whether metadata of type `provided` may be declared as `declared`. As in Flink, an INT may be declared as
/// BIGINT, and a TIMESTAMP_LTZ as any timestamp type.
fn is_castable(provided: &TypeKind, declared: &TypeKind) -> bool {
    match (provided, declared) {
        (TypeKind::Int, TypeKind::BigInt)
        | (TypeKind::TimestampLtz(_), TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)) => true,
        _ => provided == declared,
    }
}

/// Resolves the table's columns. Computed columns are bound over the physical and metadata columns.
fn resolve_columns(
    table: &CatalogTable,
    metadata: &[Metadata],
    ctx: &EvalContext,
) -> Result<Vec<TableColumn>, SqlError> {
    let mut scanned: Vec<Column> = table
        .columns
        .iter()
        .filter(|c| c.source == ColumnSource::Physical)
        .map(|c| Column::new(c.name.clone(), type_of(c.data_type.as_ref())))
        .collect();
    let physical = scanned.len();
    scanned.extend(metadata.iter().map(|m| Column::new(m.field.name.clone(), m.field.data_type.clone())));

    // Metadata is cast to its declared type, which computed columns see too.
    let mut values: Vec<ScalarExpr> = (0..scanned.len()).map(|at| column(&scanned, at)).collect();
    let mut declared = scanned.clone();
    let types = table.columns.iter().filter(|c| matches!(c.source, ColumnSource::Metadata { .. }));
    for (at, data_type) in (physical..).zip(types.map(|c| type_of(c.data_type.as_ref()))) {
        if declared[at].data_type.kind != data_type.kind {
            let value = cast(values[at].clone(), data_type.clone(), false);
            values[at] = value.map_err(|e| e.at(Span::empty()))?;
            declared[at].data_type = data_type;
        }
    }

    let scope = Scope::of(declared, Vec::new());
    let mut next_physical = 0;
    let mut next_metadata = physical;
    let mut columns = Vec::new();
    for c in &table.columns {
        let (value, is_physical) = match &c.source {
            ColumnSource::Physical => {
                next_physical += 1;
                (values[next_physical - 1].clone(), true)
            }
            ColumnSource::Computed(expr) => {
                let value = Binder::new(&EmptyResolver, ctx).scalar(expr, &scope)?.inline_columns(&values);
                (if table.is_rowtime(&c.name) { limit_parsed_rowtime_to_millis(value) } else { value }, false)
            }
            ColumnSource::Metadata { .. } => {
                next_metadata += 1;
                (values[next_metadata - 1].clone(), false)
            }
        };
        let data_type = match &c.source {
            ColumnSource::Physical => type_of(c.data_type.as_ref()),
            _ => value.data_type().clone(),
        };
        columns.push(TableColumn { field: Field::new(c.name.clone(), data_type), value, is_physical });
    }
    Ok(columns)
}

/// Limits a rowtime column to millisecond precision if `TO_TIMESTAMP_LTZ` parses it from a string. Flink
/// rejects a pattern with a finer precision there. Earlier releases accepted it, and derived these types.
fn limit_parsed_rowtime_to_millis(value: ScalarExpr) -> ScalarExpr {
    fn is_timestamp_parse(expr: &ScalarExpr) -> bool {
        matches!(expr, ScalarExpr::Call { function: "TO_TIMESTAMP_LTZ", args, .. }
            if matches!(args[0].data_type().kind, TypeKind::Char(_) | TypeKind::Varchar(_)))
    }
    fn contains_parse(expr: &ScalarExpr) -> bool {
        is_timestamp_parse(expr) || expr.children().iter().any(contains_parse)
    }
    if !matches!(value.data_type().kind, TypeKind::TimestampLtz(4..)) || !contains_parse(&value) {
        return value;
    }
    let data_type = DataType { kind: TypeKind::TimestampLtz(3), nullable: value.data_type().nullable };
    let is_direct = is_timestamp_parse(&value);
    match value {
        ScalarExpr::Call { function, args, .. } if is_direct => {
            ScalarExpr::Call { function, args, data_type }
        }
        other => ScalarExpr::Cast { input: Box::new(other), data_type, try_cast: false },
    }
}

fn type_of(data_type: Option<&DataType>) -> DataType {
    data_type.cloned().unwrap_or_else(|| TypeKind::Null.into())
}

fn resolve_watermark(
    table: &CatalogTable,
    columns: &[TableColumn],
    ctx: &EvalContext,
) -> Result<Option<Watermark>, SqlError> {
    let Some(watermark) = &table.watermark else { return Ok(None) };
    let [name] = watermark.column.as_slice() else {
        let span = watermark.column.first().map_or(Span::empty(), |p| p.span);
        return Err(SqlError::unsupported("WATERMARK FOR a nested field", span));
    };
    let Some(at) = columns.iter().position(|c| c.field.name == name.value) else {
        return Err(SqlError::validation(
            format!("The rowtime attribute field '{}' is not defined in the table schema", name.value),
            name.span,
        ));
    };
    if table.stream.is_some() {
        // A registered stream has its own watermarks for this column.
        return Ok(Some(Watermark { column: at, expression: columns[at].value.clone() }));
    }

    let schema: Vec<Column> =
        columns.iter().map(|c| Column::new(c.field.name.clone(), c.field.data_type.clone())).collect();
    let values: Vec<ScalarExpr> = columns.iter().map(|c| c.value.clone()).collect();
    let bound = Binder::new(&EmptyResolver, ctx).scalar(&watermark.expr, &Scope::of(schema, Vec::new()))?;
    if !matches!(bound.data_type().kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)) {
        return Err(SqlError::validation(
            format!("The watermark of '{}' must be a timestamp, but it is {}", name.value, bound.data_type()),
            watermark.expr.span(),
        ));
    }

    let kind = &columns[at].field.data_type.kind;
    if !matches!(kind, TypeKind::Timestamp(0..=3) | TypeKind::TimestampLtz(0..=3)) {
        return Err(SqlError::validation(
            format!(
                "Invalid data type of time field for watermark definition. The field must be of type TIMESTAMP(p) or \
                 TIMESTAMP_LTZ(p), the supported precision 'p' is from 0 to 3, but the time field type is {kind}"
            ),
            name.span,
        ));
    }
    Ok(Some(Watermark { column: at, expression: bound.inline_columns(&values) }))
}
