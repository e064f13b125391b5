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
    CERTIFICATE, NO_LEADER, NO_STANDBY, TASKMANAGER_LOST, ZOOKEEPER_LATENCY, ZOOKEEPER_LOST,
    ZOOKEEPER_QUORUM, ZOOKEEPER_REFUSES,
};
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_cluster_alerts::state::{
    ActionAuthor, Alert, AlertChange, AlertMessage, AlertPhase, AlertSelector, AlertState,
};
use streamkeeper_coordination::WatchedSubtree;
use streamkeeper_coordination::alerts::{AlertDocument, AlertSettings};
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_files::path::is_remote;
use streamkeeper_zookeeper::{State as Session, block_on};

use super::certificates::first_to_expire;
use super::machines::{DiskUsage, TaskManagerTracker, disks, rejected_peers};
use super::observe::JobObservations;
use super::servers::{EnsembleMonitor, ServerSample, ask};
use super::{AlertOptions, Alerts, DeliveryStatus, standby};
use crate::error::{Error, Result};
use crate::jobmanager::JobManagerHandle;
use crate::jobmanager::view::ClusterView;
use crate::journal::{JournalEntry, Kind};
use crate::time::now_ms;

/// Time between two evaluations. It grows when an evaluation is slow.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(500);
const MAX_EVALUATION_INTERVAL: Duration = Duration::from_secs(10);

/// Evaluating the jobs takes at most 1/N of the time.
const DUTY_CYCLE_DIVISOR: u32 = 20;

/// How often the election candidates are read.
const CANDIDATE_POLL_INTERVAL_MS: i64 = 2_000;

/// How often the ZooKeeper servers are queried; they may log each query. It is shorter only if the alert
/// settings need an earlier result.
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
    Itself,
}

pub(super) enum AlertingEvent {
    /// The result of a delivery, with the receiver and the message id.
    Sent(MessageOrigin, String, u64, DeliveryResult),
    /// New samples of the ZooKeeper servers.
    Servers(Vec<ServerSample>),
    /// The usage of the checkpoint disks.
    Disks(Vec<DiskUsage>),
    /// An operator's action, with the channel for its result.
    Asked(AlertAction, AlertSelector, ActionAuthor, Outbox<ActionResult>),
}

/// The alerts that an operator's action affected, or why it failed.
type ActionResult = std::result::Result<Vec<Alert>, String>;

/// Sends events to the alerting thread.
pub(super) type AlertingSender = Outbox<AlertingEvent>;

/// The alerting state that this process has only while it leads.
struct LeaderAlerting {
    epoch: u64,
    core: AlertEvaluator,
    /// The alert state's document; `None` if it must be acquired again.
    document: Option<AlertDocument>,
    /// The last persisted state.
    kept: AlertState,
    /// State changes that are not in the journal yet.
    news: Vec<AlertChange>,
    memory: JobObservations,
    machines: TaskManagerTracker,
}

struct AlertingThread {
    handle: JobManagerHandle,
    options: AlertOptions,
    alerts: Alerts,
    events: AlertingSender,
    /// The results of actions, to be sent once the state is persisted.
    done: Vec<(Outbox<ActionResult>, ActionResult)>,
    settings: Option<WatchedSubtree<AlertSettings>>,
    leading: Option<LeaderAlerting>,
    /// The evaluator for alerts that cannot be stored in ZooKeeper.
    own: AlertEvaluator,
    ways: BTreeMap<(MessageOrigin, String), DeliveryRetry>,
    servers: EnsembleMonitor,
    disks: Vec<DiskUsage>,
    /// When the disks were last checked; `None` during a check, which may block on a file server.
    looked_at_disks: Option<i64>,
    candidates: Vec<String>,
    /// The latency of the last ZooKeeper request.
    answer_ms: f64,
    looked_at_candidates: i64,
    asked_servers: i64,
    /// Whether the known leader says that it leads, and when it was asked.
    is_led: bool,
    asked_leader: i64,
}

