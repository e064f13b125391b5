//! The faults that the simulation injects.

use super::super::{Event, Role};
use super::world::{ScheduledEvent, World};

/// Maximum duration of a fault, in ms.
pub(super) const FAULT_MS: i64 = 3000;

/// A fault that lasts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// Nothing gets from one server to another.
    Deaf(usize, usize),
    /// A server is cut off from all.
    Alone(usize),
    SlowDisk(usize),
    FullDisk(usize),
}

impl World {
    /// Something goes wrong.
    pub(super) fn fault(&mut self) {
        if !self.troubled {
            return;
        }
        let (mut at, other) = (self.random.below(self.servers.len()), self.random.below(self.servers.len()));
        // Leaders have it harder.
        let leads = |at: &usize| matches!(self.servers[*at].role, Role::Leading { .. });
        if let Some(leader) = (0..self.servers.len()).find(leads)
            && self.random.chance(30)
        {
            at = leader;
        }
        let lasts_ms = self.random.within(10..FAULT_MS);
        match self.random.below(12) {
            0..=2 => self.servers[at].dies_after = Some(self.random.below(12)),
            3 => {
                self.crash(at);
                if self.random.chance(50) {
                    self.crash(other);
                }
            }
            4 | 5 => {
                let open: Vec<usize> =
                    (0..self.links.len()).filter(|link| self.links[*link].open == [true; 2]).collect();
                if let Some(link) = open.get(self.random.below(open.len())) {
                    let end = self.random.below(2);
                    let server = self.links[*link].servers[end];
                    self.cut(*link, end);
                    self.step(server, Event::Closed(super::network::name(*link, end)));
                }
            }
            6 if at != other => self.begin(Fault::Deaf(at, other), lasts_ms),
            7 => self.begin(Fault::Alone(at), lasts_ms),
            8 => self.begin(Fault::SlowDisk(at), lasts_ms),
            9 => self.begin(Fault::FullDisk(at), lasts_ms),
            10 => self.servers[at].asleep_until_ms = self.now_ms + lasts_ms,
            _ => {
                let log = self.servers[at].disk.log.len();
                let cut = self.random.below(log);
                if self.servers[at].up
                    && let Some(zxid) = self.servers[at].purge(cut)
                {
                    self.step(at, Event::Forgotten(zxid));
                }
                self.hang_up_line(at, other);
                self.hang_up_line(other, at);
            }
        }
        let delay_ms = self.random.within(10..800);
        self.after(delay_ms, ScheduledEvent::Fault);
    }

    fn begin(&mut self, fault: Fault, lasts_ms: i64) {
        self.note(0, &fault);
        match fault {
            Fault::Deaf(from, to) => self.blocked[from][to] += 1,
            Fault::Alone(at) => self.change_all(at, 1),
            Fault::SlowDisk(at) => self.servers[at].disk_delay_ms = 600,
            Fault::FullDisk(at) => self.servers[at].disk_full = true,
        }
        self.after(lasts_ms, ScheduledEvent::Mended(fault));
    }

    pub(super) fn mend(&mut self, fault: Fault) {
        self.note(0, &("mended", fault));
        match fault {
            Fault::Deaf(from, to) => self.blocked[from][to] -= 1,
            Fault::Alone(at) => self.change_all(at, -1),
            Fault::SlowDisk(at) => self.servers[at].disk_delay_ms = self.disk_delay_ms,
            Fault::FullDisk(at) => {
                self.servers[at].disk_full = false;
                if std::mem::take(&mut self.servers[at].has_no_room) {
                    self.step(at, Event::Room);
                }
            }
        }
    }

    fn change_all(&mut self, at: usize, by: i32) {
        for other in (0..self.servers.len()).filter(|other| *other != at) {
            for blocked in [(at, other), (other, at)] {
                let count = &mut self.blocked[blocked.0][blocked.1];
                *count = count.saturating_add_signed(by);
            }
        }
    }
}
