//! Plans the generations that backfills have added to a job.
//!
//! Invariant: the stage changes no other uid, so a checkpoint after the takeover restores without it.

use std::sync::Arc;

use streamkeeper_connector_api::table::SinkRequest;
use streamkeeper_dataflow::snapshot::entry::StateSemantics;
use streamkeeper_dataflow::snapshot::generations::FIRST_GENERATION;
use streamkeeper_queryable::sink_audit::attach_audit;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::backfill_stage::BackfillStage;
use streamkeeper_sql_planner::plan::digest::fingerprint;
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::Lowering;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;
use crate::physical::node::{NodeId, PhysicalNode};
use crate::physical::sink_audit::{ExternalSink, ServedResult};

/// The shard numbers that each stage reserves: one for each subtask, at the highest parallelism.
const SHARDS_PER_STAGE: usize = 1 << 16;

impl Lowering<'_> {
    /// Appends the operator that holds the sink's rows, if the sink is being backfilled.
    pub(super) fn stage_backfill(
        &mut self,
        sink: &SinkPlan,
        key: &[usize],
        has_changes: bool,
        stream: Stream,
    ) -> Stream {
        if self.config.backfill.is_none() || key.is_empty() {
            return stream;
        }

        let shape = Shape { columns: fields(&sink.plan.schema), key: key.to_vec() };
        let first_shard = self.config.is_shadow().then(|| self.add_stage_audit(sink, &shape));
        let make = move |_| -> Box<dyn SqlOperator> {
            Box::new(BackfillStage::new(&shape, has_changes, first_shard))
        };

        let name = sink.table.name();
        let uid = self.uid(OperatorKind::BackfillStage, &sink.table.state_name(), &[]);
        self.plan.info.backfill_stages.insert(uid.clone());
        let node = PhysicalNode::operator(OperatorKind::BackfillStage, uid, make)
            .described(&format!("table=[{name}]"))
            .with_state(StateSemantics {
                what: format!("BackfillStage(table=[{name}])"),
                ..Default::default()
            });

        // The stage starts a task, because the upstream task may be restored as finished.
        let stream = self.close(stream);
        Stream { uid: stream.uid.clone(), ..self.connect_keyed(stream, key.to_vec(), node) }
    }

    /// Lets the leader compare the next stage's rows with its sink. Returns the number of the stage's first shard.
    fn add_stage_audit(&mut self, sink: &SinkPlan, shape: &Shape) -> usize {
        let insert = SinkRequest { unnamed: sink.unnamed.clone(), ..SinkRequest::default() };
        let external = ExternalSink {
            table: self.descriptor(&sink.table),
            jar: sink.table.jar.clone(),
            gives_upserts: sink.table.gives_upserts(),
            tolerant_insert: self.config.dead_letter_table.is_some().then_some(insert),
        };

        let first_shard = self.plan.info.backfill_stages.len() * SHARDS_PER_STAGE;
        let audit = ServedResult { shape: shape.clone(), first_shard, sink: Some(external) };
        attach_audit(&mut self.plan.info, sink.table.name(), Arc::new(audit));
        first_shard
    }

    /// Completes the current generation, whose nodes start at `first`. Its state ids are salted, so that no other
    /// generation inherits its state.
    pub(super) fn finish_generation(&mut self, first: NodeId) {
        self.shared_outputs.clear();
        self.runtime_filters.clear();
        let generation = &self.config.generation;
        if generation == FIRST_GENERATION {
            return;
        }

        self.salt_state(first, generation);
        if self.config.backfill.is_some() {
            self.plan
                .info
                .backfill_operators
                .extend(self.plan.nodes[first..].iter().map(|node| node.uid.clone()));
        }
        // A shadow job must outlast a bounded input.
        self.plan.serves_table |= self.config.is_shadow();
    }

    /// Lets the nodes from `first` on inherit only state that has the same `salt`.
    pub(super) fn salt_state(&mut self, first: NodeId, salt: &str) {
        let salted = |id: &String| fingerprint(&format!("{id} {salt}"));
        for node in &mut self.plan.nodes[first..] {
            if let Some(state) = &mut node.state {
                state.semantics.ids = state.semantics.ids.iter().map(salted).collect();
                state.migrates_from = state.migrates_from.take().map(|ids| ids.iter().map(salted).collect());
            }
            if let Some(canonical) = &mut node.canonical_state {
                canonical.id = salted(&canonical.id);
            }
            if let Some(queue) = &mut node.pacing.queue {
                queue.input_type = salted(&queue.input_type);
            }
        }
    }
}
