//! Connects the processes of a deployment, so that dead letters find their source positions in any of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_diagnostics::warn;

use super::ExecutorLoop;
use super::order::Deployment;
use crate::api::bad_rows::peers::{PeerBatches, PeerSetup};
use crate::transport::network::EdgeId;

/// The indices of a graph's own edges are below this one.
const FIRST_EDGE_INDEX: u32 = 1 << 31;

impl ExecutorLoop {
    /// Returns `None` unless the deployment has a dead-letter table and several processes.
    pub(super) fn connect_histories(&self, deployment: &Deployment) -> Option<Arc<PeerBatches>> {
        let started = PeerBatches::start(self.peer_setup(deployment)?);
        if let Err(error) = &started {
            warn!(NoEffect, "dead letters may lack their source positions: cannot start a thread: {error}");
        }
        started.ok().map(Arc::new)
    }

    fn peer_setup<'a>(&'a self, deployment: &'a Deployment) -> Option<PeerSetup<'a>> {
        let network = self.setup.network.as_deref()?;
        let vertices = deployment.vertices.keys().map(|id| &self.setup.graph.vertices[*id]);
        let mut sources = BTreeMap::new();
        let mut slot_count = 0;
        for vertex in vertices.filter(|vertex| vertex.dead_letter_port.is_some()) {
            sources.extend(vertex.sources_with_history().map(|uid| (uid.clone(), vertex.parallelism)));
            slot_count = slot_count.max(vertex.parallelism);
        }

        let mut processes = BTreeMap::new();
        for (index, slot) in deployment.slots.iter().take(slot_count).enumerate() {
            processes.entry(&slot.id).or_insert((index, slot.exchange_address.as_str()));
        }
        let (own_slot, _) = processes.remove(&self.setup.worker.id)?;
        if sources.is_empty() || processes.is_empty() {
            return None;
        }

        // An attempt of a vertex is deployed once, so it identifies the deployment.
        let (&vertex, &attempt) = deployment.vertices.iter().min()?;
        let index = FIRST_EDGE_INDEX + 2 * vertex as u32;
        Some(PeerSetup {
            network,
            edge: EdgeId { job: self.setup.job, generation: u64::from(attempt), index },
            chain_id: &self.setup.chain_id,
            own_slot,
            addresses: processes.into_values().collect(),
            sources,
        })
    }
}
