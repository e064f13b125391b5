//! Deploys tasks: restores their state, creates the channels between them, and starts their threads.
//!
//! Invariant: a deployment consists of whole regions. Each of its local tasks is either started, or reported
//! as exited with the reason why it could not start.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::warn;

use super::hosted::HostedTask;
use super::order::{Deployment, Report};
use super::reassign::{MatchCandidate, match_paused_tasks};
use super::{Event, ExecutorLoop};
use crate::api::interrupt;
use crate::base::error::{Error, OperatorError};
use crate::base::ids::{CheckpointId, Subtask, TaskId, VertexId};
use crate::checkpoint::backfill::fresh_operators;
use crate::checkpoint::undo_log::StoredUndoLogs;
use crate::data::key_group::range_of;
use crate::graph::fence;
use crate::processing::pacing::stored::{IN_FLIGHT_UID, has_in_flight};
use crate::snapshot::entry::StateKind;
use crate::snapshot::event_time::EventTimeReset;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::StateSegment;
use crate::spill::machine;
use crate::task::driver::{Schedule, TaskDriver};
use crate::task::mailbox::{Mail, Mailbox};
use crate::task::progress::FedSinks;
use crate::task::{ExpectedStep, PacingSetup, Reassignment, TaskEvent, TaskSetup};
use crate::transport::channel::Signal;
use crate::transport::exchange::{EdgeSetup, Peer};
use crate::transport::network::EdgeId;

/// The address space of a task: a stack of 2 MiB, and room for its first allocations.
const TASK_ADDRESS_SPACE_BYTES: u64 = 3 << 20;

/// Fewer tasks start without reading the system's limits.
const MIN_CHECKED_TASKS: usize = 32;

/// Fails unless the threads fit under `ulimit -v`. Their stacks would otherwise fill the address space, and the
/// next allocation of any thread would abort the process.
fn check_address_space(threads: usize) -> Result<(), Error> {
    if threads < MIN_CHECKED_TASKS {
        return Ok(());
    }

    let needed = threads as u64 * TASK_ADDRESS_SPACE_BYTES;
    let Some(free) = machine::free_address_space().filter(|free| *free < needed) else { return Ok(()) };
    Err(Error::Resources(SqlState::InsufficientResources.error(format!(
        "cannot start {threads} tasks: their threads need {} MiB of address space, but only {} MiB are free. \
         Lower the parallelism, split the job, or raise `ulimit -v`",
        needed >> 20,
        free >> 20
    ))))
}

/// The ends of a subtask's channels, types erased.
#[derive(Default)]
struct ChannelEnds {
    /// The outgoing edges of each port.
    outputs: Vec<Vec<Box<dyn Any + Send>>>,
    /// The incoming edges by gate index.
    inputs: BTreeMap<usize, Box<dyn Any + Send>>,
}

impl ExecutorLoop {
    pub(super) fn deploy(&mut self, deployment: Deployment) {
        self.end_idle();
        let local_tasks: Vec<TaskId> = self.local_task_ids(&deployment);
        if let Some(complete) = deployment.restore {
            self.mark_checkpoint_complete(complete);
        }

        // A deployment ends all earlier attempts, even of subtasks that now run elsewhere. The master sends
        // no separate order for them.
        let is_earlier = |task: &HostedTask| {
            deployment.vertices.get(&task.id.vertex).is_some_and(|attempt| task.id.attempt < *attempt)
        };
        let earlier = self.tasks.extract_if(|_, task| is_earlier(task)).map(|(_, task)| task);
        let mut earlier: Vec<HostedTask> = earlier.chain(self.parked_tasks.drain(..)).collect();
        earlier.sort_by_key(|task| task.id);
        let reused_tasks = self.choose_reused_tasks(earlier, &local_tasks, deployment.restore);

        let new_threads = local_tasks.len().saturating_sub(reused_tasks.len());
        let deployed = match check_address_space(new_threads) {
            Ok(()) => self.try_deploy(&deployment, &local_tasks, reused_tasks),
            Err(error) => {
                self.stop(reused_tasks.into_values().collect());
                Err(error)
            }
        };
        if let Err(error) = deployed {
            let failure = OperatorError::from(error);
            for task in local_tasks {
                if let Some(started) = self.tasks.remove(&(task.vertex, task.subtask)) {
                    self.stop(vec![started]);
                }
                self.report(Report::Exited(task, Some(failure.clone())));
            }
        }
    }

