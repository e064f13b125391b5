//! Applies the [star join](crate::plan::star_join) rule to a job, and translates its multi-way joins.

use std::time::Duration;

use streamkeeper_dataflow::plan::PlanRecord;

use super::digest::digest;
use super::stream::Stream;
use super::{Builder, PhysicalConfig, share};
use crate::error::SqlError;
use crate::operators::join::multi::{MatchInput, MultiJoin, MultiJoinSpec};
use crate::plan::features::Feature;
use crate::plan::sink::SinkPlan;
use crate::plan::star_join::{self, CHAINS_DECISION};
use crate::plan::{Plan, PlanRef, fields};

/// Adds [`CHAINS_DECISION`] to the record of a new job with joins and a TTL. A later change of the TTL then changes
/// no operator.
pub(crate) fn decide_on_chains(record: &mut PlanRecord, sinks: &[SinkPlan], config: &PhysicalConfig) {
    let is_new_job_with_joins = config.plan_record.decisions.is_empty() && !record.decisions.is_empty();
    if is_new_job_with_joins && sinks.iter().any(|sink| config.ttl_options(&sink.plan).has_upstream_ttl) {
        record.decisions.insert(CHAINS_DECISION.to_owned(), String::new());
    }
}

/// This must be the last rewrite: another one could give the consumers of a fact different copies of it.
pub(super) fn rewrite_chains(sinks: &mut [SinkPlan], config: &PhysicalConfig) {
    if !config.features.has(Feature::StarJoins) || config.plan_record.decisions.contains_key(CHAINS_DECISION)
    {
        return;
    }

    let uses = share::count_uses(sinks.iter().map(|sink| &sink.plan));
    let is_shared = |plan: &Plan| uses.get(&digest(plan)).is_some_and(|uses| *uses > 1);
    star_join::rewrite(sinks.iter_mut().map(|sink| &mut sink.plan), &is_shared);
}

impl Builder<'_> {
    pub(super) fn multi_join(
        &mut self,
        plan: &Plan,
        inputs: &[PlanRef],
        key: &[usize],
        references: &[Vec<usize>],
        ttl: Option<Duration>,
    ) -> Result<Stream, SqlError> {
        let matches = inputs[1..].iter().zip(references).map(|(input, reference)| MatchInput {
            reference: reference.clone(),
            columns: fields(&input.schema[key.len() + reference.len()..]),
        });
        let spec = MultiJoinSpec {
            columns: fields(&inputs[0].schema),
            key: key.to_vec(),
            matches: matches.collect(),
            ttl: self.config.ttl(ttl),
        };

        let streams = inputs.iter().map(|input| self.build(input, true)).collect::<Result<_, _>>()?;
        let node = self.node(plan, "MultiJoin", move || Box::new(MultiJoin::new(spec.clone())));
        self.declare_narrower_multi_joins(&node.uid, plan, "MultiJoin");
        Ok(self.distribute(plan, streams, node))
    }
}
