//! The catalog changes that a transaction defers to its commit. Performs no I/O.
//!
//! The DDL of plain tables, views and schemas is staged, and so is each later change that depends on it. The
//! transaction sees the catalog with these changes, and other sessions see it without them.
//!
//! Invariant: a commit replaces only the objects that the transaction has seen.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_cluster::tables::plain::{self, InheritedRows};
use streamkeeper_cluster::tables::{RefreshAction, RefreshRequest, is_materialized};
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::catalog::{
    Catalog, CatalogObject, Change, DatabaseContent, MAX_CHANGES, ObjectKind, ObjectName,
};
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql::session::StagedNames;

/// The net change of a table or view.
#[derive(Clone)]
struct StagedObject {
    /// The object in the cluster's catalog, when the transaction first changed it.
    original: Option<Arc<Versioned<CatalogObject>>>,
    content: Option<Arc<CatalogObject>>,
    /// Whether the transaction itself has created the original, and [published](StagedCatalog::after_publication) it.
    is_own: bool,
}

impl StagedObject {
    /// Whether the object keeps the job of the original, which holds its rows.
    fn retains_job(&self) -> bool {
        self.content.as_deref().and_then(InheritedRows::of) == Some(InheritedRows::Retain)
    }

    /// The request for a job that only the commit starts, and that provides the object's rows.
    fn pending_job(&self) -> Option<RefreshRequest> {
        let content = self.content.as_deref()?;
        let request = RefreshRequest::of(content)?;
        let is_refresh = is_materialized(content) && request.wish != RefreshAction::Keep;
        if is_refresh || request.settings.contains_key(RECOVERY_PATH) { Some(request) } else { None }
    }

    fn visible_content(&self) -> Option<CatalogObject> {
        let mut content = self.content.as_deref()?.clone();
        if let Some(original) = &self.original
            && self.retains_job()
        {
            content.details.clone_from(&original.value.details);
        }
        Some(content)
    }
}

/// The net change of a database.
#[derive(Clone)]
struct StagedDatabase {
    original_version: Option<i32>,
    content: Option<DatabaseContent>,
}

/// The uncommitted catalog changes of one transaction.
#[derive(Clone, Default)]
pub(super) struct StagedCatalog {
    databases: BTreeMap<String, StagedDatabase>,
    objects: BTreeMap<ObjectName, StagedObject>,
}

fn has_query(object: &CatalogObject) -> bool {
    object.kind == ObjectKind::View || is_materialized(object)
}

/// Whether a change creates, alters or drops a table with a connector.
pub(super) fn concerns_connector(catalog: &Catalog, change: &Change) -> bool {
    let Change::Object { database, object, content, .. } = change else { return false };
    let existing = catalog.get(database, object).map(|existing| &existing.value);
    content.as_ref().or(existing).is_some_and(|object| !has_query(object) && !plain::is_plain(object))
}

fn object_change(
    (database, object): &ObjectName,
    content: Option<CatalogObject>,
    version: Option<i32>,
) -> Change {
    Change::Object { database: database.clone(), object: object.clone(), content, version }
}

fn database_change((name, staged): (&String, &StagedDatabase)) -> Change {
    Change::Database {
        database: name.clone(),
        content: staged.content.clone(),
        version: staged.original_version,
    }
}

impl StagedCatalog {
    pub(super) fn is_empty(&self) -> bool {
        self.databases.is_empty() && self.objects.is_empty()
    }

    pub(super) fn names(&self) -> StagedNames {
        let replaced = self.objects.iter().filter(|(_, staged)| !staged.retains_job());
        StagedNames { objects: replaced.map(|(name, _)| name.clone()).collect() }
    }

    /// The catalog as the transaction sees it.
    pub(super) fn overlay(&self, committed: &Catalog) -> Catalog {
        let objects =
            self.objects.iter().map(|(name, staged)| object_change(name, staged.visible_content(), None));
        let changes: Vec<Change> = self.databases.iter().map(database_change).chain(objects).collect();
        committed.with(&changes)
    }

    /// Whether a statement's changes must be staged. It was planned against `catalog`, and reads the `used` objects.
    pub(super) fn must_stage(&self, catalog: &Catalog, changes: &[Change], used: &[ObjectName]) -> bool {
        changes.iter().any(|change| match change {
            Change::Database { database, content, .. } => {
                let has_staged_object = self.objects.keys().any(|(parent, _)| parent == database);
                self.databases.contains_key(database) || content.is_none() && has_staged_object
            }
            Change::Object { database, object, .. }
                if self.databases.contains_key(database)
                    || self.objects.contains_key(&(database.clone(), object.clone())) =>
            {
                true
            }
            Change::Object { database, object, content: None, .. } => {
                catalog.get(database, object).is_some_and(|dropped| plain::is_plain(&dropped.value))
            }
            Change::Object { content: Some(content), .. } => has_query(content) && self.contains_any(used),
        })
    }

