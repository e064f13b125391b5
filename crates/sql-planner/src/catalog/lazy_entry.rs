//! A lazily parsed catalog entry for a permanent table or view. Definitions that are stored outside the
//! session are parsed on first access, because a cluster can have thousands of tables and a statement
//! references only a few.
//!
//! Invariant: a definition that the session has not modified is returned exactly as it was loaded.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};

use super::{Catalog, CatalogObject, ObjectPath, Result};
use crate::error::SqlError;

/// A permanent table or view, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// Whether it is a view.
    pub is_view: bool,
    /// The CREATE statement, with the object's full name.
    pub statement: String,
    /// The database in which the unqualified names of its query are looked up; without one, its own.
    pub database: String,
}

impl Definition {
    /// Whether it is of a materialized table.
    pub fn is_materialized(&self) -> bool {
        self.statement.split_whitespace().nth(1).is_some_and(|word| word.eq_ignore_ascii_case("MATERIALIZED"))
    }
}

/// The catalog object that results from parsing a definition.
#[derive(Debug, Clone, PartialEq)]
#[doc(hidden)]
pub struct ParsedDefinition {
    pub object: CatalogObject,
    /// Why a view cannot be used now: what it names is not there, or is not valid.
    pub unbound: Option<SqlError>,
    /// What a view names, and what that names in turn.
    pub uses: Vec<ObjectPath>,
}

/// Parses stored definitions into catalog objects.
#[doc(hidden)]
pub trait DefinitionParser: Send + Sync {
    fn define(
        &self,
        catalog: &Catalog,
        path: &ObjectPath,
        definition: &Definition,
    ) -> Result<ParsedDefinition>;
}

/// A definition as it was loaded, with its parser.
#[derive(Clone)]
struct StoredDefinition {
    definition: Definition,
    by: Arc<dyn DefinitionParser>,
}

impl fmt::Debug for StoredDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.definition.fmt(f)
    }
}

impl PartialEq for StoredDefinition {
    fn eq(&self, other: &Self) -> bool {
        self.definition == other.definition
    }
}

/// A permanent table or view whose definition is parsed on first access.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct LazyEntry {
    /// `None`: it was made or changed here.
    told: Option<StoredDefinition>,
    defined: OnceLock<Result<ParsedDefinition>>,
    /// The partitions that were added to a table, each as the values of its partition keys.
    pub(super) partitions: BTreeSet<Vec<String>>,
}

thread_local! {
    /// What is being read on this thread: a view that names itself finds nothing.
    static READING: RefCell<Vec<ObjectPath>> = const { RefCell::new(Vec::new()) };
}

/// Marks an object as being parsed on this thread until dropped, so that cyclic views are detected.
struct CycleGuard;

impl CycleGuard {
    fn begin(path: &ObjectPath) -> Option<Self> {
        READING.with_borrow_mut(|reading| {
            (!reading.contains(path)).then(|| {
                reading.push(path.clone());
                Self
            })
        })
    }
}

impl Drop for CycleGuard {
    fn drop(&mut self) {
        READING.with_borrow_mut(|reading| drop(reading.pop()));
    }
}

impl LazyEntry {
    /// One that was made here.
    pub(super) fn new(object: CatalogObject) -> Self {
        let defined = ParsedDefinition { object, unbound: None, uses: Vec::new() };
        Self { told: None, defined: OnceLock::from(Ok(defined)), partitions: BTreeSet::new() }
    }

    /// One that another catalog keeps.
    pub(super) fn told(definition: Definition, by: Arc<dyn DefinitionParser>) -> Self {
        Self {
            told: Some(StoredDefinition { definition, by }),
            defined: OnceLock::new(),
            partitions: BTreeSet::new(),
        }
    }

    pub(super) fn is_view(&self) -> bool {
        match (&self.told, self.defined.get()) {
            (Some(told), _) => told.definition.is_view,
            (None, Some(Ok(defined))) => matches!(defined.object, CatalogObject::View(_)),
            (None, _) => false,
        }
    }

    /// Without reading it: a cluster has thousands.
    pub(super) fn is_materialized(&self) -> bool {
        match (&self.told, self.defined.get()) {
            (Some(told), _) => told.definition.is_materialized(),
            (None, Some(Ok(ParsedDefinition { object: CatalogObject::Table(table), .. }))) => {
                table.materialized.is_some()
            }
            (None, _) => false,
        }
    }

    /// Whether it is a table of a connector that was made here.
    pub(super) fn is_of_connector(&self, connector: &str) -> bool {
        let object = self.defined.get().and_then(|defined| Some(&defined.as_ref().ok()?.object));
        matches!(object, Some(CatalogObject::Table(table)) if table.option("connector") == Some(connector))
    }

    /// Whether it is a view that was made here, and needs a catalog of the session.
    pub(super) fn needs_session(&self) -> bool {
        let object = self.defined.get().and_then(|defined| Some(&defined.as_ref().ok()?.object));
        matches!(object, Some(CatalogObject::View(view)) if view.needs_session)
    }

    /// As it was told, if nobody has changed it since.
    pub(super) fn definition(&self) -> Option<&Definition> {
        self.told.as_ref().map(|told| &told.definition)
    }

    /// Reads it, if that was not done yet; `None` while it is being read.
    pub(super) fn read(&self, catalog: &Catalog, path: &ObjectPath) -> Option<&Result<ParsedDefinition>> {
        if let (None, Some(told)) = (self.defined.get(), &self.told) {
            let _reading = CycleGuard::begin(path)?;
            let defined = told.by.define(catalog, path, &told.definition);
            // Somebody else may have been faster, and has read the same.
            let _ = self.defined.set(defined);
        }
        self.defined.get()
    }

    /// What it is from now on is what is made of it here. It was read before.
    pub(super) fn change(&mut self) -> Option<&mut CatalogObject> {
        self.told = None;
        self.defined.get_mut()?.as_mut().ok().map(|defined| &mut defined.object)
    }
}
