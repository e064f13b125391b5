//! Routes failed rows around a node that cannot forward their errors, such as a window function.
//!
//! The node reads only the other rows, so it retains its keys, its time attributes and its operator. The failed
//! rows form a second subquery, which has the conditions of the first as far as they can be decided.
//!
//! Invariant: if a failed row could have changed the subquery's result for an outer row, then it satisfies the
//! conditions of its [`FailedRows`] for that outer row.

use streamkeeper_sql_expr::expr::error_values::{error_if, is_capturable, is_error, is_null, true_on_error};
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, conjuncts};

use super::results::has_required_rows;
use super::unchecked::{UncheckedPlan, error_column};
use crate::plan::columns::RowDependency;
use crate::plan::correlated::{equalities, is_correlated, is_correlated_plan};
use crate::plan::digest::digest;
use crate::plan::volatile::contains_volatile;
use crate::plan::{Node, Plan, PlanRef, all_columns};

/// A computed column is tracked up to this depth. Each level of nested views could double its size.
const MAX_COLUMN_DEPTH: usize = 8;

/// The rows that have failed at one point of a subquery. All expressions read `source`.
#[derive(Clone)]
pub(crate) struct FailedRows {
    source: Plan,
    error: ScalarExpr,
    conditions: Vec<ScalarExpr>,
    /// For each column of the current node, its value in all rows that a failed row could have changed. `None`
    /// if that value is unknown.
    pub(super) columns: Vec<Option<ScalarExpr>>,
}

impl FailedRows {
    /// The rows for which the error value `error` is set. The caller has checked [`can_read_twice`].
    pub(super) fn of(rows: &mut UncheckedPlan, error: ScalarExpr) -> Self {
        if contains_volatile(&rows.plan) {
            rows.plan.replace(|input| Plan {
                schema: input.schema.clone(),
                node: Node::Shared { input: PlanRef::new(input) },
            });
        }

        let values = all_columns(&rows.plan.schema[..rows.width()]);
        let columns = values.iter().map(|value| Some(rows.with_checks(value))).collect();
        Self { source: rows.plan.clone(), error, conditions: Vec::new(), columns }
    }

    /// Like [`Self::of`], but also removes them from `rows`.
    pub(super) fn take(rows: &mut UncheckedPlan, error: ScalarExpr) -> Self {
        let failed = Self::of(rows, error.clone());
        rows.plan.replace(|plan| plan.filter(vec![is_null(error)]));
        failed
    }

    /// Rewrites an expression on the current node's columns to read the source, if its value is known.
    pub(super) fn on_source(&self, expr: &ScalarExpr) -> Option<ScalarExpr> {
        let is_known = |at: usize| self.columns[at].is_some();
        if !expr.is_deterministic() || !expr.columns().into_iter().all(is_known) {
            return None;
        }
        Some(expr.rewrite(&|node| match node {
            ScalarExpr::Column { index, .. } => self.columns[index].clone().unwrap_or(node),
            _ => node,
        }))
    }

    /// Drops the rows that one of the `conditions` is known to reject.
    pub(super) fn filter(&mut self, conditions: &[ScalarExpr]) {
        for condition in conditions {
            let Some(condition) = self.on_source(condition) else { continue };
            self.conditions.push(if is_capturable(&condition) {
                true_on_error(condition)
            } else {
                condition
            });
        }
    }

    pub(super) fn project(&mut self, projection: &[ScalarExpr]) {
        let values = projection.iter().map(|output| self.on_source(output));
        self.columns = values.map(|value| value.filter(|value| value.depth() <= MAX_COLUMN_DEPTH)).collect();
    }

    /// Moves from the input of a node to its output. The node is neither a Calc nor a join.
    pub(super) fn pass(&mut self, plan: &Plan) {
        let reach = plan.node.reach();
        let is_retained = |at: &usize| match reach {
            RowDependency::Itself | RowDependency::Row => true,
            RowDependency::Group(keys) => keys.contains(at),
            RowDependency::Any => false,
        };
        let origins = plan.origins().into_iter().map(|origins| origins.first().copied().filter(is_retained));
        self.columns = origins.map(|origin| self.columns[origin?].clone()).collect();
    }

    /// The error value, if it depends only on the outer row and so needs no join.
    pub(crate) fn outer_error(&self) -> Option<ScalarExpr> {
        let error = error_if(self.condition(), self.error.clone());
        let reads_rows = !error.columns().is_empty() || is_correlated_plan(&self.source);
        (is_correlated(&self.error) && !reads_rows).then_some(error)
    }

    /// Whether the rows can be joined with the outer rows in parallel, and without storing any other rows of the
    /// subquery.
    pub(super) fn is_scalable(&self) -> bool {
        if is_correlated(&self.error) {
            return self.outer_error().is_some();
        }
        let below = self.source.nodes().into_iter().flat_map(|plan| plan.node.expressions());
        below.chain(&self.conditions).flat_map(conjuncts).any(|part| correlation_key(&part).is_some())
    }

    /// Whether these are [required rows](super::results), whose errors must reach the outer rows at any cost.
    pub(super) fn is_required(&self) -> bool {
        has_required_rows(&self.source)
    }

    /// Includes the rows of `other`, which has the same source and error, by retaining only what holds for both.
    fn include(&mut self, other: &Self) {
        self.conditions.retain(|condition| other.conditions.contains(condition));
        for (column, of_other) in self.columns.iter_mut().zip(&other.columns) {
            if column != of_other {
                *column = None;
            }
        }
    }

    fn condition(&self) -> ScalarExpr {
        let mut conditions = vec![is_error(self.error.clone())];
        conditions.extend_from_slice(&self.conditions);
        and_all(conditions)
    }

    /// A subquery whose only column is the error of each failed row.
    pub(crate) fn into_subquery(self) -> Plan {
        let condition = self.condition();
        self.source.calc(Some(condition), vec![self.error], vec![error_column(0).name])
    }
}

/// If there are more than `limit` paths, merges those that carry the same errors. A nested subquery multiplies
/// them, because its domain is a copy of its outer rows. A merged path may concern more outer rows.
pub(super) fn merge_paths(paths: &mut Vec<FailedRows>, limit: usize) {
    if paths.len() <= limit {
        return;
    }

    for path in std::mem::take(paths) {
        let source = digest(&path.source);
        match paths.iter_mut().find(|other| other.error == path.error && digest(&other.source) == source) {
            Some(other) => other.include(&path),
            None => paths.push(path),
        }
    }
}

/// The inner and the outer operand of a condition that can be a key of the join with the outer rows.
pub(super) fn correlation_key(condition: &ScalarExpr) -> Option<[ScalarExpr; 2]> {
    let (mut inner, mut outer) = equalities(std::slice::from_ref(condition))?;
    Some([inner.pop().filter(|inner| !inner.columns().is_empty())?, outer.pop()?])
}

/// Whether two subqueries that read a plan see the same failures. A volatile plan must have one evaluation, so
/// it must be decorrelated without a domain, which differs between the two.
pub(super) fn can_read_twice(plan: &Plan) -> bool {
    let needs_no_domain = |plan: &Plan| match &plan.node {
        Node::Calc { projection, .. } => !projection.iter().any(is_correlated),
        Node::Shared { .. } => true,
        _ => !is_correlated_plan(plan),
    };
    !contains_volatile(plan) || plan.nodes().into_iter().all(needs_no_domain)
}
