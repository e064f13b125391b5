//! Simulates leader election against a small model of ZooKeeper, with seeded faults: delayed or lost requests
//! and responses, lost connections, sessions that expire whether or not their client is connected, crashes,
//! and live leaders that are deposed.
//!
//! Checked invariants: only the leader named in `leader/epoch` can complete a fenced write. Epochs increase
//! monotonically. No candidate replaces a leader whose latch node exists, unless it was instructed to depose
//! it. Once the faults stop, there is one leader, all candidates know it, and each has one latch node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use streamkeeper_test_rounds::Random;

use super::LeaderDocument;
use super::core::{Action, Candidate, CandidateRole, ElectionSnapshot, Event};

const CANDIDATES: usize = 3;
const STEPS: usize = 600;

#[derive(Debug, Clone)]
enum Request {
    ReadEpoch,
    ReadLatches {
        document: LeaderDocument,
        version: i32,
    },
    Do(Action),
    /// A fenced write by the leader of this epoch.
    Write {
        leader: String,
        epoch: u64,
        version: i32,
    },
}

#[derive(Debug, Clone)]
enum Response {
    Epoch(LeaderDocument, i32),
    Latches(ElectionSnapshot),
    Done,
    Watch,
}

/// The state of the simulated ZooKeeper.
#[derive(Default)]
struct Server {
    document: LeaderDocument,
    version: i32,
    latches: BTreeMap<String, u64>,
    sequence: u64,
    sessions: BTreeSet<u64>,
    last_session: u64,
    deposed: BTreeSet<String>,
    accepted_writes: usize,
}

impl Server {
    fn new_session(&mut self) -> u64 {
        self.last_session += 1;
        self.sessions.insert(self.last_session);
        self.last_session
    }

    /// Executes a request of `session`. Returns the response and the names of the changed znodes.
    fn apply(&mut self, session: u64, request: Request) -> (Option<Response>, Vec<String>) {
        let mut changed = Vec::new();
        if !self.sessions.contains(&session) {
            return (None, changed);
        }

        let response = match request {
            Request::ReadEpoch => Response::Epoch(self.document.clone(), self.version),
            Request::ReadLatches { document, version } => {
                let latches = self.latches.keys().cloned().collect();
                Response::Latches(ElectionSnapshot { document: Some(document), version, latches })
            }
            Request::Do(Action::ReadState) => unreachable!("reading the election state takes two requests"),
            Request::Do(Action::Join(prefix)) => {
                let name = format!("{prefix}{:010}", self.sequence);
                self.sequence += 1;
                self.latches.insert(name.clone(), session);
                changed.push(name);
                Response::Done
            }
            Request::Do(Action::Remove(name)) => {
                self.latches.remove(&name);
                changed.push(name);
                Response::Done
            }
            Request::Do(Action::Acquire(transaction)) => {
                let exists = |name: &String| self.latches.contains_key(name);
                let checks_pass = exists(&transaction.document.latch)
                    && transaction.delete.as_ref().is_none_or(exists)
                    && transaction.version == self.version;
                if checks_pass {
                    assert!(transaction.document.epoch > self.document.epoch, "the epoch goes back");
                    let old = &self.document;
                    assert!(
                        !self.latches.contains_key(&old.latch)
                            || old.leader == transaction.document.leader
                            || (self.deposed.contains(&old.leader)
                                && transaction.delete.as_ref() == Some(&old.latch)),
                        "a live leader was replaced"
                    );

                    if let Some(name) = transaction.delete {
                        self.latches.remove(&name);
                        changed.push(name);
                    }
                    self.document = transaction.document;
                    self.version += 1;
                    changed.push("epoch".to_owned());
                }
                Response::Done
            }
            Request::Write { leader, epoch, version } => {
                if version == self.version {
                    let writer = (&leader, epoch);
                    assert_eq!(writer, (&self.document.leader, self.document.epoch), "two leaders write");
                    self.accepted_writes += 1;
                }
                Response::Done
            }
        };
        (Some(response), changed)
    }

    fn expire(&mut self, session: u64) -> Vec<String> {
        self.sessions.remove(&session);
        let deleted =
            self.latches.iter().filter(|(_, owner)| **owner == session).map(|(name, _)| name.clone());
        let deleted: Vec<String> = deleted.collect();
        self.latches.retain(|_, owner| *owner != session);
        deleted
    }
}

