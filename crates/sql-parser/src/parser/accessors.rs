//! Accessors for Flink constructs that have no node of their own in `sqlparser`'s AST. [`super::dialect`]
//! encodes them.

use sqlparser::ast::{BinaryOperator, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Value};

/// The elements of `MAP[key, value, …]`.
pub fn map_elements(expr: &Expr) -> Option<&[Expr]> {
    match expr {
        Expr::Prefixed { prefix, value } if is_keyword(prefix, "MAP") => match &**value {
            Expr::Array(array) => Some(&array.elem),
            _ => None,
        },
        _ => None,
    }
}

/// Splits an expression from its JSON function clauses, which are returned in source order: `RETURNING t` is
/// `("RETURNING", t)`, `NULL ON EMPTY` is `("NULL ON", EMPTY)`, `DEFAULT 1 ON EMPTY` is
/// `("DEFAULT", 1 with the clause ("ON", EMPTY))`, `WITHOUT WRAPPER` is `("WITHOUT", WRAPPER)`.
pub fn clauses(expr: &Expr) -> (&Expr, Vec<(&str, &Expr)>) {
    let mut found = Vec::new();
    let mut rest = expr;
    while let Expr::BinaryOp { left, op: BinaryOperator::Custom(words), right } = rest {
        found.push((words.as_str(), &**right));
        rest = left;
    }
    found.reverse();
    (rest, found)
}

/// Rewrites the unit of `TIMESTAMPDIFF(SECOND, a, b)` to a string literal, so that it is not resolved as a
/// column.
pub fn quote_time_unit(expr: &mut Expr) {
    let Expr::Function(function) = expr else { return };
    let name = function.name.to_string().to_ascii_uppercase();
    if let ("TIMESTAMPADD" | "TIMESTAMPDIFF", FunctionArguments::List(list)) =
        (name.as_str(), &mut function.args)
        && let Some(FunctionArg::Unnamed(FunctionArgExpr::Expr(unit))) = list.args.first_mut()
        && let Expr::Identifier(name) = unit
    {
        let text = Value::SingleQuotedString(name.value.to_uppercase());
        *unit = Expr::Value(text.with_span(name.span));
    }
}

fn is_keyword(ident: &Ident, word: &str) -> bool {
    ident.quote_style.is_none() && ident.value == word
}
