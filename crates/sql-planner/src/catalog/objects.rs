//! The permanent tables and views of one database: those in a cluster's immutable catalog, overlaid with the
//! session's changes. A statement copies only the definitions that it looks up.
//!
//! Invariant: if the session has its own entry for a name, the stored definition of that name is hidden.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};

use streamkeeper_queryable::TableName;

use super::lazy_entry::{Definition, DefinitionParser, LazyEntry};

/// One version of a cluster's catalog, which any number of sessions share.
pub trait CatalogSnapshot: Send + Sync {
    fn definition(&self, database: &str, name: &str) -> Option<Definition>;

    /// Lists the tables and views of a database.
    fn list<'a>(&'a self, database: &'a str) -> Box<dyn Iterator<Item = ListedObject<'a>> + 'a>;

    /// The databases and names of the objects with this name, ignoring case.
    fn names_ignoring_case(&self, name: &str) -> Vec<(String, String)>;

    /// The plain and materialized tables that have a job.
    fn started_tables(&self) -> BTreeSet<TableName>;

    /// The reason why a materialized table is stale, if it is.
    fn stale_reason(&self, table: &TableName) -> Option<String>;

    /// The databases and names of the tables that have a [pending definition](Self::pending_definition).
    fn pending_tables(&self) -> &[(String, String)];

    /// The definition that replaces that of a materialized table once its new job has caught up.
    fn pending_definition(&self, database: &str, name: &str) -> Option<Definition>;
}

/// The properties of a table or view that are known without parsing its definition.
#[derive(Debug, Clone, Copy)]
pub struct ListedObject<'a> {
    pub name: &'a str,
    pub is_view: bool,
    pub is_materialized: bool,
    pub is_connection: bool,
}

/// A catalog snapshot, with the parser that one session uses for its definitions.
#[derive(Clone)]
pub(super) struct AttachedSnapshot {
    pub(super) snapshot: Arc<dyn CatalogSnapshot>,
    pub(super) parser: Arc<dyn DefinitionParser>,
}

impl fmt::Debug for AttachedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AttachedSnapshot")
    }
}

impl PartialEq for AttachedSnapshot {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.snapshot, &other.snapshot)
    }
}

/// The entries that were looked up: a binary hash trie, which grows while references to its entries exist.
#[derive(Debug, Clone, Default)]
struct EntryCache {
    hasher: RandomState,
    root: OnceLock<Box<CacheNode>>,
}

#[derive(Debug, Clone)]
struct CacheNode {
    name: String,
    entry: LazyEntry,
    children: [OnceLock<Box<CacheNode>>; 2],
}

impl EntryCache {
    fn get_or_load(&self, name: &str, load: impl Fn() -> Option<LazyEntry>) -> Option<&LazyEntry> {
        let mut hash = self.hasher.hash_one(name);
        let mut slot = &self.root;
        loop {
            let node = match slot.get() {
                Some(node) => node,
                None => {
                    let node =
                        CacheNode { name: name.to_owned(), entry: load()?, children: Default::default() };
                    slot.get_or_init(|| Box::new(node))
                }
            };
            if node.name == name {
                return Some(&node.entry);
            }

            slot = &node.children[(hash & 1) as usize];
            hash = hash.rotate_right(1);
        }
    }
}

/// One database of a catalog snapshot.
#[derive(Debug, Clone)]
struct StoredObjects {
    source: AttachedSnapshot,
    database: String,
    /// The names that the session has created, altered or dropped.
    hidden: BTreeSet<String>,
    cache: EntryCache,
}

impl PartialEq for StoredObjects {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source && self.database == other.database && self.hidden == other.hidden
    }
}

impl StoredObjects {
    fn get(&self, name: &str) -> Option<&LazyEntry> {
        if self.hidden.contains(name) {
            return None;
        }
        self.cache.get_or_load(name, || {
            let definition = self.source.snapshot.definition(&self.database, name)?;
            Some(LazyEntry::from_definition(definition, self.source.parser.clone()))
        })
    }

    fn list(&self) -> impl Iterator<Item = ListedObject<'_>> {
        self.source.snapshot.list(&self.database).filter(|object| !self.hidden.contains(object.name))
    }
}

/// The permanent tables and views of a database, by name.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Objects {
    own: BTreeMap<String, LazyEntry>,
    stored: Option<StoredObjects>,
}

impl Objects {
    /// Adds the objects that `database` has in a snapshot. They replace the session's objects of the same names.
    pub(super) fn attach(&mut self, source: AttachedSnapshot, database: &str) {
        self.own.retain(|name, _| source.snapshot.definition(database, name).is_none());
        self.stored = Some(StoredObjects {
            source,
            database: database.to_owned(),
            hidden: self.own.keys().cloned().collect(),
            cache: EntryCache::default(),
        });
    }

    /// Removes all objects, except for the views that depend on the session.
    pub(super) fn retain_session_views(&mut self) {
        self.stored = None;
        self.own.retain(|_, entry| entry.needs_session());
    }

    /// The names whose definitions may differ from those in the snapshot. `None` if no snapshot is attached.
    pub(super) fn changed_names(&self) -> Option<&BTreeSet<String>> {
        self.stored.as_ref().map(|stored| &stored.hidden)
    }

    pub(super) fn get(&self, name: &str) -> Option<&LazyEntry> {
        self.own.get(name).or_else(|| self.stored.as_ref()?.get(name))
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut LazyEntry> {
        let entry = self.remove(name)?;
        Some(self.own.entry(name.to_owned()).or_insert(entry))
    }

    pub(super) fn insert(&mut self, name: String, entry: LazyEntry) {
        if let Some(stored) = &mut self.stored {
            stored.hidden.insert(name.clone());
        }
        self.own.insert(name, entry);
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<LazyEntry> {
        if let Some(entry) = self.own.remove(name) {
            return Some(entry);
        }
        let stored = self.stored.as_mut()?;
        let entry = stored.get(name)?.clone();
        stored.hidden.insert(name.to_owned());
        Some(entry)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list().next().is_none()
    }

    /// Lists all objects, in no particular order.
    pub(super) fn list(&self) -> impl Iterator<Item = ListedObject<'_>> {
        let own = self.own.iter().map(|(name, entry)| ListedObject {
            name,
            is_view: entry.is_view(),
            is_materialized: entry.is_materialized(),
            is_connection: entry.is_connection(),
        });
        own.chain(self.list_stored())
    }

    /// Lists the objects that are unchanged from the snapshot.
    pub(super) fn list_stored(&self) -> impl Iterator<Item = ListedObject<'_>> {
        self.stored.iter().flat_map(StoredObjects::list)
    }

    /// The objects that the session has declared, created or altered.
    pub(super) fn own(&self) -> &BTreeMap<String, LazyEntry> {
        &self.own
    }
}
