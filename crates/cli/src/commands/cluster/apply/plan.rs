//! The verdict on each object of a project, and the steps that put the verdicts into effect.

use std::fmt;

use serde::Serialize;
use serde_json::{Value, json};
use streamkeeper_cluster::rest::bodies::upgrades::{RerunRequest, UpgradeJobRequest};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_queryable::TableName;
use streamkeeper_text::one_line;

use super::record::Record;
use crate::Failure;
use crate::pipeline::Pipeline;
use crate::project::{Document, Kind};

/// What happens to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    Create,
    Keep,
    Backfill,
    FromNow,
    Refuse,
    Drop,
}

impl Action {
    fn word(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Keep => "keep",
            Self::Backfill => "backfill",
            Self::FromNow => "from now on",
            Self::Refuse => "refuse",
            Self::Drop => "drop",
        }
    }
}

/// The verdict on one object.
#[derive(Clone, Serialize)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The source location, unless the files no longer define the object.
    pub(super) file: Option<String>,
    pub(super) line: Option<u64>,
    pub(super) action: Action,
    /// Whether the apply changes the object. One that keeps its state can still get a new definition.
    pub(super) changes: bool,
    pub(super) reason: String,
    /// Whether the object is in an external catalog.
    #[serde(skip)]
    pub(super) is_external: bool,
}

impl Entry {
    pub(super) fn unchanged(kind: Kind, name: String) -> Self {
        let reason = String::new();
        Self {
            kind,
            name,
            file: None,
            line: None,
            action: Action::Keep,
            changes: false,
            reason,
            is_external: false,
        }
    }

    pub(super) fn decide(&mut self, action: Action, reason: impl Into<String>) {
        self.action = action;
        self.changes = true;
        self.reason = reason.into();
    }
}

/// A request for a job or a mirror.
pub(super) enum JobStep<'a> {
    Submit(Box<JobSpec>),
    /// Upgrades or resumes a job. Like that of a rerun, the request is that of its dry run.
    Upgrade {
        job: String,
        request: Box<UpgradeJobRequest>,
    },
    /// Resumes a stopped job from its savepoint.
    Rerun {
        job: String,
        request: RerunRequest,
    },
    /// Waits for an upgrade that an interrupted apply has requested.
    Await(Outcome),
    SubmitMirror(&'a Pipeline),
    EditMirror {
        job: String,
        pipeline: &'a Pipeline,
    },
}

/// What shows that a job's step has succeeded.
#[derive(Clone)]
pub(super) enum Outcome {
    Start { job: String },
    Upgrade { job: String, id: String },
    Backfill { job: String, id: String },
}

/// The verdicts on a project, and its steps in their order.
#[derive(Default)]
pub(super) struct Plan<'a> {
    /// One entry for each of the project's objects, followed by those that it no longer defines.
    pub(super) entries: Vec<Entry>,
    /// Whether objects of an external catalog must be created before the others can be planned.
    pub(super) creates_external_objects: bool,
    pub(super) documents: Vec<&'a Document>,
    /// The jobs that are pruned or restarted, or that could not read a changed table.
    pub(super) cancelled_jobs: Vec<String>,
    /// In dependency order, with the drops last.
    pub(super) changes: Vec<Change>,
    pub(super) mirrors: Vec<JobStep<'a>>,
    /// The materialized tables that must have their new rows before the jobs change.
    pub(super) awaited_tables: Vec<TableName>,
    pub(super) jobs: Vec<JobStep<'a>>,
    pub(super) deleted_documents: Vec<Scope>,
    /// The project's record after the apply.
    pub(super) record: Record,
}

impl Plan<'_> {
    pub(super) fn has_changes(&self) -> bool {
        self.entries.iter().any(|entry| entry.changes)
    }

    /// Fails if an object is refused.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let refused = self.entries.iter().filter(|entry| entry.action == Action::Refuse);
        let names = Vec::from_iter(refused.map(|entry| match entry.file.as_ref().zip(entry.line) {
            Some((file, line)) => format!("{} {} ({file}:{line})", entry.kind, entry.name),
            None => format!("{} {}", entry.kind, entry.name),
        }));
        if names.is_empty() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "nothing was changed, because the apply is refused for {}",
            names.join(", ")
        )))
    }

    /// Reports the external objects as created that an `earlier` plan of the same project has found missing.
    pub(super) fn keep_external_creations(&mut self, earlier: &Self) {
        for (entry, earlier) in self.entries.iter_mut().zip(&earlier.entries) {
            if entry.is_external && entry.action == Action::Keep && earlier.action == Action::Create {
                entry.decide(Action::Create, "");
            }
        }
    }

    pub(super) fn to_json(&self, project: &str, is_applied: bool, error: Option<&str>) -> Value {
        json!({
            "project": project,
            "applied": is_applied,
            "changes": self.has_changes(),
            "error": error,
            "objects": self.entries,
        })
    }
}

/// Formats one line for each object.
impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Entry { kind, name, action, reason, .. } in &self.entries {
            write!(f, "{:11}  {kind} {}", action.word(), one_line(name))?;
            if !reason.is_empty() {
                write!(f, ": {}", crate::output::screen::visible(&reason.replace('\n', " ")))?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
