//! Rewrites streaming semi and anti joins in which a row can match most rows of its key. Such a join counts all
//! matches, which takes quadratic time. It compares with a summary of each key's rows instead:
//!
//! | condition               | summary                      | new condition                          |
//! |-------------------------|------------------------------|----------------------------------------|
//! | `a NOT IN (SELECT b …)` | `DISTINCT b IS NULL`         | `a` or `b` is NULL; after a join on `=` |
//! | `EXISTS (… b <> a)`     | `b`, if it is the only value | there are several, or it is not `a`    |
//!
//! [`exists_extremes`](super::exists_extremes) does the same for the other inequalities.
//!
//! Invariant: a rewritten join has the same rows, and a summary has at most two rows per group.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::error_values::is_null;
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, call, literal_null, or_all};
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind, JoinSide, number_call};

use super::changelog::is_changelog;
use super::join::compares_times;
use super::join_indexes::{IndexedInput, residual_conditions};
use super::join_keys::is_key;
use super::keys::partition_columns;
use super::retractions::RetractionAnalysis;
use super::{Column, JoinAlgorithm, Node, Plan, PlanRef, Schema, all_columns, column};

const SUMMARY_COLUMN: &str = "$summary";

/// Rewrites each eligible join. `has_few_matches` tests whether a join's right input is known to have few rows
/// per key, in which case counting is cheaper than a minimum and a maximum.
pub fn rewrite(
    plan: Plan,
    analysis: RetractionAnalysis,
    has_few_matches: &mut dyn FnMut(&Plan) -> bool,
) -> Plan {
    plan.rewrite_up(&mut |plan| {
        let rewritten = SubqueryJoin::of(&plan, analysis)
            .and_then(|join| join.split_not_in().or_else(|| join.with_only_value(has_few_matches)));
        rewritten.unwrap_or(plan)
    })
}

/// Whether the node is a join with a summary.
pub fn compares_with_summary(plan: &Plan) -> bool {
    let Node::Join { right, .. } = &plan.node else { return false };
    right.schema.last().is_some_and(|column| column.name == SUMMARY_COLUMN)
}

/// A streaming semi or anti join that has one condition besides its keys.
pub(super) struct SubqueryJoin<'p> {
    plan: &'p Plan,
    left: &'p PlanRef,
    pub(super) right: &'p PlanRef,
    analysis: RetractionAnalysis,
    equalities: Vec<ScalarExpr>,
    comparison: ScalarExpr,
    /// The right columns that the equalities read.
    groups: BTreeSet<usize>,
}

impl<'p> SubqueryJoin<'p> {
    pub(super) fn of(plan: &'p Plan, analysis: RetractionAnalysis) -> Option<Self> {
        let Node::Join {
            left,
            right,
            kind: JoinKind::Semi | JoinKind::Anti,
            condition,
            algorithm: JoinAlgorithm::Streaming,
            ..
        } = &plan.node
        else {
            return None;
        };
        let [comparison] = <[ScalarExpr; 1]>::try_from(residual_conditions(plan)).ok()?;
        if !condition.iter().all(ScalarExpr::is_deterministic) {
            return None;
        }

        let equalities =
            Vec::from_iter(condition.iter().filter(|conjunct| **conjunct != comparison).cloned());
        let read = equalities.iter().flat_map(ScalarExpr::columns);
        let groups = read.filter_map(|read| read.checked_sub(left.schema.len())).collect();
        Some(Self { plan, left, right, analysis, equalities, comparison, groups })
    }

    fn split_not_in(&self) -> Option<Plan> {
        let [value, operand] = self.indexed_input()?.not_in_operands(&self.comparison)?;
        // A key that can fail would become a mere index beside the new key.
        let retains_keys = self.equalities.iter().all(|equality| is_key(equality, self.left.schema.len()));
        if !retains_keys || !matches!(self.plan.node, Node::Join { kind: JoinKind::Anti, .. }) {
            return None;
        }

        let mut unequal_rows = self.plan.clone();
        if let Node::Join { left, right, condition, .. } = &mut unequal_rows.node {
            *left = self.exact_input(JoinSide::Left);
            *right = self.exact_input(JoinSide::Right);
            *condition = [&self.equalities, self.comparison.children()].concat();
        }

        let input = self.grouped_values(&is_null(value), SUMMARY_COLUMN, None);
        let schema = input.schema.clone();
        let node = Node::Aggregate { input, keys: (0..schema.len()).collect(), calls: Vec::new(), ttl: None };
        let mut rewritten = self
            .with_summary(Plan { node, schema }, |has_null| Some(or_all(vec![has_null, is_null(operand)])))?;
        if let Node::Join { left, .. } = &mut rewritten.node {
            *left = PlanRef::new(unequal_rows);
        }
        Some(rewritten)
    }

