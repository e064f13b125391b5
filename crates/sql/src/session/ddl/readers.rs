//! Makes views and materialized tables follow the changes of a relation that they read.
//!
//! A stored query refers to relations and columns by name, so its [text is edited](QueryText). A refresh job also
//! finds its inputs by name, so a materialized table is recomputed if its job can no longer read them.

use std::collections::BTreeSet;

use sqlparser::tokenizer::Location;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{QueryText, Statement, parse_statement, postgres_source, to_sql};
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable, DatabasePath, ObjectPath};
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::drop::dependents_error;
use super::names::{exact_name, full_name};
use super::rejection;
use crate::session::dependents::{format_paths, is_materialized_view};
use crate::session::materialized::job_statements;
use crate::session::{Result, Session, TableJob, TableJobAction};

/// A view or materialized table that reads a relation, directly or through views, as it was before the change.
pub(super) struct Reader {
    path: ObjectPath,
    database: DatabasePath,
    text: QueryText,
    /// The end of each name of the relation in `text`.
    references: Vec<Location>,
    /// The number of result columns, or `None` if the query is invalid.
    width: Option<usize>,
    /// The stored columns of the relation that the result depends on.
    used_columns: BTreeSet<String>,
    /// The columns that a job reads. It reads one even if it only counts the rows.
    scanned_columns: BTreeSet<String>,
}

/// Whether a node depends only on the number of its input rows.
fn reads_no_column(node: &Node) -> bool {
    match node {
        Node::Aggregate { keys, calls, .. } => {
            keys.is_empty() && calls.iter().all(|call| call.args.is_empty() && call.filter.is_none())
        }
        Node::Calc { filter, projection, .. } => projection.iter().chain(filter).all(ScalarExpr::is_constant),
        _ => false,
    }
}

fn used_columns(plan: &Plan, relation: &ObjectPath) -> BTreeSet<String> {
    let consumers = plan.nodes_with_lookups().into_iter().filter(|consumer| !reads_no_column(&consumer.node));
    scanned_columns(consumers.flat_map(|consumer| consumer.node.operands()).chain([plan]), relation)
}

fn scanned_columns<'a>(nodes: impl IntoIterator<Item = &'a Plan>, relation: &ObjectPath) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for plan in nodes {
        if let Node::Scan { table, columns } = &plan.node
            && table.path.iter().eq([&relation.catalog, &relation.database, &relation.object])
        {
            names.extend(
                columns.iter().filter_map(|at| table.physical.get(*at)).map(|field| field.name.clone()),
            );
        }
    }
    names
}

impl Reader {
    /// Whether a job that was planned for the `old` shape of the relation can read the `new` one.
    fn can_read(&self, old: &Shape, new: &Shape) -> bool {
        let used: Vec<usize> = (0..old.columns.len())
            .filter(|at| self.scanned_columns.contains(&old.columns[*at].name))
            .collect();
        new.serves(old, &used)
    }

    fn cannot_follow(&self, cause: &str) -> SqlError {
        let message = format!(
            "`{}` cannot follow this change ({}): drop it first, and create it again afterwards",
            self.path.object, cause
        );
        rejection(SqlState::DependentObjectsStillExist, message)
    }
}

impl Session {
    pub(super) fn readers(&self, relation: &ObjectPath) -> Result<Vec<Reader>> {
        let mut readers = Vec::new();
        for dependent in self.all_dependents(relation) {
            let Some((query, database)) = self.catalog.object(&dependent.path).and_then(CatalogObject::query)
            else {
                continue;
            };
            let text = QueryText::of(query)?;
            let (plan, lookups) = self.bind_stored(&text.query, database, false);
            if !lookups.object_paths.contains(relation) {
                continue;
            }

            let plan = plan.ok().map(|plan| (plan.schema.len(), self.optimized(plan)));
            let (used_columns, scanned_columns) = match &plan {
                Some((_, plan)) => {
                    (used_columns(plan, relation), scanned_columns(plan.nodes_with_lookups(), relation))
                }
                None => {
                    let mentioned = self.mentioned_columns(&to_sql(query), relation);
                    (mentioned.clone(), mentioned)
                }
            };

            let references = lookups.references.iter().filter(|(path, _)| path == relation);
            readers.push(Reader {
                path: dependent.path,
                database: database.clone(),
                text,
                references: references.map(|(_, span)| span.end).collect(),
                width: plan.map(|(width, _)| width),
                used_columns,
                scanned_columns,
            });
        }
        Ok(readers)
    }

