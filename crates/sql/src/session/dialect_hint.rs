//! Points from an error in Flink SQL to the PostgreSQL dialect.
//!
//! Invariant: the hint is added only if that dialect gets past the stage that has failed, so no list of
//! PostgreSQL's constructs has to be maintained.

use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Dialect, ParameterValues, Spanned, Statement, parse_script_in};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;

use super::postgres::stored_query;
use super::{Result, Session};

/// How the user of a client selects the PostgreSQL dialect, as an imperative clause.
#[derive(Debug, Clone, Copy)]
pub struct DialectHint(pub &'static str);

impl DialectHint {
    /// Like [`parse_script_in`], with the hint in the error of a script that has PostgreSQL's syntax.
    ///
    /// # Errors
    /// The first error in the text.
    pub fn parse(
        self,
        text: &str,
        dialect: Dialect,
        values: Option<&ParameterValues>,
    ) -> Result<Vec<Spanned<Statement>>> {
        match parse_script_in(text, dialect, values) {
            Err(error) if parse_script_in(text, Dialect::Postgres, values).is_ok() => {
                Err(self.append_to(error))
            }
            parsed => parsed,
        }
    }

    /// Adds the hint to the error of the session's last statement, whose text is `source`, if that statement is
    /// valid only in the PostgreSQL dialect.
    pub fn explain(self, error: SqlError, session: &Session, source: &str) -> SqlError {
        let is_valid_in = |dialect| {
            let parsed = parse_script_in(source, dialect, None);
            parsed.is_ok_and(|parsed| parsed.iter().all(|statement| session.can_bind(&statement.node)))
        };
        match bounded(|| is_valid_in(Dialect::Postgres) && !is_valid_in(Dialect::Flink)) {
            Ok(true) => self.append_to(error),
            _ => error,
        }
    }

    fn append_to(self, mut error: SqlError) -> SqlError {
        let message = &mut error.message;
        if !message.ends_with(['.', '?']) {
            message.push('.');
        }
        message.push_str(&format!(" For PostgreSQL's syntax, {}", self.0));
        error
    }
}

impl Session {
    /// Whether the queries of a statement are valid. It reuses the files and tables of the last statement.
    fn can_bind(&self, statement: &Statement) -> bool {
        match statement {
            _ if self.writes_plain_table(statement) => {
                let ctx = self.context();
                let names = self.resolver(&ctx);
                super::plain::bind_write(&mut Binder::new(&names, &ctx), statement).is_ok()
            }
            Statement::Explain { statement, .. } | Statement::Execute(statement) => self.can_bind(statement),
            Statement::Query(query) => self.bind_query(query).is_ok(),
            Statement::Insert(insert) => self.bind(std::slice::from_ref(&**insert)).is_ok(),
            Statement::StatementSet(inserts) => self.bind(inserts).is_ok(),
            _ => stored_query(statement).is_none_or(|query| self.bind_query(query).is_ok()),
        }
    }
}
