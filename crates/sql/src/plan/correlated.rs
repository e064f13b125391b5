//! Decorrelates subqueries: splits a correlated subquery into an uncorrelated plan and the conditions that
//! join its rows to the outer row.
//!
//! Invariant: the plan's original columns come first, followed by the columns that the conditions need.

use streamkeeper_types::schema::TypeKind;

use super::columns::ColumnUse;
use super::{Node, Plan, column};
use crate::error::SqlError;
use crate::expr::{ScalarExpr, and_all, call, conjuncts, literal_bigint, literal_null};
use crate::plan::spec::{AggregateFunction, JoinKind};

/// A subquery plan without outer references, and the conditions that join it to the outer query.
pub(crate) struct DecorrelatedPlan {
    pub(crate) plan: Plan,
    /// Over its columns and [`ScalarExpr::Outer`].
    pub(crate) on: Vec<ScalarExpr>,
    /// The row that there is where the plan has none: an aggregate without keys has one of no rows, too.
    pub(crate) empty: Option<Vec<ScalarExpr>>,
}

fn refused(what: &str) -> SqlError {
    SqlError::unsupported(
        format!("A correlated subquery that references an outer column {what}"),
        sqlparser::tokenizer::Span::empty(),
    )
}

/// Whether any part of the plan reads a column from outside.
fn reads_outer(plan: &mut Plan) -> bool {
    plan.node
        .reads()
        .into_iter()
        .any(|read| matches!(read, ColumnUse::Expression(expr) if expr.reads_outer()))
        || plan.node.operands_mut().into_iter().any(reads_outer)
}

/// Takes a subquery apart.
pub(crate) fn free(plan: Plan) -> Result<DecorrelatedPlan, SqlError> {
    let schema = plan.schema.clone();
    match plan.node {
        Node::Calc { input, filter, projection } => {
            let DecorrelatedPlan { plan: input, mut on, empty } = free(*input)?;
            if projection.iter().any(ScalarExpr::reads_outer) {
                return Err(refused("in its SELECT list"));
            }
            let (outer, own): (Vec<_>, Vec<_>) =
                filter.iter().flat_map(conjuncts).partition(ScalarExpr::reads_outer);
            let empty = empty.map(|row| {
                let passes = own.iter().map(|condition| condition.inline_columns(&row));
                let passes = (!own.is_empty()).then(|| and_all(passes.collect()));
                let value = |expr: &ScalarExpr| {
                    let value = expr.inline_columns(&row);
                    match &passes {
                        None => value,
                        Some(passes) => {
                            let none = literal_null(value.data_type().clone().with_nullable(true));
                            call("CASE", vec![passes.clone(), value.clone(), none]).unwrap_or(value)
                        }
                    }
                };
                projection.iter().map(value).collect()
            });
            on.extend(outer);
            let (mut projection, mut names) =
                (projection, schema.iter().map(|c| c.name.clone()).collect::<Vec<_>>());
            let mut places = std::collections::BTreeMap::new();
            for needed in on.iter().flat_map(ScalarExpr::columns) {
                places.entry(needed).or_insert_with(|| {
                    projection.push(column(&input.schema, needed));
                    names.push(format!("$outer{}", projection.len()));
                    projection.len() - 1
                });
            }
            let on = on.iter().map(|condition| condition.remap_columns(&|at| places[&at])).collect();
            let plan = input.calc((!own.is_empty()).then(|| and_all(own)), projection, names);
            Ok(DecorrelatedPlan { plan, on, empty })
        }
        Node::Aggregate { input, keys, calls, ttl } => {
            let empty = keys.is_empty().then(|| {
                let of_no_rows = |call: &crate::plan::spec::AggregateCall| match call.function {
                    AggregateFunction::Count => literal_bigint(0),
                    _ => literal_null(call.data_type.clone().with_nullable(true)),
                };
                calls.iter().map(of_no_rows).collect()
            });
            let DecorrelatedPlan { plan: input, on, .. } = free(*input)?;
            let width = keys.len();
            let (inner, outer) = equalities(&on)?;
            let (input, added) = input.with_columns(&inner);
            let all: Vec<usize> = keys.iter().chain(&added).copied().collect();
            let mut full = schema[..width].to_vec();
            full.extend(
                added
                    .iter()
                    .map(|at| super::Column { window: None, ..input.schema[*at].clone().materialized() }),
            );
            full.extend_from_slice(&schema[width..]);
            let node = Node::Aggregate { input: Box::new(input), keys: all, calls, ttl };
            let plan = Plan { node, schema: full };
            if added.is_empty() {
                return Ok(DecorrelatedPlan { plan, on: Vec::new(), empty });
            }
            let order =
                (0..width).chain(width + added.len()..plan.schema.len()).chain(width..width + added.len());
            let order: Vec<usize> = order.collect();
            let plan = select(plan, &order);
            let on = outer.into_iter().enumerate().map(|(at, outer)| {
                call("=", vec![column(&plan.schema, schema.len() + at), outer])
                    .map_err(|e| refused(&e.to_string()))
            });
            let on = on.collect::<Result<_, _>>()?;
            Ok(DecorrelatedPlan { plan, on, empty })
        }
        Node::Sort { input, order, offset, fetch } => {
            let DecorrelatedPlan { plan: input, on, .. } = free(*input)?;
            if on.is_empty() {
                let schema = input.schema.clone();
                let node = Node::Sort { input: Box::new(input), order, offset, fetch };
                return Ok(DecorrelatedPlan { plan: Plan { node, schema }, on, empty: None });
            }
            if offset == 0 && fetch.is_none() {
                return Ok(DecorrelatedPlan { plan: input, on, empty: None });
            }
            // The first rows for each row outside.
            let (inner, outer) = equalities(&on)?;
            let width = input.schema.len();
            let (input, partition) = input.with_columns(&inner);
            let schema = input.schema.clone();
            let node = Node::Rank {
                input: Box::new(input),
                partition: partition.clone(),
                order,
                newest_first: false,
                rank_start: offset + 1,
                rank_end: fetch.map_or(u64::MAX, |fetch| offset + fetch),
                output_rank: false,
            };
            let plan = Plan { node, schema };
            debug_assert!(plan.schema.len() >= width);
            let on = partition.into_iter().zip(outer).map(|(at, outer)| {
                call("=", vec![column(&plan.schema, at), outer]).map_err(|e| refused(&e.to_string()))
            });
            let on = on.collect::<Result<_, _>>()?;
            Ok(DecorrelatedPlan { plan, on, empty: None })
        }
        Node::Join { left, right, kind, condition, ttl } if kind == JoinKind::Inner => {
            let (left_width, right_width) = (left.schema.len(), right.schema.len());
            let (left, right) = (free(*left)?, free(*right)?);
            let shift = left.plan.schema.len();
            // Columns of the right have moved behind those that the left has got.
            let moved = |at: usize| if at < left_width { at } else { at - left_width + shift };
            let (outer, own): (Vec<_>, Vec<_>) =
                condition.iter().map(|c| c.remap_columns(&moved)).partition(ScalarExpr::reads_outer);
            let of_right = right.on.iter().map(|c| c.remap_columns(&|at| at + shift));
            let on: Vec<ScalarExpr> = left.on.iter().cloned().chain(of_right).chain(outer).collect();
            let mut full = left.plan.schema.clone();
            full.extend(right.plan.schema.iter().cloned());
            let (left, right) = (Box::new(left.plan), Box::new(right.plan));
            let node = Node::Join { left, right, kind, condition: own, ttl };
            let plan = Plan { node, schema: full };
            let total = plan.schema.len();
            let mut order: Vec<usize> = (0..left_width).chain(shift..shift + right_width).collect();
            order.extend((left_width..shift).chain(shift + right_width..total));
            if order.iter().copied().eq(0..total) {
                return Ok(DecorrelatedPlan { plan, on, empty: None });
            }
            let at = |old: usize| order.iter().position(|o| *o == old).unwrap_or(0);
            let on = on.iter().map(|c| c.remap_columns(&at)).collect();
            Ok(DecorrelatedPlan { plan: select(plan, &order), on, empty: None })
        }
        node => {
            let mut plan = Plan { node, schema };
            if reads_outer(&mut plan) {
                return Err(refused(&format!("below {}", crate::plan::describe::describe(&plan))));
            }
            Ok(DecorrelatedPlan { plan, on: Vec::new(), empty: None })
        }
    }
}

