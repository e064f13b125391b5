//! The znode layout of a cluster, below `<root>/<cluster-id>` as configured by Flink's high-availability
//! keys.
//!
//! Invariant: no other part of Streamkeeper constructs a path of this layout.

use crate::config::Scope;
use crate::error::{Error, Result};
use crate::intents::IntentKind;
use crate::name::check_name;

/// Default of `high-availability.zookeeper.path.root`.
pub const DEFAULT_ROOT: &str = "/streamkeeper";

/// Default of `high-availability.cluster-id`.
pub const DEFAULT_CLUSTER_ID: &str = "/default";

/// The paths of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    base: String,
}

impl Default for Layout {
    fn default() -> Self {
        Self { base: format!("{DEFAULT_ROOT}{DEFAULT_CLUSTER_ID}") }
    }
}

impl Layout {
    /// Creates the layout below `root` and `cluster_id`. The leading `/` of either is optional.
    ///
    /// # Errors
    /// [`Error::InvalidName`] if either is not a valid znode path.
    pub fn new(root: &str, cluster_id: &str) -> Result<Self> {
        let mut base = String::new();
        for (key, path) in
            [("high-availability.zookeeper.path.root", root), ("high-availability.cluster-id", cluster_id)]
        {
            let trimmed = path.strip_prefix('/').unwrap_or(path);
            for name in trimmed.split('/') {
                check_name(name).map_err(|reason| Error::InvalidName {
                    what: key.into(),
                    name: path.into(),
                    reason,
                })?;
                base.push('/');
                base.push_str(name);
            }
        }
        Ok(Self { base })
    }

    /// The cluster's root znode, below which all other paths lie.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// The znode with the cluster's layout version and creation time.
    pub fn meta(&self) -> String {
        format!("{}/meta", self.base)
    }

    /// The parent of the election's znodes. It is empty, and a write to it revokes the leases of the TaskManagers.
    pub(crate) fn leader(&self) -> String {
        format!("{}/leader", self.base)
    }

    /// The parent of the candidates' latch nodes.
    pub fn latches(&self) -> String {
        format!("{}/leader/latch", self.base)
    }

    /// A candidate's latch node.
    pub fn latch(&self, name: &str) -> String {
        format!("{}/leader/latch/{name}", self.base)
    }

    /// The znode with the current leader and its epoch. It serves both leader discovery and fencing.
    pub fn epoch(&self) -> String {
        format!("{}/leader/epoch", self.base)
    }

    /// The parent of the TaskManagers' documents.
    pub fn task_managers(&self) -> String {
        format!("{}/taskmanagers", self.base)
    }

    /// A TaskManager's document.
    pub fn task_manager(&self, id: &str) -> String {
        format!("{}/taskmanagers/{id}", self.base)
    }

    /// The parent of the drain requests for TaskManagers.
    pub(crate) fn drains(&self) -> String {
        format!("{}/drains", self.base)
    }

    /// The znode with the ids of the checkpoint directories.
    pub(crate) fn storage(&self) -> String {
        format!("{}/storage", self.base)
    }

    /// The parent of the intents of one kind.
    pub(crate) fn intents(&self, kind: IntentKind) -> String {
        match kind {
            IntentKind::Backfill => format!("{}/backfills", self.base),
            IntentKind::SlotRelease => format!("{}/slot-releases", self.base),
            IntentKind::SharedReaders => format!("{}/shared-readers", self.base),
        }
    }

    /// The parent of the projects' records.
    pub(crate) fn projects(&self) -> String {
        format!("{}/projects", self.base)
    }

    /// The parent of the jobs.
    pub fn jobs(&self) -> String {
        format!("{}/jobs", self.base)
    }

    /// The znode of a job. The job's documents are its children.
    pub fn job(&self, job: &str) -> String {
        format!("{}/jobs/{job}", self.base)
    }

    /// A document of a job.
    pub fn job_document(&self, job: &str, part: JobPart) -> String {
        format!("{}/jobs/{job}/{part}", self.base)
    }

    /// The parent of the databases.
    pub fn catalog(&self) -> String {
        format!("{}/catalog", self.base)
    }

    /// The znode of a database. Its tables and views are its children.
    pub fn database(&self, database: &str) -> String {
        format!("{}/catalog/{database}", self.base)
    }

    /// The znode of a table or view.
    pub fn catalog_object(&self, database: &str, object: &str) -> String {
        format!("{}/catalog/{database}/{object}", self.base)
    }