    fn with_only_value(&self, has_few_matches: &mut dyn FnMut(&Plan) -> bool) -> Option<Plan> {
        let [value, operand] = self.indexed_input()?.exact_operands("<>", &self.comparison)?;
        if !is_changelog(self.right) || has_few_matches(self.plan) {
            return None;
        }

        let functions = [AggregateFunction::Min, AggregateFunction::Max];
        let extremes = aggregate(self.grouped_values(&value, SUMMARY_COLUMN, None), &functions);
        let mut projection = all_columns(&extremes.schema);
        let max = projection.pop()?;
        let min = projection.pop()?;
        let has_values = call("IS NOT NULL", vec![min.clone()]).ok()?;
        let null = literal_null(min.data_type().clone());
        projection.push(call("CASE", vec![call("=", vec![min.clone(), max]).ok()?, min, null]).ok()?);

        let names = extremes.schema[..projection.len()].iter().map(|column| column.name.clone()).collect();
        self.with_summary(extremes.calc(Some(has_values), projection, names), |only| {
            let differs = or_all(vec![is_null(only.clone()), call("<>", vec![only, operand.clone()]).ok()?]);
            Some(and_all(vec![call("IS NOT NULL", vec![operand]).ok()?, differs]))
        })
    }

    /// The right input, unless the join compares time attributes, which a summary would not retain.
    fn indexed_input(&self) -> Option<IndexedInput> {
        let mut conditions = self.equalities.iter().chain([&self.comparison]);
        if conditions.any(|condition| compares_times(condition, [self.left, self.right])) {
            return None;
        }
        Some(IndexedInput { left_width: self.left.schema.len(), side: JoinSide::Right })
    }

    /// An input, rewritten to have exact retractions. The join can match inexact retractions by row identity, but
    /// an aggregation, or a join with other keys, cannot.
    fn exact_input(&self, side: JoinSide) -> PlanRef {
        let [left_partition, right_partition] = partition_columns(self.plan);
        let (input, partition) = match side {
            JoinSide::Left => (self.left, left_partition),
            JoinSide::Right => (self.right, right_partition),
        };
        let Some(identity) = self.analysis.of(input).identity(input, &partition) else {
            return input.clone();
        };
        let node = Node::ExactRetractions { input: input.clone(), identity };
        PlanRef::new(Plan { node, schema: input.schema.clone() })
    }

    /// Selects the grouping columns and `value` from the right rows that pass `filter`.
    pub(super) fn grouped_values(
        &self,
        value: &ScalarExpr,
        name: &str,
        filter: Option<ScalarExpr>,
    ) -> PlanRef {
        let input = self.exact_input(JoinSide::Right);
        let mut projection = Vec::from_iter(self.groups.iter().map(|index| column(&input.schema, *index)));
        projection.push(value.clone());

        let grouped = self.groups.iter().map(|index| &input.schema[*index]);
        let mut schema: Schema = grouped.map(|key| Column::new(&key.name, key.data_type.clone())).collect();
        schema.push(Column::new(name, value.data_type().clone().with_nullable(true)));
        PlanRef::new(Plan { node: Node::Calc { input, filter, projection }, schema })
    }

    /// Replaces the right input by `summary`, which has the grouping columns and one more. `compare` builds the
    /// condition on that column.
    pub(super) fn with_summary(
        &self,
        summary: Plan,
        compare: impl FnOnce(ScalarExpr) -> Option<ScalarExpr>,
    ) -> Option<Plan> {
        let width = self.left.schema.len();
        let position = |read: usize| {
            read.checked_sub(width).map_or(read, |read| width + self.groups.range(..read).count())
        };
        let mut new_condition =
            Vec::from_iter(self.equalities.iter().map(|equality| equality.remap_columns(&position)));
        new_condition
            .push(compare(column(&summary.schema, self.groups.len()).remap_columns(&|index| width + index))?);

        let mut rewritten = self.plan.clone();
        if let Node::Join { right, condition, .. } = &mut rewritten.node {
            *right = PlanRef::new(summary);
            *condition = new_condition;
        }
        Some(rewritten)
    }
}

/// Applies `functions`, which are MIN or MAX, to the last column, and groups by the others.
pub(super) fn aggregate(input: PlanRef, functions: &[AggregateFunction]) -> Plan {
    let key_count = input.schema.len() - 1;
    let value = input.schema[key_count].clone();
    let calls = functions.iter().map(|function| AggregateCall {
        args: vec![key_count],
        arg_types: vec![value.data_type.clone()],
        data_type: value.data_type.clone(),
        name: value.name.clone(),
        ..number_call(*function)
    });
    let calls = calls.collect();

    let mut schema = input.schema.clone();
    schema.resize(key_count + functions.len(), value);
    Plan { node: Node::Aggregate { input, keys: (0..key_count).collect(), calls, ttl: None }, schema }
}
