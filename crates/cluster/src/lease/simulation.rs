//! A seeded simulation of the lease: real holders and grantors, with modelled elections, clocks and messages.
//!
//! Each of three hosts has a JobManager and a TaskManager. Any message may be delayed, and any directed path cut.
//! Hosts freeze, and ZooKeeper elects any JobManager that reaches it, at any time. A leader replaces a disconnected
//! TaskManager as soon as its grantor allows that.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_test_rounds::Random;

use super::{GrantorEffect, GrantorEvent, LeaseGrant, LeaseGrantor, LeaseHolder, LeaseStamp, MAX_LEASE_MS};

const HOSTS: usize = 3;

/// The address of ZooKeeper. Those of the hosts are their indexes.
const ZOOKEEPER: usize = HOSTS;

const STEP_MS: u64 = 50;

#[derive(Debug)]
enum Message {
    Request { epoch: u64, connection: u64, requested_at: u64 },
    Grant { connection: u64, grant: LeaseGrant },
    HolderRead { requested_at: u64 },
    HolderStamp { requested_at: u64, stamp: Option<LeaseStamp> },
    LeaderRead { epoch: u64, requested_at: u64, revokes: bool },
    AskStandby { epoch: u64, requested_at: u64 },
    ForGrantor { epoch: u64, event: GrantorEvent },
}

struct Packet {
    from: usize,
    to: usize,
    due: u64,
    message: Message,
}

struct Leader {
    epoch: u64,
    grantor: LeaseGrantor,
    /// Each TaskManager's connection number, if the leader regards it as connected.
    connections: [Option<u64>; HOSTS],
}

#[derive(Default)]
struct Host {
    clock_offset: u64,
    frozen_until: u64,
    holder: LeaseHolder,
    /// The leader that the host knows: its epoch and its host.
    known_leader: (u64, usize),
    connection: u64,
    /// Whether the tasks of the holder's current term have a successor.
    is_replaced: bool,
    leader: Option<Leader>,
}

