//! Translates the multi-way join of a [star join](streamkeeper_sql_planner::plan::star_join).

use std::time::Duration;

use streamkeeper_sql_operators::join::multi::{MatchInput, MultiJoin, MultiJoinSpec};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::{Plan, PlanRef, fields};

use super::Lowering;
use super::stream::Stream;
use crate::physical::added_columns::narrower_multi_joins;
use crate::physical::kind::OperatorKind;

impl Lowering<'_> {
    /// Returns `ttl`, or zero if the node's state must not expire.
    pub(super) fn ttl_unless_exempt(&self, plan: &Plan, ttl: Duration) -> Duration {
        if self.usage.of(plan).is_exempt_from_ttl { Duration::ZERO } else { ttl }
    }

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
        let ttl = self.ttl_unless_exempt(plan, self.config.ttl(ttl));
        let spec = MultiJoinSpec {
            columns: fields(&inputs[0].schema),
            key: key.to_vec(),
            matches: matches.collect(),
            ttl,
        };

        let streams = inputs.iter().map(|input| self.build(input, true)).collect::<Result<_, _>>()?;
        let mut node = self.operator_node(plan, OperatorKind::MultiJoin, move |settings| {
            Box::new(MultiJoin::new(MultiJoinSpec { ttl: settings.ttl(), ..spec.clone() }))
        });
        if let Some(state) = &mut node.state {
            state.migrates_from = Some(narrower_multi_joins(plan));
        }
        Ok(self.distribute(plan, streams, node.with_ttl(ttl)))
    }
}
