//! Keeps parts of source transactions from a sink's readers, with a [`TransactionBuffer`] or aligned checkpoints.

use std::collections::BTreeSet;

use streamkeeper_sql_operators::transaction_buffer::{Netting, TransactionBuffer, TransactionBufferSpec};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::{Table, fields};

use super::Lowering;
use super::stream::Stream;
use crate::analysis::delivery::{Delivery, SinkKind};
use crate::analysis::readers::tears_transactions;
use crate::analysis::tables::tables;
use crate::physical::dag::PhysicalPlan;
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{NodeId, PhysicalNode};

/// How a sink's changes can be netted, if they can.
fn netting(delivery: &Delivery, has_undo_log: bool) -> Option<Netting> {
    // Without old rows, a removed pair would leave the row that it has replaced.
    let lacks_old_rows =
        !delivery.needs_before || (delivery.kind == SinkKind::Changelog && delivery.materializer.is_some());
    match delivery.kind {
        SinkKind::Upsert if !delivery.key.is_empty() => Some(Netting::Upserts),
        SinkKind::KeyedRetract if has_undo_log => Some(Netting::KeyedRows),
        _ if !lacks_old_rows => Some(Netting::Pairs),
        _ if !delivery.key.is_empty() => Some(Netting::KeyedRows),
        _ => None,
    }
}

/// The columns that partition a buffer's input, so that the changes stay in the order that the sink relies on.
fn partition_key(sink: &SinkPlan, delivery: &Delivery, writer_keys: Option<&[usize]>) -> Vec<usize> {
    if sink.is_query() && !matches!(sink.collect, Some(ResultDestination::Stream { .. })) {
        return Vec::new();
    }
    if !delivery.key.is_empty() {
        return delivery.key.clone();
    }
    if let Some(keys @ [_, ..]) = writer_keys {
        return keys.to_vec();
    }
    match Keys::of(&sink.plan).upsert().first() {
        Some(key) => key.iter().copied().collect(),
        None => Vec::from_iter(0..sink.plan.schema.len()),
    }
}

/// Whether an operator that may be slow lies between the `scans` of database readers and a buffer.
pub(super) fn has_slow_cuts(plan: &PhysicalPlan, scans: BTreeSet<NodeId>) -> bool {
    let mut after_scan = scans;
    let mut after_slow_operator = BTreeSet::new();
    // A producer has a lower id than its consumers.
    for (id, node) in plan.nodes.iter().enumerate() {
        let reads_any = |nodes: &BTreeSet<NodeId>| node.inputs.iter().any(|edge| nodes.contains(&edge.from));
        if !reads_any(&after_scan) {
            continue;
        }

        after_scan.insert(id);
        if node.pacing.may_be_slow || reads_any(&after_slow_operator) {
            after_slow_operator.insert(id);
        }
    }
    after_slow_operator.iter().any(|id| plan.nodes[*id].kind == OperatorKind::TransactionBuffer)
}

impl Lowering<'_> {
    /// Makes the checkpoints at which a sink commits reflect whole transactions.
    pub(super) fn align_commits(&mut self, sink: &SinkPlan) {
        let is_aligned =
            |table: &Table| self.reader_of(table).is_some() && !tears_transactions(table, self.config);
        let reads_transactions = tables(&sink.plan).into_iter().any(is_aligned);
        self.plan.requires_alignment |= reads_transactions;
    }

    /// Appends a buffer, if the sink needs one. Clears `writer_keys` if the result is partitioned by them.
    pub(super) fn hide_torn_rows(
        &mut self,
        sink: &SinkPlan,
        delivery: &Delivery,
        stream: Stream,
        writer_keys: &mut Option<Vec<usize>>,
    ) -> Stream {
        if !self.readers.can_hide_torn_rows(sink, delivery, self.config) {
            return stream;
        }
        let has_undo_log = self.plan.nodes[stream.last].kind == OperatorKind::WriteAhead;
        let has_changes = is_changelog(&sink.plan) || delivery.materializer.is_some();
        let netting = if has_changes { netting(delivery, has_undo_log) } else { Some(Netting::Pairs) };
        let Some(netting) = netting else { return stream };
        self.plan.prefers_alignment |= self.readers.prefers_aligned_checkpoints(sink, self.config);

        let columns = fields(&sink.plan.schema);
        let key =
            if netting == Netting::Pairs { Vec::from_iter(0..columns.len()) } else { delivery.key.clone() };
        let partition_key = partition_key(sink, delivery, writer_keys.as_deref());
        let replaces_contents = self.replaces_contents(sink);
        let spec = TransactionBufferSpec {
            has_changes,
            columns,
            netting,
            key,
            partition_key: partition_key.clone(),
            replaces_contents,
        };

        let kind = OperatorKind::TransactionBuffer;
        let fingerprint = spec.fingerprint();
        let uid = self.uid(kind, &format!("{} {fingerprint}", sink.table.state_name()), &[&stream.uid]);
        let node = PhysicalNode::operator(kind, uid, move |_| Box::new(TransactionBuffer::new(spec.clone())))
            .with_state(meaning::of_pending_changes(kind, sink, &fingerprint));

        // Downstream uids do not depend on the buffer, which a table option can remove.
        let uid = stream.uid.clone();
        // The write-ahead operator is partitioned by the sink's key.
        if has_undo_log || stream.parallelism == 1 {
            return Stream { uid, ..self.chain(stream, node) };
        }
        writer_keys.take_if(|keys| *keys == partition_key);
        Stream { uid, ..self.connect_keyed(stream, partition_key, node) }
    }
}
