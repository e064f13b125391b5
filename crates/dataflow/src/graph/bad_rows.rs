//! Stores the [bad-row policies](crate::api::bad_rows) of a graph's operators, and connects their dead letters.

use std::sync::Arc;

use arrow::array::RecordBatch;

use super::{JobGraph, Port, Vertex, VertexPort};
use crate::api::bad_rows::monitor::ErrorMonitor;
use crate::api::bad_rows::peers::PeerBatches;
use crate::api::bad_rows::{BadRowPolicy, Disposal};
use crate::base::ids::VertexId;
use crate::processing::output::dead_letter_port;
use crate::snapshot::manifest::{Manifest, SKIPPED_ROWS_KEY};

/// The minimum backlog factor of a restored job that would fail. The correction of a replayed row can follow
/// all the changes that were made while the job was down.
const RESTORED_BACKLOG_FACTOR: u32 = 120;

impl JobGraph {
    /// Sets the policies of a vertex's operators, by uid. Returns the port of its dead letters, if it can have
    /// any. The caller must connect that port.
    pub fn set_bad_row_policies(
        &mut self,
        id: VertexId,
        policies: Vec<(String, BadRowPolicy)>,
    ) -> Option<Port<RecordBatch>> {
        let vertex = &mut self.vertices[id];
        vertex.bad_row_policies = policies;
        if !vertex.bad_row_policies.iter().any(|(_, policy)| policy.disposal == Disposal::DeadLetter) {
            return None;
        }

        let port = vertex.ports.len();
        vertex.ports.push(VertexPort { side: Some(Arc::new(dead_letter_port)), edges: Vec::new() });
        vertex.dead_letter_port = Some(port);
        Some(Port { vertex: id, port, output: std::marker::PhantomData })
    }
}

impl Vertex {
    /// The uids of the vertex's sources that retain their latest rows for the positions of dead letters.
    pub(crate) fn sources_with_history(&self) -> impl Iterator<Item = &String> {
        let copied = self.bad_row_policies.iter().flat_map(|(_, policy)| &policy.copied_sources);
        copied.filter(|source| source.columns.is_empty()).map(|source| &source.uid)
    }

    /// Creates the monitor of a subtask that restores `manifest`.
    pub(crate) fn error_monitor(
        &self,
        chain_id: &str,
        manifest: Option<&Manifest>,
        peers: Option<Arc<PeerBatches>>,
    ) -> ErrorMonitor {
        let had_dead_letters = manifest.is_some_and(|manifest| manifest.names.contains_key(SKIPPED_ROWS_KEY));
        let mut monitor = ErrorMonitor::new(had_dead_letters || self.dead_letter_port.is_some());
        monitor.peers = peers;
        for (uid, policy) in &self.bad_row_policies {
            let operator = self.chain.iter().find(|operator| operator.uid == *uid);
            let name = operator.map_or(&self.name, |operator| &operator.name);
            let mut policy = policy.clone();
            if let Some(timeout) = &mut policy.timeout
                && manifest.is_some()
                && policy.disposal != Disposal::DeadLetter
            {
                timeout.backlog_factor = timeout.backlog_factor.max(RESTORED_BACKLOG_FACTOR);
            }
            monitor.add_operator(uid, name, policy, chain_id);
        }
        monitor
    }
}
