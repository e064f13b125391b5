//! A simulated JobManager. It has no threads: the simulation steps its job masters, and runs its queue of
//! blocking work.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
use streamkeeper_coordination::election::ElectionEvent;
use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::master::stepped::SteppedMaster;
use streamkeeper_dataflow::job::{JobHandle, MasterSetup};
use streamkeeper_test_rounds::Random;

use super::job::SimulatedJob;
use super::storages::Storages;
use super::zookeeper::{DeposedWrite, SimulatedStore, ZooKeeper};
use crate::chain_owner::ChainOwner;
use crate::jobmanager::leader::event::Event;
use crate::jobmanager::leader::io_executor::{BlockingWork, IoExecutor};
use crate::jobmanager::leader::main_thread::{MainThread, MainThreadOptions};
use crate::jobmanager::leader::services::Services;
use crate::jobmanager::leader::watches::JobManagerWatches;
use crate::planner::JobCheckpointLocation;
use crate::process_planner::ProcessPlanner;
use crate::rpc::Heartbeat;

/// The clock, storage and queues that replace a JobManager's threads.
pub(super) struct SimulatedRuntime {
    now: Arc<AtomicI64>,
    clock_skew_ms: i64,
    storages: Storages,
    trusts_pointer: bool,
    may_end: bool,
    pub(super) masters: Mutex<Vec<SteppedMaster>>,
    work: Mutex<VecDeque<Receiver<BlockingWork>>>,
}

impl SimulatedRuntime {
    /// Lets a master end its job, if that was cancelled or has failed. Returns whether it did.
    fn end_stopped_job(&self, master: &mut SteppedMaster) -> bool {
        if !master.is_ending() || master.cannot_restore() {
            return false;
        }
        assert!(self.may_end, "the job has ended: {:?}", master.failure());
        write_pending_checkpoint(master);
        master.end();
        true
    }
}

impl Clock for SimulatedRuntime {
    fn now_ms(&self) -> Timestamp {
        self.now.load(Ordering::Relaxed) + self.clock_skew_ms
    }
}

#[derive(Clone)]
struct SimulatedServices(Arc<SimulatedRuntime>);

impl Services for SimulatedServices {
    fn io_executor(&self) -> IoExecutor {
        let (executor, work) = IoExecutor::simulated();
        self.0.work.lock().push_back(work);
        executor
    }

    fn storage(&self, location: &JobCheckpointLocation) -> Result<Arc<CheckpointStorage>, Error> {
        Ok(self.0.storages.of(&location.chain_id))
    }

    fn has_checkpoint(&self, location: &JobCheckpointLocation, checkpoint: CheckpointId) -> bool {
        self.0.storages.of(&location.chain_id).manifest(checkpoint).is_ok()
    }

    fn may_exist(&self, _: &JobCheckpointLocation) -> bool {
        !self.0.trusts_pointer
    }

    fn owner(&self, location: &JobCheckpointLocation) -> Option<ChainOwner> {
        Some(ChainOwner::new(&location.chain_id, 0, String::new()))
    }

    fn claim_new(&self, _: &JobCheckpointLocation, _: &ChainOwner) -> std::io::Result<bool> {
        Ok(true)
    }

    fn claim_existing(
        &self,
        _: &JobCheckpointLocation,
        _: &ChainOwner,
    ) -> std::io::Result<Option<ChainOwner>> {
        Ok(None)
    }

    fn start_master(&self, setup: MasterSetup) -> Result<JobHandle, Error> {
        let (handle, master) = SteppedMaster::start(setup, self.0.clone())?;
        self.0.masters.lock().push(master);
        Ok(handle)
    }
}

/// A simulated JobManager: the real main thread, without sockets or a ZooKeeper session.
pub(super) struct JobManager {
    pub(super) id: String,
    pub(super) thread: MainThread,
    pub(super) events: Sender<Event>,
    inbox: Receiver<Event>,
    pub(super) runtime: Arc<SimulatedRuntime>,
    /// Whether its ZooKeeper session is alive.
    pub(super) has_session: bool,
    /// Whether the JobManager can reach ZooKeeper. `suspended` is what the JobManager itself believes.
    pub(super) reachable: bool,
    suspended: bool,
    pub(super) store: Option<Arc<SimulatedStore>>,
}

