//! Stores the cluster's catalog in ZooKeeper: tables, views and connections, as their DDL statements.
//!
//! Invariant: a document is changed only if it is still at the version that the writer read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, Multi, Stat, WatchMode};

use crate::cluster::Cluster;
use crate::document::{Versioned, decode, encode, read};
use crate::error::{Error, Result};
use crate::follow::{SubtreeView, WatchedSubtree, follow};
use crate::layout::validate_name;
use crate::persistent_map::PersistentMap;

/// Maximum number of objects in one database.
pub(crate) const MAX_OBJECTS: usize = 10_000;

/// Maximum number of changes in one transaction.
pub const MAX_CHANGES: usize = 1_000;

/// Maximum number of attempts of a write that conflicts with concurrent writes.
const MAX_WRITE_ATTEMPTS: usize = 20;

/// The kind of a catalog object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    /// A table.
    Table,
    /// A view.
    View,
    /// A connection.
    Connection,
}

/// A table, view or connection, stored at `catalog/<database>/<object>`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CatalogObject {
    /// Whether the object is a table, a view or a connection.
    pub kind: ObjectKind,
    /// The CREATE statement.
    pub statement: String,
    /// Additional metadata, which the store does not interpret.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// The properties of a database, stored at `catalog/<database>`. A database that was created implicitly with
/// its first object has an empty znode, which is equivalent to the default value.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DatabaseContent {
    /// The text of the `COMMENT` clause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    /// The options of the `WITH` clause.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// The users who have a grant on the whole database.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub readers: BTreeSet<String>,
    /// The users who have a grant on a table or view, by its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub object_readers: BTreeMap<String, BTreeSet<String>>,
}

/// A change to the catalog. A change without a version creates an entry, and a change without content drops
/// the entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "what")]
pub enum Change {
    /// Creates, alters or drops a database.
    Database {
        /// The name of the database.
        database: String,
        /// The new properties, or `None` to drop the database.
        content: Option<DatabaseContent>,
        /// The version that the writer has seen.
        version: Option<i32>,
    },
    /// Creates, alters or drops a table or view.
    Object {
        /// The database that contains the object.
        database: String,
        /// The name of the table or view.
        object: String,
        /// The new definition, or `None` to drop the object.
        content: Option<CatalogObject>,
        /// The version that the writer has seen.
        version: Option<i32>,
    },
}

/// The catalog of a cluster.
#[derive(Clone)]
pub struct CatalogStore {
    cluster: Cluster,
}

