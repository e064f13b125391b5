//! Keeps two live jobs from sharing a name, a replication slot, a transactional id prefix or a resumed state.
//! [Ended jobs](super::ended_claims) keep only the claim to their output.
//!
//! A derived name only lists a job's sinks, so different jobs can have the same one. It is claimed only against a
//! job that would write the same input to the same external table.
//!
//! A job's claims follow from its spec, so they need no znode. Invariant: a job with claims is stored only if no
//! other such job was stored since its check, whichever JobManager accepts them.

use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::{
    DesiredState, Job, JobIds, JobSpec, JobState, JobStore, JobsView, SubmitOutcome,
};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_dataflow::config::{FROM_NOW, RECOVERY_PATH, START_OVER};
use streamkeeper_dataflow::snapshot::sink_results::SinkResult;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::block_on;

use super::names::RESNAPSHOT_KEY;
use crate::jobmanager::documents::successors::{first_predecessor, predecessor};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::leader::job::pipeline_rules::has_same_definition;
use crate::plan_version::generations;
use crate::planner::{ExternalResource, JobPlan};

/// How long a submission waits for a job that is ending, and has one of its claims.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Each failed attempt means that a concurrent submission has succeeded.
const MAX_STORE_ATTEMPTS: usize = 100;

/// What a job must not share with another live job.
#[derive(Default)]
pub(crate) struct Claims {
    name: Option<String>,
    resources: Vec<ExternalResource>,
    /// The ended job that this one continues.
    predecessor: Option<String>,
    /// The restored state, if two jobs with the same statements would write each row twice from it.
    restore_path: Option<String>,
    /// The external sinks of an unbounded job, to which no job of its name may write the same input.
    sinks: Vec<SinkResult>,
    /// Those `sinks` that the job would fill from the start, although the user has not asked for that.
    pub(crate) restarted_sinks: Vec<SinkResult>,
    /// The ids of the live jobs that end before this one starts.
    replaced_jobs: Vec<String>,
}

impl Claims {
    /// The claims that are known without a plan.
    pub(crate) fn of_spec(spec: &JobSpec) -> Self {
        if !has_claims(spec) {
            return Self::default();
        }
        let name = spec.given_name().map(str::to_owned);
        Self { name, predecessor: predecessor(spec).map(str::to_owned), ..Self::default() }
    }

    pub(crate) fn replacing(self, jobs: &[String]) -> Self {
        Self { replaced_jobs: jobs.to_vec(), ..self }
    }

    fn is_empty(&self) -> bool {
        self.name.is_none()
            && self.resources.is_empty()
            && self.predecessor.is_none()
            && self.restore_path.is_none()
            && self.sinks.is_empty()
    }
}

/// The claim that a job shares with a live one.
enum Conflict {
    Name,
    Resource(ExternalResource),
    State,
}

impl Conflict {
    fn into_error(self, spec: &JobSpec, holder: &str) -> Error {
        let reason = match self {
            Self::Name => name_conflict_reason(holder),
            Self::Resource(ExternalResource { description, option, .. }) => format!(
                "job {holder} already uses {description}. To change that job, use `streamkeeper upgrade {holder} -f \
                 FILE`, or `streamkeeper apply`. To run both, give this one its own '{option}'"
            ),
            Self::State => format!("its state was already resumed as job {holder}: upgrade or stop that job"),
        };
        Error::invalid_job(spec.name.clone(), reason)
    }

    /// The error for a conflict with an earlier job of the same script.
    fn into_script_error(self, spec: &JobSpec, earlier: &str) -> Error {
        let (claim, remedy) = match self {
            Self::Name => ("has this name".to_owned(), "its own 'pipeline.name'".to_owned()),
            Self::Resource(ExternalResource { description, option, .. }) => {
                (format!("uses {description}"), format!("its own '{option}'"))
            }
            Self::State => ("restores this state".to_owned(), format!("its own '{RECOVERY_PATH}'")),
        };
        let reason = format!(
            "the earlier job {earlier} {claim} too, so no job was started. Give each job {remedy}, or put their \
             INSERTs into one EXECUTE STATEMENT SET"
        );
        Error::invalid_job(spec.name.clone(), reason)
    }
}

/// Why a job cannot have the name of the live job `holder`.
pub fn name_conflict_reason(holder: &str) -> String {
    format!(
        "job {holder} already runs under this name, with another definition. To change that job, use `streamkeeper \
         apply`, or `streamkeeper upgrade {holder} -f FILE`. To run both, give this one its own name \
         ('pipeline.name', or --name for a mirror)"
    )
}

