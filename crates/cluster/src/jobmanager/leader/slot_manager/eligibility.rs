//! Decides which TaskManagers a job's slots may be placed on.
//!
//! Invariants: a draining TaskManager gets no new slot. A job that fits nowhere else keeps its slots there,
//! unless the drain is forced. A blocked TaskManager gets slots only if the job would otherwise wait, so the
//! blocklist never starves a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_cluster_scheduler::placement::PlacementCandidate;
use streamkeeper_cluster_scheduler::placement::load::SlotLoad;
use streamkeeper_cluster_scheduler::placement::options::{ZONE_KEY, resource_id};
use streamkeeper_coordination::drains::Drains;
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;

use super::SlotManager;

/// How a drain treats jobs that fit on no other TaskManager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainMode {
    /// The jobs keep running until slots are available elsewhere.
    Graceful,
    /// The jobs pause at a checkpoint, and wait for slots.
    Forced,
}

/// The reserved slots of one TaskManager, and their total load.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) slots: usize,
    /// The number of materialized tables in the TaskManager's shared pool.
    shared_tables: usize,
    pub(crate) load: SlotLoad,
}

impl Usage {
    /// The number of shared pool reservations if `is_shared`, otherwise the number of reserved slots.
    pub(super) fn count(&self, is_shared: bool) -> usize {
        if is_shared { self.shared_tables } else { self.slots }
    }
}

impl SlotManager {
    pub(crate) fn set_drains(&mut self, drains: Arc<Drains>) {
        self.drains = drains;
    }

    pub(crate) fn drains(&self) -> &Drains {
        &self.drains
    }

    /// Updates the zone labels from the TaskManagers' documents. A registered TaskManager keeps its label
    /// even if its ZooKeeper session has expired.
    pub(crate) fn set_zones(&mut self, documents: &TaskManagers) {
        self.zones.retain(|worker, _| self.members.contains_key(worker));
        for (id, document) in documents.iter() {
            self.zones.extend(document.details[ZONE_KEY].as_str().map(|zone| (id.into(), zone.into())));
        }
    }

    /// A TaskManager's zone; empty if it has no label.
    pub(crate) fn zone(&self, worker: &WorkerId) -> &str {
        self.zones.get(worker).map_or("", String::as_str)
    }

    /// Records that a TaskManager is shutting down.
    pub(crate) fn set_leaving(&mut self, worker: &WorkerId) {
        if self.members.contains_key(worker) {
            self.leaving.insert(worker.clone());
        }
    }

    pub(crate) fn is_leaving(&self, worker: &WorkerId) -> bool {
        self.leaving.contains(worker)
    }

    /// How a TaskManager is drained; `None`: it is not.
    pub(crate) fn drain_mode(&self, worker: &WorkerId) -> Option<DrainMode> {
        if self.is_leaving(worker) {
            return Some(DrainMode::Forced);
        }
        let names = [worker.as_str()].into_iter().chain(resource_id(worker));
        let requests = names.filter_map(|name| self.drains.taskmanagers.get(name));
        let is_forced = requests.map(|request| request.force).max()?;
        Some(if is_forced { DrainMode::Forced } else { DrainMode::Graceful })
    }

    /// Whether a job may get new slots on a TaskManager. This is the only hard constraint besides capacity.
    pub(crate) fn accepts(&self, job: JobId, worker: &WorkerId) -> bool {
        self.is_connected(worker) && self.drain_mode(worker).is_none() && !self.is_excluded(job, worker)
    }

    /// Whether a TaskManager accepts a job and is not blocked for it. Running jobs move only to such hosts.
    pub(crate) fn is_preferred(&self, job: JobId, worker: &WorkerId) -> bool {
        self.accepts(job, worker) && !self.is_blocked(job, worker)
    }

    /// Whether a TaskManager is a job's last resort: it is blocklisted, or may lack the checkpoint storage or a service.
    fn is_blocked(&self, job: JobId, worker: &WorkerId) -> bool {
        self.blocklist.blocks(job, worker)
            || self.health.may_lack_storage_of(job, worker)
            || self.health.is_cut_off(job, worker)
    }

    /// How many slots a job could have without draining or blocked TaskManagers.
    pub(crate) fn preferred_slot_count(&self, job: JobId) -> usize {
        free_slot_count(&self.preferred_candidates(job, false))
    }

    /// Whether a job could run at this parallelism without draining or blocked TaskManagers.
    pub(crate) fn has_preferred_room(&self, job: JobId, slots: usize) -> bool {
        free_slot_count(&self.preferred_candidates(job, self.is_shared(job, slots))) >= slots
    }

    /// Whether a job is placed in the shared pool.
    pub(super) fn uses_shared_pool(&self, job: JobId) -> bool {
        self.is_shared(job, self.reserved(job).len())
    }

    /// The placement candidates that are neither draining nor blocked for a job.
    pub(super) fn preferred_candidates(&self, job: JobId, is_shared: bool) -> Vec<PlacementCandidate> {
        self.candidates_where(job, is_shared, |worker| self.is_preferred(job, worker))
    }

