//! The simulated world: time, the servers, and the events between them.

use std::collections::BTreeMap;

use super::super::{Effect, Event, Member, Members, Packet, Role, Settings, State, zxid};
use super::ledger::Ledger;
use super::network::{ElectionConnection, Item, Link, by_name, name};
use super::random::Random;
use super::server::Server;
use crate::txns::Txns;

/// A scheduled event. Servers are identified by their index, together with the incarnation that the event is
/// meant for.
#[derive(Debug)]
pub(super) enum ScheduledEvent {
    Start(usize),
    Tick(usize, u64),
    Dial {
        from: usize,
        life: u64,
        to: usize,
        /// To the port for observers.
        relay: bool,
    },
    /// The next item arrives at this end of a link.
    Arrive(usize, usize),
    /// A server's next notification to another one arrives.
    Told(usize, usize, u64),
    /// Two election ports are connected, if that is possible.
    Connect(usize, usize),
    /// A server notices that its connection to another one's election port is gone.
    Cut(usize, usize, u64),
    Written(usize, u64),
    Write,
    Fault,
    /// A fault ends.
    Mended(super::faults::Fault),
}

pub(super) struct World {
    pub random: Random,
    pub now_ms: i64,
    agenda: BTreeMap<(i64, u64), ScheduledEvent>,
    scheduled: u64,
    pub servers: Vec<Server>,
    pub settings: Settings,
    pub links: Vec<Link>,
    /// `lines[a][b]`: how `a` sees its connection to `b`'s election port.
    pub lines: Vec<Vec<ElectionConnection>>,
    /// Nothing gets from `a` to `b`.
    pub blocked: Vec<Vec<u32>>,
    pub ledger: Ledger,
    /// Whether there still are faults.
    pub troubled: bool,
    pub delay_ms: i64,
    /// How slow disks are that are well, in ms.
    pub disk_delay_ms: i64,
    /// Whether each step is told.
    pub verbose: bool,
}

