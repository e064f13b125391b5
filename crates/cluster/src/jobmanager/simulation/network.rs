//! The simulated network between JobManagers and TaskManagers, with broken connections and partitions.

use std::collections::VecDeque;

use streamkeeper_cluster_common::time::simulate;
use streamkeeper_coordination::membership::TaskManagerDocument;
use streamkeeper_dataflow::base::time::Clock;

use super::wire::SimulatedConnection;
use super::worker::SLOTS;
use super::world::Simulation;
use crate::jobmanager::leader::event::Event;
use crate::rpc::connection::{self, Connection};
use crate::rpc::message::{Command, FromLeader};
use crate::taskmanager::link;

impl Simulation {
    fn is_partitioned(&self, jm: &str, tm: &str) -> bool {
        self.partitions.iter().any(|(a, b)| a == jm && b == tm)
    }

    pub(super) fn pick_connection(&mut self) -> Option<usize> {
        if self.wires.is_empty() { None } else { Some(self.random.below(self.wires.len())) }
    }

    pub(super) fn deliver_to_task_manager(&mut self) {
        let Some(wire_index) = self.pick_connection() else { return };
        let now = self.now().unsigned_abs();
        let (jm_is_alive, partitioned) = {
            let wire = &self.wires[wire_index];
            (self.jms.iter().any(|jm| jm.id == wire.jm), self.is_partitioned(&wire.jm, &wire.tm))
        };
        let wire = &mut self.wires[wire_index];
        if !wire.tm_open {
            return;
        }
        let Some(tm) = self.tms.iter_mut().find(|tm| tm.me.id == wire.tm) else { return };

        let frame = if wire.broken || partitioned { None } else { wire.to_tm.try_recv().ok() };
        match frame {
            Some(frame) => {
                let message: FromLeader = crate::rpc::read_frame(&frame);
                if self.is_verbose && !matches!(message.command, Command::Open(_)) {
                    println!("{:5} {} -> {}: {message:?}", self.steps.get(), wire.jm, wire.tm);
                }
                tm.on_message(wire.attempt, message);
            }
            None if wire.broken
                || !jm_is_alive
                || (!partitioned && (!wire.jm_open || wire.connection.is_closed())) =>
            {
                wire.tm_open = false;
                tm.step(link::Event::Closed(wire.attempt), now);
            }
            None => {}
        }
        self.collect_outgoing();
    }

    pub(super) fn deliver_to_job_manager(&mut self) {
        let Some(wire_index) = self.pick_connection() else { return };
        let (tm_is_alive, partitioned) = {
            let wire = &self.wires[wire_index];
            (self.tms.iter().any(|tm| tm.me.id == wire.tm), self.is_partitioned(&wire.jm, &wire.tm))
        };

        let wire = &mut self.wires[wire_index];
        let jm = if wire.jm_open { self.jms.iter().find(|jm| jm.id == wire.jm) } else { None };
        let Some(jm) = jm else {
            self.wires.retain(|wire| wire.tm_open || wire.jm_open);
            return;
        };

        let message = if wire.broken || partitioned { None } else { wire.to_jm.pop_front() };
        if self.is_verbose
            && let Some(message) = &message
        {
            println!("{:5} {} -> {}: {message:?}", self.steps.get(), wire.tm, wire.jm);
        }

        let event = match message {
            Some(message) => connection::Event::Message(message),
            None if wire.broken
                || !tm_is_alive
                || wire.connection.is_closed()
                || (!partitioned && !wire.tm_open) =>
            {
                wire.jm_open = false;
                // Close a dead TaskManager's end too. Otherwise the connection would stay, and be picked
                // instead of live ones.
                wire.tm_open &= tm_is_alive;
                connection::Event::Closed("simulated".into())
            }
            None => return,
        };

        jm.events
            .send(Event::Rpc(wire.epoch, wire.tm.clone(), wire.number, event))
            .expect("the JobManager should be alive");
        self.wires.retain(|wire| wire.tm_open || wire.jm_open);
    }