/// Spawns the alerting thread.
pub(super) fn start(
    handle: JobManagerHandle,
    options: AlertOptions,
    alerts: Alerts,
    inbox: Inbox<AlertingEvent>,
) -> Result<()> {
    // Local message ids start at the current time, so that they collide with no others.
    let own = AlertEvaluator::new(AlertState { last_id: now_ms().unsigned_abs(), ..AlertState::default() });
    let watch = AlertingThread {
        handle,
        options,
        events: alerts.events.clone(),
        alerts,
        done: Vec::new(),
        settings: None,
        leading: None,
        own,
        ways: BTreeMap::new(),
        servers: EnsembleMonitor::default(),
        disks: Vec::new(),
        looked_at_disks: Some(0),
        candidates: Vec::new(),
        answer_ms: 0.0,
        looked_at_candidates: 0,
        asked_servers: 0,
        is_led: true,
        asked_leader: 0,
    };
    std::thread::Builder::new()
        .name("alerts".into())
        .spawn(move || watch.run(&inbox))
        .map_err(Error::Thread)?;
    Ok(())
}

impl AlertingThread {
    fn run(mut self, inbox: &Inbox<AlertingEvent>) {
        let mut next = Instant::now() + EVALUATION_INTERVAL;
        loop {
            match inbox.recv_timeout(next.saturating_duration_since(Instant::now())) {
                Ok(event) => self.take(event),
                Err(RecvTimeoutError::Timeout) => {
                    // The JobManager has been stopped.
                    let Ok(took) = self.look() else { return };
                    next = Instant::now()
                        + (took * DUTY_CYCLE_DIVISOR).clamp(EVALUATION_INTERVAL, MAX_EVALUATION_INTERVAL);
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.keep();
            self.send();
            self.show();
            self.answer();
        }
    }

    fn is_connected(&self) -> bool {
        self.handle.cluster().zookeeper().status().state == Session::Connected
    }

    fn settings(&self) -> Arc<Settings> {
        self.alerts.lock().settings.clone()
    }

    /// Evaluates all rules. Returns the time spent on the jobs.
    fn look(&mut self) -> Result<Duration> {
        let now = now_ms();
        let mut took = Duration::ZERO;
        let (leads, leader) = self.handle.leadership()?;
        self.follow_settings();
        self.look_at_candidates(now);
        let epoch = leader
            .as_ref()
            .filter(|leader| leads && leader.leader == self.handle.id())
            .map(|leader| leader.epoch);
        let settings = self.settings();
        match epoch {
            Some(epoch) => self.begin_to_lead(epoch),
            None => self.leading = None,
        }
        if self.leading.is_some() {
            self.ask_servers(&settings, now);
            self.look_at_disks(now);
            let began = Instant::now();
            let view = self.handle.view()?;
            self.lead(&view, &settings, now);
            took = began.elapsed();
        }
        let mut causes = self.own_causes(leads, leader.as_ref(), now);
        causes.retain(|cause| settings.is_enabled(cause.rule));
        for change in self.own.step(&settings, &causes, now) {
            self.note(&change);
        }
        Ok(took)
    }

    /// Loads the settings as soon as ZooKeeper is available, and watches them.
    fn follow_settings(&mut self) {
        if self.settings.is_none() && self.is_connected() {
            let cluster = self.handle.cluster();
            let followed = block_on(async {
                tokio::time::timeout(ZOOKEEPER_TIMEOUT, cluster.watch_alert_settings()).await
            });
            match followed {
                Ok(Ok(followed)) => self.settings = Some(followed),
                Ok(Err(error)) => tracing::debug!("cannot read the alert settings: {error}"),
                Err(_) => {}
            }
        }
        let Some(known) = self.settings.as_ref().map(WatchedSubtree::peek) else { return };
        let mut shown = self.alerts.lock();
        let followed = known.followed();
        let revision = followed.in_force().map_or(0, |document| document.revision);
        if revision == shown.revision && shown.problem.as_deref() == followed.problem() {
            return;
        }
        shown.problem = followed.problem().map(str::to_owned);
        if let Some(document) = followed.in_force().filter(|_| revision != shown.revision) {
            match Settings::read(&document.data) {
                Ok(settings) => shown.settings = Arc::new(settings),
                Err(reason) => {
                    tracing::warn!("ignoring revision {revision} of the alert settings: {reason}");
                    shown.problem = Some(format!("revision {revision} is ignored: {reason}"));
                    return;
                }
            }
            shown.revision = revision;
        }
    }

    fn look_at_candidates(&mut self, now: i64) {
        if now - self.looked_at_candidates < CANDIDATE_POLL_INTERVAL_MS || !self.is_connected() {
            return;
        }
        self.looked_at_candidates = now;
        let cluster = self.handle.cluster();
        let began = Instant::now();
        let found = block_on(async {
            tokio::time::timeout(ZOOKEEPER_TIMEOUT, async {
                cluster.sync().await?;
                let took = began.elapsed();
                Ok::<_, streamkeeper_coordination::Error>((took, cluster.candidates().await?))
            })
            .await
        });
        match found {
            Ok(Ok((took, candidates))) => {
                self.answer_ms = took.as_secs_f64() * 1e3;
                self.candidates = candidates.into_iter().map(|candidate| candidate.id).collect();
            }
            Ok(Err(error)) => tracing::debug!("cannot read the election candidates: {error}"),
            Err(_) => self.answer_ms = ZOOKEEPER_TIMEOUT.as_secs_f64() * 1e3,
        }
    }

    /// Polls the ZooKeeper servers periodically. It uses a separate thread, because an unavailable server
    /// blocks it.
    fn ask_servers(&mut self, settings: &Settings, now: i64) {
        if now - self.asked_servers
            < settings.time_ms(&ZOOKEEPER_QUORUM).clamp(1_000, SERVER_POLL_INTERVAL_MS)
        {
            return;
        }
        self.asked_servers = now;
        let options = self.handle.cluster().zookeeper().options().clone();
        let events = self.events.clone();
        let asking = std::thread::Builder::new().name("alerts-servers".into()).spawn(move || {
            // The alerting thread may have stopped.
            let _ = events.send(AlertingEvent::Servers(ask(&options)));
        });
        if let Err(error) = asking {
            tracing::warn!("cannot query the ZooKeeper servers: {error}");
        }
    }

    /// Checks the usage of the checkpoint disks. It uses a separate thread, because an unavailable file
    /// server blocks it.
    fn look_at_disks(&mut self, now: i64) {
        let Some(directory) = self.options.checkpoints.clone().filter(|directory| !is_remote(directory))
        else {
            return;
        };
        if self.looked_at_disks.take_if(|last| now - *last >= DISK_POLL_INTERVAL_MS).is_none() {
            return;
        }
        let events = self.events.clone();
        let looking = std::thread::Builder::new().name("alerts-disks".into()).spawn(move || {
            // The directory may not exist before the first checkpoint.
            let disk = rustix::fs::statvfs(&directory).ok().map(|found| DiskUsage {
                directory,
                used: found.f_blocks.saturating_sub(found.f_bfree).saturating_mul(found.f_frsize),
                free: found.f_bavail.saturating_mul(found.f_frsize),
            });
            // The alerting thread may have stopped.
            let _ = events.send(AlertingEvent::Disks(disk.into_iter().collect()));
        });
        if let Err(error) = looking {
            tracing::warn!("cannot check the checkpoint disk: {error}");
            self.looked_at_disks = Some(now);
        }
    }

    /// Loads the previous leader's state, or acquires the document again after a failed write.
    fn begin_to_lead(&mut self, epoch: u64) {
        if self.leading.as_ref().is_some_and(|leading| leading.epoch == epoch && leading.document.is_some())
            || !self.is_connected()
        {
            return;
        }
        let (cluster, id) = (self.handle.cluster(), self.handle.id());
        let taken = block_on(async {
            tokio::time::timeout(ZOOKEEPER_TIMEOUT, AlertDocument::take::<AlertState>(cluster, id, epoch))
                .await
        });
        match taken {
            Ok(Ok(Some((document, kept)))) => {
                let kept = kept.unwrap_or_default();
                match self.leading.as_mut().filter(|leading| leading.epoch == epoch) {
                    Some(leading) => (leading.document, leading.kept) = (Some(document), kept),
                    None => {
                        let core = AlertEvaluator::new(kept.clone());
                        let (memory, machines) = (JobObservations::default(), TaskManagerTracker::default());
                        let document = Some(document);
                        self.leading = Some(LeaderAlerting {
                            epoch,
                            core,
                            document,
                            kept,
                            news: Vec::new(),
                            memory,
                            machines,
                        });
                    }
                }
            }
            Ok(Ok(None)) => self.leading = None,
            Ok(Err(error)) => tracing::debug!("cannot read the alert state: {error}"),
            Err(_) => {}
        }
    }

    fn lead(&mut self, view: &ClusterView, settings: &Settings, now: i64) {
        let Some(leading) = &mut self.leading else { return };
        let mut causes = leading.memory.look(view, settings, now);
        causes.extend(leading.machines.look(view, settings, now));
        causes.extend(disks(&self.disks, settings));
        causes.extend(rejected_peers(&self.handle.rejected_peers()));
        let mut of_cluster = |rule, text| causes.push(AlertCondition::of_cluster(rule, text));
        leading.core.see_beside(&self.own.state().firing);
        let workers = view.task_managers.iter().filter(|worker| worker.connected).count();
        if let Some(expected) = leading.core.fewer(&TASKMANAGER_LOST, workers as u64, BASELINE_RESET_MS, now)
        {
            let lost = match leading.machines.lost(expected - workers as u64) {
                names if names.is_empty() => String::new(),
                names => format!("; last lost: {names}"),
            };
            let are = if workers == 1 { "TaskManager is" } else { "TaskManagers are" };
            let text = format!("{workers} {are} connected, down from {expected}{lost}");
            of_cluster(&TASKMANAGER_LOST, text);
        }
        let managers = self.candidates.len();
        // No JobManager is known before the first poll.
        if managers > 0
            && let Some(expected) = leading.core.fewer(&NO_STANDBY, managers as u64, BASELINE_RESET_MS, now)
            && managers == 1
        {
            of_cluster(
                &NO_STANDBY,
                format!("1 JobManager and no standby; there were {expected} JobManagers"),
            );
        }
        if self.answer_ms >= settings.threshold(&ZOOKEEPER_LATENCY).max(1.0) {
            of_cluster(&ZOOKEEPER_LATENCY, format!("ZooKeeper takes {:.0} ms to respond", self.answer_ms));
        }
        if let Some((file, at)) = first_to_expire(&self.options.certificates) {
            let days = (at - now) as f64 / 86_400_000.0;
            if days <= settings.threshold(&CERTIFICATE) {
                let text =
                    if days < 0.0 { "has expired".into() } else { format!("expires in {days:.0} days") };
                of_cluster(&CERTIFICATE, format!("a certificate in {} {text}", file.display()));
            }
        }
        causes.extend(self.servers.judge(settings));
        causes.retain(|cause| settings.is_enabled(cause.rule));
        let changes = leading.core.step(settings, &causes, now);
        leading.core.forget(|name| settings.receivers.contains_key(name));
        leading.news.extend(changes);
    }

    /// Evaluates the rules for ZooKeeper and leadership.
    fn own_causes(&mut self, leads: bool, leader: Option<&LeaderDocument>, now: i64) -> Vec<AlertCondition> {
        let cause = |rule, text| vec![AlertCondition::of_cluster(rule, text)];
        let me = self.handle.id().to_owned();
        let trouble = self.handle.cluster().trouble();
        if leads {
            self.is_led = true;
            if !self.is_connected() {
                let why = trouble.unwrap_or_else(|| "has no connection to ZooKeeper".into());
                return cause(&ZOOKEEPER_LOST, format!("the leader {me} {why}"));
            }
            return trouble.map_or_else(Vec::new, |why| cause(&ZOOKEEPER_REFUSES, format!("{me} {why}")));
        }
        let led = leader.map_or("", |leader| leader.leader.as_str());
        if !standby::is_first(&self.candidates, led, &me) {
            return Vec::new();
        }
        // Probe the leader at the candidate poll interval, and more often while there is none.
        if now - self.asked_leader >= CANDIDATE_POLL_INTERVAL_MS || !self.is_led {
            self.asked_leader = now;
            let address =
                leader.filter(|leader| leader.leader != me).map(|leader| leader.rest_address.as_str());
            self.is_led = address
                .filter(|address| !address.is_empty())
                .is_some_and(|address| standby::leads(address, self.options.tls.as_ref()));
        }
        if self.is_led {
            return Vec::new();
        }
        let last = if led.is_empty() { String::new() } else { format!("; the last one was {led}") };
        let why = trouble.map(|why| format!("; {me} {why}")).unwrap_or_default();
        cause(&NO_LEADER, format!("there is no leading JobManager{last}{why}"))
    }

    fn take(&mut self, event: AlertingEvent) {
        match event {
            AlertingEvent::Servers(told) => self.servers.take(told),
            AlertingEvent::Disks(found) => (self.disks, self.looked_at_disks) = (found, Some(now_ms())),
            AlertingEvent::Asked(act, chosen, by, asks) => {
                let done = self.act(act, &chosen, &by);
                self.done.push((asks, done));
            }
            AlertingEvent::Sent(by, receiver, id, outcome) => {
                let way = self.ways.entry((by, receiver.clone())).or_default();
                if !way.end(&receiver, id, outcome, now_ms()) {
                    return;
                }
                match (by, &mut self.leading) {
                    (MessageOrigin::Itself, _) => self.own.delivered(&receiver, id),
                    (MessageOrigin::Leader(epoch), Some(leading)) if leading.epoch == epoch => {
                        leading.core.delivered(&receiver, id)
                    }
                    // The next leader sends it again.
                    _ => {}
                }
            }
        }
    }

    fn act(&mut self, act: AlertAction, chosen: &AlertSelector, by: &ActionAuthor) -> ActionResult {
        let now = now_ms();
        let leading = self
            .leading
            .as_mut()
            .ok_or("this JobManager is not the leader, or is not connected to ZooKeeper yet")?;
        let mut alerts = leading.core.handle(act, chosen, by, now)?;
        if act == AlertAction::Resolve {
            let change = |alert: &Alert| AlertChange {
                phase: AlertPhase::Resolved,
                alert: Alert {
                    text: format!("{} (resolved manually by {})", alert.text, by.name),
                    ..alert.clone()
                },
                at_ms: now,
                brings: BTreeMap::new(),
            };
            leading.news.extend(alerts.iter().map(change));
        }
        alerts.extend(self.own.handle(act, chosen, by, now)?);
        Ok(alerts)
    }

    /// Responds to the pending actions, with an error if the state was not persisted.
    fn answer(&mut self) {
        let is_kept = self.leading.as_ref().is_some_and(|leading| *leading.core.state() == leading.kept);
        for (asks, done) in std::mem::take(&mut self.done) {
            let unkept = || {
                Err("the change is in effect on this JobManager, but is not stored in ZooKeeper yet: it \
                 will be lost if the leader changes"
                    .into())
            };
            // The requester may be gone.
            let _ = asks.send(done.and_then(|alerts| if is_kept { Ok(alerts) } else { unkept() }));
        }
    }

    /// Persists the state if it has changed.
    fn keep(&mut self) {
        let is_connected = self.is_connected();
        let Some(leading) = &mut self.leading else { return };
        if *leading.core.state() != leading.kept {
            let Some(mut document) = leading.document.take().filter(|_| is_connected) else { return };
            let state = leading.core.state();
            match block_on(async { tokio::time::timeout(ZOOKEEPER_TIMEOUT, document.write(state)).await }) {
                Ok(Ok(())) => {
                    leading.kept = state.clone();
                    leading.document = Some(document);
                }
                Ok(Err(error)) => {
                    return tracing::debug!("cannot store the alert state yet: {error}");
                }
                Err(_) => return,
            }
        }
        for change in std::mem::take(&mut leading.news) {
            self.note(&change);
        }
    }

    fn note(&self, change: &AlertChange) {
        let kind = if change.phase == AlertPhase::Resolved { Kind::AlertResolved } else { Kind::AlertFiring };
        let subject = &change.alert.subject;
        let job = if subject.parse::<crate::job_id::JobId>().is_ok() { subject } else { "" };
        self.handle
            .journal()
            .record(JournalEntry::new(kind).job(job).subject(&change.alert.rule).reason(&change.alert.text));
    }

    /// Starts the delivery of persisted messages.
    fn send(&mut self) {
        let (settings, now) = (self.settings(), now_ms());
        let leading = self.leading.as_ref().filter(|leading| *leading.core.state() == leading.kept);
        let leading = leading.map(|leading| (MessageOrigin::Leader(leading.epoch), &leading.core));
        for (by, core) in leading.into_iter().chain([(MessageOrigin::Itself, &self.own)]) {
            let mut due: BTreeMap<&str, Cow<'_, AlertMessage>> =
                core.due(&settings).map(|(name, message)| (name, Cow::Borrowed(message))).collect();
            for (name, receiver) in settings.receivers.iter().filter(|(_, receiver)| receiver.forgets()) {
                let way = self.ways.entry((by, name.clone())).or_default();
                let mut lasting = core.state().firing.iter();
                if way.is_forgetting(now) && lasting.any(|alert| receiver.wants(alert.severity())) {
                    due.entry(name).or_insert_with(|| Cow::Owned(core.lasting(now)));
                }
            }
            for (name, message) in due {
                let way = self.ways.entry((by, name.to_owned())).or_default();
                if let Some(receiver) = settings.receivers.get(name).filter(|_| way.is_free(now)) {
                    let taken = way.begin(message.id, now);
                    let (receiver, message) = (receiver.clone(), message.into_owned());
                    let (events, name, sender) =
                        (self.events.clone(), name.to_owned(), self.alerts.sender.clone());
                    let sending = std::thread::Builder::new().name("alert".into()).spawn(move || {
                        let outcome = deliver(&receiver, &message, &sender, &taken);
                        // If the alerting thread has stopped, the next leader resends the message.
                        let _ = events.send(AlertingEvent::Sent(by, name, message.id, outcome));
                    });
                    if let Err(error) = sending {
                        way.is_busy = false;
                        tracing::warn!("cannot start a thread to deliver an alert: {error}");
                    }
                }
            }
        }
    }

    fn show(&mut self) {
        let epoch = self.leading.as_ref().map(|leading| leading.epoch);
        self.ways.retain(|(by, _), way| {
            way.is_busy || *by == MessageOrigin::Itself || epoch.map(MessageOrigin::Leader) == Some(*by)
        });
        let settings = self.settings();
        let cores = || self.leading.as_ref().map(|leading| &leading.core).into_iter().chain([&self.own]);
        let receivers = settings.receivers.keys().map(|name| {
            let error = self.ways.iter().find_map(|((_, of), way)| way.error.clone().filter(|_| of == name));
            let waiting = cores().map(|core| core.waiting(name)).sum();
            (name.clone(), DeliveryStatus { waiting, error })
        });
        let receivers = receivers.collect();
        let firing = in_order(cores().flat_map(AlertEvaluator::firing).collect());
        let silences =
            self.leading.as_ref().map_or_else(Vec::new, |leading| leading.core.state().silences.clone());
        let mut shown = self.alerts.lock();
        (shown.firing, shown.receivers, shown.silences) = (firing, receivers, silences);
    }
}
