//! Binds expressions other than function calls. Most SQL syntax is lowered to function calls and a few
//! [expression kinds](ExprKind).

use std::sync::Arc;

use sqlparser::ast::{
    self, AccessExpr, BinaryOperator, CastKind, Expr as Ast, InTarget, Subscript, UnaryOperator,
};
use streamkeeper_sql_parser::parser::column_name;

use super::{Binder, check_supported};
use crate::names::{fold_identifier, split_schema_and_name};
use crate::plan::{Expr, ExprKind, Query};
use crate::{Error, Result, Type, Value, error, unsupported};

const MAX_PARAMETERS: usize = 65_535;

fn boolean_expr(kind: ExprKind, args: impl Into<Vec<Expr>>) -> Expr {
    Expr::new(kind, args, Type::BOOL)
}

fn undefined_operator_error(left: Type, operator: &str, right: Type) -> Error {
    error("42883", format!("operator does not exist: {} {operator} {}", left.name(), right.name()))
}

fn array_of(element: Type) -> Result<Type> {
    element.array().ok_or_else(|| unsupported(format_args!("an array of {}", element.name())))
}

fn integer_literal(digits: &str) -> Result<Expr> {
    let number: i64 = digits.parse().map_err(|_| unsupported("a value of type numeric"))?;
    Ok(Expr::constant(number, if i32::try_from(number).is_ok() { Type::INT4 } else { Type::INT8 }))
}

impl Binder {
    pub(super) fn bind_expr(&mut self, expr: &Ast) -> Result<Expr> {
        // Bind binary operators here, because operator chains form the deepest trees and must avoid the large
        // stack frame of `bind_non_binary_expr`.
        self.with_depth_limit(|binder| match expr {
            Ast::BinaryOp { left, op: op @ (BinaryOperator::And | BinaryOperator::Or), right } => {
                let (name, kind) =
                    if *op == BinaryOperator::And { ("AND", ExprKind::And) } else { ("OR", ExprKind::Or) };
                Ok(boolean_expr(
                    kind,
                    [
                        binder.expr_of_type(name, left, Type::BOOL)?,
                        binder.expr_of_type(name, right, Type::BOOL)?,
                    ],
                ))
            }
            Ast::BinaryOp { left, op, right } => {
                let left = binder.bind_expr(left)?;
                let right = binder.bind_expr(right)?;
                binder.bind_operator(left, &op.to_string(), right)
            }
            _ => binder.bind_non_binary_expr(expr),
        })
    }

