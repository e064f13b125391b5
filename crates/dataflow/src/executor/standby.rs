//! Restores the [standby shards](crate::graph::serving::StandbySlot) that the master orders, each on its own thread.
//!
//! Invariant: a standby shard only reads its checkpoint. It uploads nothing, and no checkpoint lists its files.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use streamkeeper_diagnostics::warn;

use super::ExecutorLoop;
use super::order::StandbyOrder;
use crate::api::operator::OperatorContext;
use crate::base::error::OperatorResult;
use crate::base::fencing::Lease;
use crate::base::ids::CheckpointId;
use crate::base::time::Clock;
use crate::checkpoint::storage::CheckpointStorage;
use crate::data::key_group::range_of;
use crate::graph::JobGraph;
use crate::graph::serving::{JobProgress, RestoreStandby, ServedTable};
use crate::snapshot::entry::StateKind;
use crate::spill::limits::DiskQuota;
use crate::spill::memory::StateMemory;

/// The delay before a checkpoint that could not be restored is read again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A standby shard of this process. Dropping it ends its thread, which frees the rows.
pub(super) struct Standby {
    checkpoint: CheckpointId,
    /// Whether the job's lease has been replaced since the shard was ordered, so that the shard holds none.
    pub(super) has_outdated_lease: bool,
    _registration: Box<dyn Send>,
    _stop: mpsc::Sender<()>,
}

/// What the thread of a standby shard restores.
struct StandbyRestore {
    graph: Arc<JobGraph>,
    table: ServedTable,
    storage: Arc<CheckpointStorage>,
    checkpoint: CheckpointId,
    attempt: u32,
    subtask: usize,
    chain_id: String,
    lease: Lease,
    clock: Arc<dyn Clock>,
    memory: Arc<StateMemory>,
}

impl ExecutorLoop {
    /// Replaces the local standby shards.
    pub(super) fn serve_standby(&mut self, order: &StandbyOrder) {
        self.standbys.clear();
        // A simulation has no threads.
        if self.unscheduled_tasks.is_some() {
            return;
        }
        let Some(table) = self.setup.graph.served_table.clone() else { return };

        let graph = &self.setup.graph;
        let parallelism = graph.vertices[table.vertex].parallelism;
        let workers = order.slots.iter().take(parallelism).enumerate();
        for (subtask, _) in workers.filter(|(_, worker)| **worker == self.setup.worker.id) {
            let restore = StandbyRestore {
                graph: graph.clone(),
                table: table.clone(),
                storage: self.setup.storage.clone(),
                checkpoint: order.checkpoint,
                attempt: order.attempt,
                subtask,
                chain_id: self.setup.chain_id.clone(),
                lease: self.setup.lease.clone(),
                clock: self.setup.clock.clone(),
                memory: self.memory.clone(),
            };

            let slot =
                (table.register_standby)(&self.setup.chain_id, subtask, order.checkpoint, order.attempt);
            let (stop, stopped) = mpsc::channel();
            let thread = std::thread::Builder::new().name("table-standby".into());
            match thread.spawn(move || restore.run(&slot.restore, &stopped)) {
                Ok(_) => self.standbys.push(Standby {
                    checkpoint: order.checkpoint,
                    has_outdated_lease: false,
                    _registration: slot.registration,
                    _stop: stop,
                }),
                Err(error) => warn!(Retry, "cannot serve the table until its job has restarted: {error}"),
            }
        }
    }

    /// Drops the standby shards that a completed checkpoint supersedes.
    pub(super) fn drop_standbys_before(&mut self, checkpoint: CheckpointId) {
        self.standbys.retain(|standby| standby.checkpoint >= checkpoint);
    }
}

impl StandbyRestore {
    fn run(self, restore: &RestoreStandby, stopped: &Receiver<()>) {
        DiskQuota::set_current(self.memory.disk_quota());
        let progress = JobProgress { is_suspended: self.graph.is_suspended, ..JobProgress::default() };
        while let Err(error) = self.context().and_then(|context| restore(&context, progress)) {
            // The checkpoint of a dropped standby may have been deleted.
            if stopped.recv_timeout(RETRY_DELAY) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            warn!(Retry, "cannot serve checkpoint {} of a restarting table: {error}", self.checkpoint);
        }

        // Wait, so that this thread frees the rows, and not the executor's.
        stopped.iter().for_each(drop);
    }

    fn context(&self) -> OperatorResult<OperatorContext> {
        let ServedTable { vertex, uid, .. } = &self.table;
        let vertex = &self.graph.vertices[*vertex];
        let groups = range_of(self.subtask, vertex.parallelism, self.graph.max_parallelism);
        let restored = self.storage.open_for_graph(&self.graph, self.checkpoint, |entry| {
            let (first, last) = entry.key_groups;
            let is_own = entry.kind != StateKind::Keyed || (first < groups.end && groups.start <= last);
            entry.uid == *uid && is_own
        })?;

        let context = OperatorContext {
            max_parallelism: self.graph.max_parallelism,
            key_groups: groups,
            attempt: self.attempt,
            lineage: self.chain_id.clone(),
            lease: self.lease.clone(),
            clock: self.clock.clone(),
            memory: self.memory.clone(),
            segments: restored.segments,
            ..OperatorContext::detached(uid, self.subtask, vertex.parallelism)
        };
        context.part(uid, &vertex.name)
    }
}
