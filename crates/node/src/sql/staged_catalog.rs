//! The catalog changes that a transaction defers to its commit. Performs no I/O.
//!
//! The drop of a plain table is staged, because it deletes the only copy of the rows. So is each later change
//! that depends on a staged one. The transaction sees the catalog with these changes, and other sessions see it
//! without them.
//!
//! Invariant: a commit replaces only the objects that the transaction has seen.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_cluster::tables::{RefreshRequest, is_materialized, plain};
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::catalog::{
    Catalog, CatalogObject, Change, DatabaseContent, MAX_CHANGES, ObjectKind, ObjectName,
};
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_sql::session::{RowsRequest, StagedNames};

use super::job_spec;

/// The net change of a table or view.
#[derive(Clone)]
struct StagedObject {
    /// The object in the cluster's catalog, when the transaction first changed it.
    original: Option<Arc<Versioned<CatalogObject>>>,
    content: Option<Arc<CatalogObject>>,
    /// Whether the original was dropped, so that `content` inherits neither its rows nor its job.
    was_dropped: bool,
}

/// The net change of a database that was dropped, and possibly created again.
#[derive(Clone)]
struct StagedDatabase {
    original_version: Option<i32>,
    content: Option<DatabaseContent>,
}

/// The two catalog writes of a commit.
#[derive(Default)]
pub(super) struct CommitPlan {
    /// All drops, and the new tables.
    pub(super) swap: Vec<Change>,
    /// The new materialized tables, and the views that may read them. A refresh job starts before its catalog
    /// write, so as a part of the swap it would read the dropped tables.
    pub(super) dependents: Vec<Change>,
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
        StagedNames {
            databases: self.databases.keys().cloned().collect(),
            objects: self.objects.keys().cloned().collect(),
        }
    }

    /// The catalog as the transaction sees it.
    pub(super) fn overlay(&self, committed: &Catalog) -> Catalog {
        let objects = self
            .objects
            .iter()
            .map(|(name, staged)| object_change(name, staged.content.as_deref().cloned(), None));
        let changes: Vec<Change> = self.databases.iter().map(database_change).chain(objects).collect();
        committed.with(&changes)
    }

    /// Whether a statement's changes must be staged. It was planned against `catalog`, and reads the `used` objects.
    pub(super) fn must_stage(&self, catalog: &Catalog, changes: &[Change], used: &[ObjectName]) -> bool {
        let names = self.names();
        changes.iter().any(|change| match change {
            Change::Database { database, content, .. } => {
                let has_staged_object = names.objects.iter().any(|(parent, _)| parent == database);
                names.databases.contains(database) || content.is_none() && has_staged_object
            }
            Change::Object { database, object, .. } if names.contains(database, object) => true,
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
    pub(super) fn check_available(&self, name: &ObjectName) -> Result<(), String> {
        let content = self.objects.get(name).and_then(|staged| staged.content.as_deref());
        if content.is_some_and(RefreshRequest::is_attached_to) {
            return Err(SqlState::FeatureNotSupported.tag(format!(
                "cannot use `{}.{}` yet, because it depends on a DROP TABLE of this transaction: COMMIT first",
                name.0, name.1
            )));
        }
        Ok(())
    }

    /// Adds the changes of a statement that was planned against `catalog`. After an error, some of them may have
    /// been added.
    pub(super) fn stage(&mut self, catalog: &Catalog, changes: Vec<Change>) -> Result<(), String> {
        for change in changes {
            match change {
                Change::Database { database, content, version } => {
                    let unchanged = StagedDatabase { original_version: version, content: None };
                    self.databases.entry(database).or_insert(unchanged).content = content;
                }
                Change::Object { database, object, content, .. } => {
                    let original = catalog.get(&database, &object).cloned();
                    let name = (database, object);
                    if content.is_some() {
                        self.check_available(&name)?;
                    }

                    let unchanged = StagedObject { original, content: None, was_dropped: false };
                    let staged = self.objects.entry(name).or_insert(unchanged);
                    staged.was_dropped |= content.is_none();
                    staged.content = content.map(Arc::new);
                }
            }
        }

        if self.databases.len() + self.objects.len() > MAX_CHANGES {
            let message =
                format!("a transaction can change at most {MAX_CHANGES} objects: COMMIT more often");
            return Err(SqlState::ProgramLimitExceeded.tag(message));
        }
        Ok(())
    }

    /// Fails if another session has changed a staged object. Versions do not suffice for this, since they restart
    /// when an object is created again.
    pub(super) fn check_unchanged(&self, committed: &Catalog) -> Result<(), String> {
        for ((database, name), staged) in &self.objects {
            if committed.get(database, name) != staged.original.as_ref() {
                return Err(SqlState::SerializationFailure.tag(format!(
                    "cannot commit, because `{database}.{name}` was modified concurrently: run the transaction again"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn commit_plan(&self) -> CommitPlan {
        let mut plan = CommitPlan::default();
        let created = self.databases.iter().filter(|(_, staged)| staged.content.is_some());
        plan.swap.extend(created.map(database_change));

        let starts_refresh_job =
            self.objects.values().any(|staged| staged.content.as_deref().is_some_and(is_materialized));
        for (name, staged) in &self.objects {
            let mut version = staged.original.as_ref().map(|original| original.version);
            match staged.content.as_deref().cloned() {
                Some(content) if starts_refresh_job && has_query(&content) => {
                    if staged.was_dropped && version.is_some() {
                        plan.swap.push(object_change(name, None, version.take()));
                    }
                    plan.dependents.push(object_change(name, Some(content), version));
                }
                Some(mut content) => {
                    if staged.was_dropped && !RefreshRequest::is_attached_to(&content) {
                        job_spec::rows_request(&RowsRequest::Discard).attach(&mut content);
                    }
                    plan.swap.push(object_change(name, Some(content), version));
                }
                None if version.is_some() => plan.swap.push(object_change(name, None, version)),
                None => {}
            }
        }

        let dropped = self.databases.iter().filter(|(_, staged)| staged.content.is_none());
        plan.swap.extend(dropped.map(database_change));
        plan
    }
}
