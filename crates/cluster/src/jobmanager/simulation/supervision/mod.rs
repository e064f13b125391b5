//! The supervisors of backfills, replication slots and tables in the simulation, with the clients that they serve.
//!
//! Their pure cores are real, and so is the dispatcher that executes their requests. Their shells are modelled in
//! `backfills`, `slots` and `tables`, with the same reads and writes in the same order. Each check of a supervisor,
//! and each request in `clients`, is a task that yields before every read or write (`session`). It can stall there,
//! lose a response, die with its JobManager, or continue after that JobManager was deposed.
//!
//! Planning is modelled by `versions`. No state is grafted, restored or compared: a shadow job has caught up at its
//! second checkpoint, and its version determines the gate's verdict. `oracle` holds the invariants.

mod backfills;
mod clients;
mod oracle;
mod session;
mod slots;
mod tables;
pub(super) mod versions;

use std::pin::Pin;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Poll, Waker};

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::simulate;
use streamkeeper_dataflow::base::time::Clock;

use self::clients::Request;
use self::session::{Environment, Session};
use super::maintenance::for_each_seed;
use super::world::Simulation;
use crate::jobmanager::leader::event::Event;

/// The number of steps with faults and requests.
const FAULTY_STEPS: usize = 24_000;

/// Maximum number of steps until the supervisors must have finished their work.
const MAX_SETTLE_STEPS: usize = 200_000;

/// Maximum number of steps for which a task stalls.
const MAX_STALL_STEPS: usize = 4_000;

/// The mean number of steps between two checks of a supervisor.
const STEPS_PER_CHECK: usize = 40;

/// The mean number of steps between two requests, apart from those that follow a change of a backfill.
const STEPS_PER_REQUEST: usize = 3_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    Backfills,
    Slots,
    Tables,
    Orphans,
    Request(Request),
}

/// A thread of a JobManager.
struct Task {
    work: Work,
    job_manager: String,
    future: Pin<Box<dyn Future<Output = Result<()>>>>,
    /// The task's events for the main thread.
    events: Receiver<Event>,
    stalled_until: usize,
}

struct Supervision {
    world: Simulation,
    environment: Rc<Environment>,
    tasks: Vec<Task>,
    /// The requests that clients choose from.
    requests: &'static [Request],
    /// The epoch in which the table supervisor has last retired the replaced jobs.
    swept_epoch: u64,
}

impl Supervision {
    fn new(mut world: Simulation, requests: &'static [Request]) -> Self {
        // A backfill takes several checkpoints, so faults must be rare enough for some to complete.
        world.steps_per_fault *= 12;
        world.max_clock_step_ms = 50;
        // Grace periods compare the wall clocks of different JobManagers.
        world.max_clock_skew_ms = 1;
        world.job.scheduler = None;
        world.job.parallelism = 2;
        world.job.may_end = true;
        world.jms = (0..2).map(|_| world.new_job_manager()).collect();

        let environment = Rc::new(Environment::new(&mut world));
        Self { world, environment, tasks: Vec::new(), requests, swept_epoch: 0 }
    }

    fn run(mut self, first_request: Request) {
        while self.world.jms.iter().all(|jm| jm.store.is_none()) {
            self.step(false);
        }
        self.start(Work::Request(first_request));
        (0..FAULTY_STEPS).for_each(|_| self.step(true));

        self.environment.has_faults.set(false);
        self.world.end_faults();
        self.world.tms.iter_mut().for_each(|tm| tm.is_broken = false);
        self.world.zookeeper.lock().drains.taskmanagers.clear();

        let mut unfinished = None;
        for _ in 0..MAX_SETTLE_STEPS / 200 {
            (0..200).for_each(|_| self.step(false));
            if self.tasks.iter().any(|task| task.stalled_until > 0 || matches!(task.work, Work::Request(_))) {
                continue;
            }

            unfinished = self.environment.oracle.borrow().unfinished_work(&self.world.zookeeper.lock());
            if unfinished.is_none() {
                return;
            }
            // No request is in flight, so the grace periods that protect requests can expire sooner.
            self.environment.clock_offset_ms.update(|offset_ms| offset_ms + 20_000);
            self.start(Work::Request(Request::Decide));
        }
        let states = Vec::from_iter(self.world.jms.iter_mut().map(|jm| jm.thread.simulated().describe()));
        self.world.trace(|| states.join("\n"));
        panic!("the supervisors do not finish: {unfinished:?}");
    }