    pub(super) fn contains_any(&self, names: &[ObjectName]) -> bool {
        names.iter().any(|name| self.objects.contains_key(name))
    }

    /// Rejects the use of a table whose rows come from a job that only the commit starts.
    pub(super) fn check_available(&self, name: &ObjectName) -> Result<(), CodedError> {
        if self.objects.get(name).and_then(StagedObject::pending_job).is_some() {
            return Err(SqlState::FeatureNotSupported.error(format!(
                "cannot use `{}.{}` yet, because its job starts only when this transaction commits: COMMIT first",
                name.0, name.1
            )));
        }
        Ok(())
    }

    /// Adds the changes of a statement that was planned against `catalog`. After an error, some of them may have
    /// been added.
    pub(super) fn stage(&mut self, catalog: &Catalog, changes: Vec<Change>) -> Result<(), CodedError> {
        for change in changes {
            match change {
                Change::Database { database, content, version } => {
                    let unchanged = StagedDatabase { original_version: version, content: None };
                    self.databases.entry(database).or_insert(unchanged).content = content;
                }
                Change::Object { database, object, mut content, .. } => {
                    let original = catalog.get(&database, &object).cloned();
                    let name = (database, object);
                    if let Some(content) = &mut content {
                        self.carry_pending_job(&name, content)?;
                    }

                    let unchanged = StagedObject { original, content: None, is_own: false };
                    let staged = self.objects.entry(name).or_insert(unchanged);
                    staged.content = content.map(Arc::new);
                }
            }
        }

        if self.databases.len() + self.objects.len() > MAX_CHANGES {
            let message =
                format!("a transaction can change at most {MAX_CHANGES} objects: COMMIT more often");
            return Err(SqlState::ProgramLimitExceeded.error(message));
        }
        Ok(())
    }

    /// Passes an object's pending request for a job on to its next definition, unless that has its own.
    fn carry_pending_job(&self, name: &ObjectName, content: &mut CatalogObject) -> Result<(), CodedError> {
        let Some(pending) = self.objects.get(name).and_then(StagedObject::pending_job) else { return Ok(()) };
        if !is_materialized(content) {
            return self.check_available(name);
        }

        let Some(request) = RefreshRequest::of(content) else { return self.check_available(name) };
        match request.wish {
            RefreshAction::Keep => pending.attach(content),
            // The table is not the one that the cluster has under this name.
            RefreshAction::Alter if pending.wish == RefreshAction::Create => {
                RefreshRequest { wish: RefreshAction::Create, ..request }.attach(content)
            }
            RefreshAction::Create | RefreshAction::Alter | RefreshAction::Refresh => {}
            _ => return self.check_available(name),
        }
        Ok(())
    }

    /// Fails if another session has changed a staged object. Versions do not suffice for this, since they restart
    /// when an object is created again.
    pub(super) fn check_unchanged(&self, committed: &Catalog) -> Result<(), CodedError> {
        for ((database, name), staged) in &self.objects {
            if committed.get(database, name) != staged.original.as_ref() {
                return Err(SqlState::SerializationFailure.error(format!(
                    "cannot commit, because `{database}.{name}` was modified concurrently: run the transaction again"
                )));
            }
        }
        Ok(())
    }

    /// The net changes. A database is created before its objects, and dropped after them.
    pub(super) fn changes(&self) -> Vec<Change> {
        let created = self.databases.iter().filter(|(_, staged)| staged.content.is_some());
        let mut changes: Vec<Change> = created.map(database_change).collect();

        for (name, staged) in &self.objects {
            let version = staged.original.as_ref().map(|original| original.version);
            if staged.content.is_some() || version.is_some() {
                changes.push(object_change(name, staged.content.as_deref().cloned(), version));
            }
        }

        let dropped = self
            .databases
            .iter()
            .filter(|(_, staged)| staged.content.is_none() && staged.original_version.is_some());
        changes.extend(dropped.map(database_change));
        changes
    }

    /// Whether the changes can be applied before the commit, because they change no existing plain table.
    pub(super) fn can_publish(&self) -> bool {
        let is_plain = |original: &Arc<Versioned<CatalogObject>>| plain::is_plain(&original.value);
        self.objects.values().all(|staged| staged.is_own || !staged.original.as_ref().is_some_and(is_plain))
    }

    /// Whether the changes leave all existing objects and databases as they are.
    pub(super) fn only_creates(&self) -> bool {
        self.objects.values().all(|staged| staged.original.is_none())
            && self.databases.values().all(|staged| staged.original_version.is_none())
    }

    /// What remains after the changes were applied early: the commit replaces the tables that the transaction has
    /// `written`, because the session holds these writes.
    pub(super) fn after_publication(&self, committed: &Catalog, written: &[ObjectName]) -> Self {
        let mut objects = self.objects.clone();
        objects.retain(|name, _| written.contains(name));
        for ((database, name), staged) in &mut objects {
            staged.original = committed.get(database, name).cloned();
            staged.is_own = true;
        }
        Self { databases: BTreeMap::new(), objects }
    }
}
