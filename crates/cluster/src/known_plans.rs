//! The plans that a process has made and still uses, so that it plans each version of a job once.
//!
//! A plan is a *draft* until a job starts with it. Drafts pass from a dry run to its command, and from the command to
//! the leader, and they expire. A started plan is known while its graph is alive.
//!
//! Invariant: only one run starts with a plan, because a graph's committers and result buffer have state.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{Choice, DEFAULT_CHECKPOINT_INTERVAL, FROM_NOW, REREAD};
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, MAX_MAX_PARALLELISM};
use streamkeeper_dataflow::job::max_parallelism;
use streamkeeper_dataflow::snapshot::plan::PlanRecord;

use crate::plan_version::plan_record;
use crate::planner::JobPlan;

/// A draft can hold a UDF's process and copies of the job's files, so drafts are few and short-lived.
const MAX_DRAFTS: usize = 32;
pub(crate) const DRAFT_LIFETIME: Duration = Duration::from_secs(30);

/// A spec, with those parts set aside that a submission settles after it has planned the job.
pub(crate) struct Version {
    rest: JobSpec,
    record: PlanRecord,
    parallelism: u32,
    key_groups: Option<String>,
    default_interval: Option<String>,
    choice: [Option<String>; 2],
}

impl Version {
    pub(crate) fn of(spec: &JobSpec) -> Self {
        let mut rest = JobSpec { submitted_ms: 0, parallelism: 0, ..spec.clone() };
        rest.details.plan_version = None;
        rest.details.plan_decisions.clear();
        rest.details.known_sinks.clear();
        Self {
            record: plan_record(spec),
            parallelism: spec.parallelism,
            key_groups: rest.configuration.remove(max_parallelism::KEY),
            default_interval: rest.configuration.remove(DEFAULT_CHECKPOINT_INTERVAL),
            choice: [FROM_NOW, REREAD].map(|key| rest.configuration.remove(key)),
            rest,
        }
    }
}

/// A plan, and the version for which it was made.
pub(crate) struct KnownPlan {
    pub(crate) version: Version,
    pub(crate) plan: JobPlan,
}

impl KnownPlan {
    /// The plan of `wanted`, if that is this plan's version or follows from it.
    fn plan_of(&self, wanted: &Version) -> Option<JobPlan> {
        let Self { version, plan } = self;
        let has_same_decisions = wanted.record == version.record
            || plan.graph.plan_info().is_some_and(|info| info.record == wanted.record);
        // Apart from the choice of an interval, the default one decides only on early checkpoints.
        let has_same_checkpoints =
            wanted.default_interval == version.default_interval || !plan.graph.needs_early_checkpoints();
        let has_same_parallelism = wanted.parallelism == version.parallelism
            || plan.default_parallelism == Some(wanted.parallelism as usize);
        if wanted.rest != version.rest
            || !has_same_decisions
            || !has_same_parallelism
            || !has_same_checkpoints
        {
            return None;
        }

        let mut plan = plan.clone();
        match &wanted.choice {
            choice if *choice == version.choice => {}
            [None, None] => plan.settings.choice = Choice::Automatic,
            _ => return None,
        }
        if wanted.key_groups != version.key_groups {
            // Only a plan that was made without a limit fits another number of key groups.
            if plan.graph.max_parallelism != MAX_MAX_PARALLELISM {
                return None;
            }
            plan.graph.max_parallelism = match &wanted.key_groups {
                Some(count) => count.parse().ok()?,
                None => DEFAULT_MAX_PARALLELISM,
            };
            // Planning reports a number that is too low.
            plan.graph.validate().ok()?;
        }
        Some(plan)
    }
}

/// The drafts and the started plans of a process.
#[derive(Default)]
pub(crate) struct KnownPlans {
    /// The drafts with their creation times, oldest first.
    drafts: Vec<(Arc<KnownPlan>, Instant)>,
    started: Vec<Weak<KnownPlan>>,
}

impl KnownPlans {
    pub(crate) fn find(&self, version: &Version) -> Option<JobPlan> {
        let drafts = self.drafts.iter().map(|(draft, _)| draft.clone());
        drafts.chain(self.started.iter().filter_map(Weak::upgrade)).find_map(|known| known.plan_of(version))
    }

    /// Adds a draft, and returns the one that it evicts. Dropping a plan can block, so callers do so without a lock.
    pub(crate) fn add_draft(&mut self, draft: KnownPlan) -> Option<Arc<KnownPlan>> {
        self.drafts.push((Arc::new(draft), Instant::now()));
        (self.drafts.len() > MAX_DRAFTS).then(|| self.drafts.remove(0).0)
    }

    /// Removes the draft of a version, and returns it with that version's plan.
    pub(crate) fn take_draft(&mut self, version: &Version) -> Option<(Arc<KnownPlan>, JobPlan)> {
        let mut drafts = self.drafts.iter().enumerate();
        let (index, plan) = drafts.find_map(|(index, (draft, _))| Some((index, draft.plan_of(version)?)))?;
        Some((self.drafts.remove(index).0, plan))
    }

    pub(crate) fn take_expired_drafts(&mut self) -> Vec<(Arc<KnownPlan>, Instant)> {
        self.drafts.extract_if(.., |(_, created_at)| created_at.elapsed() >= DRAFT_LIFETIME).collect()
    }

    pub(crate) fn add_started(&mut self, plan: &Arc<KnownPlan>) {
        self.started.retain(|started| started.strong_count() > 0);
        self.started.push(Arc::downgrade(plan));
    }
}
