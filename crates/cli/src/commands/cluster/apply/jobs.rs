//! Decides on the jobs and mirrors of a project. The verdict on a job is that of a dry run of its submission or upgrade.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_cluster::projects::{Comparison, NamedJob, NamedJobStatus};
use streamkeeper_cluster::rest::bodies::jobs::SubmitJobRequest;
use streamkeeper_cluster::rest::bodies::upgrades::{RerunRequest, UpgradeJobRequest};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::refusal::{StartOption, Syntax};
use streamkeeper_dataflow::config::{FROM_NOW, START_OVER};
use streamkeeper_sql::config::RESNAPSHOT;
use streamkeeper_start::sink_change::SinkAction;

use super::Apply;
use super::desired::{Desired, Planned};
use super::diff::batches;
use super::plan::{Action, Entry, JobStep, Outcome, Plan};
use super::record::{JobHistory, Record};
use crate::Failure;
use crate::commands::cluster::pipeline::{check_pipeline, script_of};
use crate::commands::cluster::{backfill, job_files};
use crate::pipeline::Pipeline;
use crate::project::{Content, Kind};

/// Maximum size of the jobs whose claims one request compares. It leaves room below the limit of a request.
const MAX_CLAIMS_BYTES: usize = 2 << 20;

pub(super) fn is_live(job: &NamedJob) -> bool {
    matches!(job.status, NamedJobStatus::Live | NamedJobStatus::Upgrading(_) | NamedJobStatus::Backfilling(_))
}

