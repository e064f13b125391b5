//! Binds parsed expressions: resolves names through a [`Scope`], turns operators and functions into calls,
//! and gives literals Flink's types.
//!
//! Invariant: a construct that is invalid in Flink SQL, or not supported yet, is rejected with its name and
//! source location.

mod interval;
mod json;
mod legacy;
mod literals;

use sqlparser::ast::{
    self, AccessExpr, BinaryOperator, CaseWhen, CastKind, CeilFloorKind, Expr as Ast, FunctionArg,
    FunctionArgExpr, FunctionArguments, Ident, InTarget, Spanned, Subscript, TrimWhereField, UnaryOperator,
};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser;
use streamkeeper_sql_parser::planning::spend;
use streamkeeper_types::schema::TypeKind;

pub use self::json::is_json;
use super::functions::lookup;
use super::inferred_integers::keeps_fraction;
use super::parameter::Parameters;
use super::types::is_string;
use super::{EvalContext, ScalarExpr, call, cast, literal_null, literal_string};

/// Resolves the names in an expression.
pub trait Scope {
    /// Resolves a possibly qualified name. Also returns the number of `parts` consumed; the remaining parts
    /// are ROW fields.
    ///
    /// # Errors
    /// When there is no such column, or more than one.
    fn resolve(&self, parts: &[Ident]) -> Result<(ScalarExpr, usize), SqlError>;

    /// Lets the scope bind an expression itself, such as an aggregate or a window function, before its
    /// operands are bound.
    fn intercept(&self, expr: &Ast) -> Option<Result<ScalarExpr, SqlError>> {
        let _ = expr;
        None
    }

    /// Whether a column reference that this scope has resolved holds
    /// [inferred integers](super::inferred_integers).
    fn is_inferred(&self, column: &ScalarExpr) -> bool {
        let _ = column;
        false
    }
}

/// Binds an expression.
///
/// # Errors
/// When a name is unknown, types do not match, or the construct is not supported. The error has a source
/// location.
pub fn bind_expr(expr: &Ast, scope: &dyn Scope, ctx: &EvalContext) -> Result<ScalarExpr, SqlError> {
    Binder { scope, ctx }.bind(expr)
}

struct Binder<'a> {
    scope: &'a dyn Scope,
    ctx: &'a EvalContext,
}

