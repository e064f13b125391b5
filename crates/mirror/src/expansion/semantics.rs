//! Rewrites an expression of Flink CDC 3.6 as the Flink SQL that has the same values.
//!
//! Flink CDC evaluates transforms as Java: a comparison is never NULL, and a cast rarely fails. Where it throws
//! an exception for NULL, as in `UPPER(name)`, SQL's result applies. An integer that overflows is an error here.
//!
//! Invariant: an expression is rewritten only if its result can differ from SQL's. A target is read again
//! whenever its SQL changes.

use std::collections::HashSet;
use std::ops::ControlFlow;

use sqlparser::ast::{
    BinaryOperator, CastKind, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, InTarget,
    Value, visit_expressions,
};
use streamkeeper_sql_parser::parser::to_sql;
use streamkeeper_types::schema::{MAX_LENGTH, TypeKind};

use crate::error::{Error, Result};
use crate::types::ColumnType;

/// Matches the zeros that Java omits at the end of a timestamp with nine fractional digits.
const OMITTED_ZEROS: &str = r"(:00\.0{9}|\.0{9}|0{6}|0{3})$";

/// The replacement of one node, whose operands are already Flink SQL.
pub(super) struct Rewrite {
    pub(super) sql: String,
    /// What a user who expects SQL's result must know.
    pub(super) note: Option<&'static str>,
}

impl Rewrite {
    fn plain(sql: String) -> Self {
        Self { sql, note: None }
    }

    fn noted(sql: String, note: &'static str) -> Self {
        Self { sql, note: Some(note) }
    }
}

/// What a rewrite needs to know about its node.
pub(super) struct Context<'a> {
    /// Whether the node is only tested for being true, so that NULL and false are equivalent.
    pub(super) is_tested: bool,
    /// Whether a column can be NULL.
    pub(super) is_nullable: &'a dyn Fn(&str) -> bool,
    /// The type of a SQL expression, if it is valid.
    pub(super) type_of: &'a dyn Fn(&str) -> Option<TypeKind>,
}

/// The addresses of the nodes that are only tested for being true.
pub(super) fn tested_nodes(root: &Expr, is_filter: bool) -> HashSet<*const Expr> {
    let mut tested = HashSet::new();
    if is_filter {
        tested.insert(std::ptr::from_ref(root));
    }

    // Parents are visited first.
    let ControlFlow::Continue(()) = visit_expressions(root, |node| {
        let is_tested = tested.contains(&std::ptr::from_ref(node));
        let operands: Vec<&Expr> = match node {
            Expr::Nested(inner) if is_tested => vec![inner],
            Expr::BinaryOp { left, op: BinaryOperator::And | BinaryOperator::Or, right } if is_tested => {
                vec![left, right]
            }
            Expr::IsTrue(inner) | Expr::IsNotTrue(inner) => vec![inner],
            Expr::Case { operand: None, conditions, .. } => {
                conditions.iter().map(|when| &when.condition).collect()
            }
            Expr::Function(call) if is_named(call, "IF") => arguments(call).into_iter().take(1).collect(),
            _ => Vec::new(),
        };
        tested.extend(operands.into_iter().map(std::ptr::from_ref));
        ControlFlow::<std::convert::Infallible>::Continue(())
    });
    tested
}

/// Rewrites a node that Flink CDC spells or evaluates differently.
pub(super) fn rewrite(node: &Expr, context: &Context<'_>) -> Result<Option<Rewrite>> {
    use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq, StringConcat};

    Ok(match node {
        Expr::BinaryOp { left, op: op @ (Eq | NotEq), right } => {
            let equality = format!("{} = {}", to_sql(&**left), to_sql(&**right));
            Some(Rewrite::plain(truth_test(&equality, *op == NotEq)))
        }
        Expr::BinaryOp { left, op: Lt | LtEq | Gt | GtEq, right } => {
            context.two_valued(&to_sql(node), false, &[left, right])
        }
        Expr::Between { expr, negated, low, high } => {
            let mut positive = node.clone();
            if let Expr::Between { negated, .. } = &mut positive {
                *negated = false;
            }
            context.two_valued(&to_sql(&positive), *negated, &[expr, low, high])
        }
        Expr::In { expr, target: InTarget::List(list), negated, .. } => {
            context.membership(expr, list, *negated)
        }
        Expr::Like { negated, expr, pattern, escape_char: None, .. } => Some(like(expr, pattern, *negated)?),
        Expr::BinaryOp { left, op: StringConcat, right } => context.concatenation(&[left, right]),
        Expr::Cast { kind: CastKind::Cast, expr, .. } => context.cast(node, expr),
        Expr::Function(call) if call.over.is_some() => {
            return Err(Error::invalid("OVER is not supported in a transform"));
        }
        Expr::Function(call) if is_named(call, "CONCAT") => context.concatenation(&arguments(call)),
        Expr::Function(call) if is_named(call, "TIMESTAMP_DIFF") => timestamp_diff(call),
        Expr::Subquery(_) | Expr::In { target: InTarget::Subquery(_), .. } | Expr::Exists { .. } => {
            return Err(Error::invalid("a subquery is not supported in a transform"));
        }
        Expr::CompoundIdentifier(_) => {
            return Err(Error::invalid(format!("write `{node}` without its table")));
        }
        _ => None,
    })
}

