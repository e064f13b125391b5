//! Maintenance in the simulation: drains, shutdowns, hosts on which all tasks fail, and changes of load.
//!
//! Mixed with faults, these events must preserve the simulation's invariants. Without faults, the tests here
//! also check that planned maintenance restarts nothing and repeats no row.

use streamkeeper_coordination::drains::DrainRequest;

use super::STEPS;
use super::job::TOTAL_NUMBERS;
use super::world::Simulation;

impl Simulation {
    /// Begins planned maintenance on a TaskManager, or makes its tasks fail.
    pub(super) fn maintain(&mut self, tm_index: usize) {
        if self.random.below(6) == 0 {
            self.trace(|| format!("{} loses a mount", self.tms[tm_index].me.id));
            self.tms[tm_index].is_broken = true;
        } else {
            self.start_planned_maintenance(tm_index);
        }
    }

    fn start_planned_maintenance(&mut self, tm_index: usize) {
        let id = self.tms[tm_index].me.id.clone();
        match self.random.below(5) {
            0 => {
                let force = self.random.below(2) == 0;
                self.trace(|| format!("{id} is drained; forced: {force}"));
                let request = DrainRequest { force, ..DrainRequest::default() };
                self.zookeeper.lock().drains.taskmanagers.insert(id, request);
            }
            1 => {
                self.trace(|| "all are undrained".into());
                self.zookeeper.lock().drains.taskmanagers.clear();
            }
            2 | 3 => {
                self.trace(|| format!("{id} receives SIGTERM"));
                self.tms[tm_index].leave();
                self.collect_outgoing();
            }
            _ => {
                self.busy_subtasks = (0..2).map(|_| self.random.below(self.job.parallelism)).collect();
                self.trace(|| format!("subtasks {:?} are busy", self.busy_subtasks));
            }
        }
    }

    /// Lets a TaskManager report its load. If the leader has released it, replaces it with a new process.
    pub(super) fn heartbeat(&mut self, tm_index: usize) {
        if self.tms[tm_index].is_released {
            let new = self.new_task_manager();
            let old = std::mem::replace(&mut self.tms[tm_index], new);
            self.trace(|| format!("{} has exited, {} comes", old.me.id, self.tms[tm_index].me.id));
            self.dead_task_managers.push(old.me.id);
        } else {
            self.report_load(tm_index);
        }
    }

    /// Leaves at most one TaskManager drained or broken, so that the job fits on the others. For an elastic
    /// job it leaves none, because that job must end up using all TaskManagers.
    pub(super) fn end_maintenance(&mut self) {
        let drains = &mut self.zookeeper.lock().drains.taskmanagers;
        let unusable = self.tms.iter().position(|tm| tm.is_broken || drains.contains_key(&tm.me.id));
        let unusable = if self.job.scheduler.is_none() { unusable } else { None };
        for (_, tm) in self.tms.iter_mut().enumerate().filter(|(tm_index, _)| Some(*tm_index) != unusable) {
            tm.is_broken = false;
            drains.remove(&tm.me.id);
        }
    }

    /// Whether all shutdowns are over, and the job has no slot on a drained TaskManager.
    pub(super) fn is_evacuated(&self) -> bool {
        let zookeeper = self.zookeeper.lock();
        let slots = zookeeper.assignment_details().map(|details| details.slots).unwrap_or_default();
        self.tms.iter().all(|tm| !tm.is_leaving)
            && slots.iter().all(|worker| !zookeeper.drains.taskmanagers.contains_key(worker))
    }

    /// Runs without faults until the job's slots satisfy a condition.
    fn run_until(&mut self, what: &str, is_done: impl Fn(&[String]) -> bool) {
        for _ in 0..STEPS {
            (0..10).for_each(|_| self.step(false));
            if self.zookeeper.lock().assignment_details().is_some_and(|details| is_done(&details.slots)) {
                return;
            }
        }
        panic!("never: {what}");
    }

    pub(super) fn restart_count(&self) -> u32 {
        self.zookeeper.lock().job().status.as_ref().map_or(0, |status| status.value.restarts)
    }
}

/// Runs `test` on a fresh simulation for every `stride`th seed. Even seeds have a job of fixed parallelism.
pub(super) fn for_each_seed(quick_seed_count: u64, stride: usize, test: fn(Simulation)) {
    if let Some(seed) = streamkeeper_test_rounds::single_seed() {
        return test(Simulation::new(seed, true));
    }
    for seed in streamkeeper_test_rounds::seeds(quick_seed_count, 200).step_by(stride) {
        let outcome = std::panic::catch_unwind(|| test(Simulation::new(seed, false)));
        assert!(outcome.is_ok(), "seed {seed} fails; `STREAMKEEPER_SEED={seed}` runs it alone");
    }
}

#[test]
fn planned_maintenance_causes_no_restarts_or_duplicate_rows() {
    for_each_seed(24, 1, |mut world| {
        for _ in 0..STEPS {
            world.step(false);
            if world.random.below(4 * world.steps_per_fault) == 0 {
                let tm_index = world.random.below(world.tms.len());
                world.start_planned_maintenance(tm_index);
            }
        }
        world.settle();
        assert_eq!((world.restart_count(), world.job.ledger.lock().emitted_count), (0, TOTAL_NUMBERS));
    });
}

#[test]
fn load_balancing_separates_busy_subtasks_and_converges() {
    for_each_seed(6, 2, |mut world| {
        // Checkpoints must be fast enough for a move's benefit to exceed its cost.
        (world.job.parallelism, world.max_clock_step_ms) = (4, 50);
        world.jms = (0..2).map(|_| world.new_job_manager()).collect();
        world.tms = (0..2).map(|_| world.new_task_manager()).collect();
        world.busy_subtasks = vec![0, 2];
        world.run_until("the busy subtasks are apart", |slots| slots[0] != slots[2]);
        let attempts = world.coverage_counts()[2];
        (0..STEPS).for_each(|_| world.step(false));
        assert_eq!((attempts, world.coverage_counts()[2], world.restart_count()), (2, 2, 0));
    });
}

#[test]
fn job_moves_off_a_task_manager_that_keeps_failing_its_tasks() {
    for_each_seed(10, 2, |mut world| {
        world.tms.iter_mut().for_each(|tm| tm.is_broken = true);
        world.run_until("the job is placed", |_| true);
        let first = world.zookeeper.lock().assignment_details().expect("placed").slots[0].clone();
        world.tms.iter_mut().for_each(|tm| tm.is_broken = tm.me.id == first);
        world.settle();
        assert!((3..=4).contains(&world.restart_count()), "{} restarts", world.restart_count());
    });
}

#[test]
fn reactive_job_scales_down_to_avoid_a_failing_task_manager() {
    for seed in [3, 7, 11] {
        let mut world = Simulation::new(seed, false);
        world.run_until("the job uses all slots", |slots| slots.len() == 6);
        world.tms[0].is_broken = true;
        let broken = world.tms[0].me.id.clone();
        // A broken TaskManager fails only newly deployed tasks, so force a redeployment.
        world.tms[1].leave();
        world.collect_outgoing();
        world.run_until("the job has shrunk", |slots| slots.len() == 4 && !slots.contains(&broken));
    }
}
