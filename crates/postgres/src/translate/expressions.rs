//! Translates operators, casts and functions, bottom-up.
//!
//! Type-dependent translations are deferred to the engine, as calls whose names start with
//! [`POSTGRES_PREFIX`]. Functions that are not listed here are passed through to Flink SQL.

use sqlparser::ast::{
    BinaryOperator as Op, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident,
    ObjectName, Value,
};
use streamkeeper_pg_catalog::Type;
use streamkeeper_sql::expr::parameter::POSTGRES_PREFIX;
use streamkeeper_types::schema::TypeKind;

use super::{Rewriter, SLOT_DELIMITER, Slot, SlotRole, SlotSource, given_kind, raw};
use crate::error::{Result, error, unsupported};
use crate::values::{kind_of, not_utf8, type_named};

fn list<'a>(all: impl IntoIterator<Item = &'a Expr>) -> String {
    all.into_iter().map(Expr::to_string).collect::<Vec<_>>().join(", ")
}

/// A call of what has this name in PostgreSQL.
fn typed<'a>(name: &str, args: impl IntoIterator<Item = &'a Expr>) -> Expr {
    raw(format!("`{POSTGRES_PREFIX}{name}`({})", list(args)))
}

fn negated(is_negated: bool, text: String) -> Expr {
    raw(if is_negated { format!("(NOT {text})") } else { text })
}

/// Whether it is a long chain such as `a + b + …`. As calls its links nest, which the engine allows far less of.
fn is_long(expr: &Expr) -> bool {
    const LONG_CHAIN_LENGTH: usize = 12;
    match expr {
        Expr::BinaryOp { op, .. } => matches!(op, Op::Plus | Op::Minus | Op::Divide | Op::StringConcat),
        Expr::Value(value) => {
            matches!(&value.value, Value::Placeholder(text) if text.split('(').take_while(|call| call.contains(POSTGRES_PREFIX)).count() >= LONG_CHAIN_LENGTH)
        }
        _ => false,
    }
}

