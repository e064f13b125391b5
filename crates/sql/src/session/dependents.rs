//! Finds the materialized tables that depend on a catalog object, and checks a DROP against them.
//!
//! A DROP that would break a materialized view, or an object that depends on a materialized view, is
//! rejected without CASCADE, as in PostgreSQL. One that affects only materialized tables is allowed with
//! a warning, as in earlier releases.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use sqlparser::ast::{ObjectName, Query, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_queryable::TableName;
use streamkeeper_sql_expr::expr::EvalContext;
use streamkeeper_sql_operators::materialized_table::StaleReads;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Drop, DropKind, Statement, parse_script};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::materialized::CONNECTOR;
use streamkeeper_sql_planner::catalog::{CatalogObject, DEFAULT_CATALOG, DatabasePath, ObjectPath};
use streamkeeper_sql_planner::plan::Plan;

use super::resolver::CatalogResolver;
use super::{Result, Session, StatementLookups};

/// Maximum number of dependents that a message names.
const MAX_NAMED_DEPENDENTS: usize = 20;

/// A view or materialized table that reads an object, directly or not.
pub(super) struct Dependent {
    pub(super) path: ObjectPath,
    kind: DependentKind,
}

/// The direct neighbors of a catalog object.
#[derive(Debug, Default)]
pub struct Lineage {
    /// The objects that its query names.
    pub inputs: BTreeSet<ObjectPath>,
    /// The paths of the files that its query names.
    pub files: BTreeSet<String>,
    /// Why its query is invalid. Binding stops at the error, so later inputs are missing.
    pub input_error: Option<SqlError>,
    /// The views and materialized tables whose queries name it.
    pub readers: BTreeSet<ObjectPath>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DependentKind {
    View,
    MaterializedTable,
    MaterializedView,
}

/// Whether a materialized definition with this query is a materialized view of the PostgreSQL dialect.
pub(super) fn is_materialized_view(query: &Query) -> bool {
    query.settings.is_some()
}

/// The materialized tables that a job reads, given the statements of its spec.
///
/// # Errors
/// When a statement cannot be parsed.
pub fn materialized_inputs(statements: &[String]) -> Result<Vec<TableName>> {
    bounded(|| {
        let mut inputs = Vec::new();
        for text in statements {
            inputs.extend(
                parse_script(text)?.iter().filter_map(|statement| materialized_input(&statement.node)),
            );
        }
        Ok(inputs)
    })?
}

/// The materialized table that a statement of a job's spec declares as an input.
fn materialized_input(statement: &Statement) -> Option<TableName> {
    let Statement::CreateTable(create) = statement else { return None };
    create.options.iter().find(|(key, value)| key == "connector" && value == CONNECTOR)?;
    let [.., database, name] = create.name.0.0.as_slice() else { return None };
    Some(TableName { database: database.as_ident()?.value.clone(), name: name.as_ident()?.value.clone() })
}

impl Session {
    /// Warns of the stale tables that the current statement reads.
    pub(super) fn warn_of_stale_tables(&mut self) {
        let lookups = self.lookups.lock();
        let paths = lookups.object_paths.iter().filter(|path| self.catalog.is_materialized(path));
        let tables: BTreeSet<_> = paths
            .map(|path| TableName { database: path.database.clone(), name: path.object.clone() })
            .collect();
        for notice in tables.iter().filter_map(|table| self.catalog.stale_notice(table)) {
            self.planner_warnings.add(WarningKind::Retry, notice);
        }
    }

    /// The notices of the session's running reads whose rows may be outdated. Planning cannot foresee them.
    pub fn stale_reads(&self) -> StaleReads {
        self.plain.rows.stale_reads.clone()
    }

    /// Executes DROP of an object in the catalog.
    pub(super) fn drop_with_dependents(&mut self, drop: &Drop) -> Result<()> {
        if !matches!(drop.kind, DropKind::Table | DropKind::View | DropKind::MaterializedTable) {
            return self.catalog.drop(drop);
        }
        let path = self.catalog.path(&drop.name)?;
        let is_dropped = |object: &CatalogObject| match object {
            CatalogObject::View(_) => drop.kind == DropKind::View,
            CatalogObject::Table(table) if table.materialized.is_some() => {
                drop.kind == DropKind::MaterializedTable
            }
            CatalogObject::Table(_) => drop.kind == DropKind::Table,
            CatalogObject::Connection(_) => false,
        };

        let may_have_dependents = (drop.cascade || self.catalog.has_materialized())
            && !self.catalog.is_temporary(&path)
            && self.catalog.object(&path).is_some_and(is_dropped);
        let dependents = if may_have_dependents { self.dependents(&path) } else { Vec::new() };
        if !drop.cascade {
            let rejection = format!("cannot drop `{path}` because other objects depend on it");
            self.check_broken_dependents(&drop.name, &path, &dependents, &rejection)?;
        }

        if drop.kind == DropKind::Table && drop.temporary == self.catalog.is_temporary(&path) {
            self.release_references(&[path].into(), drop.cascade)?;
        }
        self.catalog.drop(drop)?;
        if drop.cascade && !dependents.is_empty() {
            dependents.iter().for_each(|dependent| self.catalog.forget_object(&dependent.path));
            self.table_jobs.retain(|(database, name), _| {
                dependents
                    .iter()
                    .all(|dependent| dependent.path.database != *database || dependent.path.object != *name)
            });
            self.lookups
                .lock()
                .notes
                .push(format!("drop cascades to {}", format_dependents(dependents.iter())));
        }
        Ok(())
    }

