//! The grants that let a user with the role `read` query tables and views. Each database holds its own.
//!
//! Invariant: a grant on a relation follows its renames, and ends with its drop.

use std::collections::{BTreeMap, BTreeSet};

use super::{Catalog, CatalogObject, DEFAULT_CATALOG, DatabasePath, ObjectPath};

/// The users who may read the relations of one database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants {
    /// The users who may read all present and future relations.
    pub on_schema: BTreeSet<String>,
    /// The users who may read one relation, by its name. No set is empty.
    pub on_relations: BTreeMap<String, BTreeSet<String>>,
}

impl Grants {
    pub fn allow(&self, user: &str, relation: &str) -> bool {
        self.on_schema.contains(user)
            || self.on_relations.get(relation).is_some_and(|users| users.contains(user))
    }

    /// Whether the user has a grant on the database, or on one of its relations.
    pub fn include(&self, user: &str) -> bool {
        self.on_schema.contains(user) || self.on_relations.values().any(|users| users.contains(user))
    }

    pub fn grant(&mut self, user: &str, relation: &str) {
        self.on_relations.entry(relation.to_owned()).or_default().insert(user.to_owned());
    }

    /// Removes a grant on a relation, and returns whether it existed.
    pub fn revoke(&mut self, user: &str, relation: &str) -> bool {
        let Some(users) = self.on_relations.get_mut(relation) else { return false };
        let has_existed = users.remove(user);
        if users.is_empty() {
            self.on_relations.remove(relation);
        }
        has_existed
    }

    /// Removes all grants of a user, and returns whether there were any.
    pub fn revoke_all(&mut self, user: &str) -> bool {
        let has_existed = self.include(user);
        self.on_schema.remove(user);
        self.on_relations.retain(|_, users| {
            users.remove(user);
            !users.is_empty()
        });
        has_existed
    }
}

impl CatalogObject {
    /// Whether a grant can apply: this is a view, or a table whose rows the cluster stores.
    pub fn is_grantable(&self) -> bool {
        match self {
            Self::View(_) => true,
            Self::Table(table) => table.is_plain() || table.materialized.is_some(),
            Self::Connection(_) => false,
        }
    }
}

impl Catalog {
    /// The grants of a database. Only those of the default catalog have any.
    pub fn grants(&self, database: &DatabasePath) -> Option<&Grants> {
        if database.catalog == DEFAULT_CATALOG { Some(&self.database(database)?.grants) } else { None }
    }

    pub fn grants_mut(&mut self, database: &DatabasePath) -> Option<&mut Grants> {
        if database.catalog == DEFAULT_CATALOG {
            Some(&mut self.database_mut(database)?.grants)
        } else {
            None
        }
    }

    /// Whether a grant covers the path, at which there may be no relation.
    pub fn is_granted(&self, user: &str, path: &ObjectPath) -> bool {
        self.grants(&path.parent()).is_some_and(|grants| grants.allow(user, &path.object))
    }

    /// Removes the grants on a relation, and returns their users.
    pub(super) fn take_grants(&mut self, path: &ObjectPath) -> Option<BTreeSet<String>> {
        self.grants_mut(&path.parent())?.on_relations.remove(&path.object)
    }

    /// Replaces the grants at `new_path` with those at `path`.
    pub(super) fn move_grants(&mut self, path: &ObjectPath, new_path: &ObjectPath) {
        self.take_grants(new_path);
        if let Some(users) = self.take_grants(path)
            && let Some(grants) = self.grants_mut(&new_path.parent())
        {
            grants.on_relations.insert(new_path.object.clone(), users);
        }
    }
}
