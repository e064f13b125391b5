//! The JobManager's cache of the catalog in ZooKeeper, without invalid objects.
//!
//! Invariant: a change that the planner rejects has no effect. The last valid content stays in effect for the
//! lifetime of this process.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{Journal, JournalEntry, Kind};
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::catalog::{Catalog, CatalogStore, Change};
use streamkeeper_zookeeper::{SpawnedTask, block_on, spawn};
use tokio::sync::watch;

use super::activity::Activity;
use crate::process_planner::ProcessPlanner;

/// Delay before the catalog watch is re-established.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long to wait until the catalog is loaded, or a change becomes visible.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of changes that are recorded in the journal at once.
const MAX_JOURNALED_CHANGES: usize = 100;

/// Watches and caches the catalog until the last clone is dropped.
#[derive(Clone)]
pub(super) struct CatalogCache {
    store: CatalogStore,
    planner: Arc<ProcessPlanner>,
    snapshot: watch::Receiver<Option<CatalogSnapshot>>,
    _task: Arc<SpawnedTask>,
}

/// The catalog as stored in ZooKeeper, and the validated version that is in effect.
#[derive(Clone)]
struct CatalogSnapshot {
    raw: Arc<Catalog>,
    valid: Arc<Catalog>,
}

impl CatalogCache {
    pub(super) fn start(
        cluster: &Cluster,
        planner: Arc<ProcessPlanner>,
        journal: Journal,
        activity: Arc<Activity>,
    ) -> Result<Self> {
        let (sender, snapshot) = watch::channel(None);
        let task = spawn(watch_catalog(cluster.clone(), planner.clone(), journal, sender, activity))?;
        Ok(Self { store: CatalogStore::new(cluster.clone()), planner, snapshot, _task: Arc::new(task) })
    }

    /// The current validated catalog.
    ///
    /// # Errors
    /// [`Error::CatalogUnknown`] if it is not loaded from ZooKeeper in time.
    pub(super) fn current(&self) -> Result<Arc<Catalog>> {
        if let Some(snapshot) = &*self.snapshot.borrow() {
            return Ok(snapshot.valid.clone());
        }

        let mut snapshot = self.snapshot.clone();
        let catalog = block_on(async {
            let snapshot = tokio::time::timeout(SYNC_TIMEOUT, snapshot.wait_for(Option::is_some)).await;
            snapshot.ok()?.ok()?.as_ref().map(|snapshot| snapshot.valid.clone())
        });
        catalog.ok_or(Error::CatalogUnknown)
    }

    /// Checks the definitions that `changes` would write.
    pub(super) fn validate(&self, changes: &[Change]) -> Result<()> {
        let after = self.current()?.with(changes);
        let mut errors = self.planner.check_catalog(&after, true);
        for change in changes {
            let Change::Object { database, object, content: Some(_), .. } = change else { continue };
            if let Some(reason) = errors.remove(&(database.clone(), object.clone())) {
                return Err(Error::InvalidObject {
                    object: format!("{database}.{object}"),
                    reason: reason.into(),
                });
            }
        }
        Ok(())
    }

    /// Validates changes, applies them atomically, and waits until the cache has their versions. The client's
    /// next statement is planned against the cache, and would otherwise conflict with its own predecessor.
    ///
    /// # Errors
    /// [`Error::InvalidObject`]; [`Error::Coordination`] on a concurrent modification.
    pub(super) fn apply(&self, changes: &[Change]) -> Result<()> {
        self.validate(changes)?;
        block_on(async {
            self.store.apply(changes).await?;
            let mut snapshot = self.snapshot.clone();
            // A later change may drop or recreate an entry before this one reaches the cache, so a timeout is
            // not an error.
            let seen = snapshot.wait_for(|snapshot| {
                snapshot.as_ref().is_some_and(|snapshot| snapshot.raw.is_caught_up_with(changes))
            });
            let _ = tokio::time::timeout(SYNC_TIMEOUT, seen).await;
            Ok(())
        })
    }
}

