//! Rewrites EXISTS, IN and scalar subqueries to joins.
//!
//! A subquery that forms a whole conjunct of WHERE becomes a semi join or an anti join. Any other subquery
//! becomes a column with an internal name that users cannot write.

use std::ops::ControlFlow;

use sqlparser::ast::{self, BinaryOperator, Expr, Ident, Query, Spanned, UnaryOperator};
use sqlparser::tokenizer::Span;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::Binder;
use super::aggregate::{AggregationPlan, aggregate_plan, count, single_value};
use super::scope::{Relation, Scope};
use crate::error::SqlError;
use crate::expr::{ScalarExpr, call, conjuncts, literal_bigint, literal_boolean, literal_null};
use crate::parser::parse_expression;
use crate::plan::correlated::{DecorrelatedPlan, attached, equalities, free, has_one_row, is_null_literal};
use crate::plan::spec::JoinKind;
use crate::plan::{Node, Plan, all_columns, column};

/// A subquery in an expression.
#[derive(Debug, Clone)]
pub(super) enum Subquery {
    Scalar(Box<Query>),
    Exists(Box<Query>),
    In(Box<Expr>, Box<Query>),
}

/// Internal name that stands in for an extracted subquery in its expression.
const SUBQUERY_PLACEHOLDER: &str = "$sub";

pub(super) fn is_held(name: &str) -> bool {
    name.starts_with(SUBQUERY_PLACEHOLDER)
}

/// The subquery that `expr` is, and whether it is negated.
fn subquery(expr: &Expr) -> Option<(Subquery, bool)> {
    match expr {
        Expr::Nested(inner) => subquery(inner).filter(|(found, _)| !matches!(found, Subquery::Scalar(_))),
        Expr::UnaryOp { op: UnaryOperator::Not, expr } => match subquery(expr)? {
            (Subquery::Scalar(_), _) => None,
            (found, negated) => Some((found, !negated)),
        },
        Expr::Exists { subquery, negated } => Some((Subquery::Exists(subquery.clone()), *negated)),
        Expr::InSubquery { expr, subquery, negated } => {
            Some((Subquery::In(expr.clone(), subquery.clone()), *negated))
        }
        Expr::AnyOp { left, compare_op: BinaryOperator::Eq, right, .. } => match &**right {
            Expr::Subquery(query) => Some((Subquery::In(left.clone(), query.clone()), false)),
            _ => None,
        },
        Expr::AllOp { left, compare_op: BinaryOperator::NotEq, right } => match &**right {
            Expr::Subquery(query) => Some((Subquery::In(left.clone(), query.clone()), true)),
            _ => None,
        },
        Expr::Subquery(query) => Some((Subquery::Scalar(query.clone()), false)),
        _ => None,
    }
}

fn and_parts(expr: &Expr, into: &mut Vec<Expr>) {
    match expr {
        Expr::BinaryOp { left, op: BinaryOperator::And, right } => {
            and_parts(left, into);
            and_parts(right, into);
        }
        Expr::Nested(inner) if matches!(**inner, Expr::BinaryOp { op: BinaryOperator::And, .. }) => {
            and_parts(inner, into);
        }
        other => into.push(other.clone()),
    }
}

fn has_subquery(expr: &Expr) -> bool {
    super::from::refuse_subqueries(expr).is_err()
}

/// Takes the subqueries out of expressions; names stand in their place.
pub(super) fn hold<'e>(exprs: impl IntoIterator<Item = &'e mut Expr>) -> Vec<(Subquery, Span)> {
    let mut held = Vec::new();
    for expr in exprs {
        // From the outside in: what is within a subquery belongs to it.
        let mut holder = SubqueryExtractor { held: &mut held };
        let _ = ast::VisitMut::visit(expr, &mut holder);
    }
    held
}

