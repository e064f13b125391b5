//! The decorrelation rule for joins.
//!
//! The conditions of a preserved input, whose unmatched rows the join emits, can be pulled above the join.
//! Those of the other input decide which rows match, so they become join conditions, and the preserved input
//! needs the domain to evaluate them.

use std::time::Duration;

use streamkeeper_sql_expr::expr::{ScalarExpr, call};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;

use super::references::is_correlated;
use super::{Decorrelator, Link, LinkedRows, invalid};
use crate::plan::{Column, JoinAlgorithm, Node, Plan, PlanRef, column};

impl Decorrelator<'_> {
    pub(super) fn join(
        &mut self,
        left: Plan,
        right: Plan,
        kind: JoinKind,
        condition: &[ScalarExpr],
        ttl: [Option<Duration>; 2],
    ) -> Result<LinkedRows, SqlError> {
        let left_width = left.schema.len();
        let right_width = right.schema.len();
        let keeps_left = matches!(kind, JoinKind::Left | JoinKind::Full | JoinKind::Anti);
        let keeps_right = matches!(kind, JoinKind::Right | JoinKind::Full);
        let mut left = self.rewrite_operand(left, if keeps_left { &[] } else { condition }, 0)?;
        let mut right = self.rewrite_operand(right, if keeps_right { &[] } else { condition }, left_width)?;

        let is_left_only = matches!(kind, JoinKind::Semi | JoinKind::Anti);
        let has_correlated_condition = condition.iter().any(is_correlated);
        let decides_matches = |other: &LinkedRows| has_correlated_condition || !other.is_uncorrelated();
        let left_needs_domain = (keeps_left || is_left_only) && decides_matches(&right);
        let right_needs_domain = keeps_right && decides_matches(&left);
        if left_needs_domain || kind == JoinKind::Full {
            left = self.with_domain(left)?;
        }
        if right_needs_domain || kind == JoinKind::Full {
            right = self.with_domain(right)?;
        }

        let right_start = left.plan.schema.len();
        let end = left.plan.schema.len() + right.plan.schema.len();
        let right_end = right_start + right_width;
        let domains = (left.has_domain().then_some(left_width), right.has_domain().then_some(right_end));
        let new_position = |at: usize| if at < left_width { at } else { at - left_width + right_start };
        let (outer, mut join_condition): (Vec<_>, Vec<_>) =
            condition.iter().map(|c| c.remap_columns(&new_position)).partition(is_correlated);
        let mut on = conditions(&left.link, 0);
        on.extend(conditions(&right.link, right_start).into_iter().chain(outer));

        let mut order: Vec<usize> = (0..left_width).collect();
        order.extend(if is_left_only { 0..0 } else { right_start..right_end });
        let width = order.len();

        let Some(domain) = domains.0.or(domains.1) else {
            order.extend((left_width..right_start).chain(if is_left_only { 0..0 } else { right_end..end }));
            let plan = join(left.plan, right.plan, kind, join_condition, ttl);
            return Ok(LinkedRows::reordered(plan, &order, width, Link::Conditions(on)));
        };

        join_condition.extend(on.iter().map(|condition| self.domain.substitute(condition, domain)));
        join_condition.extend(domains.0.zip(domains.1).map(|(left, right)| self.domain.matches(left, right)));
        let mut plan = join(left.plan, right.plan, kind, join_condition, ttl);

        let mut values: Vec<usize> = (domain..domain + self.domain.width()).collect();
        match kind {
            JoinKind::Right => values = (right_end..end).collect(),
            JoinKind::Full => {
                let coalesced = values.iter().zip(right_end..end).map(|(left, right)| {
                    call("COALESCE", vec![column(&plan.schema, *left), column(&plan.schema, right)])
                });
                let coalesced = coalesced.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
                (plan, values) = plan.with_columns(&coalesced);
            }
            _ => {}
        }

        order.extend(values);
        Ok(LinkedRows::reordered(plan, &order, width, Link::Domain))
    }
}

/// The conditions of a link, for an input whose columns start at `offset`.
fn conditions(link: &Link, offset: usize) -> Vec<ScalarExpr> {
    match link {
        Link::Conditions(on) => {
            on.iter().map(|condition| condition.remap_columns(&|at| at + offset)).collect()
        }
        Link::Domain => Vec::new(),
    }
}

/// Builds a streaming join of two plans, with the output columns of its join kind.
pub(crate) fn join(
    left: Plan,
    right: Plan,
    kind: JoinKind,
    condition: Vec<ScalarExpr>,
    ttl: [Option<Duration>; 2],
) -> Plan {
    let columns = |plan: &Plan, is_padded: bool| {
        let mut schema = plan.schema.clone();
        if is_padded {
            for column in &mut schema {
                (column.data_type.nullable, column.window, column.proctime) = (true, None, false);
            }
        }
        schema
    };

    let mut schema: Vec<Column> = columns(&left, matches!(kind, JoinKind::Right | JoinKind::Full));
    if !matches!(kind, JoinKind::Semi | JoinKind::Anti) {
        schema.extend(columns(&right, matches!(kind, JoinKind::Left | JoinKind::Full)));
    }

    let left = PlanRef::new(left);
    let right = PlanRef::new(right);
    Plan {
        node: Node::Join {
            left,
            right,
            kind,
            condition,
            ttl,
            build: None,
            algorithm: JoinAlgorithm::Streaming,
        },
        schema,
    }
}