struct World {
    random: Random,
    now: u64,
    max_delay_ms: usize,
    stamp: LeaseStamp,
    elected: usize,
    hosts: [Host; HOSTS],
    packets: Vec<Packet>,
    cuts: BTreeSet<(usize, usize)>,
    replacement_count: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let hosts =
            std::array::from_fn(|_| Host { clock_offset: random.below(100_000) as u64, ..Host::default() });
        let mut world = Self {
            random,
            now: 0,
            max_delay_ms: 20,
            stamp: LeaseStamp::default(),
            elected: 0,
            hosts,
            packets: Vec::new(),
            cuts: BTreeSet::new(),
            replacement_count: 0,
        };
        world.elect(0, 10);
        world
    }

    fn clock(&self, host: usize) -> u64 {
        self.now + self.hosts[host].clock_offset
    }

    fn is_held(&self, host: usize) -> bool {
        self.clock(host) < self.hosts[host].holder.expires_at()
    }

    fn is_frozen(&self, address: usize) -> bool {
        self.hosts.get(address).is_some_and(|host| self.now < host.frozen_until)
    }

    fn are_connected(&self, a: usize, b: usize) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    fn isolate(&mut self, address: usize) {
        for other in (0..=ZOOKEEPER).filter(|other| *other != address) {
            self.cuts.extend([(address, other), (other, address)]);
        }
    }

    fn elect(&mut self, host: usize, heartbeat_timeout_s: u64) {
        self.stamp.epoch += 1;
        self.elected = host;
        let epoch = self.stamp.epoch;
        let grantor = LeaseGrantor::new(epoch, Duration::from_secs(heartbeat_timeout_s), self.clock(host));
        self.hosts[host].leader = Some(Leader { epoch, grantor, connections: [None; HOSTS] });
        self.follow_elected(host);
    }

    fn follow_elected(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        if host.known_leader.0 < self.stamp.epoch {
            host.known_leader = (self.stamp.epoch, self.elected);
            host.connection += 1;
            host.leader.take_if(|leader| leader.epoch < self.stamp.epoch);
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let due = self.now + self.random.below(self.max_delay_ms) as u64;
        self.packets.push(Packet { from, to, due, message });
    }

    fn inject_fault(&mut self) {
        let host = self.random.below(HOSTS);
        let other = self.random.below(ZOOKEEPER + 1);
        match self.random.below(9) {
            0 => self.hosts[host].frozen_until = self.now + self.random.below(30_000) as u64,
            1 => self.isolate(other),
            2 if host != other => self.cuts.extend([self.random.pick(&[(host, other), (other, host)])]),
            3 => self.max_delay_ms = self.random.pick(&[20, 20, 1_000, 9_000]),
            4 if self.are_connected(host, ZOOKEEPER) && !self.is_frozen(host) => {
                let heartbeat_timeout_s = self.random.pick(&[2, 10, 60]);
                self.elect(host, heartbeat_timeout_s);
            }
            5 => self.disconnect(host),
            6 | 7 => self.cuts.clear(),
            _ => {}
        }
    }

    /// Ends a TaskManager's connection on the leaders' side. The TaskManager notices that only later.
    fn disconnect(&mut self, worker: usize) {
        for leader in self.hosts.iter_mut().filter_map(|host| host.leader.as_mut()) {
            leader.connections[worker] = None;
            leader.grantor.on_disconnected(&worker.to_string());
        }
    }

    fn step(&mut self) {
        self.now += STEP_MS;
        for packet in std::mem::take(&mut self.packets) {
            if packet.due > self.now || self.is_frozen(packet.to) {
                self.packets.push(packet);
            } else if self.cuts.contains(&(packet.from, packet.to)) {
                self.lose(packet);
            } else {
                self.deliver(packet);
            }
        }

        for host in 0..HOSTS {
            if !self.is_frozen(host) {
                self.step_task_manager(host);
                self.step_leader(host);
            }
        }
        for host in 0..HOSTS {
            assert!(!(self.hosts[host].is_replaced && self.is_held(host)), "host {host} at {} ms", self.now);
        }
    }

    /// Drops a message. A request to ZooKeeper then fails on its own host.
    fn lose(&mut self, Packet { from, to, message, .. }: Packet) {
        let host = if from == ZOOKEEPER { to } else { from };
        let failure = match message {
            Message::HolderRead { requested_at } | Message::HolderStamp { requested_at, .. } => {
                Message::HolderStamp { requested_at, stamp: None }
            }
            Message::LeaderRead { epoch, .. }
            | Message::ForGrantor { epoch, event: GrantorEvent::StampRead { .. } } => {
                Message::ForGrantor { epoch, event: GrantorEvent::StampUnavailable }
            }
            Message::Request { .. } => return self.disconnect(from),
            _ => return,
        };
        self.send(host, host, failure);
    }

    fn deliver(&mut self, Packet { from, to, message, .. }: Packet) {
        match message {
            Message::Request { epoch, connection, requested_at } => {
                let now = self.clock(to);
                let is_open = self.hosts[from].connection == connection;
                let Some(leader) = self.hosts[to].leader.as_mut().filter(|leader| leader.epoch == epoch)
                else {
                    return;
                };
                if leader.connections[from] == Some(connection) {
                    leader.grantor.on_request(&from.to_string(), requested_at, now);
                } else if is_open {
                    // The TaskManager reconnects, and registers.
                    leader.grantor.on_disconnected(&from.to_string());
                    leader.connections[from] = Some(connection + 1);
                    self.hosts[from].connection += 1;
                }
            }
            Message::Grant { connection, grant } => {
                let now = self.clock(to);
                let host = &mut self.hosts[to];
                if host.connection == connection {
                    host.is_replaced &= !host.holder.on_command(connection, now);
                    host.holder.on_grant(grant);
                }
            }
            Message::HolderRead { requested_at } => {
                self.send(to, from, Message::HolderStamp { requested_at, stamp: Some(self.stamp) });
            }
            Message::HolderStamp { requested_at, stamp } => {
                self.hosts[to].holder.on_stamp_read(requested_at, stamp)
            }
            Message::LeaderRead { epoch, requested_at, revokes } => {
                self.stamp.revocation += i64::from(revokes);
                let standbys = (0..HOSTS).filter(|host| *host != from).map(|host| host.to_string()).collect();
                let event = GrantorEvent::StampRead { requested_at, stamp: self.stamp, standbys };
                self.send(to, from, Message::ForGrantor { epoch, event });
            }
            Message::AskStandby { epoch, requested_at } => {
                if self.hosts[to].known_leader.0 == epoch {
                    let event = GrantorEvent::StandbyConfirmed { requested_at, standby: to.to_string() };
                    self.send(to, from, Message::ForGrantor { epoch, event });
                }
            }
            Message::ForGrantor { epoch, event } => {
                let now = self.clock(to);
                if let Some(leader) = self.hosts[to].leader.as_mut().filter(|leader| leader.epoch == epoch) {
                    leader.grantor.on_event(event, now);
                }
            }
        }
    }

    fn step_task_manager(&mut self, host: usize) {
        if self.are_connected(host, ZOOKEEPER) && self.random.one_in(4) {
            self.follow_elected(host);
        }

        let requested_at = self.clock(host);
        let Some(renewal) = self.hosts[host].holder.poll(requested_at) else { return };
        let Host { known_leader: (epoch, leader), connection, .. } = self.hosts[host];
        self.send(host, leader, Message::Request { epoch, connection, requested_at });
        if renewal.reads_stamp {
            self.send(host, ZOOKEEPER, Message::HolderRead { requested_at });
        }
    }

    fn step_leader(&mut self, host: usize) {
        let now = self.clock(host);
        let Some(mut leader) = self.hosts[host].leader.take() else { return };
        let epoch = leader.epoch;
        for effect in leader.grantor.poll(now) {
            match effect {
                GrantorEffect::Grant(worker, grant) => {
                    let worker: usize = worker.parse().expect("an index");
                    let connection =
                        leader.connections[worker].expect("only a connected TaskManager is granted");
                    self.send(host, worker, Message::Grant { connection, grant });
                }
                GrantorEffect::ReadStamp { requested_at, revokes } => {
                    self.send(host, ZOOKEEPER, Message::LeaderRead { epoch, requested_at, revokes });
                }
                GrantorEffect::AskStandbys { requested_at } => {
                    for standby in (0..HOSTS).filter(|standby| *standby != host) {
                        self.send(host, standby, Message::AskStandby { epoch, requested_at });
                    }
                }
            }
        }

        // Only the latest leader can store an assignment.
        if epoch == self.stamp.epoch && self.are_connected(host, ZOOKEEPER) {
            for worker in (0..HOSTS).filter(|worker| leader.connections[*worker].is_none()) {
                if leader.grantor.has_expired(&worker.to_string(), now) {
                    leader.grantor.remove(&worker.to_string());
                    let was_replaced = std::mem::replace(&mut self.hosts[worker].is_replaced, true);
                    self.replacement_count += u64::from(!was_replaced);
                }
            }
        }
        self.hosts[host].leader = Some(leader);
    }

    /// Runs without new faults. Returns for each host whether it has held its lease throughout.
    fn run_for(&mut self, ms: u64) -> [bool; HOSTS] {
        let mut was_held = [true; HOSTS];
        for _ in 0..ms / STEP_MS {
            self.step();
            for (host, was_held) in was_held.iter_mut().enumerate() {
                *was_held &= self.is_held(host);
            }
        }
        was_held
    }

    /// A healthy cluster, led by host 0.
    fn settled() -> Self {
        let mut world = Self::new(1);
        world.run_for(10_000);
        world
    }
}