async fn watch_catalog(
    cluster: Cluster,
    planner: Arc<ProcessPlanner>,
    journal: Journal,
    sender: watch::Sender<Option<CatalogSnapshot>>,
    activity: Arc<Activity>,
) {
    let store = CatalogStore::new(cluster);
    loop {
        match store.watch().await {
            Ok(mut watched) => {
                let mut raw = watched.now();
                loop {
                    let previous = sender.borrow().clone();
                    let valid_before =
                        previous.as_ref().map(|previous| previous.valid.clone()).unwrap_or_default();
                    let unchecked = raw.clone();
                    let planner = planner.clone();
                    let valid = tokio::task::spawn_blocking(move || {
                        unchecked.without(planner.check_catalog(&unchecked, false), &valid_before)
                    });
                    let Ok(valid) = valid.await else { return };
                    if let Some(previous) = previous
                        && journal.leads()
                    {
                        journal_entries(&previous.raw, &raw, &previous.valid, &valid)
                            .into_iter()
                            .for_each(|entry| journal.record(entry));
                    }
                    sender.send_replace(Some(CatalogSnapshot { raw, valid: Arc::new(valid) }));
                    activity.notify();
                    match watched.changed().await {
                        Ok(now) => raw = now,
                        Err(error) => break tracing::debug!("{error}; re-establishing the watch"),
                    }
                }
            }
            Err(error) => tracing::debug!("{error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The journal entries for catalog changes and new validation errors. They omit the statements, which may
/// contain secrets.
fn journal_entries(
    before: &Catalog,
    now: &Catalog,
    valid_before: &Catalog,
    valid: &Catalog,
) -> Vec<JournalEntry> {
    let mut journal_entries = Vec::new();
    let mut record_change = |subject: String, description: String| {
        if journal_entries.len() < MAX_JOURNALED_CHANGES {
            journal_entries
                .push(JournalEntry::new(Kind::CatalogChanged).subject(subject).reason(description));
        }
    };

    for (database, name) in now.changed_objects(before) {
        let (object, description) = match (before.get(database, name), now.get(database, name)) {
            (None, Some(new)) => (new, "created".to_owned()),
            (Some(_), Some(new)) => (new, format!("altered, version {}", new.version)),
            (Some(old), None) => (old, "dropped".to_owned()),
            (None, None) => continue,
        };
        record_change(format!("{:?} {database}.{name}", object.value.kind).to_lowercase(), description);
    }

    let has = |catalog: &Catalog, name: &str| catalog.databases().any(|(database, _)| database == name);
    for (name, _) in now.databases().filter(|(name, _)| !has(before, name)) {
        record_change(format!("database {name}"), "created".into());
    }
    for (name, _) in before.databases().filter(|(name, _)| !has(now, name)) {
        record_change(format!("database {name}"), "dropped".into());
    }

    let old_problems: Vec<_> = valid_before.problems().collect();
    for (object, problem) in
        valid.problems().filter(|problem| !old_problems.contains(problem)).take(MAX_JOURNALED_CHANGES)
    {
        journal_entries.push(JournalEntry::new(Kind::CatalogRefused).subject(object).reason(problem));
    }
    journal_entries
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::catalog::{CatalogObject, ObjectKind};

    use super::*;

    #[test]
    fn journaled_catalog_changes_omit_their_statements() {
        let table = |statement: &str| CatalogObject {
            kind: ObjectKind::Table,
            statement: statement.into(),
            details: serde_json::Value::Null,
        };
        let change = |object: &str, content| Change::Object {
            database: "db".into(),
            object: object.into(),
            content,
            version: None,
        };

        let before = Catalog::default().with(&[change("a", Some(table("x"))), change("b", Some(table("x")))]);
        let now = before.with(&[change("b", None), change("c", Some(table("secret")))]);
        let errors = [(("db".to_owned(), "c".to_owned()), "no such connector".to_owned())];
        let valid = now.without(errors.into(), &before);

        let journaled = format!("{:?}", journal_entries(&before, &now, &before, &valid));
        for expected in
            ["table db.c", "created", "table db.b", "dropped", "CatalogRefused", "no such connector"]
        {
            assert!(journaled.contains(expected), "{expected}: {journaled}");
        }
        assert!(!journaled.contains("secret") && !journaled.contains("db.a"), "{journaled}");
        assert!(journal_entries(&now, &now, &valid, &valid).is_empty());
    }
}