    /// The usage of each TaskManager by all jobs other than `except`.
    pub(crate) fn usage(&self, except: Option<JobId>) -> BTreeMap<&WorkerId, Usage> {
        let mut usage: BTreeMap<&WorkerId, Usage> = BTreeMap::new();
        for (job, workers) in self.reserved.iter().filter(|(job, _)| Some(**job) != except) {
            let loads = self.loads.slots(*job);
            let is_shared = self.is_shared(*job, workers.len());
            for (slot, worker) in workers.iter().enumerate() {
                let total = usage.entry(worker).or_default();
                let load = loads.get(slot);
                *(if is_shared { &mut total.shared_tables } else { &mut total.slots }) += 1;
                total.load.cores += load.map_or(0.0, |load| load.cores);
                total.load.state_bytes += load.map_or(0, |load| load.state_bytes);
            }
        }
        usage
    }

    /// The TaskManagers that accept a job.
    pub(super) fn candidates(&self, job: JobId, is_shared: bool) -> Vec<PlacementCandidate> {
        self.candidates_where(job, is_shared, |worker| self.accepts(job, worker))
    }

    /// The placement candidates for `needed` slots: the preferred TaskManagers, plus as few fallback slots as
    /// necessary. The first fallback is the job's own slots on gracefully draining TaskManagers. The second
    /// is the slots of blocked TaskManagers.
    pub(super) fn candidates_for(&self, job: JobId, needed: usize) -> Vec<PlacementCandidate> {
        let is_shared = self.is_shared(job, needed);
        let mut candidates = self.preferred_candidates(job, is_shared);
        let mut missing = needed.saturating_sub(free_slot_count(&candidates));
        if missing == 0 {
            return candidates;
        }

        let held =
            |host: &PlacementCandidate| self.reserved_count(job, is_shared, &host.worker).min(host.slots);
        let may_stay = |worker: &WorkerId| {
            let can_run = self.is_connected(worker) && !self.is_excluded(job, worker);
            can_run && self.drain_mode(worker) == Some(DrainMode::Graceful)
        };
        let draining =
            self.candidates_where(job, is_shared, may_stay).into_iter().map(|host| (held(&host), host));

        let is_blocked = |worker: &WorkerId| self.accepts(job, worker) && self.is_blocked(job, worker);
        let mut blocked = self.candidates_where(job, is_shared, is_blocked);
        // Put the job's current hosts first, so that a job that fails on every TaskManager does not move.
        blocked.sort_by_key(|host| held(host) == 0);

        for (free, host) in draining.chain(blocked.into_iter().map(|host| (host.slots - host.used, host))) {
            let taken = free.min(missing);
            missing -= taken;
            if taken > 0 {
                candidates.push(PlacementCandidate { used: host.slots - taken, ..host });
            }
        }
        candidates
    }

    /// How many slots of a packed job a TaskManager takes: one per core, or all until it has reported its cores.
    fn packed_slots(&self, job: JobId, worker: &WorkerId) -> usize {
        match self.loads.process(worker).cores {
            _ if !self.is_packed(job) => 0,
            0 => usize::MAX,
            cores => cores as usize,
        }
    }

    fn candidates_where(
        &self,
        job: JobId,
        is_shared: bool,
        is_wanted: impl Fn(&WorkerId) -> bool,
    ) -> Vec<PlacementCandidate> {
        let usage = self.usage(Some(job));
        let wanted = self.members.iter().filter(|(worker, _)| is_wanted(worker));
        wanted
            .map(|(worker, member)| {
                let other_jobs_usage = usage.get(worker).copied().unwrap_or_default();
                let slots = member.capacity(is_shared);
                PlacementCandidate {
                    worker: worker.clone(),
                    slots,
                    // Cap the other jobs' usage, so that this job keeps its reserved slots even during a
                    // swap.
                    used: other_jobs_usage
                        .count(is_shared)
                        .min(slots.saturating_sub(self.reserved_count(job, is_shared, worker))),
                    zone: self.zone(worker).to_owned(),
                    pressure: self.loads.pressure(worker, other_jobs_usage.load),
                    packed_slots: self.packed_slots(job, worker),
                }
            })
            .collect()
    }

    /// How many of a TaskManager's slots, or of its shared pool, a job has reserved.
    fn reserved_count(&self, job: JobId, is_shared: bool, worker: &WorkerId) -> usize {
        let held = self.reserved(job).iter().filter(|other| *other == worker).count();
        if self.uses_shared_pool(job) == is_shared { held } else { 0 }
    }