    /// Rejects a change that breaks `dependents` if a materialized view is involved. Otherwise warns if
    /// materialized tables become stale.
    pub(super) fn check_broken_dependents(
        &mut self,
        name: &ObjectName,
        path: &ObjectPath,
        dependents: &[Dependent],
        rejection: &str,
    ) -> Result<()> {
        let broken = || dependents.iter().filter(|dependent| dependent.kind != DependentKind::View);
        if broken().next().is_none() {
            return Ok(());
        }

        let object_kind = self.catalog.object(path).and_then(kind_of);
        if broken()
            .map(|dependent| dependent.kind)
            .chain(object_kind)
            .any(|kind| kind == DependentKind::MaterializedView)
        {
            let message = SqlState::DependentObjectsStillExist.error(format!(
                "{rejection}: {}. Use DROP … CASCADE to drop them too",
                format_dependents(broken())
            ));
            return Err(SqlError::catalog(message).at(name.span()));
        }

        // Dropping any other kind of object needs no warning, because a job has its own copy of the
        // definition.
        let is_plain =
            matches!(self.catalog.object(path), Some(CatalogObject::Table(table)) if table.is_plain());
        if object_kind == Some(DependentKind::MaterializedTable) || is_plain {
            self.warn(WarningKind::Limit(Limit::DroppedTable), format!(
                "materialized tables that depend on `{}` become stale: {}. They keep their rows, but are not \
                 updated until they can read it again",
                path.object,
                format_dependents(broken())
            ));
        }
        Ok(())
    }

    /// The objects that an object reads directly, and those that read it directly.
    pub fn lineage(&self, path: &ObjectPath) -> Lineage {
        let names_object = |reader: &ObjectPath| {
            let mut references =
                self.bind_queries_of(reader).into_iter().flat_map(|lookups| lookups.references);
            references.any(|(input, _)| input == *path)
        };
        let dependents = self.dependents(path).into_iter().map(|dependent| dependent.path);
        let readers = dependents.filter(names_object).collect();

        let mut lineage = Lineage { readers, ..Lineage::default() };
        for (error, lookups) in self.bind_queries_with_errors(path) {
            lineage.inputs.extend(lookups.references.into_iter().map(|(input, _)| input));
            lineage.files.extend(lookups.file_references);
            lineage.input_error = lineage.input_error.or(error);
        }
        lineage
    }

    /// The permanent objects that read an object, directly or through each other.
    fn dependents(&self, root: &ObjectPath) -> Vec<Dependent> {
        self.dependents_among(root, self.stored_queries())
    }

    /// Like [`Self::dependents`], with the views that only this session has.
    pub(super) fn all_dependents(&self, root: &ObjectPath) -> Vec<Dependent> {
        // A permanent object does not depend on a temporary one that hides its input.
        let is_temporary = self.catalog.is_temporary(root);
        let mut candidates = if is_temporary { Vec::new() } else { self.stored_queries() };

        let mut own: Vec<ObjectPath> =
            self.catalog.temporary_objects().map(|(path, _)| path.clone()).collect();
        if !is_temporary && self.catalog.catalogs().len() > 1 {
            let permanent = self
                .catalog
                .own_objects()
                .into_iter()
                .filter(|(_, is_temporary)| !is_temporary)
                .map(|(path, _)| path);
            own.extend(
                permanent.filter(|path| {
                    path.catalog != DEFAULT_CATALOG || self.catalog.definition(path).is_none()
                }),
            );
        }
        for path in own {
            if let Some(CatalogObject::View(view)) = self.catalog.object(&path) {
                candidates.push((path, view.text.to_lowercase()));
            }
        }
        self.dependents_among(root, candidates)
    }

    /// The permanent views and materialized tables, each with its current and pending definitions in lower case.
    fn stored_queries(&self) -> Vec<(ObjectPath, String)> {
        let mut queries = Vec::new();
        for (path, definition) in
            self.catalog.permanent_where(|object| object.is_view || object.is_materialized)
        {
            let mut text = definition.statement;
            if let Some(pending) = self.pending_definition(&path) {
                text.push_str(&pending.statement);
            }
            queries.push((path, text.to_lowercase()));
        }
        queries
    }

    fn dependents_among(
        &self,
        root: &ObjectPath,
        mut candidates: Vec<(ObjectPath, String)>,
    ) -> Vec<Dependent> {
        candidates.retain(|(path, _)| path != root);
        let mut dependents = Vec::new();
        let mut inputs = vec![root.clone()];
        while let Some(input) = inputs.pop() {
            // Binding is expensive, so skip definitions whose text does not contain the name. Quotes in the
            // name may be escaped in the text, so search only for the part before the first quote.
            let name = input.object.to_lowercase();
            let name = name.split(['`', '"', '\'']).next().unwrap_or_default();
            candidates.retain(|(path, text)| {
                if !text.contains(name) {
                    return true;
                }
                let Some(dependent) = self.as_dependent_of(path, &input) else { return true };
                inputs.push(path.clone());
                dependents.push(dependent);
                false
            });
        }
        dependents
    }