impl World {
    /// `groups`: the lines that give servers different weights.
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
            agenda: BTreeMap::new(),
            scheduled: 0,
            servers,
            settings,
            links: Vec::new(),
            lines: (0..count).map(|_| (0..count).map(|_| ElectionConnection::default()).collect()).collect(),
            blocked: vec![vec![0; count]; count],
            ledger: Ledger::default(),
            troubled: true,
            delay_ms: 1 + random.within(0..8),
            disk_delay_ms: 1 + random.within(0..60),
            random,
            verbose: std::env::var_os("ENSEMBLE_VERBOSE").is_some(),
        }
    }

    pub(super) fn after(&mut self, delay_ms: i64, what: ScheduledEvent) {
        self.at(self.now_ms + delay_ms, what);
    }

    pub(super) fn at(&mut self, at_ms: i64, what: ScheduledEvent) {
        self.scheduled += 1;
        self.agenda.insert((at_ms.max(self.now_ms), self.scheduled), what);
    }

    /// Until nothing happens before `until_ms`.
    pub(super) fn run_until(&mut self, until_ms: i64) {
        while let Some(entry) = self.agenda.first_entry().filter(|entry| entry.key().0 <= until_ms) {
            assert!(self.scheduled < 200_000, "the servers do not converge");
            let ((at_ms, _), what) = entry.remove_entry();
            self.now_ms = at_ms;
            if self.verbose {
                eprintln!("{at_ms:>6} {what:?}");
            }
            self.happen(what);
        }
        self.now_ms = until_ms;
    }

    fn happen(&mut self, what: ScheduledEvent) {
        match what {
            ScheduledEvent::Start(at) if !self.servers[at].up => {
                self.note(at, &"starts");
                self.servers[at].start(&self.settings, &mut self.ledger);
                self.servers[at].disk_delay_ms = self.random.within(0..self.disk_delay_ms);
                self.step(at, Event::Start);
                for other in (0..self.servers.len()).filter(|other| *other != at) {
                    let delay_ms = self.random.within(1..30);
                    self.after(delay_ms, ScheduledEvent::Connect(at, other));
                }
            }
            ScheduledEvent::Start(_) => {}
            ScheduledEvent::Tick(at, life) if self.is_alive(at, life) => {
                let server = &mut self.servers[at];
                server.tick_due_ms = i64::MAX;
                match server.clock_ms(self.now_ms) >= server.peer.next_tick_ms() {
                    true => self.step(at, Event::Tick),
                    false => self.schedule_tick(at),
                }
            }
            ScheduledEvent::Tick(..) => {}
            ScheduledEvent::Dial { from, life, to, relay } if self.is_alive(from, life) => {
                let answers = self.servers[to].up && !self.is_blocked(from, to) && !self.is_blocked(to, from);
                let link = answers.then(|| {
                    self.links.push(Link::new(from, to));
                    name(self.links.len() - 1, 0)
                });
                if let Some(link) = link.filter(|_| relay) {
                    let (link, _) = by_name(link);
                    self.step(to, Event::ForRelay(name(link, 1)));
                }
                let id = self.servers[to].id;
                self.step(from, Event::Dialled(id, link));
            }
            ScheduledEvent::Dial { .. } => {}
            ScheduledEvent::Arrive(link, end) => self.arrive(link, end),
            ScheduledEvent::Told(from, to, number) => self.told(from, to, number),
            ScheduledEvent::Connect(one, other) => self.connect(one, other),
            ScheduledEvent::Cut(at, other, number) => {
                let line = &mut self.lines[at][other];
                if line.up && line.number == number {
                    line.up = false;
                    line.on_the_way.clear();
                    let id = self.servers[other].id;
                    self.step(at, Event::Reachable(id, false));
                }
                self.after(20, ScheduledEvent::Connect(at, other));
            }
            ScheduledEvent::Written(at, life) if self.is_alive(at, life) => self.written(at),
            ScheduledEvent::Written(..) => {}
            ScheduledEvent::Write => self.write(),
            ScheduledEvent::Fault => self.fault(),
            ScheduledEvent::Mended(fault) => self.mend(fault),
        }
    }

    fn is_alive(&self, at: usize, life: u64) -> bool {
        self.servers[at].up && self.servers[at].life == life
    }

    pub(super) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked[from][to] > 0
    }

    pub(super) fn note(&self, at: usize, what: &dyn std::fmt::Debug) {
        if self.verbose {
            let mut text = format!("{what:x?}");
            while let Some((before, (_, after))) =
                text.split_once("bytes: [").and_then(|(before, rest)| Some((before, rest.split_once(']')?)))
            {
                text = format!("{before}{after}");
            }
            eprintln!("{:>6} {}: {text}", self.now_ms, self.servers[at].id);
        }
    }

    /// Something happens to a server, and it carries out what comes of it; or dies in the middle of that.
    pub(super) fn step(&mut self, at: usize, event: Event) {
        if !self.servers[at].up {
            return;
        }
        self.note(at, &event);
        let mut effects = Vec::new();
        let clock_ms = self.servers[at].clock_ms(self.now_ms);
        self.servers[at].peer.step(event, clock_ms, &mut effects);
        let breaches = self.servers[at].peer.breaches();
        assert!(breaches.is_empty(), "ShouldNotBeTriggered: server {}: {breaches:?}", self.servers[at].id);
        for effect in effects {
            if let Some(left) = &mut self.servers[at].dies_after {
                if *left == 0 {
                    return self.crash(at);
                }
                *left -= 1;
            }
            self.note(at, &effect);
            if self.finds_no_room(at, &effect) {
                self.servers[at].writes.clear();
                self.servers[at].has_no_room = true;
                let last = self.servers[at].disk.last();
                return self.step(at, Event::LogFailed(last));
            }
            if let Some(effect) = self.servers[at].carry_out(effect, &mut self.ledger) {
                self.carry_out(at, effect);
            }
        }
        let server = &self.servers[at];
        assert!(server.has_no_room || server.peer.epochs() == server.disk.epochs);
        self.schedule_tick(at);
    }

    /// Whether something cannot be stored. What is done because of that needs no room.
    fn finds_no_room(&mut self, at: usize, effect: &Effect) -> bool {
        let stores = matches!(effect, Effect::Save(_) | Effect::Truncate(_) | Effect::Install(_));
        stores && self.servers[at].disk_full && !self.servers[at].has_no_room && self.random.chance(50)
    }

    fn schedule_tick(&mut self, at: usize) {
        let server = &mut self.servers[at];
        let due_ms = server.when(server.peer.next_tick_ms()).max(self.now_ms);
        if due_ms < server.tick_due_ms {
            server.tick_due_ms = due_ms;
            let life = server.life;
            self.at(due_ms, ScheduledEvent::Tick(at, life));
        }
    }

    fn carry_out(&mut self, at: usize, effect: Effect) {
        let life = self.servers[at].life;
        match effect {
            Effect::Notify(to, told) => self.notify(at, to as usize - 1, told),
            Effect::Dial(to) | Effect::DialRelay(to) => {
                let (to, relay) = (to as usize - 1, matches!(effect, Effect::DialRelay(_)));
                let delay_ms = match self.is_blocked(at, to) || self.is_blocked(to, at) {
                    true => self.random.within(50..500),
                    false => self.random.within(0..self.delay_ms),
                };
                self.after(delay_ms, ScheduledEvent::Dial { from: at, life, to, relay });
            }
            Effect::Send(link, packet) => {
                self.check_promises(at, &packet);
                self.send(link, packet);
            }
            Effect::SendLogged(link, after, up_to) => {
                let txns = self.servers[at].logged(after, up_to, &self.ledger);
                self.send(link, Packet::Committed(txns));
            }
            Effect::SendSnapshot(link) => {
                let server = &self.servers[at];
                let history = server.applied.clone();
                self.send(link, Packet::Snap(server.tree.last_zxid()));
                self.put(link, Item::Snapshot(history));
            }
            Effect::HangUp(link) => {
                self.put(link, Item::End);
                let (link, end) = by_name(link);
                self.links[link].open[end] = false;
            }
            Effect::Log(txns) => {
                self.servers[at].writes.push_back(txns);
                let (now_ms, delay_ms) = (self.now_ms, self.servers[at].disk_delay_ms);
                let due_ms = now_ms + self.random.within(0..delay_ms + 1);
                let server = &mut self.servers[at];
                server.last_write_due_ms = server.last_write_due_ms.max(due_ms);
                let due_ms = server.last_write_due_ms;
                self.at(due_ms, ScheduledEvent::Written(at, life));
            }
            Effect::TellTouched(link, zxid) => {
                self.send(link, Packet::Ping { zxid, touched: Some(Vec::new()) })
            }
            Effect::Touch(_) | Effect::Synced | Effect::Revalidated(..) => {}
            effect => unreachable!("{effect:?}"),
        }
    }

    /// Nobody gives a promise that would be forgotten if the power went now.
    fn check_promises(&mut self, at: usize, packet: &Packet) {
        let server = &self.servers[at];
        let disk = &server.disk;
        if server.stores_nothing(&self.settings) {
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
                self.ledger.opens(*epoch, server.id, server.applied.last().copied().unwrap_or(0));
            }
            _ => {}
        }
    }

    /// The disk has done its next write.
    fn written(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if server.asleep_until_ms > self.now_ms {
            let (delay_ms, life) = (server.asleep_until_ms - self.now_ms, server.life);
            return self.after(delay_ms, ScheduledEvent::Written(at, life));
        }
        let Some(txns) = server.writes.pop_front() else { return };
        if server.disk_full {
            // Some of it may have found room.
            let fits = self.random.below(txns.len());
            server.disk.log.extend(txns.iter().take(fits).map(|(zxid, _)| zxid));
            server.writes.clear();
            server.has_no_room = true;
            let last = server.disk.last();
            return self.step(at, Event::LogFailed(last));
        }
        server.disk.log.extend(txns.iter().map(|(zxid, _)| zxid));
        let last = server.disk.last();
        self.step(at, Event::Logged(last));
    }

    /// A client writes, if it finds somebody who leads.
    fn write(&mut self) {
        let leaders = (0..self.servers.len()).filter(|at| {
            let server = &self.servers[*at];
            server.up && matches!(server.role, Role::Leading { .. }) && server.asleep_until_ms <= self.now_ms
        });
        for at in leaders.collect::<Vec<_>>() {
            let count = 1 + self.random.below(4);
            let txns = self.servers[at].make_txns(count, &mut self.ledger);
            self.step(at, Event::Proposed(txns));
            if self.settings.reconfig
                && self.random.chance(20)
                && let Some(members) = self.other_members(at)
            {
                let txns = self.servers[at].make_reconfig(members, &mut self.ledger);
                self.step(at, Event::Proposed(txns));
            }
        }
        if self.troubled {
            let delay_ms = self.random.within(5..400);
            self.after(delay_ms, ScheduledEvent::Write);
        }
    }

    /// What a leader's administrator may make of the members: some go, come, or get or lose their votes.
    fn other_members(&mut self, at: usize) -> Option<Members> {
        let server = &self.servers[at];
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

    /// The power of a server goes: what is on its way to the disk may be on it or not.
    pub(super) fn crash(&mut self, at: usize) {
        if !self.servers[at].up {
            return;
        }
        self.note(at, &"dies");
        let writes: Vec<Txns> = self.servers[at].writes.drain(..).collect();
        let pending: Vec<i64> = writes.iter().flat_map(Txns::iter).map(|(zxid, _)| zxid).collect();
        let kept = self.random.below(pending.len() + 1);
        let server = &mut self.servers[at];
        if !server.disk_full {
            server.disk.log.extend(&pending[..kept]);
        }
        server.up = false;
        for number in 0..self.links.len() {
            if let Some(end) = self.links[number].servers.iter().position(|of| *of == at)
                && self.links[number].open[end]
            {
                self.cut(number, end);
            }
        }
        for other in 0..self.servers.len() {
            self.lines[at][other].up = false;
            self.hang_up_line(other, at);
        }
        let longest_ms = if self.random.chance(50) { 100 } else { 3000 };
        let delay_ms = self.random.within(10..longest_ms);
        self.after(delay_ms, ScheduledEvent::Start(at));
    }
}
