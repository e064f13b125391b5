//! Runs a server and its clients on a simulated disk until the power fails.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;

use streamkeeper_keeper::core::{Core, CoreOptions, Now, Phase};
use streamkeeper_keeper_database::storage::{
    Compression, DataDirs, Disk, LogOptions, RecoverOptions, StorageError, TxnLog, purge, recover, snapshot,
};
use streamkeeper_test_rounds::Random;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, Reply, ResponseBody, create_request};
use streamkeeper_zk_client::jute::{Reader, Write as _};
use streamkeeper_zk_client::proto::numbers::{op, xid};
use streamkeeper_zk_client::proto::{ConnectRequest, ConnectResponse, ReplyHeader, Request};

use super::oracle::{Effect, Oracle};
use crate::driver::model::{Model, Outcome};

const DIR: &str = "/data/version-2";
pub(crate) const CLIENTS: usize = 4;
/// The simulated time that passes in each step of [`Clients::run`].
const STEP_MS: i64 = 500;

/// Why a server run ends.
#[derive(Debug)]
pub(crate) enum StopReason {
    /// The simulated power loss.
    PowerLoss,
    /// An invariant is violated.
    Violation(String),
}

impl From<StorageError> for StopReason {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io { .. } => StopReason::PowerLoss,
            error => StopReason::Violation(error.to_string()),
        }
    }
}

fn violation<T>(what: String) -> Result<T, StopReason> {
    Err(StopReason::Violation(what))
}

/// A core and a log, driven as the event loop and the log thread would drive them.
pub(crate) struct Server {
    core: Core,
    log: TxnLog,
    disk: Arc<dyn Disk>,
    dirs: DataDirs,
    /// An injected bug: transactions count as durable as soon as they are appended.
    acks_before_sync: bool,
}

struct PendingRequest {
    xid: i32,
    op: i32,
    zxid: i64,
    outcome: Outcome,
}

#[derive(Default)]
struct Client {
    connection: Option<u64>,
    /// Set while the connect request is pending. Holds the zxid that creates the session, or 0 for a resumed
    /// one.
    connecting: Option<i64>,
    session: Option<(i64, Vec<u8>)>,
    silent: bool,
    in_flight: VecDeque<PendingRequest>,
    next_xid: i32,
    last_zxid: i64,
}

/// Event counts, by which a test checks that it has covered every case.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Counts {
    pub(crate) recoveries: u64,
    /// Unacknowledged transactions that were recovered.
    pub(crate) unanswered: u64,
    /// Unacknowledged transactions that were not recovered.
    pub(crate) lost: u64,
    pub(crate) answers: u64,
    pub(crate) expired: u64,
    /// Sessions that were resumed after a power loss.
    pub(crate) survived: u64,
    /// Attempts to resume a closed or expired session.
    pub(crate) ended: u64,
    pub(crate) snapshots: u64,
    pub(crate) purged: u64,
}

/// The simulated clients, and the oracle of the state that they expect.
pub(crate) struct Clients {
    clients: Vec<Client>,
    pub(crate) oracle: Oracle,
    random: Random,
    now_ms: i64,
    /// Closed and expired sessions, with their passwords.
    ended_sessions: Vec<(i64, Vec<u8>)>,
    pub(crate) counts: Counts,
}

impl Counts {
    fn counters_mut(&mut self) -> [&mut u64; 9] {
        let Counts { recoveries, unanswered, lost, answers, expired, survived, ended, snapshots, purged } =
            self;
        [recoveries, unanswered, lost, answers, expired, survived, ended, snapshots, purged]
    }

    pub(crate) fn add(&mut self, mut other: Counts) {
        self.counters_mut().into_iter().zip(other.counters_mut()).for_each(|(sum, count)| *sum += *count);
    }

    /// Whether every kind of event has occurred.
    pub(crate) fn covers_every_event(mut self) -> bool {
        self.counters_mut().iter().all(|count| **count > 0)
    }
}

