//! Orders the [standby shards](crate::graph::serving::StandbySlot) of a materialized table whose tasks are not running.
//!
//! Invariants: standby shards get the checkpoint from which the next attempt starts, and are ordered before that
//! attempt is deployed. They wait neither for the restart delay, nor for a source.

use std::collections::BTreeSet;

use super::{Master, StopReason, task_workers};
use crate::base::ids::WorkerId;
use crate::executor::order::{Order, StandbyOrder};

impl Master {
    /// The checkpoint and the attempt for new standby shards. `None` if the job needs none, or has them.
    fn missing_standby(&self) -> Option<StandbyOrder> {
        if self.workers.is_in_process() {
            return None;
        }
        let table = self.graph.served_table.as_ref()?;
        self.restarting.get(&self.regions[table.vertex])?;

        let checkpoint = self.latest?;
        let slots = Vec::from_iter(self.slots.iter().flatten().map(|worker| worker.id.clone()));
        let is_served =
            self.standby.as_ref().is_some_and(|order| order.checkpoint == checkpoint && order.slots == slots);
        let attempt = self.attempts.get(&table.vertex).map_or(0, |attempt| attempt + 1);
        (!is_served).then_some(StandbyOrder { checkpoint, attempt, slots })
    }

    /// Serves the table while its restart is delayed. The slots of lost workers are reassigned now.
    pub(super) fn serve_until_restart(&mut self) -> Option<StopReason> {
        self.missing_standby()?;
        if self.restarting.values().any(|restart| restart.waits_for_slots) {
            return None;
        }

        match self.workers.place_standby(self.slots.len(), &self.slots, &self.attempts) {
            Ok(slots) => self.slots = slots?.into_iter().map(Some).collect(),
            Err(lost) => return Some(lost.into()),
        }
        self.order_standby();
        None
    }

    /// Orders standby shards in the current slots, if the table needs them. All slots must be assigned.
    pub(super) fn order_standby(&mut self) {
        let Some(order) = self.missing_standby() else { return };
        debug_assert_eq!(order.slots.len(), self.slots.len(), "a slot is unassigned");

        // Also send it to the workers that have lost their slots, which then drop their standby shards.
        let previous = self.standby.iter().flat_map(|previous| &previous.slots);
        let workers: BTreeSet<&WorkerId> =
            order.slots.iter().chain(previous).chain(task_workers(&self.tasks)).collect();
        for worker in workers {
            self.workers.send(worker, Order::Standby(order.clone()));
        }
        self.standby = Some(order);
    }
}
