//! Rebalances very long chains of AND, OR, UNION ALL, or the values of a CASE branch. The parser builds them as
//! left-deep trees, whose depth equals their length, and callers traverse and drop a statement recursively on
//! their own stacks.
//!
//! Invariant: a balanced tree has the same semantics and prints the same text. The binder reads a UNION ALL
//! chain from left to right, whatever its shape.

use std::ops::ControlFlow;

use sqlparser::ast::{
    BinaryOperator, Expr, Query, SetExpr, SetOperator, SetQuantifier, Value, Values, VisitMut, VisitorMut,
};

use super::depth::{MAX_UNBALANCED_CHAIN, MAX_UNBALANCED_UNIONS};
use super::dialect::OR_VALUE;
use super::walk;

/// Balances the long chains in a query or an expression.
pub(super) fn balance(tree: &mut impl VisitMut) {
    let _: ControlFlow<()> = walk::visit_mut(tree, &mut ChainBalancer);
}

struct ChainBalancer;

impl VisitorMut for ChainBalancer {
    type Break = ();

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        balance_unions(&mut query.body);
        ControlFlow::Continue(())
    }

    /// Balances a chain before its operands are visited, so the traversal never descends an overlong chain.
    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if let Expr::BinaryOp { op, .. } = expr
            && is_chain_operator(op)
        {
            let op = op.clone();
            if chain_length(expr, &op) > MAX_UNBALANCED_CHAIN {
                let chain = std::mem::replace(expr, Expr::value(Value::Null));
                *expr = balanced_tree(operands(chain, &op), |left, right| Expr::BinaryOp {
                    left: Box::new(left),
                    op: op.clone(),
                    right: Box::new(right),
                });
            }
        }
        ControlFlow::Continue(())
    }
}

fn is_chain_operator(op: &BinaryOperator) -> bool {
    match op {
        BinaryOperator::And | BinaryOperator::Or => true,
        BinaryOperator::Custom(word) => word == OR_VALUE,
        _ => false,
    }
}

fn chain_length(mut expr: &Expr, chain_operator: &BinaryOperator) -> usize {
    let mut length = 0;
    while let Expr::BinaryOp { left, op, .. } = expr
        && op == chain_operator
    {
        length += 1;
        expr = left;
    }
    length
}

/// The operands of the chain, in order.
fn operands(mut chain: Expr, chain_operator: &BinaryOperator) -> Vec<Expr> {
    let mut operands = Vec::new();
    loop {
        match chain {
            Expr::BinaryOp { left, op, right } if op == *chain_operator => {
                operands.push(*right);
                chain = *left;
            }
            first => {
                operands.push(first);
                operands.reverse();
                return operands;
            }
        }
    }
}

/// Balances each long run of UNION ALL in a left-deep chain of set operations.
fn balance_unions(body: &mut SetExpr) {
    let run = std::iter::successors(union_all_operands(body), |(left, _)| union_all_operands(left));
    if run.count() <= MAX_UNBALANCED_UNIONS {
        if let SetExpr::SetOperation { left, .. } = body {
            balance_unions(left);
        }
        return;
    }

    let placeholder = SetExpr::Values(Values { explicit_row: false, value_keyword: false, rows: Vec::new() });
    let mut first = std::mem::replace(body, placeholder);
    let mut branches = Vec::new();
    while let SetExpr::SetOperation {
        left,
        op: SetOperator::Union,
        set_quantifier: SetQuantifier::All,
        right,
    } = first
    {
        branches.push(*right);
        first = *left;
    }
    balance_unions(&mut first);
    branches.push(first);
    branches.reverse();

    *body = balanced_tree(branches, |left, right| SetExpr::SetOperation {
        left: Box::new(left),
        op: SetOperator::Union,
        set_quantifier: SetQuantifier::All,
        right: Box::new(right),
    });
}

fn union_all_operands(body: &SetExpr) -> Option<(&SetExpr, &SetExpr)> {
    match body {
        SetExpr::SetOperation { left, op: SetOperator::Union, set_quantifier: SetQuantifier::All, right } => {
            Some((left, right))
        }
        _ => None,
    }
}

/// The queries that a UNION ALL chain joins, in order. A query in parentheses is one branch.
pub fn union_all_branches(body: &SetExpr) -> Vec<&SetExpr> {
    let mut branches = Vec::new();
    let mut pending = vec![body];
    while let Some(next) = pending.pop() {
        match union_all_operands(next) {
            Some((left, right)) => pending.extend([right, left]),
            None => branches.push(next),
        }
    }
    branches
}

fn balanced_tree<T>(mut operands: Vec<T>, join: impl Fn(T, T) -> T) -> T {
    while operands.len() > 1 {
        let mut rest = operands.into_iter();
        let mut pairs = Vec::with_capacity(rest.len().div_ceil(2));
        while let Some(left) = rest.next() {
            pairs.push(match rest.next() {
                Some(right) => join(left, right),
                None => left,
            });
        }
        operands = pairs;
    }
    operands.pop().expect("a chain has operands")
}
