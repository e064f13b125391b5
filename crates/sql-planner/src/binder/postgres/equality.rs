//! Groups, sorts and matches intervals and floats as PostgreSQL does.
//!
//! `1 day` and `24 hours` are equal, but are stored and printed differently, and operators compare the stored
//! values. So wherever an interval is a key, its length is used instead. A group then shows its most frequent
//! representation.
//!
//! Likewise, `-0` equals `0`. Their group shows `0`, so that its key remains a column of the result.

use streamkeeper_sql_expr::expr::aggregate::postgres::PostgresAggregate;
use streamkeeper_sql_expr::expr::float_keys::{normalized, with_float_equality};
use streamkeeper_sql_expr::expr::postgres::interval_length;
use streamkeeper_sql_expr::expr::{FunctionError, ScalarExpr, call};
use streamkeeper_sql_expr::spec::AggregateCall;

use crate::binder::Binder;
use crate::binder::aggregate::{AggregationPlan, BoundAggregate, aggregate_plan};
use crate::plan::legacy::PlanChange;
use crate::plan::{Column, Node, Plan, PlanRef, Schema, all_columns, column};

impl Binder<'_> {
    /// The key by which `value` is grouped and sorted. Equal values have identical keys: for an `interval`,
    /// the key is its length.
    pub(in crate::binder) fn equality_key(&self, value: ScalarExpr) -> ScalarExpr {
        if !self.has_postgres_results() {
            return value;
        }
        interval_length(&value).unwrap_or_else(|| self.float_key(value))
    }

    /// A value that equals `value`, and in which equal floats are identical.
    pub(in crate::binder) fn float_key(&self, value: ScalarExpr) -> ScalarExpr {
        if self.has_float_keys() { normalized(value) } else { value }
    }

    pub(in crate::binder) fn has_float_keys(&self) -> bool {
        self.is_postgres && self.names.settings().features.includes(PlanChange::PostgresFloatKeys)
    }

    /// Binds `left = right` for an implicit comparison, such as that of IN or USING.
    pub(in crate::binder) fn equals(
        &self,
        left: ScalarExpr,
        right: ScalarExpr,
    ) -> Result<ScalarExpr, FunctionError> {
        match (interval_length(&left), interval_length(&right)) {
            (Some(left), Some(right)) if self.has_postgres_results() => call("=", vec![left, right]),
            _ if self.has_float_keys() => call("=", vec![left, right]).map(with_float_equality),
            _ => call("=", vec![left, right]),
        }
    }

    /// Like [`aggregate_plan`], but keys that are equal without being identical form one group.
    pub(in crate::binder) fn grouped(
        &self,
        input: Plan,
        keys: &[ScalarExpr],
        aggregates: &[BoundAggregate],
    ) -> AggregationPlan {
        let equality_keys: Vec<ScalarExpr> = keys.iter().map(|key| self.equality_key(key.clone())).collect();
        let replaced: Vec<usize> =
            (0..keys.len()).filter(|at| equality_keys[*at].data_type() != keys[*at].data_type()).collect();
        let mut all_aggregates = aggregates.to_vec();
        all_aggregates.extend(replaced.iter().map(|at| most_frequent(keys[*at].clone())));

        let mut grouped = aggregate_plan(input, &equality_keys, &all_aggregates);
        for (key, column) in replaced.into_iter().zip(grouped.aggregates.split_off(aggregates.len())) {
            grouped.keys[key] = column;
        }
        grouped
    }

    /// Groups `input` by its first `width` columns. The result has these columns, followed by the results of
    /// `calls`.
    pub(in crate::binder) fn grouped_by_columns(
        &self,
        mut input: Plan,
        width: usize,
        mut calls: Vec<AggregateCall>,
    ) -> Plan {
        let columns = all_columns(&input.schema[..width]);
        let mut keys: Vec<usize> = (0..width).collect();
        let mut results: Vec<usize> = (0..width + calls.len()).collect();
        for (at, value) in columns.into_iter().enumerate() {
            let key = self.equality_key(value.clone());
            if key == value {
                continue;
            }

            let shows_key = key.data_type() == value.data_type();
            let positions;
            (input, positions) = input.with_columns(&[key]);
            keys[at] = positions[0];
            if shows_key {
                input.schema[keys[at]].name = input.schema[at].name.clone();
                continue;
            }

            results[at] = width + calls.len();
            calls.push(most_frequent(value).call(input.schema[at].name.clone(), |_| at));
        }

        let mut schema: Schema =
            keys.iter().map(|key| input.schema[*key].clone().into_grouping_key()).collect();
        schema.extend(calls.iter().map(|call| Column::new(call.name.clone(), call.data_type.clone())));
        let plan =
            Plan { node: Node::Aggregate { input: PlanRef::new(input), keys, calls, ttl: None }, schema };
        if results.len() == plan.schema.len() {
            return plan;
        }

        let projection = results.iter().map(|at| column(&plan.schema, *at)).collect();
        let names = results.iter().map(|at| plan.schema[*at].name.clone()).collect();
        plan.calc(None, projection, names)
    }
}

fn most_frequent(value: ScalarExpr) -> BoundAggregate {
    let function = PostgresAggregate::Mode { is_descending: false };
    let data_type = value.data_type().clone().with_nullable(true);
    BoundAggregate::postgres(function, vec![value], false, None, data_type)
}