impl Server {
    /// Recovers the server, and checks its state against the clients' acknowledged writes.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        clients: &mut Clients,
        acks_before_sync: bool,
    ) -> Result<Server, StopReason> {
        let dirs = DataDirs::unlocked(Path::new(DIR), Path::new(DIR));
        let log = LogOptions { preallocate_bytes: 8 << 10, ..LogOptions::default() };
        let recovered = recover(disk.clone(), &dirs, &RecoverOptions { log, ..RecoverOptions::default() })?;
        let last = recovered.tree.last_zxid();

        let oracle = &mut clients.oracle;
        let answered = oracle.acked_zxid;
        let proposed = oracle.last_proposed_zxid();
        if !(answered..=proposed.max(answered)).contains(&last) {
            return violation(format!(
                "0x{last:x} was recovered, 0x{answered:x} answered, 0x{proposed:x} proposed"
            ));
        }

        clients.counts.recoveries += 1;
        clients.counts.unanswered += (last - answered) as u64;
        clients.counts.lost += (proposed - last).max(0) as u64;
        oracle.truncate(last);
        oracle.answered(last);

        if let Err(what) = oracle.proposed_state.compare(&recovered.tree, &recovered.sessions) {
            return violation(format!("after transaction 0x{last:x}: {what}"));
        }
        if recovered.digest_mismatches > 0 {
            return violation(format!("{} digests differ", recovered.digest_mismatches));
        }

        let core = Core::new(recovered.tree, recovered.sessions, CoreOptions::default(), clients.now());
        Ok(Server { core, log: recovered.log, disk, dirs, acks_before_sync })
    }

    /// Appends the core's proposals to the log's buffer.
    fn append_proposals(&mut self) -> Result<(), StopReason> {
        let Some(proposals) = self.core.take_proposals() else { return Ok(()) };
        proposals.iter().try_for_each(|(zxid, bytes)| self.log.append(zxid, bytes))?;
        if let (true, Some((zxid, _))) = (self.acks_before_sync, proposals.ends.last()) {
            self.core.committed(*zxid);
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), StopReason> {
        self.log.commit()?;
        self.core.committed(self.log.committed_zxid());
        Ok(())
    }

    fn snapshot(&mut self, after_roll: bool) -> Result<(), StopReason> {
        let (frozen, sessions) = self.core.freeze();
        if after_roll {
            self.log.roll()?;
            self.core.committed(self.log.committed_zxid());
        }
        snapshot::write(&*self.disk, &self.dirs.snapshots, &frozen, &sessions, Compression::None)?;
        Ok(())
    }
}

impl Clients {
    pub(crate) fn new(seed: u64) -> Self {
        let models = (0..CLIENTS).map(|client| Model::new(format!("/w/{client}"))).collect();
        Clients {
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            oracle: Oracle::new(models),
            random: Random(seed),
            now_ms: 1_000_000,
            ended_sessions: Vec::new(),
            counts: Counts::default(),
        }
    }

    fn now(&self) -> Now {
        Now { monotonic_ms: self.now_ms, wall_ms: self.now_ms + 1_600_000_000_000 }
    }

    /// Runs the server and the clients for `steps` steps.
    pub(crate) fn run(&mut self, server: &mut Server, steps: usize) -> Result<(), StopReason> {
        self.reconnect_all(server)?;
        for step in 1..=steps {
            self.now_ms += STEP_MS;
            server.core.set_now(self.now());
            for client in 0..CLIENTS {
                self.run_random_action(server, client)?;
            }
            self.expire(server)?;
            server.append_proposals()?;
            // Sometimes skip the commit, so that transactions accumulate as they do while the log is busy.
            if !self.random.one_in(3) {
                server.commit()?;
            }
            self.receive_responses(server)?;
            if step % 7 == 0 {
                let after_roll = self.random.one_in(2);
                server.snapshot(after_roll)?;
                self.counts.snapshots += 1;
            }
            if step % 11 == 0 {
                self.counts.purged += purge(&*server.disk, &server.dirs, 3)?.len() as u64;
            }
        }
        server.commit()?;
        self.receive_responses(server)
    }

    /// Reconnects after a power loss, and checks that live sessions survived and closed ones stay closed.
    fn reconnect_all(&mut self, server: &mut Server) -> Result<(), StopReason> {
        server.core.set_now(self.now());
        for client in 0..CLIENTS {
            let state = &mut self.clients[client];
            (state.connection, state.connecting) = (None, None);
            state.in_flight.clear();
            let Some((id, passwd)) = state.session.clone() else { continue };
            if self.oracle.proposed_state.sessions.contains_key(&id) {
                self.connect(server, client)?;
                self.counts.survived += 1;
            } else {
                self.clients[client].session = None;
                self.ended_sessions.push((id, passwd));
            }
        }
        for (id, passwd) in self.ended_sessions.clone() {
            let connection = open(&mut server.core, Some((id, &passwd)), 0);
            let answer = server.core.output(connection).map(std::mem::take).unwrap_or_default();
            let is_alive = ConnectResponse::read(&mut Reader::new(&answer[4..]))
                .is_ok_and(|answer| answer.timeout_ms > 0);
            server.core.closed(connection);
            self.counts.ended += 1;
            if is_alive != self.oracle.proposed_state.sessions.contains_key(&id) {
                return violation(format!("session 0x{id:x}, which was over, is there: {is_alive}"));
            }
        }
        self.receive_responses(server)?;
        self.create_base_znodes(server)
    }

