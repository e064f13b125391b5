//! Plans, starts, cancels and reports backfills, for the REST API.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobStore, NAME_KEY};
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_dataflow::checkpoint::backfill::{next_manifest, source_progress};
use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{as_switched, state_mismatch};
use streamkeeper_dataflow::snapshot::plan::PlanInfo;
use streamkeeper_dataflow::snapshot::predecessors::Version;
use streamkeeper_dataflow::snapshot::table_identity::KnownSinks;
use streamkeeper_start::decision::{Backfills, SinkFindings};
use streamkeeper_start::findings::{identify_sinks, probe_sinks};
use streamkeeper_start::sink_change::SinkChange;
use streamkeeper_zookeeper::block_on;

use super::analysis::{Analysis, CurrentVersion, results, udf_digest};
use super::gate::Gate;
use super::phases::{Outcome, Phase};
use super::record::BackfillRecord;
use crate::jobmanager::changes::slot_releases::{ReleaseCondition, replaced_slots};
use crate::jobmanager::documents::desired::{
    SpecDigest, UpgradeRequest, UpgradeState, UpgradeStatus, last_upgrade, pending_upgrade,
};
use crate::jobmanager::documents::restore_point;
use crate::jobmanager::documents::shadow_spec::shadow_spec;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::leader::job::pipeline_rules::{has_same_definition, survives_rollback};
use crate::jobmanager::submission::default_interval;
use crate::jobmanager::view::JobView;
use crate::plan_version::{self, generations};
use crate::planner::{JobPlan, ReplicationSlot};
use crate::rest::bodies::upgrades::{BackfillPhase, BackfillStatus};
use crate::tables::{TableMarker, generation};

/// How long an upgrade waits for the previous one to switch versions.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(60);

/// After this part of the wait, the upgrade aborts or replaces the previous one, which may hang on its sink.
const ABORT_DELAY: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An upgrade whose effect on each sink is known.
pub(crate) struct PlannedUpgrade {
    pub(crate) request: UpgradeRequest,
    pub(crate) sinks: Vec<SinkChange>,
    /// Why a sink or the state rules the upgrade out, without remedies.
    pub(crate) refusal: Option<Refusal>,
    /// The version that the requested one was compared with.
    pub(crate) current: Option<JobSpec>,
    /// The plan of the current version, unless the comparison was skipped.
    old_plan: Option<JobPlan>,
    /// The plan of the requested version. If it is `None`, the request plans that version itself.
    pub(crate) new_plan: Option<JobPlan>,
    targets: BTreeSet<String>,
    mixed_targets: BTreeSet<String>,
}

impl PlannedUpgrade {
    pub(super) fn has_backfill(&self) -> bool {
        !self.targets.is_empty()
    }

    fn error(&self, reason: impl Into<String>) -> Error {
        Error::invalid_job(self.request.spec.name.clone(), reason.into())
    }

    fn check_refusals(&self) -> Result<()> {
        if let Some(refusal) = &self.refusal {
            return Err(Error::refused_job(self.request.spec.name.clone(), refusal.clone()));
        }
        if self.has_backfill() && self.request.spec.role().is_table() {
            return Err(self.error(
                "the change alters the table's rows: execute CREATE OR ALTER MATERIALIZED TABLE to recompute them",
            ));
        }
        Ok(())
    }
}

impl JobManagerHandle {
    /// The backfills of a job, oldest first.
    pub(super) fn backfills_of(&self, job: JobId) -> Result<Vec<Versioned<BackfillRecord>>> {
        let mut records = Vec::from_iter(self.intents::<BackfillRecord>(IntentKind::Backfill)?.into_values());
        records.retain(|record| record.value.concerns(job));
        records.sort_by_key(|record| record.value.requested_ms);
        Ok(records)
    }

    /// The job's targets that a failed takeover may have left with rows of two versions.
    pub(crate) fn mixed_targets(&self, job: JobId) -> Result<BTreeSet<String>> {
        Ok(self.backfills_of(job)?.pop().map(|last| last.value.mixed_targets).unwrap_or_default())
    }