    /// The tasks of a deployment that run here.
    fn local_task_ids(&self, deployment: &Deployment) -> Vec<TaskId> {
        let worker = &self.setup.worker.id;
        let mut tasks = Vec::new();
        for (&vertex, &attempt) in &deployment.vertices {
            let slots = deployment.slots.iter().take(self.setup.graph.vertices[vertex].parallelism);
            let local_tasks = slots.enumerate().filter(|(_, slot)| slot.id == *worker);
            tasks.extend(local_tasks.map(|(subtask, _)| TaskId { vertex, subtask, attempt }));
        }
        tasks
    }

    /// Selects the `earlier` tasks that hold state of a new local task, so that they can be reused. Stops all
    /// other tasks.
    fn choose_reused_tasks(
        &self,
        earlier: Vec<HostedTask>,
        local_tasks: &[TaskId],
        restore: Option<CheckpointId>,
    ) -> HashMap<Subtask, HostedTask> {
        let keeps_state = |task: &HostedTask| {
            let pause = task.barrier_pause.as_ref().filter(|pause| Some(pause.checkpoint) == restore);
            pause.is_some_and(|pause| !pause.reusable_uids.is_empty())
        };
        let (paused_tasks, others): (Vec<HostedTask>, Vec<HostedTask>) =
            earlier.into_iter().partition(keeps_state);
        self.stop(others);

        let old_candidates: Vec<MatchCandidate<'_>> = paused_tasks
            .iter()
            .map(|task| MatchCandidate { operators: &task.operators, key_groups: task.key_groups.clone() })
            .collect();
        let new_candidates: Vec<MatchCandidate<'_>> = local_tasks
            .iter()
            .map(|task| {
                let operators = &self.setup.graph.vertices[task.vertex].operators;
                MatchCandidate { operators, key_groups: self.key_groups(*task) }
            })
            .collect();
        let chosen = match_paused_tasks(&old_candidates, &new_candidates);

        let mut paused_tasks: Vec<Option<HostedTask>> = paused_tasks.into_iter().map(Some).collect();
        let mut reused_tasks = HashMap::new();
        for (task, from) in local_tasks.iter().zip(chosen) {
            let from = from.and_then(|from| paused_tasks[from].take());
            reused_tasks.extend(from.map(|from| ((task.vertex, task.subtask), from)));
        }
        self.stop(paused_tasks.into_iter().flatten().collect());
        reused_tasks
    }

    fn key_groups(&self, task: TaskId) -> Range<u16> {
        let graph = &self.setup.graph;
        range_of(task.subtask, graph.vertices[task.vertex].parallelism, graph.max_parallelism)
    }

    fn try_deploy(
        &mut self,
        deployment: &Deployment,
        local_tasks: &[TaskId],
        mut reused_tasks: HashMap<Subtask, HostedTask>,
    ) -> Result<(), Error> {
        let result = self.deploy_all(deployment, local_tasks, &mut reused_tasks);
        self.stop(reused_tasks.into_values().collect());
        result
    }