impl JobManager {
    pub(super) fn new(
        id: String,
        now: Arc<AtomicI64>,
        skew: i64,
        storages: Storages,
        job: &SimulatedJob,
    ) -> Self {
        let runtime = Arc::new(SimulatedRuntime {
            now,
            clock_skew_ms: skew,
            storages,
            may_end: job.may_end,
            trusts_pointer: job.trusts_pointer,
            masters: Mutex::default(),
            work: Mutex::default(),
        });

        let options = MainThreadOptions {
            journal: streamkeeper_cluster_common::journal::Journal::in_memory("simulated"),
            rpc_address: id.clone(),
            id: id.clone(),
            cluster: "/c".into(),
            heartbeat: Heartbeat::default(),
            tls: Default::default(),
            checkpoint_directory: "/checkpoints".into(),
            directories: None,
            stabilization: Duration::from_millis(300),
            placement: PlacementOptions { block_timeout: Duration::from_secs(30), ..Default::default() },
            services: Arc::new(SimulatedServices(runtime.clone())),
        };

        let (events, inbox) = channel();
        let (watches, _) = JobManagerWatches::simulated();
        let thread = MainThread::new(
            options,
            ProcessPlanner::new(Arc::new(job.clone())),
            events.clone(),
            Arc::default(),
            watches,
        );

        let has_session = true;
        let reachable = true;
        let suspended = false;
        let store = None;
        Self { id, thread, events, inbox, runtime, has_session, reachable, suspended, store }
    }

    /// Lets the main thread handle its next event or a timer tick.
    pub(super) fn step(&mut self) {
        let event = self.inbox.try_recv().ok();
        let due = self
            .thread
            .simulated()
            .next_tick()
            .is_some_and(|due| due <= streamkeeper_cluster_common::time::monotonic_ms());
        if event.is_some() || due {
            self.thread.simulated().handle_event_or_tick(event);
        }
    }

    /// Lets one job master handle an event or a timer tick, or write a checkpoint. Does nothing while
    /// ZooKeeper is unreachable, because a master may have to write to it.
    pub(super) fn step_masters(&mut self, random: &mut Random) {
        let mut masters = self.runtime.masters.lock();
        if !self.reachable || masters.is_empty() {
            return;
        }
        let master_index = random.below(masters.len());
        let action = random.below(4);
        let master = &mut masters[master_index];
        if action == 0 && master.has_chore() {
            write_pending_checkpoint(master);
        } else if !master.step() && master.next_tick().is_some_and(|due| due <= self.runtime.now_ms()) {
            master.tick();
        }
        if self.runtime.end_stopped_job(master) {
            masters.remove(master_index);
        }
        masters.retain(|master| !master.is_abandoned() || master.has_chore());
    }

    /// Runs the leader's next blocking work item, once the masters that it waits for have made their final
    /// writes.
    pub(super) fn do_work(&mut self) {
        if !self.reachable {
            return;
        }
        let next = self.runtime.work.lock().iter().find_map(|work| work.try_recv().ok());
        let Some(work) = next else { return };
        let mut masters = std::mem::take(&mut *self.runtime.masters.lock());
        for master in &mut masters {
            while master.step() {}
            if master.is_abandoned() && master.has_chore() {
                write_pending_checkpoint(master);
            }
        }
        masters.retain_mut(|master| !master.is_abandoned() && !self.runtime.end_stopped_job(master));
        self.runtime.masters.lock().extend(masters);
        work();
    }

    /// Updates the JobManager's view of ZooKeeper and of its leadership.
    pub(super) fn refresh_view(&mut self, zookeeper: &Arc<Mutex<ZooKeeper>>, job: &SimulatedJob) {
        if !self.reachable {
            if self.store.is_some() && !std::mem::replace(&mut self.suspended, true) {
                self.thread.simulated().handle_event_or_tick(Some(Event::Election(ElectionEvent::Suspended)));
            }
            return;
        }

        let (leader, version, members, jobs, drains) = {
            let state = zookeeper.lock();
            (state.leader.clone(), state.version, state.task_managers(), state.jobs(), state.drains.clone())
        };

        if let Some(store) = &self.store
            && (store.version != version || !self.has_session)
        {
            store.revoked.store(true, Ordering::Relaxed);
            self.store = None;
            self.thread.simulated().handle_event_or_tick(Some(Event::Election(ElectionEvent::Revoked)));
        } else if self.store.is_some() && self.suspended {
            self.thread.simulated().handle_event_or_tick(Some(Event::Election(ElectionEvent::Resumed)));
        }
        self.suspended = false;

        let drains = Event::Drains(Arc::new(drains));
        for event in [drains, Event::TaskManagers(members), Event::Jobs(jobs), Event::Leader(leader.clone())]
        {
            self.thread.simulated().handle_event_or_tick(Some(event));
        }

        let is_newly_elected = self.store.is_none() && self.has_session && leader.leader == self.id;
        self.has_session = true;
        if is_newly_elected {
            let store = Arc::new(SimulatedStore {
                zookeeper: zookeeper.clone(),
                storages: self.runtime.storages.clone(),
                job: job.clone(),
                epoch: leader.epoch,
                version,
                revoked: false.into(),
            });
            self.store = Some(store.clone());
            self.thread.simulated().grant(store);
        }
    }
}

/// Lets a master perform its pending checkpoint write. A deposed leader's write is abandoned.
fn write_pending_checkpoint(master: &SteppedMaster) {
    if let Err(reason) = catch_unwind(AssertUnwindSafe(|| master.do_chore()))
        && !reason.is::<DeposedWrite>()
    {
        resume_unwind(reason);
    }
}
