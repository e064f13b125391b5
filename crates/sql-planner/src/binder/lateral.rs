//! Binds the joins whose right input depends on the left row: `LATERAL (SELECT …)`, and outer joins with a
//! subquery in their ON condition.

use sqlparser::ast::{self, Spanned, TableAlias};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::error_values::checked;
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_boolean};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;

use super::from::join_plans;
use super::scope::Scope;
use super::subquery::{error_of_match, left_join, value_or_default};
use super::{Binder, rename};
use crate::plan::correlated::{
    DecorrelatedPlan, EmptyGroup, Requirements, computed_row, is_correlated_plan, nest_in_subqueries,
    on_joined_row,
};
use crate::plan::subquery_errors::{SubqueryUse, UncheckedPlan, has_fallible_results};
use crate::plan::{Node, Plan, PlanRef, all_columns, column};

impl Binder<'_> {
    pub(super) fn lateral(
        &mut self,
        (mut left, scope): (Plan, Scope),
        (query, alias): (&ast::Query, Option<&TableAlias>),
        kind: JoinKind,
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let span = query.span();

        let mut right = self.bind_subquery(query, &scope)?;
        let mut name = Vec::new();
        let is_correlated = is_correlated_plan(&right);
        if is_correlated && !matches!(kind, JoinKind::Inner | JoinKind::Left) {
            let message = "The LATERAL subquery of a RIGHT or FULL JOIN cannot reference the left input";
            return Err(SqlError::validation(message, span));
        }

        if let Some(alias) = alias {
            name = vec![alias.name.value.clone()];
            let names = self.column_aliases(alias, &right.schema);
            right = rename(right, &names, alias.name.span)?;
        }

        let names: Vec<String> = right.schema.iter().map(|column| column.name.clone()).collect();
        let is_unconditional = || {
            let joined_scope = scope.join(&Scope::of(right.schema.clone(), name.clone()));
            Ok::<_, SqlError>(self.join_condition(condition, &joined_scope)?.is_empty())
        };
        // The left join of an aggregation without keys would take a failed row for that of empty input.
        let unchecked = if is_correlated || (EmptyGroup::of(&right).is_some() && has_fallible_results(&right))
        {
            self.unchecked_rows(&mut left, right.clone(), SubqueryUse::Lateral, names.len(), span)?
        } else {
            UncheckedPlan::plain(right.clone())
        };
        if kind == JoinKind::Inner || (kind == JoinKind::Left && is_unconditional()?) {
            // If the subquery yields exactly one row per left row, just append its columns to that row.
            let is_padded = |group: &EmptyGroup| kind == JoinKind::Left && group.can_substitute(self.ctx);
            let group =
                EmptyGroup::of(&unchecked.plan).filter(|group| group.is_unfiltered() || is_padded(group));
            if let Some(row) = computed_row(&right)
                && is_correlated
            {
                let values = row.iter().map(|value| on_joined_row(value, 0)).collect();
                return self.append_as_relation((left, &scope), values, (name, names), condition);
            }
            if let Some(group) = group {
                let (plan, values) = self.left_join_with_defaults(left, &unchecked, &group, span)?;
                return self.append_as_relation((plan, &scope), values, (name, names), condition);
            }
        }

        let mut right = self.decorrelate_all_rows(&mut left, unchecked.plan.clone(), false, span)?;
        right.width = unchecked.width();
        let joined_scope = scope.join(&visible_columns(&right, name));
        let written = self.join_condition(condition, &joined_scope)?;
        Ok(join_and_check(left, right, &unchecked, joined_scope, kind, &written))
    }

    /// Left-joins an aggregating subquery, and returns the join and the subquery's values. An unmatched left
    /// row gets the values of the empty group `group`.
    fn left_join_with_defaults(
        &self,
        mut left: Plan,
        unchecked: &UncheckedPlan,
        group: &EmptyGroup,
        span: Span,
    ) -> Result<(Plan, Vec<ScalarExpr>), SqlError> {
        let requirements = Requirements { empty_group: false, equalities: false };
        let DecorrelatedPlan { plan: right, on, .. } =
            self.decorrelate_subquery(&mut left, unchecked.plan.clone(), requirements, span)?;

        let (plan, match_marker, right_start) = left_join(left, right, &on);
        let values = (right_start..).zip(&group.row).map(|(at, default)| {
            value_or_default(column(&plan.schema, match_marker), column(&plan.schema, at), default, span)
        });
        let values = values.collect::<Result<Vec<_>, _>>()?;

        let error = |at: usize| unchecked.error_in([at]).map(|error| error.inline_columns(&values));
        Ok((plan, (0..unchecked.width()).map(|at| checked(error(at), values[at].clone())).collect()))
    }

    /// Appends `values` to the columns of `scope`, as a relation with the given name and column names.
    fn append_as_relation(
        &self,
        (plan, scope): (Plan, &Scope),
        values: Vec<ScalarExpr>,
        (name, names): (Vec<String>, Vec<String>),
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let left = &plan.schema[..scope.schema.len()];
        let projection = all_columns(left).into_iter().chain(values).collect();
        let names = left.iter().map(|column| column.name.clone()).chain(names).collect();
        let plan = plan.calc(None, projection, names);
        let joined_scope = scope.join(&Scope::of(plan.schema[scope.schema.len()..].to_vec(), name));
        Ok((plan.filter(self.join_condition(condition, &joined_scope)?), joined_scope))
    }

    /// Binds a join whose ON condition contains subqueries. An outer join becomes
    /// `preserved LEFT JOIN LATERAL (SELECT * FROM other WHERE condition)`.
    pub(super) fn join_with_subqueries(
        &mut self,
        left: (Plan, Scope),
        right: (Plan, Scope),
        kind: JoinKind,
        condition: &ast::Expr,
    ) -> Result<(Plan, Scope), SqlError> {
        let span = condition.span();
        let product =
            |kind| join_plans(left.0.clone(), right.0.clone(), left.1.join(&right.1), kind, Vec::new());
        // Bind the join as an inner join first. For an outer join, this step only checks that the names in ON
        // are unambiguous across both inputs.
        let (inner, scope) = product(JoinKind::Inner);
        let inner = self.filter(inner, &scope, condition, "ON")?;

        if kind == JoinKind::Inner {
            return Ok((inner, scope));
        }

        let (_, scope) = product(kind);
        let ((mut preserved, preserved_scope), (other, other_scope)) = match kind {
            JoinKind::Left => (left, right),
            JoinKind::Right => (right, left),
            _ => return Err(SqlError::unsupported("A subquery in the ON condition of a FULL JOIN", span)),
        };

        let other = self.with_outer_scope(&preserved_scope, |binder| {
            binder.filter(nest_in_subqueries(other, 1), &other_scope, condition, "ON")
        })?;
        let other = self.decorrelate_all_rows(&mut preserved, other, false, span)?;

        let (plan, _, right_start) = left_join(preserved, other.plan, &other.on);
        let mut projection = all_columns(&plan.schema[..right_start + other.width]);
        if kind == JoinKind::Right {
            projection.rotate_left(right_start);
        }

        let plan =
            plan.calc(None, projection, scope.schema.iter().map(|column| column.name.clone()).collect());
        Ok((plan, scope))
    }
}

