//! PostgreSQL's aggregate and window functions, expressed with the engine's accumulators.
//!
//! A call is rewritten once the types of its arguments are known: `avg(x)` of integers becomes the quotient
//! of a wide SUM and a COUNT. An aggregate that depends on an order collects its group with ARRAY_AGG and
//! sorts that, so it works wherever ARRAY_AGG does, including retractions.

use std::ops::ControlFlow;

use sqlparser::ast::{
    self, BinaryOperator, CaseWhen, DuplicateTreatment, Expr, Function, FunctionArgumentClause,
    FunctionArguments, Ident, ObjectName, OrderByExpr, OrderBySort, Spanned, WindowType,
    helpers::attached_token::AttachedToken,
};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::postgres::{PgType, arguments};
use streamkeeper_sql_expr::expr::types::exact_digits;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::field_access;
use streamkeeper_types::schema::TypeKind;

use super::aggregate_names::{
    BITWISE_AGGREGATES, BUILT_IN_PREFIX, HYPOTHETICAL_AGGREGATES, RANKING_FUNCTIONS, REGRESSION_AGGREGATES,
    is_hypothetical, is_one_of, pending_name, skips_nulls,
};
use super::within_group::direction_argument;
use super::{Result, binary, call, cast, number, sort_key, text, unnamed_arguments};
use crate::binder::Binder;
use crate::binder::extended_frame::take_exclusion;
use crate::binder::extraction::{Order, visit_own_expressions};
use crate::binder::scope::Scope;
use crate::binder::select::{SelectListExpr, SelectListItem, has_aggregate};
use crate::plan::legacy::PlanChange;

/// A type with the scale of a `numeric` without a precision, whose trailing zeros are printed.
const PADDED_NUMERIC: &str = "numeric(37, 16)";

/// Whether an aggregate is a mean or a spread, which PostgreSQL pads, and always fits [`PADDED_NUMERIC`].
fn fits_padded_numeric(name: &str, argument: &TypeKind) -> bool {
    let Some((precision, scale @ ..=16)) = exact_digits(argument) else { return false };
    let integer_digits = precision - scale;
    if name.starts_with("var") {
        return integer_digits <= 10;
    }
    (name == "avg" || name.starts_with("stddev")) && integer_digits <= 20
}

/// Adds the input's `order` to the order-sensitive calls in `expr` that have no ORDER BY of their own.
pub(super) fn inherit_order(expr: &mut Expr, order: &[OrderByExpr], is_aggregated: bool) {
    let _ = visit_own_expressions(expr, Order::OutermostFirst, |part| {
        let Expr::Function(function) = part else { return ControlFlow::<()>::Continue(()) };
        let name = if order.is_empty() { None } else { pending_name(function) };
        let name = name.unwrap_or_default().to_owned();
        match (&*name, &mut function.over, &mut function.args) {
            ("array_agg" | "string_agg" | "json_agg" | "jsonb_agg", None, FunctionArguments::List(list))
                if list.clauses.is_empty()
                    && list.duplicate_treatment != Some(DuplicateTreatment::Distinct) =>
            {
                list.clauses.push(FunctionArgumentClause::OrderBy(order.to_vec()));
            }
            ("row_number" | "lag" | "lead" | "ntile", Some(WindowType::WindowSpec(spec)), _)
                if !is_aggregated && spec.order_by.is_empty() && spec.window_name.is_none() =>
            {
                spec.order_by = order.to_vec();
            }
            _ => {}
        }
        ControlFlow::Continue(())
    });
}

/// A PostgreSQL aggregate or window call that is being rewritten to Flink's functions.
#[derive(Clone)]
pub(super) struct Call {
    /// The original call, which supplies the DISTINCT, FILTER and OVER clauses.
    template: Function,
    pub(super) args: Vec<Expr>,
    /// The ORDER BY clause in the argument list or in WITHIN GROUP.
    pub(super) order: Vec<OrderByExpr>,
    is_distinct: bool,
}

