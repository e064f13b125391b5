//! The leader's cached copy of a job's documents. Only an upgrade may change the spec: external modifications
//! are reverted. Performs no I/O.
//!
//! Invariant: the restored spec is the one that ZooKeeper held while no upgrade was in progress. It is
//! restored on the thread that starts job masters, before a later master could write a new version.

use std::sync::Arc;

use streamkeeper_coordination::jobs::{Job, JobSpec};
use streamkeeper_coordination::layout::JobPart;

use crate::jobmanager::documents::{self, SharedStatus};

/// The leader's cached copy of a job's documents.
#[derive(Default)]
pub(crate) struct CachedDocuments {
    /// The latest snapshot from ZooKeeper.
    snapshot: Option<Arc<Job>>,
    /// The validation errors of that snapshot.
    problems: Vec<String>,
    pub(crate) status: SharedStatus,
    /// The spec of the current or most recent master.
    pub(crate) spec: Option<ActiveSpec>,
}

/// The spec with which a job master was started.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ActiveSpec {
    pub(crate) spec: Arc<JobSpec>,
    /// Whether the spec is in ZooKeeper. If not, it is written with the first placement.
    pub(crate) is_written: bool,
}

impl CachedDocuments {
    /// Caches a snapshot from ZooKeeper. Returns `None` if it is already cached.
    pub(crate) fn update_documents(&mut self, documents: &Arc<Job>) -> Option<DocumentsChange> {
        let before = self.snapshot.replace(documents.clone());
        match before {
            Some(before) if Arc::ptr_eq(&before, documents) => None,
            Some(_) => Some(DocumentsChange::Changed),
            None => Some(DocumentsChange::First),
        }
    }

    /// Returns the validation errors that are new since the last call.
    pub(crate) fn new_problems(&mut self) -> Vec<String> {
        let now = self.snapshot.as_deref().map(documents::document_problems).unwrap_or_default();
        let before = std::mem::replace(&mut self.problems, now.clone());
        now.into_iter().filter(|problem| !before.contains(problem)).collect()
    }

    /// The spec to restore, if the stored one was modified externally.
    pub(crate) fn spec_to_restore(&self) -> Option<Arc<JobSpec>> {
        let active = self.spec.as_ref()?;
        let snapshot = self.snapshot.as_ref()?;
        active.needs_restore(snapshot).then(|| active.spec.clone())
    }
}

/// Whether the leader sees a job's documents for the first time, or they have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DocumentsChange {
    /// The first snapshot.
    First,
    /// A later snapshot, which may differ from the previous one.
    Changed,
}

impl ActiveSpec {
    /// Whether the stored spec is missing, corrupt, or different from this one.
    fn needs_restore(&self, documents: &Job) -> bool {
        let same = documents.spec.as_ref().is_some_and(|snapshot| snapshot.value == *self.spec);
        self.is_written && documents.is_live() && (!same || documents.problems.contains_key(&JobPart::Spec))
    }

    /// Whether the spec that was `read` from ZooKeeper is an external modification of this spec.
    pub(crate) fn is_modified_externally(&self, read: &JobSpec) -> bool {
        self.is_written && *read != *self.spec
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_coordination::Versioned;

    use super::*;

    #[test]
    fn modified_spec_is_restored_only_if_the_active_spec_was_stored() {
        let named = |name: &str| JobSpec { name: name.into(), ..JobSpec::default() };
        let snapshot = |spec| Job { spec: Some(Versioned { value: spec, version: 1 }), ..Job::default() };
        let corrupt = Job {
            problems: BTreeMap::from([(JobPart::Spec, "it is no JSON".to_owned())]),
            ..snapshot(named("a"))
        };
        let mut active = ActiveSpec { spec: Arc::new(named("a")), is_written: true };
        assert!(!active.needs_restore(&snapshot(named("a"))));
        assert!(active.needs_restore(&snapshot(named("b"))) && active.needs_restore(&corrupt));
        assert!(!active.needs_restore(&Job::default()), "the job is gone");
        assert!(active.is_modified_externally(&named("b")) && !active.is_modified_externally(&named("a")));
        active.is_written = false;
        assert!(!active.needs_restore(&snapshot(named("b"))) && !active.is_modified_externally(&named("b")));
    }
}