/// A shadow job writes no sink, and reads slots of its own.
fn has_claims(spec: &JobSpec) -> bool {
    spec.is_user_job() && !generations(spec).is_shadow()
}

fn is_ending(job: &Job) -> bool {
    let is_cancelled =
        job.desired.as_ref().is_some_and(|desired| desired.value.state == DesiredState::Canceled);
    let state = job.status.as_ref().map(|status| status.value.state);
    is_cancelled || matches!(state, Some(JobState::Failing | JobState::Cancelling))
}

fn external_sinks(plan: &JobPlan) -> impl Iterator<Item = &SinkResult> {
    plan.graph.plan_info().into_iter().flat_map(|info| &info.results).filter(|sink| sink.is_external)
}

pub(crate) fn is_same_table(first: &SinkResult, second: &SinkResult) -> bool {
    first.address == second.address && first.target == second.target
}

fn is_set(spec: &JobSpec, key: &str) -> bool {
    spec.configuration.get(key).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

impl JobManagerHandle {
    /// All claims of a planned job.
    pub(crate) fn claims_of(&self, spec: &JobSpec, plan: &JobPlan) -> Result<Claims> {
        let mut claims = Claims::of_spec(spec);
        // Bounded jobs, such as INSERT … VALUES, may follow each other into one table without waiting.
        if !has_claims(spec) || !plan.graph.is_unbounded() {
            return Ok(claims);
        }

        claims.resources.clone_from(&plan.resources);
        let sinks = Vec::from_iter(external_sinks(plan).cloned());
        if !sinks.is_empty() {
            claims.restore_path = spec.configuration.get(RECOVERY_PATH).cloned();
        }
        let is_restored = plan.settings.recovery_path.is_some();
        let starts_over = is_set(spec, START_OVER) || is_set(spec, RESNAPSHOT_KEY);
        if !is_restored && !starts_over && claims.predecessor.is_none() {
            // The start decision rejects a CDC snapshot into a keyed table that has rows, or the user has accepted it.
            let is_decided = |sink: &&SinkResult| {
                sink.replaces_contents || sink.adds_snapshot && (sink.is_upserted || is_set(spec, FROM_NOW))
            };
            claims.restarted_sinks = sinks.iter().filter(|sink| !is_decided(sink)).cloned().collect();
        }
        // The start decision finds the other writers of a savepoint's sinks.
        if !is_restored || claims.predecessor.is_some() {
            claims.sinks = sinks;
        }
        Ok(claims)
    }

    /// Checks the claims of a script's jobs, against the cluster's jobs and each other. Changes nothing.
    pub(crate) fn check_script_claims(&self, specs: Vec<JobSpec>) -> Result<()> {
        let jobs = self.job_documents()?.unwrap_or_default();
        let mut unbounded_specs = Vec::new();
        for spec in specs {
            let job = JobId::random();
            let _deletion_guard = self.files().block_deletion();
            let (mut spec, _) = self.complete_submission(spec)?;
            // A job may need a table that the script has yet to create. Its own submission reports any other error.
            let planned =
                self.settle_defaults(&mut spec, None).and_then(|()| self.plan_submission(&mut spec, None));
            let Ok(plan) = planned else { continue };
            let claims = self.claims_of(&spec, &plan)?;

            for earlier in unbounded_specs.iter().filter(|earlier| !self.repeats(&spec, earlier)) {
                match self.find_conflict(&jobs, &spec, &claims, earlier) {
                    None | Some(Conflict::Resource(ExternalResource { value: None, .. })) => {}
                    Some(conflict) => return Err(conflict.into_script_error(&spec, &earlier.name)),
                }
            }
            if self.check_claims(job, &spec, &claims)?.is_none() {
                self.check_ended_claims(job, &spec, &claims)?;
            }
            if plan.graph.is_unbounded() {
                unbounded_specs.push(spec);
            }
        }
        Ok(())
    }

    /// Whether `theirs`, which has the name of `spec`, is unbounded and writes the same rows to one of its `sinks`.
    pub(crate) fn shares_output(&self, spec: &JobSpec, sinks: &[SinkResult], theirs: &JobSpec) -> bool {
        if sinks.is_empty() || !has_claims(theirs) {
            return false;
        }
        let plan = match self.planner.plan(theirs) {
            Ok(plan) => plan,
            Err(error) => {
                tracing::info!("job {} keeps its claim, because it cannot be planned: {error}", theirs.name);
                return true;
            }
        };

        let is_shared = |ours: &SinkResult, other: &SinkResult| {
            let has_same_input = spec.given_name().is_some()
                || !ours.inputs.is_disjoint(&other.inputs)
                || ours.has_same_rows(other);
            is_same_table(ours, other) && has_same_input
        };
        plan.graph.is_unbounded()
            && external_sinks(&plan).any(|other| sinks.iter().any(|ours| is_shared(ours, other)))
    }

    /// Checks the claims of a job that is being submitted. Returns the live job that it repeats, if any.
    pub(crate) fn check_claims(&self, job: JobId, spec: &JobSpec, claims: &Claims) -> Result<Option<JobId>> {
        if claims.is_empty() {
            return Ok(None);
        }
        let listed = block_on(JobStore::new(self.cluster().clone()).ids())?;
        // The store compares a job that is submitted again under its id.
        if listed.ids.contains(&job.to_string()) {
            return Ok(None);
        }
        self.check_against(&listed, job, spec, claims)
    }

    /// Stores a job, unless it repeats a live one. Returns the id of the job that runs.
    pub(crate) fn store_claiming(
        &self,
        job: JobId,
        spec: &JobSpec,
        claims: &Claims,
    ) -> Result<(JobId, SubmitOutcome)> {
        let store = JobStore::new(self.cluster().clone());
        let id = job.to_string();
        if claims.is_empty() {
            return Ok((job, block_on(store.submit(&id, spec))?));
        }

        for _ in 0..MAX_STORE_ATTEMPTS {
            let listed = block_on(store.ids())?;
            if !listed.ids.contains(&id)
                && let Some(running) = self.check_against(&listed, job, spec, claims)?
            {
                return Ok((running, SubmitOutcome::AlreadyThere));
            }
            match block_on(store.submit_after(&listed, &id, spec)) {
                Err(CoordinationError::Changed { .. }) => {}
                outcome => return Ok((job, outcome?)),
            }
        }
        Err(CoordinationError::Contended { scope: "the jobs".to_owned(), attempts: MAX_STORE_ATTEMPTS }
            .into())
    }

    /// Rejects a job's next version if it gains a name or a resource that another live job has.
    pub(crate) fn check_new_claims(
        &self,
        job: JobId,
        current: &JobSpec,
        next: &JobSpec,
        plan: &JobPlan,
    ) -> Result<()> {
        // A pipeline's definition determines its claims.
        if has_same_definition(current, next) {
            return Ok(());
        }

        let Claims { name, mut resources, mut sinks, .. } = self.claims_of(next, plan)?;
        // Jobs that an earlier release has accepted may share a claim already.
        resources.retain(|resource| resource.value.is_some());
        if !resources.is_empty() {
            let owned = self.resources_of(current);
            resources.retain(|resource| !owned.contains(resource));
        }
        let name = name.filter(|name| current.given_name() != Some(name));
        sinks.retain(|_| next.name != current.name);
        let claims = Claims { name, resources, sinks, ..Claims::default() };
        if claims.is_empty() {
            return Ok(());
        }

        let listed = block_on(JobStore::new(self.cluster().clone()).ids())?;
        match self.check_against(&listed, job, next, &claims)? {
            Some(twin) => {
                Err(Error::invalid_job(next.name.clone(), format!("job {twin} already runs this version")))
            }
            None => Ok(()),
        }
    }

    fn check_against(
        &self,
        listed: &JobIds,
        job: JobId,
        spec: &JobSpec,
        claims: &Claims,
    ) -> Result<Option<JobId>> {
        let cached = self.job_documents()?.unwrap_or_default();
        let mut error = None;
        for id in listed.ids.iter().filter(|id| !claims.replaced_jobs.contains(id)) {
            let Some(other) = id.parse::<JobId>().ok().filter(|other| *other != job) else { continue };
            // The cache may lack a job that was submitted a moment ago.
            let known = cached.job(id).filter(|job| job.spec.is_some() || job.result.is_some()).cloned();
            let documents = match known {
                Some(documents) => Some(documents),
                None => self.read_job_documents(other)?.map(Into::into),
            };
            let Some(theirs) = documents.as_ref().and_then(|job| job.spec.as_ref()) else { continue };
            let Some(conflict) = self.find_conflict(&cached, spec, claims, &theirs.value) else { continue };
            let Some(theirs) = self.spec_unless_ended(other)? else { continue };

            let is_repetition = claims.predecessor.is_none() && self.repeats(spec, &theirs.spec);
            match conflict {
                Conflict::Name if is_repetition && !theirs.is_ending => return Ok(Some(other)),
                // Different jobs derive different transactional ids from a default prefix.
                Conflict::Resource(ExternalResource { value: None, .. }) if !is_repetition => {}
                _ if theirs.is_ending => {
                    let reason =
                        format!("job {id} is still ending: retry once `streamkeeper list` shows its end");
                    error.get_or_insert(Error::invalid_job(spec.name.clone(), reason));
                }
                conflict => drop(error.get_or_insert(conflict.into_error(spec, id))),
            }
        }
        error.map_or(Ok(None), Err)
    }

    fn find_conflict(
        &self,
        jobs: &JobsView,
        spec: &JobSpec,
        claims: &Claims,
        theirs: &JobSpec,
    ) -> Option<Conflict> {
        if !has_claims(theirs) {
            return None;
        }
        if let Some((ours, other)) = claims.predecessor.as_deref().zip(predecessor(theirs))
            && first_predecessor(jobs, ours) == first_predecessor(jobs, other)
        {
            return Some(Conflict::State);
        }

        // A job that an earlier release ran beside another of its name can be resumed beside it.
        let ended = claims.predecessor.as_ref().and_then(|id| jobs.job(id)?.result.as_ref());
        let ran_beside = ended.is_some_and(|ended| {
            ended.value.name == theirs.name && theirs.submitted_ms < ended.value.ended_ms
        });
        if claims.name.is_some() && claims.name.as_deref() == theirs.given_name() && !ran_beside {
            return Some(Conflict::Name);
        }

        if claims.restore_path.is_some()
            && claims.restore_path.as_ref() == theirs.configuration.get(RECOVERY_PATH)
            && spec.statements == theirs.statements
        {
            return Some(Conflict::State);
        }

        // A resource that the user has chosen is the more precise conflict.
        let resource = self.shared_resource(spec, claims, theirs);
        if spec.name == theirs.name
            && !ran_beside
            && (resource.as_ref().is_none_or(|resource| resource.value.is_none())
                || self.repeats(spec, theirs))
            && self.shares_output(spec, &claims.sinks, theirs)
        {
            return Some(Conflict::Name);
        }
        resource.map(Conflict::Resource)
    }

    /// The resources of a stored job. One that can no longer be planned must not block its repair, or other jobs.
    fn resources_of(&self, stored: &JobSpec) -> Vec<ExternalResource> {
        self.planner.plan(stored).map(|plan| plan.resources).unwrap_or_else(|error| {
            warn!(NoEffect, "cannot determine the slots and prefixes of job {}: {error}", stored.name);
            Vec::new()
        })
    }

    /// A resource of both jobs. One that the user has chosen takes precedence.
    fn shared_resource(&self, spec: &JobSpec, claims: &Claims, theirs: &JobSpec) -> Option<ExternalResource> {
        let may_share =
            |resource: &ExternalResource| resource.value.is_some() || spec.statements == theirs.statements;
        if !claims.resources.iter().any(may_share) {
            return None;
        }

        let used = self.resources_of(theirs);
        let is_used =
            |ours: &&ExternalResource| used.iter().any(|other| other.description == ours.description);
        claims.resources.iter().filter(is_used).max_by_key(|resource| resource.value.is_some()).cloned()
    }

    /// Reads a job's spec from ZooKeeper. If the job is ending, waits for its end first.
    pub(crate) fn spec_unless_ended(&self, job: JobId) -> Result<Option<LiveSpec>> {
        let mut live = None;
        poll_until(POLL_INTERVAL, RELEASE_TIMEOUT, || -> Result<bool> {
            live = self.read_job_documents(job)?.and_then(|documents| {
                let is_ending = is_ending(&documents);
                Some(LiveSpec { spec: documents.spec?.value, is_ending })
            });
            Ok(live.as_ref().is_none_or(|live| !live.is_ending))
        })?;
        Ok(live)
    }
}

/// The spec of a job that has not ended.
pub(crate) struct LiveSpec {
    pub(crate) spec: JobSpec,
    /// Whether the job is being cancelled, or is failing.
    pub(crate) is_ending: bool,
}
