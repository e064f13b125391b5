//! The domain of a dependent join: the distinct values of the outer columns that the subquery reads.
//!
//! Invariants: the domain contains the values of every outer row, and may contain others. Its values are
//! compared as the fields of a ROW, so that NULL matches NULL and the comparison is an equi-join key.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::references::{as_correlated, resolve_correlated};
use super::{select, unsupported};
use crate::plan::{Column, Node, Plan, PlanRef, Schema, column};

/// Prefix of the columns that hold the results of subqueries.
pub(crate) const SUBQUERY_COLUMN: &str = "$sub";

/// The domain of one subquery. Its plan is built on first use.
pub(super) struct Domain<'a> {
    left: &'a mut Plan,
    /// The correlated columns of `left`, in ascending order.
    columns: Vec<usize>,
    plan: Option<Plan>,
}

impl<'a> Domain<'a> {
    pub(super) fn new(left: &'a mut Plan, columns: Vec<usize>) -> Self {
        Self { left, columns, plan: None }
    }

    pub(super) fn width(&self) -> usize {
        self.columns.len()
    }

    pub(super) fn schema(&self) -> Schema {
        let left_columns = self.columns.iter().map(|at| &self.left.schema[*at]);
        left_columns
            .map(|column| {
                Column::new(format!("{}_{}", super::OUTER_PREFIX, column.name), column.data_type.clone())
            })
            .collect()
    }

    pub(super) fn plan(&mut self) -> Result<Plan, SqlError> {
        if let Some(plan) = &self.plan {
            return Ok(plan.clone());
        }
        if self.columns.iter().any(|at| self.left.schema[*at].proctime) {
            return Err(unsupported("that is a processing-time attribute, other than in a join condition,"));
        }
        let schema = self.schema();
        let (depth, columns) = find_column_origin(self.left, self.columns.clone());
        let input = PlanRef::new(select(shared_copy(self.left, depth), &columns));
        let node =
            Node::Aggregate { input, keys: (0..columns.len()).collect(), calls: Vec::new(), ttl: None };
        Ok(self.plan.insert(Plan { node, schema }).clone())
    }

    /// Replaces correlated references with the domain's columns, which start at `offset`.
    pub(super) fn substitute(&self, expr: &ScalarExpr, offset: usize) -> ScalarExpr {
        resolve_correlated(expr, &|index| offset + self.columns.partition_point(|column| *column < index))
    }

    /// The condition that the domain's columns at `offset` hold the outer row's values.
    pub(super) fn matches_outer_row(&self, offset: usize) -> ScalarExpr {
        let outer = self.columns.iter().map(|at| as_correlated(&column(&self.left.schema, *at)));
        equal_rows(self.values(offset), outer.collect())
    }

    /// The condition that two copies of the domain's columns hold the same values.
    pub(super) fn matches(&self, left_offset: usize, right_offset: usize) -> ScalarExpr {
        equal_rows(self.values(left_offset), self.values(right_offset))
    }

    /// References to the domain's columns, which start at `offset`.
    pub(super) fn values(&self, offset: usize) -> Vec<ScalarExpr> {
        let schema = self.schema();
        (0..schema.len()).map(|at| column(&schema, at).remap_columns(&|at| at + offset)).collect()
    }
}

fn equal_rows(left: Vec<ScalarExpr>, right: Vec<ScalarExpr>) -> ScalarExpr {
    let field = |(at, value): (usize, &ScalarExpr)| {
        Field::new(format!("EXPR${at}"), value.data_type().clone().with_nullable(true))
    };
    let data_type = DataType::from(TypeKind::Row(left.iter().enumerate().map(field).collect())).not_null();
    let row = |args| ScalarExpr::Call { function: "ROW", args, data_type: data_type.clone() };
    let args = vec![row(left), row(right)];
    ScalarExpr::Call { function: "=", args, data_type: DataType::from(TypeKind::Boolean).not_null() }
}

/// Finds the operator below `plan` at which these columns originate. Returns the operator's depth, and the
/// columns' positions in its output. The search skips the joins of other subqueries, which keeps the plan
/// size linear in the number of subqueries.
fn find_column_origin(mut plan: &Plan, mut columns: Vec<usize>) -> (usize, Vec<usize>) {
    let mut depth = 0;
    loop {
        let input = match &plan.node {
            Node::Calc { input, filter, .. } => {
                let is_result = |at: &usize| input.schema[*at].name.starts_with(SUBQUERY_COLUMN);
                filter.as_ref().is_none_or(|filter| filter.columns().iter().any(is_result)).then_some(input)
            }
            Node::Join { left, kind: JoinKind::Left | JoinKind::Semi | JoinKind::Anti, .. } => Some(left),
            _ => None,
        };
        let Some(input) = input else { return (depth, columns) };
        let origins = plan.origins();
        let copied = |at: &usize| origins[*at].first().copied().filter(|at| *at < input.schema.len());
        let Some(below) = columns.iter().map(copied).collect() else { return (depth, columns) };
        (plan, columns, depth) = (input, below, depth + 1);
    }
}

/// Returns a copy of the subplan that is `depth` operators below `plan`, following the left inputs. A subplan
/// that is not repeatable is first wrapped in [`Node::Shared`], so that the copy has the same rows as the
/// original.
fn shared_copy(plan: &mut Plan, depth: usize) -> Plan {
    if depth > 0
        && let Some(input) = plan.node.operands_mut().into_iter().next()
    {
        return shared_copy(input, depth - 1);
    }
    if !is_repeatable(plan) {
        plan.replace(|input| Plan {
            schema: input.schema.clone(),
            node: Node::Shared { input: PlanRef::new(input) },
        });
    }
    plan.clone()
}

/// Whether two evaluations of a plan in one job have the same rows. A job reads each table only once.
fn is_repeatable(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct IsRepeatable(bool);

    let is_node_repeatable = match &plan.node {
        Node::Shared { .. } => return true,
        Node::Scan { .. } | Node::Union { .. } => true,
        Node::Values { rows } => rows.iter().flatten().all(ScalarExpr::is_deterministic),
        Node::Calc { filter, projection, .. } => {
            projection.iter().chain(filter).all(ScalarExpr::is_deterministic)
        }
        Node::Unnest { collection, .. } => collection.is_deterministic(),
        Node::Aggregate { calls, .. } => calls.iter().all(AggregateCall::ignores_order),
        Node::Join { condition, .. } => condition.iter().all(ScalarExpr::is_deterministic),
        _ => false,
    };
    let is_input_repeatable = |input: &PlanRef| input.property(|input| IsRepeatable(is_repeatable(input))).0;
    is_node_repeatable && plan.input_refs().into_iter().all(is_input_repeatable)
}
