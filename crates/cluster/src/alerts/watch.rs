//! The alerting thread: observes the cluster, runs [`AlertEvaluator`], persists its state in ZooKeeper, and starts
//! deliveries.
//!
//! Invariant: the leader stores a message in ZooKeeper before it sends it, and removes it only after
//! delivery. A leader failure therefore loses no message, and duplicates one only if the leader dies between
//! sending it and recording that.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver as Inbox, RecvTimeoutError, Sender as Outbox};
use std::time::{Duration, Instant};

use streamkeeper_cluster_alerts::acknowledgement::AlertAction;
use streamkeeper_cluster_alerts::core::{AlertCondition, AlertEvaluator};
use streamkeeper_cluster_alerts::deliver::{DeliveryResult, deliver};
use streamkeeper_cluster_alerts::delivery_retry::DeliveryRetry;
use streamkeeper_cluster_alerts::group::in_order;
use streamkeeper_cluster_alerts::rules::{
    CERTIFICATE, JOB_FAILED, NO_LEADER, NO_STANDBY, TASKMANAGER_LOST, ZOOKEEPER_LATENCY, ZOOKEEPER_LOST,
    ZOOKEEPER_QUORUM, ZOOKEEPER_REFUSES,
};
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_cluster_alerts::state::{
    ActionAuthor, Alert, AlertChange, AlertMessage, AlertPhase, AlertSelector, AlertState,
};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::WatchedSubtree;
use streamkeeper_coordination::alerts::{AlertDocument, AlertSettings};
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::path::is_remote;
use streamkeeper_zookeeper::{State as Session, block_on};

use super::certificates::first_to_expire;
use super::checkpoints::detect_lost_storage;
use super::machines::{DiskUsage, TaskManagerTracker, detect_full_disks, rejected_peers};
use super::observe::{JobObservations, detect_blocked_backfills, detect_paused_mirrors, detect_stale_tables};
use super::servers::{EnsembleMonitor, ServerSample, sample_servers};
use super::{AlertOptions, Alerts, DeliveryStatus, standby};
use crate::jobmanager::JobManagerHandle;
use crate::jobmanager::view::ClusterView;

/// Time between two evaluations. It grows with the number of running jobs, and when an evaluation is slow.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(500);
const EVALUATION_INTERVAL_PER_JOB: Duration = Duration::from_millis(10);
const MAX_EVALUATION_INTERVAL: Duration = Duration::from_secs(10);

/// Evaluating the jobs takes at most 1/N of the time.
const DUTY_CYCLE_DIVISOR: u32 = 20;

/// How often the election candidates are read.
const CANDIDATE_POLL_INTERVAL_MS: i64 = 2_000;

/// The interval between queries of the ZooKeeper servers. It is long because a server may log each query. A
/// shorter interval applies if the alert settings need an earlier result.
const SERVER_POLL_INTERVAL_MS: i64 = 30_000;

/// How often disk usage is checked.
const DISK_POLL_INTERVAL_MS: i64 = 10_000;

/// Timeout of this thread's ZooKeeper requests.
const ZOOKEEPER_TIMEOUT: Duration = Duration::from_secs(3);

/// After this long, a reduced number of JobManagers or TaskManagers becomes the expected number.
const BASELINE_RESET_MS: i64 = 3_600_000;

/// Which evaluator produced a message: the leader's for an epoch, or this process's local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MessageOrigin {
    /// The leader of an epoch.
    Leader(u64),
    /// This process's local evaluator.
    Local,
}

pub(super) enum AlertingEvent {
    /// The result of a delivery, with the receiver and the message id.
    Delivered(MessageOrigin, String, u64, DeliveryResult),
    /// New samples of the ZooKeeper servers.
    Servers(Vec<ServerSample>),
    /// The usage of the checkpoint disks.
    Disks(Vec<DiskUsage>),
    /// An operator's action, with the channel for its result.
    ActionRequested(AlertAction, AlertSelector, ActionAuthor, Outbox<ActionResult>),
}

/// The alerts that an operator's action affected, or why it failed.
type ActionResult = std::result::Result<Vec<Alert>, String>;

