//! The definitions with which materialized tables are being recomputed.
//!
//! A pending definition takes effect when its job has caught up, and no statement can edit it. Until then, its table
//! depends on the inputs of both of its queries.

use sqlparser::ast::Query;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Statement, parse_statement};
use streamkeeper_sql_planner::catalog::{Catalog, DatabasePath, Definition, ObjectPath, permanent_path};

use super::{Result, Session, TableJobAction};

/// A materialized table whose pending query reads a relation.
pub(super) struct PendingReader {
    pub(super) path: ObjectPath,
    /// Whether the query names the relation itself, and does not only read it through views.
    pub(super) is_direct: bool,
}

impl Session {
    /// The definition of an ALTER that has yet to take over, unless this script has superseded it.
    pub(super) fn pending_definition(&self, path: &ObjectPath) -> Option<Definition> {
        let requested = self.table_jobs.get(&(path.database.clone(), path.object.clone()));
        let is_superseded = requested.is_some_and(|job| job.wish != TableJobAction::Resume);
        if is_superseded || !self.catalog.is_materialized(path) {
            return None;
        }
        self.catalog.snapshot()?.pending_definition(&path.database, &path.object)
    }

    /// Puts the pending definitions of all tables but `except` into effect. Returns the previous catalog, unless
    /// there are none.
    pub(super) fn assume_pending_definitions(&mut self, except: &ObjectPath) -> Option<Catalog> {
        let mut pending = Vec::new();
        for (database, name) in self.catalog.snapshot()?.pending_tables() {
            let path = permanent_path(database, name);
            if let Some(definition) = self.pending_definition(&path).filter(|_| path != *except) {
                pending.push(((path.database, path.object), definition));
            }
        }
        if pending.is_empty() {
            return None;
        }

        let previous = self.catalog.clone();
        self.declare(pending.iter().map(|(name, definition)| (name.clone(), definition)));
        Some(previous)
    }

    /// The query of a pending definition, and the database of its unqualified names.
    pub(super) fn pending_query(&self, path: &ObjectPath) -> Option<(Box<Query>, DatabasePath)> {
        let definition = self.pending_definition(path)?;
        let Statement::CreateMaterializedTable(create) = parse_statement(&definition.statement).ok()?.node
        else {
            return None;
        };
        Some((create.table.as_query?, DatabasePath::of_default(&definition.database)))
    }

    pub(super) fn pending_readers(&self, relation: &ObjectPath) -> Vec<PendingReader> {
        // A permanent object does not depend on a temporary one that hides its input.
        if self.catalog.is_temporary(relation) {
            return Vec::new();
        }

        let mut readers = Vec::new();
        for (path, _) in self.catalog.permanent_where(|object| object.is_materialized) {
            let Some((query, database)) = self.pending_query(&path) else { continue };
            let (_, lookups) = self.bind_stored(&query, &database, false);
            if lookups.object_paths.contains(relation) {
                let is_direct = lookups.references.iter().any(|(named, _)| named == relation);
                readers.push(PendingReader { path, is_direct });
            }
        }
        readers
    }

    /// Rejects an edit of a definition that a pending one is about to replace, because one of the two would be lost.
    pub(super) fn check_no_pending_definition(&self, path: &ObjectPath) -> Result<()> {
        if self.pending_definition(path).is_none() {
            return Ok(());
        }
        Err(SqlError::catalog(SqlState::ObjectNotInPrerequisiteState.error(format!(
            "this statement changes `{path}`, which is being recomputed with a new definition: retry once that has \
             taken over, or cancel it with ALTER MATERIALIZED TABLE … REFRESH"
        ))))
    }

    /// Rejects a change of a stored relation that a pending query would have to follow.
    pub(super) fn check_no_pending_readers(&self, relation: &ObjectPath) -> Result<()> {
        let readers = self.pending_readers(relation);
        readers.iter().try_for_each(|reader| self.check_no_pending_definition(&reader.path))
    }
}
