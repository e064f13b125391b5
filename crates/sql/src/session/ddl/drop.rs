//! Executes PostgreSQL's `DROP` of tables, views, materialized views and schemas.
//!
//! Without CASCADE, a dependent object that the statement does not name prevents the drop. Flink's own objects keep
//! [their rules](crate::session::dependents), unless the statement says RESTRICT.

use std::collections::BTreeSet;

use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Drop, DropBehavior, DropKind, DropObjects};
use streamkeeper_sql_planner::catalog::{CatalogObject, DEFAULT_DATABASE, DatabasePath, Grants, ObjectPath};

use super::names::{exact_name, full_name, kind_name};
use super::rejection;
use crate::session::dependents::format_paths;
use crate::session::table_as::drop_table_if_exists;
use crate::session::{Result, Session};

pub(super) fn dependents_error<'a>(
    object: &str,
    dependents: impl Iterator<Item = &'a ObjectPath>,
) -> SqlError {
    let message = format!(
        "cannot drop {object} because other objects depend on it: {}. Use DROP … CASCADE to drop them too",
        format_paths(dependents)
    );
    rejection(SqlState::DependentObjectsStillExist, message)
}

impl Session {
    pub(super) fn drop_objects(&mut self, drop: &DropObjects) -> Result<()> {
        if drop.kind == DropKind::Database {
            return self.drop_schemas(drop);
        }

        let cascade = drop.behavior == Some(DropBehavior::Cascade);
        let mut named = BTreeSet::new();
        let mut external = Vec::new();
        for name in &drop.names {
            match self.find_relation(name) {
                Ok(path) if self.is_external(&path) || self.is_hidden_by_other_kind(&path, drop.kind) => {
                    external.push(Drop {
                        kind: drop.kind,
                        if_exists: drop.if_exists,
                        cascade,
                        ..drop_table_if_exists(name)
                    });
                }
                Ok(path) => match self.check_kind(&path, drop.kind, "DROP") {
                    Ok(()) => _ = named.insert(path),
                    // PostgreSQL fails here, but scripts for earlier releases drop a name as each kind in turn.
                    Err(error) if drop.if_exists => {
                        self.warn(WarningKind::NoEffect, format!("skipping, because {}", error.message))
                    }
                    Err(error) => return Err(error),
                },
                Err(error) => self.skip_if(drop.if_exists, error)?,
            }
        }

        if cascade {
            self.drop_dependents(&named);
        } else {
            named.iter().try_for_each(|path| self.check_has_no_dependents(path, &named, drop))?;
        }
        self.release_references(&named, cascade)?;
        named.iter().for_each(|path| self.remove_relation(path));
        // These come last, because they cannot be undone.
        external.iter().try_for_each(|drop| self.catalog.drop(drop))
    }

    /// Whether a permanent relation has the name of a temporary one that is not of this kind. Flink's DROP then means
    /// the permanent one.
    fn is_hidden_by_other_kind(&self, path: &ObjectPath, kind: DropKind) -> bool {
        self.catalog.is_temporary(path)
            && self.catalog.has_permanent(path)
            && self.relation_kind(path) != kind
    }

    fn check_has_no_dependents(
        &mut self,
        path: &ObjectPath,
        named: &BTreeSet<ObjectPath>,
        drop: &DropObjects,
    ) -> Result<()> {
        let mut dependents = self.all_dependents(path);
        dependents.retain(|dependent| !named.contains(&dependent.path));

        let is_restricted = |dependent: &ObjectPath| {
            drop.behavior == Some(DropBehavior::Restrict)
                || self.has_postgres_rules(path) && self.has_postgres_rules(dependent)
        };
        let object = format!("{} `{}`", kind_name(drop.kind), path.object);
        if dependents.iter().any(|dependent| is_restricted(&dependent.path)) {
            return Err(dependents_error(&object, dependents.iter().map(|dependent| &dependent.path)));
        }
        let message = format!("cannot drop {object} because other objects depend on it");
        self.check_broken_dependents(&full_name(path), path, &dependents, &message)
    }

    /// Whether an object is a plain table, or has a query in the PostgreSQL dialect.
    fn has_postgres_rules(&self, path: &ObjectPath) -> bool {
        self.catalog.object(path).is_some_and(CatalogObject::has_postgres_rules)
    }

    /// Drops the other objects that depend on `roots`.
    fn drop_dependents(&mut self, roots: &BTreeSet<ObjectPath>) {
        let dependents =
            roots.iter().flat_map(|root| self.all_dependents(root)).map(|dependent| dependent.path);
        let dropped = dependents.filter(|path| !roots.contains(path)).collect();
        self.remove_with_notice(&dropped);
    }

    /// Drops objects that the statement does not name, and their dependents.
    pub(super) fn cascade_to(&mut self, objects: &BTreeSet<ObjectPath>) {
        self.drop_dependents(objects);
        self.remove_with_notice(objects);
    }

    fn remove_with_notice(&mut self, objects: &BTreeSet<ObjectPath>) {
        if !objects.is_empty() {
            self.note(format!("drop cascades to {}", format_paths(objects.iter())));
        }
        objects.iter().for_each(|path| self.remove_relation(path));
    }

    fn remove_relation(&mut self, path: &ObjectPath) {
        self.note_replication_slots(&Drop {
            kind: self.relation_kind(path),
            ..drop_table_if_exists(&full_name(path))
        });
        if self.catalog.is_temporary(path) {
            return self.catalog.forget_temporary(path);
        }
        if self.catalog.is_materialized(path) {
            self.table_jobs.remove(&(path.database.clone(), path.object.clone()));
        }
        self.catalog.forget_object(path);
    }

    fn drop_schemas(&mut self, drop: &DropObjects) -> Result<()> {
        let mut schemas = BTreeSet::new();
        for name in &drop.names {
            match self.find_schema(name) {
                Ok(schema) => _ = schemas.insert(schema),
                Err(error) => self.skip_if(drop.if_exists, error)?,
            }
        }
        schemas
            .iter()
            .try_for_each(|schema| self.drop_schema(schema, drop.behavior == Some(DropBehavior::Cascade)))
    }

    fn drop_schema(&mut self, schema: &DatabasePath, cascade: bool) -> Result<()> {
        let default = DatabasePath::of_default(DEFAULT_DATABASE);
        let paths = self.catalog.names(schema).into_iter().map(|(name, _)| schema.object(name));
        let contents: BTreeSet<_> = paths.filter(|path| self.catalog.has_permanent(path)).collect();
        if !contents.is_empty() && !cascade {
            return Err(dependents_error(&format!("schema `{}`", schema.database), contents.iter()));
        }
        self.cascade_to(&contents);
        if *schema == default {
            if let Some(grants) = self.catalog.grants_mut(schema) {
                *grants = Grants::default();
            }
            self.note("the schema public is now empty, but it always exists".to_owned());
            return Ok(());
        }

        // As in PostgreSQL, the current schema can be dropped.
        let scope = self.catalog.enter(default);
        let name = exact_name(&[&schema.catalog, &schema.database]);
        self.catalog.drop(&Drop { kind: DropKind::Database, cascade, ..drop_table_if_exists(&name) })?;
        self.catalog.leave(scope);
        Ok(())
    }
}
