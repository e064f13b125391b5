//! The slot manager: a pure state machine that tracks available TaskManagers and reserved slots.
//!
//! Invariants: a TaskManager is declared lost once, when its connection has broken and it has not reconnected
//! within [`RECONNECT_TIMEOUT_MS`] and its [lease](crate::lease) has expired, or sooner if its process is known to be
//! dead. Its slots stay reserved until then, and slots are overcommitted only while two jobs swap slots. A leader that
//! cannot reach ZooKeeper times out no TaskManager: it may itself be partitioned, and could not place tasks anyway.
//!
//! The job of a materialized table with parallelism 1 takes no slot. Such jobs are placed by the same rules in
//! a second, larger pool: the *shared pool*.
//!
//! - `eligibility`: the TaskManagers that a job may use; `moves`: better slots for running jobs
//! - `health`: broken paths between TaskManagers, and to the checkpoint storage

mod eligibility;
#[cfg(test)]
mod fleet_simulation;
mod health;
mod moves;
mod path_health;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_cluster_scheduler::placement::blocklist::Blocklist;
use streamkeeper_cluster_scheduler::placement::load::Loads;
use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
use streamkeeper_cluster_scheduler::placement::zones::place_by_zone;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Worker;

pub(crate) use self::eligibility::DrainMode;
pub(crate) use self::moves::{MovableJobs, PlannedMove};
use self::path_health::PathHealth;
pub(crate) use self::path_health::describe_unshared;
use crate::lease::LeaseGrantor;

/// How long a disconnected TaskManager may take to reconnect.
pub(crate) const RECONNECT_TIMEOUT_MS: u64 = 3000;

/// The reconnect timeout after the leader regains its ZooKeeper connection. A connection attempt that began
/// during the partition fails after three seconds, and is then retried.
pub(crate) const RECONNECT_TIMEOUT_AFTER_OUTAGE_MS: u64 = 4000;

/// How many materialized tables with parallelism 1 a TaskManager hosts for each of its slots.
const MAX_SHARED_TABLES_PER_SLOT: usize = 128;

/// A registered TaskManager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RegisteredTaskManager {
    /// The TaskManager's id and data exchange address.
    pub(crate) worker: Worker,
    pub(crate) slots: usize,
    /// The reconnect deadline; `None` while connected.
    pub(crate) lost_at: Option<u64>,
}

impl RegisteredTaskManager {
    /// The TaskManager's shared pool capacity if `is_shared`, otherwise its slot count.
    fn capacity(&self, is_shared: bool) -> usize {
        if is_shared { self.slots.saturating_mul(MAX_SHARED_TABLES_PER_SLOT) } else { self.slots }
    }
}

/// Tracks available TaskManagers and reserved slots.
#[derive(Debug, Default)]
pub(crate) struct SlotManager {
    members: BTreeMap<WorkerId, RegisteredTaskManager>,
    /// The TaskManager of each slot, by job.
    reserved: BTreeMap<JobId, Vec<WorkerId>>,
    /// By job, the TaskManagers whose software version cannot run it, each with the reason.
    excluded: BTreeMap<JobId, BTreeMap<WorkerId, String>>,
    /// The jobs of materialized tables.
    table_jobs: BTreeSet<JobId>,
    unbounded_jobs: BTreeSet<JobId>,
    /// Whether the leader has lost its connection to ZooKeeper.
    suspended: bool,
    zones: BTreeMap<WorkerId, String>,
    drains: Arc<Drains>,
    /// The TaskManagers that are shutting down.
    leaving: BTreeSet<WorkerId>,
    pub(crate) options: PlacementOptions,
    pub(crate) blocklist: Blocklist,
    pub(crate) health: PathHealth,
    pub(crate) loads: Loads,
    pub(crate) leases: LeaseGrantor,
}

impl SlotManager {
    pub(crate) fn new(options: PlacementOptions) -> Self {
        let timeout_ms = u64::try_from(options.block_timeout.as_millis()).unwrap_or(u64::MAX);
        Self { blocklist: Blocklist::new(options.max_failures, timeout_ms), options, ..Self::default() }
    }

    /// Removes the state of a lost TaskManager.
    pub(crate) fn remove_worker(&mut self, worker: &WorkerId) {
        self.leaving.remove(worker);
        self.leases.remove(worker);
        self.blocklist.remove_worker(worker);
        self.health.remove_worker(worker);
    }

    /// The TaskManager of each slot of a job; empty before it is placed.
    pub(crate) fn reserved(&self, job: JobId) -> &[WorkerId] {
        self.reserved.get(&job).map_or(&[], Vec::as_slice)
    }

