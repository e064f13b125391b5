//! Determines whether a query references system tables or user tables.

use std::ops::ControlFlow;

use sqlparser::ast::{Query, SetExpr, TableFactor, Visit, Visitor};

use crate::names::{fold_identifier, split_schema_and_name};
use crate::tables;

/// The kind of tables that a query references, ignoring its own common table expressions and table functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReferencedTables {
    /// No tables.
    Nothing,
    /// Only tables of `pg_catalog` and `information_schema`.
    Catalog,
    /// At least one user table.
    Users,
}

/// Classifies the tables that the query references.
pub fn reads(query: &Query) -> ReferencedTables {
    let mut finder = TableFinder::default();
    let _ = query.visit(&mut finder);
    if finder.has_unnamed_input || !finder.user_tables.is_empty() {
        ReferencedTables::Users
    } else if finder.reads_system_table {
        ReferencedTables::Catalog
    } else {
        ReferencedTables::Nothing
    }
}

/// The schema, if any, and the name of each user table or view in the query's FROM clauses.
pub fn user_tables(query: &Query) -> Vec<(Option<String>, String)> {
    let mut finder = TableFinder::default();
    let _ = query.visit(&mut finder);
    finder.user_tables
}

#[derive(Default)]
struct TableFinder {
    /// For each enclosing query, its CTE names and how many of them are in scope. A CTE comes into scope
    /// after its own query.
    ctes: Vec<(Vec<String>, usize)>,
    reads_system_table: bool,
    user_tables: Vec<(Option<String>, String)>,
    /// Whether the query has a `TABLE` clause or a table function.
    has_unnamed_input: bool,
}

impl Visitor for TableFinder {
    type Break = ();

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let names: Vec<_> = query
            .with
            .iter()
            .flat_map(|with| &with.cte_tables)
            .map(|cte| fold_identifier(&cte.alias.name))
            .collect();
        let in_scope = if query.with.as_ref().is_some_and(|with| with.recursive) { names.len() } else { 0 };
        self.ctes.push((names, in_scope));
        self.has_unnamed_input |= matches!(*query.body, SetExpr::Table(_));
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
        self.ctes.pop();
        // Bring the next CTE into scope. This relies on a query's CTEs being visited before its other parts.
        if let Some((_, in_scope)) = self.ctes.last_mut() {
            *in_scope += 1;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
        match factor {
            TableFactor::Table { name, args: None, .. } => match split_schema_and_name(name) {
                (None, name)
                    if self
                        .ctes
                        .iter()
                        .any(|(names, in_scope)| names.iter().take(*in_scope).any(|n| *n == name)) => {}
                (None, name) if tables::find("pg_catalog", &name).is_some() => self.reads_system_table = true,
                (Some(schema), _) if tables::is_system(&schema) => self.reads_system_table = true,
                name => self.user_tables.push(name),
            },
            TableFactor::TableFunction { .. } => self.has_unnamed_input = true,
            _ => {}
        }
        ControlFlow::Continue(())
    }
}
