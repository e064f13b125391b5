//! Binds INSERT, UPDATE and DELETE on a plain table, that is, a table without a connector.
//!
//! Each statement becomes a query, plus expressions that compute the rows to delete and to insert from the
//! query's rows:
//!
//! ```text
//! UPDATE t SET n = n + 1 WHERE id > 5
//!     query    SELECT t.id, t.n, n + 1 FROM t WHERE id > 5
//!     delete   $0, $1
//!     insert   $0, $2
//! ```
//!
//! Values are converted by PostgreSQL's assignment casts in both dialects, so a value that does not fit is an
//! error.
//!
//! - `postgres`: the statements that only the PostgreSQL dialect has; `returning`: their results
//! - `defaults`: the values that a statement omits; `constraints`: unique keys, checks and foreign keys

mod constraints;
mod defaults;
mod postgres;
mod returning;

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::{self, Expr, Ident, ObjectName, Query, SelectItem, SetExpr, Spanned, TableWithJoins};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::postgres::{PgType, Target, assign, cast_to};
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_null};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Insert, OnConflict, TextType, folded, parse_query, postgres_source};
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

pub use self::constraints::{BoundConstraints, ConstrainedTable, Reference, UniqueColumns};
pub use self::defaults::GeneratedColumn;
pub use self::postgres::postgres_statement;
pub use self::returning::Returning;
use super::from::name_parts;
use super::insert::{is_implicitly_castable, nullable_throughout};
use super::{Binder, ResolvedRelation, implicit_cast};
use crate::plan::{Column, Node, Plan, Table, all_columns};

type Result<T> = std::result::Result<T, SqlError>;

/// A bound statement that changes the rows of a plain table (one without a connector).
#[derive(Debug, Clone)]
pub struct BoundWrite {
    pub table: Arc<Table>,
    /// The query that provides the input rows of the expressions. `None` for TRUNCATE, and for COPY, whose
    /// client sends the rows.
    pub query: Option<Plan>,
    /// Whether all rows are deleted first.
    pub truncates: bool,
    /// Whether the query is a join, which may yield a deleted row several times.
    pub may_repeat_rows: bool,
    /// The row to delete, as expressions over each row of the query.
    pub deleted: Option<Vec<ScalarExpr>>,
    /// The row to insert, as expressions over each row of the query.
    pub inserted: Option<Vec<ScalarExpr>>,
    /// The columns of `inserted` that get generated values.
    pub generated: Vec<GeneratedColumn>,
    /// The columns that an UPDATE assigns.
    pub updated_columns: Option<Vec<usize>>,
    pub on_conflict: ConflictAction,
    /// The keys whose conflicts `on_conflict` handles. Only [`ConflictAction::Skip`] can have several.
    pub conflict_keys: Vec<Vec<usize>>,
    pub returning: Option<Returning>,
}

/// How to handle an inserted row whose key already exists.
#[derive(Debug, Clone)]
pub enum ConflictAction {
    Fail,
    Skip,
    /// The last inserted row of each key wins.
    Replace,
    /// Updates the existing row. The expressions read the existing row, followed by the inserted one.
    Update {
        columns: Vec<ScalarExpr>,
        condition: Option<ScalarExpr>,
    },
}

/// An UPDATE or DELETE, in either dialect.
struct RowChange<'a> {
    table: Arc<Table>,
    /// The name by which expressions refer to the table.
    alias: &'a Ident,
    /// A query that lacks only its select list.
    query: Query,
    /// The SET clause of an UPDATE, or `None` for a DELETE.
    assignments: Option<Vec<(&'a Ident, Expr)>>,
}

/// How the unquoted name of a target column matches a declared name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameMatching {
    AsWritten,
    /// As in PostgreSQL.
    LowerCase,
    /// As written, or else in any letter case.
    AnyCase,
}

fn invalid(state: SqlState, message: impl Into<String>, span: Span) -> SqlError {
    SqlError::validation(state.error(message), span)
}

impl BoundWrite {
    fn new(table: Arc<Table>, query: Option<Plan>) -> Self {
        Self {
            table,
            query,
            truncates: false,
            may_repeat_rows: false,
            deleted: None,
            inserted: None,
            generated: Vec::new(),
            updated_columns: None,
            on_conflict: ConflictAction::Fail,
            conflict_keys: Vec::new(),
            returning: None,
        }
    }

    /// Creates the write that deletes all rows of `table`, for `TRUNCATE`.
    pub fn truncate(table: Arc<Table>) -> Self {
        Self { truncates: true, ..Self::new(table, None) }
    }
}