/// Joins `right`, the decorrelated form of `unchecked`, and raises its errors for the left rows that match.
/// `written` is the ON condition.
fn join_and_check(
    left: Plan,
    right: DecorrelatedPlan,
    unchecked: &UncheckedPlan,
    scope: Scope,
    kind: JoinKind,
    written: &[ScalarExpr],
) -> (Plan, Scope) {
    let left_width = left.schema.len();
    let joined_error = |at: usize| error_of_match(&column(&unchecked.plan.schema, at), &right.on, left_width);
    let with_check = |expr: ScalarExpr| match expr {
        ScalarExpr::Column { index, .. } if (left_width..left_width + right.width).contains(&index) => {
            checked(unchecked.errors[index - left_width].map(joined_error), expr)
        }
        _ => expr,
    };

    let mut conditions: Vec<_> =
        right.on.iter().map(|condition| on_joined_row(condition, left_width)).collect();
    conditions.extend(written.iter().map(|condition| condition.rewrite(&with_check)));
    if let Some(row_error) = unchecked.row_error {
        conditions.push(checked(Some(joined_error(row_error)), literal_boolean(true)));
    }
    let (plan, scope) = join_plans(left, right.plan, scope, kind, conditions);
    if !unchecked.has_errors() {
        return (plan, scope);
    }

    let schema = plan.schema.clone();
    let projection = all_columns(&schema).into_iter().map(with_check).collect();
    (Plan { node: Node::Calc { input: PlanRef::new(plan), filter: None, projection }, schema }, scope)
}

/// The scope of a decorrelated subquery, in which only its own columns have names.
fn visible_columns(subquery: &DecorrelatedPlan, name: Vec<String>) -> Scope {
    let mut scope = Scope::of(subquery.plan.schema[..subquery.width].to_vec(), name);
    scope.schema.clone_from(&subquery.plan.schema);
    scope.hidden.extend(subquery.width..subquery.plan.schema.len());
    scope
}