    /// Registers a TaskManager. Returns `true` if it has reconnected.
    pub(crate) fn register(&mut self, worker: Worker, slots: usize) -> bool {
        let id = worker.id.clone();
        self.members.insert(id, RegisteredTaskManager { worker, slots, lost_at: None }).is_some()
    }

    /// Starts a TaskManager's reconnect timeout.
    pub(crate) fn on_disconnected(&mut self, worker: &WorkerId, now: u64) {
        self.leases.on_disconnected(worker);
        if let Some(member) = self.members.get_mut(worker) {
            member.lost_at.get_or_insert(now + RECONNECT_TIMEOUT_MS);
        }
    }

    /// Removes a dead TaskManager, unless it is still connected. Returns whether it was removed.
    pub(crate) fn remove_dead(&mut self, worker: &WorkerId) -> bool {
        let is_disconnected = self.members.get(worker).is_some_and(|member| member.lost_at.is_some());
        is_disconnected && self.members.remove(worker).is_some()
    }

    /// When a disconnected TaskManager is lost. `None` while it is connected, or can still renew its lease.
    fn loss_deadline(&self, member: &RegisteredTaskManager) -> Option<u64> {
        Some(member.lost_at?.max(self.leases.expiry(&member.worker.id)?))
    }

    /// Removes and returns the TaskManagers whose reconnect timeout and lease have expired.
    pub(crate) fn remove_expired(&mut self, now: u64) -> Vec<WorkerId> {
        let is_expired = |member: &RegisteredTaskManager| {
            !self.suspended && self.loss_deadline(member).is_some_and(|at| now >= at)
        };
        let lost: Vec<_> =
            self.members.values().filter(|m| is_expired(m)).map(|m| m.worker.id.clone()).collect();
        for worker in &lost {
            self.members.remove(worker);
        }
        lost
    }

    /// The earliest reconnect deadline.
    pub(crate) fn next_tick(&self) -> Option<u64> {
        if self.suspended {
            return None;
        }
        self.members.values().filter_map(|member| self.loss_deadline(member)).min()
    }

    /// Suspends the reconnect timeouts while ZooKeeper is unreachable.
    pub(crate) fn suspend(&mut self) {
        self.suspended = true;
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended
    }

    /// Restarts the reconnect timeouts once ZooKeeper is reachable again.
    pub(crate) fn resume(&mut self, now: u64) {
        self.suspended = false;
        for member in self.members.values_mut() {
            member.lost_at = member.lost_at.map(|_| now + RECONNECT_TIMEOUT_AFTER_OUTAGE_MS);
        }
    }

    /// Whether a TaskManager is registered and connected.
    pub(crate) fn is_connected(&self, worker: &WorkerId) -> bool {
        self.members.get(worker).is_some_and(|member| member.lost_at.is_none())
    }

    /// Whether ZooKeeper and all TaskManagers are connected, so that no reconnect can add free slots.
    pub(crate) fn is_settled(&self) -> bool {
        !self.suspended && self.members.values().all(|member| member.lost_at.is_none())
    }

    /// Looks up a TaskManager that is registered and not lost.
    pub(crate) fn member(&self, worker: &WorkerId) -> Option<&RegisteredTaskManager> {
        self.members.get(worker)
    }

    /// The number of reserved slots on a TaskManager.
    pub(crate) fn used_slots(&self, worker: &str) -> usize {
        self.reserved_in(false).flat_map(|(_, workers)| workers).filter(|w| *w == worker).count()
    }

    /// Records that a job refreshes a materialized table, or is the shadow job of a backfill.
    pub(crate) fn mark_table(&mut self, job: JobId) {
        self.table_jobs.insert(job);
    }

    /// Records that a job has an unbounded source.
    pub(crate) fn mark_unbounded(&mut self, job: JobId) {
        self.unbounded_jobs.insert(job);
    }

    /// Whether a job stays on few TaskManagers until load balancing spreads it. A bounded job uses all the CPU time
    /// that it can get, so it is spread from its start.
    pub(crate) fn is_packed(&self, job: JobId) -> bool {
        self.options.balances_load && !self.options.spreads_slots && self.unbounded_jobs.contains(&job)
    }

    /// Whether a job with this parallelism is in the shared pool, and takes no slot.
    pub(crate) fn is_shared(&self, job: JobId, slots: usize) -> bool {
        slots == 1 && self.table_jobs.contains(&job)
    }