/// How a job gets to its desired version.
enum Transition<'a> {
    /// It has that version, or is refused.
    None,
    Step(JobStep<'static>),
    /// It starts without state.
    Start,
    Upgrade(&'a NamedJob),
    /// It resumes from the savepoint of its stop.
    Rerun(&'a NamedJob),
}

impl<'a> Apply<'a> {
    /// Adds the steps of jobs and mirrors to the plan. Returns the ids of the live jobs that are upgraded.
    pub(super) fn decide_jobs(
        &self,
        plan: &mut Plan<'a>,
        planned: &[Planned],
        comparisons: &[Option<Comparison>],
    ) -> Result<Vec<String>, Failure> {
        let abandoned_sinks = self.abandoned_sinks(planned);
        let no_sinks = BTreeSet::new();
        let mut upgraded_jobs = Vec::new();
        for (position, object) in self.project.objects.iter().enumerate() {
            let entry = &mut plan.entries[position];
            let Some(comparison) = comparisons[position].as_ref() else { continue };
            if object.kind.namespace() != Kind::Job || entry.action == Action::Refuse {
                continue;
            }

            let desired = &planned[position].desired;
            let sinks = if let Desired::Job { sinks, .. } = desired { sinks } else { &no_sinks };
            let earlier_writer = self.record_sinks(&mut plan.record, &object.name, sinks, &abandoned_sinks);
            let replaced = comparison.job.as_ref().filter(|job| is_live(job)).map(|job| job.id.clone());

            let existing = match self.transition(entry, comparison, earlier_writer) {
                Transition::None => continue,
                Transition::Step(step) => {
                    plan.jobs.push(step);
                    continue;
                }
                Transition::Rerun(job) => {
                    match self.decide_rerun(entry, job) {
                        Ok(step) => plan.jobs.push(step),
                        Err(failure) => refuse(entry, failure)?,
                    }
                    continue;
                }
                Transition::Start => None,
                Transition::Upgrade(job) => Some(job),
            };
            let step = match (desired, &object.content) {
                (Desired::Job { spec, has_cdc_source, .. }, _) => match existing {
                    Some(job) => self.decide_upgrade(entry, job, JobSpec::clone(spec)),
                    None => {
                        let replaced_jobs = Vec::from_iter(plan.cancelled_jobs.iter().chain(&replaced));
                        self.decide_submission(entry, spec.clone(), *has_cdc_source, &replaced_jobs)
                    }
                },
                (_, Content::Mirror(pipeline)) => {
                    self.decide_mirror(entry, existing, comparison.is_same, pipeline)
                }
                _ => continue,
            };

            match step {
                Err(failure) => refuse(entry, failure)?,
                Ok(step) if object.kind == Kind::Mirror => plan.mirrors.push(step),
                Ok(step) => plan.jobs.push(step),
            }
            if existing.is_some() {
                upgraded_jobs.extend(replaced)
            } else {
                plan.cancelled_jobs.extend(replaced)
            }
        }
        self.check_claims(plan)?;
        Ok(upgraded_jobs)
    }

    /// The sinks that a job of the project has written, and no longer writes, each with that job's name.
    fn abandoned_sinks(&self, planned: &[Planned]) -> BTreeMap<&str, &str> {
        let written = BTreeMap::from_iter(planned.iter().filter_map(|object| match &object.desired {
            Desired::Job { spec, sinks, .. } => Some((&spec.name, sinks)),
            _ => None,
        }));
        let mut abandoned = BTreeMap::new();
        for (job, JobHistory { sinks, .. }) in &self.records.own.jobs {
            let is_written = |sink: &String| written.get(job).is_some_and(|sinks| sinks.contains(sink));
            abandoned.extend(
                sinks.iter().filter(|sink| !is_written(sink)).map(|sink| (sink.as_str(), job.as_str())),
            );
        }
        abandoned
    }

    /// Records that the job `name` writes `sinks`. Returns another job that has written one that is new to it.
    fn record_sinks<'s>(
        &self,
        record: &mut Record,
        name: &str,
        sinks: &BTreeSet<String>,
        abandoned_sinks: &BTreeMap<&str, &'s str>,
    ) -> Option<&'s str> {
        let history = self.records.own.jobs.get(name);
        let mut earlier_writer = None;
        for sink in sinks {
            let Some(writer) = abandoned_sinks.get(sink.as_str()) else { continue };
            record.jobs.entry((*writer).to_owned()).or_default().sinks.remove(sink);
            if history.is_none_or(|history| !history.sinks.contains(sink)) {
                earlier_writer = Some(*writer);
            }
        }
        record.jobs.insert(name.to_owned(), JobHistory { has_started: true, sinks: sinks.clone() });
        earlier_writer
    }

    /// Decides what needs no dry run. `earlier_writer` is another job of the project that has written one of the sinks.
    fn transition<'c>(
        &self,
        entry: &mut Entry,
        comparison: &'c Comparison,
        earlier_writer: Option<&str>,
    ) -> Transition<'c> {
        let name = entry.name.clone();
        if self.args.restart.contains(&name) {
            entry.decide(Action::Create, "it starts without state");
            return Transition::Start;
        }

        let mut refuse = |reason: String| {
            entry.decide(
                Action::Refuse,
                format!("{reason}. To start it without state anyway, pass --restart {name}"),
            );
            Transition::None
        };
        let Some(job) = comparison.job.as_ref().filter(|job| job.status != NamedJobStatus::Lost) else {
            if self.records.own.jobs.get(&name).is_some_and(|job| job.has_started) {
                return refuse(
                    "it has run before, and its state is gone, so it would repeat its output".to_owned(),
                );
            }
            if let Some(writer) = earlier_writer {
                return refuse(format!(
                    "it would repeat the output of the job `{writer}`. Give it that name to continue that job"
                ));
            }
            entry.decide(Action::Create, "");
            return Transition::Start;
        };

        let has_choice = self.args.from_now.contains(&name) || self.args.reread.contains(&name);
        if let Some(writer) = earlier_writer.filter(|_| !has_choice) {
            let reason = format!(
                "it could repeat the output of the job `{writer}`. To continue it anyway, pass --from-now {name}"
            );
            entry.decide(Action::Refuse, reason);
            return Transition::None;
        }

        let id = job.id.clone();
        match &job.status {
            _ if job.is_mirror != (entry.kind == Kind::Mirror) => {
                let reason = format!(
                    "job {id} has its name, and is of another kind. To replace it, pass --restart {name}"
                );
                entry.decide(Action::Refuse, reason);
                Transition::None
            }
            NamedJobStatus::Live if comparison.is_same => Transition::None,
            NamedJobStatus::Upgrading(upgrade) => {
                entry.decide(Action::Keep, "its upgrade is in progress");
                Transition::Step(JobStep::Await(Outcome::Upgrade { job: id, id: upgrade.clone() }))
            }
            NamedJobStatus::Backfilling(upgrade) => {
                entry.decide(Action::Backfill, "its backfill is in progress");
                Transition::Step(JobStep::Await(Outcome::Backfill { job: id, id: upgrade.clone() }))
            }
            NamedJobStatus::Stopped if comparison.is_same => {
                entry.decide(Action::Keep, "it was stopped, and resumes from its savepoint");
                Transition::Rerun(job)
            }
            NamedJobStatus::Stopped => {
                entry.decide(
                    Action::Refuse,
                    format!("it was stopped: resume it first, with `streamkeeper rerun {id}`"),
                );
                Transition::None
            }
            _ => Transition::Upgrade(job),
        }
    }

    fn decide_submission(
        &self,
        entry: &Entry,
        mut spec: Box<JobSpec>,
        has_cdc_source: bool,
        replaced_jobs: &[&String],
    ) -> Result<JobStep<'a>, Failure> {
        if self.args.from_now.contains(&entry.name) {
            spec.configuration.insert(FROM_NOW.to_owned(), true.to_string());
        } else if self.args.restart.contains(&entry.name) && has_cdc_source {
            spec.configuration.insert(RESNAPSHOT.to_owned(), true.to_string());
        }
        if self.args.restart.contains(&entry.name) {
            spec.configuration.insert(START_OVER.to_owned(), true.to_string());
        }
        job_files::upload(&self.client, &mut spec)?;

        let request = SubmitJobRequest {
            spec: (*spec).clone(),
            dry_run: true,
            replaced_jobs: replaced_jobs.iter().copied().cloned().collect(),
            interface: self.client.interface,
            ..Default::default()
        };
        self.client.post("/v1/streamkeeper/jobs", &request)?;
        Ok(JobStep::Submit(spec))
    }

    fn decide_rerun(&self, entry: &Entry, job: &NamedJob) -> Result<JobStep<'a>, Failure> {
        let from_now = self.args.from_now.contains(&entry.name);
        let reread = self.args.reread.contains(&entry.name);
        let request = RerunRequest { from_now, reread, dry_run: true, ..Default::default() };
        self.client.request_version(&job.id, "rerun", &request)?;
        Ok(JobStep::Rerun { job: job.id.clone(), request })
    }

    fn decide_upgrade(
        &self,
        entry: &mut Entry,
        job: &NamedJob,
        mut spec: JobSpec,
    ) -> Result<JobStep<'a>, Failure> {
        if self.args.allow_non_restored_state.contains(&entry.name) {
            spec.configuration.insert(StartOption::DiscardState.key().to_owned(), true.to_string());
        }
        job_files::upload(&self.client, &mut spec)?;
        let request = Box::new(UpgradeJobRequest {
            spec: Some(spec),
            parallelism: job.new_parallelism,
            dry_run: true,
            from_now: self.args.from_now.contains(&entry.name),
            reread: self.args.reread.contains(&entry.name).then(Vec::new),
            ..Default::default()
        });
        let response = self.client.request_version(&job.id, "upgrade", &request)?;
        if let Some(failure) = backfill::refusal(&response) {
            return Err(failure);
        }

        let changed = Vec::from_iter(response.sinks().iter().filter(|sink| sink.action != SinkAction::Keep));
        let reason = Vec::from_iter(changed.iter().map(ToString::to_string)).join(". ");
        if response.has_backfill() {
            entry.decide(Action::Backfill, reason);
        } else if !changed.is_empty() {
            entry.decide(Action::FromNow, reason);
        } else if is_live(job) {
            entry.decide(Action::Keep, "it is updated, and keeps its state");
        } else {
            entry.decide(Action::Keep, RESUMES);
        }
        Ok(JobStep::Upgrade { job: job.id.clone(), request })
    }

    fn decide_mirror(
        &self,
        entry: &mut Entry,
        existing: Option<&NamedJob>,
        is_same: bool,
        pipeline: &'a Pipeline,
    ) -> Result<JobStep<'a>, Failure> {
        // Both checks read the source's tables, and change no target.
        script_of(pipeline, &self.client)?;
        let Some(job) = existing else {
            let resnapshots = self.args.restart.contains(&entry.name);
            let problems =
                check_pipeline(pipeline, Some(&self.args.target), &self.config, resnapshots)?.problems;
            if !problems.is_empty() {
                return Err(Failure::usage(problems.join("; ")));
            }
            return Ok(JobStep::SubmitMirror(pipeline));
        };

        if is_same {
            entry.decide(Action::Keep, RESUMES);
        } else {
            entry.decide(
                Action::Backfill,
                "it has changed, and copies the tables again whose rows can differ",
            );
        }
        Ok(JobStep::EditMirror { job: job.id.clone(), pipeline })
    }

    /// Fails if two new jobs claim the same resource, such as a replication slot. Each has passed its own dry run.
    fn check_claims(&self, plan: &Plan<'_>) -> Result<(), Failure> {
        let specs = plan.jobs.iter().filter_map(|step| match step {
            // A restarted job's predecessor may still run.
            JobStep::Submit(spec) if !self.args.restart.contains(&spec.name) => Some((**spec).clone()),
            _ => None,
        });
        for mut later_specs in batches(specs, MAX_CLAIMS_BYTES, usize::MAX) {
            let spec = later_specs.remove(0);
            if !later_specs.is_empty() {
                let request = SubmitJobRequest { spec, later_specs, dry_run: true, ..Default::default() };
                self.client.post("/v1/streamkeeper/jobs", &request)?;
            }
        }
        Ok(())
    }
}

/// Records that the cluster has rejected a dry run. Returns any failure to process it.
fn refuse(entry: &mut Entry, failure: Failure) -> Result<(), Failure> {
    if failure.code != 2 {
        return Err(failure);
    }
    let described = failure.refusal.as_ref().map(|refusal| refusal.describe(Syntax::Project(&entry.name)));
    entry.decide(Action::Refuse, described.unwrap_or_else(|| failure.reason().to_owned()));
    Ok(())
}

const RESUMES: &str = "it has ended, and resumes from its last checkpoint";