fn is_named(call: &Function, name: &str) -> bool {
    call.name.to_string().eq_ignore_ascii_case(name)
}

/// The arguments of a call, or none unless all are plain expressions.
fn arguments(call: &Function) -> Vec<&Expr> {
    let FunctionArguments::List(list) = &call.args else { return Vec::new() };
    let expressions = list.args.iter().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(expression)) => Some(expression),
        _ => None,
    });
    expressions.collect::<Option<_>>().unwrap_or_default()
}

fn truth_test(condition: &str, is_negated: bool) -> String {
    format!("(({condition}) {})", if is_negated { "IS NOT TRUE" } else { "IS TRUE" })
}

fn like(text: &Expr, pattern: &Expr, is_negated: bool) -> Result<Rewrite> {
    let pattern = to_sql(pattern);
    if pattern.contains('%') {
        return Err(Error::invalid(format!(
            "in a pipeline, LIKE searches for a regular expression, so % is no wildcard in {pattern}. Write \
             '^abc' for a prefix, or add ESCAPE '!' for SQL's LIKE"
        )));
    }
    let negation = if is_negated { "NOT " } else { "" };
    Ok(Rewrite::plain(format!("({negation}REGEXP({}, {pattern}))", to_sql(text))))
}

fn timestamp_diff(call: &Function) -> Option<Rewrite> {
    let [unit, from, to] = <[&Expr; 3]>::try_from(arguments(call)).ok()?.map(to_sql);
    Some(Rewrite::plain(format!("TIMESTAMPDIFF({}, {from}, {to})", unit.trim_matches('\''))))
}

fn holds(wide: &TypeKind, narrow: &TypeKind) -> bool {
    ColumnType::from_sql(wide)
        .zip(ColumnType::from_sql(narrow))
        .is_some_and(|(wide, narrow)| wide.holds(&narrow))
}