    /// Creates each client's base znode, if it is missing.
    fn create_base_znodes(&mut self, server: &mut Server) -> Result<(), StopReason> {
        let bases = ["/w".to_owned()].into_iter().chain((0..CLIENTS).map(|client| format!("/w/{client}")));
        for path in bases.filter(|path| server.core.tree().get(path).is_none()).collect::<Vec<_>>() {
            if self.clients[0].connection.is_none() {
                self.connect(server, 0)?;
            }
            let request = create_request(&path, None, OPEN_ACL_UNSAFE.clone(), Create::Persistent, false);
            self.send(server, 0, &request, Outcome::Created(path.clone()), Effect::Base(path.clone()))?;
            server.append_proposals()?;
            server.commit()?;
            self.receive_responses(server)?;
        }
        Ok(())
    }

    /// Performs one client's random action for this step.
    fn run_random_action(&mut self, server: &mut Server, client: usize) -> Result<(), StopReason> {
        let state = &mut self.clients[client];
        // Do nothing while connecting, or after `closeSession`, which no request may follow.
        if state.connecting.is_some()
            || state.in_flight.back().is_some_and(|sent| sent.op == op::CLOSE_SESSION)
        {
            return Ok(());
        }
        let Some(connection) = state.connection else {
            if !state.silent || self.random.one_in(20) {
                self.connect(server, client)?;
            }
            return Ok(());
        };
        match self.random.below(40) {
            0 => {
                let Some((session, _)) = state.session else { return Ok(()) };
                let effect = Effect::Close { client, session };
                self.send(server, client, &Request::CloseSession, Outcome::Done, effect)?;
            }
            choice @ (1 | 2) => {
                server.core.closed(connection);
                state.connection = None;
                state.in_flight.clear();
                state.silent = choice == 1;
            }
            _ => {
                let mut ping = Vec::new();
                ping.int(xid::PING);
                ping.int(op::PING);
                server.core.packet(connection, &ping);
                for _ in 0..self.random.below(3) {
                    let unique = self.oracle.last_proposed_zxid() as u64;
                    let write =
                        self.oracle.proposed_state.models[client].next_write(&mut self.random, unique << 8);
                    let outcome = self.oracle.proposed_state.models[client].clone().apply(&write, 0);
                    let effect = Effect::Write { client, write: write.clone() };
                    self.send(server, client, &write.request(), outcome, effect)?;
                }
            }
        }
        Ok(())
    }

    fn connect(&mut self, server: &mut Server, client: usize) -> Result<(), StopReason> {
        let state = &mut self.clients[client];
        let previous_zxid = server.core.last_proposed_zxid();
        let session = state.session.as_ref().map(|(id, passwd)| (*id, passwd.as_slice()));
        let connection = open(&mut server.core, session, state.last_zxid);
        state.connection = Some(connection);
        state.connecting = Some(0);
        state.silent = false;
        if state.session.is_none() {
            let zxid = expect_next_zxid(server, previous_zxid)?;
            let session = server.core.connection(connection).map_or(0, |connection| connection.session_id);
            state.connecting = Some(zxid);
            self.oracle.propose(zxid, Effect::Open { client, session });
        }
        Ok(())
    }

    /// Sends a write request, and records its expected `outcome` and its `effect` on the oracle.
    fn send(
        &mut self,
        server: &mut Server,
        client: usize,
        request: &Request,
        outcome: Outcome,
        effect: Effect,
    ) -> Result<(), StopReason> {
        let state = &mut self.clients[client];
        let Some(connection) = state.connection else {
            return violation(format!("client {client} is not connected"));
        };

        state.next_xid += 1;
        let mut frame = Vec::new();
        frame.int(state.next_xid);
        frame.int(request.op());
        request.write(&mut frame);

        let previous_zxid = server.core.last_proposed_zxid();
        server.core.packet(connection, &frame);
        let zxid = expect_next_zxid(server, previous_zxid)?;
        state.in_flight.push_back(PendingRequest { xid: state.next_xid, op: request.op(), zxid, outcome });
        self.oracle.propose(zxid, effect);
        Ok(())
    }

