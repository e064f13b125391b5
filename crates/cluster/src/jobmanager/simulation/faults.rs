//! Fault injection for the simulation.

use super::world::Simulation;
use crate::jobmanager::leader::dispatcher;
use crate::jobmanager::leader::event::Event;

impl Simulation {
    /// Lets ZooKeeper or a leader detect dead processes.
    pub(super) fn detect_dead_processes(&mut self) {
        if self.dead_task_managers.is_empty() {
            return;
        }
        let dead = self.dead_task_managers[self.random.below(self.dead_task_managers.len())].clone();
        if self.random.below(2) == 0 {
            self.zookeeper.lock().members.remove(&dead);
            return;
        }
        for jm in &self.jms {
            if let Some(store) = &jm.store {
                let event = dispatcher::Event::Dead(dead.clone());
                jm.events
                    .send(Event::Dispatcher(store.epoch, event))
                    .expect("the JobManager should be alive");
            }
        }
    }

    pub(super) fn inject_fault(&mut self, jm_index: usize, tm_index: usize) {
        match self.random.below(10) {
            0 => {
                let replacement = self.new_job_manager();
                self.trace(|| format!("{} is dead, {} comes", self.jms[jm_index].id, replacement.id));
                self.jms[jm_index] = replacement;
            }
            1 => {
                let replacement = self.new_task_manager();
                let old = std::mem::replace(&mut self.tms[tm_index], replacement);
                self.trace(|| format!("{} is dead, {} comes", old.me.id, self.tms[tm_index].me.id));
                self.dead_task_managers.push(old.me.id);
            }
            2 | 3 => {
                if let Some(wire_index) = self.pick_connection() {
                    let wire = &mut self.wires[wire_index];
                    wire.broken = true;
                    let message = format!("the connection of {} and {} breaks", wire.jm, wire.tm);
                    self.trace(|| message);
                }
            }
            4 | 5 => {
                let pair = (self.jms[jm_index].id.clone(), self.tms[tm_index].me.id.clone());
                if self.random.below(2) == 0 {
                    self.trace(|| format!("{} and {} are cut off", pair.0, pair.1));
                    self.partitions.push(pair);
                } else {
                    self.partitions.clear();
                }
            }
            6 => {
                let jm = &mut self.jms[jm_index];
                jm.reachable = !jm.reachable;
                let message = format!("{} reaches ZooKeeper: {}", jm.id, jm.reachable);
                self.trace(|| message);
            }
            7 => {
                self.jms[jm_index].has_session = false;
                let mut zookeeper = self.zookeeper.lock();
                if zookeeper.leader.leader == self.jms[jm_index].id {
                    // The latch znode expires with the session, so the JobManager must be re-elected in a new
                    // epoch.
                    zookeeper.leader.leader.clear();
                }
                drop(zookeeper);
                self.trace(|| format!("the session of {} expires", self.jms[jm_index].id));
                self.elect(false);
            }
            8 => {
                let mut ledger = self.job.ledger.lock();
                ledger.failing_sink_starts = 2;
                ledger.trace(|| "the sink is away".into());
            }
            _ if self.random.below(2) == 0 => self.elect(true),
            _ => {
                self.zookeeper.lock().members.remove(&self.tms[tm_index].me.id);
            }
        }
    }
}
