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
    /// As ZooKeeper showed them last.
    shown: Option<Arc<Job>>,
    /// What was wrong with them then.
    problems: Vec<String>,
    pub(crate) status: SharedStatus,
    /// What its master runs, or the last one did.
    pub(crate) spec: Option<ActiveSpec>,
}

/// The spec with which a job master was started.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ActiveSpec {
    pub(crate) spec: Arc<JobSpec>,
    /// It is in ZooKeeper; if not, it will be with the first placement.
    pub(crate) is_written: bool,
}

impl CachedDocuments {
    /// Takes them as ZooKeeper shows them. Gives what it showed before, unless that was the same.
    pub(crate) fn see(&mut self, documents: &Arc<Job>) -> Option<DocumentsChange> {
        let before = self.shown.replace(documents.clone());
        match before {
            Some(before) if Arc::ptr_eq(&before, documents) => None,
            Some(_) => Some(DocumentsChange::Changed),
            None => Some(DocumentsChange::First),
        }
    }

    /// What is newly wrong with them.
    pub(crate) fn new_problems(&mut self) -> Vec<String> {
        let now = self.shown.as_deref().map(documents::problems).unwrap_or_default();
        let before = std::mem::replace(&mut self.problems, now.clone());
        now.into_iter().filter(|problem| !before.contains(problem)).collect()
    }

    /// The spec that is to be put back.
    pub(crate) fn spoilt_spec(&self) -> Option<Arc<JobSpec>> {
        let (known, shown) = (self.spec.as_ref()?, self.shown.as_ref()?);
        known.is_spoilt(shown).then(|| known.spec.clone())
    }
}

/// Whether the leader sees a job's documents for the first time, or they have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DocumentsChange {
    /// There were none before.
    First,
    /// They may have changed.
    Changed,
}

impl ActiveSpec {
    /// Whether ZooKeeper shows something else in its place.
    fn is_spoilt(&self, documents: &Job) -> bool {
        let same = documents.spec.as_ref().is_some_and(|shown| shown.value == *self.spec);
        self.is_written && documents.is_live() && (!same || documents.problems.contains_key(&JobPart::Spec))
    }

    /// Whether this is another one, though nobody should have changed it.
    pub(crate) fn is_foreign(&self, read: &JobSpec) -> bool {
        self.is_written && *read != *self.spec
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_coordination::Versioned;

    use super::*;

    #[test]
    fn only_what_is_known_to_be_in_force_is_put_back() {
        let named = |name: &str| JobSpec { name: name.into(), ..JobSpec::default() };
        let shown = |spec| Job { spec: Some(Versioned { value: spec, version: 1 }), ..Job::default() };
        let damaged = Job {
            problems: BTreeMap::from([(JobPart::Spec, "it is no JSON".to_owned())]),
            ..shown(named("a"))
        };
        let mut known = ActiveSpec { spec: Arc::new(named("a")), is_written: true };
        assert!(!known.is_spoilt(&shown(named("a"))));
        assert!(known.is_spoilt(&shown(named("b"))) && known.is_spoilt(&damaged));
        assert!(!known.is_spoilt(&Job::default()), "the job is gone");
        assert!(known.is_foreign(&named("b")) && !known.is_foreign(&named("a")));
        known.is_written = false;
        assert!(!known.is_spoilt(&shown(named("b"))) && !known.is_foreign(&named("b")));
    }
}
