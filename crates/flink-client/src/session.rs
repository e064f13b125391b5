//! The SQL session of one `TableEnvironment`.
//!
//! The session's catalog is the source of truth. Flink's Table API resolves names in the program, so each
//! response describes what the statement has changed, and `CatalogMirror.java` applies the same change to the
//! program's catalog.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql::config::dialect;
use streamkeeper_sql::session::{QueryRows, Session, StatementResult};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{
    CreateView, DescribeObject, Drop, DropKind, ExplainDetail, Statement, parse_script_in, portable_text,
};
use streamkeeper_sql_planner::catalog::CatalogObject;

use crate::protocol::RequestError;

/// The temporary view through which a query is described.
const DESCRIBED_VIEW: &str = "$described";

/// Maximum number of distinct warnings that a session logs.
const MAX_WARNINGS: usize = 100;

pub(crate) struct ProgramSession {
    session: Session,
    /// The settings that the program has made through Flink's API.
    settings: BTreeMap<String, String>,
    /// The warnings that were already logged. A statement may be planned more than once, but each warning is
    /// logged once.
    logged_warnings: BTreeSet<String>,
}

/// The outcome of a statement.
pub(crate) struct ExecutedStatement {
    pub(crate) result: StatementResult,
    /// The statement's SQL text, as it is stored in the job specification.
    pub(crate) text: String,
    /// The state of the catalog, and the statement's effect on it.
    pub(crate) catalog: Value,
}

impl ProgramSession {
    pub(crate) fn new(session: Session) -> Self {
        Self { session, settings: BTreeMap::new(), logged_warnings: BTreeSet::new() }
    }

    pub(crate) fn sql_session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn configure(&mut self, settings: BTreeMap<String, String>) -> Result<Value, RequestError> {
        let removed: Vec<String> =
            self.settings.keys().filter(|key| !settings.contains_key(*key)).cloned().collect();
        for key in removed {
            self.settings.remove(&key);
            self.run(&Statement::Reset(Some(key)), "")?;
        }
        for (key, value) in settings {
            if self.settings.get(&key) != Some(&value) {
                self.run(&Statement::Set(Some((key.clone(), value.clone()))), "")?;
                self.settings.insert(key, value);
            }
        }
        Ok(Value::Null)
    }

    /// Returns the statement without its `;`, whether it is a query, and the tables that its job writes to.
    pub(crate) fn classify(&self, sql: &str) -> Result<Value, RequestError> {
        let (statement, text) = self.parse(sql)?;
        let sinks: Vec<Value> = sink_tables(&statement).iter().map(|name| self.object_path(name)).collect();
        Ok(json!({
            "text": text,
            "query": matches!(statement, Statement::Query(_)),
            "insert": matches!(statement, Statement::Insert(_)),
            "sinks": sinks,
        }))
    }

    /// Describes a query's columns through a temporary view, because only DESCRIBE marks the time attributes.
    pub(crate) fn describe(&mut self, sql: &str) -> Result<Value, RequestError> {
        let Statement::Query(query) = self.parse(sql)?.0 else { return Err(not_a_query_error()) };
        let name = ObjectName::from(vec![Ident::with_quote('`', DESCRIBED_VIEW)]);
        let view = CreateView {
            or_replace: false,
            temporary: true,
            if_not_exists: false,
            name: name.clone(),
            columns: Vec::new(),
            comment: None,
            query,
        };
        self.run(&Statement::CreateView(Box::new(view)), sql)?;

        let describe =
            Statement::Describe { object: DescribeObject::Table, extended: false, name: name.clone() };
        let described = self.run(&describe, sql);

        // Drop the view even if describing it has failed.
        let drop = Drop {
            kind: DropKind::View,
            temporary: true,
            system: false,
            if_exists: false,
            name,
            cascade: false,
        };
        self.run(&Statement::Drop(drop), sql)?;

        match described? {
            StatementResult::Table { rows, .. } => Ok(json!({ "rows": rows })),
            _ => Err(not_a_query_error()),
        }
    }

    pub(crate) fn plan(&mut self, sql: &str) -> Result<Value, RequestError> {
        let statement @ Statement::Query(_) = self.parse(sql)?.0 else { return Err(not_a_query_error()) };
        let StatementResult::Job(job) = self.run(&statement, sql)? else { return Err(not_a_query_error()) };
        let rows = job.query.as_ref().ok_or_else(not_a_query_error)?;
        Ok(json!({ "types": result_types(rows), "updating": rows.changelog }))
    }

    pub(crate) fn execute(&mut self, sql: &str) -> Result<ExecutedStatement, RequestError> {
        let (statement, text) = self.parse(sql)?;
        if let Some(reason) = unsupported_reason(&statement) {
            return Err(RequestError::sql(&SqlError::new(ErrorKind::Unsupported, reason), sql));
        }
        let result = self.run(&statement, sql)?;
        let catalog = self.session.catalog();
        let catalog = json!({
            "catalogs": catalog.catalogs(),
            "current": [&catalog.current().catalog, &catalog.current().database],
            "effect": self.catalog_effect(&statement),
        });
        Ok(ExecutedStatement { result, text, catalog })
    }

