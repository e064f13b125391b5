//! Runs the autoscaler and the adaptive scheduler of each elastic job, at a fixed interval. They only set the
//! job's target parallelism: `rescale` applies it like a user's request.
//!
//! Invariants: no target changes while a TaskManager may still reconnect, or while the job is being changed.
//! Free slots are promised to one growing job at a time.

use std::collections::BTreeMap;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_scheduler::scaling::adaptive::{Bounds, JobResources, reactive_shares};
use streamkeeper_cluster_scheduler::scaling::autoscaler::{Autoscaler, Decision};
use streamkeeper_dataflow::base::job_id::JobId;

use super::{Dispatcher, Effect};
use crate::jobmanager::documents::desired;
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::view::scaling::{AutoscalerView, JobScalingView, ScalingView};

/// How often elastic jobs are evaluated.
const INTERVAL_MS: u64 = 250;

impl Dispatcher {
    /// Evaluates all elastic jobs, if that is due.
    pub(super) fn scale_jobs(&mut self) {
        if self.now.ms < self.next_scaling_at {
            return;
        }
        self.next_scaling_at = self.now.ms + INTERVAL_MS;
        let mut has_freed_slots = false;
        for (id, job) in self.jobs.iter_mut().filter(|(_, job)| job.all_tasks_run()) {
            has_freed_slots |= job.rescale.current_parallelism < job.scaling.settled_parallelism;
            job.scaling.settled_parallelism = job.rescale.current_parallelism;
            self.effects.extend(autoscale(*id, job, self.now.ms).map(Effect::Record));
        }
        if has_freed_slots {
            self.resources_changed();
        }
        self.adapt_jobs();
    }

    /// When elastic jobs are evaluated next, if there are any.
    pub(super) fn next_scaling(&self) -> Option<u64> {
        self.jobs.values().any(|job| job.scaling.elasticity.is_some()).then_some(self.next_scaling_at)
    }

    fn adapt_jobs(&mut self) {
        let shares = self.reactive_shares();
        // Until every job is planned, the slot demand is unknown, and so is the number of spare slots.
        let are_shares_final =
            self.jobs.values().all(|job| job.rescale.current_parallelism > 0 || job.backoff.is_some());
        let promised_to = |job: &ManagedJob| job.scaling.slots_promised(job.rescale.current_parallelism);
        let mut promised: u32 = self.jobs.values().map(promised_to).sum();
        let slots = self.slots.lock();
        let is_settled = slots.is_settled();
        for (id, job) in &mut self.jobs {
            let (Some(mut bounds), Some(elasticity)) = (job.scaling.bounds(), &job.scaling.elasticity) else {
                continue;
            };
            let parallelism = job.rescale.current_parallelism;
            let is_running = job.all_tasks_run();
            if !matches!(job.phase, Phase::Running(_)) || job.rescale.is_busy() || job.upgrade.is_busy() {
                continue;
            }
            if !is_settled || (is_running && job.scaling.is_reactive() && !are_shares_final) {
                job.scaling.target_parallelism = 0;
                continue;
            }
            bounds.upper = shares.get(id).map_or(bounds.upper, |share| bounds.clamp(*share));
            promised -= promised_to(job);
            // If the job fits without its blocked TaskManagers, scale it down rather than use them.
            let preferred = saturating_u32(slots.preferred_slot_count(*id));
            let usable = if preferred >= bounds.lower.max(elasticity.fixed_slots) {
                preferred
            } else {
                saturating_u32(slots.available_slots(*id))
            };
            // A materialized table at parallelism 1 may need no slot.
            let usable = usable.max(u32::from(slots.has_room(*id, 1)));
            let available = usable.saturating_sub(promised).max(usable.min(parallelism));
            let fixed_slots = elasticity.fixed_slots;
            let resources = JobResources { parallelism, is_running, bounds, fixed_slots, available };
            job.scaling.adapt(resources, self.stabilization_ms, self.now.ms);
            promised += promised_to(job);
        }
    }

    /// The upper bound of each reactive job: its share of the slots that other jobs do not want.
    fn reactive_shares(&self) -> BTreeMap<JobId, u32> {
        let reactive =
            self.jobs.iter().filter(|(_, job)| job.scaling.is_reactive() && parallelism_wanted(job) > 0);
        let bounds =
            |job: &ManagedJob| Some(Bounds::new(parallelism_wanted(job), job.scaling.bounds()?.upper));
        let (ids, bounds): (Vec<JobId>, Vec<Bounds>) =
            reactive.filter_map(|(id, job)| Some((*id, bounds(job)?))).unzip();
        let Some(first_id) = ids.first() else { return BTreeMap::new() };
        let others = self.jobs.iter().filter(|(_, job)| !job.scaling.is_reactive());
        let others: u32 = others.map(|(id, job)| self.slots_wanted(*id, job)).sum();
        let reserved = others + bounds.iter().map(|bounds| bounds.lower).sum::<u32>();
        let spare = saturating_u32(self.slots.lock().capacity(*first_id)).saturating_sub(reserved);
        ids.into_iter().zip(reactive_shares(&bounds, spare)).collect()
    }

