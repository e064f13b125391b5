//! Rewrites the aggregates with a WITHIN GROUP clause: percentiles, and the ranks of a hypothetical row.
//!
//! Neither sorts its group. A percentile with a constant fraction has an accumulator, and a rank is a count.

use sqlparser::ast::{self, BinaryOperator, Expr, OrderByExpr, OrderBySort, Spanned};
use streamkeeper_sql_expr::expr::postgres::PgType;

use super::aggregates::{Call, only_if};
use super::{Result, binary, call, cast, number};
use crate::binder::Binder;
use crate::binder::scope::Scope;

fn is_descending(key: &OrderByExpr) -> bool {
    key.options.sort == Some(OrderBySort::Desc)
}

fn boolean(value: bool) -> Expr {
    Expr::value(ast::Value::Boolean(value))
}

/// Builds the argument that passes the sort direction of `key` to a built-in aggregate.
pub(super) fn direction_argument(key: &OrderByExpr) -> Expr {
    boolean(is_descending(key))
}

fn is_number_literal(expr: &Expr) -> bool {
    matches!(expr, Expr::Value(value) if matches!(value.value, ast::Value::Number(..)))
}

/// Builds the condition that a row's sort `key` sorts before `value`.
fn sorts_before(key: &OrderByExpr, value: &Expr) -> Expr {
    let operator = if is_descending(key) { BinaryOperator::Gt } else { BinaryOperator::Lt };
    let [null, not_null] =
        if key.options.nulls_first == Some(true) { [&key.expr, value] } else { [value, &key.expr] };
    let by_null = binary(
        Expr::IsNull(Box::new(null.clone())),
        BinaryOperator::And,
        Expr::IsNotNull(Box::new(not_null.clone())),
    );
    binary(binary(key.expr.clone(), operator, value.clone()), BinaryOperator::Or, by_null)
}

impl Call {
    /// Rewrites a hypothetical-set aggregate such as `rank(x) WITHIN GROUP (…)` to a count of the rows that
    /// sort before its arguments.
    pub(super) fn rewrite_hypothetical(&self, name: &str) -> Option<Expr> {
        if self.args.len() != self.order.len() {
            return None;
        }

        let mut precedes = boolean(name == "cume_dist");
        for (key, value) in self.order.iter().zip(&self.args).rev() {
            let is_peer = Expr::IsNotDistinctFrom(Box::new(key.expr.clone()), Box::new(value.clone()));
            precedes = binary(
                sorts_before(key, value),
                BinaryOperator::Or,
                binary(is_peer, BinaryOperator::And, precedes),
            );
        }
        let keys = (name == "dense_rank").then(|| call("row", self.order.iter().map(|key| key.expr.clone())));
        let preceding = self.count_if(precedes, keys);

        let rows = self.flink_call("COUNT", [number(1)]);
        let plus_one = |count| binary(count, BinaryOperator::Plus, number(1));
        let ratio = |a, b| binary(cast(a, "float8"), BinaryOperator::Divide, b);
        Some(match name {
            "percent_rank" => ratio(preceding, call("greatest", [rows, number(1)])),
            "cume_dist" => ratio(plus_one(preceding), plus_one(rows)),
            _ => plus_one(preceding),
        })
    }

    fn with_fraction(&self, fraction: Expr) -> Self {
        let mut single = self.clone();
        single.args = vec![fraction];
        single
    }
}

impl Binder<'_> {
    /// Rewrites `percentile_cont` or `percentile_disc` of values of type `pg_type`. Returns `None` if there
    /// is no such function.
    pub(super) fn percentile(
        &self,
        original: &Call,
        name: &str,
        pg_type: PgType,
        scope: &Scope,
    ) -> Result<Option<Expr>> {
        let ([fraction], [key]) = (&original.args[..], &original.order[..]) else { return Ok(None) };
        let is_continuous = name == "percentile_cont";
        if let Expr::Array(fractions) = fraction {
            // Flink's PERCENTILE computes an array of literal fractions with a single accumulator.
            let is_plain = !is_descending(key) && fractions.elem.iter().all(is_number_literal);
            if is_continuous && is_plain && pg_type.is_number() {
                return Ok(original.rewrite_for_type(name, pg_type));
            }

            let single = |fraction: &Expr| {
                self.percentile(&original.with_fraction(fraction.clone()), name, pg_type, scope)
            };
            let results: Option<Vec<Expr>> = fractions.elem.iter().map(single).collect::<Result<_>>()?;
            let has_values =
                binary(original.flink_call("COUNT", [key.expr.clone()]), BinaryOperator::Gt, number(0));
            return Ok(results.map(|elem| only_if(has_values, Expr::Array(ast::Array { elem, named: true }))));
        }

        let fraction = cast(fraction.clone(), "float8");
        let bound = self.scalar(&fraction, scope)?;
        if !bound.is_constant() {
            return Ok(original.rewrite_for_type(name, pg_type));
        }

        let is_null = self.fraction(&bound).map_err(|error| error.at(key.span()))?.is_none();
        let fraction = if is_null { cast(number(0), "float8") } else { fraction };
        let result = if is_continuous {
            original.with_fraction(fraction).rewrite_for_type(name, pg_type)
        } else {
            Some(original.built_in_call(name, [key.expr.clone(), direction_argument(key), fraction]))
        };
        // Retain the call even if the result is always NULL: it determines the result type, and makes the
        // query an aggregation.
        Ok(if is_null { result.map(|result| only_if(boolean(false), result)) } else { result })
    }
}
