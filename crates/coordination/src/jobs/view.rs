//! A continuously updated view of all jobs.
//!
//! Invariant: for an unreadable document, the last valid content is retained, and the problem is reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{Stat, WatchMode};

use super::document::{Assignment, CheckpointPointer, Desired, JobResult, JobSpec, JobStatus};
use crate::cluster::Cluster;
use crate::document::{Versioned, decode};
use crate::error::Result;
use crate::follow::{SubtreeView, WatchedSubtree, follow};
use crate::layout::JobPart;
use crate::persistent_map::PersistentMap;

/// The documents of a job that exist in ZooKeeper. An ended job has only its result. Any other job has all
/// documents except the result.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Job {
    /// The job's definition.
    pub spec: Option<Versioned<JobSpec>>,
    /// The state that users have requested.
    pub desired: Option<Versioned<Desired>>,
    /// The placement of the job's subtasks on TaskManagers.
    pub assignment: Option<Versioned<Assignment>>,
    /// The job's observed state.
    pub status: Option<Versioned<JobStatus>>,
    /// The pointer to the job's retained checkpoints.
    pub checkpoint: Option<Versioned<CheckpointPointer>>,
    /// The job's final result.
    pub result: Option<Versioned<JobResult>>,
    /// The decoding error of each document whose content is ignored.
    pub problems: BTreeMap<JobPart, String>,
}

impl Job {
    /// Whether the job was submitted and has not ended, even if its spec is corrupt or deleted.
    pub fn is_live(&self) -> bool {
        let was_submitted = self.spec.is_some() || self.assignment.is_some();
        self.result.is_none() && (was_submitted || self.problems.contains_key(&JobPart::Spec))
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Updates `part` from the content and version of its znode.
    pub(super) fn observe(&mut self, part: JobPart, found: Option<(&[u8], i32)>) {
        let decoded = match part {
            JobPart::Spec => decode_into(&mut self.spec, found),
            JobPart::Desired => decode_into(&mut self.desired, found),
            JobPart::Assignment => decode_into(&mut self.assignment, found),
            JobPart::Status => decode_into(&mut self.status, found),
            JobPart::Checkpoint => decode_into(&mut self.checkpoint, found),
            JobPart::Result => decode_into(&mut self.result, found),
        };
        match decoded {
            Ok(()) => {
                self.problems.remove(&part);
            }
            Err(reason) => {
                warn!(NoEffect, "ignoring a job's {part}; its previous content stays in effect: {reason}");
                self.problems.insert(part, reason);
            }
        }
    }
}

fn decode_into<T: DeserializeOwned>(
    slot: &mut Option<Versioned<T>>,
    found: Option<(&[u8], i32)>,
) -> std::result::Result<(), String> {
    *slot = match found {
        None => None,
        Some((text, version)) => Some(Versioned { value: decode(text)?, version }),
    };
    Ok(())
}

/// All jobs, by id. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct JobsView {
    jobs: PersistentMap<String, Arc<Job>>,
}

impl JobsView {
    /// All jobs, including ended ones whose result is retained.
    pub fn jobs(&self) -> impl Iterator<Item = (&str, &Arc<Job>)> {
        self.jobs.iter().map(|(id, job)| (id.as_str(), job))
    }

    /// The jobs that have not ended.
    pub fn live(&self) -> impl Iterator<Item = (&str, &Arc<Job>)> {
        self.jobs().filter(|(_, job)| job.is_live())
    }

    /// Looks up a job by id.
    pub fn job(&self, id: &str) -> Option<&Arc<Job>> {
        self.jobs.get(id)
    }

    /// The ids of the jobs that differ from those in `before`, provided that only their checkpoint pointers do.
    pub fn checkpointed_since<'a>(&'a self, before: &'a Self) -> Option<Vec<&'a String>> {
        let changed = self.jobs.changed_keys(&before.jobs);
        for id in &changed {
            let Job { spec, desired, assignment, status, checkpoint: _, result, problems } =
                &**self.job(id)?;
            let old = before.job(id)?;
            if (spec, desired, assignment, status, result, problems)
                != (&old.spec, &old.desired, &old.assignment, &old.status, &old.result, &old.problems)
            {
                return None;
            }
        }
        Some(changed)
    }
}