    /// The slots that a job should have.
    fn slots_wanted(&self, id: JobId, job: &ManagedJob) -> u32 {
        let wanted = parallelism_wanted(job);
        if self.slots.lock().is_shared(id, wanted as usize) { 0 } else { wanted }
    }

    /// The scaling state of one job, or of all.
    pub(super) fn scaling_view(&self, only: Option<JobId>) -> ScalingView {
        let jobs = self.jobs.iter().filter(|(id, _)| only.is_none_or(|only| only == **id));
        let jobs = jobs.map(|(id, job)| self.job_scaling_view(*id, job)).collect();
        ScalingView {
            slots_wanted: self.jobs.iter().map(|(id, job)| self.slots_wanted(*id, job)).sum(),
            jobs,
        }
    }

    fn job_scaling_view(&self, id: JobId, job: &ManagedJob) -> JobScalingView {
        let jobid = id.to_string();
        let scaling = &job.scaling;
        let bounds =
            scaling.bounds().unwrap_or_else(|| Bounds::new(scaling.lower_bound(), job.upper_bound()));
        let document = self.documents.job(&jobid).and_then(|documents| documents.desired.as_ref());
        let vertices = 0..job.graph.vertices.len();
        JobScalingView {
            name: job.name.clone(),
            scheduler: match scaling.elasticity {
                None => "default",
                Some(_) if scaling.is_reactive() => "reactive",
                Some(_) => "adaptive",
            },
            parallelism: job.rescale.current_parallelism,
            lower_bound: bounds.lower,
            upper_bound: bounds.upper,
            slots_wanted: self.slots_wanted(id, job),
            autoscaler: scaling.autoscaler.as_ref().map(autoscaler_view),
            scalable: scaling.elasticity.as_ref().map(|elasticity| {
                vertices.map(|vertex| !elasticity.fixed_vertices.contains(&vertex)).collect()
            }),
            vertex_bounds: document
                .map_or_else(BTreeMap::new, |document| desired::vertex_bounds(&document.value, bounds.upper)),
            jobid,
        }
    }
}

fn saturating_u32(slots: usize) -> u32 {
    u32::try_from(slots).unwrap_or(u32::MAX)
}

/// The highest parallelism that any vertex of the job should have. A reactive job can grow beyond this value.
fn parallelism_wanted(job: &ManagedJob) -> u32 {
    if job.cancelled || matches!(job.phase, Phase::Ending(_)) {
        return 0;
    }
    let planned = job.graph.vertices.iter().map(|vertex| vertex.parallelism).max().unwrap_or(0);
    let wanted = job.scaling.slots_wanted().unwrap_or_else(|| job.upper_bound().max(saturating_u32(planned)));
    if job.is_table && wanted == 1 { 0 } else { wanted }
}

/// Passes a running job's next sample to its autoscaler. Returns the journal entry for any decision.
fn autoscale(id: JobId, job: &mut ManagedJob, now_ms: u64) -> Option<JournalEntry> {
    let lower = job.scaling.lower_bound();
    let elasticity = job.scaling.elasticity.as_ref()?;
    let autoscaler = job.scaling.autoscaler.as_mut().filter(|autoscaler| autoscaler.is_due(now_ms))?;

    let excluded = &autoscaler.settings().excluded_vertices;
    let sample = job.graph.load_sample(&elasticity.fixed_vertices, excluded, now_ms)?;
    let limits = Bounds::new(lower, elasticity.max_parallelism);
    let decision = autoscaler.observe_with_operators(sample, job.graph.operator_samples(), limits)?;

    let entry = |kind| JournalEntry::new(kind).job(id).actor("autoscaler");
    Some(match decision {
        Decision::Rescale { parallelism, reason } if autoscaler.settings().applies_decisions => {
            job.scaling.on_autoscaled();
            entry(Kind::Request).subject(format!("rescale to parallelism {parallelism}")).reason(reason)
        }
        Decision::Rescale { parallelism, reason } => entry(Kind::JobWarning)
            .subject(format!("parallelism {parallelism} is recommended"))
            .reason(reason),
        Decision::Hold(obstacle) => {
            entry(Kind::JobWarning).subject("not scaled up").reason(obstacle.description())
        }
    })
}

fn autoscaler_view(autoscaler: &Autoscaler) -> AutoscalerView {
    let load = autoscaler.load();
    AutoscalerView {
        recommended_parallelism: autoscaler.target(),
        utilization: load.map(|load| load.utilization()),
        input_rate: load.map(|load| load.input_rate),
        backlog: load.and_then(|load| load.backlog),
        obstacle: autoscaler.obstacle().map(|obstacle| obstacle.description().to_owned()),
    }
}
