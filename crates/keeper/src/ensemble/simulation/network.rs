//! Connections between simulated servers. They deliver in order, and can break at any point.

use std::collections::{BTreeMap, VecDeque};

use super::super::{Decoder, Event, LinkId, Notification, Packet, Snapshot};
use super::server::tree_of;
use super::world::{ScheduledEvent, World};

/// Data in flight on a link.
#[derive(Debug)]
pub(super) enum Item {
    Bytes(Vec<u8>),
    /// The transactions that a snapshot has come from.
    Snapshot(Vec<i64>),
    /// The other end hangs up.
    End,
}

/// A connection to a quorum port. One end has dialled it, the other one has answered.
#[derive(Debug)]
pub(super) struct Link {
    /// The servers at its ends.
    pub servers: [usize; 2],
    /// Whether each end is open.
    pub open: [bool; 2],
    /// On the way to each end.
    pub on_the_way: [VecDeque<Item>; 2],
    pub decoders: [Decoder; 2],
    /// When the newest that is on the way to each end arrives.
    pub last_due_ms: [i64; 2],
}

impl Link {
    pub(super) fn new(from: usize, to: usize) -> Link {
        Link {
            servers: [from, to],
            open: [true; 2],
            on_the_way: Default::default(),
            decoders: Default::default(),
            last_due_ms: [0; 2],
        }
    }
}

/// The number by which a server knows its end of a link.
pub(super) fn name(link: usize, end: usize) -> LinkId {
    (2 * link + end) as LinkId
}

/// The link and the end that a server means.
pub(super) fn by_name(name: LinkId) -> (usize, usize) {
    (name as usize / 2, name as usize % 2)
}

/// A connection between two election ports, as seen by one of the two servers.
#[derive(Debug, Default)]
pub(super) struct ElectionConnection {
    pub up: bool,
    /// Counts the connections, so that what was sent over an old one does not arrive over a new one.
    pub number: u64,
    /// On the way from this server to the other.
    pub on_the_way: VecDeque<Notification>,
    pub last_due_ms: i64,
}

impl World {
    pub(super) fn send(&mut self, link: LinkId, packet: Packet) {
        let mut bytes = Vec::new();
        packet.write(&mut bytes);
        self.put(link, Item::Bytes(bytes));
    }

    pub(super) fn put(&mut self, link: LinkId, item: Item) {
        let (number, end) = by_name(link);
        let other = 1 - end;
        let delay_ms = self.random.within(0..self.delay_ms);
        let link = &mut self.links[number];
        if link.open[end] && link.open[other] {
            link.on_the_way[other].push_back(item);
            link.last_due_ms[other] = link.last_due_ms[other].max(self.now_ms + delay_ms);
            let due_ms = link.last_due_ms[other];
            self.at(due_ms, ScheduledEvent::Arrive(number, other));
        }
    }

    pub(super) fn arrive(&mut self, number: usize, end: usize) {
        let [to, from] = [self.links[number].servers[end], self.links[number].servers[1 - end]];
        if !self.links[number].open[end] {
            return;
        }
        if self.is_blocked(from, to) || self.servers[to].asleep_until_ms > self.now_ms {
            return self.after(10, ScheduledEvent::Arrive(number, end));
        }
        let link = &mut self.links[number];
        let Some(item) = link.on_the_way[end].pop_front() else { return };
        match item {
            Item::Bytes(bytes) => {
                link.decoders[end].feed(&bytes);
                // Several packets that have come meanwhile are read at once.
                while self.random.chance(50)
                    && let Some(Item::Bytes(bytes)) = link.on_the_way[end].front()
                {
                    link.decoders[end].feed(bytes);
                    link.on_the_way[end].pop_front();
                }
                while self.links[number].open[end]
                    && let Some(packet) = self.links[number].decoders[end].next_packet().unwrap()
                {
                    self.step(to, Event::Packet(name(number, end), packet));
                }
            }
            Item::Snapshot(history) => {
                let tree = tree_of(&history, &self.ledger);
                self.servers[to].incoming = history;
                let snapshot = Box::new(Snapshot { tree, sessions: BTreeMap::new() });
                self.step(to, Event::Snapshot(name(number, end), snapshot));
            }
            Item::End => {
                link.open[end] = false;
                self.step(to, Event::Closed(name(number, end)));
            }
        }
    }

    pub(super) fn notify(&mut self, from: usize, to: usize, told: Notification) {
        let delay_ms = self.random.within(0..self.delay_ms);
        let drops_older = self.random.chance(50);
        let line = &mut self.lines[from][to];
        if line.up {
            if drops_older {
                line.on_the_way.clear();
            }
            line.on_the_way.push_back(told);
            line.last_due_ms = line.last_due_ms.max(self.now_ms + delay_ms);
            let (due_ms, number) = (line.last_due_ms, line.number);
            self.at(due_ms, ScheduledEvent::Told(from, to, number));
        }
    }

    pub(super) fn told(&mut self, from: usize, to: usize, number: u64) {
        if self.lines[from][to].number != number {
            return;
        }
        if self.is_blocked(from, to) || self.servers[to].asleep_until_ms > self.now_ms {
            return self.after(10, ScheduledEvent::Told(from, to, number));
        }
        if let Some(told) = self.lines[from][to].on_the_way.pop_front()
            && self.lines[to][from].up
        {
            self.step(to, Event::Notification(told));
        }
    }

    pub(super) fn connect(&mut self, one: usize, other: usize) {
        if !self.servers[one].up
            || !self.servers[other].up
            || self.lines[one][other].up && self.lines[other][one].up
        {
            return;
        }
        if self.is_blocked(one, other) || self.is_blocked(other, one) {
            return self.after(50, ScheduledEvent::Connect(one, other));
        }
        let number = self.lines[one][other].number.max(self.lines[other][one].number) + 1;
        for (at, other) in [(one, other), (other, one)] {
            let id = self.servers[other].id;
            if std::mem::replace(
                &mut self.lines[at][other],
                ElectionConnection { up: true, number, ..ElectionConnection::default() },
            )
            .up
            {
                self.step(at, Event::Reachable(id, false));
            }
        }
        for (at, other) in [(one, other), (other, one)] {
            let id = self.servers[other].id;
            self.step(at, Event::Reachable(id, true));
        }
    }

    /// One end of a link is gone. What was sent from there may arrive, up to any packet.
    pub(super) fn cut(&mut self, number: usize, end: usize) {
        let sent = self.links[number].on_the_way[1 - end].len();
        let arrives = self.random.below(sent + 1);
        self.links[number].on_the_way[1 - end].truncate(arrives);
        self.put(name(number, end), Item::End);
        self.links[number].open[end] = false;
    }

    /// A server will notice that its connection to another one's election port is gone.
    pub(super) fn hang_up_line(&mut self, at: usize, other: usize) {
        if self.lines[at][other].up {
            let (delay_ms, number) = (self.random.within(0..20), self.lines[at][other].number);
            self.after(delay_ms, ScheduledEvent::Cut(at, other, number));
        }
    }
}