impl Call {
    fn new(name: &str, function: &Function) -> Option<Self> {
        let mut template = function.clone();
        let FunctionArguments::List(list) = &mut template.args else { return None };
        let mut order = std::mem::take(&mut template.within_group);
        let is_ordered_set = matches!(name, "percentile_cont" | "percentile_disc" | "mode");
        if order.is_empty() == (is_ordered_set || is_hypothetical(name, function)) {
            return None;
        }

        list.clauses.retain_mut(|clause| match clause {
            FunctionArgumentClause::OrderBy(keys) => {
                order.append(keys);
                false
            }
            _ => true,
        });

        let is_star = name == "count"
            && matches!(list.args[..], [ast::FunctionArg::Unnamed(ast::FunctionArgExpr::Wildcard)]);
        let mut args: Vec<Expr> =
            if is_star { vec![number(1)] } else { arguments(&list.args)?.into_iter().cloned().collect() };
        let is_distinct = list.duplicate_treatment == Some(DuplicateTreatment::Distinct);

        if let Some(over) = &mut template.over {
            if let (true, Some(value)) = (skips_nulls(name) || name == "string_agg", args.first_mut())
                && let Some(filter) = template.filter.take()
            {
                *value = only_if(*filter, value.clone());
            }
            if let (true, WindowType::WindowSpec(spec)) = (is_one_of(RANKING_FUNCTIONS, name), over) {
                spec.window_frame = None;
                take_exclusion(spec);
                if spec.order_by.is_empty() && spec.window_name.is_none() {
                    spec.order_by.push(sort_key(number(0), false, false));
                }
            }
        }

        Some(Self { template, args, order, is_distinct })
    }

    /// Builds a call of the Flink function `name`, with the clauses of this call.
    pub(super) fn flink_call(&self, name: &str, args: impl IntoIterator<Item = Expr>) -> Expr {
        let mut function = self.template.clone();
        function.name = ObjectName::from(vec![Ident::with_span(function.name.span(), name)]);
        if let FunctionArguments::List(list) = &mut function.args {
            list.args = unnamed_arguments(args);
        }
        Expr::Function(function)
    }

    /// An expression that collects the group's values into an array sorted by `order`.
    fn sorted_array(&self, value: &Expr, order: &[OrderByExpr]) -> Expr {
        let order_code = |key: &OrderByExpr| {
            let order_code = if key.options.sort == Some(OrderBySort::Desc) { 'd' } else { 'a' };
            if key.options.nulls_first == Some(true) { order_code.to_ascii_uppercase() } else { order_code }
        };
        let row = call("row", std::iter::once(value).chain(order.iter().map(|key| &key.expr)).cloned());
        call(
            "$sorted",
            [self.flink_call("ARRAY_AGG", [row]), text(&order.iter().map(order_code).collect::<String>())],
        )
    }

    /// Collects the group's values into an array, in the call's order. DISTINCT sorts by the value, as in
    /// PostgreSQL.
    fn collected_array(&self, value: &Expr) -> Expr {
        match (&self.order[..], self.is_distinct) {
            ([], false) => self.flink_call("ARRAY_AGG", [value.clone()]),
            ([], true) => self.sorted_array(value, &[sort_key(value.clone(), false, false)]),
            (order, _) => self.sorted_array(value, order),
        }
    }

    pub(super) fn built_in_call(&self, name: &str, args: impl IntoIterator<Item = Expr>) -> Expr {
        self.flink_call(&format!("{}{name}", BUILT_IN_PREFIX), args)
    }

    /// Builds a count of the rows for which `condition` is true. If `distinct` is set, it counts the distinct
    /// values of that expression in those rows.
    pub(super) fn count_if(&self, condition: Expr, distinct: Option<Expr>) -> Expr {
        let treatment = distinct.is_some().then_some(DuplicateTreatment::Distinct);
        let mut count = self.flink_call("COUNT", [only_if(condition, distinct.unwrap_or_else(|| number(1)))]);
        if let Expr::Function(Function { args: FunctionArguments::List(list), .. }) = &mut count {
            list.duplicate_treatment = treatment;
        }
        count
    }

    fn regression_call(&self, name: &str, y: &Expr, x: &Expr) -> Expr {
        let pair = [y, x].map(|value| cast(value.clone(), "float8"));
        if name != "regr_count" {
            return self.built_in_call(name, pair);
        }
        let [has_y, has_x] = pair.clone().map(|value| Expr::IsNotNull(Box::new(value)));
        self.count_if(binary(has_y, BinaryOperator::And, has_x), self.is_distinct.then(|| call("row", pair)))
    }

    fn sum(&self, value: &Expr, pg_type: PgType) -> Option<Expr> {
        let sum = |value| self.flink_call("SUM", [value]);
        Some(match pg_type {
            PgType::SmallInt | PgType::Integer => sum(cast(value.clone(), "bigint")),
            PgType::BigInt => sum(cast(value.clone(), "numeric")),
            PgType::Numeric | PgType::Real | PgType::Double => sum(value.clone()),
            PgType::Interval if !self.is_distinct => {
                let part = |name| cast(sum(cast(call(name, [value.clone()]), "numeric")), "bigint");
                call("$interval", ["$months", "$days", "$micros"].map(part))
            }
            _ => return None,
        })
    }

