//! Runs an election candidate against ZooKeeper: executes the state machine's actions, and feeds it events.

use std::collections::VecDeque;
use std::future::{Future, pending};
use std::pin::Pin;

use ring::rand::{SecureRandom, SystemRandom};
use serde::Serialize;
use serde_json::Value;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{
    CreateMode, Error as ZkError, Multi, SpawnedTask, State, Status, Watch, WatchMode, spawn,
};
use tokio::sync::{mpsc, watch};

use super::core::{AcquireTransaction, Action, Candidate, CandidateRole, ElectionSnapshot, Event};
use super::documents::CandidateInfo;
use super::{LeaderDocument, Leadership};
use crate::cluster::Cluster;
use crate::document;
use crate::error::{Error, Result};
use crate::layout::validate_name;

/// Capacity of the queue of requests to depose a leader.
const DEPOSE_QUEUE_CAPACITY: usize = 16;

/// The contents of a latch node.
#[derive(Serialize)]
struct LatchDocument {
    #[serde(flatten)]
    candidate: CandidateInfo,
    #[serde(skip_serializing_if = "Value::is_null")]
    details: Value,
}

/// A candidate's current role in the election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionState {
    /// The candidate is not the leader.
    Standby,
    /// The candidate is the leader.
    Leading(Leadership),
    /// The leader has lost its ZooKeeper connection, and must not write.
    Suspended(Leadership),
}

/// A change of a candidate's leadership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionEvent {
    /// The candidate has become the leader.
    Granted(Leadership),
    /// The connection is lost. Writes must wait, but the leader's other work continues.
    Suspended,
    /// The connection is restored, and the candidate is still the leader.
    Resumed,
    /// The candidate is no longer the leader.
    Revoked,
}

/// A candidate, which takes part in the election, and may be the leader, until it is dropped. Its latch node,
/// which blocks other candidates, is removed with its session or by [`Election::resign`].
#[derive(Debug)]
pub struct Election {
    state: watch::Receiver<ElectionState>,
    last_seen_state: ElectionState,
    events: VecDeque<ElectionEvent>,
    commands: mpsc::Sender<String>,
    cluster: Cluster,
    guid: String,
    task: SpawnedTask,
}

impl Election {
    /// Joins the election.
    ///
    /// # Errors
    /// [`Error::InvalidName`] if the id is not a valid znode name; [`Error::ZooKeeper`].
    pub fn start(cluster: Cluster, candidate: CandidateInfo) -> Result<Self> {
        Self::start_with_details(cluster, candidate, Value::Null)
    }

    /// As [`Self::start`], and publishes `details` in the candidate's znode.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_with_details(cluster: Cluster, candidate: CandidateInfo, details: Value) -> Result<Self> {
        validate_name("JobManager", &candidate.id)?;
        let template = LeaderDocument {
            leader: candidate.id.clone(),
            rpc_address: candidate.rpc_address.clone(),
            rest_address: candidate.rest_address.clone(),
            ..LeaderDocument::default()
        };

        let (commands, command_receiver) = mpsc::channel(DEPOSE_QUEUE_CAPACITY);
        let (state, state_receiver) = watch::channel(ElectionState::Standby);
        let epoch = cluster.zookeeper().watch(&cluster.layout().epoch(), WatchMode::Node)?;
        let guid = guid()?;
        let task = Task {
            core: Candidate::new(template, guid.clone()),
            latch: document::encode(&cluster.layout().latches(), &LatchDocument { candidate, details })?,
            cluster: cluster.clone(),
            epoch_watch: epoch,
            watched_latch: None,
            state,
        };
        let task = spawn(task.run(command_receiver))?;

        let initial_state = ElectionState::Standby;
        let events = VecDeque::new();
        Ok(Self {
            state: state_receiver,
            last_seen_state: initial_state,
            events,
            commands,
            cluster,
            guid,
            task,
        })
    }

    /// The candidate's current state.
    pub fn state(&self) -> ElectionState {
        self.state.borrow().clone()
    }

    /// Waits for the next leadership event. Superseded changes may be skipped, but the current leadership is
    /// always reported as granted, after the previous one is reported as revoked. Cancel safe.
    ///
    /// # Errors
    /// [`Error::WatchEnded`] when the ZooKeeper handle was closed.
    pub async fn next(&mut self) -> Result<ElectionEvent> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }

            let ended = self.state.changed().await.is_err();
            let current = self.state.borrow_and_update().clone();
            self.events = events_between(&self.last_seen_state, &current).into();
            self.last_seen_state = current;
            if ended && self.events.is_empty() {
                return Err(Error::WatchEnded {
                    what: "the election".into(),
                    reason: "the ZooKeeper handle is closed".into(),
                });
            }
        }
    }

    /// Requests a failover from `leader`, whose process (not just its connection) is known to be dead.
    /// Returns immediately, and has no effect if the leader has changed. The failover fences the old leader,
    /// so it is safe even if that process is alive.
    pub fn depose(&self, leader: &str) {
        if self.commands.try_send(leader.to_owned()).is_err() {
            warn!(Speed, "cannot depose {leader}: too many such requests are queued");
        }
    }
}