impl Binder<'_> {
    fn bind(&self, expr: &Ast) -> Result<ScalarExpr, SqlError> {
        spend(1);
        if let Some((parameters, number)) = self.parameter(expr) {
            return Ok(parameters.bind(number, "", None));
        }
        if let Some(intercepted) = self.scope.intercept(expr) {
            return intercepted;
        }

        let span = expr.span();
        let unsupported = |what: &str| Err(SqlError::unsupported(what, span));
        match expr {
            Ast::Identifier(name) => self.bind_name(std::slice::from_ref(name), span),
            Ast::CompoundIdentifier(parts) => self.bind_name(parts, span),
            Ast::CompoundFieldAccess { root, access_chain } => self.bind_access(root, access_chain, span),
            Ast::Nested(inner) => self.bind(inner),
            Ast::Value(value) => literals::bind_value(&value.value, span),
            Ast::TypedString(typed) => {
                literals::bind_typed_string(&typed.data_type, &typed.value.value, span)
            }
            Ast::Interval(interval) => interval::bind(interval, span),
            Ast::IsNull(a) => self.call("IS NULL", [&**a], span),
            Ast::IsNotNull(a) => self.call("IS NOT NULL", [&**a], span),
            Ast::IsTrue(a) => self.call("IS TRUE", [&**a], span),
            Ast::IsNotTrue(a) => self.call("IS NOT TRUE", [&**a], span),
            Ast::IsFalse(a) => self.call("IS FALSE", [&**a], span),
            Ast::IsNotFalse(a) => self.call("IS NOT FALSE", [&**a], span),
            Ast::IsUnknown(a) => self.call("IS UNKNOWN", [&**a], span),
            Ast::IsNotUnknown(a) => self.call("IS NOT UNKNOWN", [&**a], span),
            Ast::IsDistinctFrom(a, b) => self.call("IS DISTINCT FROM", [&**a, &**b], span),
            Ast::IsNotDistinctFrom(a, b) => self.call("IS NOT DISTINCT FROM", [&**a, &**b], span),
            Ast::In { expr, target: InTarget::List(list), negated, .. } => {
                let args = std::iter::once(&**expr).chain(list);
                self.call(if *negated { "NOT IN" } else { "IN" }, args, span)
            }
            Ast::Between { expr, negated, low, high } => {
                self.call(if *negated { "NOT BETWEEN" } else { "BETWEEN" }, [&**expr, &**low, &**high], span)
            }
            Ast::Like { negated, any: false, expr, pattern, escape_char } => {
                let mut args = vec![self.bind(expr)?, self.bind(pattern)?];
                if let Some(escape) = escape_char {
                    args.push(self.bind(escape)?);
                }
                build(if *negated { "NOT LIKE" } else { "LIKE" }, args, span)
            }
            Ast::SimilarTo { negated, expr, pattern, escape_char } => {
                let mut args = vec![self.bind(expr)?, self.bind(pattern)?];
                if let Some(escape) = escape_char {
                    args.push(self.bind(escape)?);
                }
                let similar = build("SIMILAR TO", args, span)?;
                if *negated { build("NOT", vec![similar], span) } else { Ok(similar) }
            }
            Ast::UnaryOp { op, expr } => match op {
                UnaryOperator::Minus => match literals::bind_negative_number(expr, span) {
                    Some(literal) => literal,
                    None => self.call("-", [&**expr], span),
                },
                UnaryOperator::Plus => self.call("+", [&**expr], span),
                UnaryOperator::Not => self.call("NOT", [&**expr], span),
                other => unsupported(&format!("the operator {other}")),
            },
            Ast::BinaryOp { left, op, right } => self.bind_binary(left, op, right, span),
            Ast::Case { operand, conditions, else_result, .. } => {
                self.bind_case(operand.as_deref(), conditions, else_result.as_deref(), span)
            }
            Ast::Cast { kind, expr, data_type, format: None } => {
                let data_type = parser::data_type(data_type).map_err(|e| e.at(span))?;
                let input = self.bind(expr)?;
                match kind {
                    CastKind::Cast => cast(input, data_type, false).map_err(|e| e.at(span)),
                    CastKind::TryCast => cast(input, data_type, true).map_err(|e| e.at(span)),
                    CastKind::SafeCast | CastKind::DoubleColon => {
                        unsupported("a cast other than CAST and TRY_CAST")
                    }
                }
            }
            Ast::Extract { field, expr, .. } => {
                let args = vec![literal_string(&field.to_string().to_uppercase()), self.bind(expr)?];
                build("EXTRACT", args, span)
            }
            Ast::Floor { expr, field } => self.bind_floor_or_ceil("FLOOR", expr, field, span),
            Ast::Ceil { expr, field } => self.bind_floor_or_ceil("CEIL", expr, field, span),
            Ast::Position { expr, r#in } => self.call("POSITION", [&**expr, &**r#in], span),
            Ast::Substring { expr, substring_from, substring_for, .. } => {
                let args = std::iter::once(expr).chain(substring_from).chain(substring_for);
                self.call("SUBSTRING", args.map(|arg| &**arg), span)
            }
            Ast::Trim { expr, trim_where, trim_what, trim_characters: None } => {
                let side = match trim_where {
                    None | Some(TrimWhereField::Both) => "BOTH",
                    Some(TrimWhereField::Leading) => "LEADING",
                    Some(TrimWhereField::Trailing) => "TRAILING",
                };
                let what =
                    trim_what.as_ref().map_or_else(|| Ok(literal_string(" ")), |what| self.bind(what))?;
                build("TRIM", vec![literal_string(side), what, self.bind(expr)?], span)
            }
            Ast::Overlay { expr, overlay_what, overlay_from, overlay_for } => {
                let args = [expr, overlay_what, overlay_from].into_iter().chain(overlay_for);
                self.call("OVERLAY", args.map(|arg| &**arg), span)
            }
            Ast::Array(array) => self.call("ARRAY", &array.elem, span),
            Ast::Tuple(items) => self.call("ROW", items, span),
            Ast::Prefixed { .. } => match parser::map_elements(expr) {
                Some(elements) => self.call("MAP", elements, span),
                None => unsupported("a table argument outside of a table function"),
            },
            Ast::IsJson { expr, kind, unique_keys: None, negated } => {
                let kind = kind.as_ref().map_or_else(|| "VALUE".to_owned(), ToString::to_string);
                let test = build("IS JSON", vec![self.bind(expr)?, literal_string(&kind)], span)?;
                if *negated { build("NOT", vec![test], span) } else { Ok(test) }
            }
            Ast::Function(function) => self.bind_function(function, span),
            Ast::Exists { .. } => unsupported("EXISTS with a subquery"),
            Ast::In { target: InTarget::Subquery(_), .. } => unsupported("IN with a subquery"),
            Ast::Subquery(_) => unsupported("a scalar subquery"),
            Ast::GroupingSets(_) => unsupported("GROUPING SETS"),
            Ast::Cube(_) => unsupported("CUBE"),
            Ast::Rollup(_) => unsupported("ROLLUP"),
            Ast::AtTimeZone { .. } => unsupported("AT TIME ZONE"),
            other => unsupported(&format!("the expression `{other}`")),
        }
    }

    fn call<'a>(
        &self,
        name: &str,
        args: impl IntoIterator<Item = &'a Ast>,
        span: Span,
    ) -> Result<ScalarExpr, SqlError> {
        build(name, self.arguments(name, args.into_iter().collect())?, span)
    }

    fn parameter(&self, expr: &Ast) -> Option<(&Parameters, usize)> {
        Some((self.ctx.parameters.as_ref()?, Parameters::number(expr)?))
    }

    /// Binds the arguments of a call. Parameters take the type of the first argument that is not a parameter.
    fn arguments(&self, function: &str, args: Vec<&Ast>) -> Result<Vec<ScalarExpr>, SqlError> {
        let non_parameters =
            args.iter().filter(|arg| self.parameter(arg).is_none()).map(|arg| self.bind(arg));
        let non_parameters = non_parameters.collect::<Result<Vec<_>, _>>()?;
        if non_parameters.len() == args.len() {
            return Ok(non_parameters);
        }
        let sibling_type = non_parameters.first().map(|arg| arg.data_type().clone());
        let mut non_parameters = non_parameters.into_iter();
        let bound = |arg: &&Ast| match self.parameter(arg) {
            Some((parameters, number)) => Some(parameters.bind(number, function, sibling_type.as_ref())),
            None => non_parameters.next(),
        };
        Ok(args.iter().filter_map(bound).collect())
    }

    fn bind_name(&self, parts: &[Ident], span: Span) -> Result<ScalarExpr, SqlError> {
        let (mut expr, consumed) = match self.scope.resolve(parts) {
            Ok(found) => found,
            Err(error) => match parts {
                // Functions such as CURRENT_DATE are called without parentheses.
                [only] if only.quote_style.is_none() && is_niladic(&only.value) => {
                    return build(&only.value.to_uppercase(), vec![], span);
                }
                [only] if only.quote_style.is_none() && only.value.eq_ignore_ascii_case("UNKNOWN") => {
                    return Ok(literal_null(TypeKind::Boolean.into()));
                }
                _ => return Err(error.at(span)),
            },
        };
        for field in &parts[consumed..] {
            for name in
                path_to_field(expr.data_type(), &field.value).unwrap_or_else(|| vec![field.value.clone()])
            {
                expr = build("FIELD", vec![expr, literal_string(&name)], span)?;
            }
        }
        Ok(expr)
    }

    fn bind_access(&self, root: &Ast, chain: &[AccessExpr], span: Span) -> Result<ScalarExpr, SqlError> {
        let mut expr = self.bind(root)?;
        for access in chain {
            expr = match (parser::field_name(access), access) {
                (Some(field), _) => build("FIELD", vec![expr, literal_string(&field)], span)?,
                (None, AccessExpr::Subscript(Subscript::Index { index })) => {
                    match subscripted_field(&expr, index)? {
                        Some(field) => build("FIELD", vec![expr, literal_string(&field)], span)?,
                        None => build("ITEM", vec![expr, self.bind(index)?], span)?,
                    }
                }
                (None, other) => {
                    return Err(SqlError::unsupported(
                        format!("the field or element access `{other}`"),
                        span,
                    ));
                }
            };
        }
        Ok(expr)
    }

    fn bind_binary(
        &self,
        left: &Ast,
        op: &BinaryOperator,
        right: &Ast,
        span: Span,
    ) -> Result<ScalarExpr, SqlError> {
        let name = match op {
            BinaryOperator::Plus => "+",
            BinaryOperator::Minus => "-",
            BinaryOperator::Multiply => "*",
            BinaryOperator::Divide => return self.bind_division(left, right, span),
            BinaryOperator::Modulo => "%",
            BinaryOperator::Eq => "=",
            BinaryOperator::NotEq => "<>",
            BinaryOperator::Lt => "<",
            BinaryOperator::LtEq => "<=",
            BinaryOperator::Gt => ">",
            BinaryOperator::GtEq => ">=",
            BinaryOperator::And => "AND",
            BinaryOperator::Or => "OR",
            BinaryOperator::StringConcat => "||",
            BinaryOperator::Custom(words) if words == parser::BETWEEN_SYMMETRIC => {
                return self.between_symmetric(left, right, span);
            }
            BinaryOperator::Custom(words) if words == parser::NOT_BETWEEN_SYMMETRIC => {
                return build("NOT", vec![self.between_symmetric(left, right, span)?], span);
            }
            BinaryOperator::Overlaps => return self.overlaps(left, right, span),
            other => return Err(SqlError::unsupported(format!("the operator {other}"), span)),
        };
        self.call(name, [left, right], span)
    }

    fn bind_division(&self, left: &Ast, right: &Ast, span: Span) -> Result<ScalarExpr, SqlError> {
        let mut operands = self.arguments("/", vec![left, right])?;
        if let [dividend, divisor] = &mut operands[..]
            && keeps_fraction([dividend, divisor], self.scope)
        {
            *dividend = cast(dividend.clone(), TypeKind::Double.into(), false).map_err(|e| e.at(span))?;
        }
        build("/", operands, span)
    }

    /// Binds BETWEEN SYMMETRIC, whose bounds may be in either order.
    fn between_symmetric(&self, value: &Ast, bounds: &Ast, span: Span) -> Result<ScalarExpr, SqlError> {
        let Ast::BinaryOp { left, op: BinaryOperator::And, right } = bounds else {
            return Err(SqlError::validation("BETWEEN SYMMETRIC takes two bounds: a AND b", span));
        };
        let upward = self.call("BETWEEN", [value, &**left, &**right], span)?;
        let downward = self.call("BETWEEN", [value, &**right, &**left], span)?;
        build("OR", vec![upward, downward], span)
    }

    /// Binds `(a, b) OVERLAPS (c, d)`. Each pair holds two endpoints in any order, or a start and a length.
    fn overlaps(&self, left: &Ast, right: &Ast, span: Span) -> Result<ScalarExpr, SqlError> {
        let ordered_ends = |pair: &Ast| -> Result<[ScalarExpr; 2], SqlError> {
            let Ast::Tuple(pair) = pair else {
                return Err(SqlError::unsupported(
                    "OVERLAPS with operands other than two (start, end) pairs",
                    span,
                ));
            };
            let [start, end] = pair.as_slice() else {
                return Err(SqlError::validation("OVERLAPS compares pairs: (start, end)", span));
            };

            let start = self.bind(start)?;
            let end = self.bind(end)?;
            let end = match end.data_type().kind {
                TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth => {
                    build("+", vec![start.clone(), end], span)?
                }
                _ => end,
            };

            let in_order = build("<=", vec![start.clone(), end.clone()], span)?;
            let pick = |a: &ScalarExpr, b: &ScalarExpr| {
                build("CASE", vec![in_order.clone(), a.clone(), b.clone()], span)
            };
            Ok([pick(&start, &end)?, pick(&end, &start)?])
        };

        let [start, end] = ordered_ends(left)?;
        let [other_start, other_end] = ordered_ends(right)?;
        let left_reaches_right = build(">=", vec![end, other_start], span)?;
        let right_reaches_left = build(">=", vec![other_end, start], span)?;
        build("AND", vec![left_reaches_right, right_reaches_left], span)
    }

    /// Binds CASE. Rewrites `CASE x WHEN a` to `CASE WHEN x = a`, and `WHEN a, b` to `WHEN x IN (a, b)`.
    fn bind_case(
        &self,
        operand: Option<&Ast>,
        conditions: &[CaseWhen],
        otherwise: Option<&Ast>,
        span: Span,
    ) -> Result<ScalarExpr, SqlError> {
        let operand = operand.map(|operand| self.bind(operand)).transpose()?;

        let mut args = Vec::new();
        for when in conditions {
            args.push(match &operand {
                None => self.bind(&when.condition)?,
                Some(operand) => {
                    let values = parser::values_of_branch(&when.condition);
                    let name = if values.len() == 1 { "=" } else { "IN" };
                    let values = values.into_iter().map(|value| self.bind(value));
                    let compared = std::iter::once(Ok(operand.clone())).chain(values);
                    build(name, compared.collect::<Result<_, _>>()?, when.condition.span())?
                }
            });
            args.push(self.bind(&when.result)?);
        }

        args.push(match otherwise {
            Some(otherwise) => self.bind(otherwise)?,
            None => literal_null(streamkeeper_types::schema::TypeKind::Null.into()),
        });
        build("CASE", args, span)
    }

    fn bind_floor_or_ceil(
        &self,
        name: &str,
        expr: &Ast,
        field: &CeilFloorKind,
        span: Span,
    ) -> Result<ScalarExpr, SqlError> {
        let mut args = vec![self.bind(expr)?];
        match field {
            CeilFloorKind::DateTimeField(ast::DateTimeField::NoDateTime) => {}
            CeilFloorKind::DateTimeField(unit) => args.push(literal_string(&unit.to_string().to_uppercase())),
            CeilFloorKind::Scale(scale) => args.push(literals::bind_value(&scale.value, span)?),
        }
        build(name, args, span)
    }

    fn bind_function(&self, function: &ast::Function, span: Span) -> Result<ScalarExpr, SqlError> {
        let name = function.name.to_string().replace('`', "").to_uppercase();
        // Reject another dialect's function before binding its arguments, which may use that dialect too.
        if let Some(error) = super::equivalents::foreign_function(&name)
            && self.ctx.find_udf(&function.name)?.is_none()
        {
            return Err(error.at(span));
        }
        if function.over.is_some() {
            return Err(SqlError::unsupported(format!("{name} with an OVER clause in this context"), span));
        }
        if function.filter.is_some() || !function.within_group.is_empty() {
            return Err(SqlError::validation(
                SqlState::GroupingError
                    .error(format!("{name} is not an aggregate function, or is not allowed here")),
                span,
            ));
        }

        let list = match &function.args {
            FunctionArguments::None => return build(&name, vec![], span),
            FunctionArguments::List(list)
                if list.duplicate_treatment.is_none() && list.clauses.is_empty() =>
            {
                list
            }
            FunctionArguments::List(_) => {
                return Err(SqlError::unsupported(format!("clauses within the arguments of {name}"), span));
            }
            FunctionArguments::Subquery(_) => {
                return Err(SqlError::unsupported("a subquery as an argument", span));
            }
        };
        if self.ctx.legacy.has_legacy_names
            && let Some(name) = name.strip_prefix(legacy::PREFIX)
        {
            let args = list.args.iter().filter_map(|arg| match arg {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) => Some(arg),
                _ => None,
            });
            return legacy::build(name, self.arguments(name, args.collect())?).map_err(|e| e.at(span));
        }

        let udf = self.ctx.find_udf(&function.name)?;
        if udf.is_none() && json::is_json_function(&name) {
            return json::bind(self, &name, list, span);
        }
        let mut args = Vec::new();
        for (i, arg) in list.args.iter().enumerate() {
            let FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) = arg else {
                return Err(SqlError::unsupported(format!("the argument `{arg}` of {name}"), span));
            };
            if !parser::clauses(arg).1.is_empty() {
                return Err(SqlError::unsupported(
                    format!("a clause such as NULL ON NULL or RETURNING in a call of {name}"),
                    arg.span(),
                ));
            }
            args.push(match arg {
                // In TIMESTAMPADD(DAY, 1, ts), bind the unit as a string, not as a column name.
                Ast::Identifier(unit)
                    if i == 0 && matches!(name.as_str(), "TIMESTAMPADD" | "TIMESTAMPDIFF") =>
                {
                    literal_string(&unit.value.to_uppercase())
                }
                arg => match self.parameter(arg) {
                    Some((parameters, number)) => {
                        let has_uniform_arguments = matches!(
                            name.as_str(),
                            "COALESCE" | "NULLIF" | "GREATEST" | "LEAST" | "MOD" | "POWER"
                        );
                        let sibling = if has_uniform_arguments { args.first() } else { None };
                        parameters.bind(number, &name, sibling.map(ScalarExpr::data_type))
                    }
                    None => self.bind(arg)?,
                },
            });
        }
        if let Some(function) = udf {
            return function.call(args).map_err(|e| e.at(span));
        }
        if super::live_config::reads_config(&name)
            && let Some(i) = args.iter().position(|arg| super::live_config::text(arg).is_none())
        {
            let what = if i == 0 { "document" } else { "key" };
            return Err(SqlError::validation(
                format!(
                    "{name} requires the {what} name as a literal, not an expression: the documents \
                     that a job reads must be known before it starts"
                ),
                span,
            ));
        }
        let bound = build(&name, args, span)?;
        Ok(if self.ctx.legacy.parses_only_millis { super::infer::limit_to_millis(bound) } else { bound })
    }
}

