//! Binds `TABLESAMPLE {BERNOULLI | SYSTEM} (percentage) [REPEATABLE (seed)]`.
//!
//! Both methods keep each row independently with the given probability. The decision is made once per row,
//! so the input must be insert-only: the retraction of a row could be sampled differently from the row.

use sqlparser::ast::{self, Spanned, TableSampleKind};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::{FunctionError, call, literal_int};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::scope::Scope;
use super::{Binder, implicit_cast};
use crate::optimizer::optimize;
use crate::plan::batch::settled;
use crate::plan::changelog::is_changelog;
use crate::plan::{Plan, all_columns, column};

impl Binder<'_> {
    /// Applies a TABLESAMPLE clause to `plan`. Without one, returns `plan` unchanged.
    pub(super) fn apply_table_sample(
        &self,
        plan: Plan,
        sample: Option<&TableSampleKind>,
    ) -> Result<Plan, SqlError> {
        let Some(TableSampleKind::BeforeTableAlias(sample) | TableSampleKind::AfterTableAlias(sample)) =
            sample
        else {
            return Ok(plan);
        };
        let Some(percentage) = sample.quantity.as_ref().map(|quantity| &quantity.value) else {
            return Err(SqlError::validation("TABLESAMPLE needs a percentage", Span::empty()));
        };
        let span = percentage.span();
        let number = percentage.to_string().parse::<f64>().ok().filter(|n| (0.0..=100.0).contains(n));
        let Some(number) = number else {
            let message =
                format!("TABLESAMPLE percentage must be between 0 and 100, inclusive: {percentage}");
            return Err(SqlError::validation(message, span));
        };
        if number >= 100.0 {
            return Ok(plan);
        }
        if self.ctx.streaming && is_changelog(&optimize(plan.clone())) {
            let message = "TABLESAMPLE requires insert-only input in streaming mode, because the retraction \
                 of a row could be sampled differently from the row; sample the source table instead";
            return Err(SqlError::validation(message, span));
        }

        let constant = |expr: &ast::Expr, kind: TypeKind| {
            implicit_cast(self.scalar(expr, &Scope::default())?, &DataType::from(kind).not_null(), span)
        };

        let seed =
            sample.seed.iter().map(|seed| constant(&ast::Expr::Value(seed.value.clone()), TypeKind::Int));
        let seed = seed.collect::<Result<Vec<_>, _>>()?;

        let invalid = |error: FunctionError| error.at(span);
        let draw = call("RAND", seed).and_then(|random| call("*", vec![random, literal_int(100)]));
        let projection = all_columns(&plan.schema);
        let names = plan.schema.iter().map(|c| c.name.clone()).collect();

        // The optimizer never moves a nondeterministic column, so RAND is evaluated on the final rows.
        let plan = if self.ctx.streaming { plan } else { settled(plan) };
        let (plan, at) = plan.with_columns(&[draw.map_err(invalid)?]);
        let is_kept = call("<", vec![column(&plan.schema, at[0]), constant(percentage, TypeKind::Double)?]);
        Ok(plan.calc(Some(is_kept.map_err(invalid)?), projection, names))
    }
}
