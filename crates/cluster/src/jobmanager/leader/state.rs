//! The state of a JobManager while it leads: the dispatcher, and the job masters, connections and threads
//! that execute its effects.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_coordination::{Cluster, Result as CoordinationResult};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_dataflow::job::cleaner::BackgroundCleaner;
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_diagnostics::warn;
use streamkeeper_net::backoff::Backoff;
use streamkeeper_net::endpoints::is_reachable;
use streamkeeper_zookeeper::{SpawnedTask, spawn};

use super::dispatcher::{Dispatcher, Effect, Event};
use super::io_executor::IoExecutor;
use super::job::messages::{MasterCommand, MasterId, TriggerPurpose};
use super::job::phase::Termination;
use super::job::start::StartedJob;
use super::job_master::{LeaderContext, end, recover, start};
use super::masters::{Masters, StartedMaster};
use super::slot_manager::RECONNECT_TIMEOUT_MS;
use crate::lease::GrantorEvent;
use crate::rpc::connection::{self, Connection};
use crate::rpc::message::{Command, FromTaskManager};
use crate::rpc::server::refuses_connections;
use crate::storage_probe::{ProbeResults, StorageProbe};

/// The leader of one epoch.
pub(crate) struct Leader {
    context: LeaderContext,
    dispatcher: Dispatcher,
    masters: Masters,
    /// The cleaner of each job. That of an ended job exists while it has work.
    cleaners: BTreeMap<JobId, Weak<BackgroundCleaner>>,
    io: IoExecutor,
    /// The latest read of the lease stamp, which is aborted when this is dropped.
    lease_stamp_read: Option<SpawnedTask>,
}