    /// Returns the object at `path` as a dependent, if its current or pending query reads `input`.
    fn as_dependent_of(&self, path: &ObjectPath, input: &ObjectPath) -> Option<Dependent> {
        let kind = kind_of(self.catalog.object(path)?)?;
        let reads_input =
            self.bind_queries_of(path).iter().any(|lookups| lookups.object_paths.contains(input));
        reads_input.then(|| Dependent { path: path.clone(), kind })
    }

    /// Binds the query of a view or materialized table, and its pending one. Returns the names that each resolves.
    fn bind_queries_of(&self, path: &ObjectPath) -> Vec<StatementLookups> {
        self.bind_queries_with_errors(path).into_iter().map(|(_, lookups)| lookups).collect()
    }

    /// Like [`Self::bind_queries_of`], with the error of each invalid query.
    fn bind_queries_with_errors(&self, path: &ObjectPath) -> Vec<(Option<SqlError>, StatementLookups)> {
        let mut bound = Vec::new();
        if let Some((query, database)) = self.catalog.object(path).and_then(CatalogObject::query) {
            bound.push(self.bind_stored(query, database, true));
        }
        if let Some((query, database)) = self.pending_query(path) {
            bound.push(self.bind_stored(&query, &database, true));
        }
        bound.into_iter().map(|(plan, lookups)| (plan.err(), lookups)).collect()
    }

    /// Rejects a statement that makes a materialized table read its own rows through others. They would outlast the
    /// rows that they come from.
    pub(super) fn check_for_cycle(&self, path: &ObjectPath) -> Result<()> {
        let mut unvisited = self.lookups.lock().object_paths.clone();
        let mut visited = BTreeSet::new();
        while let Some(input) = unvisited.pop() {
            if input == *path || !self.catalog.is_materialized(&input) || !visited.insert(input.clone()) {
                continue;
            }

            let queries = self.bind_queries_of(&input);
            let upstream: Vec<_> = queries.into_iter().flat_map(|lookups| lookups.object_paths).collect();
            if upstream.contains(path) {
                return Err(SqlError::catalog(SqlState::InvalidTableDefinition.error(format!(
                    "`{0}` would depend on itself, through `{1}`, and keep rows that their sources have deleted. \
                     Remove `{1}` from the inputs of `{0}`",
                    path.object, input.object
                ))));
            }
            unvisited.extend(upstream);
        }
        Ok(())
    }

    /// Binds a stored query, and returns the names that it has resolved. If the query is invalid in streaming mode
    /// with `reads_changelogs`, the other modes are tried.
    pub(super) fn bind_stored(
        &self,
        query: &Query,
        database: &DatabasePath,
        reads_changelogs: bool,
    ) -> (Result<Plan>, StatementLookups) {
        self.bind_in(query, Some(database), reads_changelogs)
    }

    /// Like [`Self::bind_stored`]. Without a `base_database`, names resolve as in the current statement.
    pub(super) fn bind_in(
        &self,
        query: &Query,
        base_database: Option<&DatabasePath>,
        reads_changelogs: bool,
    ) -> (Result<Plan>, StatementLookups) {
        let lookups = Mutex::default();
        let bind = |streaming: bool, reads_changelogs: bool| {
            let ctx = EvalContext { streaming, ..self.context() };
            let names = CatalogResolver {
                lookups: &lookups,
                base_database,
                reads_changelogs,
                is_confined: false,
                grantee: None,
                ..self.resolver(&ctx)
            };
            Binder::new(&names, &ctx).query(query)
        };

        let plan = bind(true, reads_changelogs)
            .or_else(|_| bind(true, !reads_changelogs))
            .or_else(|_| bind(false, false));
        (plan, std::mem::take(&mut *lookups.lock()))
    }
}

fn kind_of(object: &CatalogObject) -> Option<DependentKind> {
    match object {
        CatalogObject::View(_) => Some(DependentKind::View),
        CatalogObject::Table(table) if is_materialized_view(&table.materialized.as_ref()?.query) => {
            Some(DependentKind::MaterializedView)
        }
        CatalogObject::Table(_) => Some(DependentKind::MaterializedTable),
        CatalogObject::Connection(_) => None,
    }
}

fn format_dependents<'a>(dependents: impl Iterator<Item = &'a Dependent>) -> String {
    format_paths(dependents.map(|dependent| &dependent.path))
}

pub(super) fn format_paths<'a>(paths: impl Iterator<Item = &'a ObjectPath>) -> String {
    let mut names: Vec<String> = paths.map(|path| format!("`{}.{}`", path.database, path.object)).collect();
    names.sort();
    names.dedup();
    let more = names.len().saturating_sub(MAX_NAMED_DEPENDENTS);
    names.truncate(MAX_NAMED_DEPENDENTS);
    if more > 0 {
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}
