//! Resolves catalog tables for the binder: derives the types of computed columns, and resolves watermarks and
//! options.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::Spanned;
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::resolution;
use streamkeeper_connectors::secrets::check_references;
use streamkeeper_connectors::table::{metadata_keys, metadata_type};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_flink_connectors::{JarConnectors, JarTable, TableDefinition, is_built_in};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, cast};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::CreateTable;
use streamkeeper_sql_parser::parser::postgres::rules::{TableRules, is_rule_option};
use streamkeeper_sql_planner::binder::scope::Scope;
use streamkeeper_sql_planner::binder::{Binder, RelationResolver, ResolvedRelation};
use streamkeeper_sql_planner::catalog::materialized::CONNECTOR;
use streamkeeper_sql_planner::catalog::plain::STORAGE;
use streamkeeper_sql_planner::catalog::{
    Catalog, CatalogObject, CatalogTable, ColumnSource, DatabasePath, ObjectPath,
};
use streamkeeper_sql_planner::plan::table::{Metadata, Table, TableColumn, TableIndex, Watermark};
use streamkeeper_sql_planner::plan::{Column, column};
use streamkeeper_types::schema::{DataType, Field, MetadataColumn, TypeKind};

pub(super) fn path_of(table: &Table) -> ObjectPath {
    let [catalog, database, object] = table.path.clone();
    ObjectPath { catalog, database, object }
}

/// Whether a job's statements declare this object as a plain table.
pub(super) fn is_declared_plain(object: &CatalogObject) -> bool {
    matches!(object, CatalogObject::Table(table) if table.option("connector") == Some(CONNECTOR) && table.option(STORAGE).is_some())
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
