//! Rewrites EXISTS, IN and scalar subqueries to joins.
//!
//! A subquery that forms a whole conjunct of WHERE becomes a semi join or an anti join. Any other subquery is
//! [extracted](super::extraction), and becomes a column. Its [errors](crate::plan::subquery_errors) are raised
//! after the join.

use sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Query, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::error_values::{
    as_check, cardinality_error, checked, error_if, first_error, is_error,
};
use streamkeeper_sql_expr::expr::{
    ScalarExpr, and_all, call, conjuncts, fold, literal_bigint, literal_boolean, literal_null,
};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::Binder;
use super::aggregate::{AggregationPlan, BoundAggregate, aggregate_plan, any_value, count, single_value};
use super::extraction::{
    ExtractedSubquery, Subquery, ast_conjuncts, extract, has_subquery, mark_required, rewrite_quantified,
    subquery,
};
use super::scope::{Relation, Scope};
use crate::plan::correlated::{
    DecorrelatedPlan, EmptyGroup, OUTER_PREFIX, Requirements, as_correlated, computed_row, decorrelate,
    decorrelate_exists, enter_subquery, equalities, has_one_row, is_correlated, is_correlated_plan,
    is_null_literal, on_joined_row,
};
use crate::plan::features::Feature;
use crate::plan::keys::Keys;
use crate::plan::subquery_errors::{Consumer, SubqueryUse};
use crate::plan::{Column, JoinAlgorithm, Node, Plan, PlanRef, all_columns, column};

/// Binds a call of a built-in function, and reports any error at the subquery's `span`.
fn apply(function: &str, args: Vec<ScalarExpr>, span: Span) -> Result<ScalarExpr, SqlError> {
    call(function, args).map_err(|error| error.at(span))
}