    fn deploy_all(
        &mut self,
        deployment: &Deployment,
        local_tasks: &[TaskId],
        reused_tasks: &mut HashMap<Subtask, HostedTask>,
    ) -> Result<(), Error> {
        let graph = self.setup.graph.clone();
        let (segments, manifest) = self.open_restored_state(deployment, local_tasks, reused_tasks)?;
        let segments = Arc::new(segments);
        let undo_logs = Arc::new(StoredUndoLogs::new(
            self.setup.storage.clone(),
            deployment.restore,
            Some(graph.clone()),
        ));
        let fresh_operators =
            Arc::new(manifest.as_ref().map(|manifest| fresh_operators(&graph, manifest)).unwrap_or_default());
        let awaits_resnapshot = graph.plan_info().is_some_and(|info| !info.replacing_sources.is_empty())
            && (manifest.is_none() || !fresh_operators.is_empty());
        let records_backlog = graph.plan_info().is_some_and(|info| Generations::of(&info.record).is_shadow());
        let mailboxes: HashMap<Subtask, Arc<Mailbox>> =
            local_tasks.iter().map(|task| ((task.vertex, task.subtask), Arc::default())).collect();
        let mut ends = self.connect(deployment, &mailboxes)?;
        let peers = self.connect_histories(deployment);

        // A restored queue replays a watermark that its sources have not reached again. An ordered gate would
        // backpressure these sources for being ahead, and could wait for them at the same time.
        let replays_watermarks = manifest.as_ref().is_some_and(has_in_flight);

        let operators = graph.vertices.iter().map(|vertex| &vertex.operators[..]);
        let fed_sinks = FedSinks::new(graph.plan_info(), operators, manifest.as_ref());
        let mut shared_monitors = HashMap::new();
        for &id in local_tasks {
            let vertex = &graph.vertices[id.vertex];
            let subtask = (id.vertex, id.subtask);
            let mailbox = mailboxes[&subtask].clone();
            let ends = ends.remove(&subtask).unwrap_or_default();
            let key_groups = self.key_groups(id);
            let reused = reused_tasks.remove(&subtask);

            let fence_stops = match &manifest {
                Some(manifest) if has_in_flight(manifest) => {
                    fence::positions_after_restore(&graph, manifest, id.vertex)
                }
                _ => Vec::new(),
            };
            let mut errors = vertex.error_monitor(&self.setup.chain_id, manifest.as_ref(), peers.clone());
            if !fence_stops.is_empty() && vertex.dead_letter_port.is_none() {
                // The correction of a displaced row can arrive in another subtask.
                errors.is_shared = true;
                errors = shared_monitors.entry(id.vertex).or_insert(errors).clone();
            }

            // The operators of a reused task retain its lease.
            let lease = reused.as_ref().map_or_else(|| self.setup.lease.derive(), |task| task.lease.clone());
            lease.move_to(&self.setup.lease);

            let setup = TaskSetup {
                id,
                parallelism: vertex.parallelism,
                max_parallelism: graph.max_parallelism,
                chain_id: self.setup.chain_id.clone(),
                token: deployment.writer.token(id.attempt, deployment.oldest_attempt),
                lease: lease.clone(),
                host_returns: deployment.follows_lost_tasks.then(|| self.host_returns.clone()),
                clock: self.setup.clock.clone(),
                memory: self.memory.clone(),
                metrics: self.setup.metrics[id.vertex][id.subtask].clone(),
                mailbox: mailbox.clone(),
                events: self.task_events(),
                outputs: ends.outputs,
                ports: vertex.ports.iter().map(|port| port.side.clone()).collect(),
                inputs: ends.inputs.into_values().collect(),
                reads_in_order: graph.has_ordered_gate(id.vertex) && !replays_watermarks,
                first_input: graph.vertices[id.vertex].first_input,
                aligns_transactions: vertex.aligns_transactions,
                cuts_frequently: vertex.cuts_frequently,
                marked_producers: graph.marked_producers(id.vertex),
                tracks_activity: graph.stays,
                pacing: PacingSetup::new(&graph, id.vertex, manifest.as_ref()),
                errors,
                progress: fed_sinks.reporter(id.vertex, id.subtask),
                restored: segments.clone(),
                undo_logs: undo_logs.clone(),
                uploader: self.shared_files.uploader(),
                config: deployment.config.clone(),
                event_time_reset: manifest.as_ref().and_then(EventTimeReset::of),
                restored_finished: manifest
                    .as_ref()
                    .is_some_and(|manifest| manifest.finished.contains(&vertex.uid)),
                is_fresh_start: deployment.restore.is_none(),
                expects_checkpoints: graph.expects_checkpoints(),
                latency_budget: vertex.source_delay(),
                arrivals: vertex.arrivals,
                awaits_resnapshot,
                fresh_operators: fresh_operators.clone(),
                records_backlog,
                kept: reused.as_ref().map(|reused| reused.retained_state(&key_groups)).unwrap_or_default(),
            };

            let restored = deployment.restore.unwrap_or(0);
            let mut hosted =
                HostedTask::new(id, vertex.operators.clone(), key_groups, mailbox, restored, lease);
            hosted.fence = setup.pacing.fence;
            hosted.fence_stops = fence_stops;
            if (self.paused || graph.is_suspended) && vertex.is_source() {
                hosted.send(Mail::Pause(true));
            }
            // Assign all restored splits up front. Each split then holds back the reader's watermark, so the
            // rows of a split that is read later are not late.
            for (_, assignment) in deployment.splits.iter().filter(|(to, _)| *to == subtask) {
                hosted.assign(assignment.clone());
            }
            for (_, limit) in deployment.limits.iter().filter(|(to, _)| *to == subtask) {
                hosted.send(Mail::LimitWatermark(*limit));
            }

            match (reused, &mut self.unscheduled_tasks) {
                (Some(reused), _) => {
                    let factory = graph.task_factory(id.vertex);
                    hosted.reuse_thread_of(reused, Reassignment { factory, setup });
                }
                (None, Some(deployed)) => deployed.push((graph.clone(), setup)),
                (None, None) => hosted.set_thread(self.spawn(setup)?),
            }
            self.tasks.insert(subtask, hosted);
        }
        Ok(())
    }