    /// Delivers a TaskManager's load report at once. A simulated JobManager handles so few events per second that
    /// queued reports would starve the checkpoints.
    pub(super) fn report_load(&mut self, tm_index: usize) {
        let tm = &self.tms[tm_index];
        let is_open = |wire: &&SimulatedConnection| {
            wire.tm == tm.me.id
                && wire.tm_open
                && wire.jm_open
                && !wire.broken
                && !self.is_partitioned(&wire.jm, &wire.tm)
        };
        let Some(wire) = self.wires.iter().find(is_open) else { return };
        let report = tm.load_report(&self.busy_subtasks, self.now());
        let Some(jm) = self.jms.iter_mut().find(|jm| jm.id == wire.jm) else { return };
        simulate(Some(jm.runtime.now_ms()));
        for message in report.map(connection::Event::Message) {
            jm.thread.simulated().handle_event_or_tick(Some(Event::Rpc(
                wire.epoch,
                wire.tm.clone(),
                wire.number,
                message,
            )));
        }
    }

    /// Collects the TaskManagers' outgoing messages and closed connections.
    pub(super) fn collect_outgoing(&mut self) {
        for tm in &mut self.tms {
            let mut outbox = std::mem::take(&mut tm.outbox);
            let closing = std::mem::take(&mut tm.closing_attempts);
            for wire in self.wires.iter_mut().filter(|wire| wire.tm == tm.me.id && wire.tm_open) {
                for (_, message) in outbox.extract_if(.., |(attempt, _)| *attempt == wire.attempt) {
                    wire.to_jm.push_back(message);
                }
                wire.tm_open &= !closing.contains(&wire.attempt);
            }
        }
    }

    pub(super) fn step_random_slot(&mut self, tm_index: usize) {
        let slot_index = self.random.below(self.tms[tm_index].slot_count().max(SLOTS));
        let action = self.random.below(4);
        self.tms[tm_index].step_slot(slot_index, action);
        self.collect_outgoing();
    }

    /// Lets a TaskManager discover the leader, connect, or handle a timer tick.
    pub(super) fn step_link(&mut self, tm_index: usize) {
        let now = self.now().unsigned_abs();
        let leader = self.zookeeper.lock().leader.clone();
        let action = self.random.below(3);
        if action == 0 && leader.epoch > 0 {
            let epoch = leader.epoch;
            let address = leader.leader;
            self.tms[tm_index].step(link::Event::Leader { epoch, address }, now);
            let document = TaskManagerDocument {
                id: self.tms[tm_index].me.id.clone(),
                rpc_address: String::new(),
                data_address: String::new(),
                slots: SLOTS as u32,
                started_ms: 0,
                details: serde_json::Value::Null,
            };
            self.zookeeper.lock().members.insert(document.id.clone(), document);
        } else if action == 1 {
            self.tms[tm_index].step(link::Event::Tick, now);
        } else if let Some((attempt, address)) = self.tms[tm_index].connecting.take() {
            let event = match self.connect(tm_index, attempt, &address) {
                Some(epoch) => link::Event::Connected(attempt, epoch),
                None => link::Event::Closed(attempt),
            };
            self.tms[tm_index].step(event, now);
        }
        self.collect_outgoing();
    }

    /// Models the handshake at a JobManager's RPC port.
    fn connect(&mut self, tm_index: usize, attempt: u64, address: &str) -> Option<u64> {
        let tm = &self.tms[tm_index];
        if self.is_partitioned(address, &tm.me.id) {
            return None;
        }

        let jm = self.jms.iter_mut().find(|jm| jm.id == address)?;
        let epoch = jm.thread.simulated().accepting_epoch().filter(|epoch| *epoch >= tm.link.epoch())?;
        simulate(Some(jm.runtime.now_ms()));
        let (connection, to_tm) = Connection::simulated();
        let number = jm.thread.simulated().connected(epoch, tm.me.id.clone(), connection.clone())?;
        self.wires.push(SimulatedConnection {
            jm: jm.id.clone(),
            tm: tm.me.id.clone(),
            attempt,
            number,
            epoch,
            connection,
            to_tm,
            to_jm: VecDeque::new(),
            tm_open: true,
            jm_open: true,
            broken: false,
        });
        Some(epoch)
    }
}