    /// Rewrites the call for an aggregated value of type `pg_type`. Returns `None` if there is no such
    /// function.
    pub(super) fn rewrite_for_type(&self, name: &str, pg_type: PgType) -> Option<Expr> {
        let count = |value: &Expr| self.flink_call("COUNT", [value.clone()]);
        let first_field = |row| field_access(row, &Ident::new("EXPR$0"));
        let is_float = matches!(pg_type, PgType::Real | PgType::Double);
        Some(match (name, &self.args[..], &self.order[..]) {
            _ if self.template.over.is_none() && is_one_of(HYPOTHETICAL_AGGREGATES, name) => {
                self.rewrite_hypothetical(name)?
            }
            (_, [y, x], _)
                if is_one_of(REGRESSION_AGGREGATES, name)
                    && (pg_type.is_number() || pg_type == PgType::Unknown) =>
            {
                self.regression_call(name, y, x)
            }
            (_, [value], _) if is_one_of(BITWISE_AGGREGATES, name) && pg_type.is_integer() => {
                self.built_in_call(name, [value.clone()])
            }
            ("ntile", [buckets], _) if *buckets == Expr::value(ast::Value::Null) => {
                cast(buckets.clone(), "integer")
            }
            ("sum", [value], _) => self.sum(value, pg_type)?,
            ("avg", [value], _) if is_float => self.flink_call("AVG", [cast(value.clone(), "float8")]),
            ("avg", [value], _) if pg_type.is_number() => {
                call("$mean", [self.sum(value, pg_type)?, count(value)])
            }
            ("avg", [value], _) => binary(self.sum(value, pg_type)?, BinaryOperator::Divide, count(value)),
            ("min" | "max", [value], _)
                if matches!(pg_type, PgType::Interval | PgType::Array | PgType::Bytea) =>
            {
                call(
                    "$element",
                    [self.sorted_array(value, &[sort_key(value.clone(), name == "max", false)]), number(1)],
                )
            }
            ("bool_and" | "every" | "bool_or", [value], _) if pg_type == PgType::Boolean => {
                self.flink_call(if name == "bool_or" { "MAX" } else { "MIN" }, [value.clone()])
            }
            (_, [value], _)
                if (name.starts_with("stddev") || name.starts_with("var")) && pg_type.is_number() =>
            {
                let spread = self.flink_call(&name.to_uppercase(), [cast(value.clone(), "float8")]);
                if is_float { spread } else { cast(spread, "numeric") }
            }
            ("array_agg", [value], _) => self.collected_array(value),
            ("string_agg", [value, separator @ Expr::Value(literal)], [])
                if !self.is_distinct && matches!(literal.value, ast::Value::SingleQuotedString(_)) =>
            {
                self.flink_call("LISTAGG", [value.clone(), separator.clone()])
            }
            ("string_agg", [value, separator], _) => {
                call("$string_agg", [self.collected_array(value), separator.clone()])
            }
            ("percentile_cont", [fraction], [key]) if pg_type == PgType::Interval => {
                call("$percentile_cont", [self.collected_array(&key.expr), fraction.clone()])
            }
            ("percentile_cont", [fraction], [key]) if pg_type.is_number() => {
                let fraction = cast(
                    fraction.clone(),
                    if matches!(fraction, Expr::Array(_)) { "float8[]" } else { "float8" },
                );
                let is_descending = key.options.sort == Some(OrderBySort::Desc);
                let fraction =
                    if is_descending { binary(number(1), BinaryOperator::Minus, fraction) } else { fraction };
                self.flink_call("PERCENTILE", [cast(key.expr.clone(), "float8"), fraction])
            }
            ("percentile_disc", [fraction], [key]) => {
                call("$percentile_disc", [self.collected_array(&key.expr), fraction.clone()])
            }
            ("mode", [], [key]) => call("$mode", [self.collected_array(&key.expr)]),
            // Flink's FIRST_VALUE and LAST_VALUE skip NULLs, so wrap the value in a row, which is never NULL.
            ("first_value" | "last_value", [value], _) if self.template.null_treatment.is_none() => {
                first_field(self.flink_call(&name.to_uppercase(), [call("row", [value.clone()])]))
            }
            ("nth_value", [value, position], _) => {
                call("$element", [self.collected_array(value), position.clone()])
            }
            ("count" | "min" | "max", args @ [_], _) => self.flink_call(&name.to_uppercase(), args.to_vec()),
            (_, args, _) if is_one_of(RANKING_FUNCTIONS, name) => {
                self.flink_call(&name.to_uppercase(), args.to_vec())
            }
            _ => return None,
        })
    }
}

