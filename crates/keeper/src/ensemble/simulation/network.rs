//! Connections between simulated servers. They deliver in order, and can break at any point.

use std::collections::{BTreeMap, VecDeque};

use streamkeeper_keeper_database::storage::snapshot_reader::ReceivedSnapshot as Snapshot;

use super::super::{Decoder, Event, LinkId, Notification, Packet};
use super::server::tree_of;
use super::world::{ScheduledEvent, World};

/// Data in flight on a link.
#[derive(Debug)]
pub(super) enum Item {
    Bytes(Vec<u8>),
    /// A snapshot, represented by the zxids that it contains.
    Snapshot(Vec<i64>),
    /// The sender has closed the connection.
    End,
}

/// A connection to a quorum port. End 0 has opened it, and end 1 has accepted it.
#[derive(Debug)]
pub(super) struct Link {
    /// The servers at its ends.
    pub servers: [usize; 2],
    /// Whether each end is open.
    pub open: [bool; 2],
    /// The items in flight to each end.
    pub in_flight: [VecDeque<Item>; 2],
    pub decoders: [Decoder; 2],
    /// The arrival time of the last item in flight to each end.
    pub last_due_ms: [i64; 2],
}

impl Link {
    pub(super) fn new(from: usize, to: usize) -> Link {
        Link {
            servers: [from, to],
            open: [true; 2],
            in_flight: Default::default(),
            decoders: Default::default(),
            last_due_ms: [0; 2],
        }
    }
}

/// The id under which a server knows its end of a link.
pub(super) fn link_id(link: usize, end: usize) -> LinkId {
    (2 * link + end) as LinkId
}

/// The inverse of [`link_id`].
pub(super) fn split_link_id(link_id: LinkId) -> (usize, usize) {
    (link_id as usize / 2, link_id as usize % 2)
}

/// A connection between two election ports, as seen by one of the two servers.
#[derive(Debug, Default)]
pub(super) struct ElectionConnection {
    pub up: bool,
    /// The connection's generation, so that notifications from an old connection are not delivered on a new
    /// one.
    pub generation: u64,
    /// The notifications in flight to the other server.
    pub in_flight: VecDeque<Notification>,
    pub last_due_ms: i64,
}

impl World {
    pub(super) fn send(&mut self, link: LinkId, packet: Packet) {
        let mut bytes = Vec::new();
        packet.write(&mut bytes);
        self.enqueue(link, Item::Bytes(bytes));
    }

    pub(super) fn enqueue(&mut self, link: LinkId, item: Item) {
        let (link_index, end) = split_link_id(link);
        let other = 1 - end;
        let delay_ms = self.random.within(0..self.delay_ms);
        let link = &mut self.links[link_index];
        if link.open[end] && link.open[other] {
            link.in_flight[other].push_back(item);
            link.last_due_ms[other] = link.last_due_ms[other].max(self.now_ms + delay_ms);
            let due_ms = link.last_due_ms[other];
            self.schedule_at(due_ms, ScheduledEvent::ItemArrives(link_index, other));
        }
    }

    pub(super) fn deliver_next(&mut self, link_index: usize, end: usize) {
        let [to, from] = [self.links[link_index].servers[end], self.links[link_index].servers[1 - end]];
        if !self.links[link_index].open[end] {
            return;
        }
        if self.is_blocked(from, to) || self.servers[to].paused_until_ms > self.now_ms {
            return self.schedule_after(10, ScheduledEvent::ItemArrives(link_index, end));
        }

        let link = &mut self.links[link_index];
        let Some(item) = link.in_flight[end].pop_front() else { return };
        match item {
            Item::Bytes(bytes) => {
                link.decoders[end].feed(&bytes);
                // Sometimes deliver several packets in one read.
                while self.random.chance(50)
                    && let Some(Item::Bytes(bytes)) = link.in_flight[end].front()
                {
                    link.decoders[end].feed(bytes);
                    link.in_flight[end].pop_front();
                }
                while self.links[link_index].open[end]
                    && let Some(packet) = self.links[link_index].decoders[end].next_packet().unwrap()
                {
                    self.step(to, Event::Packet(link_id(link_index, end), packet));
                }
            }
            Item::Snapshot(history) => {
                let tree = tree_of(&history, &self.ledger);
                self.servers[to].incoming = history;
                let snapshot = Box::new(Snapshot { tree, sessions: BTreeMap::new() });
                self.step(to, Event::Snapshot(link_id(link_index, end), snapshot));
            }
            Item::End => {
                link.open[end] = false;
                self.step(to, Event::Closed(link_id(link_index, end)));
            }
        }
    }

    pub(super) fn notify(&mut self, from: usize, to: usize, notification: Notification) {
        let delay_ms = self.random.within(0..self.delay_ms);
        let drops_older = self.random.chance(50);
        let connection = &mut self.election_connections[from][to];
        if connection.up {
            if drops_older {
                connection.in_flight.clear();
            }
            connection.in_flight.push_back(notification);
            connection.last_due_ms = connection.last_due_ms.max(self.now_ms + delay_ms);
            let due_ms = connection.last_due_ms;
            let generation = connection.generation;
            self.schedule_at(due_ms, ScheduledEvent::NotificationArrives(from, to, generation));
        }
    }

    pub(super) fn deliver_notification(&mut self, from: usize, to: usize, generation: u64) {
        if self.election_connections[from][to].generation != generation {
            return;
        }
        if self.is_blocked(from, to) || self.servers[to].paused_until_ms > self.now_ms {
            return self.schedule_after(10, ScheduledEvent::NotificationArrives(from, to, generation));
        }
        if let Some(notification) = self.election_connections[from][to].in_flight.pop_front()
            && self.election_connections[to][from].up
        {
            self.step(to, Event::Notification(notification));
        }
    }

    pub(super) fn connect(&mut self, one: usize, other: usize) {
        if !self.servers[one].up
            || !self.servers[other].up
            || self.election_connections[one][other].up && self.election_connections[other][one].up
        {
            return;
        }
        if self.is_blocked(one, other) || self.is_blocked(other, one) {
            return self.schedule_after(50, ScheduledEvent::Connect(one, other));
        }

        let generation = self.election_connections[one][other]
            .generation
            .max(self.election_connections[other][one].generation)
            + 1;
        for (index, other) in [(one, other), (other, one)] {
            let id = self.servers[other].id;
            if std::mem::replace(
                &mut self.election_connections[index][other],
                ElectionConnection { up: true, generation, ..ElectionConnection::default() },
            )
            .up
            {
                self.step(index, Event::Reachable(id, false));
            }
        }
        for (index, other) in [(one, other), (other, one)] {
            let id = self.servers[other].id;
            self.step(index, Event::Reachable(id, true));
        }
    }

    /// Breaks one end of a link. A random prefix of the packets that it sent still arrives.
    pub(super) fn break_link(&mut self, link_index: usize, end: usize) {
        let sent = self.links[link_index].in_flight[1 - end].len();
        let arriving_count = self.random.below(sent + 1);
        self.links[link_index].in_flight[1 - end].truncate(arriving_count);
        self.enqueue(link_id(link_index, end), Item::End);
        self.links[link_index].open[end] = false;
    }

    /// Schedules a server's detection of a lost election connection.
    pub(super) fn drop_election_connection(&mut self, index: usize, other: usize) {
        if self.election_connections[index][other].up {
            let delay_ms = self.random.within(0..20);
            let generation = self.election_connections[index][other].generation;
            self.schedule_after(delay_ms, ScheduledEvent::ElectionConnectionLost(index, other, generation));
        }
    }
}