impl Election {
    /// Leaves the election, so that the next candidate becomes the leader immediately. Call it before closing
    /// the session.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`] if the latch node cannot be deleted. It is then removed when the session ends.
    pub async fn resign(mut self) -> Result<()> {
        drop(self.task);
        // Wait for the task to stop, which revokes its leadership.
        while self.state.changed().await.is_ok() {}

        self.cluster.sync().await?;
        let (names, _) = self.cluster.zookeeper().children(&self.cluster.layout().latches()).await?;
        for name in names.iter().filter(|name| name.starts_with(&self.guid)) {
            match self.cluster.zookeeper().delete(&self.cluster.layout().latch(name), None).await {
                Ok(()) | Err(ZkError::NoNode { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Returns the leadership held in `state`, and whether the leader is connected.
fn held_leadership(state: &ElectionState) -> Option<(Leadership, bool)> {
    match state {
        ElectionState::Standby => None,
        ElectionState::Leading(leadership) => Some((leadership.clone(), true)),
        ElectionState::Suspended(leadership) => Some((leadership.clone(), false)),
    }
}

/// Returns the events that lead from one state to the other.
fn events_between(before: &ElectionState, current: &ElectionState) -> Vec<ElectionEvent> {
    match (held_leadership(before), held_leadership(current)) {
        (Some((old, was_connected)), Some((new, is_connected))) if old == new => {
            match (was_connected, is_connected) {
                (true, false) => vec![ElectionEvent::Suspended],
                (false, true) => vec![ElectionEvent::Resumed],
                _ => Vec::new(),
            }
        }
        (old, new) => {
            let mut events: Vec<_> = old.map(|_| ElectionEvent::Revoked).into_iter().collect();
            if let Some((new, connected)) = new {
                events.push(ElectionEvent::Granted(new));
                if !connected {
                    events.push(ElectionEvent::Suspended);
                }
            }
            events
        }
    }
}

/// Generates a unique id from 128 random bits.
fn guid() -> Result<String> {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Error::Secret("the system random number generator failed".into()))?;
    Ok(hex::encode(bytes))
}

type PendingAction = Pin<Box<dyn Future<Output = Event> + Send>>;

struct Task {
    core: Candidate,
    cluster: Cluster,
    /// The content of this candidate's latch node.
    latch: Vec<u8>,
    epoch_watch: Watch,
    watched_latch: Option<(String, Watch)>,
    state: watch::Sender<ElectionState>,
}

impl Task {
    async fn run(mut self, mut commands: mpsc::Receiver<String>) {
        let mut status = self.cluster.zookeeper().watch_status();
        let mut last_status = *status.borrow_and_update();
        let mut running: Option<PendingAction> = None;
        let mut event = session_event(None, last_status);

        loop {
            if let Some(event) = event.take()
                && let Some(action) = self.step_and_publish_role(event)
            {
                running = Some(Box::pin(perform(self.cluster.clone(), action, self.latch.clone())));
            }

            event = tokio::select! {
                changed = status.changed() => {
                    let current = *status.borrow_and_update();
                    if changed.is_err() || current.state == State::Closed {
                        break;
                    }
                    let event = session_event(Some(last_status), current);
                    last_status = current;
                    event
                }
                done = wait_for_action(&mut running) => {
                    running = None;
                    Some(done)
                }
                notification = self.epoch_watch.next() => match notification {
                    Some(Ok(_)) => Some(Event::Changed),
                    _ => break,
                },
                () = wait_for_latch(&mut self.watched_latch) => Some(Event::Changed),
                command = commands.recv() => match command {
                    Some(leader) => Some(Event::Depose(leader)),
                    None => break,
                },
            };
        }
    }

    fn step_and_publish_role(&mut self, event: Event) -> Option<Action> {
        tracing::trace!(?event, "election");
        let action = self.core.step(event);

        let watched = self.core.watched();
        if watched != self.watched_latch.as_ref().map(|(name, _)| name.as_str()) {
            self.watched_latch = watched.and_then(|name| {
                let path = self.cluster.layout().latch(name);
                let watch = self.cluster.zookeeper().watch(&path, WatchMode::Node).ok()?;
                Some((name.to_owned(), watch))
            });
        }

        self.publish_role(self.core.role());
        action
    }

    /// Publishes the candidate's role if it has changed, and revokes a leadership that has ended.
    fn publish_role(&self, role: CandidateRole) {
        self.state.send_if_modified(|state| {
            let old = match state {
                ElectionState::Standby => None,
                ElectionState::Leading(leadership) | ElectionState::Suspended(leadership) => {
                    Some(leadership.clone())
                }
            };
            let (held, connected) = match &role {
                CandidateRole::Standby => (None, false),
                CandidateRole::Leading(held) => (Some(held), true),
                CandidateRole::Suspended(held) => (Some(held), false),
            };

            let leadership = held.map(|held| match &old {
                Some(old) if old.is_same_leadership(held) => old.clone(),
                _ => Leadership::new(self.cluster.clone(), held),
            });
            if let Some(old) = old.filter(|old| leadership.as_ref() != Some(old)) {
                tracing::info!("epoch {} has ended", old.epoch());
                old.revoke();
            }

            let new = match leadership {
                None => ElectionState::Standby,
                Some(leadership) if connected => ElectionState::Leading(leadership),
                Some(leadership) => ElectionState::Suspended(leadership),
            };
            let modified = new != *state;
            *state = new;
            modified
        });
    }
}

/// Revokes the leadership when the task ends, including when it is aborted.
impl Drop for Task {
    fn drop(&mut self) {
        self.publish_role(CandidateRole::Standby);
    }
}

/// Translates a change of the session's status into an event for the state machine.
fn session_event(before: Option<Status>, current: Status) -> Option<Event> {
    match current.state {
        State::Connected if before.is_none_or(|before| before.connections != current.connections) => {
            Some(Event::Connected(current.generation))
        }
        State::Connected => None,
        State::Suspended => Some(Event::Suspended),
        State::Lost | State::Closed => Some(Event::Lost),
    }
}

async fn wait_for_action(running: &mut Option<PendingAction>) -> Event {
    match running {
        Some(running) => running.await,
        None => pending().await,
    }
}

/// Waits for an event on the watched latch node.
async fn wait_for_latch(watched: &mut Option<(String, Watch)>) {
    match watched {
        Some((_, watch)) => match watch.next().await {
            Some(Ok(_)) => {}
            // This watch has ended, so wait forever. The watch on `leader/epoch` ends as well, and that stops
            // the task.
            _ => pending().await,
        },
        None => pending().await,
    }
}

async fn perform(cluster: Cluster, action: Action, latch: Vec<u8>) -> Event {
    let operation = match &action {
        Action::ReadState => "read the current leader",
        Action::Join(_) | Action::Remove(_) => "join the leader election",
        Action::Acquire(_) => "become the leader",
    };
    let result = match &action {
        Action::ReadState => match read_state(&cluster).await {
            Ok(snapshot) => {
                cluster.has_succeeded(operation);
                return Event::StateRead(snapshot);
            }
            Err(Error::ZooKeeper(ZkError::NoNode { path })) => {
                tracing::error!("{path} was deleted, which must never be done; recreating it");
                cluster.create_missing_znodes().await
            }
            Err(error) => Err(error),
        },
        Action::Join(prefix) => {
            let path = cluster.layout().latch(prefix);
            let created = cluster.zookeeper().create(&path, latch, CreateMode::EphemeralSequential).await;
            created.map(drop).map_err(Error::from)
        }
        Action::Remove(name) => {
            cluster.zookeeper().delete(&cluster.layout().latch(name), None).await.map_err(Error::from)
        }
        Action::Acquire(transaction) => acquire_leadership(&cluster, transaction).await,
    };

    match result {
        Ok(()) => cluster.has_succeeded(operation),
        Err(error) => tokio::time::sleep(cluster.has_failed(operation, &error)).await,
    }
    Event::ActionFinished
}

async fn read_state(cluster: &Cluster) -> Result<ElectionSnapshot> {
    cluster.sync().await?;
    let path = cluster.layout().epoch();
    let (text, stat) = cluster.zookeeper().get(&path).await?;
    let document = document::decode(&text)
        .inspect_err(|reason| tracing::error!("ignoring {path}: {reason}; the next leader replaces it"));
    let (latches, _) = cluster.zookeeper().children(&cluster.layout().latches()).await?;
    Ok(ElectionSnapshot { document: document.ok(), version: stat.version, latches })
}

async fn acquire_leadership(cluster: &Cluster, transaction: &AcquireTransaction) -> Result<()> {
    let layout = cluster.layout();
    let text = document::encode(&layout.epoch(), &transaction.document)?;

    // Accept any version of the latch node, because its existence proves that the session is alive.
    let mut multi = Multi::new().check(&layout.latch(&transaction.document.latch), -1);
    if let Some(deposed) = &transaction.delete {
        multi = multi.delete(&layout.latch(deposed), None);
    }

    cluster.zookeeper().multi(multi.set(&layout.epoch(), text, Some(transaction.version))).await?;
    tracing::info!("{} is the leader in epoch {}", transaction.document.leader, transaction.document.epoch);
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamkeeper_keeper::server::{Keeper, ServerOptions};
    use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

    use super::*;
    use crate::layout::Layout;

    #[test]
    fn acquiring_leadership_requires_latch_node_and_current_version() {
        let keeper = Keeper::start(ServerOptions::default()).expect("starts");
        let address = keeper.client_address().expect("listens");
        block_on(async {
            let zookeeper = ZooKeeper::connect(Options::new(address.to_string())).await.expect("connects");
            let cluster = Cluster::open(zookeeper, Layout::default()).await.expect("opens");
            let template = LeaderDocument { epoch: 1, leader: "me".into(), ..LeaderDocument::default() };
            let transaction = |latch: &str, version, delete: Option<&str>| AcquireTransaction {
                document: LeaderDocument { latch: latch.into(), ..template.clone() },
                version,
                delete: delete.map(str::to_owned),
            };
            for latch in ["a", "b"] {
                let path = cluster.layout().latch(latch);
                cluster.zookeeper().create(&path, "", CreateMode::Ephemeral).await.expect("created");
            }
            for rejected in
                [transaction("gone", 0, None), transaction("a", 1, None), transaction("a", 0, Some("gone"))]
            {
                assert!(acquire_leadership(&cluster, &rejected).await.is_err(), "{rejected:?}");
            }
            let snapshot = read_state(&cluster).await.expect("the election state should be readable");
            assert_eq!((snapshot.document, snapshot.version), (Some(LeaderDocument::default()), 0));
            acquire_leadership(&cluster, &transaction("a", 0, Some("b")))
                .await
                .expect("leadership should be acquired");
            let snapshot = read_state(&cluster).await.expect("the election state should be readable");
            assert_eq!((snapshot.document, snapshot.version), (Some(transaction("a", 0, None).document), 1));
            assert_eq!(snapshot.latches, ["a"]);
        });
    }

    #[test]
    fn state_transitions_map_to_leadership_events() {
        let zookeeper = ZooKeeper::open(Options::new("127.0.0.1:1")).expect("opens");
        let cluster = Cluster::at(zookeeper, Layout::default());

        let led_in = |epoch| {
            let document = LeaderDocument { epoch, ..LeaderDocument::default() };
            Leadership::new(cluster.clone(), &super::super::core::HeldLeadership { document, version: 1 })
        };
        let old = led_in(1);
        let new = led_in(2);

        let leading = |leadership: &Leadership| ElectionState::Leading(leadership.clone());
        let suspended = |leadership: &Leadership| ElectionState::Suspended(leadership.clone());
        let granted = |leadership: &Leadership| ElectionEvent::Granted(leadership.clone());
        use ElectionEvent::{Resumed, Revoked, Suspended};

        for (before, current, events) in [
            (ElectionState::Standby, leading(&old), vec![granted(&old)]),
            (ElectionState::Standby, suspended(&old), vec![granted(&old), Suspended]),
            (leading(&old), suspended(&old), vec![Suspended]),
            (suspended(&old), leading(&old), vec![Resumed]),
            (leading(&old), leading(&old), vec![]),
            (suspended(&old), ElectionState::Standby, vec![Revoked]),
            (leading(&old), leading(&new), vec![Revoked, granted(&new)]),
            (suspended(&old), suspended(&new), vec![Revoked, granted(&new), Suspended]),
        ] {
            assert_eq!(events_between(&before, &current), events, "{before:?} {current:?}");
        }
    }
}
