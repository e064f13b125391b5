//! Session support for the PostgreSQL dialect and its clients.

use std::collections::{BTreeMap, BTreeSet};

use sqlparser::ast::{ObjectName, ObjectNamePart, Query, Spanned};
use streamkeeper_sql_expr::expr::EvalContext;
use streamkeeper_sql_expr::expr::parameter::Parameters;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    AlterMaterializedTable, AlterView, Dialect, Statement, postgres_source,
};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::binder::postgres::differences::differences;
use streamkeeper_sql_planner::binder::postgres::{with_interval_texts, with_record_texts};
use streamkeeper_sql_planner::catalog::{
    Catalog, DEFAULT_CATALOG, DEFAULT_DATABASE, DatabasePath, ObjectPath,
};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_types::schema::DataType;

use super::{Result, Session};
use crate::config::dialect;

/// Resolves a name in a query that is `stored_in` a database, or else in the current statement.
pub(super) fn path_from(
    catalog: &Catalog,
    stored_in: Option<&DatabasePath>,
    name: &ObjectName,
) -> Result<ObjectPath> {
    match stored_in {
        Some(database) => catalog.path_in(database, name),
        None => catalog.path(name),
    }
}

/// Restores the catalog's letter case in the unquoted parts of a table name. The parser has folded these
/// parts to lower case. If the first of three parts is not a catalog but the client's database, it is removed.
///
/// In a statement of a PostgreSQL client, only the names of Flink's own objects are respelled.
pub(super) fn respell(
    catalog: &Catalog,
    stored_in: Option<&DatabasePath>,
    name: &mut ObjectName,
    is_client_database: impl Fn(&str) -> bool,
) {
    let respelled = |part: &mut ObjectNamePart, catalog_names: Vec<String>| {
        if let ObjectNamePart::Identifier(part) = part
            && part.quote_style.is_none()
            && !catalog_names.contains(&part.value)
            && let Some(spelling) =
                catalog_names.into_iter().find(|spelling| spelling.to_lowercase() == part.value)
        {
            part.value = spelling;
        }
    };
    if let [ObjectNamePart::Identifier(first), _, _] = &name.0[..]
        && path_from(catalog, stored_in, name).is_err()
        && is_client_database(&first.value)
    {
        name.0.remove(0);
    }

    let mut declared = name.clone();
    if let [.., database, _] = &mut declared.0[..] {
        respelled(database, catalog.bare_databases().map(|(name, _)| name.to_owned()).collect());
    }
    if let Some(path) =
        path_from(catalog, stored_in, &declared).ok().filter(|path| catalog.object(path).is_none())
    {
        let is_searched = stored_in.is_none() && declared.0.len() == 1;
        let databases = if is_searched { catalog.searched_databases() } else { vec![path.parent()] };
        let names = databases.iter().flat_map(|database| catalog.names(database)).map(|(name, _)| name);
        if let Some(table) = declared.0.last_mut() {
            respelled(table, names.collect());
        }
    }

    let needs_exact_name = |path: ObjectPath| {
        catalog.has_exact_names(&path.catalog)
            && catalog.object(&path).is_some_and(|object| object.has_postgres_rules())
    };
    if declared != *name && (stored_in.is_some() || !catalog.path(&declared).is_ok_and(needs_exact_name)) {
        *name = declared;
    }
}

/// Rejects a materialized view with duplicate column names, such as those of two `count` calls.
pub(super) fn check_column_names(query: &Query, plan: &Plan) -> Result<()> {
    if postgres_source(query).is_none() {
        return Ok(());
    }

    let mut seen = BTreeSet::new();
    match plan.schema.iter().find(|column| !seen.insert(&column.name)) {
        Some(column) => {
            let message = format!("column \"{}\" specified more than once; name it with AS", column.name);
            Err(SqlError::validation(message, query.span()))
        }
        None => Ok(()),
    }
}