impl Binder<'_> {
    /// Resolves `name` to a plain table (one without a connector). Returns `None` for any other kind of
    /// object.
    ///
    /// # Errors
    /// When there is no such object.
    pub fn plain_table(&self, name: &ObjectName) -> Result<Option<Arc<Table>>> {
        Ok(match self.find(&name_parts(name)?, &BTreeMap::new(), name.span())? {
            ResolvedRelation::Table(table) if table.storage().is_some() => Some(table),
            _ => None,
        })
    }

    fn name_matching(&self, table: &Table, is_postgres: bool) -> NameMatching {
        if !is_postgres {
            NameMatching::AsWritten
        } else if self.names.has_exact_names(table) {
            NameMatching::LowerCase
        } else {
            NameMatching::AnyCase
        }
    }

    /// Binds an INSERT into a plain table.
    pub fn plain_insert(&mut self, table: Arc<Table>, insert: &Insert) -> Result<BoundWrite> {
        let span = insert.table.span();
        if !insert.partition.is_empty() {
            return Err(SqlError::validation(format!("Table '{}' has no partitions", table.name()), span));
        }

        let conflict_keys = match insert.on_conflict {
            Some(OnConflict::Nothing) => self.all_keys(&table)?,
            Some(OnConflict::Deduplicate) => Vec::from_iter(table.scanned_key()),
            None | Some(OnConflict::Error) => Vec::new(),
        };
        let on_conflict = match insert.on_conflict {
            _ if conflict_keys.is_empty() => ConflictAction::Fail,
            None | Some(OnConflict::Error) => ConflictAction::Fail,
            Some(OnConflict::Nothing) => ConflictAction::Skip,
            Some(OnConflict::Deduplicate) => ConflictAction::Replace,
        };
        let write = self.insert_query(table, &insert.columns, &insert.source, false, span)?;
        Ok(BoundWrite { truncates: insert.overwrite, on_conflict, conflict_keys, ..write })
    }

    fn insert_query(
        &mut self,
        table: Arc<Table>,
        columns: &[Ident],
        source: &Query,
        has_result: bool,
        span: Span,
    ) -> Result<BoundWrite> {
        let is_postgres = postgres_source(source).is_some();
        let mut targets = target_columns(&table, columns, self.name_matching(&table, is_postgres))?;
        let defaults = self.defaults(&table)?;

        let mut generated = Vec::new();
        let plan = if is_postgres {
            let mut source = source.clone();
            let mut kinds = column_type_kinds(&table, &targets);
            if let SetExpr::Values(values) = &*source.body {
                kinds.truncate(values.rows.first().map_or(0, |row| row.content.len()));
            }
            generated = defaults.substitute_in_values(&mut source, &targets)?;
            // Identity values and returned rows follow the query's order. SQLAlchemy matches its objects by it.
            let is_ordered = has_result || !defaults.omitted_identities(&[]).is_empty();
            self.postgres_rows(&source, &kinds, is_ordered)?
        } else {
            self.query(source)?
        };

        let mut values = all_columns(&plan.schema);
        let conditions = values.split_off(values.len() - generated.len());
        generated.iter_mut().zip(conditions).for_each(|(column, condition)| column.condition = condition);

        if is_postgres && columns.is_empty() {
            targets.truncate(values.len());
        }
        if values.len() != targets.len() {
            let message =
                format!("INSERT has {} expressions for {} target columns", values.len(), targets.len());
            return Err(invalid(SqlState::SyntaxError, message, span));
        }
        if generated.is_empty() {
            targets.iter().try_for_each(|column| defaults.check_assignable(*column))?;
        }
        generated.extend(defaults.omitted_identities(&targets));

        let parses_text = !is_postgres && matches!(*source.body, SetExpr::Values(_));
        let row = self.default_row(&defaults, &targets)?;
        let inserted = self.new_row(&table, row, targets.into_iter().zip(values), parses_text, span)?;
        Ok(BoundWrite { inserted: Some(inserted), generated, ..BoundWrite::new(table, Some(plan)) })
    }

    /// Binds a COPY, whose rows have one text column for each of `columns`. Also returns these columns.
    pub fn plain_copy(&mut self, table: Arc<Table>, columns: &[Ident]) -> Result<(BoundWrite, Vec<Field>)> {
        let targets = target_columns(&table, columns, self.name_matching(&table, true))?;
        let fields: Vec<Field> = targets.iter().map(|at| table.physical[*at].clone()).collect();
        let texts: Vec<Column> =
            fields.iter().map(|field| Column::new(&field.name, DataType::string())).collect();

        let defaults = self.defaults(&table)?;
        let generated = defaults.omitted_identities(&targets);
        let row = self.default_row(&defaults, &targets)?;

        let values = targets.into_iter().zip(all_columns(&texts));
        let inserted = self.new_row(&table, row, values, true, Span::empty())?;
        Ok((BoundWrite { inserted: Some(inserted), generated, ..BoundWrite::new(table, None) }, fields))
    }

    /// Binds a Flink SQL UPDATE of a plain table. Without `assignments`, it binds a DELETE.
    pub fn plain_change(
        &mut self,
        table: Arc<Table>,
        name: &ObjectName,
        assignments: Option<&[(Ident, Expr)]>,
        selection: Option<&Expr>,
    ) -> Result<BoundWrite> {
        let mut relation = select_template()?.from.remove(0);
        if let ast::TableFactor::Table { name: placeholder, .. } = &mut relation.relation {
            placeholder.clone_from(name);
        }

        let alias = Ident::with_quote('`', &table.path[2]);
        let query = query_of(vec![relation], selection.cloned())?;
        let assignments =
            assignments.map(|pairs| pairs.iter().map(|(name, value)| (name, value.clone())).collect());
        self.bind_row_change(RowChange { table, alias: &alias, query, assignments })
    }

    fn bind_row_change(
        &mut self,
        RowChange { table, alias, mut query, assignments }: RowChange<'_>,
    ) -> Result<BoundWrite> {
        let is_postgres = postgres_source(&query).is_some();
        let is_update = assignments.is_some();
        let may_repeat_rows = matches!(&*query.body, SetExpr::Select(select) if select.from.len() > 1);
        let (names, mut values): (Vec<&Ident>, Vec<Expr>) = assignments.into_iter().flatten().unzip();
        let targets = column_positions(&table, names, self.name_matching(&table, is_postgres))?;

        let defaults = self.defaults(&table)?;
        let mut generated = Vec::new();
        for (column, value) in targets.iter().zip(&mut values) {
            if !is_postgres {
                defaults.check_assignable(*column)?;
            } else if defaults.substitute(*column, value)? {
                generated.extend(defaults.generated(*column));
            }
        }
        if is_postgres {
            for (value, kind) in values.iter_mut().zip(column_type_kinds(&table, &targets)) {
                self.infer_assigned_parameter(value, &kind)?;
            }
        }

        let quote = if is_postgres { '"' } else { '`' };
        let old_value = |field: &Field| {
            Expr::CompoundIdentifier(vec![alias.clone(), Ident::with_quote(quote, &field.name)])
        };
        if let SetExpr::Select(select) = &mut *query.body {
            select.projection =
                table.physical.iter().map(old_value).chain(values).map(SelectItem::UnnamedExpr).collect();
        }

        let width = table.physical.len();
        let selected: Vec<usize> = (0..width).chain(targets.iter().copied()).collect();
        let plan = if is_postgres {
            self.postgres_query(&query, &column_type_kinds(&table, &selected))?
        } else {
            self.query(&query)?
        };

        let span = alias.span;
        let mut old = all_columns(&plan.schema);
        let new = old.split_off(width);
        let old = self.new_row(&table, null_row(&table), old.into_iter().enumerate(), false, span)?;
        let inserted = match is_update {
            true => Some(self.new_row(
                &table,
                old.clone(),
                targets.iter().copied().zip(new),
                !is_postgres,
                span,
            )?),
            false => None,
        };
        Ok(BoundWrite {
            may_repeat_rows,
            deleted: Some(old),
            inserted,
            generated,
            updated_columns: is_update.then_some(targets),
            ..BoundWrite::new(table, Some(plan))
        })
    }

    /// Assigns each of `values` to its position in `row`, converted to the column's type. With `parses_text`,
    /// a string converts to any type.
    fn new_row(
        &self,
        table: &Table,
        mut row: Vec<ScalarExpr>,
        values: impl Iterator<Item = (usize, ScalarExpr)>,
        parses_text: bool,
        span: Span,
    ) -> Result<Vec<ScalarExpr>> {
        for (at, value) in values {
            let field = &table.physical[at];
            let target = unconstrained_type(&field.data_type);
            let converted = match PgType::of_expr(&value) {
                PgType::Text if parses_text => cast_to(value, &Target::Exact(target.kind.clone()), self.ctx),
                _ => assign(value, &target.kind, self.ctx),
            };
            let value = converted.map_err(|error| error.at(span))?;

            let kind = &value.data_type().kind;
            if !is_implicitly_castable(kind, &target.kind) {
                let Field { name, data_type, .. } = field;
                let message = format!(
                    "column \"{name}\" is of type {} but expression is of type {kind}",
                    data_type.kind
                );
                return Err(invalid(SqlState::DatatypeMismatch, message, span));
            }
            row[at] = implicit_cast(value, &target, span)?;

            // Trim a CHAR's trailing blanks, which are insignificant, so that equal values are stored
            // identically.
            if let TypeKind::Char(_) = field.data_type.kind {
                let trimmed = streamkeeper_sql_expr::expr::call("RTRIM", vec![row[at].clone()]);
                row[at] = trimmed.map_err(|error| error.at(span))?;
            }
        }
        Ok(row)
    }
}

