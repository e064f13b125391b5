//! A lazily parsed catalog entry for a permanent table or view. Definitions that are stored outside the
//! session are parsed on first access, because a cluster can have thousands of tables and a statement
//! references only a few.
//!
//! Invariant: a definition that the session has not modified is returned exactly as it was loaded.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};

use streamkeeper_sql_parser::error::SqlError;

use super::{Catalog, CatalogObject, ObjectPath, Result};

/// A permanent table, view or connection, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// Whether it is a view.
    pub is_view: bool,
    /// The CREATE statement, with the object's full name.
    pub statement: String,
    /// The database in which the query's unqualified names are looked up. For an object without a query, the
    /// object's own database.
    pub database: String,
}

impl Definition {
    /// Whether the statement defines a materialized table.
    pub fn is_materialized(&self) -> bool {
        self.statement.split_whitespace().nth(1).is_some_and(|word| word.eq_ignore_ascii_case("MATERIALIZED"))
    }

    /// Whether the statement defines a connection.
    pub fn is_connection(&self) -> bool {
        self.statement.split_whitespace().nth(1).is_some_and(|word| word.eq_ignore_ascii_case("CONNECTION"))
    }
}

/// The catalog object that results from parsing a definition.
#[derive(Debug, Clone, PartialEq)]
pub struct ParsedDefinition {
    pub object: CatalogObject,
    /// The binding error of a view that references a missing or invalid object.
    pub unbound: Option<SqlError>,
    /// The objects that a view references, directly or indirectly.
    pub uses: Vec<ObjectPath>,
}

/// Parses stored definitions into catalog objects.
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
    parser: Arc<dyn DefinitionParser>,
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
    /// The definition as it was loaded. `None` if this session created or modified the object.
    stored: Option<StoredDefinition>,
    parsed: OnceLock<Result<ParsedDefinition>>,
    /// The partitions that were added to a table, each as the values of its partition keys.
    pub(super) partitions: BTreeSet<Vec<String>>,
}

thread_local! {
    /// The objects that this thread is parsing. Lookups of these objects fail, which stops the recursion for
    /// a view that references itself.
    static BEING_PARSED: RefCell<Vec<ObjectPath>> = const { RefCell::new(Vec::new()) };
}

/// Marks an object as being parsed on this thread until dropped, so that cyclic views are detected.
struct CycleGuard;

impl CycleGuard {
    fn begin(path: &ObjectPath) -> Option<Self> {
        BEING_PARSED.with_borrow_mut(|paths| {
            if paths.contains(path) {
                return None;
            }
            paths.push(path.clone());
            Some(Self)
        })
    }
}

impl Drop for CycleGuard {
    fn drop(&mut self) {
        BEING_PARSED.with_borrow_mut(|paths| drop(paths.pop()));
    }
}

impl LazyEntry {
    /// An entry for an object that this session created.
    pub(super) fn new(object: CatalogObject) -> Self {
        let parsed = ParsedDefinition { object, unbound: None, uses: Vec::new() };
        Self { stored: None, parsed: OnceLock::from(Ok(parsed)), partitions: BTreeSet::new() }
    }

    /// An entry for a stored definition, which is parsed on first access.
    pub(super) fn from_definition(definition: Definition, parser: Arc<dyn DefinitionParser>) -> Self {
        Self {
            stored: Some(StoredDefinition { definition, parser }),
            parsed: OnceLock::new(),
            partitions: BTreeSet::new(),
        }
    }

    pub(super) fn is_view(&self) -> bool {
        match (&self.stored, self.parsed.get()) {
            (Some(stored), _) => stored.definition.is_view,
            (None, Some(Ok(parsed))) => matches!(parsed.object, CatalogObject::View(_)),
            (None, _) => false,
        }
    }

    pub(super) fn is_connection(&self) -> bool {
        match (&self.stored, self.parsed.get()) {
            (Some(stored), _) => stored.definition.is_connection(),
            (None, Some(Ok(parsed))) => matches!(parsed.object, CatalogObject::Connection(_)),
            (None, _) => false,
        }
    }

    /// `table`, `view` or `connection`.
    pub(super) fn kind(&self) -> &'static str {
        if self.is_view() {
            "view"
        } else if self.is_connection() {
            "connection"
        } else {
            "table"
        }
    }

    /// Whether this is a materialized table. Does not parse the definition, because a cluster can have
    /// thousands of tables.
    pub(super) fn is_materialized(&self) -> bool {
        match (&self.stored, self.parsed.get()) {
            (Some(stored), _) => stored.definition.is_materialized(),
            (None, Some(Ok(ParsedDefinition { object: CatalogObject::Table(table), .. }))) => {
                table.materialized.is_some()
            }
            (None, _) => false,
        }
    }

    /// Whether this is a table with the given connector. False for an entry that is not parsed yet.
    pub(super) fn has_connector(&self, connector: &str) -> bool {
        let object = self.parsed.get().and_then(|parsed| Some(&parsed.as_ref().ok()?.object));
        matches!(object, Some(CatalogObject::Table(table)) if table.option("connector") == Some(connector))
    }

    /// Whether this is a [plain table](super::plain), or a table that is not parsed yet.
    pub(super) fn may_be_plain(&self) -> bool {
        match self.parsed.get() {
            Some(Ok(ParsedDefinition { object: CatalogObject::Table(table), .. })) => table.is_plain(),
            Some(_) => false,
            None => !self.is_view(),
        }
    }

    /// Whether this is a view that was created in this session and depends on a session-only catalog.
    pub(super) fn needs_session(&self) -> bool {
        let object = self.parsed.get().and_then(|parsed| Some(&parsed.as_ref().ok()?.object));
        matches!(object, Some(CatalogObject::View(view)) if view.needs_session)
    }

    /// The definition as it was loaded, unless the object has been modified since.
    pub(super) fn definition(&self) -> Option<&Definition> {
        self.stored.as_ref().map(|stored| &stored.definition)
    }

    /// Parses the definition on first access. Returns `None` while this thread is already parsing it.
    pub(super) fn read(&self, catalog: &Catalog, path: &ObjectPath) -> Option<&Result<ParsedDefinition>> {
        if let (None, Some(stored)) = (self.parsed.get(), &self.stored) {
            let _cycle_guard = CycleGuard::begin(path)?;
            let parsed = stored.parser.define(catalog, path, &stored.definition);
            // Ignore a failed `set`: another thread has parsed the same definition first.
            let _ = self.parsed.set(parsed);
        }
        self.parsed.get()
    }

    /// Returns the object for modification, and discards the stored definition. The entry must already be
    /// parsed.
    pub(super) fn modify(&mut self) -> Option<&mut CatalogObject> {
        self.stored = None;
        self.parsed.get_mut()?.as_mut().ok().map(|parsed| &mut parsed.object)
    }
}