/// Builds `CASE WHEN condition THEN result END`.
pub(super) fn only_if(condition: Expr, result: Expr) -> Expr {
    Expr::Case {
        case_token: AttachedToken::empty(),
        end_token: AttachedToken::empty(),
        operand: None,
        conditions: vec![CaseWhen { condition, result }],
        else_result: None,
    }
}

impl Binder<'_> {
    /// Rewrites `expr` to Flink's functions if it is a PostgreSQL aggregate call or, with `is_window`, a
    /// PostgreSQL window function call.
    pub(in crate::binder) fn rewrite_postgres_call(
        &self,
        expr: &mut Expr,
        scope: &Scope,
        is_window: bool,
    ) -> Result<()> {
        let Expr::Function(function) = &*expr else { return Ok(()) };
        let Some(name) = pending_name(function) else { return Ok(()) };
        if function.over.is_some() != is_window {
            return Ok(());
        }

        let span = function.name.span();
        let Some(call) = Call::new(name, function) else {
            return Err(SqlError::validation(
                format!("invalid arguments or WITHIN GROUP clause of {name}"),
                span,
            ));
        };
        let value = function.within_group.first().map(|key| &key.expr).or(call.args.first());
        if value.is_some_and(has_aggregate) {
            return Err(SqlError::validation("aggregate function calls cannot be nested", span));
        }

        let value = value.map(|value| self.scalar(value, scope)).transpose()?;
        let keeps_padding = self.names.settings().features.includes(PlanChange::PostgresColumns)
            && value.as_ref().is_some_and(|value| fits_padded_numeric(name, &value.data_type().kind));
        let pg_type = value.map_or(PgType::Unknown, |value| PgType::of(&value.data_type().kind));
        let missing = || {
            SqlError::validation(
                SqlState::UndefinedFunction
                    .error(format!("function {name}({}) does not exist", pg_type.name())),
                span,
            )
        };
        let rewritten = self.rewritten_call(&call, name, pg_type, scope)?.ok_or_else(missing)?;
        *expr = if keeps_padding { cast(rewritten, PADDED_NUMERIC) } else { rewritten };
        Ok(())
    }

    /// Like [`Call::rewrite_for_type`], but also applies the rewrites that [`Binder::has_postgres_results`]
    /// enables.
    fn rewritten_call(
        &self,
        original: &Call,
        name: &str,
        pg_type: PgType,
        scope: &Scope,
    ) -> Result<Option<Expr>> {
        if !self.has_postgres_results() {
            return Ok(original.rewrite_for_type(name, pg_type));
        }

        Ok(match (name, &original.args[..], &original.order[..]) {
            ("mode", [], [key]) => {
                Some(original.built_in_call(name, [key.expr.clone(), direction_argument(key)]))
            }
            ("percentile_cont" | "percentile_disc", ..) => self.percentile(original, name, pg_type, scope)?,
            ("string_agg", [value, separator], _) if !self.scalar(separator, scope)?.is_constant() => {
                let pair = call("row", [value, separator].map(|text| cast(text.clone(), "text")));
                Some(call("$string_agg_pairs", [original.collected_array(&pair)]))
            }
            ("json_agg" | "jsonb_agg", [_], _) => {
                let values = self.rewritten_call(original, "array_agg", pg_type, scope)?;
                values.map(|values| call(&format!("${name}"), [values]))
            }
            ("array_agg", [value], _) if original.is_distinct && pg_type == PgType::Interval => Some(call(
                "$distinct_intervals",
                [original.collected_array(&cast(value.clone(), "interval"))],
            )),
            _ => original.rewrite_for_type(name, pg_type),
        })
    }

    /// Rewrites PostgreSQL's window functions in the select list.
    pub(in crate::binder) fn rewrite_postgres_windows(
        &self,
        items: &mut [SelectListItem],
        scope: &Scope,
    ) -> Result<()> {
        if !self.is_postgres {
            return Ok(());
        }

        for item in items {
            let SelectListExpr::Text(expr) = &mut item.expr else { continue };
            let rewritten = visit_own_expressions(expr, Order::InnermostFirst, |part| {
                self.rewrite_postgres_call(part, scope, true)
                    .map_or_else(ControlFlow::Break, ControlFlow::Continue)
            });
            rewritten.break_value().map_or(Ok(()), Err)?;
        }
        Ok(())
    }
}