impl Context<'_> {
    /// Errs on the side of true.
    fn may_be_null(&self, expression: &Expr) -> bool {
        match expression {
            Expr::Value(literal) => literal.value == Value::Null,
            Expr::Identifier(name) => (self.is_nullable)(&name.value),
            Expr::Nested(inner) | Expr::UnaryOp { expr: inner, .. } => self.may_be_null(inner),
            Expr::Cast { expr, data_type, .. } if data_type.to_string() == "STRING" => self.may_be_null(expr),
            // Their operands are already rewritten.
            Expr::BinaryOp { op: BinaryOperator::StringConcat, .. } => false,
            Expr::Function(call) if is_named(call, "CONCAT") => false,
            Expr::Function(call) if is_named(call, "COALESCE") || is_named(call, "IFNULL") => {
                arguments(call).into_iter().all(|argument| self.may_be_null(argument))
            }
            _ => true,
        }
    }

    /// Makes a predicate false for NULL, before it is negated.
    fn two_valued(&self, predicate: &str, is_negated: bool, operands: &[&Expr]) -> Option<Rewrite> {
        let has_null = operands.iter().any(|operand| self.may_be_null(operand));
        if !has_null || (self.is_tested && !is_negated) {
            return None;
        }
        let note = if is_negated {
            "NOT IN and NOT BETWEEN are true for NULL"
        } else {
            "a comparison with NULL is false and its negation is true"
        };
        Some(Rewrite::noted(truth_test(predicate, is_negated), note))
    }

    fn membership(&self, value: &Expr, list: &[Expr], is_negated: bool) -> Option<Rewrite> {
        let items = Vec::from_iter(list.iter().map(to_sql));
        let sql = to_sql(value);
        let predicate = format!("{sql} IN ({})", items.join(", "));
        let nullable_items = Vec::from_iter(list.iter().filter(|item| self.may_be_null(item)));
        if nullable_items.is_empty() || !self.may_be_null(value) {
            let operands = Vec::from_iter(nullable_items.into_iter().chain([value]));
            return self.two_valued(&predicate, is_negated, &operands);
        }

        let null_tests = nullable_items.into_iter().map(|item| format!("({}) IS NULL", to_sql(item)));
        let has_null = Vec::from_iter(null_tests).join(" OR ");
        let predicate = format!("{predicate} OR (({sql}) IS NULL AND ({has_null}))");
        Some(Rewrite::noted(truth_test(&predicate, is_negated), "IN compares NULL like any other value"))
    }

    fn concatenation(&self, parts: &[&Expr]) -> Option<Rewrite> {
        if !parts.iter().any(|part| self.may_be_null(part)) {
            return None;
        }
        // SQL also concatenates arrays and bytes.
        let is_text = |part: &&Expr| {
            !matches!(
                (self.type_of)(&to_sql(*part)),
                Some(TypeKind::Array(_) | TypeKind::Binary(_) | TypeKind::Varbinary(_))
            )
        };
        if !parts.iter().all(is_text) {
            return None;
        }

        let text = |part: &&Expr| match self.may_be_null(part) {
            true => format!("COALESCE(CAST({} AS STRING), 'null')", to_sql(*part)),
            false => to_sql(*part),
        };
        let sql = format!("({})", Vec::from_iter(parts.iter().map(text)).join(" || "));
        Some(Rewrite::noted(sql, "a concatenation appends the text 'null' for NULL"))
    }

    fn cast(&self, node: &Expr, operand: &Expr) -> Option<Rewrite> {
        use TypeKind::{
            BigInt, Boolean, Char, Decimal, Double, Float, Int, SmallInt, Timestamp, TinyInt, Varchar,
        };

        let mut cast_of_null = node.clone();
        if let Expr::Cast { expr, .. } = &mut cast_of_null {
            **expr = Expr::value(Value::Null);
        }
        let value = to_sql(operand);
        let from = (self.type_of)(&value)?;
        let to = (self.type_of)(&to_sql(&cast_of_null))?;

        let lenient = "CAST returns NULL for a text that is no number";
        let (sql, note) = match (&from, &to) {
            (Char(_) | Varchar(_), BigInt) => (
                format!("COALESCE(TRY_CAST({value} AS BIGINT), CAST(TRY_CAST({value} AS DOUBLE) AS BIGINT))"),
                lenient,
            ),
            (Char(_) | Varchar(_), TinyInt | SmallInt | Int) => {
                (format!("CAST(TRY_CAST({value} AS DOUBLE) AS {to})"), lenient)
            }
            (Char(_) | Varchar(_), Float | Double | Decimal { .. }) => {
                (format!("TRY_CAST({value} AS {to})"), lenient)
            }
            (Char(_) | Varchar(_), Boolean) => {
                (format!("(LOWER({value}) = 'true')"), "CAST returns false for any text other than 'true'")
            }
            (_, Decimal { .. }) if from != Boolean && !holds(&to, &from) => (
                format!("TRY_CAST({value} AS {to})"),
                "CAST returns NULL for a number that a DECIMAL cannot hold",
            ),
            (Boolean, Char(_) | Varchar(_)) => {
                (format!("LOWER(CAST({value} AS STRING))"), "CAST writes a BOOLEAN in lower case")
            }
            (Timestamp(_), Char(_) | Varchar(_)) => {
                let text = format!("REPLACE(CAST(CAST({value} AS TIMESTAMP(9)) AS STRING), ' ', 'T')");
                (
                    format!("REGEXP_REPLACE({text}, '{OMITTED_ZEROS}', '')"),
                    "CAST writes a TIMESTAMP in ISO 8601",
                )
            }
            (_, Char(_) | Varchar(_)) if to != Varchar(MAX_LENGTH) => {
                (format!("CAST({value} AS STRING)"), "CAST neither truncates nor pads")
            }
            _ => return None,
        };
        Some(Rewrite::noted(sql, note))
    }
}