    /// Opens the state of the local tasks, except the state that reused tasks retain. Also returns the
    /// manifest.
    fn open_restored_state(
        &self,
        deployment: &Deployment,
        local_tasks: &[TaskId],
        reused_tasks: &HashMap<Subtask, HostedTask>,
    ) -> Result<(Vec<StateSegment>, Option<Manifest>), Error> {
        let Some(checkpoint) = deployment.restore else { return Ok((Vec::new(), None)) };
        let graph = &self.setup.graph;
        let mut tasks_by_uid: HashMap<&String, Vec<TaskId>> = HashMap::new();
        for task in local_tasks {
            for uid in &graph.vertices[task.vertex].operators {
                tasks_by_uid.entry(uid).or_default().push(*task);
            }
        }

        let restored = self.setup.storage.open_for_graph(graph, checkpoint, |entry| {
            if entry.uid == IN_FLIGHT_UID {
                return true;
            }
            tasks_by_uid.get(&entry.uid).into_iter().flatten().any(|task| {
                let vertex = &graph.vertices[task.vertex];
                if vertex.uid == entry.uid && vertex.shared_state.as_ref().is_some_and(|filter| filter(entry))
                {
                    return true;
                }
                let groups = self.key_groups(*task);
                let reused = reused_tasks.get(&(task.vertex, task.subtask));
                let (retained_groups, reusable_uids) =
                    reused.map(|reused| reused.retained_state(&groups)).unwrap_or_default();
                let (first, last) = entry.key_groups;
                let is_missing = |group| {
                    groups.contains(&group)
                        && !(reusable_uids.contains(&entry.uid) && retained_groups.contains(&group))
                };
                entry.kind != StateKind::Keyed || (first..=last).any(is_missing)
            })
        })?;
        self.shared_files.register_restored(&self.setup.storage, &restored);

        let mut segments = Arc::unwrap_or_clone(restored.segments);
        for stored in segments.iter_mut().filter_map(|segment| segment.stored.as_mut()) {
            let send_event = self.task_events();
            stored.on_frame = Some(Arc::new(move || send_event(TaskEvent::Restoring)));
        }
        Ok((segments, Some(restored.manifest)))
    }

    /// Creates the deployment's channels that have at least one local end.
    fn connect(
        &self,
        deployment: &Deployment,
        mailboxes: &HashMap<Subtask, Arc<Mailbox>>,
    ) -> Result<HashMap<Subtask, ChannelEnds>, Error> {
        let graph = &self.setup.graph;
        let peers = |v: VertexId| -> Vec<Peer> {
            let subtasks = (0..graph.vertices[v].parallelism).zip(&deployment.slots);
            subtasks
                .map(|(s, slot)| match mailboxes.get(&(v, s)) {
                    Some(mailbox) => Peer::Local(mailbox.control.signal().clone()),
                    None => Peer::Remote(slot.exchange_address.as_str().into()),
                })
                .collect()
        };

        let mut ends: HashMap<Subtask, ChannelEnds> = HashMap::new();
        for (v, vertex) in graph.vertices.iter().enumerate() {
            let attempt = deployment.vertices.get(&v);
            for s in (0..vertex.parallelism).filter(|s| mailboxes.contains_key(&(v, *s))) {
                ends.entry((v, s)).or_default().outputs = vertex.ports.iter().map(|_| Vec::new()).collect();
            }
            for (port, edge) in
                vertex.ports.iter().enumerate().flat_map(|(p, port)| port.edges.iter().map(move |e| (p, e)))
            {
                let Some(attempt) = attempt else { continue };
                let (senders, receivers) = (edge.make_edge)(EdgeSetup {
                    producers: &peers(v),
                    consumers: &peers(edge.to),
                    consumer_vertex: edge.to,
                    max_parallelism: graph.max_parallelism,
                    capacity_bytes: self.setup.channel_capacity_bytes,
                    buffer_timeout: self.setup.buffer_timeout,
                    may_delay_watermarks: !graph.vertices.iter().any(|vertex| vertex.reads_in_order),
                    edge: EdgeId { job: self.setup.job, generation: u64::from(*attempt), index: edge.index },
                    network: self.setup.network.as_deref(),
                })?;
                for (s, sender) in senders.into_iter().enumerate() {
                    if let (Some(sender), Some(ends)) = (sender, ends.get_mut(&(v, s))) {
                        ends.outputs[port].push(sender);
                    }
                }
                for (s, receiver) in receivers.into_iter().enumerate() {
                    if let Some(receiver) = receiver {
                        ends.entry((edge.to, s)).or_default().inputs.insert(edge.gate, receiver);
                    }
                }
            }
        }
        Ok(ends)
    }