/// `x > ANY (query)` is `x > the least value`, and `x > ALL (query)` is `x > the greatest one`, if there is any and none is NULL. Where
/// `only_true` counts, it is no matter whether nobody knows.
fn quantified(expr: &Expr, only_true: bool) -> Option<Expr> {
    let (left, op, right, all) = match expr {
        Expr::AnyOp { left, compare_op, right, .. } => (left, compare_op, right, false),
        Expr::AllOp { left, compare_op, right } => (left, compare_op, right, true),
        _ => return None,
    };
    let Expr::Subquery(query) = &**right else { return None };
    let extreme = match op {
        BinaryOperator::Gt | BinaryOperator::GtEq => ["MIN", "MAX"][usize::from(all)],
        BinaryOperator::Lt | BinaryOperator::LtEq => ["MAX", "MIN"][usize::from(all)],
        _ => return None,
    };
    let of = |value: &str| format!("(SELECT {value} FROM (SELECT 1) AS `$q`(`$v`))");
    let holds = format!("`$x` {op} {}", of(&format!("{extreme}(`$v`)")));
    let text = if only_true && !all {
        holds
    } else {
        let (rows, values) = (of("COUNT(*)"), of("COUNT(`$v`)"));
        // What one value more could change if it were known.
        let (empty, open) = if all { ("TRUE", "") } else { ("FALSE", "NOT ") };
        format!(
            "CASE WHEN {rows} = 0 THEN {empty} WHEN {open}({holds}) AND {rows} <> {values} THEN NULL ELSE {holds} END"
        )
    };
    let mut compared = parse_expression(&text).ok()?;
    let _ = ast::VisitMut::visit(&mut compared, &mut OperandSubstitution { left, query });
    Some(Expr::Nested(Box::new(compared)))
}

/// Substitutes the operands of a comparison for the placeholders `$x` and `$q`.
struct OperandSubstitution<'a> {
    left: &'a Expr,
    query: &'a Query,
}

impl ast::VisitorMut for OperandSubstitution<'_> {
    type Break = ();

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if matches!(expr, Expr::Identifier(name) if name.value == "$x") {
            *expr = self.left.clone();
        }
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(&mut self, factor: &mut ast::TableFactor) -> ControlFlow<()> {
        if let ast::TableFactor::Derived { subquery, alias: Some(alias), .. } = factor
            && alias.name.value == "$q"
        {
            **subquery = self.query.clone();
        }
        ControlFlow::Continue(())
    }
}

struct SubqueryExtractor<'a> {
    held: &'a mut Vec<(Subquery, Span)>,
}

impl ast::VisitorMut for SubqueryExtractor<'_> {
    type Break = ();

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if let Some(compared) = quantified(expr, false) {
            *expr = compared;
        }
        let is_plain = !matches!(expr, Expr::Nested(_) | Expr::UnaryOp { .. });
        if let Some((found, negated)) = subquery(expr).filter(|_| is_plain) {
            let name = Expr::Identifier(Ident::with_span(
                expr.span(),
                format!("{SUBQUERY_PLACEHOLDER}{}", self.held.len()),
            ));
            self.held.push((found, expr.span()));
            *expr = match negated {
                true => Expr::UnaryOp { op: UnaryOperator::Not, expr: Box::new(name) },
                false => name,
            };
        }
        ControlFlow::Continue(())
    }
}

fn wrong(span: Span) -> impl Fn(crate::expr::FunctionError) -> SqlError {
    move |e| SqlError::validation(e.to_string(), span)
}