impl Binder<'_> {
    /// Filters a plan by the condition of a clause, which may contain subqueries.
    pub(super) fn filter(
        &mut self,
        mut plan: Plan,
        scope: &Scope,
        condition: &Expr,
        clause: &str,
    ) -> Result<Plan, SqlError> {
        if !has_subquery(condition) {
            return Ok(plan.filter(conjuncts(&self.condition(condition, scope, clause)?)));
        }

        let width = plan.schema.len();
        let (with_subqueries, without_subqueries): (Vec<_>, Vec<_>) =
            ast_conjuncts(condition).into_iter().partition(|part| has_subquery(part));
        for part in without_subqueries {
            plan = plan.filter(conjuncts(&self.condition(part, scope, clause)?));
        }

        for part in with_subqueries {
            plan.check_growth().map_err(|error| error.at(part.span()))?;
            match subquery(part) {
                Some((Subquery::Exists(query), negated)) => {
                    let right = self.bind_subquery(&query, scope)?;
                    plan = self.semi_join(plan, right, &[], negated, part.span())?;
                }
                Some((Subquery::In(operand, query), negated)) if !has_subquery(&operand) => {
                    let right = self.bind_subquery(&query, scope)?;
                    let values = self.bind_in_operands(&operand, &right, scope, part.span())?;
                    plan = self.semi_join(plan, right, &values, negated, part.span())?;
                }
                _ => {
                    let mut part = rewrite_quantified(part, true).unwrap_or_else(|| part.clone());
                    let mut subqueries = extract([&mut part]);
                    mark_required(&part, &mut subqueries);
                    let (joined, joined_scope) =
                        self.join_subqueries(plan, scope.clone(), scope, subqueries)?;
                    plan = joined.filter(conjuncts(&self.condition(&part, &joined_scope, clause)?));
                }
            }
        }
        if plan.schema.len() == width {
            return Ok(plan);
        }
        Ok(plan.first_columns(width))
    }

    /// Binds a subquery that will be joined with the rows of `scope`. The subquery can reference the names of
    /// `scope`.
    pub(super) fn bind_subquery(&mut self, query: &Query, scope: &Scope) -> Result<Plan, SqlError> {
        self.with_outer_scope(scope, |binder| binder.query(query))
    }

    /// Binds a plan that sees the names of `scope` as those of an enclosing query.
    pub(super) fn with_outer_scope(
        &mut self,
        scope: &Scope,
        bind: impl FnOnce(&mut Self) -> Result<Plan, SqlError>,
    ) -> Result<Plan, SqlError> {
        self.outer.push(scope.clone());
        let plan = bind(self);
        self.outer.pop();
        plan.map(|plan| {
            enter_subquery(if self.is_postgres { super::postgres::unordered(plan) } else { plan })
        })
    }

    /// Decorrelates `right`, including the row that an aggregation emits for empty input. `equalities` means
    /// that the rows will be grouped per outer row.
    pub(super) fn decorrelate_all_rows(
        &self,
        left: &mut Plan,
        right: Plan,
        equalities: bool,
        span: Span,
    ) -> Result<DecorrelatedPlan, SqlError> {
        let empty_group = EmptyGroup::of(&right).is_some_and(|group| group.may_exist(self.ctx));
        self.decorrelate_subquery(left, right, Requirements { empty_group, equalities }, span)
    }

    pub(super) fn decorrelate_subquery(
        &self,
        left: &mut Plan,
        right: Plan,
        requirements: Requirements,
        span: Span,
    ) -> Result<DecorrelatedPlan, SqlError> {
        decorrelate(left, right, requirements, self.ctx).map_err(|error| error.at(span))
    }

    fn bind_equality(&self, left: ScalarExpr, right: ScalarExpr, span: Span) -> Result<ScalarExpr, SqlError> {
        self.equals(left, right).map_err(|error| error.at(span))
    }

    /// Retains the rows for which `[NOT] EXISTS (right)` is true, or `values [NOT] IN (right)` if `values` is
    /// not empty.
    fn semi_join(
        &self,
        mut left: Plan,
        right: Plan,
        values: &[ScalarExpr],
        negated: bool,
        span: Span,
    ) -> Result<Plan, SqlError> {
        let group = EmptyGroup::of(&right);
        if values.is_empty() && group.as_ref().is_some_and(EmptyGroup::is_unfiltered) {
            return Ok(if negated { left.filter(vec![literal_boolean(false)]) } else { left });
        }

        let ignores_null = !values.is_empty() && !negated;
        let needs_empty_group =
            |group: EmptyGroup| group.may_exist(self.ctx) && !(ignores_null && group.has_null(self.ctx));
        let requirements =
            Requirements { empty_group: group.is_some_and(needs_empty_group), equalities: false };

        // Every outer row uses all rows of an uncorrelated subquery.
        let usage = if is_correlated_plan(&right) {
            SubqueryUse::SemiJoin
        } else {
            SubqueryUse::AllRows { is_monotonic: !negated && !requirements.empty_group }
        };
        let right = self.unchecked_rows(&mut left, right, usage, values.len(), span)?;
        let error = right.error_in(0..values.len());
        let value_errors = right.errors;
        let DecorrelatedPlan { plan: right, on, .. } =
            self.decorrelate_subquery(&mut left, right.plan, requirements, span)?;

        let width = left.schema.len();
        let mut condition: Vec<ScalarExpr> =
            on.iter().map(|condition| on_joined_row(condition, width)).collect();
        let error = error.map(|error| error_of_match(&error, &on, width));
        for (at, value) in values.iter().enumerate() {
            let right_column = column(&right.schema, at).remap_columns(&|at| at + width);
            let nullable = value.data_type().nullable || right_column.data_type().nullable;
            let mut equal = self.bind_equality(value.clone(), right_column, span)?;
            // A value that may have failed must not be a key, or its row would never be checked.
            if value_errors[at].is_some() {
                equal = checked(error.clone(), equal);
            }
            // An unknown comparison must count as a match of the anti join, because NOT IN is not true for
            // it.
            condition.push(if negated && nullable {
                apply("IS NOT FALSE", vec![equal], span)?
            } else {
                equal
            });
        }
        if error.is_some() {
            condition.push(checked(error, literal_boolean(true)));
        }

        let kind = if negated { JoinKind::Anti } else { JoinKind::Semi };
        let schema = left.schema.clone();
        let ttl = [None; 2];
        let node = Node::Join {
            left: PlanRef::new(left),
            right: PlanRef::new(right),
            kind,
            condition,
            ttl,
            build: None,
            algorithm: JoinAlgorithm::Streaming,
        };
        Ok(Plan { node, schema })
    }

    /// Binds the left operands of `a IN (right)` or `(a, b) IN (right)`, one for each column of `right`.
    fn bind_in_operands(
        &self,
        operand: &Expr,
        right: &Plan,
        scope: &Scope,
        span: Span,
    ) -> Result<Vec<ScalarExpr>, SqlError> {
        let columns = right.schema.len();
        let values = match (operand, row_elements(operand)) {
            (Expr::Tuple(values), _) => values.iter().collect(),
            (_, Some(values)) if columns > 1 => values,
            (other, _) => vec![other],
        };
        if values.len() != columns {
            let message =
                format!("IN compares {} values with a subquery that returns {columns} columns", values.len());
            return Err(SqlError::validation(message, span));
        }
        values.into_iter().map(|value| self.scalar(value, scope)).collect()
    }

    /// Appends a column for each extracted subquery. `visible` is the scope that the subqueries can
    /// reference.
    pub(super) fn join_subqueries(
        &mut self,
        mut plan: Plan,
        mut scope: Scope,
        visible: &Scope,
        subqueries: Vec<ExtractedSubquery>,
    ) -> Result<(Plan, Scope), SqlError> {
        for ExtractedSubquery { column, subquery, span, required, is_compared } in subqueries {
            let (Subquery::Scalar(query) | Subquery::Exists(query) | Subquery::In(_, query)) = &subquery;
            plan.check_growth().map_err(|error| error.at(span))?;
            let right = self.bind_subquery(query, visible)?;
            let value;
            (plan, value) = match &subquery {
                Subquery::Scalar(_) => self.scalar_subquery(plan, right, is_compared, span)?,
                Subquery::Exists(_) => self.exists(plan, right, span)?,
                Subquery::In(operand, _) => {
                    let values = self.bind_in_operands(operand, &right, &scope, span)?;
                    match (required, values.as_slice()) {
                        (Some(is_in), _) => {
                            (self.semi_join(plan, right, &values, !is_in, span)?, literal_boolean(is_in))
                        }
                        (None, [value]) => self.is_in(plan, right, value, span)?,
                        (None, _) => self.is_row_in(plan, right, &values, span)?,
                    }
                }
            };
            let mut projection = all_columns(&plan.schema);
            let mut names: Vec<String> = plan.schema.iter().map(|column| column.name.clone()).collect();
            let at = projection.len();
            projection.push(value);
            names.push(column);
            plan = plan.calc(None, projection, names);
            scope.schema.extend(plan.schema.iter().skip(scope.schema.len()).cloned());
            scope.relations.push(Relation { name: Vec::new(), start: at, len: 1 });
        }
        Ok((plan, scope))
    }

    fn scalar_subquery(
        &self,
        mut left: Plan,
        right: Plan,
        is_compared: bool,
        span: Span,
    ) -> Result<(Plan, ScalarExpr), SqlError> {
        let columns = right.schema.len();
        if columns != 1 {
            let message = format!("A scalar subquery must return one column, but this one returns {columns}");
            return Err(SqlError::validation(message, span));
        }

        let is_correlated = is_correlated_plan(&right);
        if is_correlated && let Some([value]) = computed_row(&right).as_deref() {
            let value = on_joined_row(value, 0);
            return Ok((left, if self.has_lazy_errors() { as_check(value) } else { value }));
        }
        let is_single = EmptyGroup::of(&right).is_some() || (!is_correlated && has_one_row(&right));

        // An unchecked value can be the key or the range bound of a join. That matters most for the changing
        // aggregate in `x > (SELECT AVG(x) FROM t)`.
        let is_always_used = is_compared && !is_correlated && (is_single || !self.is_postgres);
        let is_lazy = self.has_lazy_errors() && !is_always_used;
        let (right, left_error) = if is_always_used {
            // Without its row, the subquery is NULL or has the value for empty input. A missing row can also hide
            // that there are several.
            let is_monotonic =
                is_single && EmptyGroup::of(&right).is_none_or(|group| group.has_null(self.ctx));
            (self.unchecked_rows(&mut left, right, SubqueryUse::AllRows { is_monotonic }, 1, span)?, None)
        } else {
            let consumer = if is_single { Consumer::Join } else { Consumer::Grouping };
            self.unchecked_value(&mut left, right, consumer, 1, span)?
        };
        let mut error = right.error_in([0]);

        let group = EmptyGroup::of(&right.plan).filter(|group| group.can_substitute(self.ctx));
        let requirements = Requirements { empty_group: group.is_none(), equalities: !is_single };
        let DecorrelatedPlan { plan: mut right, mut on, .. } =
            self.decorrelate_subquery(&mut left, right.plan, requirements, span)?;
        if !is_single {
            let value = column(&right.schema, 0);
            if is_lazy && (error.is_some() || !has_one_match(&right, &on)) {
                let mut aggregates = vec![any_value(value), count(None)];
                aggregates.extend(error.map(any_value));
                (right, on) = aggregate_per_outer_row(right, &on, &aggregates, span)?;

                let row_error = (2..aggregates.len()).map(|at| column(&right.schema, at));
                error = first_error(row_error.chain([cardinality_error(column(&right.schema, 1))]));
            } else {
                // SINGLE_VALUE yields one value per outer row, and fails if there are several.
                (right, on) = aggregate_per_outer_row(right, &on, &[single_value(value)], span)?;
            }
        }

        let (plan, mark, right_start) = left_join(left, right, &on);
        let mut values = all_columns(&plan.schema).split_off(right_start);
        for (value, default) in values.iter_mut().zip(group.into_iter().flat_map(|group| group.row)) {
            let default = if error.is_some() { fold(&default, self.ctx) } else { default };
            if !is_null_literal(&default) {
                *value = value_or_default(column(&plan.schema, mark), value.clone(), &default, span)?;
            }
        }
        let error = error.map(|error| error.inline_columns(&values));
        Ok((plan, checked(first_error(left_error.into_iter().chain(error)), values.swap_remove(0))))
    }

    fn exists(&self, mut left: Plan, right: Plan, span: Span) -> Result<(Plan, ScalarExpr), SqlError> {
        if EmptyGroup::of(&right).is_some_and(|group| group.is_unfiltered()) {
            return Ok((left, literal_boolean(true)));
        }

        let (right, left_error) = self.unchecked_value(&mut left, right, Consumer::Grouping, 0, span)?;
        let error = right.error_in([]);
        let needs_one_row = error.is_none() && self.names.settings().features.has(Feature::SubquerySummaries);
        let DecorrelatedPlan { plan: right, on, .. } = if needs_one_row {
            decorrelate_exists(&mut left, right.plan, self.ctx).map_err(|error| error.at(span))?
        } else {
            self.decorrelate_all_rows(&mut left, right.plan, true, span)?
        };

        let mut aggregates = vec![count(None)];
        aggregates.extend(error.clone().map(any_value));
        let (right, on) = aggregate_per_outer_row(right, &on, &aggregates, span)?;
        let (plan, _, right_start) = left_join(left, right, &on);

        let exists = is_positive(column(&plan.schema, right_start), span)?;
        let error = error.map(|_| column(&plan.schema, right_start + 1));
        Ok((plan, checked(first_error(left_error.into_iter().chain(error)), exists)))
    }

    /// Plans `value IN (right)`. The result is NULL if no row matches and some comparison is unknown.
    fn is_in(
        &self,
        mut left: Plan,
        right: Plan,
        value: &ScalarExpr,
        span: Span,
    ) -> Result<(Plan, ScalarExpr), SqlError> {
        let (right, left_error) = self.unchecked_value(&mut left, right, Consumer::Grouping, 1, span)?;
        let error = right.error_in([0]);
        let DecorrelatedPlan { plan: right, mut on, .. } =
            self.decorrelate_all_rows(&mut left, right.plan, true, span)?;
        let right_column = column(&right.schema, 0);

        // Count all rows, and the non-NULL values.
        let mut counts = vec![count(None), count(Some(right_column.clone()))];
        counts.extend(error.clone().map(any_value));
        let (totals, totals_on) = aggregate_per_outer_row(right.clone(), &on, &counts, span)?;
        let (plan, _, totals_start) = left_join(left, totals, &totals_on);

        // Count the subquery's rows that equal the operand.
        let equal = self.bind_equality(right_column, as_correlated(value), span)?;
        let (matches, matches_on) = if is_correlated(&equal) {
            on.push(equal);
            aggregate_per_outer_row(right, &on, &[count(None)], span)?
        } else {
            aggregate_per_outer_row(right.filter(vec![equal]), &on, &[count(None)], span)?
        };
        let (plan, _, matches_start) = left_join(plan, matches, &matches_on);

        let at = |at: usize| column(&plan.schema, at);
        let builtin = |test: &str, args: Vec<ScalarExpr>| apply(test, args, span);
        let unknown = builtin(
            "OR",
            vec![
                builtin("IS NULL", vec![value.clone()])?,
                builtin("<", vec![at(totals_start + 1), at(totals_start)])?,
            ],
        )?;
        let cases = vec![
            builtin("NOT", vec![is_positive(at(totals_start), span)?])?,
            literal_boolean(false),
            is_positive(at(matches_start), span)?,
            literal_boolean(true),
            unknown,
            literal_null(DataType::from(TypeKind::Boolean)),
            literal_boolean(false),
        ];
        let error = error.map(|_| at(totals_start + 2));
        let value = checked(first_error(left_error.into_iter().chain(error)), builtin("CASE", cases)?);
        Ok((plan, value))
    }

    /// Plans `(a, b) IN (right)`. The result is TRUE if some row is equal. Otherwise it is NULL if some row
    /// differs only by NULLs.
    fn is_row_in(
        &self,
        left: Plan,
        right: Plan,
        values: &[ScalarExpr],
        span: Span,
    ) -> Result<(Plan, ScalarExpr), SqlError> {
        let pairs = values.iter().zip(all_columns(&right.schema));
        let equal =
            pairs.map(|(value, right_column)| self.bind_equality(right_column, as_correlated(value), span));
        let equal = equal.collect::<Result<Vec<_>, _>>()?;

        let (plan, found) = self.exists(left, right.clone().filter(equal.clone()), span)?;
        if equal.iter().all(|equal| !equal.data_type().nullable) {
            return Ok((plan, found));
        }

        let possible = equal.into_iter().map(|equal| match equal.data_type().nullable {
            true => apply("IS NOT FALSE", vec![equal], span),
            false => Ok(equal),
        });
        let (plan, unknown) = self.exists(plan, right.filter(possible.collect::<Result<_, _>>()?), span)?;

        let null = literal_null(DataType::from(TypeKind::Boolean));
        let value =
            apply("CASE", vec![found, literal_boolean(true), unknown, null, literal_boolean(false)], span)?;
        Ok((plan, value))
    }
}

