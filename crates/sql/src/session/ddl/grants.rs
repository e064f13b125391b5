//! Executes `GRANT`, `REVOKE` and `SHOW GRANTS`.
//!
//! Invariant: after a `REVOKE` has succeeded, its users cannot name its relations in a query.

use sqlparser::ast::ObjectName;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{GrantAction, GrantChange, GrantTarget, Show};
use streamkeeper_sql_planner::catalog::{CatalogObject, DatabasePath, Grants, ObjectPath};

use super::rejection;
use crate::session::show::{matches, table_result};
use crate::session::{Result, Session, StatementResult};

impl Session {
    pub(super) fn change_grants(&mut self, change: &GrantChange) -> Result<()> {
        if self.catalog.snapshot().is_none() {
            let message = "only a cluster has users and grants: run the statement with `streamkeeper sql -m`";
            return Err(rejection(SqlState::FeatureNotSupported, message));
        }

        for name in &change.names {
            for user in &change.users {
                match change.action {
                    GrantAction::Grant => self.grant(change.target, name, user)?,
                    GrantAction::GrantUsage => {
                        self.find_schema(name)?;
                        self.note(format!("{user} needs no USAGE on {name}, only a grant of SELECT"));
                    }
                    GrantAction::Revoke => {
                        if !self.revoke(change.target, name, user)? {
                            let message = format!("nothing was revoked: {user} has no grant on {name}");
                            self.warn(WarningKind::NoEffect, message);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn grant(&mut self, target: GrantTarget, name: &ObjectName, user: &str) -> Result<()> {
        match target {
            GrantTarget::Relations => {
                let path = self.find_relation(name)?;
                if !self.is_grantable(&path) {
                    return Err(not_grantable_error(&path));
                }
                self.grants_of(&path.parent())?.grant(user, &path.object);
            }
            GrantTarget::Schemas => {
                let schema = self.find_schema(name)?;
                self.grants_of(&schema)?.on_schema.insert(user.to_owned());
            }
            GrantTarget::ExistingRelationsInSchemas => {
                let schema = self.find_schema(name)?;
                let mut relations = self.catalog.names(&schema);
                relations.retain(|(relation, _)| self.is_grantable(&schema.object(relation)));

                let grants = self.grants_of(&schema)?;
                relations.iter().for_each(|(relation, _)| grants.grant(user, relation));
            }
        }
        Ok(())
    }

    /// Returns whether the user had such a grant.
    fn revoke(&mut self, target: GrantTarget, name: &ObjectName, user: &str) -> Result<bool> {
        if target != GrantTarget::Relations {
            let schema = self.find_schema(name)?;
            return Ok(self.grants_of(&schema)?.revoke_all(user));
        }

        let path = self.find_relation(name)?;
        if self.catalog.is_temporary(&path) {
            return Err(not_grantable_error(&path));
        }
        let grants = self.grants_of(&path.parent())?;
        if grants.on_schema.contains(user) {
            let message = format!(
                "cannot revoke SELECT on `{}`, because {user} may read its whole schema: REVOKE SELECT ON SCHEMA, and \
                 grant the other relations",
                path.object
            );
            return Err(rejection(SqlState::ObjectNotInPrerequisiteState, message));
        }
        Ok(grants.revoke(user, &path.object))
    }

    /// Whether a path names a view, a materialized table or a plain table that the cluster stores.
    fn is_grantable(&self, path: &ObjectPath) -> bool {
        !self.catalog.is_temporary(path)
            && self.catalog.definition(path).is_some()
            && self.catalog.object(path).is_some_and(CatalogObject::is_grantable)
    }

    fn grants_of(&mut self, schema: &DatabasePath) -> Result<&mut Grants> {
        self.catalog.grants_mut(schema).ok_or_else(|| {
            let message = format!(
                "the catalog `{}` has no grants: copy its rows into a materialized table, and grant that",
                schema.catalog
            );
            rejection(SqlState::FeatureNotSupported, message)
        })
    }

    /// Lists all grants. That of a whole schema has the relation `*`, and `LIKE` selects users.
    pub(in crate::session) fn show_grants(&self, show: &Show) -> StatementResult {
        let mut rows = Vec::new();
        for (schema, database) in self.catalog.bare_databases() {
            let Grants { on_schema, on_relations } = database.grants;
            for (relation, users) in [("*".to_owned(), on_schema)].into_iter().chain(on_relations) {
                rows.extend(users.into_iter().map(|user| vec![user, schema.to_owned(), relation.clone()]));
            }
        }
        rows.retain(|row| show.like.as_ref().is_none_or(|like| matches(like, &row[0])));
        rows.sort();
        table_result(&["user", "database", "relation"], rows)
    }

    /// Restricts a [confined](Self::confine) session to the grants of a user, or lifts that restriction.
    pub fn set_grantee(&mut self, user: Option<&str>) {
        debug_assert!(self.is_confined || user.is_none(), "a grant opens neither files nor connectors");
        if self.grantee.as_deref() != user {
            self.grantee = user.map(str::to_owned);
        }
    }

    /// The tables and views that the last statement names itself, rather than through views.
    pub fn named_relations(&self) -> Vec<ObjectPath> {
        self.lookups.lock().references.iter().map(|(path, _)| path.clone()).collect()
    }
}

fn not_grantable_error(path: &ObjectPath) -> SqlError {
    let message = format!(
        "`{}` has no grants, because it is temporary or its rows are stored elsewhere: copy them into a materialized \
         table, and grant that",
        path.object
    );
    rejection(SqlState::WrongObjectType, message)
}
