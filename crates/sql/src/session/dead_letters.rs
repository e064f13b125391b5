//! Resolves the dead-letter table of a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::Expr;
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::parse_expression;
use streamkeeper_sql_planner::binder::{RelationResolver, ResolvedRelation};
use streamkeeper_sql_planner::catalog::{CatalogObject, DEFAULT_CATALOG, ObjectPath, stand_in};
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::{Result, Session};
use crate::physical::lower::dead_letter_table_error;

impl Session {
    /// The dead-letter table of a job with these sinks. A query that writes no table has none. Resolving the
    /// table adds it to the job's definitions.
    pub(super) fn dead_letter_table(&self, sinks: &[SinkPlan]) -> Result<Option<Arc<Table>>> {
        if sinks.iter().all(SinkPlan::is_query) {
            return Ok(None);
        }
        self.configured_dead_letter_table()
    }

    /// The statements that recreate the session's dead-letter table, if it has a valid one.
    pub fn dead_letter_definitions(&self) -> Vec<String> {
        let Ok(Some(resolved)) = self.configured_dead_letter_table() else { return Vec::new() };
        let [catalog, database, object] = resolved.path.clone();
        let path = ObjectPath { catalog, database, object };
        let found = self.catalog.find(&path, Span::empty());
        let Ok(CatalogObject::Table(table)) = found.as_deref() else { return Vec::new() };

        let Ok(table) =
            super::connections::connected(&self.catalog, table, &Default::default(), Span::empty())
        else {
            return Vec::new();
        };

        let mut statements = Vec::new();
        if path.catalog != DEFAULT_CATALOG {
            statements.push(stand_in(&path.catalog));
        }
        statements.push(format!("CREATE DATABASE IF NOT EXISTS {}", path.parent().quoted()));
        statements.push(table.show_create(&path, self.catalog.is_temporary(&path)));
        statements
    }

    /// The value of the setting, which is empty without a dead-letter table.
    pub(super) fn dead_letter_table_name(&self) -> &str {
        self.config.get(DEAD_LETTER_TABLE).unwrap_or_default().trim()
    }

    fn configured_dead_letter_table(&self) -> Result<Option<Arc<Table>>> {
        let name = self.dead_letter_table_name();
        if name.is_empty() {
            return Ok(None);
        }

        let path = match parse_expression(name) {
            Ok(Expr::Identifier(name)) => vec![name.value],
            Ok(Expr::CompoundIdentifier(names)) => names.into_iter().map(|name| name.value).collect(),
            _ => vec![name.to_owned()],
        };
        let ctx = self.context();
        match self.resolver(&ctx).find(None, &path, &BTreeMap::new(), Span::empty()) {
            Ok(ResolvedRelation::Table(table)) if table.stream.is_none() && !table.is_materialized() => {
                Ok(Some(table))
            }
            Ok(_) => Err(dead_letter_table_error(name, "it is not a table with a connector")),
            Err(error) => {
                Err(SqlError { state: error.state, ..dead_letter_table_error(name, &error.message) })
            }
        }
    }
}