/// Sends events to the alerting thread.
pub(super) type AlertingSender = Outbox<AlertingEvent>;

/// The alerting state that this process has only while it leads.
struct LeaderAlerting {
    epoch: u64,
    evaluator: AlertEvaluator,
    /// The handle of the znode that stores the alert state; `None` if it must be acquired again.
    document: Option<AlertDocument>,
    /// The last persisted state.
    persisted_state: AlertState,
    /// State changes that are not in the journal yet.
    unjournaled_changes: Vec<AlertChange>,
    job_observations: JobObservations,
    task_manager_tracker: TaskManagerTracker,
}

struct AlertingThread {
    handle: JobManagerHandle,
    options: AlertOptions,
    alerts: Alerts,
    events: AlertingSender,
    /// The results of actions, to be sent once the state is persisted.
    pending_replies: Vec<(Outbox<ActionResult>, ActionResult)>,
    settings: Option<WatchedSubtree<AlertSettings>>,
    leader_state: Option<LeaderAlerting>,
    /// The evaluator for alerts that cannot be stored in ZooKeeper.
    local_evaluator: AlertEvaluator,
    delivery_retries: BTreeMap<(MessageOrigin, String), DeliveryRetry>,
    servers: EnsembleMonitor,
    disks: Vec<DiskUsage>,
    /// When the disks were last checked; `None` during a check, which may block on a file server.
    disks_polled_ms: Option<i64>,
    candidates: Vec<String>,
    /// The latency of the last ZooKeeper request.
    zookeeper_latency_ms: f64,
    candidates_polled_ms: i64,
    servers_polled_ms: i64,
    /// Whether the known leader says that it leads, and when it was asked.
    has_leader: bool,
    leader_probed_ms: i64,
}

/// Spawns the alerting thread.
pub(super) fn start(
    handle: JobManagerHandle,
    options: AlertOptions,
    alerts: Alerts,
    inbox: Inbox<AlertingEvent>,
) -> Result<()> {
    // Local message ids start at the current time, so that they collide with no others.
    let local_evaluator =
        AlertEvaluator::new(AlertState { last_id: now_ms().unsigned_abs(), ..AlertState::default() });
    let thread = AlertingThread {
        handle,
        options,
        events: alerts.events.clone(),
        alerts,
        pending_replies: Vec::new(),
        settings: None,
        leader_state: None,
        local_evaluator,
        delivery_retries: BTreeMap::new(),
        servers: EnsembleMonitor::default(),
        disks: Vec::new(),
        disks_polled_ms: Some(0),
        candidates: Vec::new(),
        zookeeper_latency_ms: 0.0,
        candidates_polled_ms: 0,
        servers_polled_ms: 0,
        has_leader: true,
        leader_probed_ms: 0,
    };

    std::thread::Builder::new()
        .name("alerts".into())
        .spawn(move || thread.run(&inbox))
        .map_err(Error::Thread)?;
    Ok(())
}