impl CatalogStore {
    /// The catalog of `cluster`.
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster }
    }

    /// Reads a table or view. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::UnreadableDocument`], [`Error::ZooKeeper`].
    pub async fn get(&self, database: &str, object: &str) -> Result<Option<Versioned<CatalogObject>>> {
        let path = self.path(database, object)?;
        match self.cluster.zookeeper().get(&path).await {
            Ok((text, stat)) => Ok(Some(Versioned { value: read(&path, &text)?, version: stat.version })),
            Err(ZkError::NoNode { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates a table or view. A missing database is created in the same transaction.
    ///
    /// # Errors
    /// [`Error::ObjectExists`], [`Error::InvalidName`], [`Error::InvalidDocument`], [`Error::TooMany`],
    /// [`Error::ZooKeeper`].
    pub async fn create(&self, database: &str, object: &str, content: &CatalogObject) -> Result<()> {
        let path = self.path(database, object)?;
        let text = encode(&path, content)?;
        let parent = self.cluster.layout().database(database);

        let mut outcome_unknown = false;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            match self.get(database, object).await? {
                Some(existing) if outcome_unknown && existing.version == 0 && existing.value == *content => {
                    return Ok(());
                }
                Some(_) => {
                    let database = database.to_owned();
                    let object = object.to_owned();
                    return Err(Error::ObjectExists { database, object });
                }
                None => {}
            }

            let mut multi = Multi::new();
            match self.cluster.zookeeper().exists(&parent).await? {
                None => multi = multi.create(&parent, "", CreateMode::Persistent),
                Some(stat) if usize::try_from(stat.num_children).unwrap_or(0) >= MAX_OBJECTS => {
                    return Err(Error::TooMany { what: "objects in the database", limit: MAX_OBJECTS });
                }
                Some(_) => {}
            }
            let multi = multi.create(&path, text.clone(), CreateMode::Persistent);

            match self.cluster.zookeeper().multi(multi).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_outcome_unknown() => outcome_unknown = true,
                Err(ZkError::Multi { source, .. })
                    if matches!(*source, ZkError::NodeExists { .. } | ZkError::NoNode { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            self.cluster.sync().await?;
        }
        Err(Error::Contended { scope: path, attempts: MAX_WRITE_ATTEMPTS })
    }

    /// Applies the changes atomically, in order. A database must be created before its objects, and dropped
    /// after them.
    ///
    /// # Errors
    /// [`Error::ObjectExists`] or [`Error::Changed`] on a conflict with a concurrent write;
    /// [`Error::InvalidName`], [`Error::InvalidDocument`], [`Error::TooMany`], [`Error::ZooKeeper`].
    pub async fn apply(&self, changes: &[Change]) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        if changes.len() > MAX_CHANGES {
            return Err(Error::TooMany { what: "catalog changes in one transaction", limit: MAX_CHANGES });
        }

        let mut attempts = 0;
        let outcome = loop {
            let multi = self.build_transaction(changes).await?;
            attempts += 1;
            match self.cluster.zookeeper().multi(multi).await {
                Err(error)
                    if attempts < MAX_WRITE_ATTEMPTS && self.is_implicit_database_race(&error, changes) =>
                {
                    self.cluster.sync().await?;
                }
                outcome => break outcome,
            }
        };

        match outcome {
            Ok(_) => Ok(()),
            Err(error) if error.is_outcome_unknown() => {
                self.cluster.sync().await?;
                if self.is_applied(changes).await? { Ok(()) } else { Err(error.into()) }
            }
            Err(ZkError::Multi { source, .. }) => Err(match *source {
                ZkError::NodeExists { path } => self.already_exists_error(path),
                ZkError::BadVersion { path } | ZkError::NoNode { path } | ZkError::NotEmpty { path } => {
                    Error::Changed { path }
                }
                other => other.into(),
            }),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether another writer has just created a database that `changes` create only implicitly, with its first
    /// object. That is no conflict.
    fn is_implicit_database_race(&self, error: &ZkError, changes: &[Change]) -> bool {
        let ZkError::Multi { source, .. } = error else { return false };
        let ZkError::NodeExists { path } = &**source else { return false };
        let first_change = changes.iter().find(|change| {
            let (Change::Database { database, .. } | Change::Object { database, .. }) = change;
            self.cluster.layout().database(database) == *path
        });
        matches!(first_change, Some(Change::Object { .. }))
    }

    async fn build_transaction(&self, changes: &[Change]) -> Result<Multi> {
        let mut multi = Multi::new();
        let mut seen_databases = BTreeSet::new();
        for change in changes {
            let (path, text, version) = match change {
                Change::Database { database, content, version } => {
                    validate_name("database", database)?;
                    seen_databases.insert(database.as_str());
                    let path = self.cluster.layout().database(database);
                    let text = content.as_ref().map(|content| encode(&path, content)).transpose()?;
                    (path, text, *version)
                }
                Change::Object { database, object, content, version } => {
                    let path = self.path(database, object)?;
                    if content.is_some() && version.is_none() && seen_databases.insert(database) {
                        let parent = self.cluster.layout().database(database);
                        multi = match self.cluster.zookeeper().exists(&parent).await? {
                            None => multi.create(&parent, "", CreateMode::Persistent),
                            Some(stat) if usize::try_from(stat.num_children).unwrap_or(0) >= MAX_OBJECTS => {
                                return Err(Error::TooMany {
                                    what: "objects in the database",
                                    limit: MAX_OBJECTS,
                                });
                            }
                            Some(_) => multi,
                        };
                    }
                    let text = content.as_ref().map(|content| encode(&path, content)).transpose()?;
                    (path, text, *version)
                }
            };

            multi = match (text, version) {
                (Some(text), None) => multi.create(&path, text, CreateMode::Persistent),
                (Some(text), version) => multi.set(&path, text, version),
                (None, version) => multi.delete(&path, version),
            };
        }
        Ok(multi)
    }

    /// Whether ZooKeeper reflects all of `changes`.
    async fn is_applied(&self, changes: &[Change]) -> Result<bool> {
        for change in changes {
            let is_reflected = match change {
                Change::Object { database, object, content, .. } => {
                    self.get(database, object).await?.map(|found| found.value) == *content
                }
                Change::Database { database, content, .. } => {
                    let path = self.cluster.layout().database(database);
                    self.cluster.zookeeper().exists(&path).await?.is_some() == content.is_some()
                }
            };
            if !is_reflected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn already_exists_error(&self, path: String) -> Error {
        let root = format!("{}/", self.cluster.layout().catalog());
        match path.strip_prefix(&root).and_then(|relative| relative.split_once('/')) {
            Some((database, object)) => {
                Error::ObjectExists { database: database.to_owned(), object: object.to_owned() }
            }
            None => Error::Changed { path },
        }
    }

    /// Watches the whole catalog. The initial state lists all existing entries.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`], [`Error::WatchEnded`].
    pub async fn watch(&self) -> Result<WatchedSubtree<Catalog>> {
        let root = self.cluster.layout().catalog();
        follow(self.cluster.zookeeper(), root, WatchMode::Recursive, Catalog::default()).await
    }

    fn path(&self, database: &str, object: &str) -> Result<String> {
        validate_name("database", database)?;
        validate_name("table or view", object)?;
        Ok(self.cluster.layout().catalog_object(database, object))
    }
}

/// All databases, tables and views. If an entry's znode is unreadable, the entry keeps its last valid content
/// and takes the znode's current version. Copies share their tables and views.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Catalog {
    databases: BTreeMap<String, Versioned<DatabaseContent>>,
    objects: PersistentMap<ObjectName, Arc<Versioned<CatalogObject>>>,
    /// The names of the objects, each preceded by its lower-case form.
    spellings: PersistentMap<(String, ObjectName), ()>,
    problems: BTreeMap<String, String>,
}

/// Database and name of a table or view.
pub type ObjectName = (String, String);

impl Catalog {
    /// Builds a catalog from its entries, each with its version.
    pub fn from_entries(
        databases: impl Iterator<Item = (String, DatabaseContent, i32)>,
        objects: impl Iterator<Item = (ObjectName, CatalogObject, i32)>,
    ) -> Self {
        let databases =
            databases.map(|(name, value, version)| (name, Versioned { value, version })).collect();
        let mut catalog = Self { databases, ..Self::default() };
        objects.for_each(|(name, value, version)| catalog.insert(name, Versioned { value, version }));
        catalog
    }

    fn insert(&mut self, name: ObjectName, object: Versioned<CatalogObject>) {
        self.spellings.insert((name.1.to_lowercase(), name.clone()), ());
        self.objects.insert(name, Arc::new(object));
    }

    fn remove(&mut self, name: ObjectName) {
        self.objects.remove(&name);
        self.spellings.remove(&(name.1.to_lowercase(), name));
    }

    /// All databases.
    pub fn databases(&self) -> impl Iterator<Item = (&str, &Versioned<DatabaseContent>)> {
        self.databases.iter().map(|(name, database)| (name.as_str(), database))
    }

    /// Looks up a database that has a znode.
    pub fn database(&self, name: &str) -> Option<&Versioned<DatabaseContent>> {
        self.databases.get(name)
    }

    /// All objects, with database and name.
    pub fn objects(&self) -> impl Iterator<Item = (&str, &str, &Arc<Versioned<CatalogObject>>)> {
        self.objects.iter().map(|((database, name), object)| (database.as_str(), name.as_str(), object))
    }

    /// The objects of one database, with their names.
    pub fn objects_in<'a>(&'a self, database: &'a str) -> impl Iterator<Item = (&'a str, &'a CatalogObject)> {
        let entries = self.objects.iter_from(&(database.to_owned(), String::new()));
        entries
            .take_while(move |(name, _)| name.0 == database)
            .map(|(name, object)| (name.1.as_str(), &object.value))
    }

    /// The objects of all databases that have this name, ignoring case.
    pub fn names_ignoring_case(&self, name: &str) -> Vec<ObjectName> {
        let start = (name.to_lowercase(), ObjectName::default());
        let spellings = self.spellings.iter_from(&start).take_while(|(key, ())| key.0 == start.0);
        spellings.map(|(key, ())| key.1.clone()).collect()
    }

    /// The objects that were created, altered or dropped between `before` and this catalog.
    pub fn changed_objects<'a>(&'a self, before: &'a Self) -> Vec<&'a ObjectName> {
        self.objects.changed_keys(&before.objects)
    }

    /// Looks up a table or view.
    pub fn get(&self, database: &str, object: &str) -> Option<&Arc<Versioned<CatalogObject>>> {
        self.objects.get(&(database.to_owned(), object.to_owned()))
    }

    /// Lists the entries whose content is ignored, as `database/name` and the reason.
    pub fn problems(&self) -> impl Iterator<Item = (&str, &str)> {
        self.problems.iter().map(|(object, problem)| (object.as_str(), problem.as_str()))
    }

    /// Returns a copy with `changes` applied, without checking their versions.
    pub fn with(&self, changes: &[Change]) -> Self {
        let mut catalog = self.clone();
        for change in changes {
            match change.clone() {
                Change::Database { database, content: Some(value), .. } => {
                    catalog.databases.insert(database, Versioned { value, version: 0 });
                }
                Change::Database { database, content: None, .. } => {
                    catalog.databases.remove(&database);
                }
                Change::Object { database, object, content: Some(value), .. } => {
                    catalog.insert((database, object), Versioned { value, version: 0 });
                }
                Change::Object { database, object, content: None, .. } => {
                    catalog.remove((database, object));
                }
            }
        }
        catalog
    }

    /// Whether this catalog is at least as recent as `changes`, which have been applied.
    ///
    /// It compares versions, since content does not tell: a change may rewrite an entry with the same content,
    /// and a later change may overwrite it.
    pub fn is_caught_up_with(&self, changes: &[Change]) -> bool {
        changes.iter().all(|change| {
            let (current_version, is_drop, replaced_version) = match change {
                Change::Database { database, content, version } => {
                    (self.databases.get(database).map(|entry| entry.version), content.is_none(), *version)
                }
                Change::Object { database, object, content, version } => {
                    (self.get(database, object).map(|entry| entry.version), content.is_none(), *version)
                }
            };

            match current_version {
                None => is_drop,
                Some(current) => !is_drop && replaced_version.is_none_or(|replaced| current > replaced),
            }
        })
    }

    /// Whether this catalog has the content of all of `changes`, at any version.
    pub fn shows(&self, changes: &[Change]) -> bool {
        changes.iter().all(|change| match change {
            Change::Database { database, content, .. } => {
                self.databases.get(database).map(|existing| &existing.value) == content.as_ref()
            }
            Change::Object { database, object, content, .. } => {
                self.get(database, object).map(|existing| &existing.value) == content.as_ref()
            }
        })
    }

    /// Returns a copy without the definitions in `invalid`, which maps each object to its error. Each such
    /// object keeps its definition from `before`, with the new version. It is omitted if `before` does not
    /// contain it.
    pub fn without(&self, invalid: BTreeMap<ObjectName, String>, before: &Self) -> Self {
        let mut catalog = self.clone();
        for (name, reason) in invalid {
            let path = format!("{}/{}", name.0, name.1);
            match (before.objects.get(&name), self.objects.get(&name)) {
                (Some(previous), Some(current)) => {
                    let last_valid = Versioned { value: previous.value.clone(), version: current.version };
                    catalog.insert(name, last_valid);
                }
                _ => {
                    catalog.remove(name);
                }
            }

            if before.problems.get(&path) != Some(&reason) {
                warn!(NoEffect, "ignoring catalog/{path}; its previous content stays in effect: {reason}");
            }
            catalog.problems.insert(path, reason);
        }
        catalog
    }
}

impl SubtreeView for Catalog {
    fn observe(&mut self, path: &str, found: Option<(&[u8], &Stat)>) {
        self.problems.remove(path);
        let problem = match path.split_once('/') {
            None if path.is_empty() => None,
            None => self.observe_database(path, found),
            Some((database, object)) => self.observe_object((database.to_owned(), object.to_owned()), found),
        };
        if let Some(reason) = problem {
            warn!(NoEffect, "ignoring catalog/{path}; its previous content stays in effect: {reason}");
            self.problems.insert(path.to_owned(), reason);
        }
    }
}

impl Catalog {
    fn observe_database(&mut self, name: &str, found: Option<(&[u8], &Stat)>) -> Option<String> {
        let Some((text, stat)) = found else {
            self.databases.remove(name);
            return None;
        };

        let existing = self
            .databases
            .entry(name.to_owned())
            .or_insert_with(|| Versioned { value: DatabaseContent::default(), version: stat.version });
        existing.version = stat.version;

        let decoded = if text.is_empty() { Ok(DatabaseContent::default()) } else { decode(text) };
        match decoded {
            Ok(value) => existing.value = value,
            Err(reason) => return Some(reason),
        }
        None
    }

    fn observe_object(&mut self, name: ObjectName, found: Option<(&[u8], &Stat)>) -> Option<String> {
        let Some((text, stat)) = found else {
            self.remove(name);
            return None;
        };

        let version = stat.version;
        match decode(text) {
            Ok(value) => {
                self.insert(name, Versioned { value, version });
                None
            }
            Err(reason) => {
                // Track the znode's version, which a client needs to repair or drop the object.
                if let Some(existing) = self.objects.get(&name) {
                    self.insert(name, Versioned { value: existing.value.clone(), version });
                }
                Some(reason)
            }
        }
    }
}