    pub(crate) fn describe_table(&self, path: [String; 3]) -> Result<Value, RequestError> {
        let catalog = self.session.catalog();
        let name = ObjectName::from(path.map(|part| Ident::with_quote('`', part)).to_vec());
        let object = match catalog.resolve(&name) {
            Ok((_, object)) => object,
            Err(error)
                if matches!(error.state, Some(SqlState::UndefinedTable | SqlState::UndefinedObject)) =>
            {
                return Ok(Value::Null);
            }
            Err(error) => return Err(RequestError::sql(&error, "")),
        };
        Ok(match &*object {
            CatalogObject::Connection(_) => Value::Null,
            CatalogObject::View(view) => json!({ "query": view.text, "comment": view.comment }),
            CatalogObject::Table(table) => json!({
                "options": table.options.iter().cloned().collect::<BTreeMap<_, _>>(),
                "partitionKeys": table.partition_keys.iter().map(|key| &key.value).collect::<Vec<_>>(),
                "comment": table.comment,
            }),
        })
    }

    fn parse(&self, sql: &str) -> Result<(Statement, String), RequestError> {
        let rejected = |error: SqlError| RequestError::sql(&error, sql);
        let statements = parse_script_in(sql, dialect(self.session.config()), None).map_err(rejected)?;
        let [statement] = <[_; 1]>::try_from(statements).map_err(|statements| {
            let message = format!("only a single statement is supported, but found {}", statements.len());
            rejected(SqlError::new(ErrorKind::Validation, message))
        })?;
        let text = portable_text(&statement.node, sql.get(statement.span.clone()).unwrap_or_default());
        Ok((statement.node, text))
    }

    fn run(&mut self, statement: &Statement, sql: &str) -> Result<StatementResult, RequestError> {
        self.session.keep_results(Default::default());
        let result = self.session.execute(statement);
        for warning in [self.session.take_warnings(), self.session.take_notes()].concat() {
            if self.logged_warnings.len() < MAX_WARNINGS && self.logged_warnings.insert(warning.clone()) {
                relay_warning!("{warning}");
            }
        }
        result.map_err(|error| RequestError::sql(&error, sql))
    }

    /// Resolves a name to the JSON array `[catalog, database, object]`, or to null if the name is malformed.
    fn object_path(&self, name: &ObjectName) -> Value {
        let path = self.session.catalog().path(name);
        path.map_or(Value::Null, |path| json!([path.catalog, path.database, path.object]))
    }

    /// The catalog change that the program must apply to its own catalog after a statement has succeeded.
    fn catalog_effect(&self, statement: &Statement) -> Value {
        let table = |name: &ObjectName, is_removed: bool| {
            let catalog = self.session.catalog();
            let is_temporary = catalog.path(name).is_ok_and(|path| catalog.is_temporary(&path));
            json!({ "table": self.object_path(name), "temporary": is_temporary, "removed": is_removed })
        };
        match statement {
            Statement::CreateTable(create) => table(&create.name.0, false),
            Statement::CreateView(create) => table(&create.name, false),
            Statement::AlterTable { name, .. } | Statement::AlterView { name, .. } => table(name, false),
            Statement::Drop(drop) if matches!(drop.kind, DropKind::Table | DropKind::View) => {
                table(&drop.name, true)
            }
            Statement::CreateFunction(create) | Statement::AlterFunction(create) => json!({
                "function": self.object_path(&create.name),
                "class": create.class_name,
                "language": create.language.as_deref().unwrap_or("JAVA"),
                "jars": create.jars,
                "system": create.system,
                "temporary": create.temporary,
                "replace": matches!(statement, Statement::AlterFunction(_)),
            }),
            Statement::Drop(drop) if drop.kind == DropKind::Function => {
                json!({ "function": self.object_path(&drop.name) })
            }
            Statement::AddJar(jar) => json!({ "jar": jar }),
            _ => Value::Null,
        }
    }
}

/// The SQL types of a query's columns.
pub(crate) fn result_types(rows: &QueryRows) -> Vec<String> {
    rows.columns.iter().map(|column| column.data_type.to_string()).collect()
}

fn not_a_query_error() -> RequestError {
    "the statement is not a query".to_owned().into()
}

/// The tables that a statement's job writes to.
fn sink_tables(statement: &Statement) -> Vec<&ObjectName> {
    match statement {
        Statement::Insert(insert) => vec![&insert.table],
        Statement::StatementSet(inserts) => inserts.iter().map(|insert| &insert.table).collect(),
        Statement::CreateTable(create) if create.as_query.is_some() => vec![&create.name.0],
        Statement::Execute(statement) => sink_tables(statement),
        _ => Vec::new(),
    }
}

/// The error message for a statement that SQL scripts support but programs do not, or `None` if it is
/// supported.
fn unsupported_reason(statement: &Statement) -> Option<&'static str> {
    match statement {
        Statement::BeginStatementSet | Statement::EndStatementSet => {
            Some("BEGIN STATEMENT SET is not supported in a program: use createStatementSet()")
        }
        Statement::CompilePlan { .. } | Statement::ExecutePlan(_) => {
            Some("compiled plans are not supported in a program: execute the INSERT statements")
        }
        Statement::Explain { details, .. } if details.contains(&ExplainDetail::Analyze) => {
            Some("EXPLAIN ANALYZE is not supported in a program: use `streamkeeper sql`")
        }
        Statement::Execute(statement) => unsupported_reason(statement),
        _ => None,
    }
}