#[test]
fn replaced_tasks_never_hold_the_lease_and_all_hosts_regain_it() {
    let seeds = streamkeeper_test_rounds::seeds(40, 5_000);
    let seed_count = seeds.end - seeds.start;
    let mut replacement_count = 0;
    for seed in seeds {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..4_000 {
            if world.random.one_in(40) {
                world.inject_fault();
            }
            world.step();
        }

        world.cuts.clear();
        world.max_delay_ms = 20;
        world.run_for(45_000);
        assert_eq!(world.run_for(10_000), [true; HOSTS], "seed {seed}");
        replacement_count += world.replacement_count;
    }
    assert!(replacement_count > seed_count, "the faults should cause replacements: {replacement_count}");
}

#[test]
fn leader_renews_all_leases_through_an_outage_of_zookeeper() {
    let mut world = World::settled();
    world.isolate(ZOOKEEPER);
    assert_eq!(world.run_for(60_000), [true; HOSTS]);
}

#[test]
fn zookeeper_renews_all_leases_until_there_is_a_new_leader() {
    let mut world = World::settled();
    world.hosts[0].leader = None;
    assert_eq!(world.run_for(60_000), [true; HOSTS]);

    world.elect(1, 10);
    assert_eq!(world.run_for(60_000), [true; HOSTS]);
}

#[test]
fn isolated_leader_cannot_renew_the_lease_of_its_own_host() {
    let mut world = World::settled();
    world.isolate(0);
    world.run_for(MAX_LEASE_MS);
    assert!(!world.is_held(0));
    assert_eq!(world.run_for(10_000), [false, true, true]);
}

#[test]
fn task_manager_that_reaches_only_zookeeper_is_replaced_within_about_the_heartbeat_timeout() {
    let mut world = World::settled();
    world.cuts.insert((2, 0));
    assert_eq!(world.run_for(11_500), [true, true, false]);
    assert!(world.hosts[2].is_replaced);
}