struct Client {
    id: String,
    core: Candidate,
    session: u64,
    generation: u64,
    connected: bool,
    requests: VecDeque<Request>,
    responses: VecDeque<Response>,
    watched: Option<String>,
}

impl Client {
    fn new(incarnation: usize, session: u64) -> Self {
        let id = format!("jm-{incarnation}");
        let template = LeaderDocument { leader: id.clone(), ..LeaderDocument::default() };
        Self {
            core: Candidate::new(template, format!("guid{incarnation}")),
            id,
            session,
            generation: 1,
            connected: false,
            requests: VecDeque::new(),
            responses: VecDeque::new(),
            watched: None,
        }
    }

    fn step(&mut self, event: Event) {
        match self.core.step(event) {
            Some(Action::ReadState) => self.requests.push_back(Request::ReadEpoch),
            Some(action) => self.requests.push_back(Request::Do(action)),
            None => {}
        }

        let watched = self.core.watched().map(str::to_owned);
        if watched != self.watched {
            self.watched = watched;
            // A new watch fires once when it is registered.
            if self.watched.is_some() && self.connected {
                self.responses.push_back(Response::Watch);
            }
        }
        assert!(
            self.connected || !matches!(self.core.role(), CandidateRole::Leading(_)),
            "leads without a connection"
        );
    }

    fn disconnect(&mut self) {
        if !self.connected {
            return;
        }
        self.connected = false;
        self.responses.clear();
        self.step(Event::Suspended);
        // Requests in flight have an unknown outcome: they may still reach the server.
        self.step(Event::ActionFinished);
    }
}

