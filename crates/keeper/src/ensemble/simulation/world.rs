//! The simulated world: time, the servers, and the events between them.

use std::collections::BTreeMap;

use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;
use streamkeeper_test_rounds::Random;

use super::super::{Effect, Event, Member, Members, Packet, Role, Settings, State};
use super::ledger::Ledger;
use super::network::{ElectionConnection, Item, Link, link_id, split_link_id};
use super::server::Server;

/// A scheduled event. Servers are identified by their index, together with the server incarnation or
/// connection generation that the event is meant for.
#[derive(Debug)]
pub(super) enum ScheduledEvent {
    Start(usize),
    Tick(usize, u64),
    Dial {
        from: usize,
        incarnation: u64,
        to: usize,
        /// Whether to connect to the observer port.
        relay: bool,
    },
    /// The next item arrives at this end of a link.
    ItemArrives(usize, usize),
    /// A server's next notification to another one arrives.
    NotificationArrives(usize, usize, u64),
    /// Two servers try to establish an election connection.
    Connect(usize, usize),
    /// A server notices that its connection to another server's election port is gone.
    ElectionConnectionLost(usize, usize, u64),
    LogWriteCompleted(usize, u64),
    /// Clients send writes to the leaders.
    Write,
    /// A random fault is injected.
    Fault,
    /// A fault's duration has elapsed.
    FaultEnded(super::faults::Fault),
}

pub(super) struct World {
    pub random: Random,
    pub now_ms: i64,
    event_queue: BTreeMap<(i64, u64), ScheduledEvent>,
    scheduled_count: u64,
    pub servers: Vec<Server>,
    pub settings: Settings,
    pub links: Vec<Link>,
    /// At `[a][b]`, server `a`'s view of its election connection to `b`.
    pub election_connections: Vec<Vec<ElectionConnection>>,
    /// At `[a][b]`, the number of active faults that block traffic from `a` to `b`.
    pub blocked: Vec<Vec<u32>>,
    pub ledger: Ledger,
    /// Whether the fault phase is still running.
    pub injects_faults: bool,
    /// The upper bound of the network latency, in ms.
    pub delay_ms: i64,
    /// The maximum write latency of a healthy disk, in ms.
    pub disk_delay_ms: i64,
    /// Whether to print each step.
    pub verbose: bool,
}

impl World {
    /// Creates an ensemble of stopped servers. `groups` holds the `group.N` and `weight.N` lines of a
    /// hierarchical quorum, if any.
    pub(super) fn new(seed: u64, voters: i64, observers: i64, groups: &str, settings: Settings) -> World {
        let mut random = Random(seed);
        let kind = |id| if id > voters { "observer" } else { "participant" };
        let servers = (1..=voters + observers).map(|id| format!("server.{id}=h{id}:1:2:{}\n", kind(id)));
        let members = Members::parse(&(servers.collect::<String>() + groups)).unwrap();
        let servers: Vec<Server> = (1..=voters + observers)
            .map(|id| {
                let clock = (random.within(0..1_000_000), random.within(900..1100));
                Server::new(id, members.clone(), &settings, clock)
            })
            .collect();
        let count = servers.len();
        World {
            now_ms: 0,
            event_queue: BTreeMap::new(),
            scheduled_count: 0,
            servers,
            settings,
            links: Vec::new(),
            election_connections: (0..count)
                .map(|_| (0..count).map(|_| ElectionConnection::default()).collect())
                .collect(),
            blocked: vec![vec![0; count]; count],
            ledger: Ledger::default(),
            injects_faults: true,
            delay_ms: 1 + random.within(0..8),
            disk_delay_ms: 1 + random.within(0..60),
            random,
            verbose: std::env::var_os("ENSEMBLE_VERBOSE").is_some(),
        }
    }

    pub(super) fn schedule_after(&mut self, delay_ms: i64, event: ScheduledEvent) {
        self.schedule_at(self.now_ms + delay_ms, event);
    }

    pub(super) fn schedule_at(&mut self, at_ms: i64, event: ScheduledEvent) {
        self.scheduled_count += 1;
        self.event_queue.insert((at_ms.max(self.now_ms), self.scheduled_count), event);
    }

    /// Processes all events that are due up to `until_ms`.
    pub(super) fn run_until(&mut self, until_ms: i64) {
        while let Some(entry) = self.event_queue.first_entry().filter(|entry| entry.key().0 <= until_ms) {
            assert!(self.scheduled_count < 200_000, "the servers do not converge");
            let ((at_ms, _), event) = entry.remove_entry();
            self.now_ms = at_ms;
            if self.verbose {
                eprintln!("{at_ms:>6} {event:?}");
            }
            self.dispatch(event);
        }
        self.now_ms = until_ms;
    }

