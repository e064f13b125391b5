//! Decorrelates subqueries: turns a dependent join, whose right input is evaluated for each row of its left
//! input, into a regular join. The method is that of Neumann and Kemper, *Unnesting Arbitrary Queries*
//! (2015).
//!
//! The subquery is rewritten bottom-up. Correlated predicates are pulled up as long as an operator permits
//! it. Where it does not, the rows are joined with the *domain*, the distinct values of the outer columns,
//! and the operators above compute their result for each value. Most subqueries need no domain.
//!
//! - `references`: references to outer columns
//! - `domain`: builds the domain, and joins rows with it
//! - `operators`, `joins`: the rule for each operator
//! - `empty_group`: the row of an aggregate over no rows, which a join would lose (the "COUNT bug")
//!
//! Invariants: a rewritten plan has its original columns first. A subquery that needs no domain keeps the
//! plan that earlier releases built for it, because operator uids are derived from plans.

mod domain;
mod empty_group;
mod joins;
mod operators;
mod references;

use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql_expr::expr::{EvalContext, FunctionError, ScalarExpr};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;

use self::domain::Domain;
pub(crate) use self::domain::SUBQUERY_COLUMN;
pub(crate) use self::empty_group::with_seed_rows;
pub(crate) use self::empty_group::{EmptyGroup, is_null_literal};
pub use self::empty_group::{with_empty_group_rows, with_fallible_seed_rows};
pub(crate) use self::joins::join;
pub(crate) use self::operators::factor_conjuncts;
pub(crate) use self::references::{
    as_correlated, correlated_columns, enter_subquery, is_correlated, is_correlated_plan, nest_in_subqueries,
    on_joined_row,
};
use super::{Node, Plan, column};

/// The name prefix of the helper columns that join a subquery with its outer query.
pub const OUTER_PREFIX: &str = "$outer";

/// A subquery plan without correlated references, and the conditions that join it to the outer query.
pub(crate) struct DecorrelatedPlan {
    pub(crate) plan: Plan,
    /// The number of the subquery's own columns. Any further columns are only read by the join conditions.
    pub(crate) width: usize,
    /// Conditions on the plan's columns and on correlated references.
    pub(crate) on: Vec<ScalarExpr>,
}

/// The requirements that a subquery's consumer has for the decorrelated plan.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requirements {
    /// Whether the plan must emit the subquery's [`EmptyGroup`] row, if it has one.
    pub(crate) empty_group: bool,
    /// Whether all conditions must be [`equalities`], so that the rows can be grouped per outer row.
    pub(crate) equalities: bool,
}

/// Decorrelates a subquery of `left`, whose levels [`enter_subquery`] has renumbered. The rows of `left` do
/// not change.
///
/// # Errors
/// When an operator cannot be evaluated per outer row.
pub(crate) fn decorrelate(
    left: &mut Plan,
    mut subquery: Plan,
    requirements: Requirements,
    ctx: &EvalContext,
) -> Result<DecorrelatedPlan, SqlError> {
    let domain = Domain::new(left, correlated_columns(&mut subquery));
    let mut decorrelator = Decorrelator { domain, ctx, keeps_uncorrelated: false };

    let mut rows = decorrelator.rewrite(subquery, requirements.empty_group)?;
    if requirements.equalities {
        rows = decorrelator.make_groupable(rows)?;
    }
    Ok(rows.into_decorrelated(&decorrelator.domain))
}

/// Decorrelates the subquery of an EXISTS that is used as a value. The result has [`equalities`], and only its
/// having a row is meaningful. So the domain needs a semi join, which stops at the first match.
///
/// # Errors
/// When an operator cannot be evaluated per outer row.
pub(crate) fn decorrelate_exists(
    left: &mut Plan,
    mut subquery: Plan,
    ctx: &EvalContext,
) -> Result<DecorrelatedPlan, SqlError> {
    let has_empty_group = EmptyGroup::of(&subquery).is_some_and(|group| group.may_exist(ctx));
    let domain = Domain::new(left, correlated_columns(&mut subquery));
    let mut decorrelator = Decorrelator { domain, ctx, keeps_uncorrelated: false };

    let mut rows = decorrelator.rewrite(subquery, has_empty_group)?.factored();
    if let Link::Conditions(on) = &rows.link
        && equalities(on).is_none()
    {
        let domain = &mut decorrelator.domain;
        let shifted = on.iter().map(|condition| condition.remap_columns(&|at| at + domain.width()));
        let on = shifted.map(|condition| domain.substitute(&condition, 0)).collect();
        let plan = join(domain.plan()?, rows.plan, JoinKind::Semi, on, [None; 2]);
        rows = LinkedRows { plan, width: 0, link: Link::Domain };
    }
    Ok(rows.into_decorrelated(&decorrelator.domain))
}