    fn task_events(&self) -> Arc<dyn Fn(TaskEvent) + Send + Sync> {
        let events = self.events.clone();
        Arc::new(move |event| {
            // Ignore a failed send: the executor has exited, and has then cancelled the task.
            let _ = events.send(Event::Task(event));
        })
    }

    fn spawn(&self, setup: TaskSetup) -> Result<JoinHandle<()>, Error> {
        let graph = self.setup.graph.clone();
        let send_event = self.task_events();
        let task = setup.id;
        let name = graph.vertices[task.vertex].name.clone();
        // Linux truncates thread names to 15 bytes.
        let thread_name = format!("{}/{}", name.replace('\0', " "), task.subtask);
        let log = LogContext { job: hex::encode(self.setup.job), epoch: self.setup.epoch.clone() };
        let notices = self.notices.clone();
        let run = move || {
            let mut task = task;
            let mut operator = graph.vertices[task.vertex].name.clone();
            notices.enter();
            crate::base::print::set_thread_job(&log.job);
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| {
                let mut driver = TaskDriver::new(graph.task_factory(task.vertex), setup);
                let mut span = log.span(&operator, task).entered();
                interrupt::attach(&driver.control);
                loop {
                    match driver.step()? {
                        Schedule::Now => {}
                        Schedule::OnSignal(deadline) => driver.control.signal().wait(deadline),
                        Schedule::AfterArrivals(expected) => {
                            await_arrivals(driver.control.signal(), expected)
                        }
                        Schedule::Never => return Ok(()),
                    }
                    if driver.id != task {
                        task = driver.id;
                        operator.clone_from(&driver.factory.name);
                        interrupt::attach(&driver.control);
                        drop(span);
                        span = log.span(&operator, task).entered();
                    }
                }
            }));

            let failure = match outcome {
                Ok(Ok(())) => None,
                Ok(Err(error)) => (!interrupt::was_interrupted()).then_some(error),
                Err(panic) => {
                    Some(OperatorError::recoverable(format!("panicked: {}", panic_message(&*panic))))
                }
            };

            log.span(&operator, task).in_scope(|| match &failure {
                None => tracing::info!("task exited"),
                Some(error) => warn!(Retry, "task failed: {error}"),
            });
            notices.flush();
            send_event(TaskEvent::Exited { task, failure });
        };

        std::thread::Builder::new().name(thread_name).spawn(run).map_err(|e| {
            Error::Resources(
                SqlState::InsufficientResources.error(format!("cannot start a thread for `{name}`: {e}")),
            )
        })
    }
}

/// The job and epoch with which a task's log messages are labelled.
struct LogContext {
    job: String,
    epoch: Option<Arc<AtomicU64>>,
}

impl LogContext {
    fn span(&self, operator: &str, task: TaskId) -> tracing::Span {
        let TaskId { subtask, attempt, .. } = task;
        let epoch = self.epoch.as_ref().map(|epoch| epoch.load(Ordering::Relaxed));
        tracing::info_span!("task", job = self.job, operator, subtask, attempt, epoch)
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".into())
}

fn await_arrivals(signal: &Signal, expected: ExpectedStep) {
    match expected.arrivals.next(expected.last_rows_at) {
        Some(period) => signal.wait_through(period, expected.deadline),
        None => signal.wait(expected.deadline),
    }
}
