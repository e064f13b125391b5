//! Binds INSERT: checks the columns of the query against the schema of the sink.
//!
//! Invariant: the resulting plan has exactly the columns that the sink writes, in the sink's order and with
//! its types.

use std::sync::Arc;

use sqlparser::ast::{Expr, Ident, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::{ScalarExpr, cast, fold, literal_null};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Insert, PartitionValue};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::added_columns::without_omitted_columns;
use super::from::{name_parts, option_hints, quoted};
use super::scope::{Scope, suggestion};
use super::{Binder, ResolvedRelation, implicit_cast};
use crate::plan::sink::SinkPlan;
use crate::plan::table::TableColumn;
use crate::plan::{Column, Plan, Table, column};

impl Binder<'_> {
    /// Binds an INSERT.
    pub fn insert(&mut self, insert: &Insert) -> Result<SinkPlan, SqlError> {
        let span = insert.table.span();
        let hints = option_hints(&insert.hints)?;
        let found = self.find(&name_parts(&insert.table)?, &hints, span).map_err(|error| {
            match quoted(&insert.table) {
                Some(path) => SqlError::validation(
                    format!(
                        "Table '{path}' not found. To write files, declare a table: CREATE TABLE t \
                         (…) WITH ('connector' = 'filesystem', 'path' = 'a directory', 'format' = \
                         'csv')"
                    ),
                    span,
                ),
                None => error,
            }
        })?;
        let table = match found {
            ResolvedRelation::Table(table) => table,
            ResolvedRelation::View { path, .. } => {
                return Err(SqlError::validation(
                    format!("'{}' is a view; INSERT needs a table", path.join(".")),
                    span,
                ));
            }
        };
        if table.stream.is_some() {
            return Err(SqlError::validation(
                format!("'{}' is a registered stream; INSERT needs a table with a connector", table.name()),
                span,
            ));
        }
        if table.storage().is_some() {
            let message = format!(
                "Table '{}' has no connector, so only an INSERT of its own can write it, and not a job: a \
                 statement set, a compiled plan or EXPLAIN",
                table.name()
            );
            return Err(SqlError::validation(SqlState::FeatureNotSupported.error(message), span));
        }
        if table.is_materialized() {
            let message = format!(
                "Cannot insert into materialized table '{}': its rows are defined by its query",
                table.name()
            );
            return Err(SqlError::validation(message, span));
        }
        self.insert_into(table, insert)
    }

    /// Binds an INSERT whose target table is already resolved.
    pub fn insert_into(&mut self, table: Arc<Table>, insert: &Insert) -> Result<SinkPlan, SqlError> {
        let span = insert.table.span();
        // A PostgreSQL query is bound later, because it needs the types of the target columns.
        let is_flink = streamkeeper_sql_parser::parser::postgres_source(&insert.source).is_none();
        let plan = if is_flink { Some(self.query(&insert.source)?) } else { None };
        let query_width = plan.as_ref().map(|plan| plan.schema.len());
        let table = without_omitted_columns(table, insert, query_width, self.names.settings().features);

        let static_values = self.partition_values(&table, &insert.partition)?;
        let mut targets = target_columns(&table, &insert.columns)?;
        if insert.columns.is_empty() {
            targets.retain(|target| static_values.iter().all(|(at, _)| at != target));
        } else if let Some((at, _)) = static_values.iter().find(|(at, _)| targets.contains(at)) {
            let message =
                format!("Target column '{}' is assigned more than once", table.written_columns()[*at].name);
            return Err(SqlError::validation(message, span));
        }

        if insert.on_conflict.is_some() && table.primary_key.is_empty() {
            let message =
                format!("ON CONFLICT requires a PRIMARY KEY, but table '{}' has none", table.name());
            return Err(SqlError::validation(message, span));
        }

        let written = table.written_columns();
        let kinds: Vec<_> = targets.iter().map(|target| written[*target].data_type.kind.clone()).collect();
        let plan = plan.map_or_else(|| self.postgres_query(&insert.source, &kinds), Ok)?;

        let may_be_null = targets
            .iter()
            .zip(&plan.schema)
            .any(|(target, column)| column.data_type.nullable && !written[*target].data_type.nullable);

        let is_named =
            |at: &usize| targets.contains(at) || static_values.iter().any(|(position, _)| position == at);
        let unnamed = (0..table.physical.len()).filter(|at| !is_named(at)).collect();

        let constant_of = |key: &usize| {
            let (_, value) = static_values.iter().find(|(at, _)| at == key)?;
            match fold(value, self.ctx) {
                ScalarExpr::Literal { value, .. } => Some(value),
                _ => None,
            }
        };
        let partition_values = table.partition_keys.iter().map(constant_of).collect();

        let plan = to_sink(plan, &table, (&targets, &static_values), span)?;
        let on_conflict = insert.on_conflict;
        Ok(SinkPlan {
            table,
            plan,
            may_be_null,
            span,
            on_conflict,
            overwrites: insert.overwrite,
            static_partition: insert.partition.iter().filter_map(partition_text).collect(),
            partition_values,
            unnamed,
            collect: None,
        })
    }

    /// Binds the static values of `PARTITION (…)`, each with the position of its column.
    fn partition_values(
        &self,
        table: &Table,
        partition: &[PartitionValue],
    ) -> Result<Vec<(usize, ScalarExpr)>, SqlError> {
        let value = |PartitionValue { column, value }: &PartitionValue| {
            let at = table.partition_keys.iter().find(|key| table.physical[**key].name == column.value);
            let Some(at) = at else {
                let message =
                    format!("'{}' is not a partition column of table '{}'", column.value, table.name());
                return Err(SqlError::validation(message, column.span));
            };

            let Some(value) = value else { return Ok(None) };
            let value = self.scalar(value, &Scope::default())?;
            let data_type = table.physical[*at].data_type.clone();
            let value = cast(value, data_type, false);
            Ok(Some((*at, value.map_err(|e| e.at(column.span))?)))
        };
        partition.iter().filter_map(|part| value(part).transpose()).collect()
    }
}

