//! Binds `LATERAL (SELECT …)`: a correlated subquery in FROM that is evaluated for each row of the preceding
//! tables.

use sqlparser::ast::{self, Spanned, TableAlias};
use sqlparser::tokenizer::Span;

use super::from::joined;
use super::scope::Scope;
use super::subquery::{left_join, or_else};
use super::{Binder, column_names, rename};
use crate::error::SqlError;
use crate::expr::ScalarExpr;
use crate::plan::correlated::{DecorrelatedPlan, attached};
use crate::plan::spec::JoinKind;
use crate::plan::{Plan, all_columns, column};

impl Binder<'_> {
    pub(super) fn lateral(
        &mut self,
        (left, scope): (Plan, Scope),
        (query, alias): (&ast::Query, Option<&TableAlias>),
        kind: JoinKind,
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let span = query.span();
        if !matches!(kind, JoinKind::Inner | JoinKind::Left) {
            return Err(SqlError::unsupported("RIGHT or FULL JOIN LATERAL", span));
        }
        let DecorrelatedPlan { plan: mut right, on, empty } = self.inner(query, &scope)?;
        let is_own = |name: &String| !name.starts_with("$outer");
        let width = right.schema.iter().take_while(|column| is_own(&column.name)).count();
        let (mut names, mut name) = (Vec::new(), Vec::new());
        if let Some(alias) = alias {
            (names, name) = (column_names(&alias.columns), vec![alias.name.value.clone()]);
        }
        if !names.is_empty() {
            names.extend(right.schema[width..].iter().map(|column| column.name.clone()));
            right = rename(right, &names, alias.map_or(span, |alias| alias.name.span))?;
        }
        if let Some(row) = empty {
            // There is a row for each row of the left, also an aggregate of nothing.
            return self.with_defaults((left, scope), (right, on, row), name, condition, span);
        }
        let mut right_scope = Scope::of(right.schema.clone(), name);
        right_scope.hidden.extend(width..right.schema.len());
        let all = scope.join(&right_scope);
        let mut conditions: Vec<ScalarExpr> =
            on.iter().map(|condition| attached(condition, left.schema.len())).collect();
        conditions.extend(self.join_condition(condition, &all)?);
        joined(left, right, all, kind, conditions, span)
    }

    fn with_defaults(
        &self,
        (left, scope): (Plan, Scope),
        (right, on, row): (Plan, Vec<ScalarExpr>, Vec<ScalarExpr>),
        name: Vec<String>,
        condition: Option<&ast::Expr>,
        span: Span,
    ) -> Result<(Plan, Scope), SqlError> {
        let names: Vec<String> = right.schema[..row.len()].iter().map(|column| column.name.clone()).collect();
        let (plan, mark, first) = left_join(left, right, &on);
        let mut projection = all_columns(&plan.schema[..first]);
        for (at, default) in row.into_iter().enumerate() {
            projection.push(or_else(
                column(&plan.schema, mark),
                column(&plan.schema, first + at),
                default,
                span,
            )?);
        }
        let all_names = plan.schema[..first].iter().map(|column| column.name.clone()).chain(names).collect();
        let plan = plan.calc(None, projection, all_names);
        let all = scope.join(&Scope::of(plan.schema[first..].to_vec(), name));
        let conditions = self.join_condition(condition, &all)?;
        if !conditions.is_empty() {
            return Err(SqlError::unsupported(
                "A LATERAL join of an aggregate subquery with a condition other than TRUE",
                span,
            ));
        }
        Ok((plan, all))
    }
}
