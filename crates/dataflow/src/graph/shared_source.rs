//! Connects the tables of a [shared source](crate::api::shared_source) to their consumers.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::RecordBatch;

use super::{Input, JobGraph, Port};
use crate::api::bad_rows::BadRows;
use crate::api::node::OperatorNode;
use crate::api::operator::OperatorFactory;
use crate::base::ids::VertexId;
use crate::task::table_events::TableEvents;
use crate::task::table_router::TableRouter;
use crate::task::table_scan::{Branch, BranchSeparator, TableScan};
use crate::transport::exchange::Exchange;

/// The scan of a shared table, and the operators that are chained to it.
pub struct ScanChain {
    /// The table's index in its source.
    pub table: usize,
    /// The scan's name.
    pub name: String,
    /// The operators after the scan.
    pub operators: Vec<OperatorNode<RecordBatch, RecordBatch>>,
}

impl JobGraph {
    /// Adds a task that consumes tables of `router`, whose vertex is `source`. There must be at least one chain.
    /// The task's output is the union of theirs.
    pub fn add_table_scans(
        &mut self,
        source: Port<RecordBatch>,
        router: &Arc<TableRouter>,
        chains: Vec<ScanChain>,
    ) -> Port<RecordBatch> {
        let uid = router.tables[chains[0].table].uid.clone();
        let name = chains[0].name.clone();

        let operator_count = chains.iter().map(|chain| chain.operators.len() + 1).sum::<usize>() - 1;
        let mut rest = Vec::new();
        let mut branches = HashMap::new();
        for (index, chain) in chains.into_iter().enumerate() {
            if index > 0 {
                let following_operators = operator_count - rest.len() - 1;
                let factory: OperatorFactory<RecordBatch, RecordBatch> =
                    Arc::new(move || Box::new(BranchSeparator { following_operators }));
                rest.push(OperatorNode::new(&router.tables[chain.table].uid, chain.name, factory));
            }
            branches.insert(chain.table, Branch { offset: rest.len(), bad_rows: BadRows::default() });
            rest.extend(chain.operators);
        }

        self.vertices[source.vertex()].routes_tables = true;
        let input = Input { from: self.side_output(source, &uid), exchange: Exchange::Forward, index: 0 };
        let router = Arc::clone(router);
        let factory: OperatorFactory<TableEvents, RecordBatch> =
            Arc::new(move || Box::new(TableScan::new(Arc::clone(&router), branches.clone())));
        self.add_operator(1, vec![input], OperatorNode::new(uid, name, factory), rest)
    }

    /// Sends [transaction markers](crate::data::transaction_marker) along all paths from `readers` to `vertex`.
    pub fn align_transactions(&mut self, readers: &[VertexId], vertex: VertexId) {
        // A producer has a lower id than its consumers.
        for id in self.with_upstream(vec![vertex]) {
            let has_marked_input =
                self.vertices[id].inputs.iter().any(|edge| self.vertices[edge.from].aligns_transactions);
            self.vertices[id].aligns_transactions |= has_marked_input || readers.contains(&id);
        }
    }

    /// Limits the rows between two transaction boundaries, all of which a slow operator must process before
    /// a sink gets any result. For the same reason, no barrier skips a boundary that has rows on both sides.
    /// Call it after [`Self::align_transactions`].
    pub fn cut_frequently(&mut self) {
        for vertex in &mut self.vertices {
            vertex.preserves_cuts = true;
        }

        let marked =
            Vec::from_iter((0..self.vertices.len()).filter(|id| self.vertices[*id].aligns_transactions));
        let reader_count = marked.iter().filter(|id| self.vertices[**id].is_source()).count();
        for id in self.with_upstream(marked) {
            // Several readers wait for each other's boundaries, so they must all follow the clock.
            let vertex = &mut self.vertices[id];
            vertex.cuts_frequently = !vertex.aligns_transactions || reader_count == 1;
        }
    }

    /// The producers whose transaction markers a vertex aligns.
    pub(crate) fn marked_producers(&self, vertex: VertexId) -> Vec<VertexId> {
        if !self.vertices[vertex].aligns_transactions {
            return Vec::new();
        }
        let producers = self.vertices[vertex].inputs.iter().map(|edge| edge.from);
        producers.filter(|producer| self.vertices[*producer].aligns_transactions).collect()
    }
}
