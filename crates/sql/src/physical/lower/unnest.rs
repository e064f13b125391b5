//! Translates `UNNEST` and table functions.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::UnnestSpec;
use streamkeeper_sql_operators::unnest::Unnest;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::{Plan, changelog, fields};

use super::stream::Stream;
use super::{Lowering, Request};
use crate::analysis::demand::is_repeatable;
use crate::analysis::source_rows::suspect_columns;
use crate::physical::kind::OperatorKind;

impl Lowering<'_> {
    pub(super) fn unnest(
        &mut self,
        plan: &Plan,
        input: &Plan,
        collection: &ScalarExpr,
        outer: bool,
        with_ordinality: bool,
        request: &Request,
    ) -> Result<Stream, SqlError> {
        let need_before = request.needs_before || (self.can_fail(collection) && self.withholds_changes(plan));
        let stream = self.build(input, need_before)?;
        let spec = UnnestSpec {
            input: fields(&input.schema),
            collection: self.compile(collection)?,
            outer,
            with_ordinality,
            output: fields(&plan.schema),
            changelog: changelog::is_changelog(input),
        };

        let function = match collection {
            ScalarExpr::User { function, .. } => Some(function.clone()),
            _ => None,
        };
        let skips_null_rows =
            function.is_some() || !self.config.features.includes(PlanChange::StandardOperators);
        let is_unrepeatable = spec.changelog && !is_repeatable(collection);
        // Only an upsert key lets one retraction stand for all rows of a nondeterministic call.
        let has_key =
            || self.config.features.includes(PlanChange::UpsertKeys) && !Keys::of(input).upsert().is_empty();
        let can_withhold = !spec.changelog || (need_before && (!is_unrepeatable || has_key()));
        let failed_row_columns = can_withhold.then(|| collection.columns());
        let read_columns = request.read_columns.clone();
        let node = self.operator_node(plan, OperatorKind::Correlate, move |_| {
            Box::new(
                Unnest::new(spec.clone())
                    .with_read_columns(read_columns.as_ref())
                    .with_function(function.clone())
                    .skipping_null_rows(skips_null_rows)
                    .with_failed_row_columns(failed_row_columns.clone())
                    .with_unrepeatable_rows(is_unrepeatable),
            )
        });
        self.trace_rows(&node.uid, input, 0..input.schema.len(), &suspect_columns([collection]));
        Ok(self.chain(stream, node))
    }
}