    /// The shared pool's reservations if `is_shared`, otherwise the slot reservations.
    fn reserved_in(&self, is_shared: bool) -> impl Iterator<Item = (&JobId, &Vec<WorkerId>)> {
        self.reserved.iter().filter(move |(job, workers)| self.is_shared(**job, workers.len()) == is_shared)
    }

    /// Places and reserves a job's slots. Returns `None`, and changes nothing, if too few slots are
    /// available.
    pub(crate) fn place(&mut self, job: JobId, current: &[Option<WorkerId>]) -> Option<Vec<Worker>> {
        let candidates = self.candidates_for(job, current.len());
        let current = self.with_successors(job, current);
        let mut placed = place_by_zone(&current, &candidates)?;
        if self.has_broken_pair(&placed) {
            let place_including_blocked =
                || self.place_connected(&current, &self.candidates(job, self.is_shared(job, current.len())));
            placed = self
                .place_connected(&current, &candidates)
                .or_else(place_including_blocked)
                .unwrap_or(placed);
        }

        let workers = self.workers(&placed);
        self.reserved.insert(job, placed);
        workers
    }

    /// Moves a job's reservation to its preferred TaskManagers. Returns `false`, and changes nothing, if they lack room.
    pub(crate) fn reserve_preferred(&mut self, job: JobId) -> bool {
        let current: Vec<_> = self.reserved(job).iter().cloned().map(Some).collect();
        self.has_preferred_room(job, current.len()) && self.place(job, &current).is_some()
    }

    /// Whether the given number of slots is available to the job.
    pub(crate) fn has_room(&self, job: JobId, slots: usize) -> bool {
        let candidates = self.candidates(job, self.is_shared(job, slots));
        candidates.iter().map(|candidate| candidate.slots - candidate.used).sum::<usize>() >= slots
    }

    /// The number of slots available to a job, including those that it has reserved.
    pub(crate) fn available_slots(&self, job: JobId) -> usize {
        self.candidates(job, false).iter().map(|candidate| candidate.slots - candidate.used).sum()
    }

    /// The number of slots that a job could use if no other job were running.
    pub(crate) fn capacity(&self, job: JobId) -> usize {
        self.candidates(job, false).iter().map(|candidate| candidate.slots).sum()
    }

    /// The number of TaskManagers over which a rescale spreads a job's slots.
    pub(crate) fn spread_host_count(&self, job: JobId) -> usize {
        if self.is_packed(job) {
            return 1;
        }
        self.candidates(job, false).iter().filter(|candidate| candidate.used < candidate.slots).count()
    }

    /// Looks up TaskManagers by id. Returns `None` if any of them is lost.
    pub(crate) fn workers(&self, ids: &[WorkerId]) -> Option<Vec<Worker>> {
        ids.iter().map(|id| self.members.get(id).map(|member| member.worker.clone())).collect()
    }

    /// Reserves the slots of a job's existing assignment.
    pub(crate) fn reserve(&mut self, job: JobId, slots: Vec<WorkerId>) {
        self.reserved.insert(job, slots);
    }

    /// Releases the slots and placement state of an ended job.
    pub(crate) fn release(&mut self, job: JobId) {
        self.reserved.remove(&job);
        self.table_jobs.remove(&job);
        self.unbounded_jobs.remove(&job);
        self.blocklist.remove_job(job);
        self.loads.remove_job(job);
        self.health.remove_job(job);
        self.clear_exclusions(job);
    }

    /// Excludes a TaskManager from a job's future placements. Returns `false` if it was excluded already.
    pub(crate) fn exclude(&mut self, job: JobId, worker: WorkerId, reason: String) -> bool {
        let excluded = self.excluded.entry(job).or_default();
        excluded.retain(|id, _| self.members.contains_key(id));
        excluded.insert(worker, reason).is_none()
    }

    /// Whether a TaskManager is known to be unable to run a job.
    pub(crate) fn is_excluded(&self, job: JobId, worker: &WorkerId) -> bool {
        self.excluded.get(&job).is_some_and(|excluded| excluded.contains_key(worker))
            || self.health.lacks_storage_of(job, worker)
    }

    /// Why one of the registered TaskManagers cannot run a job.
    pub(crate) fn exclusion_reason(&self, job: JobId) -> Option<&String> {
        let mut excluded = self.excluded.get(&job)?.iter();
        excluded.find(|(worker, _)| self.members.contains_key(*worker)).map(|(_, reason)| reason)
    }

    /// Makes all TaskManagers eligible for a job again, as when the job has a new version.
    pub(crate) fn clear_exclusions(&mut self, job: JobId) {
        self.excluded.remove(&job);
    }