/// Rewrites the operators of one subquery.
struct Decorrelator<'a> {
    domain: Domain<'a>,
    ctx: &'a EvalContext,
    /// Whether uncorrelated subplans are left unchanged, including their time attributes. This is false near
    /// the root of the subquery. There, projections, aggregations, sorts and inner joins are rebuilt, to
    /// match the plans of earlier releases.
    keeps_uncorrelated: bool,
}

/// A decorrelated part of the subquery. It computes the rows for all outer rows at once.
struct LinkedRows {
    plan: Plan,
    /// The number of original columns.
    width: usize,
    link: Link,
}

/// How to find the rows that belong to an outer row.
enum Link {
    /// The rows satisfy these conditions. Without conditions, all rows belong to every outer row.
    Conditions(Vec<ScalarExpr>),
    /// The original columns are followed by exactly the domain's columns, which hold the outer row's values.
    Domain,
}

impl LinkedRows {
    fn uncorrelated(plan: Plan) -> Self {
        Self { width: plan.schema.len(), plan, link: Link::Conditions(Vec::new()) }
    }

    fn into_decorrelated(self, domain: &Domain<'_>) -> DecorrelatedPlan {
        let on = match self.link {
            Link::Conditions(on) => on,
            Link::Domain => vec![domain.matches_outer_row(self.width)],
        };
        DecorrelatedPlan { plan: self.plan, width: self.width, on }
    }

    /// Extracts the common conjuncts of the link's disjunctions, unless the link has only equalities.
    fn factored(self) -> Self {
        let on = match &self.link {
            Link::Conditions(on) if equalities(on).is_none() => on,
            _ => return self,
        };
        let (on, uncorrelated): (Vec<_>, Vec<_>) =
            on.iter().flat_map(factor_conjuncts).partition(is_correlated);
        Self { plan: self.plan.filter(uncorrelated), width: self.width, link: Link::Conditions(on) }
    }

    fn is_uncorrelated(&self) -> bool {
        matches!(&self.link, Link::Conditions(on) if on.is_empty())
    }

    fn has_domain(&self) -> bool {
        matches!(self.link, Link::Domain)
    }

    /// Projects `plan` to the columns in `order`. The first `width` of them are the subquery's own columns.
    /// `link` refers to the positions before reordering.
    fn reordered(plan: Plan, order: &[usize], width: usize, link: Link) -> Self {
        if order.iter().copied().eq(0..plan.schema.len()) {
            return Self { plan, width, link };
        }
        let new_position = |old: usize| order.iter().position(|at| *at == old).unwrap_or(old);
        let link = match link {
            Link::Conditions(on) => {
                Link::Conditions(on.iter().map(|c| c.remap_columns(&new_position)).collect())
            }
            Link::Domain => Link::Domain,
        };
        Self { plan: select(plan, order), width, link }
    }
}

fn select(plan: Plan, columns: &[usize]) -> Plan {
    let projection = columns.iter().map(|at| column(&plan.schema, *at)).collect();
    let names = columns.iter().map(|at| plan.schema[*at].name.clone()).collect();
    plan.calc(None, projection, names)
}

fn unsupported(place: &str) -> SqlError {
    SqlError::unsupported(
        format!("A correlated subquery that references an outer column {place}"),
        Span::empty(),
    )
}

fn invalid(error: FunctionError) -> SqlError {
    SqlError::validation(
        CodedError::from(SqlError::from(error)).context("cannot decorrelate the subquery"),
        Span::empty(),
    )
}

/// Splits conditions of the form `inner = outer` into their inner and their outer operands. Returns `None` if
/// any condition has another form.
pub(crate) fn equalities(on: &[ScalarExpr]) -> Option<(Vec<ScalarExpr>, Vec<ScalarExpr>)> {
    let is_outer = |expr: &ScalarExpr| is_correlated(expr) && expr.columns().is_empty();
    let sides = on.iter().map(|condition| {
        let ScalarExpr::Call { function: "=", args, .. } = condition else { return None };
        match args.as_slice() {
            [inner, outer] | [outer, inner] if !is_correlated(inner) && is_outer(outer) => {
                Some((inner.clone(), outer.clone()))
            }
            _ => None,
        }
    });
    sides.collect()
}

/// Whether a plan has at most one row, whatever its input.
pub(crate) fn has_one_row(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, .. } => has_one_row(input),
        Node::Aggregate { keys, .. } => keys.is_empty(),
        Node::Values { rows } => rows.len() <= 1,
        _ => false,
    }
}

/// The values of a query that has exactly one row and reads no table, such as `SELECT o.price * 2`.
pub(crate) fn computed_row(plan: &Plan) -> Option<Vec<ScalarExpr>> {
    match &plan.node {
        Node::Values { rows } if rows.len() == 1 => rows.first().cloned(),
        Node::Calc { input, filter: None, projection } => {
            let row = computed_row(input).filter(|row| row.iter().all(ScalarExpr::is_deterministic))?;
            Some(projection.iter().map(|expr| expr.inline_columns(&row)).collect())
        }
        _ => None,
    }
}