    fn dispatch(&mut self, event: ScheduledEvent) {
        match event {
            ScheduledEvent::Start(index) if !self.servers[index].up => {
                self.trace(index, &"starts");
                self.servers[index].start(&self.settings, &mut self.ledger);
                self.servers[index].disk_delay_ms = self.random.within(0..self.disk_delay_ms);
                self.step(index, Event::Start);
                for other in (0..self.servers.len()).filter(|other| *other != index) {
                    let delay_ms = self.random.within(1..30);
                    self.schedule_after(delay_ms, ScheduledEvent::Connect(index, other));
                }
            }
            ScheduledEvent::Start(_) => {}
            ScheduledEvent::Tick(index, incarnation) if self.is_alive(index, incarnation) => {
                let server = &mut self.servers[index];
                server.tick_due_ms = i64::MAX;
                if server.clock_ms(self.now_ms) >= server.peer.next_tick_ms() {
                    self.step(index, Event::Tick)
                } else {
                    self.schedule_tick(index)
                }
            }
            ScheduledEvent::Tick(..) => {}
            ScheduledEvent::Dial { from, incarnation, to, relay } if self.is_alive(from, incarnation) => {
                let is_reachable =
                    self.servers[to].up && !self.is_blocked(from, to) && !self.is_blocked(to, from);
                let link = if is_reachable {
                    self.links.push(Link::new(from, to));
                    Some(link_id(self.links.len() - 1, 0))
                } else {
                    None
                };
                if relay && let Some(link) = link {
                    let (link, _) = split_link_id(link);
                    self.step(to, Event::ForRelay(link_id(link, 1)));
                }
                let id = self.servers[to].id;
                self.step(from, Event::Dialled(id, link));
            }
            ScheduledEvent::Dial { .. } => {}
            ScheduledEvent::ItemArrives(link, end) => self.deliver_next(link, end),
            ScheduledEvent::NotificationArrives(from, to, generation) => {
                self.deliver_notification(from, to, generation)
            }
            ScheduledEvent::Connect(one, other) => self.connect(one, other),
            ScheduledEvent::ElectionConnectionLost(index, other, generation) => {
                let connection = &mut self.election_connections[index][other];
                if connection.up && connection.generation == generation {
                    connection.up = false;
                    connection.in_flight.clear();
                    let id = self.servers[other].id;
                    self.step(index, Event::Reachable(id, false));
                }
                self.schedule_after(20, ScheduledEvent::Connect(index, other));
            }
            ScheduledEvent::LogWriteCompleted(index, incarnation) if self.is_alive(index, incarnation) => {
                self.complete_log_write(index)
            }
            ScheduledEvent::LogWriteCompleted(..) => {}
            ScheduledEvent::Write => self.send_client_writes(),
            ScheduledEvent::Fault => self.inject_fault(),
            ScheduledEvent::FaultEnded(fault) => self.end_fault(fault),
        }
    }

    fn is_alive(&self, index: usize, incarnation: u64) -> bool {
        self.servers[index].up && self.servers[index].incarnation == incarnation
    }