impl Leader {
    pub(crate) fn new(context: LeaderContext, members: Arc<TaskManagers>, stabilization: Duration) -> Self {
        let stabilization_ms = u64::try_from(stabilization.as_millis()).unwrap_or(u64::MAX / 2);
        context.directories.clear();
        let dispatcher = Dispatcher::new(context.slots.clone(), members, stabilization_ms);
        Self {
            dispatcher: dispatcher
                .with_health_checks(context.store.epoch(), context.checkpoint_directory.clone()),
            masters: Masters::default(),
            cleaners: BTreeMap::new(),
            io: IoExecutor::default(),
            lease_stamp_read: None,
            context,
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.context.store.epoch()
    }

    pub(crate) fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    /// A job's master, if it runs.
    pub(crate) fn master(&self, job: JobId) -> Option<&JobHandle> {
        self.masters.get(job)
    }

    /// When the dispatcher's next timer is due, in monotonic milliseconds.
    pub(crate) fn next_tick(&self) -> Option<u64> {
        self.dispatcher.next_tick()
    }

    /// Steps down, leaving all tasks running for the next leader.
    pub(crate) fn abandon(self) {
        self.masters.abandon();
        self.context.connections.close();
        self.context.directories.clear();
    }

    /// Passes an event to the dispatcher, and executes the resulting effects.
    pub(crate) fn step(&mut self, event: Event) {
        for effect in self.dispatcher.step(event, ClockReading::read()) {
            self.execute(effect);
        }
    }

    /// Adds the connection of a TaskManager that has yet to register.
    pub(crate) fn add_connection(&self, worker: WorkerId, number: u64, connection: Connection) {
        self.context.connections.insert(worker, number, connection);
    }

    /// Adds the connection of a standby.
    pub(crate) fn add_standby(&self, connection: Connection) {
        self.context.connections.insert_standby(connection);
    }

    /// Translates an event on connection `number` into a dispatcher event.
    pub(crate) fn on_rpc(
        &mut self,
        worker: WorkerId,
        number: u64,
        event: connection::Event<FromTaskManager>,
    ) -> Event {
        if !self.context.connections.is_current(&worker, number) {
            return Event::Tick;
        }
        match event {
            connection::Event::Message(message) => Event::Message(worker, message),
            connection::Event::Closed(reason) => {
                self.context
                    .record(JournalEntry::new(Kind::TaskmanagerDisconnected).subject(&worker).reason(reason));
                self.context.connections.remove(&worker);
                Event::Disconnected(worker)
            }
        }
    }

    /// Stores a started job master, and returns the dispatcher event for it.
    pub(crate) fn on_started(
        &mut self,
        job: JobId,
        id: MasterId,
        master: StartedMaster,
        started: Box<StartedJob>,
    ) -> Event {
        self.masters.on_started(job, id, master);
        Event::Started(job, id, Ok(started))
    }

    /// Breaks all TaskManager connections, to simulate a network failure.
    pub(crate) fn break_connections(&self) {
        self.context.connections.break_all();
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Record(entry) => self.context.record(entry),
            Effect::Send(worker, command) => self.context.connections.send(&worker, command),
            Effect::SendToStandbys(command) => self.context.connections.send_to_standbys(command),
            Effect::ReadLeaseStamp { requested_at, revokes } => self.read_lease_stamp(requested_at, revokes),
            Effect::Admit(worker) => {
                self.context.connections.admit(&worker);
                for cleaner in self.cleaners.values().filter_map(Weak::upgrade) {
                    cleaner.on_worker_registered();
                }
                for master in self.masters.running() {
                    master.worker_registered();
                }
            }
            Effect::Probe(worker, address) => self.probe_liveness(worker, address),
            Effect::ProbeStorage(probe) => self.probe_storage(probe),
            Effect::ProbeEndpoint(probe_id, endpoint) => self.probe_endpoint(probe_id, endpoint),
            Effect::SendToMaster(job, command) => {
                if let Some(master) = self.masters.get(job) {
                    send_to_master(&self.context, master, command);
                }
            }
            Effect::Recover(job, id) => {
                let old_master = self.masters.replace(job);
                self.run_blocking(job, move |context| {
                    if let Some(master) = old_master {
                        // Wait until the old master has no write in flight.
                        let _ = master.wait();
                    }
                    recover::recover(context, job, id);
                });
            }
            Effect::Start(order) => {
                self.cleaners.retain(|_, cleaner| cleaner.strong_count() > 0);
                self.cleaners.insert(order.job, Arc::downgrade(&order.handover.cleaner()));
                let fence = self.masters.register_starting(order.job, order.master);
                self.run_blocking(order.job, move |context| start::start(context, *order, fence));
            }
            Effect::Finalize { job, master: id, external_failure, settings, savepoint, status } => {
                let settings = settings.map(|settings| *settings);
                let Some(master) = self.masters.take_handle(job) else { return };
                self.run_blocking(job, move |context| {
                    match end::wait_for_outcome(master, external_failure) {
                        Ok(None) => {}
                        Ok(Some((state, error))) => {
                            end::end(
                                context,
                                Termination { job, state, error, settings, savepoint },
                                &status,
                            );
                        }
                        Err(reason) => context.notify_dispatcher(Event::Started(job, id, Err(reason))),
                    }
                });
            }
            Effect::CheckExport { job, operation, savepoint } => {
                self.run_blocking(job, move |context| {
                    let checked = end::check_export(context, job, &savepoint).map(|()| savepoint);
                    context.notify_dispatcher(Event::ExportChecked(operation, checked));
                });
            }
            Effect::End(termination, status) => {
                self.run_blocking(termination.job, move |context| end::end(context, *termination, &status));
            }
            Effect::DropMaster(job) => {
                drop(self.masters.replace(job));
                // Queue the release, so that the job's last work still checks the directory.
                self.run_blocking(job, move |context| context.directories.release(job));
            }
            Effect::RestoreSpec(job, spec) => {
                self.run_blocking(job, move |context| recover::restore_spec(context, job, &spec));
            }
            Effect::WriteUpgradeStatus(job, status, upgrade_status) => {
                self.run_blocking(job, move |context| {
                    recover::write_upgrade_status(context, job, &status, &upgrade_status)
                });
            }
        }
    }

    /// Queues blocking work after the job's earlier work.
    fn run_blocking(&self, job: JobId, work: impl FnOnce(&LeaderContext) + Send + 'static) {
        let context = self.context.clone();
        self.io.run(job, move || work(&context));
    }

    /// Reads the lease stamp in the background.
    fn read_lease_stamp(&mut self, requested_at: u64, revokes: bool) {
        let leadership = self.context.store.leadership();
        let cluster = leadership.cluster().clone();
        let leader = leadership.document().leader.clone();
        let events = self.context.events.clone();
        let epoch = self.epoch();
        let read = async move {
            let result = confirm_leadership(&cluster, &leader, requested_at, revokes).await;
            let result = result.unwrap_or_else(|error| {
                tracing::debug!("cannot confirm the leadership in ZooKeeper: {error}");
                GrantorEvent::StampUnavailable
            });
            // The receiver is gone once the JobManager has stopped.
            let _ = events.send(super::event::Event::Dispatcher(epoch, Event::Lease(result)));
        };
        match spawn(read) {
            Ok(task) => self.lease_stamp_read = Some(task),
            Err(error) => {
                warn!(Retry, "cannot confirm the leadership in ZooKeeper: {error}");
                self.context.notify_dispatcher(Event::Lease(GrantorEvent::StampUnavailable));
            }
        }
    }