    /// The columns that a query may use if it cannot be bound, for example because this session lacks its UDF.
    fn mentioned_columns(&self, query: &str, relation: &ObjectPath) -> BTreeSet<String> {
        let query = query.to_lowercase().replace("(*)", "");
        let names =
            self.stored_shape(relation).into_iter().flat_map(|shape| shape.columns).map(|field| field.name);
        names.filter(|name| query.contains('*') || query.contains(&name.to_lowercase())).collect()
    }

    /// Rejects the rename of a stored relation that a pending query reads. For any other relation, it only warns,
    /// because a job has its own copy of the definition.
    pub(super) fn check_pending_readers_of_rename(&mut self, path: &ObjectPath) -> Result<()> {
        if self.stored_shape(path).is_some() {
            return self.check_no_pending_readers(path);
        }

        for reader in self.pending_readers(path).iter().filter(|reader| reader.is_direct) {
            self.warn(
                WarningKind::NoEffect,
                format!(
                    "the pending ALTER of `{}` does not follow this rename: repeat it with the new name",
                    reader.path
                ),
            );
        }
        Ok(())
    }

    /// Replaces the table names that end at `ends` with the qualified name of `path`.
    pub(in crate::session) fn with_table_renamed(
        &self,
        text: &QueryText,
        ends: &[Location],
        path: &ObjectPath,
    ) -> Result<QueryText> {
        let public = "public".to_owned();
        let is_public = self.catalog.path(&exact_name(&[&path.catalog, &public, &path.object]))? == *path;
        let database =
            if is_public && postgres_source(&text.query).is_some() { &public } else { &path.database };
        text.with_table_renamed(ends, database, &path.object)
    }

    /// Updates the `readers` of a relation that has moved from `path` to `new_path`.
    pub(super) fn follow_rename(
        &mut self,
        readers: &[Reader],
        path: &ObjectPath,
        new_path: &ObjectPath,
    ) -> Result<()> {
        self.edit_queries(readers, |session, reader| {
            session.with_table_renamed(&reader.text, &reader.references, new_path)
        })?;

        if self.stored_shape(new_path).is_none() {
            // A job has its own copy of the definition of a view, or of a table with a connector.
            return Ok(());
        }
        if self.catalog.materialized(&full_name(new_path)).is_ok() {
            self.table_jobs.remove(&(path.database.clone(), path.object.clone()));
            self.recompute(new_path, TableJobAction::Create)?;
        }
        self.recompute_readers(readers.iter())
    }

