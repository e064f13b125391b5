//! Translates `UNNEST` and table functions.

use super::Lowering;
use super::stream::Stream;
use crate::analysis::demand::is_repeatable;
use crate::error::SqlError;
use crate::expr::ScalarExpr;
use crate::operators::unnest::Unnest;
use crate::physical::kind::OperatorKind;
use crate::plan::spec::UnnestSpec;
use crate::plan::{Plan, changelog, fields};

impl Lowering<'_> {
    pub(super) fn unnest(
        &mut self,
        plan: &Plan,
        input: &Plan,
        collection: &ScalarExpr,
        outer: bool,
        with_ordinality: bool,
        need_before: bool,
    ) -> Result<Stream, SqlError> {
        let need_before = need_before || (collection.can_fail() && self.withholds_changes(plan));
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
        let can_withhold = !spec.changelog || (need_before && is_repeatable(collection));
        let failed_row_columns = can_withhold.then(|| collection.columns());
        let node = self.operator_node(plan, OperatorKind::Correlate, move |_| {
            Box::new(
                Unnest::new(spec.clone())
                    .with_function(function.clone())
                    .with_failed_row_columns(failed_row_columns.clone()),
            )
        });
        Ok(self.chain(stream, node))
    }
}