impl AlertingThread {
    fn run(mut self, inbox: &Inbox<AlertingEvent>) {
        let mut next = Instant::now() + EVALUATION_INTERVAL;
        loop {
            match inbox.recv_timeout(next.saturating_duration_since(Instant::now())) {
                Ok(event) => self.on_event(event),
                Err(RecvTimeoutError::Timeout) => {
                    // The evaluation fails only after the JobManager has stopped, so exit the thread.
                    let Ok(pause) = self.evaluate() else { return };
                    next = Instant::now() + pause.clamp(EVALUATION_INTERVAL, MAX_EVALUATION_INTERVAL);
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.persist_state();
            self.start_deliveries();
            self.publish_snapshot();
            self.reply_to_actions();
        }
    }

    fn is_connected(&self) -> bool {
        self.handle.cluster().zookeeper().status().state == Session::Connected
    }

    fn settings(&self) -> Arc<Settings> {
        self.alerts.snapshot.lock().settings.clone()
    }

    /// Evaluates all rules. Returns the pause that the jobs call for before the next evaluation.
    fn evaluate(&mut self) -> Result<Duration> {
        let now = now_ms();
        let mut pause = Duration::ZERO;
        let (leads, leader) = self.handle.leadership()?;
        self.refresh_settings();
        self.poll_candidates(now);

        let epoch = leader
            .as_ref()
            .filter(|leader| leads && leader.leader == self.handle.id())
            .map(|leader| leader.epoch);
        let settings = self.settings();
        match epoch {
            Some(epoch) => self.acquire_leader_state(epoch),
            None => self.leader_state = None,
        }

        if self.leader_state.is_some() {
            self.poll_servers(&settings, now);
            self.poll_disks(now);
            let began = Instant::now();
            let view = self.handle.view()?;
            self.evaluate_cluster_rules(&view, &settings, now);

            let running_jobs = view.jobs.iter().filter(|job| !job.state.is_terminal()).count();
            pause =
                (began.elapsed() * DUTY_CYCLE_DIVISOR).max(EVALUATION_INTERVAL_PER_JOB * running_jobs as u32);
        }

        let mut conditions = self.local_conditions(leads, leader.as_ref(), now);
        conditions.retain(|condition| settings.is_enabled(condition.rule));
        for change in self.local_evaluator.step(&settings, &conditions, now) {
            self.journal_change(&change);
        }
        Ok(pause)
    }

    /// Loads the settings as soon as ZooKeeper is available, and watches them.
    fn refresh_settings(&mut self) {
        if self.settings.is_none() && self.is_connected() {
            let cluster = self.handle.cluster();
            let watched = block_on(async {
                tokio::time::timeout(ZOOKEEPER_TIMEOUT, cluster.watch_alert_settings()).await
            });
            match watched {
                Ok(Ok(watched)) => self.settings = Some(watched),
                Ok(Err(error)) => tracing::debug!("cannot read the alert settings: {error}"),
                Err(_) => {}
            }
        }

        let Some(stored) = self.settings.as_ref().map(WatchedSubtree::peek) else { return };
        let mut snapshot = self.alerts.snapshot.lock();
        let followed = stored.followed();
        let revision = followed.in_force().map_or(0, |document| document.revision);
        if revision == snapshot.revision && snapshot.problem.as_deref() == followed.problem() {
            return;
        }

        snapshot.problem = followed.problem().map(str::to_owned);
        if let Some(document) = followed.in_force()
            && revision != snapshot.revision
        {
            match Settings::read(&document.data) {
                Ok(settings) => snapshot.settings = Arc::new(settings),
                Err(reason) => {
                    warn!(NoEffect, "ignoring revision {revision} of the alert settings: {reason}");
                    snapshot.problem = Some(format!("revision {revision} is ignored: {reason}"));
                    return;
                }
            }
            snapshot.revision = revision;
        }
    }

    fn poll_candidates(&mut self, now: i64) {
        if now - self.candidates_polled_ms < CANDIDATE_POLL_INTERVAL_MS || !self.is_connected() {
            return;
        }
        self.candidates_polled_ms = now;

        let cluster = self.handle.cluster();
        let began = Instant::now();
        let found = block_on(async {
            tokio::time::timeout(ZOOKEEPER_TIMEOUT, async {
                cluster.sync().await?;
                let latency = began.elapsed();
                Ok::<_, streamkeeper_coordination::Error>((latency, cluster.candidates().await?))
            })
            .await
        });

        match found {
            Ok(Ok((latency, candidates))) => {
                self.zookeeper_latency_ms = latency.as_secs_f64() * 1e3;
                self.candidates = candidates.into_iter().map(|candidate| candidate.id).collect();
            }
            Ok(Err(error)) => tracing::debug!("cannot read the election candidates: {error}"),
            Err(_) => self.zookeeper_latency_ms = ZOOKEEPER_TIMEOUT.as_secs_f64() * 1e3,
        }
    }

    /// Polls the ZooKeeper servers periodically, on a separate thread because an unavailable server blocks
    /// the poll.
    fn poll_servers(&mut self, settings: &Settings, now: i64) {
        if now - self.servers_polled_ms
            < settings.time_ms(&ZOOKEEPER_QUORUM).clamp(1_000, SERVER_POLL_INTERVAL_MS)
        {
            return;
        }

        self.servers_polled_ms = now;
        let options = self.handle.cluster().zookeeper().options().clone();
        let events = self.events.clone();
        let spawned = std::thread::Builder::new().name("alerts-servers".into()).spawn(move || {
            // Ignore a send error: the alerting thread may have stopped.
            let _ = events.send(AlertingEvent::Servers(sample_servers(&options)));
        });
        if let Err(error) = spawned {
            warn!(Retry, "cannot query the ZooKeeper servers: {error}");
        }
    }

    /// Checks the usage of the checkpoint disks, on a separate thread because an unavailable file server
    /// blocks the check.
    fn poll_disks(&mut self, now: i64) {
        let Some(directory) = self.options.checkpoints.clone().filter(|directory| !is_remote(directory))
        else {
            return;
        };

        if self.disks_polled_ms.take_if(|last| now - *last >= DISK_POLL_INTERVAL_MS).is_none() {
            return;
        }
        let events = self.events.clone();
        let spawned = std::thread::Builder::new().name("alerts-disks".into()).spawn(move || {
            // Ignore an error, because the directory may not exist before the first checkpoint.
            let disk = rustix::fs::statvfs(&directory).ok().map(|stats| DiskUsage {
                directory,
                used: stats.f_blocks.saturating_sub(stats.f_bfree).saturating_mul(stats.f_frsize),
                free: stats.f_bavail.saturating_mul(stats.f_frsize),
            });
            // Ignore a send error: the alerting thread may have stopped.
            let _ = events.send(AlertingEvent::Disks(disk.into_iter().collect()));
        });

        if let Err(error) = spawned {
            warn!(Retry, "cannot check the checkpoint disk: {error}");
            self.disks_polled_ms = Some(now);
        }
    }

    /// Loads the previous leader's alert state, or acquires the state's znode again after a failed write.
    fn acquire_leader_state(&mut self, epoch: u64) {
        if self
            .leader_state
            .as_ref()
            .is_some_and(|leading| leading.epoch == epoch && leading.document.is_some())
            || !self.is_connected()
        {
            return;
        }

        let cluster = self.handle.cluster();
        let id = self.handle.id();
        let acquired = block_on(async {
            tokio::time::timeout(ZOOKEEPER_TIMEOUT, AlertDocument::take::<AlertState>(cluster, id, epoch))
                .await
        });
        match acquired {
            Ok(Ok(Some((document, persisted)))) => {
                let persisted = persisted.unwrap_or_default();
                match self.leader_state.as_mut().filter(|leading| leading.epoch == epoch) {
                    Some(leading) => {
                        (leading.document, leading.persisted_state) = (Some(document), persisted)
                    }
                    None => {
                        let evaluator = AlertEvaluator::new(persisted.clone());
                        let job_observations = JobObservations::default();
                        let task_manager_tracker = TaskManagerTracker::default();
                        let document = Some(document);
                        self.leader_state = Some(LeaderAlerting {
                            epoch,
                            evaluator,
                            document,
                            persisted_state: persisted,
                            unjournaled_changes: Vec::new(),
                            job_observations,
                            task_manager_tracker,
                        });
                    }
                }
            }
            Ok(Ok(None)) => self.leader_state = None,
            Ok(Err(error)) => tracing::debug!("cannot read the alert state: {error}"),
            Err(_) => {}
        }
    }

    fn evaluate_cluster_rules(&mut self, view: &ClusterView, settings: &Settings, now: i64) {
        let Some(leading) = &mut self.leader_state else { return };
        let mut conditions = leading.job_observations.evaluate(view, settings, now);
        // The failure of a table's job is reported as `table-stale`, until the table is repaired or dropped.
        conditions.retain(|found| *found.rule != JOB_FAILED || !self.handle.is_refresh_job(&found.subject));
        conditions.extend(detect_stale_tables(&view.jobs, self.handle.stale_causes(), now));
        conditions.extend(leading.task_manager_tracker.evaluate(view, settings, now));
        conditions.extend(detect_blocked_backfills(&view.jobs, self.handle.blocked_backfills().as_ref()));
        conditions.extend(detect_paused_mirrors(&view.jobs, &self.handle.problems_of_pipelines()));
        conditions.extend(detect_lost_storage(self.handle.lost_storage()));
        conditions.extend(detect_full_disks(&self.disks, settings));
        conditions.extend(rejected_peers(&self.handle.rejected_peers()));

        let mut add_condition = |rule, text| conditions.push(AlertCondition::of_cluster(rule, text));
        leading.evaluator.see_beside(&self.local_evaluator.state().firing);
        let workers = view.task_managers.iter().filter(|worker| worker.connected).count();
        if let Some(expected) =
            leading.evaluator.fewer(&TASKMANAGER_LOST, workers as u64, BASELINE_RESET_MS, now)
        {
            let lost = match leading.task_manager_tracker.recently_departed_names(expected - workers as u64) {
                names if names.is_empty() => String::new(),
                names => format!("; last lost: {names}"),
            };
            let subject = if workers == 1 { "TaskManager is" } else { "TaskManagers are" };
            let text = format!("{workers} {subject} connected, down from {expected}{lost}");
            add_condition(&TASKMANAGER_LOST, text);
        }

        let managers = self.candidates.len();
        // The candidate list is empty until the first poll, which must not count as a lost standby.
        if managers > 0
            && let Some(expected) =
                leading.evaluator.fewer(&NO_STANDBY, managers as u64, BASELINE_RESET_MS, now)
            && managers == 1
        {
            add_condition(
                &NO_STANDBY,
                format!("1 JobManager and no standby; there were {expected} JobManagers"),
            );
        }

        if self.zookeeper_latency_ms >= settings.threshold(&ZOOKEEPER_LATENCY).max(1.0) {
            add_condition(
                &ZOOKEEPER_LATENCY,
                format!("ZooKeeper takes {:.0} ms to respond", self.zookeeper_latency_ms),
            );
        }
        if let Some((file, at)) = first_to_expire(&self.options.certificates) {
            let days = (at - now) as f64 / 86_400_000.0;
            if days <= settings.threshold(&CERTIFICATE) {
                let text =
                    if days < 0.0 { "has expired".into() } else { format!("expires in {days:.0} days") };
                add_condition(&CERTIFICATE, format!("a certificate in {} {text}", file.display()));
            }
        }

        conditions.extend(self.servers.evaluate(settings));
        conditions.retain(|condition| settings.is_enabled(condition.rule));
        let changes = leading.evaluator.step(settings, &conditions, now);
        leading.evaluator.forget(|name| settings.receivers.contains_key(name));
        leading.unjournaled_changes.extend(changes);
    }

    /// Evaluates the rules for ZooKeeper and leadership.
    fn local_conditions(
        &mut self,
        leads: bool,
        leader: Option<&LeaderDocument>,
        now: i64,
    ) -> Vec<AlertCondition> {
        let conditions_of = |rule, text| vec![AlertCondition::of_cluster(rule, text)];
        let own_id = self.handle.id().to_owned();
        let trouble = self.handle.cluster().trouble();
        if leads {
            self.has_leader = true;
            if !self.is_connected() {
                let why = trouble.unwrap_or_else(|| "has no connection to ZooKeeper".into());
                return conditions_of(&ZOOKEEPER_LOST, format!("the leader {own_id} {why}"));
            }
            return trouble
                .map_or_else(Vec::new, |why| conditions_of(&ZOOKEEPER_REFUSES, format!("{own_id} {why}")));
        }

        let last_leader = leader.map_or("", |leader| leader.leader.as_str());
        if !standby::is_first_standby(&self.candidates, last_leader, &own_id) {
            return Vec::new();
        }

        // Probe the leader at the candidate poll interval, and more often while there is none.
        if now - self.leader_probed_ms >= CANDIDATE_POLL_INTERVAL_MS || !self.has_leader {
            self.leader_probed_ms = now;
            let address =
                leader.filter(|leader| leader.leader != own_id).map(|leader| leader.rest_address.as_str());
            self.has_leader = address
                .filter(|address| !address.is_empty())
                .is_some_and(|address| standby::confirms_leadership(address, self.options.tls.as_ref()));
        }

        if self.has_leader {
            return Vec::new();
        }
        let last =
            if last_leader.is_empty() { String::new() } else { format!("; the last one was {last_leader}") };
        let why = trouble.map(|why| format!("; {own_id} {why}")).unwrap_or_default();
        conditions_of(&NO_LEADER, format!("there is no leading JobManager{last}{why}"))
    }

    fn on_event(&mut self, event: AlertingEvent) {
        match event {
            AlertingEvent::Servers(samples) => self.servers.record(samples),
            AlertingEvent::Disks(found) => (self.disks, self.disks_polled_ms) = (found, Some(now_ms())),
            AlertingEvent::ActionRequested(action, selector, author, reply) => {
                let result = self.apply_action(action, &selector, &author);
                self.pending_replies.push((reply, result));
            }
            AlertingEvent::Delivered(origin, receiver, id, outcome) => {
                let retry = self.delivery_retries.entry((origin, receiver.clone())).or_default();
                if !retry.end(&receiver, id, outcome, now_ms()) {
                    return;
                }
                match (origin, &mut self.leader_state) {
                    (MessageOrigin::Local, _) => self.local_evaluator.delivered(&receiver, id),
                    (MessageOrigin::Leader(epoch), Some(leading)) if leading.epoch == epoch => {
                        leading.evaluator.delivered(&receiver, id)
                    }
                    // The message belongs to an earlier epoch, so its delivery is not recorded. The next
                    // leader resends it.
                    _ => {}
                }
            }
        }
    }

    fn apply_action(
        &mut self,
        action: AlertAction,
        selector: &AlertSelector,
        author: &ActionAuthor,
    ) -> ActionResult {
        let now = now_ms();
        let leading = self
            .leader_state
            .as_mut()
            .ok_or("this JobManager is not the leader, or is not connected to ZooKeeper yet")?;

        let mut alerts = leading.evaluator.handle(action, selector, author, now)?;
        if action == AlertAction::Resolve {
            let change = |alert: &Alert| AlertChange {
                phase: AlertPhase::Resolved,
                alert: Alert {
                    text: format!("{} (resolved manually by {})", alert.text, author.name),
                    ..alert.clone()
                },
                at_ms: now,
                brings: BTreeMap::new(),
            };
            leading.unjournaled_changes.extend(alerts.iter().map(change));
        }

        alerts.extend(self.local_evaluator.handle(action, selector, author, now)?);
        Ok(alerts)
    }

    /// Responds to the pending actions, with an error if the state was not persisted.
    fn reply_to_actions(&mut self) {
        let is_persisted = self
            .leader_state
            .as_ref()
            .is_some_and(|leading| *leading.evaluator.state() == leading.persisted_state);
        for (reply, result) in std::mem::take(&mut self.pending_replies) {
            let not_persisted = || {
                Err("the change is in effect on this JobManager, but is not stored in ZooKeeper yet: it \
                 will be lost if the leader changes"
                    .into())
            };
            // Ignore a send error: the requester may have timed out.
            let _ =
                reply.send(result.and_then(|alerts| if is_persisted { Ok(alerts) } else { not_persisted() }));
        }
    }

    /// Persists the state if it has changed.
    fn persist_state(&mut self) {
        let is_connected = self.is_connected();
        let Some(leading) = &mut self.leader_state else { return };
        if *leading.evaluator.state() != leading.persisted_state {
            let Some(mut document) = leading.document.take() else { return };
            if !is_connected {
                return;
            }

            let state = leading.evaluator.state();
            match block_on(async { tokio::time::timeout(ZOOKEEPER_TIMEOUT, document.write(state)).await }) {
                Ok(Ok(())) => {
                    leading.persisted_state = state.clone();
                    leading.document = Some(document);
                }
                Ok(Err(error)) => {
                    return tracing::debug!("cannot store the alert state yet: {error}");
                }
                Err(_) => return,
            }
        }

        for change in std::mem::take(&mut leading.unjournaled_changes) {
            self.journal_change(&change);
        }
    }

    fn journal_change(&self, change: &AlertChange) {
        let kind = if change.phase == AlertPhase::Resolved { Kind::AlertResolved } else { Kind::AlertFiring };
        let subject = &change.alert.subject;
        let job =
            if subject.parse::<streamkeeper_dataflow::base::job_id::JobId>().is_ok() { subject } else { "" };
        self.handle
            .journal()
            .record(JournalEntry::new(kind).job(job).subject(&change.alert.rule).reason(&change.alert.text));
    }

    /// Starts the delivery of persisted messages.
    fn start_deliveries(&mut self) {
        let settings = self.settings();
        let now = now_ms();
        let leading = self
            .leader_state
            .as_ref()
            .filter(|leading| *leading.evaluator.state() == leading.persisted_state);
        let leading = leading.map(|leading| (MessageOrigin::Leader(leading.epoch), &leading.evaluator));
        for (origin, evaluator) in leading.into_iter().chain([(MessageOrigin::Local, &self.local_evaluator)])
        {
            let mut due: BTreeMap<&str, Cow<'_, AlertMessage>> =
                evaluator.due(&settings).map(|(name, message)| (name, Cow::Borrowed(message))).collect();
            for (name, receiver) in settings.receivers.iter().filter(|(_, receiver)| receiver.forgets()) {
                let retry = self.delivery_retries.entry((origin, name.clone())).or_default();
                let mut firing = evaluator.state().firing.iter();
                if retry.is_forgetting(now) && firing.any(|alert| receiver.wants(alert.severity())) {
                    due.entry(name).or_insert_with(|| Cow::Owned(evaluator.lasting(now)));
                }
            }

            for (name, message) in due {
                let retry = self.delivery_retries.entry((origin, name.to_owned())).or_default();
                if let Some(receiver) = settings.receivers.get(name)
                    && retry.is_free(now)
                {
                    let delivered_parts = retry.begin(message.id, now);
                    let receiver = receiver.clone();
                    let message = message.into_owned();
                    let events = self.events.clone();
                    let name = name.to_owned();
                    let sender = self.alerts.sender.clone();
                    let sending = std::thread::Builder::new().name("alert".into()).spawn(move || {
                        let outcome = deliver(&receiver, &message, &sender, &delivered_parts);
                        // If the alerting thread has stopped, the next leader resends the message.
                        let _ = events.send(AlertingEvent::Delivered(origin, name, message.id, outcome));
                    });
                    if let Err(error) = sending {
                        retry.is_busy = false;
                        warn!(Retry, "cannot start a thread to deliver an alert: {error}");
                    }
                }
            }
        }
    }

    fn publish_snapshot(&mut self) {
        let epoch = self.leader_state.as_ref().map(|leading| leading.epoch);
        self.delivery_retries.retain(|(origin, _), retry| {
            retry.is_busy
                || *origin == MessageOrigin::Local
                || epoch.map(MessageOrigin::Leader) == Some(*origin)
        });

        let settings = self.settings();
        let evaluators = || {
            self.leader_state
                .as_ref()
                .map(|leading| &leading.evaluator)
                .into_iter()
                .chain([&self.local_evaluator])
        };
        let receivers = settings.receivers.keys().map(|name| {
            let error = self
                .delivery_retries
                .iter()
                .filter(|((_, receiver), _)| receiver == name)
                .find_map(|(_, retry)| retry.error.clone());
            let waiting = evaluators().map(|evaluator| evaluator.waiting(name)).sum();
            (name.clone(), DeliveryStatus { waiting, error })
        });

        let receivers = receivers.collect();
        let firing = in_order(evaluators().flat_map(AlertEvaluator::firing).collect());
        let silences = self
            .leader_state
            .as_ref()
            .map_or_else(Vec::new, |leading| leading.evaluator.state().silences.clone());
        let mut snapshot = self.alerts.snapshot.lock();
        (snapshot.firing, snapshot.receivers, snapshot.silences) = (firing, receivers, silences);
    }
}