    /// Rejects the drop or a new type of a column that `readers` use. With CASCADE, drops these readers instead.
    pub(super) fn check_used_columns(
        &mut self,
        readers: &[Reader],
        path: &ObjectPath,
        old: &CatalogTable,
        altered: &AlteredTable,
    ) -> Result<()> {
        let kind_of = |table: &CatalogTable, name: &str| Some(table.column(name)?.data_type.clone()?.kind);
        for column in &altered.previous {
            let users = readers.iter().filter(|reader| reader.used_columns.contains(&column.name));
            let users: BTreeSet<_> = users
                .map(|reader| reader.path.clone())
                .filter(|path| self.catalog.object(path).is_some())
                .collect();
            let object = format!("column `{}` of table `{}`", column.name, path.object);

            match &column.new_name {
                _ if users.is_empty() => {}
                None if column.cascades => self.cascade_to(&users),
                None => return Err(dependents_error(&object, users.iter())),
                Some(name)
                    if column.is_converted || kind_of(old, &column.name) != kind_of(&altered.table, name) =>
                {
                    let message = format!(
                        "cannot alter the type of {object}, which views use: drop {} first",
                        format_paths(users.iter())
                    );
                    return Err(rejection(SqlState::FeatureNotSupported, message));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Updates the `readers` of a table whose definition has changed.
    pub(super) fn follow_columns(
        &mut self,
        readers: &[Reader],
        path: &ObjectPath,
        old: &CatalogTable,
        altered: &AlteredTable,
    ) -> Result<()> {
        if let Some(changes) = altered.column_changes() {
            for reader in readers {
                self.check_no_pending_definition(&reader.path)?;
            }
            self.edit_queries(readers, |_, reader| {
                reader.text.with_previous_columns(&reader.references, &changes)
            })?;
        }
        let Some((old, new)) = old.shape().zip(self.stored_shape(path)) else { return Ok(()) };
        self.recompute_readers(readers.iter().filter(|reader| !reader.can_read(&old, &new)))
    }

    fn stored_shape(&self, path: &ObjectPath) -> Option<Shape> {
        let CatalogObject::Table(table) = self.catalog.object(path)? else { return None };
        table.shape()
    }

    /// Edits the queries that name the relation, and checks that each valid one stays so.
    fn edit_queries(
        &mut self,
        readers: &[Reader],
        edit: impl Fn(&Self, &Reader) -> Result<QueryText>,
    ) -> Result<()> {
        let mut edited = Vec::new();
        for reader in readers.iter().filter(|reader| !reader.references.is_empty()) {
            if self.catalog.object(&reader.path).is_none() {
                continue;
            }
            let query = edit(self, reader).map_err(|error| reader.cannot_follow(&error.message))?.query;
            match self.catalog.object_mut(&reader.path) {
                Some(CatalogObject::View(view)) => {
                    view.text = to_sql(&*query);
                    view.query.clone_from(&query);
                }
                Some(CatalogObject::Table(CatalogTable { materialized: Some(definition), .. })) => {
                    definition.query.clone_from(&query)
                }
                _ => {}
            }
            edited.push((reader, query));
        }

        for (reader, query) in edited {
            let Some(width) = reader.width else { continue };
            let (plan, _) = self.bind_stored(&query, &reader.database, false);
            if plan.map_err(|error| reader.cannot_follow(&error.message))?.schema.len() != width {
                return Err(reader.cannot_follow("its columns would change"));
            }
        }
        Ok(())
    }

    fn recompute_readers<'a>(&mut self, readers: impl Iterator<Item = &'a Reader>) -> Result<()> {
        for reader in readers {
            if self.catalog.is_materialized(&reader.path) {
                self.check_no_pending_definition(&reader.path)?;
                self.recompute(&reader.path, TableJobAction::Refresh).map_err(|error| {
                    // A pending ALTER further downstream calls for a retry, not for a drop.
                    let is_temporary = error.state == Some(SqlState::ObjectNotInPrerequisiteState);
                    if is_temporary { error } else { reader.cannot_follow(&error.message) }
                })?;
            }
        }
        Ok(())
    }

    /// Plans a new job for a materialized table, from its current definition.
    fn recompute(&mut self, path: &ObjectPath, action: TableJobAction) -> Result<()> {
        let name = full_name(path);
        let (_, old, definition) = self.catalog.materialized(&name)?;
        let Statement::CreateMaterializedTable(mut create) =
            parse_statement(&old.show_create(path, false))?.node
        else {
            return Err(SqlError::catalog(format!("the definition of `{path}` cannot be read")));
        };
        if is_materialized_view(&definition.query) {
            // Derive the key and the nullability again, because those of the inputs may have changed.
            create.table.columns.clear();
        }

        self.reset_statement_state();
        // The stored query may name the database of another client.
        let client_database = self.client_database.take();
        // The job never reads the session's rows, which may still have the previous columns.
        let session_rows = std::mem::take(&mut self.plain.rows);
        let planned = self.plan_materialized(path, &create, definition.database);
        self.plain.rows = session_rows;
        self.client_database = client_database;
        let (mut table, job) = planned?;
        for (column, previous) in table.columns.iter_mut().zip(&old.columns) {
            column.comment.clone_from(&previous.comment);
        }

        let job = TableJob {
            statements: job_statements(path, &table, job),
            ..self.new_table_job(path, &table, action)?
        };
        if self.table_jobs.insert((path.database.clone(), path.object.clone()), job).is_none() {
            self.note(format!("`{}` is recomputed from its inputs, as by REFRESH", path.object));
        }

        let mut readers = Vec::new();
        if old.shape() != table.shape() {
            self.check_no_pending_readers(path)?;
            readers = self.readers(path)?;
        }
        self.catalog.put_materialized(&name, table)?;
        self.recompute_readers(readers.iter())
    }
}