impl Binder<'_> {
    /// The rows for which a condition with subqueries is true.
    pub(super) fn filter(
        &mut self,
        mut plan: Plan,
        scope: &Scope,
        condition: &Expr,
    ) -> Result<Plan, SqlError> {
        if !has_subquery(condition) {
            return Ok(plan.filter(conjuncts(&self.condition(condition, scope, "WHERE")?)));
        }
        let (mut parts, width) = (Vec::new(), plan.schema.len());
        and_parts(condition, &mut parts);
        let (with, without): (Vec<Expr>, Vec<Expr>) = parts.into_iter().partition(has_subquery);
        for part in &without {
            plan = plan.filter(conjuncts(&self.condition(part, scope, "WHERE")?));
        }
        for mut part in with {
            match subquery(&part) {
                Some((Subquery::Exists(query), negated)) => {
                    plan = self.semi_join(plan, scope, None, &query, negated, part.span())?;
                }
                Some((Subquery::In(expr, query), negated)) if !has_subquery(&expr) => {
                    plan = self.semi_join(plan, scope, Some(&expr), &query, negated, part.span())?;
                }
                _ => {
                    part = quantified(&part, true).unwrap_or(part);
                    let held = hold([&mut part]);
                    let (joined, names) = self.join_subqueries(plan, scope.clone(), scope, held)?;
                    plan = joined.filter(conjuncts(&self.condition(&part, &names, "WHERE")?));
                }
            }
        }
        if plan.schema.len() == width {
            return Ok(plan);
        }
        let projection = (0..width).map(|at| column(&plan.schema, at)).collect();
        let names = plan.schema[..width].iter().map(|column| column.name.clone()).collect();
        Ok(plan.calc(None, projection, names))
    }

    /// Binds a subquery, which sees the names of `scope`.
    pub(super) fn inner(&mut self, query: &Query, scope: &Scope) -> Result<DecorrelatedPlan, SqlError> {
        self.outer.push(scope.clone());
        let plan = self.query(query);
        self.outer.pop();
        free(plan?)
    }

    fn semi_join(
        &mut self,
        left: Plan,
        scope: &Scope,
        value: Option<&Expr>,
        query: &Query,
        negated: bool,
        span: Span,
    ) -> Result<Plan, SqlError> {
        let DecorrelatedPlan { plan: right, on, empty } = self.inner(query, scope)?;
        if value.is_none() && empty.is_some() && on.is_empty() {
            // An aggregate without keys has a row in any case.
            return Ok(if negated { left.filter(vec![literal_boolean(false)]) } else { left });
        }
        let width = left.schema.len();
        let mut condition: Vec<ScalarExpr> = on.iter().map(|condition| attached(condition, width)).collect();
        if let Some(value) = value {
            for (value, of_right) in self.pairs(value, &right, scope, span)? {
                let of_right = of_right.remap_columns(&|at| at + width);
                let nullable = value.data_type().nullable || of_right.data_type().nullable;
                let equal = call("=", vec![value, of_right]).map_err(wrong(span))?;
                // NOT IN is not true where nobody knows.
                let is_known = !negated || !nullable;
                condition.push(if is_known {
                    equal
                } else {
                    call("IS NOT FALSE", vec![equal]).map_err(wrong(span))?
                });
            }
        }
        let kind = if negated { JoinKind::Anti } else { JoinKind::Semi };
        let schema = left.schema.clone();
        let ttl = [None; 2];
        let node = Node::Join { left: Box::new(left), right: Box::new(right), kind, condition, ttl };
        Ok(Plan { node, schema })
    }

    /// The values of `a IN (…)` or `(a, b) IN (…)`, each with the column that it is compared with.
    fn pairs(
        &self,
        value: &Expr,
        right: &Plan,
        scope: &Scope,
        span: Span,
    ) -> Result<Vec<(ScalarExpr, ScalarExpr)>, SqlError> {
        let values: Vec<&Expr> = match value {
            Expr::Tuple(values) => values.iter().collect(),
            Expr::Nested(inner) => vec![inner],
            other => vec![other],
        };
        // Behind the columns of the query are those that only its conditions need.
        let columns = right.schema.iter().take_while(|column| !column.name.starts_with("$outer")).count();
        if values.len() != columns {
            let message =
                format!("IN compares {} values with a subquery that returns {columns} columns", values.len());
            return Err(SqlError::validation(message, span));
        }
        let pair = |(at, value): (usize, &Expr)| Ok((self.scalar(value, scope)?, column(&right.schema, at)));
        values.into_iter().enumerate().map(pair).collect()
    }

    /// Appends a column for each subquery that was taken out of an expression. `visible`: the names that they see.
    pub(super) fn join_subqueries(
        &mut self,
        mut plan: Plan,
        mut scope: Scope,
        visible: &Scope,
        held: Vec<(Subquery, Span)>,
    ) -> Result<(Plan, Scope), SqlError> {
        for (number, (subquery, span)) in held.into_iter().enumerate() {
            let value;
            (plan, value) = match &subquery {
                Subquery::Scalar(query) => self.scalar_subquery(plan, visible, query, span)?,
                Subquery::Exists(query) => self.exists(plan, visible, query, span)?,
                Subquery::In(expr, query) => self.is_in(plan, &scope, visible, (expr, query), span)?,
            };
            let mut projection = all_columns(&plan.schema);
            let mut names: Vec<String> = plan.schema.iter().map(|column| column.name.clone()).collect();
            let at = projection.len();
            projection.push(value);
            names.push(format!("{SUBQUERY_PLACEHOLDER}{number}"));
            plan = plan.calc(None, projection, names);
            scope.schema.extend(plan.schema.iter().skip(scope.schema.len()).cloned());
            scope.relations.push(Relation { name: Vec::new(), start: at, len: 1 });
        }
        Ok((plan, scope))
    }

    fn scalar_subquery(
        &mut self,
        left: Plan,
        scope: &Scope,
        query: &Query,
        span: Span,
    ) -> Result<(Plan, ScalarExpr), SqlError> {
        let DecorrelatedPlan { plan: right, on, empty } = self.inner(query, scope)?;
        let columns = right.schema.iter().take_while(|column| !column.name.starts_with("$outer")).count();
        if columns != 1 {
            let message = format!("A scalar subquery must return one column, but this one returns {columns}");
            return Err(SqlError::validation(message, span));
        }
        let is_single = empty.is_some() || (on.is_empty() && has_one_row(&right));
        let (right, on) = if is_single {
            (right, on)
        } else {
            // One value for each row outside, or an error.
            let value = single_value(column(&right.schema, 0));
            grouped(right, &on, &[value], span)?
        };
        let (plan, mark, width) = left_join(left, right, &on);
        let value = column(&plan.schema, width);
        let default = empty.and_then(|row| row.into_iter().next()).filter(|value| !is_null_literal(value));
        let value = match default {
            None => value,
            Some(default) => or_else(column(&plan.schema, mark), value, default, span)?,
        };
        Ok((plan, value))
    }

    fn exists(
        &mut self,
        left: Plan,
        scope: &Scope,
        query: &Query,
        span: Span,
    ) -> Result<(Plan, ScalarExpr), SqlError> {
        let DecorrelatedPlan { plan: right, on, empty } = self.inner(query, scope)?;
        if empty.is_some() && on.is_empty() {
            return Ok((left, literal_boolean(true)));
        }
        let (right, on) = grouped(right, &on, &[count(None)], span)?;
        let (plan, _, width) = left_join(left, right, &on);
        let is_there = any(column(&plan.schema, width), span)?;
        Ok((plan, is_there))
    }

    /// TRUE, FALSE, or NULL where nobody knows, because there are NULLs.
    fn is_in(
        &mut self,
        left: Plan,
        scope: &Scope,
        visible: &Scope,
        (expr, query): (&Expr, &Query),
        span: Span,
    ) -> Result<(Plan, ScalarExpr), SqlError> {
        let DecorrelatedPlan { plan: right, on, .. } = self.inner(query, visible)?;
        let pairs = self.pairs(expr, &right, scope, span)?;
        let [(value, of_right)] = pairs.as_slice() else {
            return Err(SqlError::unsupported("(a, b) IN (SELECT …) outside of WHERE", span));
        };
        // How many rows there are to compare with, and how many of them have a value.
        let counts = [count(None), count(Some(of_right.clone()))];
        let (all, all_on) = grouped(right.clone(), &on, &counts, span)?;
        let (plan, _, counted) = left_join(left, all, &all_on);
        // The value itself, once.
        let outer = as_outer(value);
        let is_constant = !outer.reads_outer();
        let equal = call("=", vec![of_right.clone(), outer]).map_err(wrong(span))?;
        let (one, one_on) = if is_constant {
            grouped(right.filter(vec![equal]), &on, &[count(None)], span)?
        } else {
            let on: Vec<ScalarExpr> = on.into_iter().chain([equal]).collect();
            grouped(right, &on, &[count(None)], span)?
        };
        let (plan, _, found) = left_join(plan, one, &one_on);
        let at = |at: usize| column(&plan.schema, at);
        let is = |test: &str, args: Vec<ScalarExpr>| call(test, args).map_err(wrong(span));
        let unknown = is(
            "OR",
            vec![is("IS NULL", vec![value.clone()])?, is("<", vec![at(counted + 1), at(counted)])?],
        )?;
        let null = literal_null(DataType::from(TypeKind::Boolean));
        let cases = vec![
            is("NOT", vec![any(at(counted), span)?])?,
            literal_boolean(false),
            any(at(found), span)?,
            literal_boolean(true),
            unknown,
            null,
            literal_boolean(false),
        ];
        let value = is("CASE", cases)?;
        Ok((plan, value))
    }
}