impl Rewriter<'_> {
    pub(super) fn expression(&mut self, expr: Expr) -> Result<Expr> {
        Ok(match expr {
            Expr::Value(value) => self.value(value.value)?,
            Expr::TypedString(typed) => {
                let value = self.value(typed.value.value)?;
                self.cast(value, &typed.data_type)?
            }
            Expr::Interval(interval) => {
                let slot = self
                    .slot(&interval.value)
                    .filter(|_| interval.last_field.is_none())
                    .ok_or_else(|| unsupported("this form of INTERVAL"))?;
                if let (SlotSource::Literal(text), Some(unit)) = (&mut slot.source, interval.leading_field) {
                    *text += &format!(" {unit}");
                }
                (slot.role, slot.kind) = (SlotRole::Value, Some(TypeKind::IntervalDayTime));
                *interval.value
            }
            Expr::Cast { expr, data_type, .. } => self.cast(*expr, &data_type)?,
            Expr::BinaryOp { left, op, right } => self.binary(left, op, right),
            Expr::Between { expr, negated, low, high } => {
                self.beside([&*expr, &*low, &*high]);
                typed(if negated { "NOT BETWEEN" } else { "BETWEEN" }, [&*expr, &*low, &*high])
            }
            Expr::InList { expr: ref value, ref list, .. } => {
                self.beside(list.iter().chain([&**value]));
                expr
            }
            Expr::IsDistinctFrom(ref left, ref right) | Expr::IsNotDistinctFrom(ref left, ref right) => {
                self.beside([&**left, &**right]);
                expr
            }
            Expr::AnyOp { left, compare_op: Op::Eq, right, .. } => self.any(*left, *right, false),
            Expr::AllOp { left, compare_op: Op::NotEq, right } => self.any(*left, *right, true),
            Expr::Like { negated: not, expr, pattern, escape_char, any: false } => {
                negated(not, like(&expr, &pattern, escape_char.as_deref(), ""))
            }
            Expr::ILike { negated: not, expr, pattern, escape_char, any: false } => {
                negated(not, like(&expr, &pattern, escape_char.as_deref(), "LOWER"))
            }
            Expr::Extract { field, expr, .. } => {
                typed("EXTRACT", [&raw(format!("'{}'", field.to_string().replace(['`', '\''], ""))), &*expr])
            }
            Expr::Collate { expr, collation } if matches!(&*collation.to_string(), "`C`" | "`POSIX`") => {
                *expr
            }
            Expr::Identifier(name) if name.value == "`current_schema`" => self.text(self.context.schema)?,
            Expr::Function(function) => self.function(function)?,
            other => other,
        })
    }

    fn value(&mut self, value: Value) -> Result<Expr> {
        let text = match value {
            Value::SingleQuotedString(text)
            | Value::EscapedStringLiteral(text)
            | Value::UnicodeStringLiteral(text)
            | Value::NationalStringLiteral(text) => text,
            Value::DollarQuotedString(quoted) => quoted.value,
            Value::Placeholder(name) => {
                let number =
                    name.strip_prefix('$').and_then(|number| number.parse::<u16>().ok()?.checked_sub(1));
                let at = usize::from(
                    number.ok_or_else(|| error("42P02", format!("there is no parameter {name}")))?,
                );
                self.parameters.resize(self.parameters.len().max(at + 1), Type::UNKNOWN);
                return Ok(self.add(Slot {
                    source: SlotSource::Parameter(at),
                    role: SlotRole::Value,
                    kind: given_kind(self.parameters[at])?,
                }));
            }
            other => return Ok(Expr::value(other)),
        };
        if text.contains(SLOT_DELIMITER) {
            Err(not_utf8())
        } else {
            Ok(self.add(Slot { source: SlotSource::Literal(text), role: SlotRole::Text, kind: None }))
        }
    }

    fn text(&mut self, text: &str) -> Result<Expr> {
        self.value(Value::SingleQuotedString(text.to_owned()))
    }

    /// Strings among these have the type of the others.
    fn beside<'e>(&mut self, operands: impl IntoIterator<Item = &'e Expr>) {
        for operand in operands {
            self.slot(operand).into_iter().for_each(|slot| slot.role = SlotRole::Value);
        }
    }

    fn cast(&mut self, value: Expr, to: &DataType) -> Result<Expr> {
        let missing = || {
            error(
                "42704",
                format!("type \"{}\" does not exist", to.to_string().replace('`', "").to_lowercase()),
            )
        };
        let (data_type, exactly) = type_named(&to.to_string()).ok_or_else(missing)?;
        let kind = kind_of(data_type).ok_or_else(missing)?;
        let mut is_so = false;
        if let Some(slot) = self.slot(&value) {
            slot.role = SlotRole::Value;
            let own = slot.kind.get_or_insert_with(|| kind.clone());
            // Drivers send small numbers in small types.
            if matches!((&*own, &kind), (TypeKind::Array(_), TypeKind::Array(_))) {
                own.clone_from(&kind);
            }
            is_so = *own == kind;
        }
        Ok(match (data_type, exactly) {
            (Type::VARCHAR, Some(exactly)) => raw(format!("CAST({} AS {exactly})", typed("TEXT", [&value]))),
            (_, Some(exactly)) => raw(format!("CAST({value} AS {exactly})")),
            _ if is_so => value,
            (Type::TEXT | Type::VARCHAR, _) => typed("TEXT", [&value]),
            (Type::NUMERIC, _) => typed("NUMERIC", [&value]),
            (Type::INT2 | Type::INT4 | Type::INT8, _) => {
                raw(format!("CAST({} AS {kind})", typed("WHOLE", [&value])))
            }
            _ => raw(format!("CAST({value} AS {kind})")),
        })
    }

    fn binary(&mut self, left: Box<Expr>, op: Op, right: Box<Expr>) -> Expr {
        let both = [&*left, &*right];
        let matches = |flags: &str| format!("REGEXP({left}, '{flags}' || {right})");
        match op {
            Op::Plus | Op::Minus | Op::Divide | Op::StringConcat if is_long(&left) => {
                self.beside(both);
                return Expr::BinaryOp { left, op, right };
            }
            Op::StringConcat => return typed("||", both),
            Op::PGRegexMatch | Op::PGRegexNotMatch => {
                return negated(op == Op::PGRegexNotMatch, matches("(?s)"));
            }
            Op::PGRegexIMatch | Op::PGRegexNotIMatch => {
                return negated(op == Op::PGRegexNotIMatch, matches("(?is)"));
            }
            _ => self.beside(both),
        }
        match op {
            Op::PGExp => raw(format!("POWER({left}, {right})")),
            Op::Eq
            | Op::NotEq
            | Op::Lt
            | Op::LtEq
            | Op::Gt
            | Op::GtEq
            | Op::Plus
            | Op::Minus
            | Op::Divide => typed(&op.to_string(), both),
            _ => Expr::BinaryOp { left, op, right },
        }
    }

    /// `value = ANY (all)`, or the opposite.
    fn any(&mut self, value: Expr, all: Expr, is_negated: bool) -> Expr {
        if let Some(slot) = self.slot(&all) {
            slot.role = SlotRole::Elements;
            if let Some(TypeKind::Array(element)) = &slot.kind {
                slot.kind = Some(element.kind.clone());
            }
            let has_any = Slot { role: SlotRole::HasElements, ..slot.clone() };
            return negated(is_negated, format!("({value} IN ({all}) AND {})", self.add(has_any)));
        }
        match all {
            Expr::Subquery(subquery) => {
                Expr::InSubquery { expr: Box::new(value), subquery, negated: is_negated }
            }
            Expr::Array(array) => {
                self.beside(&array.elem);
                Expr::InList { expr: Box::new(value), list: array.elem, negated: is_negated }
            }
            _ => negated(is_negated, format!("ARRAY_CONTAINS({all}, {value})")),
        }
    }

    fn function(&mut self, mut function: Function) -> Result<Expr> {
        let whole = function.name.to_string().replace('`', "").to_lowercase();
        let name = whole.trim_start_matches("pg_catalog.");
        let mut args: Vec<&mut Expr> = Vec::new();
        if let FunctionArguments::List(all) = &mut function.args {
            args.extend(all.args.iter_mut().filter_map(|arg| {
                if let FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) = arg { Some(arg) } else { None }
            }));
        }
        let texts =
            |args: &[&mut Expr]| list(&args.iter().map(|arg| typed("TEXT", [&**arg])).collect::<Vec<_>>());
        let is_global = |slot: Option<&mut Slot>| {
            slot.is_some_and(|slot| matches!(&slot.source, SlotSource::Literal(flags) if flags == "g"))
        };
        let called = match (name, &mut args[..]) {
            ("current_user" | "session_user" | "user", []) => return self.text(self.context.user),
            ("current_database" | "current_catalog", []) => return self.text(self.context.database),
            ("current_schema", []) => return self.text(self.context.schema),
            ("concat", all) => return Ok(raw(format!("CONCAT_WS('', {})", texts(all)))),
            ("concat_ws", all) => return Ok(raw(format!("CONCAT_WS({})", texts(all)))),
            ("greatest" | "least", all) => {
                self.beside(all.iter().map(|arg| &**arg));
                return Ok(raw(format!(
                    "ARRAY_{}(ARRAY[{}])",
                    if name == "least" { "MIN" } else { "MAX" },
                    list(all.iter().map(|arg| &**arg))
                )));
            }
            ("date_trunc", [unit, time]) => return Ok(typed("DATE_TRUNC", [&**unit, &**time])),
            ("date_part", [unit, time]) => {
                return Ok(raw(format!("CAST({} AS DOUBLE)", typed("EXTRACT", [&**unit, &**time]))));
            }
            ("date", [time]) => return Ok(raw(format!("CAST({time} AS DATE)"))),
            ("to_timestamp", [seconds]) => {
                return Ok(raw(format!(
                    "TO_TIMESTAMP_LTZ(CAST(ROUND(CAST({seconds} AS DOUBLE) * 1000) AS BIGINT), 3)"
                )));
            }
            ("round", [number]) => return Ok(typed("ROUND", [&**number])),
            ("regexp_replace", [text, pattern, by, flags])
                if is_global(self.slot(flags)) && self.slot(by).is_some_and(is_plain) =>
            {
                return Ok(raw(format!("REGEXP_REPLACE({text}, {pattern}, {by})")));
            }
            ("regexp_replace", _) => {
                return Err(unsupported("regexp_replace without the flag 'g', or with group references,"));
            }
            ("to_timestamp" | "to_date" | "to_char", _) => {
                return Err(unsupported(format_args!("{name} with a pattern")));
            }
            (
                "sum" | "avg" | "stddev" | "stddev_pop" | "stddev_samp" | "variance" | "var_pop" | "var_samp",
                [value],
            ) => {
                **value = typed(if name == "sum" { "SUMMED" } else { "AVERAGED" }, [&**value]);
                name
            }
            ("coalesce" | "nullif", [_, others @ ..]) => {
                self.beside(others.iter().map(|arg| &**arg));
                name
            }
            ("log", [_]) => "log10",
            ("length", _) => "char_length",
            ("strpos", _) => "instr",
            ("starts_with", _) => "startswith",
            ("trunc", _) => "truncate",
            ("pow", _) => "power",
            ("random", _) => "rand",
            ("string_agg", _) => "listagg",
            ("bool_and" | "every", _) => "min",
            ("bool_or", _) => "max",
            ("transaction_timestamp" | "statement_timestamp" | "clock_timestamp", _) => "now",
            _ => name,
        };
        if called.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            function.name = ObjectName::from(vec![Ident::new(called)]);
        }
        Ok(Expr::Function(function))
    }
}

/// Whether a replacement means the same in both languages.
fn is_plain(slot: &mut Slot) -> bool {
    matches!(&slot.source, SlotSource::Literal(text) if !text.contains(['\\', '$']))
}

/// With `each` applied to both sides.
fn like(text: &Expr, pattern: &Expr, escape: Option<&Expr>, each: &str) -> String {
    format!(
        "({each}({text}) LIKE {each}({pattern}) ESCAPE {})",
        escape.map_or("'\\'".to_owned(), Expr::to_string)
    )
}
