//! Traverses `sqlparser`'s AST through a trait object. Use these functions instead of `sqlparser`'s own.
//!
//! `sqlparser`'s traversal is generic over the visitor, so each visitor type and each closure would compile
//! its own copy for all node types: 300 KiB of debug code. Here all visitors share one copy per mutability.

use std::ops::ControlFlow;

use sqlparser::ast::{
    Expr, GroupByExpr, Ident, ObjectName, OrderBy, OrderByExpr, Query, Select, Statement, TableFactor,
    ValueWithSpan, Visit, VisitMut, Visitor, VisitorMut,
};

/// Runs `visitor` over `node` and its descendants, until the visitor breaks.
pub fn visit<V: Visitor>(node: &impl Visit, visitor: &mut V) -> ControlFlow<V::Break> {
    let mut recorder = BreakRecorder { visitor, flow: ControlFlow::Continue(()) };
    let _ = node.visit(&mut Erased(&mut recorder as &mut dyn Visitor<Break = ()>));
    recorder.flow
}

/// Like [`visit`], for a visitor that modifies nodes.
pub fn visit_mut<V: VisitorMut>(node: &mut impl VisitMut, visitor: &mut V) -> ControlFlow<V::Break> {
    let mut recorder = BreakRecorder { visitor, flow: ControlFlow::Continue(()) };
    let _ = node.visit(&mut Erased(&mut recorder as &mut dyn VisitorMut<Break = ()>));
    recorder.flow
}

/// Calls `f` for each expression, before its operands.
pub fn expressions<B>(node: &impl Visit, f: impl FnMut(&Expr) -> ControlFlow<B>) -> ControlFlow<B> {
    struct Expressions<F>(F);
    impl<B, F: FnMut(&Expr) -> ControlFlow<B>> Visitor for Expressions<F> {
        type Break = B;

        fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<B> {
            self.0(expr)
        }
    }
    visit(node, &mut Expressions(f))
}

/// Calls `f` for each expression, after its operands. A replacement that `f` substitutes is not visited.
pub fn expressions_mut<B>(
    node: &mut impl VisitMut,
    f: impl FnMut(&mut Expr) -> ControlFlow<B>,
) -> ControlFlow<B> {
    struct Expressions<F>(F);
    impl<B, F: FnMut(&mut Expr) -> ControlFlow<B>> VisitorMut for Expressions<F> {
        type Break = B;

        fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<B> {
            self.0(expr)
        }
    }
    visit_mut(node, &mut Expressions(f))
}

/// Calls `f` for each table name.
pub(super) fn relations_mut<B>(
    node: &mut impl VisitMut,
    f: impl FnMut(&mut ObjectName) -> ControlFlow<B>,
) -> ControlFlow<B> {
    struct Relations<F>(F);
    impl<B, F: FnMut(&mut ObjectName) -> ControlFlow<B>> VisitorMut for Relations<F> {
        type Break = B;

        fn post_visit_relation(&mut self, name: &mut ObjectName) -> ControlFlow<B> {
            self.0(name)
        }
    }
    visit_mut(node, &mut Relations(f))
}

/// The only visitor type that `sqlparser` sees: it forwards to a trait object.
struct Erased<'a, V: ?Sized>(&'a mut V);

/// A visitor adapter that stores the visitor's break value. This keeps the value's type out of the trait
/// object's type.
struct BreakRecorder<'a, V, B> {
    visitor: &'a mut V,
    flow: ControlFlow<B>,
}

/// Implements a visitor trait for both adapters. If a later `sqlparser` version adds a hook, Clippy reports
/// that it is not forwarded.
macro_rules! forward_hooks {
    ($visitor:ident, $($mutability:tt)?) => {
        forward_hooks! {
            $visitor:
            pre_visit_query post_visit_query (&$($mutability)? Query)
            pre_visit_select post_visit_select (&$($mutability)? Select)
            pre_visit_relation post_visit_relation (&$($mutability)? ObjectName)
            pre_visit_table_factor post_visit_table_factor (&$($mutability)? TableFactor)
            pre_visit_expr post_visit_expr (&$($mutability)? Expr)
            pre_visit_statement post_visit_statement (&$($mutability)? Statement)
            pre_visit_value post_visit_value (&$($mutability)? ValueWithSpan)
            pre_visit_ident post_visit_ident (&$($mutability)? Ident)
            pre_visit_order_by post_visit_order_by (&$($mutability)? OrderBy)
            pre_visit_order_by_expr post_visit_order_by_expr (&$($mutability)? OrderByExpr)
            pre_visit_group_by post_visit_group_by (&$($mutability)? GroupByExpr)
        }
    };
    ($visitor:ident: $($pre:ident $post:ident ($node:ty))*) => {
        forward_hooks! { @each $visitor: $($pre($node) $post($node))* }
    };
    (@each $visitor:ident: $($hook:ident ($node:ty))*) => {
        #[deny(clippy::missing_trait_methods)]
        impl $visitor for Erased<'_, dyn $visitor<Break = ()> + '_> {
            type Break = ();

            $(fn $hook(&mut self, node: $node) -> ControlFlow<()> {
                self.0.$hook(node)
            })*
        }

        impl<V: $visitor> $visitor for BreakRecorder<'_, V, V::Break> {
            type Break = ();

            $(fn $hook(&mut self, node: $node) -> ControlFlow<()> {
                self.visitor.$hook(node).map_break(|value| self.flow = ControlFlow::Break(value))
            })*
        }
    };
}

forward_hooks!(Visitor,);
forward_hooks!(VisitorMut, mut);