    pub(super) fn store_backfill(&self, record: &BackfillRecord, version: Option<i32>) -> Result<()> {
        self.write_intent(IntentKind::Backfill, &record.shadow.to_string(), record, version)
    }

    /// Decides on each sink of the requested version. Changes nothing. Without a `choice`, that of the version's
    /// settings applies.
    pub(crate) fn plan_upgrade(
        &self,
        job: JobId,
        request: UpgradeRequest,
        choice: Choice,
    ) -> Result<PlannedUpgrade> {
        self.plan_changed_upgrade(job, request, choice, None)
    }

    /// Like [`Self::plan_upgrade`], given a `change` of all sinks that their plans do not show.
    pub(crate) fn plan_changed_upgrade(
        &self,
        job: JobId,
        request: UpgradeRequest,
        choice: Choice,
        change: Option<&str>,
    ) -> Result<PlannedUpgrade> {
        let mixed_targets = self.mixed_targets(job)?;
        let current = self.spec_of(job)?;
        let mut planned = PlannedUpgrade {
            request,
            sinks: Vec::new(),
            refusal: None,
            current,
            old_plan: None,
            new_plan: None,
            targets: BTreeSet::new(),
            mixed_targets,
        };
        let Some(current) = &planned.current else { return Ok(planned) };
        if generations(current).is_shadow() {
            return Err(planned.error(format!("job {job} is a backfill: upgrade the job that it belongs to")));
        }
        if current.role().is_shared_reader() && !planned.request.spec.role().is_shared_reader() {
            return Err(planned.error(format!(
                "job {job} is a shared reader: alter the source tables, and RESUME the materialized tables that read them"
            )));
        }
        // The upgrade itself rejects another kind of job.
        let kind = |spec: &JobSpec| (spec.kind, TableMarker::of(spec).map(|marker| marker.table));
        if kind(current) != kind(&planned.request.spec) {
            return Ok(planned);
        }

        // A job keeps its name unless the new version sets one.
        let next = &mut planned.request.spec;
        if let Some(name) = current.given_name().filter(|_| !next.configuration.contains_key(NAME_KEY)) {
            next.configuration.insert(NAME_KEY.to_owned(), name.to_owned());
            name.clone_into(&mut next.name);
        }

        let store = JobStore::new(self.cluster().clone());
        let id = job.to_string();
        let mut spec = self.resolve_upgrade(&store, &id, planned.request.spec.clone(), Some(current))?;
        let _deletion_guard = self.files().block_deletion();
        self.admit_files(&mut spec, Some(current))?;
        default_interval::apply(self.planner(), &mut spec)?;
        // Choosing the interval takes a plan, so spare the later steps that choice.
        for key in [CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL] {
            if let Some(interval) = spec.configuration.get(key) {
                planned.request.spec.configuration.insert(key.to_owned(), interval.clone());
            }
        }

        let mut old_spec = current.clone();
        let read = |directory: &Path, chain_id: &str, checkpoint| {
            CheckpointStorage::directory(directory, chain_id)?.manifest(checkpoint)
        };
        let checkpoint =
            self.read_latest_checkpoint(&store, &id, read)?.map_err(|reason| planned.error(reason))?;
        if let Some(manifest) = &checkpoint
            && !plan_version::is_versioned(current)
        {
            plan_version::store(
                &mut old_spec,
                &plan_version::infer_unversioned_plan(self.planner(), current, manifest),
            );
        }
        let plan = self.planner.plan(&spec).map_err(|error| planned.error(error))?;
        self.check_new_claims(job, current, &spec, &plan)?;
        let choice = if choice == Choice::Automatic { plan.settings.choice.clone() } else { choice };

        // A pipeline's controller has examined its tables, and has given a new snapshot to each sink that needs one.
        let follows_schema = choice == Choice::FromNow && has_same_definition(current, &spec);
        let documents = block_on(store.get(&id))?;
        if follows_schema && documents.result.is_none() {
            let known = known_sinks_without_snapshot_id(current, &plan.graph);
            plan_version::store_decision(&mut planned.request.spec, &known);
            return Ok(PlannedUpgrade { new_plan: Some(plan), ..planned });
        }

        let old = match self.planner.plan(&old_spec) {
            Ok(old) => old,
            Err(_) if choice == Choice::FromNow => {
                plan_version::store_decision(&mut planned.request.spec, &plan_version::known_sinks(current));
                return Ok(planned);
            }
            Err(error) => {
                let reason = format!("cannot plan the current version to compare it: {error}");
                return Err(Error::refused_job(planned.request.spec.name, reason.into()));
            }
        };

        let no_sinks = PlanInfo::default();
        let info = plan.graph.plan_info().unwrap_or(&no_sinks);

        // A shared reader's copies never change, and its subscribers examine their own inputs.
        let is_probed = !current.role().is_shared_reader() && !follows_schema;
        let mut findings = probe_sinks(info, |_| is_probed);
        findings.iter_mut().for_each(|found| found.change = change.map(str::to_owned));
        let mut known = known_sinks_of(current, &old.graph, &findings);
        // The jobs of tables, and of earlier releases, have stored no digest.
        let udfs = udf_digest(current).map_err(|reason| planned.error(reason))?;
        for sink in results(&old.graph).iter().filter(|sink| sink.calls_udf) {
            known.entry(sink.name.clone()).or_default().udfs = Some(udfs.clone());
        }
        // The resumption rejects a job that has a successor, unless it is the one that a repeated request has submitted.
        if documents.result.is_some()
            && !self.has_successor(&planned.request)?
            && self.successor_of(job)?.is_none()
            && let Some((point, manifest)) = restore_point(&documents, now_ms()).zip(checkpoint.as_ref())
        {
            self.examine_restore(&spec, &plan, &point.path(), manifest, &mut findings)?;
        }

        let running = documents.result.is_none().then(|| next_manifest(&old.graph));
        let analysis = Analysis {
            planner: self.planner(),
            old: CurrentVersion::new(&old_spec, &old.graph),
            previous: Version { sinks: results(&old.graph), known: &known },
            checkpoint: checkpoint.as_ref(),
            restored: running.as_ref().or(checkpoint.as_ref()),
            read_progress: &|| self.read_source_progress(&store, &id, &old.graph),
            find_writers: &|findings| {
                self.find_other_writers(&id, info, findings).map_err(|error| error.to_string())
            },
            mixed_targets: &planned.mixed_targets,
            choice: &choice,
            backfills: Backfills::BeforeWriting,
            generation: generation::random_id(),
        };
        let next = analysis.run(&spec, &plan, findings).map_err(|reason| planned.error(reason))?;
        if generations(&next.spec) != generations(current) {
            planned.request.spec = next.spec;
        }
        plan_version::store_decision(&mut planned.request.spec, &next.decision.known);
        let checkpoint = checkpoint.filter(|_| !plan.settings.allow_non_restored_state);
        let mismatch = checkpoint.and_then(|manifest| state_mismatch(&next.graph, &as_switched(manifest)));
        let mismatch = mismatch.map(|mismatch| format!("its checkpoint cannot be restored: {mismatch}"));
        Ok(PlannedUpgrade {
            refusal: next.decision.refusal(mismatch),
            sinks: next.decision.changes,
            targets: next.backfilled_targets,
            old_plan: Some(old),
            new_plan: Some(JobPlan { graph: next.graph, ..plan }),
            ..planned
        })
    }