/// The path to the least deeply nested field called `name` in a ROW. Returns `None` if there is no such
/// field, or if there are several at that depth. As in Flink, `r.city` is short for `r.address.city`.
fn path_to_field(row: &streamkeeper_types::schema::DataType, name: &str) -> Option<Vec<String>> {
    let mut level = vec![(Vec::new(), row)];
    while !level.is_empty() {
        let mut fields = Vec::new();
        for (path, data_type) in level {
            let TypeKind::Row(inner) = &data_type.kind else { continue };
            for field in inner {
                fields
                    .push(([path.as_slice(), std::slice::from_ref(&field.name)].concat(), &field.data_type));
            }
        }
        let mut found = fields.iter().filter(|(path, _)| path.last().is_some_and(|last| last == name));
        if let Some((path, _)) = found.next() {
            return found.next().is_none().then(|| path.clone());
        }
        level = fields;
    }
    None
}

/// The name of the field that `row['name']` or `row[position]` selects; `None` if `row` is not a ROW.
fn subscripted_field(row: &ScalarExpr, index: &Ast) -> Result<Option<String>, SqlError> {
    let TypeKind::Row(fields) = &row.data_type().kind else { return Ok(None) };
    let field = match index {
        Ast::Value(literal) => match &literal.value {
            ast::Value::SingleQuotedString(name) => fields.iter().find(|field| field.name == *name),
            other => other.to_string().parse::<usize>().ok().and_then(|at| fields.get(at.checked_sub(1)?)),
        },
        _ => None,
    };
    field.map(|field| Some(field.name.clone())).ok_or_else(|| {
        let message = format!(
            "Unknown field {index} of {}; the subscript of a ROW must be a literal: the name of a field, or \
             its position from 1",
            row.data_type().kind
        );
        SqlError::validation(message, index.span())
    })
}

/// Whether the function can be called without parentheses, like CURRENT_DATE.
fn is_niladic(name: &str) -> bool {
    lookup(&name.to_uppercase()).is_some_and(|function| function.bare)
}

fn build(name: &str, mut args: Vec<ScalarExpr>, span: Span) -> Result<ScalarExpr, SqlError> {
    // In `FROM_UNIXTIME(millis / 1000)`, the quotient of an inferred integer is a DOUBLE.
    if let ("FROM_UNIXTIME", [seconds, ..]) = (name, &mut args[..])
        && seconds.data_type().kind == TypeKind::Double
    {
        *seconds = cast(seconds.clone(), TypeKind::BigInt.into(), false).map_err(|e| e.at(span))?;
    }

    let string_column_name = |arg: &ScalarExpr| match arg {
        ScalarExpr::Column { name, data_type, .. } if is_string(&data_type.kind) => Some(name.clone()),
        _ => None,
    };
    let column = args.iter().find_map(string_column_name);
    call(name, args).map_err(|error| match column.and_then(|column| error.string_column_advice(&column)) {
        Some(advice) => SqlError::validation(advice, span),
        None => error.at(span),
    })
}
