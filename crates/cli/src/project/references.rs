//! Finds the tables and views that a statement names, without a catalog.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, Ident, ObjectName, Query, TableFactor, Visitor};
use streamkeeper_sql_parser::parser::postgres::rules::TableRules;
use streamkeeper_sql_parser::parser::{
    CreateTable, Ddl, GrantTarget, Insert, Statement, clauses, folded, postgres_source, walk,
};

/// A name of a table or view.
pub(super) struct Reference {
    pub(super) parts: Vec<String>,
    /// Whether it is from the PostgreSQL dialect, in which it also matches a name in another case.
    pub(super) ignores_case: bool,
}

pub(super) fn name_parts(name: &ObjectName) -> Vec<String> {
    name.0.iter().filter_map(|part| Some(part.as_ident()?.value.clone())).collect()
}

/// The tables and views that must exist before `statement`.
pub(super) fn references(statement: &Statement) -> Vec<Reference> {
    let mut collector = Collector::default();
    collector.add_statement(statement);
    collector.found
}

/// The common table expressions of a query that is being visited.
struct CteScope {
    /// Each name, with the address of its query.
    ctes: Vec<(String, *const Query)>,
    /// How many of them are defined so far. Within its own query, a name still refers to a table.
    visible_count: usize,
}

#[derive(Default)]
struct Collector {
    found: Vec<Reference>,
    scopes: Vec<CteScope>,
    is_postgres: bool,
}

impl Collector {
    fn add_statement(&mut self, statement: &Statement) {
        match statement {
            Statement::CreateTable(create) => self.add_table(create),
            Statement::CreateMaterializedTable(create) => self.add_table(&create.table),
            Statement::CreateCatalog { connection: Some(name), .. } => self.add_exact(name_parts(name)),
            Statement::CreateView(create) => self.add_query(&create.query),
            Statement::Insert(insert) => self.add_insert(insert),
            Statement::StatementSet(inserts) => inserts.iter().for_each(|insert| self.add_insert(insert)),
            Statement::Execute(statement) => self.add_statement(statement),
            Statement::PostgresDdl(statement) => {
                let relations = match &statement.ddl {
                    Ddl::CreateIndex(create) => std::slice::from_ref(&create.table),
                    Ddl::Grants(change) if change.target == GrantTarget::Relations => &change.names,
                    _ => &[],
                };
                let reference = |name| Reference { parts: name_parts(name), ignores_case: true };
                self.found.extend(relations.iter().map(reference));
            }
            _ => {}
        }
    }

    fn add_table(&mut self, create: &CreateTable) {
        if let Some(connection) = &create.connection {
            self.add_exact(name_parts(connection));
        }
        if let Some(like) = &create.like {
            self.add_exact(name_parts(&like.table));
        }
        if let Some(query) = &create.as_query {
            self.add_query(query);
        }

        // The session reports an invalid rule. A parent is in its child's database, and may be the child itself.
        let own_name = name_parts(&create.name);
        for (_, key) in TableRules::from_options(&create.options).unwrap_or_default().foreign_keys() {
            if let Some((name, database)) = own_name.split_last()
                && *name != key.parent
            {
                self.add_exact([database, std::slice::from_ref(&key.parent)].concat());
            }
        }
    }

    fn add_insert(&mut self, insert: &Insert) {
        self.add_exact(name_parts(&insert.table));
        self.add_query(&insert.source);
    }

    fn add_exact(&mut self, parts: Vec<String>) {
        self.found.push(Reference { parts, ignores_case: false });
    }

    fn add_query(&mut self, query: &Query) {
        self.is_postgres = postgres_source(query).is_some();
        let _ = walk::visit(query, self);
    }

    fn spelling(&self, ident: &Ident) -> String {
        if self.is_postgres { folded(ident) } else { ident.value.clone() }
    }

    fn add_relation<'a>(&mut self, idents: impl IntoIterator<Item = &'a Ident>) {
        let parts = Vec::from_iter(idents.into_iter().map(|ident| self.spelling(ident)));
        let mut ctes = self.scopes.iter().flat_map(|scope| &scope.ctes[..scope.visible_count]);
        if !matches!(&parts[..], [name] if ctes.any(|(cte, _)| cte == name)) {
            self.found.push(Reference { parts, ignores_case: self.is_postgres });
        }
    }

    /// Adds the argument of a table function, if it is a name.
    fn add_argument(&mut self, argument: &Expr) {
        match clauses(argument).0 {
            Expr::Identifier(name) => self.add_relation([name]),
            Expr::CompoundIdentifier(names) => self.add_relation(names),
            _ => {}
        }
    }
}

impl Visitor for Collector {
    type Break = ();

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let ctes = query.with.iter().flat_map(|with| &with.cte_tables);
        let ctes = Vec::from_iter(ctes.map(|cte| (self.spelling(&cte.alias.name), &raw const *cte.query)));
        let is_recursive = query.with.as_ref().is_some_and(|with| with.recursive);
        self.scopes.push(CteScope { visible_count: if is_recursive { ctes.len() } else { 0 }, ctes });
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        self.scopes.pop();
        if let Some(outer) = self.scopes.last_mut()
            && outer.ctes.get(outer.visible_count).is_some_and(|(_, next)| std::ptr::eq(*next, query))
        {
            outer.visible_count += 1;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
        match factor {
            TableFactor::Table { name, args: None, .. } => {
                self.add_relation(name.0.iter().filter_map(|part| part.as_ident()));
            }
            // In the PostgreSQL dialect, the input of a window function has no TABLE keyword.
            TableFactor::Table { args: Some(arguments), .. } if self.is_postgres => {
                if let Some(FunctionArg::Unnamed(FunctionArgExpr::Expr(first))) = arguments.args.first() {
                    self.add_argument(first);
                }
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        if let Expr::Prefixed { prefix, value } = expr
            && prefix.value == "TABLE"
        {
            self.add_argument(value);
        }
        ControlFlow::Continue(())
    }
}