/// Whether a decorrelated subquery is known to have at most one row for each outer row.
fn has_one_match(right: &Plan, on: &[ScalarExpr]) -> bool {
    let mut source = right;
    while let Node::Calc { input, .. } = &source.node {
        source = input;
    }
    if matches!(source.node, Node::Sort { fetch: Some(0 | 1), .. }) {
        return true;
    }

    let Some((keys, _)) = equalities(on) else { return false };
    let columns = keys.iter().filter(|key| matches!(key, ScalarExpr::Column { .. }));
    Keys::of(right).is_unique_by(&Vec::from_iter(columns.flat_map(ScalarExpr::columns)))
}

/// The `error` of a subquery's row, for the outer rows that it matches by `on`. The result reads both parts of
/// the joined row, so its check is never pushed below the join.
pub(super) fn error_of_match(error: &ScalarExpr, on: &[ScalarExpr], left_width: usize) -> ScalarExpr {
    let mut conditions = vec![is_error(error.clone())];
    conditions.extend_from_slice(on);
    on_joined_row(&error_if(and_all(conditions), error.clone()), left_width)
}

/// The elements of `(a, b)` or `ROW(a, b)`.
fn row_elements(expr: &Expr) -> Option<Vec<&Expr>> {
    match expr {
        Expr::Nested(inner) => row_elements(inner),
        Expr::Tuple(values) => Some(values.iter().collect()),
        Expr::Function(function) if function.name.to_string().eq_ignore_ascii_case("ROW") => {
            let FunctionArguments::List(list) = &function.args else { return None };
            let values = list.args.iter().map(|arg| match arg {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Some(value),
                _ => None,
            });
            values.collect()
        }
        _ => None,
    }
}