    pub(super) fn bind_exprs<'a>(&mut self, exprs: impl IntoIterator<Item = &'a Ast>) -> Result<Vec<Expr>> {
        exprs.into_iter().map(|expr| self.bind_expr(expr)).collect()
    }

    fn bind_non_binary_expr(&mut self, node: &Ast) -> Result<Expr> {
        match node {
            Ast::Identifier(ident) => match fold_identifier(ident).as_str() {
                name @ ("current_schema" | "current_role") if ident.quote_style.is_none() => {
                    self.resolve_overload(name, Vec::new())
                }
                name => self.resolve_column(None, name),
            },
            Ast::CompoundIdentifier(idents) => {
                self.bind_column_reference(&idents.iter().map(fold_identifier).collect::<Vec<_>>())
            }
            Ast::CompoundFieldAccess { root, access_chain } => self.bind_access_chain(root, access_chain),
            Ast::Value(value) => self.bind_literal(&value.value),
            Ast::Nested(expr) => self.bind_expr(expr),
            Ast::Collate { expr, collation } => match split_schema_and_name(collation).1.as_str() {
                "default" | "C" | "POSIX" => self.bind_expr(expr),
                name => {
                    Err(error("42704", format!("collation \"{name}\" for encoding \"UTF8\" does not exist")))
                }
            },
            Ast::Cast { kind: CastKind::Cast | CastKind::DoubleColon, expr, data_type, format: None } => {
                self.bind_explicit_cast(expr, data_type)
            }
            Ast::TypedString(typed) => {
                self.bind_explicit_cast(&Ast::Value(typed.value.clone()), &typed.data_type)
            }
            Ast::Interval(ast::Interval { value, leading_field: None, .. }) => {
                let text = self.bind_expr(value)?;
                self.cast(text, Type::INTERVAL)
            }
            Ast::UnaryOp { op: UnaryOperator::Not, expr } => {
                Ok(self.expr_of_type("NOT", expr, Type::BOOL)?.negated_if(true))
            }
            Ast::UnaryOp { op: op @ (UnaryOperator::Minus | UnaryOperator::Plus), expr } => match &**expr {
                Ast::Value(ast::ValueWithSpan { value: ast::Value::Number(digits, _), .. }) => {
                    integer_literal(&format!("{op}{digits}"))
                }
                _ => {
                    let expr = self.bind_expr(expr)?;
                    self.bind_operator(Expr::constant(0, Type::INT2), &op.to_string(), expr)
                }
            },
            Ast::IsNull(expr) | Ast::IsNotNull(expr) => {
                Ok(boolean_expr(ExprKind::IsNull, [self.bind_expr(expr)?])
                    .negated_if(matches!(node, Ast::IsNotNull(_))))
            }
            Ast::IsTrue(expr) | Ast::IsNotTrue(expr) | Ast::IsFalse(expr) | Ast::IsNotFalse(expr) => {
                let test = self
                    .expr_of_type("IS", expr, Type::BOOL)?
                    .negated_if(matches!(node, Ast::IsFalse(_) | Ast::IsNotFalse(_)));
                let holds = boolean_expr(ExprKind::Coalesce, [test, Expr::constant(false, Type::BOOL)]);
                Ok(holds.negated_if(matches!(node, Ast::IsNotTrue(_) | Ast::IsNotFalse(_))))
            }
            Ast::IsDistinctFrom(left, right) | Ast::IsNotDistinctFrom(left, right) => {
                let left = self.bind_expr(left)?;
                let right = self.bind_expr(right)?;
                let operands = self.cast_for_comparison(left, "=", right)?;
                Ok(self
                    .resolve_overload("_is_same", operands.into())?
                    .negated_if(matches!(node, Ast::IsDistinctFrom(..))))
            }
            Ast::Between { expr, negated, low, high } => {
                let value = self.bind_expr(expr)?;
                let low = self.bind_expr(low)?;
                let high = self.bind_expr(high)?;
                let copied = self.copy_expr(&value)?;
                let bounds = [self.bind_operator(value, ">=", low)?, self.bind_operator(copied, "<=", high)?];
                Ok(boolean_expr(ExprKind::And, bounds).negated_if(*negated))
            }
            Ast::In { expr, target: InTarget::List(list), negated, .. } => {
                let value = self.bind_expr(expr)?;
                let list = self.bind_exprs(list)?;
                let widen = |to: Type, item: &Expr| {
                    to.common_type(item.data_type)
                        .ok_or_else(|| undefined_operator_error(to, "=", item.data_type))
                };
                let to = super::unknown_as_text(list.iter().try_fold(value.data_type, widen)?);
                let list = list.into_iter().map(|item| self.cast(item, to)).collect::<Result<Vec<_>>>()?;
                Ok(self
                    .bind_quantified_comparison(
                        value,
                        "=",
                        Expr::new(ExprKind::Array, list, array_of(to)?),
                        false,
                    )?
                    .negated_if(*negated))
            }
            Ast::In { expr, target: InTarget::Subquery(subquery), negated, .. } => {
                let value = self.bind_expr(expr)?;
                let array = self.bind_array_subquery(subquery)?;
                Ok(self.bind_quantified_comparison(value, "=", array, false)?.negated_if(*negated))
            }
            Ast::AnyOp { left, compare_op, right, .. } | Ast::AllOp { left, compare_op, right } => {
                let value = self.bind_expr(left)?;
                let array = if let Ast::Subquery(query) = &**right {
                    self.bind_array_subquery(query)?
                } else {
                    self.bind_expr(right)?
                };
                self.bind_quantified_comparison(
                    value,
                    &compare_op.to_string(),
                    array,
                    matches!(node, Ast::AllOp { .. }),
                )
            }
            Ast::Like { negated, any: false, expr, pattern, escape_char }
            | Ast::ILike { negated, any: false, expr, pattern, escape_char } => {
                let args = self.bind_exprs([&**expr, pattern].into_iter().chain(escape_char.as_deref()))?;
                Ok(self
                    .resolve_overload(if matches!(node, Ast::Like { .. }) { "~~" } else { "~~*" }, args)?
                    .negated_if(*negated))
            }
            Ast::Case { operand, conditions, else_result, .. } => {
                self.bind_case(operand.as_deref(), conditions, else_result.as_deref())
            }
            Ast::Array(array) => {
                let items = self.bind_exprs(&array.elem)?;
                let (items, element) = self.unify("ARRAY", items)?;
                Ok(Expr::new(ExprKind::Array, items, array_of(element)?))
            }
            Ast::Exists { subquery, negated } => {
                Ok(boolean_expr(ExprKind::Exists(self.bind_query(subquery)?), []).negated_if(*negated))
            }
            Ast::Subquery(query) => self
                .single_column_subquery(query)
                .map(|(query, value_type)| Expr::new(ExprKind::Scalar(query), [], value_type)),
            Ast::Function(function) => self.bind_function(function),
            Ast::Position { expr, r#in } => self.bind_call("strpos", [&**r#in, expr]),
            Ast::Substring { expr, substring_from: Some(from), substring_for, .. } => self
                .bind_call(&column_name(node), [&**expr, from].into_iter().chain(substring_for.as_deref())),
            Ast::Trim { expr, trim_what, trim_characters, .. } => {
                let args =
                    [&**expr].into_iter().chain(trim_what.as_deref()).chain(trim_characters.iter().flatten());
                self.bind_call(&column_name(node), args)
            }
            _ => Err(unsupported(node)),
        }
    }

    fn bind_call<'a>(&mut self, name: &str, args: impl IntoIterator<Item = &'a Ast>) -> Result<Expr> {
        let args = self.bind_exprs(args)?;
        self.resolve_overload(name, args)
    }

    fn bind_explicit_cast(&mut self, expr: &Ast, data_type: &ast::DataType) -> Result<Expr> {
        let name = data_type.to_string();
        if name.eq_ignore_ascii_case("char") {
            // Support casts to `char`, because Metabase compares `"char"` columns with such values.
            let text = self.bind_expr(expr).and_then(|expr| self.cast(expr, Type::TEXT))?;
            self.needs_system_table = true;
            return self.resolve_overload("_first_character", vec![text]);
        }
        let to = if name.contains('(') { None } else { Type::from_sql_name(&name) };
        let to = to.ok_or_else(|| unsupported(format_args!("type {name}")))?;
        self.needs_system_table |= to == Type::JSON;
        let expr = match (expr, to.element()) {
            (Ast::Array(array), Some(element)) => {
                let items = self.bind_exprs(&array.elem)?.into_iter().map(|item| self.cast(item, element));
                Expr::new(ExprKind::Array, items.collect::<Result<Vec<_>>>()?, array_of(element)?)
            }
            _ => self.bind_expr(expr)?,
        };
        self.cast(expr, to)
    }

    fn bind_literal(&mut self, value: &ast::Value) -> Result<Expr> {
        match value {
            ast::Value::Null => Ok(Expr::constant(Value::Null, Type::UNKNOWN)),
            ast::Value::Boolean(flag) => Ok(Expr::constant(*flag, Type::BOOL)),
            ast::Value::Number(digits, _) => integer_literal(digits),
            ast::Value::SingleQuotedString(text)
            | ast::Value::EscapedStringLiteral(text)
            | ast::Value::UnicodeStringLiteral(text)
            | ast::Value::DollarQuotedString(ast::DollarQuotedString { value: text, .. }) => {
                Ok(Expr::constant(text.as_str(), Type::UNKNOWN))
            }
            ast::Value::Placeholder(name) => {
                let number = name.strip_prefix('$').and_then(|digits| digits.parse().ok());
                let number = number.filter(|number| (1..=MAX_PARAMETERS).contains(number));
                let number = number.ok_or_else(|| error("42P02", format!("there is no parameter {name}")))?;
                self.parameters.resize(self.parameters.len().max(number), Type::UNKNOWN);
                Ok(Expr::new(
                    ExprKind::Parameter(number - 1),
                    [],
                    check_supported(self.parameters[number - 1])?,
                ))
            }
            _ => Err(unsupported(value)),
        }
    }

    fn bind_column_reference(&mut self, parts: &[String]) -> Result<Expr> {
        let name = parts.last().map_or("", String::as_str);
        self.resolve_column(parts.iter().rev().nth(1).map(String::as_str), name)
    }

    fn bind_access_chain(&mut self, root: &Ast, mut chain: &[AccessExpr]) -> Result<Expr> {
        self.charge_nodes(chain.len() * 1_000)?;
        let mut expr = if let Ast::Identifier(first) = root {
            let mut parts = vec![fold_identifier(first)];
            while let [AccessExpr::Dot(Ast::Identifier(next)), rest @ ..] = chain {
                parts.push(fold_identifier(next));
                chain = rest;
            }
            self.bind_column_reference(&parts)?
        } else {
            self.bind_expr(root)?
        };

        for access in chain {
            expr = match access {
                AccessExpr::Subscript(Subscript::Index { index }) => {
                    let index = self.expr_of_type("a subscript", index, Type::INT8)?;
                    self.resolve_overload("_element", vec![expr, index])?
                }
                // Accept only the fields of `_pg_expandarray`: no other function returns records, and this
                // interpreter supports it only for integer arrays.
                AccessExpr::Dot(Ast::Identifier(field)) if expr.data_type == Type::RECORD => {
                    match fold_identifier(field).as_str() {
                        "x" => self.resolve_overload("_value", vec![expr])?,
                        "n" => self.resolve_overload("_number", vec![expr])?,
                        name => {
                            return Err(error(
                                "42703",
                                format!("could not identify column \"{name}\" in record data type"),
                            ));
                        }
                    }
                }
                _ => return Err(unsupported(access)),
            };
        }
        Ok(expr)
    }

    fn bind_case(
        &mut self,
        operand: Option<&Ast>,
        whens: &[ast::CaseWhen],
        otherwise: Option<&Ast>,
    ) -> Result<Expr> {
        let operand = operand.map(|operand| self.bind_expr(operand)).transpose()?;
        let mut results = self.bind_exprs(whens.iter().map(|when| &when.result).chain(otherwise))?;
        results.resize(whens.len() + 1, Expr::constant(Value::Null, Type::UNKNOWN));
        let (results, data_type) = self.unify("CASE", results)?;

        let mut args = Vec::new();
        for (position, result) in results.into_iter().enumerate() {
            match (whens.get(position), &operand) {
                (Some(when), Some(operand)) => {
                    let left = self.copy_expr(operand)?;
                    let right = self.bind_expr(&when.condition)?;
                    args.push(self.bind_operator(left, "=", right)?);
                }
                (Some(when), None) => {
                    args.push(self.expr_of_type("CASE/WHEN", &when.condition, Type::BOOL)?)
                }
                (None, _) => {}
            }
            args.push(result);
        }
        Ok(Expr::new(ExprKind::Case, args, data_type))
    }

    fn single_column_subquery(&mut self, query: &ast::Query) -> Result<(Arc<Query>, Type)> {
        let query = self.bind_query(query)?;
        let [(_, data_type)] = query.columns[..] else {
            return Err(error("42601", "subquery must return only one column"));
        };
        Ok((query, data_type))
    }

    /// Binds `ARRAY(SELECT …)`.
    pub(super) fn bind_array_subquery(&mut self, query: &ast::Query) -> Result<Expr> {
        let (query, element) = self.single_column_subquery(query)?;
        Ok(Expr::new(ExprKind::Collect(query), [], array_of(element)?))
    }

    /// Binds `value operator ANY (array)`, or `ALL` if `is_all` is set.
    fn bind_quantified_comparison(
        &mut self,
        value: Expr,
        operator: &str,
        array: Expr,
        is_all: bool,
    ) -> Result<Expr> {
        let element = match array.data_type {
            Type::UNKNOWN => super::unknown_as_text(value.data_type),
            other => other
                .element()
                .ok_or_else(|| error("42809", "op ANY/ALL (array) requires array on right side"))?,
        };

        let id = self.next_id();
        if operator == if is_all { "<>" } else { "=" } {
            let to = value
                .data_type
                .common_type(element)
                .ok_or_else(|| undefined_operator_error(value.data_type, operator, element))?;
            let value = self.cast(value, to)?;
            let array = self.cast(array, array_of(to)?)?;
            return Ok(boolean_expr(
                ExprKind::In(array.registers_read().is_empty().then_some(id)),
                [value, array],
            )
            .negated_if(is_all));
        }
        let array = self.cast(array, array_of(element)?)?;
        let test = self.bind_operator(value, operator, Expr::column(id, 0, element))?;
        Ok(boolean_expr(ExprKind::Any(id), [array, test.negated_if(is_all)]).negated_if(is_all))
    }

    fn cast_for_comparison(&mut self, left: Expr, operator: &str, right: Expr) -> Result<[Expr; 2]> {
        let to = left.data_type.common_type(right.data_type).filter(|to| *to != Type::JSON);
        let to = super::unknown_as_text(
            to.ok_or_else(|| undefined_operator_error(left.data_type, operator, right.data_type))?,
        );
        // Skip the cast for values of the same type family, which compare directly.
        let mut cast_operand = |expr: Expr| {
            let from = expr.data_type;
            let is_same_family =
                (from.is_string() && to.is_string()) || (from.is_integer() && to.is_integer());
            if is_same_family { Ok(expr) } else { self.cast(expr, to) }
        };
        Ok([cast_operand(left)?, cast_operand(right)?])
    }

    pub(super) fn bind_operator(&mut self, left: Expr, operator: &str, right: Expr) -> Result<Expr> {
        let left_type = left.data_type;
        let right_type = right.data_type;
        let undefined = || undefined_operator_error(left_type, operator, right_type);
        match operator {
            "=" | "<>" | "<" | "<=" | ">" | ">=" => {
                let outcomes = ['<', '=', '>'].map(|sign| operator.contains(sign));
                Ok(boolean_expr(
                    ExprKind::Compare(outcomes),
                    self.cast_for_comparison(left, operator, right)?,
                ))
            }
            "+" | "-"
                if left_type == Type::TIMESTAMPTZ
                    && (right_type == Type::INTERVAL || right_type == left_type && operator == "-") =>
            {
                let sign = if operator == "+" { '+' } else { '-' };
                let to = if right_type == left_type { Type::INTERVAL } else { left_type };
                Ok(Expr::new(ExprKind::Arithmetic(sign), [left, right], to))
            }
            "+" | "-" | "*" | "/" | "%" | "&" | "|" => {
                let to =
                    left_type.common_type(right_type).filter(|to| to.is_integer()).ok_or_else(undefined)?;
                let sign = operator.chars().next().unwrap_or_default();
                Ok(Expr::new(ExprKind::Arithmetic(sign), [self.cast(left, to)?, self.cast(right, to)?], to))
            }
            "||" if left_type.element().or(right_type.element()).is_some() => {
                let as_array = |expr: Expr| match expr.data_type {
                    value_type if value_type == Type::UNKNOWN || value_type.element().is_some() => Ok(expr),
                    value_type => Ok(Expr::new(ExprKind::Array, [expr], array_of(value_type)?)),
                };
                let (operands, _) =
                    self.unify("||", vec![as_array(left)?, as_array(right)?]).map_err(|_| undefined())?;
                self.resolve_overload("array_cat", operands)
            }
            "||" if left_type.coerces_to(Type::TEXT) || right_type.coerces_to(Type::TEXT) => {
                let operands = vec![self.cast(left, Type::TEXT)?, self.cast(right, Type::TEXT)?];
                self.resolve_overload("textcat", operands)
            }
            "~" | "~*" | "~~" | "~~*" | "!~" | "!~*" | "!~~" | "!~~*" => {
                let matches = self
                    .resolve_overload(operator.trim_start_matches('!'), vec![left, right])
                    .map_err(|_| undefined())?;
                Ok(matches.negated_if(operator.starts_with('!')))
            }
            _ => Err(undefined()),
        }
    }
}