    /// The znode with the active alerts and their pending notifications.
    pub(crate) fn alerts(&self) -> String {
        format!("{}/alerts", self.base)
    }

    /// The znode that names the backup of an unfinished restore.
    pub(crate) fn restore(&self) -> String {
        format!("{}/restore", self.base)
    }

    /// The znode with the key by which the cluster's processes authenticate each other.
    pub fn rest_key(&self) -> String {
        format!("{}/rest-key", self.base)
    }

    /// The cluster's empty persistent znodes, parents first. `leader/epoch` and `meta` have content, and are
    /// not included.
    pub(crate) fn parents(&self) -> [String; 6] {
        [self.base.clone(), self.leader(), self.latches(), self.task_managers(), self.jobs(), self.catalog()]
    }

    /// The znode with the current configuration document of `scope`.
    pub fn config(&self, scope: &Scope) -> String {
        format!("{}/config/{scope}", self.base)
    }

    /// The parent of all configuration documents of a scope kind: `job` or `shared`.
    pub(crate) fn config_kind(&self, kind: &str) -> String {
        format!("{}/config/{kind}", self.base)
    }

    /// The parent of the revisions of the configuration document of `scope`.
    pub(crate) fn config_history(&self, scope: &Scope) -> String {
        format!("{}/config-history/{scope}", self.base)
    }

    /// The znode of one revision. Its number is padded to ten digits, so that names sort numerically.
    pub fn config_revision(&self, scope: &Scope, revision: u64) -> String {
        format!("{}/config-history/{scope}/{revision:010}", self.base)
    }
}

/// The documents of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JobPart {
    /// The job's definition, which only an upgrade replaces.
    Spec,
    /// The state that users have requested.
    Desired,
    /// The placement of the job's subtasks on TaskManagers.
    Assignment,
    /// The job's observed state.
    Status,
    /// The checkpoint pointer, which lists the directory and ids of the job's retained checkpoints.
    Checkpoint,
    /// The job's final result.
    Result,
}

impl JobPart {
    /// The documents of a job that has not ended.
    pub const LIVE: [Self; 5] = [Self::Spec, Self::Desired, Self::Assignment, Self::Status, Self::Checkpoint];

    /// The name of the document's znode.
    pub fn name(self) -> &'static str {
        match self {
            Self::Spec => "spec",
            Self::Desired => "desired",
            Self::Assignment => "assignment",
            Self::Status => "status",
            Self::Checkpoint => "checkpoint",
            Self::Result => "result",
        }
    }

    /// Returns the job document whose znode has this name.
    pub fn of(name: &str) -> Option<Self> {
        Self::LIVE.into_iter().chain([Self::Result]).find(|part| part.name() == name)
    }
}

impl std::fmt::Display for JobPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// Validates a user-supplied name with [`check_name`]. `what` describes the name in the error.
pub(crate) fn validate_name(what: &str, name: &str) -> Result<()> {
    check_name(name).map_err(|reason| Error::InvalidName { what: what.into(), name: name.into(), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_below_root_and_cluster() {
        let layout = Layout::new("streams/prod", "/eu").expect("valid");
        let scope = Scope::parse("shared/rules").expect("valid");
        assert_eq!(layout.config(&scope), "/streams/prod/eu/config/shared/rules");
        assert_eq!(
            layout.config_revision(&scope, 7),
            "/streams/prod/eu/config-history/shared/rules/0000000007"
        );
        assert_eq!(Layout::new(DEFAULT_ROOT, DEFAULT_CLUSTER_ID).expect("valid"), Layout::default());
        assert_eq!(layout.job_document("j1", JobPart::Checkpoint), "/streams/prod/eu/jobs/j1/checkpoint");
        assert_eq!(JobPart::of("result"), Some(JobPart::Result));
        assert!(Layout::new("/a//b", "/c").is_err());
        assert!(Layout::new("", "/c").is_err());
    }

    #[test]
    fn names_follow_zookeeper_rules() {
        for name in ["orders", "a b", "größe", "注文", "..."] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in ["", ".", "..", "a/b", "a\nb", "a\u{7f}", "\u{e000}", "\u{fff0}", "\u{1f600}"] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
        assert!(check_name(&"a".repeat(128)).is_ok() && check_name(&"a".repeat(129)).is_err());
    }
}