/// Builds the test `count > 0`. The count is NULL for an outer row without a group.
fn is_positive(count: ScalarExpr, span: Span) -> Result<ScalarExpr, SqlError> {
    apply("IS TRUE", vec![apply(">", vec![count, literal_bigint(0)], span)?], span)
}

/// Aggregates the subquery's rows per outer row. Returns a plan that emits the aggregates followed by the
/// keys, and the conditions that join these keys to the outer row.
pub(super) fn aggregate_per_outer_row(
    right: Plan,
    on: &[ScalarExpr],
    aggregates: &[BoundAggregate],
    span: Span,
) -> Result<(Plan, Vec<ScalarExpr>), SqlError> {
    let (keys, outer) =
        equalities(on).ok_or_else(|| SqlError::unsupported("This comparison with a subquery", span))?;

    let AggregationPlan { plan, keys, aggregates } = aggregate_plan(right, &keys, aggregates);
    let first = aggregates.len();
    let order = aggregates.into_iter().chain(keys);
    let projection = order.map(|at| column(&plan.schema, at)).collect::<Vec<_>>();
    let names = (0..projection.len()).map(|at| format!("{OUTER_PREFIX}{at}")).collect();
    let plan = plan.calc(None, projection, names);

    let on = outer.into_iter().enumerate();
    let on = on.map(|(at, outer)| apply("=", vec![column(&plan.schema, first + at), outer], span));
    let on = on.collect::<Result<_, _>>()?;
    Ok((plan, on))
}

