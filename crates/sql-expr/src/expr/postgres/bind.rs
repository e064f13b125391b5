//! Binds the syntax tree of an expression in the PostgreSQL dialect.
//!
//! [`Expressions`] intercepts each node before Flink's binder sees it. It leaves names, and the syntax that
//! only Flink has, to that binder, which calls back into [`Expressions`] for the operands.

use sqlparser::ast::{
    self, AccessExpr, BinaryOperator as Op, CaseWhen, CastKind, CeilFloorKind, DateTimeField, Expr as Ast,
    FunctionArg, FunctionArgExpr, FunctionArguments, Ident, InTarget, Spanned, Subscript, TrimWhereField,
    UnaryOperator, Value,
};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::casts::{cast_to, evaluate, fold_constant, narrowed_interval};
use super::datetime::Unit;
use super::exact::{self, Magnitude};
use super::interval::interval_kind;
use super::kernel::Output;
use super::operators::{
    self, DISTINCT, NOT_DISTINCT, arithmetic, cast_to_type, combine_conditions, compare, resolve_unknown,
};
use super::table::{call, resolve};
use super::types::{PARAMETER, PgType, Target, kind_of, literal_text, no_overload_error};
use super::{Bound, containment, flink_call, functions, has_corrections, input, invalid, json, to_sql_error};
use crate::expr::bind::{Scope, bind_expr};
use crate::expr::functions::lookup;
use crate::expr::infer::typed_call;
use crate::expr::inferred_integers::keeps_fraction;
use crate::expr::{
    EvalContext, ScalarExpr, fold, literal, literal_bigint, literal_int, literal_null, literal_string,
};

/// Internal functions for `value operator ANY (array)` and `ALL`. Their arguments are the value, the operator
/// and the array.
pub const ANY: &str = "$any";
pub const ALL: &str = "$all";
/// The function that returns the rows of `generate_series` as an array.
pub const SERIES: &str = "$series";

/// The hidden column that holds the whole row of a relation. `t.*` in an expression is `t.$row`.
pub const WHOLE_ROW: &str = "$row";

/// The parameters of `make_interval`.
const INTERVAL_PARTS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];

/// Binds expressions of the PostgreSQL dialect, resolving names in a scope.
pub struct Expressions<'a> {
    pub names: &'a dyn Scope,
    pub ctx: &'a EvalContext,
}

/// The arguments of a call, if all are plain expressions.
pub fn arguments(args: &[FunctionArg]) -> Option<Vec<&Ast>> {
    args.iter()
        .map(|arg| if let FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) = arg { Some(arg) } else { None })
        .collect()
}

fn unsupported(what: impl std::fmt::Display) -> SqlError {
    SqlError::new(ErrorKind::Unsupported, format!("{what} is not supported"))
}

fn is_whole_row(expr: &Ast) -> bool {
    matches!(expr, Ast::CompoundIdentifier(parts) if parts.last().is_some_and(|last| last.value == WHOLE_ROW))
}

fn two_operands(operands: Vec<ScalarExpr>) -> Result<[ScalarExpr; 2], SqlError> {
    operands.try_into().map_err(|_| invalid("the operator needs two operands"))
}

fn negated_if(is_negated: bool, condition: Bound) -> Bound {
    if is_negated { flink_call("NOT", vec![condition?]) } else { condition }
}

impl Scope for Expressions<'_> {
    fn resolve(&self, parts: &[Ident]) -> Result<(ScalarExpr, usize), SqlError> {
        self.names.resolve(parts)
    }

    fn intercept(&self, expr: &Ast) -> Option<Bound> {
        let bound = self.names.intercept(expr).or_else(|| self.bind_node(expr).transpose())?;
        Some(bound.map_err(|error| if error.location.is_some() { error } else { error.at(expr.span()) }))
    }
}