    /// Runs the server's expiry timer, and records the expired sessions in the oracle.
    fn expire(&mut self, server: &mut Server) -> Result<(), StopReason> {
        let mut zxid = server.core.last_proposed_zxid();
        server.core.tick();
        for (session, client) in self.oracle.proposed_state.sessions.clone() {
            if server.core.sessions().get(session).is_none_or(|session| session.closing) {
                zxid += 1;
                self.counts.expired += 1;
                self.oracle.propose(zxid, Effect::Close { client, session });
            }
        }
        if zxid != server.core.last_proposed_zxid() {
            return violation("something other than sessions has ended".to_owned());
        }
        for state in &mut self.clients {
            let has_ended =
                |(id, _): &mut (i64, Vec<u8>)| !self.oracle.proposed_state.sessions.contains_key(id);
            if state.connection.is_none() {
                self.ended_sessions.extend(state.session.take_if(has_ended));
            }
        }
        Ok(())
    }

    /// Receives and checks the server's responses.
    fn receive_responses(&mut self, server: &mut Server) -> Result<(), StopReason> {
        for connection in server.core.take_dirty() {
            let out = server.core.output(connection).map(std::mem::take).unwrap_or_default();
            let recipient = self.clients.iter().position(|client| client.connection == Some(connection));
            let mut unread = &out[..];
            while let (Some(client), Some((length, rest))) = (recipient, unread.split_first_chunk()) {
                let (frame, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
                unread = rest;
                self.handle_response(client, frame)?;
            }
            let closing = |phase| phase == Phase::Closing;
            if server.core.connection(connection).is_some_and(|connection| closing(connection.phase)) {
                server.core.closed(connection);
                if let Some(client) = recipient {
                    let state = &mut self.clients[client];
                    state.connection = None;
                    state.in_flight.clear();
                    self.ended_sessions.extend(state.session.take());
                }
            }
        }
        Ok(())
    }

    fn handle_response(&mut self, client: usize, frame: &[u8]) -> Result<(), StopReason> {
        let unreadable = |error| StopReason::Violation(format!("cannot read an answer: {error}"));
        let state = &mut self.clients[client];
        let reader = &mut Reader::new(frame);
        if let Some(zxid) = state.connecting.take() {
            let answer = ConnectResponse::read(reader).map_err(unreadable)?;
            let previous_id = state.session.as_ref().map(|(id, _)| *id);
            if answer.timeout_ms == 0 || previous_id.is_some_and(|id| id != answer.session_id) {
                return violation(format!("session {previous_id:x?} came back as {answer:x?}"));
            }
            state.session = Some((answer.session_id, answer.passwd.to_vec()));
            self.oracle.answered(zxid);
            return Ok(());
        }

        let header = ReplyHeader::read(reader).map_err(unreadable)?;
        state.last_zxid = state.last_zxid.max(header.zxid);
        self.oracle.answered(header.zxid);
        if header.xid == xid::PING {
            return Ok(());
        }

        let Some(PendingRequest { xid, op, zxid, outcome }) = state.in_flight.pop_front() else {
            return violation(format!("an answer to nothing: {header:?}"));
        };
        let answer = ResponseBody::read(op, reader).map_err(unreadable)?;
        let reply =
            Reply { xid: header.xid, op, zxid: header.zxid, err: header.err, answer, body: Vec::new() };

        if (header.xid, header.zxid) != (xid, zxid) || !outcome.matches_reply(&reply) {
            return violation(format!("{outcome:?} was due as 0x{zxid:x}, and came {reply:?}"));
        }
        self.counts.answers += 1;
        Ok(())
    }
}

/// Opens a connection, and sends the connect request.
fn open(core: &mut Core, session: Option<(i64, &[u8])>, last_zxid_seen: i64) -> u64 {
    let connection = core.open(IpAddr::V4(Ipv4Addr::LOCALHOST), 1, false, &[]);
    let (session_id, passwd) = session.unwrap_or((0, &[0; 16]));
    let mut frame = Vec::new();
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen,
        timeout_ms: 6000,
        session_id,
        passwd,
        read_only: Some(false),
    }
    .write(&mut frame);
    core.packet(connection, &frame);
    connection
}

/// Checks that a write has consumed exactly one zxid, even if it failed, and returns that zxid.
fn expect_next_zxid(server: &Server, previous_zxid: i64) -> Result<i64, StopReason> {
    match server.core.last_proposed_zxid() {
        zxid if zxid == previous_zxid + 1 => Ok(zxid),
        zxid => violation(format!("after a write the zxid is 0x{zxid:x}, and was 0x{previous_zxid:x}")),
    }
}