/// Left-joins a decorrelated plan, and appends a marker column that is NULL for unmatched rows. Returns the
/// join, with the positions of the marker and of the first column of `right`.
pub(super) fn left_join(left: Plan, right: Plan, on: &[ScalarExpr]) -> (Plan, usize, usize) {
    let width = left.schema.len();

    let mut projection = all_columns(&right.schema);
    let mut names: Vec<String> = right.schema.iter().map(|column| column.name.clone()).collect();
    projection.push(literal_boolean(true));
    names.push("$there".to_owned());
    let right = right.calc(None, projection, names);

    let condition = on.iter().map(|condition| on_joined_row(condition, width)).collect();
    let mut schema = left.schema.clone();
    schema.extend(right.schema.iter().cloned().map(|mut column| {
        column.data_type.nullable = true;
        Column { window: None, ..column.materialized() }
    }));

    let left = PlanRef::new(left);
    let right = PlanRef::new(right);
    let kind = JoinKind::Left;
    let node = Node::Join {
        left,
        right,
        kind,
        condition,
        ttl: [None; 2],
        build: None,
        algorithm: JoinAlgorithm::Streaming,
    };

    let mark = schema.len() - 1;
    (Plan { node, schema }, mark, width)
}

/// Builds an expression that is `value` for a matched row of a [`left_join`], and `default` otherwise.
/// `default` may be correlated.
pub(super) fn value_or_default(
    mark: ScalarExpr,
    value: ScalarExpr,
    default: &ScalarExpr,
    span: Span,
) -> Result<ScalarExpr, SqlError> {
    apply("CASE", vec![apply("IS NULL", vec![mark], span)?, on_joined_row(default, 0), value], span)
}