/// A static partition's column and value, as Flink passes them to a connector.
fn partition_text(partition: &PartitionValue) -> Option<(String, String)> {
    let value = partition.value.as_ref()?;
    let unquoted = match value {
        Expr::Value(literal) => literal.clone().into_string(),
        Expr::TypedString(literal) => literal.value.clone().into_string(),
        _ => None,
    };
    Some((partition.column.value.clone(), unquoted.unwrap_or_else(|| value.to_string())))
}

/// Maps each column of the query to its position among the table's [written](Table::written) columns.
fn target_columns(table: &Arc<Table>, columns: &[Ident]) -> Result<Vec<usize>, SqlError> {
    let written = table.written_columns();
    if columns.is_empty() {
        // Without a column list, the columns are in DDL order.
        let position =
            |column: &TableColumn| written.iter().position(|field| field.name == column.field.name);
        return Ok(table.columns.iter().filter_map(position).collect());
    }

    let mut targets = Vec::new();
    for name in columns {
        let Some(at) = written.iter().position(|f| f.name == name.value) else {
            let hint = suggestion(&name.value, written.iter().map(|f| f.name.as_str()))
                .map_or(String::new(), |s| format!("; did you mean '{s}'?"));
            return Err(SqlError::validation(
                format!("Unknown target column '{}' of table '{}'{hint}", name.value, table.name()),
                name.span,
            ));
        };
        if targets.contains(&at) {
            return Err(SqlError::validation(
                format!("Target column '{}' is assigned more than once", name.value),
                name.span,
            ));
        }
        targets.push(at);
    }
    Ok(targets)
}