struct World {
    random: Random,
    server: Server,
    clients: Vec<Client>,
    incarnations: usize,
    /// Requests from dead processes and closed connections, which may still reach the server.
    delayed_requests: Vec<(u64, Request)>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut server = Server::default();
        let clients = (0..CANDIDATES).map(|n| Client::new(n, server.new_session())).collect();
        Self { random: Random(seed), server, clients, incarnations: CANDIDATES, delayed_requests: Vec::new() }
    }

    fn notify(&mut self, changed: &[String]) {
        for client in self.clients.iter_mut().filter(|client| client.connected) {
            if changed.iter().any(|name| name == "epoch" || Some(name) == client.watched.as_ref()) {
                client.responses.push_back(Response::Watch);
            }
        }
    }

    fn deliver_request(&mut self, client_index: usize) {
        let client = &mut self.clients[client_index];
        let Some(request) = client.requests.pop_front() else { return };
        let (response, changed) = self.server.apply(client.session, request);
        if client.connected {
            client.responses.extend(response);
        }
        self.notify(&changed);
    }

    fn deliver_response(&mut self, client_index: usize) {
        let client = &mut self.clients[client_index];
        let Some(response) = client.responses.pop_front() else { return };
        match response {
            Response::Epoch(document, version) => {
                client.requests.push_back(Request::ReadLatches { document, version });
            }
            Response::Latches(snapshot) => client.step(Event::StateRead(snapshot)),
            Response::Done => client.step(Event::ActionFinished),
            Response::Watch => client.step(Event::Changed),
        }
    }

    fn connect(&mut self, client_index: usize) {
        let client = &mut self.clients[client_index];
        if client.connected {
            return;
        }

        // A request on the old connection arrives before the reconnect, or never.
        if let Some(request) = client.requests.pop_front() {
            let session = client.session;
            if self.random.below(2) == 0 {
                let (_, changed) = self.server.apply(session, request);
                self.notify(&changed);
            }
            return;
        }

        if !self.server.sessions.contains(&client.session) {
            client.step(Event::Lost);
            client.session = self.server.new_session();
            client.generation += 1;
        }
        client.connected = true;
        client.step(Event::Connected(client.generation));
    }

    fn inject_fault(&mut self, client_index: usize) {
        match self.random.below(5) {
            0 => self.clients[client_index].disconnect(),
            1 => {
                self.clients[client_index].disconnect();
                let deleted = self.server.expire(self.clients[client_index].session);
                self.notify(&deleted);
            }
            2 => {
                let old = std::mem::replace(
                    &mut self.clients[client_index],
                    Client::new(self.incarnations, self.server.new_session()),
                );
                self.incarnations += 1;
                self.delayed_requests.extend(old.requests.into_iter().map(|request| (old.session, request)));
                if self.random.below(2) == 0 {
                    let deleted = self.server.expire(old.session);
                    self.notify(&deleted);
                }
            }
            3 => {
                let leader = self.server.document.leader.clone();
                self.server.deposed.insert(leader.clone());
                self.clients[client_index].step(Event::Depose(leader));
            }
            _ => {
                if let Some((session, request)) = self.delayed_requests.pop() {
                    let (_, changed) = self.server.apply(session, request);
                    self.notify(&changed);
                }
            }
        }
    }

    fn write(&mut self, client_index: usize) {
        let client = &mut self.clients[client_index];
        // A suspended leader does not write. Delayed requests model a leader that has not yet noticed its
        // suspension.
        if let CandidateRole::Leading(held) = client.core.role() {
            let epoch = held.document.epoch;
            let version = held.version;
            let delayed = Request::Write { leader: client.id.clone(), epoch, version };
            self.delayed_requests.push((client.session, delayed));
        }
    }

    fn run(&mut self) {
        for _ in 0..STEPS {
            let client_index = self.random.below(CANDIDATES);
            match self.random.below(24) {
                0 => self.inject_fault(client_index),
                1..=4 => self.connect(client_index),
                5..=12 => self.deliver_request(client_index),
                13..=20 => self.deliver_response(client_index),
                21 | 22 => self.write(client_index),
                _ => {
                    if !self.delayed_requests.is_empty() {
                        let at = self.random.below(self.delayed_requests.len());
                        let (session, request) = self.delayed_requests.swap_remove(at);
                        let (_, changed) = self.server.apply(session, request);
                        self.notify(&changed);
                    }
                }
            }
        }
    }

    /// Runs without faults until the candidates converge.
    fn settle(&mut self) {
        self.delayed_requests.clear();
        let live_sessions: BTreeSet<u64> = self.clients.iter().map(|client| client.session).collect();
        for session in self.server.sessions.clone().difference(&live_sessions) {
            let deleted = self.server.expire(*session);
            self.notify(&deleted);
        }

        for _ in 0..200 {
            for client_index in 0..CANDIDATES {
                self.connect(client_index);
                self.deliver_request(client_index);
                self.deliver_response(client_index);
            }
        }

        let busy = self.clients.iter().filter(|c| !c.requests.is_empty() || !c.responses.is_empty()).count();
        assert_eq!(busy, 0, "the candidates do not converge");
    }

    fn check_invariants(&self) {
        let leaders: Vec<&Client> =
            self.clients.iter().filter(|c| matches!(c.core.role(), CandidateRole::Leading(_))).collect();
        let ids: Vec<&str> = leaders.iter().map(|client| client.id.as_str()).collect();
        assert_eq!(ids, [self.server.document.leader.as_str()], "expected exactly one leader, known to all");
        if let CandidateRole::Leading(held) = leaders[0].core.role() {
            assert_eq!((held.version, held.document), (self.server.version, self.server.document.clone()));
        }
        assert_eq!(
            self.server.latches.len(),
            CANDIDATES,
            "each has one latch node: {:?}",
            self.server.latches
        );
    }
}

fn simulate(seed: u64) -> (u64, usize) {
    let mut world = World::new(seed);
    world.run();
    world.settle();
    world.check_invariants();
    (world.server.document.epoch, world.server.accepted_writes)
}

#[test]
fn at_most_one_leader_writes_and_one_is_eventually_elected() {
    let seed_count = streamkeeper_test_rounds::count(500, 5_000);
    let mut epochs = 0;
    let mut accepted = 0;
    for seed in 0..seed_count {
        let outcome = std::panic::catch_unwind(|| simulate(seed));
        let Ok((epoch, writes)) = outcome else { panic!("seed {seed} fails; run `simulate({seed})`") };
        epochs += epoch;
        accepted += writes;
    }

    // Guard against a vacuous run: faults must cause failovers, and leaders must complete writes.
    assert!(epochs > 3 * seed_count, "{epochs} epochs");
    assert!(accepted > seed_count as usize, "{accepted} writes");
}