    /// Runs a storage probe on a separate thread. A probe that fails has no results.
    fn probe_storage(&self, probe: StorageProbe) {
        let directory = probe.directory.clone();
        let context = self.context.clone();
        let run = move || {
            let id = context.directories.id_for_probe(&probe.directory);
            let results = probe.run(id.as_deref(), |worker, file| {
                context.connections.try_send(worker, Command::ProbeStorage(file.into(), id.clone()))
            });
            if let Err(error) = &results {
                tracing::debug!(
                    "cannot probe the checkpoint directory {}: {error}",
                    probe.directory.display()
                );
            }
            context.notify_dispatcher(Event::StorageProbed(probe.directory, results.unwrap_or_default()));
        };
        if let Err(error) = std::thread::Builder::new().name("storage-probe".into()).spawn(run) {
            warn!(Retry, "cannot probe the checkpoint storage: {error}");
            self.context.notify_dispatcher(Event::StorageProbed(directory, ProbeResults::new()));
        }
    }

    /// Probes on a separate thread whether the leader reaches a job's service.
    fn probe_endpoint(&self, probe_id: u64, endpoint: String) {
        let context = self.context.clone();
        let probe =
            move || context.notify_dispatcher(Event::EndpointProbed(probe_id, is_reachable(&endpoint)));
        if let Err(error) = std::thread::Builder::new().name("probe".into()).spawn(probe) {
            warn!(Retry, "cannot start a thread for a probe: {error}");
        }
    }

    /// Probes on a separate thread whether a TaskManager's process is dead.
    fn probe_liveness(&self, worker: WorkerId, address: String) {
        if address.is_empty() {
            return;
        }
        let context = self.context.clone();
        let probe = move || {
            // Retry, because a dying process may close its connections before its listening port.
            let timeout = Duration::from_millis(RECONNECT_TIMEOUT_MS);
            let mut backoff = Backoff::new(Duration::from_millis(10), timeout);
            while !refuses_connections(&address) {
                let delay = backoff.next_delay();
                if delay == timeout {
                    return;
                }
                std::thread::sleep(delay);
            }
            context.notify_dispatcher(Event::Dead(worker));
        };
        if let Err(error) = std::thread::Builder::new().name("probe".into()).spawn(probe) {
            warn!(Speed, "cannot probe whether a TaskManager is dead: {error}");
        }
    }
}

/// Reads the lease stamp and the other JobManagers, after changing the stamp if `revokes` is set.
async fn confirm_leadership(
    cluster: &Cluster,
    leader: &str,
    requested_at: u64,
    revokes: bool,
) -> CoordinationResult<GrantorEvent> {
    if revokes {
        cluster.revoke_leases().await?;
    }
    let stamp = cluster.lease_stamp().await?;
    let candidates = cluster.candidates().await?;
    let standbys = candidates.into_iter().map(|candidate| candidate.id).filter(|id| id != leader).collect();
    Ok(GrantorEvent::StampRead { requested_at, stamp, standbys })
}

fn send_to_master(context: &LeaderContext, master: &JobHandle, command: MasterCommand) {
    match command {
        MasterCommand::Cancel => master.cancel(),
        MasterCommand::Report(worker, report) => master.report(&worker, report),
        MasterCommand::Blocked(worker, blocked) => master.report_blocked(&worker, blocked),
        MasterCommand::Idle(worker, since) => master.report_idle(&worker, since),
        MasterCommand::WorkerLost(worker) => master.worker_lost(&worker),
        MasterCommand::Relocate(reason) => master.relocate(reason),
        MasterCommand::VerifyCheckpoint => master.verify_checkpoint(),
        MasterCommand::ResourcesChanged => master.resources_changed(),
        MasterCommand::Trigger(trigger, purpose) => {
            let precedes_upgrade =
                matches!((&trigger, &purpose), (Trigger::Checkpoint, TriggerPurpose::Upgrade(..)));
            let context = context.clone();
            let reply = Reply::new(move |outcome| {
                context.notify_dispatcher(Event::TriggerResult(purpose, outcome.map_err(String::from)))
            });
            if precedes_upgrade {
                master.trigger_aligned_checkpoint(reply);
            } else {
                master.trigger(trigger, reply);
            }
        }
    }
}
