//! Normalizes element and field accesses, such as `t.items[1].name`.
//!
//! `sqlparser` parses this as the root `t` with a chain of three steps, and represents field names as
//! identifiers, which a visitor cannot distinguish from columns. This module rewrites it to
//! `((t.items)[1]).name`.
//!
//! Invariants: every access has one step, a qualified column is one `CompoundIdentifier`, and no field name
//! is an `Identifier`. The tree prints the same text.

use std::ops::ControlFlow;

use sqlparser::ast::{AccessExpr, Expr, Ident, Value, VisitMut};

use super::walk;

/// Normalizes all accesses in a query or an expression.
pub(super) fn normalize(tree: &mut impl VisitMut) {
    let _: ControlFlow<()> = walk::expressions_mut(tree, |expr| {
        if let Expr::CompoundFieldAccess { root, access_chain } = expr {
            let root = std::mem::replace(&mut **root, Expr::value(Value::Null));
            *expr = std::mem::take(access_chain).into_iter().fold(root, with_step);
        }
        ControlFlow::Continue(())
    });
}

fn with_step(root: Expr, step: AccessExpr) -> Expr {
    match (root, step) {
        (Expr::Identifier(first), AccessExpr::Dot(Expr::Identifier(name))) => {
            Expr::CompoundIdentifier(vec![first, name])
        }
        (Expr::CompoundIdentifier(mut parts), AccessExpr::Dot(Expr::Identifier(name))) => {
            parts.push(name);
            Expr::CompoundIdentifier(parts)
        }
        (root, AccessExpr::Dot(Expr::Identifier(name))) => field_access(root, &name),
        (root, step) => Expr::CompoundFieldAccess { root: Box::new(root), access_chain: vec![step] },
    }
}

/// Builds the expression that accesses the field `name` of `row`.
pub fn field_access(row: Expr, name: &Ident) -> Expr {
    let field = Expr::Value(Value::Placeholder(name.to_string()).with_span(name.span));
    Expr::CompoundFieldAccess { root: Box::new(row), access_chain: vec![AccessExpr::Dot(field)] }
}

/// The field name, if this step of an access chain is a field access.
pub fn field_name(step: &AccessExpr) -> Option<String> {
    match step {
        AccessExpr::Dot(Expr::Identifier(name)) => Some(name.value.clone()),
        AccessExpr::Dot(Expr::Value(value)) => {
            let Value::Placeholder(text) = &value.value else { return None };
            let unquoted = ['`', '\''].into_iter().find_map(|quote| {
                let inner = text.strip_prefix(quote)?.strip_suffix(quote)?;
                Some(inner.replace(&format!("{quote}{quote}"), &quote.to_string()))
            });
            Some(unquoted.unwrap_or_else(|| text.clone()))
        }
        _ => None,
    }
}