impl Plan {
    /// The rows of a `VALUES` list whose values are all literals.
    pub fn literal_rows(&self) -> Option<&[Vec<ScalarExpr>]> {
        let Node::Values { rows } = &self.node else { return None };
        let is_literal = |value: &ScalarExpr| matches!(value, ScalarExpr::Literal { .. });
        rows.iter().flatten().all(is_literal).then_some(rows)
    }
}

/// A column's type without NOT NULL and without a maximum length. The write enforces these constraints
/// itself, because a cast would silently truncate a value.
fn unconstrained_type(data_type: &DataType) -> DataType {
    match data_type.kind {
        _ if TextType::of(&data_type.kind).is_some() => nullable_throughout(data_type),
        TypeKind::Char(_) | TypeKind::Varchar(_) => DataType::string(),
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => TypeKind::Varbinary(MAX_LENGTH).into(),
        _ => nullable_throughout(data_type),
    }
}

fn stored_columns(table: &Table) -> Vec<Column> {
    table.physical.iter().map(|field| Column::new(&field.name, field.data_type.clone())).collect()
}

fn null_row(table: &Table) -> Vec<ScalarExpr> {
    table.physical.iter().map(|field| literal_null(unconstrained_type(&field.data_type))).collect()
}

fn column_type_kinds(table: &Table, columns: &[usize]) -> Vec<TypeKind> {
    columns.iter().map(|at| unconstrained_type(&table.physical[*at].data_type).kind).collect()
}