/// Whether there are any, by their number: that of none is 0, or NULL where no row belongs to the one outside.
fn any(number: ScalarExpr, span: Span) -> Result<ScalarExpr, SqlError> {
    let is_some = call(">", vec![number, literal_bigint(0)]).map_err(wrong(span))?;
    call("IS TRUE", vec![is_some]).map_err(wrong(span))
}

/// The same value seen from within a subquery.
fn as_outer(expr: &ScalarExpr) -> ScalarExpr {
    expr.rewrite(&|expr| match expr {
        ScalarExpr::Column { index, name, data_type } => {
            ScalarExpr::Outer { level: 1, index, name, data_type }
        }
        ScalarExpr::Outer { level, index, name, data_type } => {
            ScalarExpr::Outer { level: level + 1, index, name, data_type }
        }
        other => other,
    })
}

/// Aggregates of the rows that belong to a row outside: first these, then the columns that `on` compares.
fn grouped(
    right: Plan,
    on: &[ScalarExpr],
    aggregates: &[super::aggregate::BoundAggregate],
    span: Span,
) -> Result<(Plan, Vec<ScalarExpr>), SqlError> {
    let (keys, outer) = equalities(on)?;
    let AggregationPlan { plan, keys, aggregates } = aggregate_plan(right, &keys, aggregates);
    let first = aggregates.len();
    let order = aggregates.into_iter().chain(keys);
    let projection = order.map(|at| column(&plan.schema, at)).collect::<Vec<_>>();
    let names = (0..projection.len()).map(|at| format!("$outer{at}")).collect();
    let plan = plan.calc(None, projection, names);
    let on = outer
        .into_iter()
        .enumerate()
        .map(|(at, outer)| call("=", vec![column(&plan.schema, first + at), outer]).map_err(wrong(span)));
    let on = on.collect::<Result<_, _>>()?;
    Ok((plan, on))
}