impl FromIterator<(String, Arc<Job>)> for JobsView {
    fn from_iter<T: IntoIterator<Item = (String, Arc<Job>)>>(jobs: T) -> Self {
        let mut view = Self::default();
        jobs.into_iter().for_each(|(id, job)| view.jobs.insert(id, job));
        view
    }
}

impl SubtreeView for JobsView {
    fn observe(&mut self, path: &str, found: Option<(&[u8], &Stat)>) {
        let Some((id, part)) = path.split_once('/') else {
            return;
        };
        let Some(part) = JobPart::of(part) else { return };

        let mut job = self.jobs.get(id).cloned().unwrap_or_default();
        Arc::make_mut(&mut job).observe(part, found.map(|(text, stat)| (text, stat.version)));
        if job.is_empty() {
            self.jobs.remove(id);
        } else {
            self.jobs.insert(id.to_owned(), job);
        }
    }
}

impl Cluster {
    /// Watches all jobs.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`], [`crate::Error::WatchEnded`].
    pub async fn watch_jobs(&self) -> Result<WatchedSubtree<JobsView>> {
        follow(self.zookeeper(), self.layout().jobs(), WatchMode::Recursive, JobsView::default()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe_znode(view: &mut JobsView, path: &str, text: Option<&str>) {
        let stat = Stat { version: 3, ..NO_STAT };
        view.observe(path, text.map(|text| (text.as_bytes(), &stat)));
    }

    const NO_STAT: Stat = Stat {
        czxid: 0,
        mzxid: 0,
        ctime: 0,
        mtime: 0,
        version: 0,
        cversion: 0,
        aversion: 0,
        ephemeral_owner: 0,
        data_length: 0,
        num_children: 0,
        pzxid: 0,
    };

    #[test]
    fn job_is_listed_while_any_of_its_documents_exists() {
        let mut view = JobsView::default();
        observe_znode(&mut view, "", Some(""));
        observe_znode(&mut view, "j1", Some(""));
        observe_znode(&mut view, "j1/spec", Some(r#"{"v":1,"name":"etl","kind":"sql"}"#));
        observe_znode(&mut view, "j1/other", Some("whatever"));
        assert_eq!(view.live().map(|(id, _)| id).collect::<Vec<_>>(), ["j1"]);

        observe_znode(
            &mut view,
            "j1/result",
            Some(r#"{"v":1,"state":"FINISHED","name":"etl","kind":"sql"}"#),
        );
        observe_znode(&mut view, "j1/spec", None);
        assert_eq!((view.live().count(), view.jobs().count()), (0, 1));

        observe_znode(&mut view, "j1/result", None);
        assert_eq!(view.jobs().count(), 0);

        observe_znode(&mut view, "j2/spec", None);
        assert_eq!(view.jobs().count(), 0);
    }

    #[test]
    fn corrupt_document_is_ignored_and_reported() {
        let mut view = JobsView::default();
        observe_znode(&mut view, "j1/desired", Some(r#"{"v":1,"state":"canceled"}"#));
        observe_znode(&mut view, "j1/desired", Some("running please"));
        let job = view.job("j1").expect("the job should be listed");
        assert_eq!(job.desired.as_ref().map(|desired| desired.version), Some(3));
        assert!(job.problems[&JobPart::Desired].contains("not valid JSON"));

        observe_znode(&mut view, "j1/desired", Some(r#"{"v":1,"state":"running"}"#));
        assert_eq!(view.job("j1").expect("the job should be listed").problems.len(), 0);
        assert_eq!(view.live().count(), 0, "a job without a spec is not live");

        observe_znode(&mut view, "j1/spec", Some("SELECT 1"));
        assert_eq!(view.live().count(), 1, "a job with a corrupt spec is live");

        observe_znode(
            &mut view,
            "j1/result",
            Some(r#"{"v":1,"state":"FINISHED","name":"etl","kind":"sql"}"#),
        );
        assert_eq!(view.live().count(), 0);
    }
}