    /// The jobs that have slots on a TaskManager.
    pub(crate) fn jobs_on(&self, worker: &WorkerId) -> BTreeSet<JobId> {
        self.reserved.iter().filter(|(_, workers)| workers.contains(worker)).map(|(job, _)| *job).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(id: &str) -> Worker {
        Worker { id: id.into(), exchange_address: String::new() }
    }

    fn job(n: u8) -> JobId {
        JobId([n; 16])
    }

    fn ids(placed: Option<Vec<Worker>>) -> Option<Vec<String>> {
        placed.map(|workers| workers.into_iter().map(|worker| worker.id).collect())
    }

    #[test]
    fn task_manager_that_reconnects_in_time_is_not_lost() {
        let mut slots = SlotManager::default();
        assert!(!slots.register(worker("a"), 2));
        slots.on_disconnected(&"a".into(), 100);
        assert_eq!((slots.next_tick(), slots.remove_expired(3099)), (Some(3100), vec![]));
        assert!(slots.register(worker("a"), 2), "the registration should count as a reconnect");
        assert_eq!((slots.next_tick(), slots.remove_expired(10_000)), (None, vec![]));
        slots.on_disconnected(&"a".into(), 700);
        slots.on_disconnected(&"a".into(), 900);
        assert_eq!(
            (slots.remove_expired(3700), slots.remove_expired(3800)),
            (vec!["a".into()], vec![]),
            "once"
        );
    }

    #[test]
    fn leader_without_zookeeper_declares_only_dead_task_managers_lost() {
        let mut slots = SlotManager::default();
        for id in ["a", "b", "c"] {
            slots.register(worker(id), 1);
            slots.on_disconnected(&id.into(), 100);
        }
        slots.suspend();
        assert_eq!((slots.next_tick(), slots.remove_expired(10_000)), (None, vec![]));
        assert!(
            slots.remove_dead(&"c".into()),
            "a dead TaskManager should be removed even without ZooKeeper"
        );
        slots.resume(20_000);
        assert!(slots.register(worker("a"), 1), "the registration should count as a reconnect");
        assert_eq!((slots.next_tick(), slots.remove_expired(23_999)), (Some(24_000), vec![]));
        assert_eq!(slots.remove_expired(24_000), vec!["b".to_owned()]);
    }

    #[test]
    fn task_manager_reported_dead_is_lost_at_once_unless_it_is_still_connected() {
        let mut slots = SlotManager::default();
        slots.register(worker("a"), 2);
        assert!(!slots.remove_dead(&"a".into()));
        slots.on_disconnected(&"a".into(), 100);
        assert!(slots.remove_dead(&"a".into()) && !slots.remove_dead(&"a".into()));
    }

    #[test]
    fn a_table_takes_slots_only_above_parallelism_one() {
        let mut slots = SlotManager::default();
        slots.register(worker("a"), 1);
        (1..=129).for_each(|n| slots.mark_table(job(n)));
        assert!((1..=128).all(|n| slots.place(job(n), &[None]).is_some()));
        assert_eq!(
            (slots.used_slots("a"), ids(slots.place(job(129), &[None]))),
            (0, None),
            "the pool is bounded"
        );
        assert!(slots.place(job(200), &[None]).is_some(), "the slot is still free");
        assert!(slots.has_room(job(1), 1) && !slots.has_room(job(1), 2));
        slots.register(worker("b"), 2);
        assert_eq!(ids(slots.place(job(1), &[None, None])), Some(vec!["b".into(), "b".into()]));
        assert_eq!((slots.used_slots("b"), slots.place(job(129), &[None]).is_some()), (2, true));
    }

    #[test]
    fn jobs_share_task_managers_and_wait_when_slots_are_insufficient() {
        let mut slots = SlotManager::default();
        slots.register(worker("a"), 2);
        slots.register(worker("b"), 1);
        let placed = ids(slots.place(job(1), &[None, None]));
        assert_eq!(placed, Some(vec!["a".into(), "b".into()]));
        assert_eq!((slots.used_slots("a"), slots.used_slots("b")), (1, 1));
        assert_eq!(ids(slots.place(job(2), &[None, None])), None);
        assert_eq!(ids(slots.place(job(2), &[None])), Some(vec!["a".into()]));
        slots.on_disconnected(&"a".into(), 0);
        assert_eq!(
            ids(slots.place(job(1), &[None, Some("b".into())])),
            None,
            "a disconnected TaskManager should get no slots"
        );
        assert_eq!(slots.jobs_on(&"a".into()), BTreeSet::from([job(1), job(2)]));
        slots.release(job(1));
        assert_eq!(ids(slots.place(job(3), &[None])), Some(vec!["b".into()]));
    }
}