impl Expressions<'_> {
    /// Binds a top-level expression, and folds its constants. An untyped literal or parameter gets the type
    /// that the `unknown` argument specifies, if any.
    pub fn complete(&self, expr: &Ast, unknown: Option<PgType>) -> Bound {
        let bound = self.bind(expr)?;
        let bound = match unknown {
            Some(pg_type) => {
                resolve_unknown(bound, pg_type, self.ctx).map_err(|error| error.at(expr.span()))?
            }
            None => bound,
        };
        let bound = bound.rewrite(&|node| match node {
            ScalarExpr::Call { function: PARAMETER, data_type, .. } => literal_null(data_type),
            other => other,
        });
        Ok(narrowed_interval(fold(&bound, self.ctx)))
    }

    /// Binds an expression, which may be of unknown type.
    pub fn bind(&self, expr: &Ast) -> Bound {
        bind_expr(expr, self, self.ctx)
    }

    fn bind_all<'e>(&self, exprs: impl IntoIterator<Item = &'e Ast>) -> Result<Vec<ScalarExpr>, SqlError> {
        exprs.into_iter().map(|expr| self.bind(expr)).collect()
    }

    fn bind_call<'e>(&self, name: &str, args: impl IntoIterator<Item = &'e Ast>) -> Bound {
        self.resolve_call(name, self.bind_all(args)?)
    }

    fn resolve_call(&self, name: &str, args: Vec<ScalarExpr>) -> Bound {
        let resolve = |args| {
            functions::bind(name, args, self.ctx)
                .unwrap_or_else(|args| functions::fall_back(name, args, self.ctx))
        };
        if exact::is_numeric_function(name) {
            return exact::apply(args, Magnitude::Retained, self.ctx, resolve);
        }
        if has_corrections(self.ctx) && exact::has_exact_form(name) {
            return exact::with_exact_form(name, &args, resolve(args.clone())?, self.ctx);
        }
        resolve(args)
    }

    /// Removes `char(n)` padding from the operands of a comparison, unless the plan version predates this
    /// behavior ([`has_corrections`]).
    fn trim_char_padding(&self, operands: Vec<ScalarExpr>) -> Result<Vec<ScalarExpr>, SqlError> {
        if has_corrections(self.ctx) { operators::without_padding(operands, self.ctx) } else { Ok(operands) }
    }

    fn bind_comparison(&self, operator: &str, left: ScalarExpr, right: ScalarExpr) -> Bound {
        exact::apply(self.trim_char_padding(vec![left, right])?, Magnitude::Retained, self.ctx, |operands| {
            let [left, right] = two_operands(operands)?;
            compare(operator, left, right, self.ctx)
        })
    }

    fn bind_arithmetic(&self, operator: &str, left: ScalarExpr, right: ScalarExpr) -> Bound {
        let magnitude = if matches!(operator, "*" | "/") { Magnitude::Product } else { Magnitude::Sum };
        exact::apply(vec![left, right], magnitude, self.ctx, |operands| {
            let [left, right] = two_operands(operands)?;
            arithmetic(operator, left, right, self.ctx)
        })
    }

    fn bind_condition(&self, expr: &Ast) -> Bound {
        resolve_unknown(self.bind(expr)?, PgType::Boolean, self.ctx)
    }

    /// Binds one node. Returns `None` to leave it to Flink's binder.
    fn bind_node(&self, expr: &Ast) -> Result<Option<ScalarExpr>, SqlError> {
        let ctx = self.ctx;
        let has_no_unit =
            |field: &CeilFloorKind| *field == CeilFloorKind::DateTimeField(DateTimeField::NoDateTime);
        Ok(Some(match expr {
            Ast::Value(value) => return self.bind_literal(&value.value),
            Ast::TypedString(typed) => self.bind_cast(&Ast::Value(typed.value.clone()), &typed.data_type)?,
            Ast::Cast { kind: CastKind::Cast | CastKind::DoubleColon, expr, data_type, format: None } => {
                self.bind_cast(expr, data_type)?
            }
            Ast::Interval(interval) if interval.last_field.is_none() => self.bind_interval(interval)?,
            Ast::Identifier(name) if name.quote_style.is_none() && name.value == "current_schema" => {
                return Err(unsupported("current_schema outside of a client's query"));
            }
            Ast::CompoundFieldAccess { root, access_chain } => return self.bind_access(root, access_chain),
            Ast::IsNull(value) => operators::null_test("IS NULL", self.bind(value)?)?,
            Ast::IsNotNull(value) => operators::null_test("IS NOT NULL", self.bind(value)?)?,
            Ast::IsDistinctFrom(a, b) => self.bind_comparison(DISTINCT, self.bind(a)?, self.bind(b)?)?,
            Ast::IsNotDistinctFrom(a, b) => {
                self.bind_comparison(NOT_DISTINCT, self.bind(a)?, self.bind(b)?)?
            }
            Ast::In { expr, target: InTarget::List(list), negated, .. } => {
                let mut list =
                    self.trim_char_padding(self.bind_all(std::iter::once(&**expr).chain(list))?)?;
                let value = list.remove(0);
                negated_if(*negated, operators::is_in(value, list, ctx))?
            }
            Ast::Between { expr, negated, low, high } => {
                let value = self.bind(expr)?;
                let bounds = vec![
                    self.bind_comparison(">=", value.clone(), self.bind(low)?)?,
                    self.bind_comparison("<=", value, self.bind(high)?)?,
                ];
                negated_if(*negated, flink_call("AND", bounds))?
            }
            Ast::Like { negated, any, expr: text, pattern, escape_char }
            | Ast::ILike { negated, any, expr: text, pattern, escape_char } => {
                let ignores_case = matches!(expr, Ast::ILike { .. });
                let text = self.bind(text)?;
                let pattern = self.bind(pattern)?;
                let patterns = if *any { operators::elements(&pattern) } else { Some(vec![pattern]) };
                let match_pattern = |pattern| {
                    let pattern = [vec![pattern], self.bind_all(escape_char.as_deref())?].concat();
                    negated_if(*negated, operators::like(text.clone(), pattern, ignores_case, ctx))
                };
                let patterns =
                    patterns.ok_or_else(|| unsupported("LIKE ANY without an ARRAY[…] constructor"))?;
                combine_conditions("OR", patterns.into_iter().map(match_pattern).collect::<Result<_, _>>()?)?
            }
            Ast::SimilarTo { negated, expr, pattern, escape_char } => {
                let pattern = call(
                    "$similar_pattern",
                    self.bind_all([&**pattern].into_iter().chain(escape_char.as_deref()))?,
                    ctx,
                )?;
                negated_if(*negated, call("regexp_like", vec![self.bind(expr)?, pattern], ctx))?
            }
            Ast::UnaryOp { op, expr } => return self.bind_unary(*op, expr),
            Ast::BinaryOp { left, op, right } => return self.bind_binary(left, op, right),
            Ast::Case { operand, conditions, else_result, .. } => {
                self.bind_case(operand.as_deref(), conditions, else_result.as_deref())?
            }
            Ast::AtTimeZone { timestamp, time_zone } => {
                self.bind_call("timezone", [&**time_zone, &**timestamp])?
            }
            Ast::Extract { field, expr, .. } => {
                let unit = field.to_string().replace(['\'', '"'], "");
                Unit::named(&unit).map_err(invalid)?;
                call("extract", vec![literal_string(&unit), self.bind(expr)?], ctx)?
            }
            Ast::Floor { expr, field } if has_no_unit(field) => self.bind_call("floor", [&**expr])?,
            Ast::Ceil { expr, field } if has_no_unit(field) => self.bind_call("ceil", [&**expr])?,
            Ast::Position { expr, r#in } => self.bind_call("strpos", [&**r#in, &**expr])?,
            Ast::Substring { expr, substring_from, substring_for, shorthand, .. } => {
                let from =
                    substring_from.as_ref().map_or_else(|| Ok(literal_int(1)), |from| self.bind(from))?;
                let args = [vec![self.bind(expr)?, from], self.bind_all(substring_for.as_deref())?].concat();
                self.resolve_call(if *shorthand { "substr" } else { "substring" }, args)?
            }
            Ast::Trim { expr, trim_where, trim_what, trim_characters } => {
                let name = match trim_where {
                    Some(TrimWhereField::Leading) => "ltrim",
                    Some(TrimWhereField::Trailing) => "rtrim",
                    _ => "btrim",
                };
                self.bind_call(
                    name,
                    [&**expr].into_iter().chain(trim_what.as_deref()).chain(trim_characters.iter().flatten()),
                )?
            }
            Ast::Overlay { expr, overlay_what, overlay_from, overlay_for } => {
                let mut args = self.bind_all([&**expr, &**overlay_what, &**overlay_from])?;
                let count = overlay_for
                    .as_ref()
                    .map_or_else(|| call("length", vec![args[1].clone()], ctx), |count| self.bind(count))?;
                args.push(count);
                self.resolve_call("overlay", args)?
            }
            Ast::Collate { expr, collation } => {
                match &*collation.to_string().replace('"', "").replace("pg_catalog.", "") {
                    "C" | "POSIX" | "default" => self.bind(expr)?,
                    other => return Err(unsupported(format_args!("the collation \"{other}\""))),
                }
            }
            Ast::Array(array) => functions::array(self.bind_all(&array.elem)?, ctx)?,
            Ast::Function(function) => return self.bind_function(function),
            _ => return Ok(None),
        }))
    }

    fn bind_literal(&self, value: &Value) -> Result<Option<ScalarExpr>, SqlError> {
        Ok(match value {
            Value::EscapedStringLiteral(text) => Some(literal_string(text)),
            Value::DollarQuotedString(quoted) => Some(literal_string(&quoted.value)),
            Value::Number(digits, _) => self.bind_number(digits)?,
            Value::Placeholder(name) => {
                let index =
                    name.strip_prefix('$').and_then(|number| number.parse::<u16>().ok()?.checked_sub(1));
                let index = if self.ctx.parameters.is_some() { index } else { None };
                let index = index.ok_or_else(|| {
                    invalid(SqlState::UndefinedParameter.error(format!("there is no parameter {name}")))
                })?;
                let argument = self.ctx.parameters.as_ref().and_then(|parameters| parameters.argument(index));
                argument.or_else(|| {
                    Some(typed_call(PARAMETER, vec![literal_int(index.into())], DataType::string()))
                })
            }
            _ => None,
        })
    }

    /// Binds a numeric literal. It becomes an integer if it fits in 64 bits, else `numeric`, or a float if it
    /// needs more than 38 digits or is below 1e-30.
    fn bind_number(&self, digits: &str) -> Result<Option<ScalarExpr>, SqlError> {
        if let Ok(value) = digits.parse::<i64>() {
            return Ok(Some(i32::try_from(value).map_or_else(|_| literal_bigint(value), literal_int)));
        }
        let is_tiny = digits.parse::<f64>().is_ok_and(|value| value != 0.0 && value.abs() < 1e-30);
        match cast_to_type(literal_string(digits), PgType::Numeric, self.ctx) {
            Ok(exact) if !is_tiny => Ok(Some(exact)),
            _ => cast_to_type(literal_string(digits), PgType::Double, self.ctx).map(Some),
        }
    }

    fn bind_cast(&self, value: &Ast, data_type: &ast::DataType) -> Bound {
        let mut target = Target::from_ast(data_type)?;
        if self.ctx.legacy.has_earlier_postgres_types {
            target = target.without_text_types();
        }
        let value = match (value, &target) {
            (Ast::Array(array), Target::Array(_)) if array.elem.is_empty() => literal_string("{}"),
            (Ast::Array(array), Target::Array(element)) => {
                let elements =
                    self.bind_all(&array.elem)?.into_iter().map(|value| cast_to(value, element, self.ctx));
                return functions::array(elements.collect::<Result<_, _>>()?, self.ctx);
            }
            _ => self.bind(value)?,
        };
        exact::apply(vec![value], Magnitude::Retained, self.ctx, |mut value| {
            cast_to(value.remove(0), &target, self.ctx)
        })
    }

    /// Binds `INTERVAL 'text'`, or `INTERVAL 'number' unit`, which is truncated to the unit.
    fn bind_interval(&self, interval: &ast::Interval) -> Bound {
        let value = self.bind(&interval.value)?;
        let Some(field) = &interval.leading_field else {
            return cast_to_type(value, PgType::Interval, self.ctx);
        };

        let text = cast_to_type(value, PgType::Text, self.ctx)?;
        let text =
            literal_text(&text).ok_or_else(|| unsupported("INTERVAL with a unit after an expression"))?;

        let data_type = DataType::from(interval_kind()).not_null();
        let name = field.to_string();
        let parse = |unit| match unit {
            Unit::Quarter => input::interval(text, Unit::Month)?.scaled(|part| part * 3.0),
            unit => input::interval(text, unit),
        };

        let unit = Unit::named(&name).map_err(invalid)?;
        let value = parse(unit).and_then(|value| Output::finish(vec![Some(value)], &data_type));
        let value = literal(value.map_err(invalid)?, data_type.clone());

        if matches!(unit, Unit::Second | Unit::Week) {
            return Ok(value);
        }
        let truncated = call("date_trunc", vec![literal_string(&name), value], self.ctx)?;
        Ok(literal(evaluate(&truncated, self.ctx)?, data_type))
    }

    /// Binds subscripts and field accesses. An out-of-range subscript yields NULL. Unquoted field names are
    /// case-insensitive.
    fn bind_access(&self, root: &Ast, chain: &[AccessExpr]) -> Result<Option<ScalarExpr>, SqlError> {
        let ([step], value) = (chain, self.bind(root)?) else { return Ok(None) };
        let (name, args) = match (step, kind_of(&value)) {
            (AccessExpr::Subscript(Subscript::Index { index }), TypeKind::Array(_)) => {
                ("$element", vec![self.bind(index)?])
            }
            (AccessExpr::Subscript(Subscript::Index { index }), TypeKind::Varchar(_)) => {
                return json::subscript(value, self.bind(index)?, self.ctx).map(Some);
            }
            (AccessExpr::Subscript(Subscript::Slice { lower_bound, upper_bound, stride: None }), _) => {
                let bound = |bound: &Option<Ast>, default| {
                    bound.as_ref().map_or_else(|| Ok(literal_int(default)), |b| self.bind(b))
                };
                ("$slice", vec![bound(lower_bound, 1)?, bound(upper_bound, i32::MAX)?])
            }
            (AccessExpr::Dot(_), TypeKind::Row(fields)) => {
                let written = parser::field_name(step).unwrap_or_default();
                let name = written.trim_matches('"');
                let ignoring_case = || fields.iter().find(|field| field.name.eq_ignore_ascii_case(&written));
                let field = fields.iter().find(|field| field.name == name).or_else(ignoring_case);
                let name = literal_string(field.map_or(name, |field| &field.name));
                return flink_call("FIELD", vec![value, name]).map(Some);
            }
            _ => return Ok(None),
        };
        call(name, [vec![value], args].concat(), self.ctx).map(Some)
    }

    fn bind_unary(&self, operator: UnaryOperator, operand: &Ast) -> Result<Option<ScalarExpr>, SqlError> {
        Ok(Some(match (operator, operand) {
            (
                UnaryOperator::Minus,
                Ast::Value(ast::ValueWithSpan { value: Value::Number(digits, _), .. }),
            ) => {
                return self.bind_number(&format!("-{digits}"));
            }
            (UnaryOperator::Minus, _) => {
                let negate = |operand| call("-", operand, self.ctx);
                exact::apply(vec![self.bind(operand)?], Magnitude::Retained, self.ctx, negate)?
            }
            (UnaryOperator::Not, _) => flink_call("NOT", vec![self.bind_condition(operand)?])?,
            (UnaryOperator::PGAbs, _) => self.bind_call("abs", [operand])?,
            (UnaryOperator::PGSquareRoot, _) => self.bind_call("sqrt", [operand])?,
            _ => return Ok(None),
        }))
    }

    fn bind_binary(&self, left: &Ast, operator: &Op, right: &Ast) -> Result<Option<ScalarExpr>, SqlError> {
        let ctx = self.ctx;
        let symbol = operator.to_string();
        if matches!(operator, Op::And | Op::Or) {
            return flink_call(&symbol, vec![self.bind_condition(left)?, self.bind_condition(right)?])
                .map(Some);
        }
        if *operator == Op::Overlaps {
            return self.bind_overlaps(left, right).map(Some);
        }

        let left = self.bind(left)?;
        let right = self.bind(right)?;
        let is_negated = symbol.starts_with('!');
        let ignores_case = symbol.ends_with('*');
        Ok(Some(match &*symbol {
            "=" | "<>" | "<" | "<=" | ">" | ">=" => self.bind_comparison(&symbol, left, right)?,
            "/" if keeps_fraction([&left, &right], self.names) => {
                self.bind_arithmetic("/", cast_to(left, &Target::Plain(PgType::Numeric), ctx)?, right)?
            }
            "+" | "-" | "*" | "/" | "%" | "&" | "|" | "#" => self.bind_arithmetic(&symbol, left, right)?,
            "^" => self.resolve_call("power", vec![left, right])?,
            "->" | "->>" | "#>" | "#>>" => json::extract(&symbol, left, right, ctx)?,
            "@>" | "<@" => containment::bind_contains(&symbol, left, right, ctx)?,
            "?" => containment::bind_exists(left, right, ctx)?,
            "^@" => call("starts_with", vec![left, right], ctx)?,
            "||" => operators::concatenate(left, right, ctx)?,
            "~" | "~*" | "!~" | "!~*" => {
                let flags = literal_string(if ignores_case { "i" } else { "" });
                negated_if(is_negated, call("regexp_like", vec![left, right, flags], ctx))?
            }
            "~~" | "~~*" | "!~~" | "!~~*" => {
                negated_if(is_negated, operators::like(left, vec![right], ignores_case, ctx))?
            }
            _ => return Err(unsupported(format_args!("the operator {symbol}"))),
        }))
    }

    /// `(start, end) OVERLAPS (start, end)`. Periods exclude their ends, but periods that start together
    /// overlap.
    fn bind_overlaps(&self, left: &Ast, right: &Ast) -> Bound {
        let period = |pair: &Ast| {
            let Ast::Tuple(pair) = pair else { return Err(invalid("OVERLAPS compares pairs: (start, end)")) };
            let [start, end] = &self.bind_all(pair)?[..] else {
                return Err(invalid("OVERLAPS compares pairs: (start, end)"));
            };

            let is_length = PgType::of_expr(end) == PgType::Interval;
            let end =
                if is_length { arithmetic("+", start.clone(), end.clone(), self.ctx)? } else { end.clone() };
            // If one endpoint is NULL, the other is the period's start.
            let endpoints = vec![start.clone(), end.clone()];
            let period_end = functions::case(
                vec![
                    compare("<=", start.clone(), end.clone(), self.ctx)?,
                    compare(">", start.clone(), end.clone(), self.ctx)?,
                ],
                vec![end, start.clone(), literal_null(TypeKind::Null.into())],
                self.ctx,
            );
            Ok((self.resolve_call("least", endpoints)?, period_end?))
        };

        let (start, end) = period(left)?;
        let (other_start, other_end) = period(right)?;

        let is = |operator, a: &ScalarExpr, b: &ScalarExpr| compare(operator, a.clone(), b.clone(), self.ctx);
        let are_known = flink_call("AND", vec![is("=", &end, &end)?, is("=", &other_end, &other_end)?])?;
        let conditions = vec![
            is(">", &start, &other_start)?,
            is("<", &start, &other_start)?,
            is("=", &start, &other_start)?,
        ];

        let unknown = literal_null(TypeKind::Boolean.into());
        // Yield NULL rather than FALSE if the later period's own end is NULL, as PostgreSQL does.
        let starts_before = |start, end, own_end| {
            flink_call("OR", vec![is("<", start, end)?, flink_call("NOT", vec![is("=", own_end, own_end)?])?])
        };
        let results = vec![
            starts_before(&start, &other_end, &end)?,
            starts_before(&other_start, &end, &other_end)?,
            are_known,
            unknown,
        ];
        functions::case(conditions, results, self.ctx)
    }

    fn bind_case(&self, operand: Option<&Ast>, branches: &[CaseWhen], otherwise: Option<&Ast>) -> Bound {
        let operand = operand.map(|operand| self.bind(operand)).transpose()?;
        let condition = |branch: &CaseWhen| match &operand {
            Some(operand) => self.bind_comparison("=", operand.clone(), self.bind(&branch.condition)?),
            None => self.bind(&branch.condition),
        };
        let conditions = branches.iter().map(condition).collect::<Result<_, _>>()?;
        let null = Ast::value(Value::Null);
        let results =
            self.bind_all(branches.iter().map(|branch| &branch.result).chain([otherwise.unwrap_or(&null)]))?;
        functions::case(conditions, results, self.ctx)
    }

    fn bind_function(&self, function: &ast::Function) -> Result<Option<ScalarExpr>, SqlError> {
        let name = function.name.to_string().to_lowercase();
        if let Some(name) = name.strip_prefix("pg_catalog.") {
            return Err(invalid(
                SqlState::GroupingError
                    .error(format!("the aggregate or window function {name} is not allowed here")),
            ));
        }
        let list = match &function.args {
            _ if function.over.is_some()
                || function.filter.is_some()
                || !function.within_group.is_empty() =>
            {
                return Ok(None);
            }
            FunctionArguments::None => return self.resolve_call(&name, Vec::new()).map(Some),
            FunctionArguments::List(list)
                if list.duplicate_treatment.is_none() && list.clauses.is_empty() =>
            {
                list
            }
            _ => return Ok(None),
        };
        let Some(args) = arguments(&list.args) else {
            return if name == "make_interval" { self.make_interval(&list.args).map(Some) } else { Ok(None) };
        };
        if let Some(udf) = self.ctx.find_udf(&function.name)? {
            let args =
                self.bind_all(args)?.into_iter().map(|arg| narrowed_interval(fold_constant(arg, self.ctx)));
            return udf.call(args.collect()).map(Some).map_err(to_sql_error);
        }

        if name == "row" && args.iter().any(|arg| is_whole_row(arg)) {
            return self.bind_row(&args).map(Some);
        }

        // These functions have special arguments, so they are left to Flink's binder.
        let upper = name.to_uppercase();
        if parser::is_json_function(&upper)
            || lookup(&upper).is_some() && (upper.starts_with("CONFIG") || upper.starts_with("TIMESTAMP"))
        {
            return Ok(None);
        }
        Ok(Some(match (&*name, &self.bind_all(args)?[..]) {
            (ANY | ALL, [value, operator, array]) => {
                let operator = literal_text(operator).unwrap_or_default();
                if !matches!(operator, "=" | "<>" | "<" | "<=" | ">" | ">=") {
                    return Err(unsupported(format_args!("the operator {operator} with ANY or ALL")));
                }
                operators::quantified(operator, value.clone(), array.clone(), name == ALL, self.ctx)?
            }
            (SERIES, args) => resolve(SERIES, args.to_vec(), self.ctx)
                .unwrap_or_else(|args| Err(no_overload_error("generate_series", &args)))?,
            (_, args) => self.resolve_call(&name, args.to_vec())?,
        }))
    }

    /// `ROW(…)`, in which `t.*` stands for the columns of `t`.
    fn bind_row(&self, args: &[&Ast]) -> Bound {
        let mut values = Vec::new();
        for arg in args {
            let value = self.bind(arg)?;
            match kind_of(&value) {
                TypeKind::Row(fields) if is_whole_row(arg) => {
                    for field in fields {
                        values.push(flink_call("FIELD", vec![value.clone(), literal_string(&field.name)])?);
                    }
                }
                _ => values.push(value),
            }
        }
        self.resolve_call("row", values)
    }

    /// Binds `make_interval` with named arguments, as in `make_interval(days => 7)`.
    fn make_interval(&self, args: &[FunctionArg]) -> Bound {
        let mut parts = vec![literal_int(0); INTERVAL_PARTS.len()];
        for (position, arg) in args.iter().enumerate() {
            let position_of = |name: String| INTERVAL_PARTS.iter().position(|part| *part == name);
            let (at, value) = match arg {
                FunctionArg::Unnamed(value) => (Some(position), value),
                FunctionArg::Named { name, arg, .. } => (position_of(name.to_string()), arg),
                FunctionArg::ExprNamed { name, arg, .. } => (position_of(name.to_string()), arg),
            };
            match (at.and_then(|at| parts.get_mut(at)), value) {
                (Some(part), FunctionArgExpr::Expr(value)) => *part = self.bind(value)?,
                _ => {
                    return Err(invalid(
                        SqlState::UndefinedFunction
                            .error(format!("function make_interval({arg}) does not exist")),
                    ));
                }
            }
        }
        call("make_interval", parts, self.ctx)
    }
}