fn select(plan: Plan, columns: &[usize]) -> Plan {
    let projection = columns.iter().map(|at| column(&plan.schema, *at)).collect();
    let names = columns.iter().map(|at| plan.schema[*at].name.clone()).collect();
    plan.calc(None, projection, names)
}

/// Conditions that all say `inner = outer`, as these two.
pub(crate) fn equalities(on: &[ScalarExpr]) -> Result<(Vec<ScalarExpr>, Vec<ScalarExpr>), SqlError> {
    let sides = on.iter().map(|condition| {
        let ScalarExpr::Call { function: "=", args, .. } = condition else { return None };
        let [a, b] = args.as_slice() else { return None };
        let is_inner = |expr: &ScalarExpr| !expr.reads_outer();
        let is_outer = |expr: &ScalarExpr| expr.reads_outer() && expr.columns().is_empty();
        match (is_inner(a) && is_outer(b), is_inner(b) && is_outer(a)) {
            (true, _) => Some((a.clone(), b.clone())),
            (_, true) => Some((b.clone(), a.clone())),
            _ => None,
        }
    });
    let sides: Option<Vec<_>> = sides.collect();
    let sides = sides.ok_or_else(|| refused("in a non-equality condition below an aggregate or a limit"))?;
    Ok(sides.into_iter().unzip())
}

/// A condition of a subquery over the columns of the query around it, then those of its own.
pub(crate) fn attached(condition: &ScalarExpr, outer: usize) -> ScalarExpr {
    condition.remap_columns(&|at| at + outer).rewrite(&|expr| match expr {
        ScalarExpr::Outer { level: 1, index, name, data_type } => {
            ScalarExpr::Column { index, name, data_type }
        }
        ScalarExpr::Outer { level, index, name, data_type } => {
            ScalarExpr::Outer { level: level - 1, index, name, data_type }
        }
        other => other,
    })
}

/// Whether a plan has one row at most, whatever comes in.
pub(crate) fn has_one_row(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, .. } => has_one_row(input),
        Node::Aggregate { keys, .. } => keys.is_empty(),
        Node::Values { rows } => rows.len() <= 1,
        _ => false,
    }
}

/// Whether a value can be compared with NULL only, which tells nothing.
pub(crate) fn is_null_literal(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::Literal { value, .. } if value.is_null(0))
        || expr.data_type().kind == TypeKind::Null
}