/// All rows of the left, each with its row of the right. Behind them is a column that is NULL where there is none; the answer has its place, and that of
/// the right's first column.
pub(super) fn left_join(left: Plan, right: Plan, on: &[ScalarExpr]) -> (Plan, usize, usize) {
    let width = left.schema.len();
    let mut projection = all_columns(&right.schema);
    let mut names: Vec<String> = right.schema.iter().map(|column| column.name.clone()).collect();
    projection.push(literal_boolean(true));
    names.push("$there".to_owned());
    let right = right.calc(None, projection, names);
    let condition = on.iter().map(|condition| attached(condition, width)).collect();
    let mut schema = left.schema.clone();
    schema.extend(right.schema.iter().cloned().map(|mut column| {
        column.data_type.nullable = true;
        super::super::plan::Column { window: None, ..column.materialized() }
    }));
    let (left, right, kind) = (Box::new(left), Box::new(right), JoinKind::Left);
    let node = Node::Join { left, right, kind, condition, ttl: [None; 2] };
    let mark = schema.len() - 1;
    (Plan { node, schema }, mark, width)
}

/// `value` where `mark` is there, else `default`.
pub(super) fn or_else(
    mark: ScalarExpr,
    value: ScalarExpr,
    default: ScalarExpr,
    span: Span,
) -> Result<ScalarExpr, SqlError> {
    let is_missing = call("IS NULL", vec![mark]).map_err(wrong(span))?;
    call("CASE", vec![is_missing, default, value]).map_err(wrong(span))
}