/// The positions of the listed columns. An empty list stands for all.
fn target_columns(table: &Table, names: &[Ident], matching: NameMatching) -> Result<Vec<usize>> {
    if names.is_empty() {
        Ok((0..table.physical.len()).collect())
    } else {
        column_positions(table, names, matching)
    }
}

/// Resolves column names, which must be distinct, to their positions.
fn column_positions<'a>(
    table: &Table,
    names: impl IntoIterator<Item = &'a Ident>,
    matching: NameMatching,
) -> Result<Vec<usize>> {
    let mut positions = Vec::new();
    for name in names {
        let wanted = if matching == NameMatching::LowerCase { folded(name) } else { name.value.clone() };
        let ignores_case = matching == NameMatching::AnyCase && name.quote_style.is_none();
        let exact = table.physical.iter().position(|field| field.name == wanted);
        let in_any_case =
            |field: &Field| ignores_case && field.name.to_lowercase() == name.value.to_lowercase();

        let Some(at) = exact.or_else(|| table.physical.iter().position(in_any_case)) else {
            let message = format!(
                "column \"{}\" of table \"{}\" does not exist, or is computed",
                name.value, table.path[2]
            );
            return Err(invalid(SqlState::UndefinedColumn, message, name.span));
        };
        if positions.contains(&at) {
            let message = format!("column \"{}\" specified more than once", name.value);
            return Err(invalid(SqlState::DuplicateColumn, message, name.span));
        }
        positions.push(at);
    }
    Ok(positions)
}

fn select_template() -> Result<ast::Select> {
    match *parse_query("SELECT 1 FROM t")?.body {
        SetExpr::Select(select) => Ok(*select),
        _ => unreachable!("the text is a SELECT"),
    }
}

/// Builds the query `SELECT 1 FROM <from> WHERE <selection>`.
fn query_of(from: Vec<TableWithJoins>, selection: Option<Expr>) -> Result<Query> {
    let select = ast::Select { from, selection, ..select_template()? };
    Ok(Query { body: Box::new(SetExpr::Select(Box::new(select))), ..*parse_query("SELECT 1")? })
}