    /// Reassigns each slot whose TaskManager is gone to a restarted process with the same
    /// `taskmanager.resource-id`. That process may have a local copy of the slot's state.
    ///
    /// The target of a move has none of the job's tasks yet, so its slot is vacant too. A packed job gets it back
    /// from its reservation, because packing would undo the move.
    pub(super) fn with_successors(&self, job: JobId, current: &[Option<WorkerId>]) -> Vec<Option<WorkerId>> {
        let reserved = Some(self.reserved(job)).filter(|reserved| reserved.len() == current.len());
        let successor = |slot: usize| {
            let old = reserved?.get(slot)?;
            if self.members.contains_key(old) {
                return self.is_packed(job).then(|| old.clone());
            }

            let name = resource_id(old)?;
            let mut same_resource_id = self.members.keys().filter(|worker| resource_id(worker) == Some(name));
            let first = same_resource_id.next()?;
            // If several processes share the name, they may be on different hosts, so choose none of them.
            if same_resource_id.next().is_some() { None } else { Some(first.clone()) }
        };
        current.iter().enumerate().map(|(slot, worker)| worker.clone().or_else(|| successor(slot))).collect()
    }
}

fn free_slot_count(candidates: &[PlacementCandidate]) -> usize {
    candidates.iter().map(|candidate| candidate.slots - candidate.used).sum()
}

#[cfg(test)]
mod tests {
    use streamkeeper_cluster_scheduler::placement::blocklist::Incident;
    use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
    use streamkeeper_coordination::drains::DrainRequest;
    use streamkeeper_dataflow::executor::order::Worker;

    use super::*;

    const JOB: JobId = JobId([1; 16]);

    fn cluster(workers: &[&str]) -> SlotManager {
        let mut slots = SlotManager::new(PlacementOptions { max_failures: 1, ..Default::default() });
        for id in workers {
            slots.register(Worker { id: (*id).into(), exchange_address: String::new() }, 2);
        }
        slots
    }

    fn drain(slots: &mut SlotManager, name: &str, force: bool) {
        let request = DrainRequest { force, ..DrainRequest::default() };
        slots.set_drains(Arc::new(Drains { taskmanagers: [(name.to_owned(), request)].into() }));
    }

    /// Places the job's reserved slots again, or `count` new ones.
    fn place(slots: &mut SlotManager, count: usize) -> Option<String> {
        let current: Vec<_> = (0..count).map(|slot| slots.reserved(JOB).get(slot).cloned()).collect();
        let placed = slots.place(JOB, &current)?;
        Some(placed.into_iter().map(|worker| worker.id).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn draining_task_manager_keeps_only_slots_that_fit_nowhere_else() {
        let mut slots = cluster(&["a-1", "b-1"]);
        assert_eq!(place(&mut slots, 4).as_deref(), Some("a-1 b-1 a-1 b-1"));
        drain(&mut slots, "a", false);
        assert_eq!((slots.available_slots(JOB), slots.preferred_slot_count(JOB)), (2, 2));
        assert_eq!(place(&mut slots, 3).as_deref(), Some("a-1 b-1 b-1"));
        assert!(
            slots.place(JobId([2; 16]), &[None]).is_none(),
            "a draining TaskManager should offer no free slot"
        );
        drain(&mut slots, "a-1", true);
        assert_eq!(place(&mut slots, 3), None);
        assert_eq!(place(&mut slots, 2).as_deref(), Some("b-1 b-1"));
    }

    #[test]
    fn drain_request_for_the_default_resource_id_matches_no_task_manager() {
        let mut slots = cluster(&["taskmanager-1"]);
        drain(&mut slots, "taskmanager", true);
        assert_eq!(slots.drain_mode(&"taskmanager-1".into()), None);
    }

    #[test]
    fn packed_job_takes_the_target_of_its_move_unless_that_drains() {
        let mut slots = cluster(&["a-1", "b-1"]);
        slots.mark_unbounded(JOB);
        assert_eq!(place(&mut slots, 2).as_deref(), Some("a-1 a-1"));

        let place_vacant_slot = |slots: &mut SlotManager| {
            slots.place(JOB, &[Some("a-1".into()), None]).map(|placed| placed[1].id.clone())
        };
        assert!(slots.reserve_move(JOB, &["a-1".into(), "b-1".into()], false));
        assert_eq!(place_vacant_slot(&mut slots).as_deref(), Some("b-1"));
        drain(&mut slots, "b", false);
        assert_eq!(place_vacant_slot(&mut slots).as_deref(), Some("a-1"));
    }

    #[test]
    fn a_blocked_task_manager_is_the_last_resort() {
        let mut slots = cluster(&["a", "b"]);
        assert_eq!(place(&mut slots, 2).as_deref(), Some("a b"));
        slots.blocklist.record_failure(JOB, &"a".into(), Incident::Attempt(0), 0);
        assert_eq!(place(&mut slots, 2).as_deref(), Some("b b"));
        slots.blocklist.record_failure(JOB, &"b".into(), Incident::Attempt(1), 0);
        assert_eq!(
            place(&mut slots, 2).as_deref(),
            Some("b b"),
            "a job that fails on every TaskManager should not move"
        );
        assert_eq!(place(&mut slots, 3).as_deref(), Some("b b a"));
    }

    #[test]
    fn slot_is_placed_on_the_restarted_task_manager_with_the_same_resource_id() {
        let mut slots = cluster(&["a-1", "b-2", "c-1"]);
        slots.reserve(JOB, vec!["b-1".into()]);
        assert_eq!(slots.place(JOB, &[None]).expect("room")[0].id, "b-2");
    }
}
