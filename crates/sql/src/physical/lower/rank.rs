//! Translates Top-N and deduplication.

use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_sql_operators::first_rows::FirstRows;
use streamkeeper_sql_operators::rank::{Rank, RankSpec};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::{self, ChangelogMode};
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::stream::Stream;
use super::{Lowering, Request};
use crate::analysis::demand::Demand;
use crate::analysis::rank_limit::RankLimit;
use crate::physical::kind::{Lateness, OperatorKind};

impl Lowering<'_> {
    /// Plans a Top-N. `newest_first` breaks ties in favour of the newest row, and `output_rank` appends the
    /// rank as a column.
    pub(super) fn rank(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order, newest_first): (&[usize], &[SortKey], bool),
        (rank_start, rank_end, output_rank): (u64, u64, bool),
        request: &Request,
    ) -> Result<Stream, SqlError> {
        let need_before = request.needs_before;
        let limit_column = match request.rank_limit {
            Some(RankLimit::Column(column)) => Some(column),
            _ => None,
        };

        let stream = self.build(input, true)?;
        let spec = RankSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            order: order.to_vec(),
            newest_first,
            rank_start,
            rank_end,
            output_rank,
            input_changelog: changelog::is_changelog(input),
            emit_update_before: need_before,
            output: fields(&plan.schema),
            output_changelog: changelog::is_changelog(plan),
        };

        let ttl = self.config.ttl(None);
        // Only net changes are safe if a replay need not overwrite the rows that a failed attempt has emitted.
        let is_automatic = self.config.features.has(Feature::AutomaticMiniBatch)
            && self.usage.of(plan).needs.demand <= Demand::CurrentRows;
        // A deduplication can supply the versions of a temporal join, which needs all of them.
        let needs_all_versions = rank_end == 1 && self.usage.of(plan).needs.demand == Demand::OrderedChanges;
        let mini_batch = self.config.mini_batch.unwrap_or(is_automatic) && !needs_all_versions;
        let node = self.operator_node(plan, OperatorKind::Rank, move |settings| {
            let operator = Rank::new(spec.clone()).with_limit_column(limit_column).with_ttl(settings.ttl());
            Box::new(operator.with_mini_batch(mini_batch))
        });
        let node = node.with_ttl(ttl).emitting(ChangelogMode::of(plan, need_before));
        Ok(self.distribute(plan, vec![stream], node))
    }

    /// Plans a Top-N of bounded, insert-only input that emits each partition once, at the end.
    pub(super) fn batch_rank(&mut self, plan: &Plan) -> Result<Stream, SqlError> {
        let Node::Rank { input, partition, order, newest_first, rank_start, rank_end, output_rank } =
            &plan.node
        else {
            return Err(SqlError::new(ErrorKind::Validation, "this node is not a Top-N"));
        };
        let spec = RankSpec {
            input: fields(&input.schema),
            partition: partition.clone(),
            order: order.clone(),
            newest_first: *newest_first,
            rank_start: *rank_start,
            rank_end: *rank_end,
            output_rank: *output_rank,
            input_changelog: false,
            emit_update_before: false,
            output: fields(&plan.schema),
            output_changelog: false,
        };

        let stream = self.build(input, false)?;
        let mut node =
            self.operator_node(plan, OperatorKind::Rank, move |_| Box::new(Rank::new(spec.clone()).at_end()));
        node.lateness = Lateness::HoldsWatermarks;
        Ok(self.distribute(plan, vec![stream], node.emitting(ChangelogMode::INSERT_ONLY)))
    }

    /// Plans a keep-first deduplication by `keys`, ordered by the column `time`.
    pub(super) fn first_rows(
        &mut self,
        plan: &Plan,
        input: &Plan,
        keys: &[usize],
        time: usize,
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, false)?;
        let columns = fields(&input.schema);
        let keys = keys.to_vec();
        let ttl = self.config.ttl(None);
        let node = self.operator_node(plan, OperatorKind::Deduplicate, move |settings| {
            Box::new(FirstRows::new(columns.clone(), keys.clone(), time).with_ttl(settings.ttl()))
        });
        Ok(self.distribute(plan, vec![stream], node.with_ttl(ttl)))
    }
}