    /// Whether the job exists as which `request` resumes an ended one.
    fn has_successor(&self, request: &UpgradeRequest) -> Result<bool> {
        let Ok(successor) = request.id.parse() else { return Ok(false) };
        Ok(self.read_job_documents(successor)?.is_some())
    }

    fn read_source_progress(
        &self,
        store: &JobStore,
        job: &str,
        graph: &JobGraph,
    ) -> std::result::Result<Vec<SourceProgress>, String> {
        let read = |directory: &Path, chain_id: &str, checkpoint| {
            source_progress(graph, &CheckpointStorage::directory(directory, chain_id)?, checkpoint)
        };
        let progress = self.read_latest_checkpoint(store, job, read).map_err(|error| error.to_string())?;
        Ok(progress?.unwrap_or_default())
    }

    /// Like [`Self::fit`], but reuses the upgrade's plan.
    pub(crate) fn fit_planned(&self, job: JobId, planned: &PlannedUpgrade) -> Result<StateCompatibility> {
        match &planned.new_plan {
            Some(plan) => self.fit_graph(job, &plan.graph)?.map_err(|reason| planned.error(reason)),
            None => self.fit(job, &planned.request),
        }
    }

    /// The replication slots that only the current version reads.
    fn retired_slots(&self, planned: &PlannedUpgrade) -> Result<Vec<ReplicationSlot>> {
        match &planned.current {
            Some(current) if planned.old_plan.as_ref().is_none_or(has_cdc_source) => {
                Ok(replaced_slots(self.slots_of(current)?, &self.slots_of(&planned.request.spec)?))
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Waits until no other upgrade is switching the job's version, so that a comparison with it stays valid.
    /// Returns the sinks' changes if the upgrade `id` has already started a backfill.
    pub(crate) fn await_stable_version(&self, job: JobId, id: &str) -> Result<Option<Vec<SinkChange>>> {
        let started_at = Instant::now();
        loop {
            let records = self.backfills_of(job)?;
            if let Some(repeated) = records.iter().find(|record| record.value.request.id == id) {
                return Ok(Some(repeated.value.sinks.clone()));
            }

            let is_overdue = started_at.elapsed() > ABORT_DELAY;
            match records.into_iter().find(|record| record.value.phase.is_switching()) {
                Some(switching) if is_overdue => {
                    self.abort_switch(job, switching, "another upgrade was requested")?
                }
                Some(_) => {}
                None if is_overdue || !self.has_other_pending_upgrade(job, id)? => return Ok(None),
                None => {}
            }
            if started_at.elapsed() > SWITCH_TIMEOUT {
                return Err(switching_error(job));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn has_other_pending_upgrade(&self, job: JobId, id: &str) -> Result<bool> {
        let pending = self.read_job_documents(job)?.as_ref().and_then(pending_upgrade);
        Ok(pending.is_some_and(|pending| pending != id))
    }

    /// Ends the upgrade with which a backfill switches the job's version. Its sinks are then backfilled again.
    fn abort_switch(&self, job: JobId, stored: Versioned<BackfillRecord>, reason: &str) -> Result<()> {
        let Versioned { value: mut record, version } = stored;
        match record.phase {
            // A successor has no version to roll back to.
            Phase::TakingOver if job == record.successor => {
                record.phase = Phase::CleaningUp(Outcome::Interrupted(reason.to_owned()));
                self.store_backfill(&record, Some(version))
            }
            Phase::TakingOver => self.abort_trial(job, record.request.id, reason),
            Phase::Finishing => self.abort_trial(job, record.finish_id(), reason),
            _ => Ok(()),
        }
    }

    /// Makes all checks of the upgrade, and changes nothing. The request is accepted if and only if this succeeds,
    /// unless the job changes in between.
    pub(crate) fn check_upgrade(&self, job: JobId, planned: &PlannedUpgrade) -> Result<()> {
        planned.check_refusals()?;
        if self.read_job_documents(job)?.is_some_and(|documents| documents.result.is_some()) {
            return self.check_resumption(job, planned.request.clone());
        }
        self.check_upgrade_request(job, planned.request.clone())
    }

    /// Supersedes the job's earlier backfills, and starts the one that `planned` needs. Returns `false` if it needs
    /// none, and the caller has yet to request the upgrade.
    pub(crate) fn begin_upgrade(&self, job: JobId, planned: &PlannedUpgrade) -> Result<bool> {
        if self.is_requested(job, &planned.request.id)? {
            return Ok(true);
        }
        planned.check_refusals()?;
        let mut record = None;
        if planned.has_backfill() {
            // The takeover repeats these checks, but only after the whole input has been read.
            self.check_upgrade(job, planned)?;
            record = Some(self.new_backfill(job, planned)?);
        }
        // A client that has timed out repeats its request while the first one is still being planned.
        if self.is_requested(job, &planned.request.id)? {
            return Ok(true);
        }
        let current = self.spec_of(job)?;
        if current != planned.current {
            let last = self.read_job_documents(job)?.as_ref().and_then(last_upgrade);
            if !current
                .is_some_and(|current| survives_rollback(&planned.request.spec, &current, last.as_ref()))
            {
                return Err(switching_error(job));
            }
        }

        self.supersede_backfills(job)?;
        if let Some(record) = record {
            return self.store_backfill(&record, None).map(|()| true);
        }
        if !generations(&planned.request.spec).retired_operators.is_empty() {
            let slots = self.retired_slots(planned)?;
            let condition = ReleaseCondition::Upgraded {
                job,
                upgrade: planned.request.id.clone(),
                requested_ms: now_ms(),
            };
            self.schedule_releases(&slots, &condition)?;
        }
        Ok(false)
    }

    /// Whether another upgrade has changed the job's version since `planned` was compared with it, or is changing it.
    pub(crate) fn is_overtaken(&self, job: JobId, planned: &PlannedUpgrade) -> Result<bool> {
        let is_switching = self.backfills_of(job)?.iter().any(|record| record.value.phase.is_switching());
        Ok(is_switching || self.spec_of(job)? != planned.current)
    }

    /// The shadow job of the backfill that the job's last upgrade has started. Its repairs do not change the result.
    pub(crate) fn current_backfill(&self, job: JobId) -> Result<Option<JobId>> {
        let first = self.backfills_of(job)?.into_iter().find(|record| !record.value.is_superseded);
        Ok(first.map(|record| record.value.shadow))
    }

    /// Whether the upgrade `id` is already stored.
    fn is_requested(&self, job: JobId, id: &str) -> Result<bool> {
        let last = self.read_job_documents(job)?.as_ref().and_then(last_upgrade);
        Ok(last.is_some_and(|last| last.id == id)
            || self.backfills_of(job)?.iter().any(|record| record.value.request.id == id))
    }

    /// Abandons the job's backfills, because another upgrade or a rerun continues the job.
    pub(crate) fn supersede_backfills(&self, job: JobId) -> Result<()> {
        for Versioned { value: mut earlier, version } in self.backfills_of(job)? {
            if earlier.phase.is_switching() {
                return Err(switching_error(job));
            }
            if earlier.phase.can_abandon() {
                earlier.phase = Phase::CleaningUp(Outcome::Abandoned(
                    "another upgrade or a rerun was requested".to_owned(),
                ));
            }
            if !std::mem::replace(&mut earlier.is_superseded, true) {
                self.store_backfill(&earlier, Some(version))?;
            }
        }

        Ok(())
    }

    /// The record of a backfill that starts now, without its sinks and slots.
    pub(super) fn new_record(
        &self,
        job: JobId,
        documents: Option<&Job>,
        request: UpgradeRequest,
    ) -> Result<BackfillRecord> {
        let earliest_ms = self.backfills_of(job)?.pop().map_or(0, |last| last.value.requested_ms + 1);
        let requested_ms = earliest_ms.max(now_ms());
        Ok(BackfillRecord {
            job,
            shadow: JobId::random(),
            successor: request.id.parse().unwrap_or_else(|_| JobId::random()),
            base: None,
            previous_upgrade: documents.and_then(last_upgrade).map(|upgrade| upgrade.id),
            phase: Phase::Filling,
            gate: Gate::default(),
            phase_since_ms: requested_ms,
            sinks: Vec::new(),
            requested_ms,
            parallelism: 0,
            resumes_job: documents.is_some_and(|documents| documents.result.is_some()),
            repair_attempt: 0,
            awaits_restore: false,
            is_superseded: false,
            targets: BTreeSet::new(),
            mixed_targets: BTreeSet::new(),
            addresses: BTreeSet::new(),
            old_slots: Vec::new(),
            new_slots: Vec::new(),
            merged_slots: Vec::new(),
            savepoint: None,
            table: None,
            request,
        })
    }

    /// Validates a backfill, and returns its record.
    pub(super) fn new_backfill(&self, job: JobId, planned: &PlannedUpgrade) -> Result<BackfillRecord> {
        let store = JobStore::new(self.cluster().clone());
        let documents = block_on(store.get(&job.to_string()))?;
        if last_upgrade(&documents).is_some_and(|upgrade| !upgrade.has_ended()) {
            return Err(switching_error(job));
        }

        let request = planned.request.clone();
        let parallelism = match request.parallelism {
            0 => self.job(job)?.map_or(0, |view| view.parallelism),
            requested => requested,
        };
        let plan = self
            .planner
            .plan(&JobSpec { parallelism, ..request.spec.clone() })
            .map_err(|error| planned.error(error))?;
        self.check_state(&store, &job.to_string(), &plan.graph, plan.settings.allow_non_restored_state)?
            .map_err(|reason| planned.error(reason))?;

        let new_slots =
            if has_cdc_source(&plan) { self.slots_of(&shadow_spec(&request.spec, 1))? } else { Vec::new() };
        let old_sinks = planned.old_plan.iter().flat_map(|old| results(&old.graph));
        let replacements = planned.sinks.iter().filter(|change| change.deletes_other_rows);
        let replaced_names = BTreeSet::from_iter(replacements.map(|change| &change.sink));
        let replaced_sinks = results(&plan.graph).iter().filter(|sink| replaced_names.contains(&sink.name));
        let mut record = BackfillRecord {
            base: planned.current.as_ref().map(SpecDigest::of),
            sinks: planned.sinks.clone(),
            parallelism,
            targets: planned.targets.clone(),
            mixed_targets: planned.mixed_targets.clone(),
            addresses: old_sinks.chain(replaced_sinks).map(|sink| sink.address.clone()).collect(),
            old_slots: self.retired_slots(planned)?,
            new_slots,
            ..self.new_record(job, Some(&documents), request)?
        };
        if !record.new_slots.is_empty() {
            record.merged_slots =
                replaced_slots(record.new_slots.clone(), &self.slots_of(&record.finish_request().spec)?);
        }
        Ok(record)
    }

    /// Abandons the job's backfill. Returns `false` if it has none that has yet to take over.
    pub(crate) fn cancel_backfill(&self, job: JobId) -> Result<bool> {
        let running = self.backfills_of(job)?.pop().filter(|last| last.value.phase.can_abandon());
        let Some(Versioned { value: mut record, version }) = running else { return Ok(false) };
        record.phase = Phase::CleaningUp(Outcome::Abandoned("the backfill was cancelled".to_owned()));
        self.store_backfill(&record, Some(version)).map(|()| true)
    }

    /// The status of the job's last upgrade, if that has a backfill.
    pub(crate) fn backfill_status(&self, view: &JobView) -> Result<Option<BackfillStatus>> {
        let Ok(job) = view.id.parse::<JobId>() else { return Ok(None) };
        let mut records = self.cached_intents::<BackfillRecord>(IntentKind::Backfill, |intent| {
            intent["job"] == serde_json::json!(job) || intent["successor"] == serde_json::json!(job)
        })?;
        records.retain(|record| !record.is_superseded);
        records.sort_by_key(|record| record.requested_ms);
        // A repair follows the upgrade that was rolled back.
        let Some(latest) = records.last() else { return Ok(None) };
        let requested = if latest.table.is_none() { &records[0] } else { latest };

        let shadow = self.job(latest.shadow)?;
        let rows_read = shadow.as_ref().map_or(0, rows_read);
        let wait = latest.describe_wait();
        let (phase, mut message) = match &latest.phase {
            Phase::Filling | Phase::Waiting => match wait.clone() {
                Some(wait) if !latest.gate.objections.is_empty() => (BackfillPhase::Waiting, wait),
                wait => (
                    BackfillPhase::Filling,
                    wait.unwrap_or_else(|| format!("Backfilling: {rows_read} rows read")),
                ),
            },
            Phase::CaughtUp | Phase::TakingOver => {
                (BackfillPhase::TakingOver, "The backfill writes the difference".to_owned())
            }
            Phase::Finishing | Phase::CleaningUp(_) => {
                (BackfillPhase::Finishing, "The backfill is ending".to_owned())
            }
            Phase::Done(_) if latest.mixed_targets.is_empty() => {
                (BackfillPhase::Done, "The backfill has ended".to_owned())
            }
            Phase::Done(_) => (
                BackfillPhase::Incomplete,
                "A sink may hold rows of two versions: upgrade the job again".to_owned(),
            ),
        };
        if let Some(shadow) = shadow
            && latest.phase.is_before_gate()
            && wait.is_none()
        {
            let failure =
                shadow.failures.entries.back().map(|failure| format!("last failure: {}", failure.message));
            message.extend(shadow.problems.iter().chain(&failure).map(|problem| format!("; {problem}")));
        }

        // A table's successor exists before it has taken over.
        let is_replaced = latest.table.is_none() || latest.phase == Phase::Done(Outcome::Completed);
        let successor = if is_replaced { self.job(latest.successor)? } else { None };
        Ok(Some(BackfillStatus {
            upgrade: upgrade_status(requested),
            is_last_upgrade: view
                .upgrade
                .as_ref()
                .is_none_or(|last| records.iter().any(|record| record.subsumes(&last.id))),
            phase,
            jobid: successor.map_or_else(|| job.to_string(), |successor| successor.id),
            shadow_jobid: latest.shadow.to_string(),
            sinks: latest.sinks.clone(),
            rows_read,
            objections: if wait.is_some() { latest.gate.objections.clone() } else { Vec::new() },
            can_confirm: wait.is_some(),
            message,
        }))
    }
}

/// What is known about the sinks of a job's `current` version. Their servers are asked for the identities that it has
/// not stored, if the next version has any to compare.
fn known_sinks_of(current: &JobSpec, graph: &JobGraph, next: &[SinkFindings]) -> KnownSinks {
    let mut known = plan_version::known_sinks(current);
    let Some(plan) = graph.plan_info().filter(|_| next.iter().any(|found| found.table.is_some())) else {
        return known;
    };

    // A table that the job has created had no id when the job started.
    let is_identified =
        |name: &String| known.get(name).and_then(|sink| sink.table.as_ref()?.id.as_ref()).is_some();
    for (name, identity) in
        identify_sinks(plan, plan.results.iter().filter(|sink| !is_identified(&sink.name)))
    {
        let stored = &mut known.entry(name.clone()).or_default().table;
        if stored.as_ref().is_none_or(|stored| stored.is_same(&identity)) {
            *stored = Some(identity);
        }
    }
    known
}

/// What a pipeline's `current` version knows about the sinks of `next` that have never been read again. The tables of
/// the others may have been replaced.
fn known_sinks_without_snapshot_id(current: &JobSpec, next: &JobGraph) -> KnownSinks {
    let mut known = plan_version::known_sinks(current);
    let unchanged = results(next).iter().filter(|sink| sink.snapshot_id.is_none());
    unchanged.filter_map(|sink| known.remove_entry(&sink.name)).collect()
}

fn has_cdc_source(plan: &JobPlan) -> bool {
    plan.graph.plan_info().is_some_and(|info| info.has_cdc_source)
}

fn switching_error(job: JobId) -> Error {
    let reason = "another upgrade is switching its version: retry once that has ended".to_owned();
    Error::invalid_job(job.to_string(), reason)
}

fn rows_read(shadow: &JobView) -> i64 {
    let sources = shadow.vertices.iter().filter(|vertex| vertex.shape.is_source);
    sources.filter_map(|vertex| Some(vertex.operators().first()?.rows_out)).sum()
}

fn upgrade_status(record: &BackfillRecord) -> UpgradeStatus {
    let (state, reason) = match record.phase.clone() {
        Phase::Done(Outcome::Completed) => (UpgradeState::Completed, None),
        Phase::Done(Outcome::RolledBack(reason)) => (UpgradeState::RolledBack, Some(reason)),
        Phase::Done(Outcome::Abandoned(reason) | Outcome::Interrupted(reason)) => {
            (UpgradeState::Refused, Some(reason))
        }
        Phase::Done(Outcome::Unknown) => {
            (UpgradeState::Refused, Some("it ended during the takeover".to_owned()))
        }
        _ => (UpgradeState::InProgress, None),
    };
    UpgradeStatus {
        id: record.request.id.clone(),
        state,
        savepoint: record.savepoint.clone(),
        restored: None,
        reason,
    }
}