/// The query of a statement that defines a view or materialized table, or inserts its rows.
pub(super) fn stored_query(statement: &Statement) -> Option<&Query> {
    match statement {
        Statement::CreateView(create) => Some(&create.query),
        Statement::CreateMaterializedTable(create) => create.table.as_query.as_deref(),
        Statement::AlterView { operation: AlterView::As(query), .. }
        | Statement::AlterMaterializedTable { operation: AlterMaterializedTable::As(query), .. } => {
            Some(query)
        }
        Statement::CreateTable(create) => create.as_query.as_deref(),
        Statement::Insert(insert) => Some(&insert.source),
        _ => None,
    }
}

impl Session {
    /// Declares that the client speaks PostgreSQL's protocol. Queries in the PostgreSQL dialect then return
    /// ROW values in the text form of a `record`.
    pub fn serve_postgres_client(&mut self) {
        self.has_postgres_client = true;
    }

    /// Sets the database that a PostgreSQL client is connected to. Its name can stand for the current catalog.
    pub fn set_client_database(&mut self, database: &str) {
        self.client_database = Some(database.to_owned());
        self.catalog.set_client_database(database);
    }

    /// Sets the [search path](Catalog::set_search_path) of a PostgreSQL client.
    pub fn set_search_path(&mut self, databases: Vec<String>) {
        self.catalog.set_search_path(databases);
    }

    /// Undoes `USE CATALOG`, so that the search path applies again.
    pub fn use_default_catalog(&mut self) {
        if self.catalog.current().catalog != DEFAULT_CATALOG {
            // The caller sets the search path before the next statement.
            let _ = self.catalog.enter(DatabasePath::of_default(DEFAULT_DATABASE));
        }
    }

    /// Sets the time that `now()` returns in batch mode, in milliseconds since the epoch.
    pub fn set_transaction_start(&mut self, start_ms: i64) {
        self.transaction_start_ms = Some(start_ms);
    }

    /// Adapts a query's result to the client. The shell, a notebook and the SQL Gateway have no type for
    /// PostgreSQL's `interval`.
    pub(super) fn with_client_types(&self, query: &Query, plan: Plan) -> Result<Plan> {
        if dialect(&self.config) == Dialect::Postgres {
            with_interval_texts(plan, &self.context())
        } else if self.has_postgres_client && postgres_source(query).is_some() {
            with_record_texts(plan, &self.context())
        } else {
            Ok(plan)
        }
    }

    /// Binds the query of a statement, and returns the types of its parameters by their index.
    ///
    /// # Errors
    /// When the query is invalid.
    pub fn describe_parameters(&mut self, statement: &Statement) -> Result<BTreeMap<usize, DataType>> {
        bounded(|| {
            self.reset_statement_state();
            let parameters = Parameters::default();
            let ctx = EvalContext { parameters: Some(parameters.clone()), ..self.context() };
            let names = self.resolver(&ctx);
            let mut binder = Binder::new(&names, &ctx);
            let statement =
                if let Statement::Explain { statement, .. } = statement { statement } else { statement };
            match (statement, stored_query(statement)) {
                _ if self.writes_plain_table(statement) => {
                    drop(super::plain::bind_write(&mut binder, statement)?)
                }
                (Statement::Insert(insert), _) => drop(binder.insert(insert)?),
                (Statement::Query(query), _) => drop(binder.query(query)?),
                (_, query) => drop(query.map(|query| binder.query(query)).transpose()?),
            }
            Ok(parameters.types())
        })?
    }

    /// Returns a notice for a PostgreSQL client whose statement stores or inserts a query as Flink SQL, if
    /// that query could return different results as a PostgreSQL SELECT. An invalid query gets no notice,
    /// because executing the statement reports the error.
    pub fn dialect_notice(&mut self, statement: &Statement) -> Option<String> {
        let query = stored_query(statement).filter(|query| postgres_source(query).is_none())?;
        self.reset_statement_state();
        let dialect_differences =
            bounded(|| self.bind_query(query).map(|plan| differences(&plan))).ok()?.ok()?;
        let remedy = match statement {
            Statement::CreateMaterializedTable(_) => {
                ". CREATE MATERIALIZED VIEW computes PostgreSQL's results"
            }
            _ => "",
        };
        let summary = dialect_differences.into_iter().collect::<Vec<_>>().join("; ");
        if summary.is_empty() {
            return None;
        }
        Some(format!("this query is read as Flink SQL, in which {summary}{remedy}"))
    }
}