    pub(super) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked[from][to] > 0
    }

    pub(super) fn trace(&self, index: usize, what: &dyn std::fmt::Debug) {
        if self.verbose {
            let mut text = format!("{what:x?}");
            while let Some((before, (_, after))) =
                text.split_once("bytes: [").and_then(|(before, rest)| Some((before, rest.split_once(']')?)))
            {
                text = format!("{before}{after}");
            }
            eprintln!("{:>6} {}: {text}", self.now_ms, self.servers[index].id);
        }
    }

    /// Delivers an event to a server, and executes the resulting effects. The server may crash between them.
    pub(super) fn step(&mut self, index: usize, event: Event) {
        if !self.servers[index].up {
            return;
        }

        self.trace(index, &event);
        let mut effects = Vec::new();
        let clock_ms = self.servers[index].clock_ms(self.now_ms);
        let was_leading = self.servers[index].peer.state() == State::Leading;
        self.servers[index].peer.step(event, clock_ms, &mut effects);
        self.check_configuration(index, was_leading);
        let violations = self.servers[index].peer.violations();
        assert!(
            violations.is_empty(),
            "ShouldNotBeTriggered: server {}: {violations:?}",
            self.servers[index].id
        );

        for effect in effects {
            if let Some(remaining_effects) = &mut self.servers[index].crash_after_effects {
                if *remaining_effects == 0 {
                    return self.crash(index);
                }
                *remaining_effects -= 1;
            }
            self.trace(index, &effect);
            if self.fails_on_full_disk(index, &effect) {
                self.servers[index].writes.clear();
                self.servers[index].reported_disk_full = true;
                let last = self.servers[index].disk.last();
                return self.step(index, Event::LogFailed(last));
            }
            if let Some(effect) = self.servers[index].execute(effect, &mut self.ledger) {
                self.execute(index, effect);
            }
        }

        let server = &self.servers[index];
        assert!(server.reported_disk_full || server.peer.epochs() == server.disk.epochs);
        self.schedule_tick(index);
    }

    /// Checks a server's configuration after a step. Only a leader's step can commit one.
    fn check_configuration(&mut self, index: usize, was_leading: bool) {
        let Server { id, peer, .. } = &self.servers[index];
        let version = peer.members().version;
        if was_leading {
            self.ledger.record_configuration(version);
        }

        self.ledger.check_configuration(*id, version);
        if peer.leader().is_some()
            && let Some(proposed) = peer.proposed_members()
        {
            self.ledger.check_reconfiguration(*id, version, proposed.version);
        }
    }

    /// Whether a storage effect fails because the disk is full. The effects that handle such a failure need
    /// no space.
    fn fails_on_full_disk(&mut self, index: usize, effect: &Effect) -> bool {
        let writes_to_disk = matches!(effect, Effect::Save(_) | Effect::Truncate(_) | Effect::Install(_));
        writes_to_disk
            && self.servers[index].disk_full
            && !self.servers[index].reported_disk_full
            && self.random.chance(50)
    }

    fn schedule_tick(&mut self, index: usize) {
        let server = &mut self.servers[index];
        let due_ms = server.world_time_at(server.peer.next_tick_ms()).max(self.now_ms);
        if due_ms < server.tick_due_ms {
            server.tick_due_ms = due_ms;
            let incarnation = server.incarnation;
            self.schedule_at(due_ms, ScheduledEvent::Tick(index, incarnation));
        }
    }

    fn execute(&mut self, index: usize, effect: Effect) {
        let incarnation = self.servers[index].incarnation;
        match effect {
            Effect::Notify(to, notification) => self.notify(index, to as usize - 1, notification),
            Effect::Dial(to) | Effect::DialRelay(to) => {
                let to = to as usize - 1;
                let relay = matches!(effect, Effect::DialRelay(_));
                let delay_ms = if self.is_blocked(index, to) || self.is_blocked(to, index) {
                    self.random.within(50..500)
                } else {
                    self.random.within(0..self.delay_ms)
                };
                self.schedule_after(delay_ms, ScheduledEvent::Dial { from: index, incarnation, to, relay });
            }
            Effect::Send(link, packet) => {
                self.check_durability(index, &packet);
                self.send(link, packet);
            }
            Effect::SendLogged(link, after, up_to) => {
                let txns = self.servers[index].read_log(after, up_to, &self.ledger);
                self.send(link, Packet::Committed(txns));
            }
            Effect::SendSnapshot(link) => {
                let server = &self.servers[index];
                let history = server.applied.clone();
                self.send(link, Packet::Snap(server.tree.last_zxid()));
                self.enqueue(link, Item::Snapshot(history));
            }
            Effect::HangUp(link) => {
                self.enqueue(link, Item::End);
                let (link, end) = split_link_id(link);
                self.links[link].open[end] = false;
            }
            Effect::Log(txns) => {
                self.servers[index].writes.push_back(txns);
                let now_ms = self.now_ms;
                let delay_ms = self.servers[index].disk_delay_ms;
                let due_ms = now_ms + self.random.within(0..delay_ms + 1);
                let server = &mut self.servers[index];
                server.last_write_due_ms = server.last_write_due_ms.max(due_ms);
                let due_ms = server.last_write_due_ms;
                self.schedule_at(due_ms, ScheduledEvent::LogWriteCompleted(index, incarnation));
            }
            Effect::TellTouched(link, zxid) => {
                self.send(link, Packet::Ping { zxid, touched: Some(Vec::new()) })
            }
            Effect::Touch(_) | Effect::Synced | Effect::Revalidated(..) => {}
            effect => unreachable!("{effect:?}"),
        }
    }

    /// Checks that the data that a packet acknowledges would survive a power loss.
    fn check_durability(&mut self, index: usize, packet: &Packet) {
        let server = &self.servers[index];
        let disk = &server.disk;
        if server.is_diskless(&self.settings) {
            return;
        }
        match packet {
            Packet::AckEpoch { last_zxid, current_epoch } => {
                assert!(*last_zxid == disk.last() || current_epoch.is_none());
            }
            Packet::Acks { last, .. } if zxid::counter(*last) == 0 => {
                assert_eq!(zxid::first_of(disk.epochs.current), *last);
            }
            Packet::Acks { last, .. } => assert!(disk.last() >= *last, "0x{last:x} is not on the disk"),
            Packet::NewLeader { epoch, .. } if server.peer.state() == State::Leading => {
                self.ledger.record_epoch_start(
                    *epoch,
                    server.id,
                    server.applied.last().copied().unwrap_or(0),
                );
            }
            _ => {}
        }
    }

    /// Completes a server's next log write.
    fn complete_log_write(&mut self, index: usize) {
        let server = &mut self.servers[index];
        if server.paused_until_ms > self.now_ms {
            let delay_ms = server.paused_until_ms - self.now_ms;
            let incarnation = server.incarnation;
            return self.schedule_after(delay_ms, ScheduledEvent::LogWriteCompleted(index, incarnation));
        }

        let Some(txns) = server.writes.pop_front() else { return };
        if server.disk_full {
            // A prefix of the batch may fit on the disk.
            let fitting_count = self.random.below(txns.len());
            server.disk.log.extend(txns.iter().take(fitting_count).map(|(zxid, _)| zxid));
            server.writes.clear();
            server.reported_disk_full = true;
            let last = server.disk.last();
            return self.step(index, Event::LogFailed(last));
        }
        server.disk.log.extend(txns.iter().map(|(zxid, _)| zxid));
        let last = server.disk.last();
        self.step(index, Event::Logged(last));
    }

    /// Sends client writes to every server that considers itself the leader.
    fn send_client_writes(&mut self) {
        let leaders = (0..self.servers.len()).filter(|index| {
            let server = &self.servers[*index];
            server.up && matches!(server.role, Role::Leading { .. }) && server.paused_until_ms <= self.now_ms
        });
        for index in leaders.collect::<Vec<_>>() {
            let count = 1 + self.random.below(4);
            let txns = self.servers[index].make_txns(count, &mut self.ledger);
            self.step(index, Event::Proposed(txns));
            if self.settings.reconfig
                && self.random.chance(20)
                && let Some(members) = self.random_reconfiguration(index)
            {
                let txns = self.servers[index].make_reconfig(members, &mut self.ledger);
                self.step(index, Event::Proposed(txns));
            }
        }

        if self.injects_faults {
            let delay_ms = self.random.within(5..400);
            self.schedule_after(delay_ms, ScheduledEvent::Write);
        }
    }

    /// Generates a membership change that adds, removes, promotes or demotes servers. Returns `None` if the
    /// leader would reject it.
    fn random_reconfiguration(&mut self, index: usize) -> Option<Members> {
        let server = &self.servers[index];
        if server.peer.proposed_members().is_some() || !matches!(server.role, Role::Leading { .. }) {
            return None;
        }

        let mut members = server.peer.members().clone();
        for _ in 0..=self.random.below(4) {
            let id = 1 + self.random.below(self.servers.len()) as i64;
            match self.random.below(4) {
                0 | 1 => drop(members.remove(id)),
                2 => members.insert(id, Member::parse(&format!("h{id}:1:2:observer")).unwrap()),
                _ => members.insert(id, Member::parse(&format!("h{id}:1:2:participant")).unwrap()),
            }
        }
        let differs = !members.same_servers(server.peer.members());
        (members.voters().count() >= 2 && differs && server.peer.has_quorum_of(&members)).then_some(members)
    }

    /// Simulates a power loss. A random prefix of the pending log writes survives.
    pub(super) fn crash(&mut self, index: usize) {
        if !self.servers[index].up {
            return;
        }

        self.trace(index, &"dies");
        let writes: Vec<Txns> = self.servers[index].writes.drain(..).collect();
        let pending: Vec<i64> = writes.iter().flat_map(Txns::iter).map(|(zxid, _)| zxid).collect();
        let surviving_count = self.random.below(pending.len() + 1);
        let server = &mut self.servers[index];
        if !server.disk_full {
            server.disk.log.extend(&pending[..surviving_count]);
        }
        server.up = false;

        for link_index in 0..self.links.len() {
            if let Some(end) = self.links[link_index].servers.iter().position(|endpoint| *endpoint == index)
                && self.links[link_index].open[end]
            {
                self.break_link(link_index, end);
            }
        }
        for other in 0..self.servers.len() {
            self.election_connections[index][other].up = false;
            self.drop_election_connection(other, index);
        }

        let max_downtime_ms = if self.random.chance(50) { 100 } else { 3000 };
        let delay_ms = self.random.within(10..max_downtime_ms);
        self.schedule_after(delay_ms, ScheduledEvent::Start(index));
    }
}