    fn step(&mut self, injects_faults: bool) {
        self.world.step(injects_faults);
        self.check_invariants();

        if self.world.random.below(STEPS_PER_CHECK / 4) == 0 {
            let work =
                [Work::Backfills, Work::Slots, Work::Tables, Work::Orphans][self.world.random.below(4)];
            self.start(work);
        }

        let backfill_writes = self.environment.backfill_writes.get();
        self.step_task(injects_faults);
        let has_changed = self.check_invariants();
        let has_new_phase = self.environment.backfill_writes.get() != backfill_writes;
        if !injects_faults {
            return;
        }

        // Races cluster around the supervisors' writes.
        let is_disturbed = has_changed && self.world.random.below(if has_new_phase { 5 } else { 10 }) == 0;
        if is_disturbed || self.world.random.below(STEPS_PER_REQUEST) == 0 {
            self.disturb();
        }
    }

    /// Returns whether ZooKeeper has changed since the last call.
    fn check_invariants(&self) -> bool {
        self.environment.oracle.borrow_mut().observe(&self.world.zookeeper.lock())
    }

    fn disturb(&mut self) {
        match self.world.random.below(10) {
            0 => {
                self.world.trace(|| "the leader is deposed, and its threads stall".into());
                for task in &mut self.tasks {
                    task.stalled_until = self.world.steps.get() + self.world.random.below(MAX_STALL_STEPS);
                }
                self.world.elect(true);
            }
            1 => {
                let leader = self.world.jms.iter().position(|jm| jm.store.is_some()).unwrap_or(0);
                self.world.trace(|| format!("{} is dead", self.world.jms[leader].id));
                self.world.jms[leader] = self.world.new_job_manager();
            }
            2 => {
                let tm_index = self.world.random.below(self.world.tms.len());
                let position = self.world.random.below(8);
                self.world.tms[tm_index].fail_job(position);
                self.world.collect_outgoing();
            }
            _ => {
                let request = self.requests[self.world.random.below(self.requests.len())];
                self.start(Work::Request(request));
            }
        }
    }

    /// Starts a task on a JobManager that believes itself the leader. A supervisor runs one check at a time.
    fn start(&mut self, work: Work) {
        let Some(jm) = self.world.jms.iter().find(|jm| jm.store.is_some()) else { return };
        let is_running = self.tasks.iter().any(|task| task.work == work && task.job_manager == jm.id);
        if is_running && !matches!(work, Work::Request(_)) {
            return;
        }

        let (sender, events) = channel();
        let session = Session::new(self.environment.clone(), format!("{} {work:?}", jm.id), sender);
        let epoch = jm.store.as_ref().map_or(0, |store| store.epoch);
        let is_new_epoch = work == Work::Tables && std::mem::replace(&mut self.swept_epoch, epoch) != epoch;
        let future = Box::pin(async move {
            match work {
                Work::Backfills => session.supervise_backfills().await,
                Work::Slots => session.release_slots().await,
                Work::Tables => session.maintain_tables(is_new_epoch).await,
                Work::Orphans => session.cancel_unreferenced().await,
                Work::Request(request) => session.serve(request).await,
            }
        });
        self.tasks.push(Task { work, job_manager: jm.id.clone(), future, events, stalled_until: 0 });
    }

    /// Lets one task run until its next read or write.
    fn step_task(&mut self, injects_faults: bool) {
        let world = &mut self.world;
        self.tasks.retain(|task| world.jms.iter().any(|jm| jm.id == task.job_manager));
        if self.tasks.is_empty() {
            return;
        }

        let index = world.random.below(self.tasks.len());
        let task = &mut self.tasks[index];
        let Some(jm) = world.jms.iter_mut().find(|jm| jm.id == task.job_manager) else { return };
        if !jm.reachable || task.stalled_until > world.steps.get() {
            return;
        }

        simulate(Some(jm.runtime.now_ms()));
        let polled = task.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        for event in task.events.try_iter() {
            jm.thread.simulated().handle_event_or_tick(Some(event));
        }

        // A request is planned between its reads and writes, which can take seconds.
        let mean_steps = if matches!(task.work, Work::Request(_)) { 25 } else { 1_000 };
        let stalls = injects_faults && world.random.below(mean_steps) == 0;
        task.stalled_until = if stalls { world.steps.get() + world.random.below(MAX_STALL_STEPS) } else { 0 };
        if let Poll::Ready(result) = polled {
            let task = self.tasks.remove(index);
            if let Err(error) = result {
                world.trace(|| format!("{} {:?} fails: {error}", task.job_manager, task.work));
            }
        }
    }
}

#[test]
fn backfills_end_with_one_version_and_only_its_slots_despite_faults() {
    for_each_seed(3, 1, |world| {
        let supervision = Supervision::new(world, clients::JOB_REQUESTS);
        supervision.environment.submit_first_job();
        supervision.run(Request::Backfill);
    });
}

#[test]
fn table_keeps_one_job_and_only_its_slot_despite_faults() {
    for_each_seed(3, 1, |world| Supervision::new(world, clients::TABLE_REQUESTS).run(Request::RefreshTable));
}