/// Projects and casts the query's columns to the sink's schema. `static_values` has the static partition values.
fn to_sink(
    plan: Plan,
    table: &Table,
    (targets, static_values): (&[usize], &[(usize, ScalarExpr)]),
    span: Span,
) -> Result<Plan, SqlError> {
    let written = table.written_columns();
    let mismatch = |cause: String| {
        let query = plan.schema.iter().map(|c| (c.name.as_str(), &c.data_type));
        let sink = targets.iter().map(|t| (written[*t].name.as_str(), &written[*t].data_type));
        SqlError::validation(
            format!(
                "Column types of query result and sink for '{}' do not match.\nCause: {cause}\n\nQuery schema: \
                 [{}]\nSink schema:  [{}]",
                table.name(),
                format_columns(query),
                format_columns(sink)
            ),
            span,
        )
    };

    if plan.schema.len() != targets.len() {
        return Err(mismatch("Different number of columns.".to_owned()));
    }

    let mut projection: Vec<ScalarExpr> = Vec::new();
    for (i, field) in written.iter().enumerate() {
        if let Some((_, value)) = static_values.iter().find(|(at, _)| *at == i) {
            projection.push(value.clone());
            continue;
        }
        let Some(position) = targets.iter().position(|t| *t == i) else {
            if !field.data_type.nullable {
                return Err(SqlError::validation(
                    format!("Column '{}' has no default value and does not allow NULLs", field.name),
                    span,
                ));
            }
            projection.push(literal_null(field.data_type.clone()));
            continue;
        };
        let value = column(&plan.schema, position);
        if !is_implicitly_castable(&value.data_type().kind, &field.data_type.kind) {
            return Err(mismatch(format!(
                "Incompatible types for sink column '{}' at position {position}.",
                field.name
            )));
        }
        // If the cast fails, retry without the nested NOT NULL constraints. Like a column's constraint, they
        // are checked at run time, if at all.
        let relaxed = |_| implicit_cast(value.clone(), &nullable_throughout(&field.data_type), span);
        projection.push(implicit_cast(value.clone(), &field.data_type, span).or_else(relaxed)?);
    }

    // Cast metadata columns to the types that the connector declares for them.
    for (value, metadata) in projection[table.physical.len()..].iter_mut().zip(table.written_metadata()) {
        let data_type = metadata.field.data_type.clone();
        *value = cast(value.clone(), data_type, false).map_err(|e| e.at(span))?;
    }

    let names: Vec<String> = written.iter().map(|f| f.name.clone()).collect();
    let mut plan = plan.calc(None, projection, names);
    let sink_fields = table.physical.iter().chain(table.written_metadata().map(|metadata| &metadata.field));
    for (column, field) in plan.schema.iter_mut().zip(sink_fields) {
        *column =
            Column { rowtime: column.rowtime, ..Column::new(field.name.clone(), field.data_type.clone()) };
    }
    Ok(plan)
}

/// The type without NOT NULL at any level.
pub(super) fn nullable_throughout(data_type: &DataType) -> DataType {
    let boxed = |inner: &DataType| Box::new(nullable_throughout(inner));
    let field = |field: &Field| Field::new(field.name.clone(), nullable_throughout(&field.data_type));
    DataType::from(match &data_type.kind {
        TypeKind::Array(element) => TypeKind::Array(boxed(element)),
        TypeKind::Map(key, value) => TypeKind::Map(boxed(key), boxed(value)),
        TypeKind::Row(fields) => TypeKind::Row(fields.iter().map(field).collect()),
        other => other.clone(),
    })
}

pub(super) fn format_columns<'a>(columns: impl Iterator<Item = (&'a str, &'a DataType)>) -> String {
    columns.map(|(name, data_type)| format!("{name}: {data_type}")).collect::<Vec<_>>().join(", ")
}

/// Whether Flink implicitly casts a query column of type `from` to a sink column of type `to`.
pub(super) fn is_implicitly_castable(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind as T;
    let integer_rank = |kind: &TypeKind| match kind {
        T::TinyInt => Some(1),
        T::SmallInt => Some(2),
        T::Int => Some(3),
        T::BigInt => Some(4),
        _ => None,
    };
    let decimal = |kind: &TypeKind| matches!(kind, T::Decimal { .. });
    let numeric = |kind: &TypeKind| {
        integer_rank(kind).is_some() || decimal(kind) || matches!(kind, T::Float | T::Double)
    };
    match (from, to) {
        (T::Null, _) => true,
        (T::Char(_) | T::Varchar(_), T::Varchar(_)) | (T::Char(_), T::Char(_)) => true,
        (T::Binary(_) | T::Varbinary(_), T::Varbinary(_)) | (T::Binary(_), T::Binary(_)) => true,
        (_, T::Decimal { .. } | T::Double) => numeric(from),
        (_, T::Float) => integer_rank(from).is_some() || decimal(from) || *from == T::Float,
        (T::Timestamp(_), T::Date | T::Time(_)) => true,
        (T::Time(_), T::Time(_)) => true,
        (T::Timestamp(_) | T::TimestampLtz(_), T::Timestamp(_) | T::TimestampLtz(_)) => true,
        (T::Array(a), T::Array(b)) | (T::Multiset(a), T::Multiset(b)) => {
            is_implicitly_castable(&a.kind, &b.kind)
        }
        (T::Map(ka, va), T::Map(kb, vb)) => {
            is_implicitly_castable(&ka.kind, &kb.kind) && is_implicitly_castable(&va.kind, &vb.kind)
        }
        (T::Row(a), T::Row(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| is_implicitly_castable(&a.data_type.kind, &b.data_type.kind))
        }
        _ => match (integer_rank(from), integer_rank(to)) {
            (Some(from), Some(to)) => from <= to,
            _ => from == to,
        },
    }
}
