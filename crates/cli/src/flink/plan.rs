//! Plans a script locally, and selects the queries to compare.
//!
//! Invariant: a statement that cannot be compared is rejected with its source location, before anything runs.

use std::collections::HashMap;
use std::sync::Arc;

use sqlparser::ast::{Expr, ObjectName, OrderByKind, Query, Value};
use sqlparser::tokenizer::{Location, Span};
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_sql::config::MAX_RESULT_ROWS;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{ColumnKind, Spanned, Statement, parse_statement};
use streamkeeper_types::schema::Field;

use super::queries;
use super::rows::RowCollector;
use super::session::Script;

/// Number of characters of a query that serve as its title.
const MAX_TITLE_CHARS: usize = 60;

/// The target table of each INSERT, by the offset of its query.
pub(super) fn insert_targets(script: &Script) -> HashMap<usize, ObjectName> {
    let mut targets = HashMap::new();
    for statement in &script.statements {
        let inserts = match &statement.node {
            Statement::Insert(insert) => std::slice::from_ref(&**insert),
            Statement::StatementSet(inserts) => inserts,
            Statement::Execute(inner) => match &**inner {
                Statement::Insert(insert) => std::slice::from_ref(&**insert),
                _ => continue,
            },
            _ => continue,
        };
        let source = &script.text[statement.span.clone()];
        let queries = queries::query_offsets(source);
        targets.extend(
            queries
                .into_iter()
                .zip(inserts)
                .map(|(query, insert)| (statement.span.start + query, insert.table.clone())),
        );
    }
    targets
}

/// What `compare` does with a statement.
pub(super) enum StatementAction {
    /// Skip the statement, which only displays information.
    Skip,
    /// Execute the statement, because later statements depend on it.
    Execute,
    Compare(Box<PlannedQuery>),
}

/// A query that is ready to run locally.
pub(super) struct PlannedQuery {
    pub(super) title: String,
    pub(super) columns: Vec<Field>,
    pub(super) job: PlannedJob,
    pub(super) config: Config,
    pub(super) rows: Arc<RowCollector>,
}

/// Plans the script in the local session.
pub(super) struct ComparisonPlanner<'a> {
    pub(super) script: &'a Script,
    pub(super) session: &'a mut Session,
    /// The target tables of the INSERTs, which `compare` does not write to. Each name maps to the text
    /// `TABLE <path> (`, which identifies the table's DDL.
    pub(super) written_tables: HashMap<String, String>,
}

impl ComparisonPlanner<'_> {
    /// Plans a statement. `target` is the target table if the statement is an INSERT's query.
    pub(super) fn plan_statement(
        &mut self,
        statement: &Spanned<Statement>,
        target: Option<&ObjectName>,
    ) -> Result<StatementAction, SqlError> {
        let unsupported = |reason: String| {
            let location = Location::new(statement.line, statement.column);
            SqlError::new(ErrorKind::Unsupported, reason).at(Span::new(location, location))
        };
        match &statement.node {
            Statement::Query(_) => {}
            Statement::Show(_)
            | Statement::Describe { .. }
            | Statement::Explain { .. }
            | Statement::Set(None) => {
                return Ok(StatementAction::Skip);
            }
            Statement::CreateTable(create) if create.as_query.is_some() => {
                return Err(unsupported(
                    "CREATE TABLE … AS writes to a table: write it as CREATE TABLE and INSERT".into(),
                ));
            }
            Statement::CompilePlan { .. } | Statement::ExecutePlan(_) | Statement::Execute(_) => {
                return Err(unsupported("only SELECTs and INSERTs can be compared".into()));
            }
            other => {
                self.session.execute(other)?;
                self.print_notices();
                return Ok(StatementAction::Execute);
            }
        }

        let rows = Arc::new(RowCollector::default());
        self.session.collect_into(Some(rows.clone()));
        let StatementResult::Job(job) = self.session.execute(&statement.node)? else {
            return Ok(StatementAction::Skip);
        };
        self.print_notices();
        let Some(query) = job.query.clone() else { return Ok(StatementAction::Skip) };

        if query.limit.is_some_and(|limit| limit > 0) {
            return Err(unsupported(
                "a LIMIT without ORDER BY returns arbitrary rows, which may differ in Flink: add an \
                 ORDER BY"
                    .into(),
            ));
        }
        if !query.bounded {
            return Err(unsupported(
                "this query's input is unbounded, so there are no final rows to compare: use bounded \
                 tables, for example with 'scan.bounded.mode', 'number-of-rows' or files"
                    .into(),
            ));
        }
        for definition in &job.definitions {
            if let Some((name, _)) =
                self.written_tables.iter().find(|(_, prefix)| definition.contains(prefix.as_str()))
            {
                return Err(unsupported(format!(
                    "this query reads {name}, which an earlier INSERT writes; compare writes \
                     nothing, so run the INSERT first, and compare this query in a separate script"
                )));
            }
            if has_random_rows(definition) {
                return Err(unsupported(
                    "this query reads a table with random rows ('connector' = 'datagen'), which \
                     differ in Flink; fields with 'kind' = 'sequence' are the same in both"
                        .into(),
                ));
            }
        }

        let source = &self.script.text[statement.span.clone()];
        let title = match target {
            Some(table) => {
                let (path, _) = self.session.catalog().resolve(table)?;
                self.written_tables.insert(table.to_string(), format!("TABLE {} (", path.quoted()));
                format!("INSERT INTO {table}")
            }
            None => shorten(source),
        };

        let columns = query.columns;
        let max_rows = usize::try_from(self.session.config().integer(MAX_RESULT_ROWS)).unwrap_or(usize::MAX);
        rows.begin(&columns, max_rows).map_err(|error| unsupported(error.to_string()))?;
        Ok(StatementAction::Compare(Box::new(PlannedQuery {
            title,
            columns,
            job: *job,
            config: self.session.config().clone(),
            rows,
        })))
    }

    fn print_notices(&mut self) {
        self.session.take_warnings().iter().for_each(|warning| relay_warning!("{warning}"));
        crate::output::screen::print_notes(&self.session.take_notes());
    }
}

/// Whether a table uses `datagen` with non-sequence columns.
fn has_random_rows(definition: &str) -> bool {
    let Ok(Spanned { node: Statement::CreateTable(create), .. }) = parse_statement(definition) else {
        return false;
    };
    let option = |key: &str| {
        create.options.iter().find(|(option_key, _)| option_key == key).map(|(_, value)| value.as_str())
    };
    let is_sequence = |name: &str| option(&format!("fields.{name}.kind")) == Some("sequence");
    let mut physical = create.columns.iter().filter(|column| matches!(column.kind, ColumnKind::Physical(_)));
    option("connector") == Some("datagen") && !physical.all(|column| is_sequence(&column.name.value))
}

/// Shortens a query for use as a title.
fn shorten(query: &str) -> String {
    let words = query.split_whitespace().collect::<Vec<_>>().join(" ");
    match words.char_indices().nth(MAX_TITLE_CHARS) {
        Some((end, _)) => format!("{}…", &words[..end]),
        None => words,
    }
}

/// The result column indexes of the ORDER BY keys, up to the first key that is not a result column.
pub(super) fn sort_columns(query: &Query, columns: &[Field]) -> Vec<usize> {
    let Some(OrderByKind::Expressions(keys)) = query.order_by.as_ref().map(|order| &order.kind) else {
        return Vec::new();
    };
    let column = |expr: &Expr| match expr {
        Expr::Identifier(name) => columns.iter().position(|column| column.name == name.value),
        Expr::Value(value) => match &value.value {
            Value::Number(number, _) => {
                number.parse::<usize>().ok()?.checked_sub(1).filter(|index| *index < columns.len())
            }
            _ => None,
        },
        _ => None,
    };
    keys.iter().map_while(|key| column(&key.expr)).collect()
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql_parser::parser::parse_query;
    use streamkeeper_types::schema::{DataType, TypeKind};

    use super::*;

    #[test]
    fn sort_columns_end_at_the_first_key_missing_from_the_result() {
        let columns = [Field::new("a", DataType::string()), Field::new("n", TypeKind::Int.into())];
        let sort_columns_of =
            |query: &str| sort_columns(&parse_query(query).expect("query should parse"), &columns);
        assert_eq!(sort_columns_of("SELECT a, n FROM t ORDER BY n DESC, 1, b, a"), [1, 0]);
        assert!(sort_columns_of("SELECT a, n FROM t").is_empty());
    }

    #[test]
    fn tables_with_random_rows_are_detected() {
        let table = |options: &str| {
            format!("CREATE TABLE t (a INT, b AS a + 1) WITH ('connector' = 'datagen'{options})")
        };
        assert!(has_random_rows(&table("")));
        assert!(!has_random_rows(&table(", 'fields.a.kind' = 'sequence'")));
        assert!(!has_random_rows("CREATE TABLE t (a INT) WITH ('connector' = 'filesystem')"));
    }
}
