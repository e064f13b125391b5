//! Binds OVER windows: ranking functions and aggregates over a frame of rows.
//!
//! Each call becomes a column appended to the relation, and is replaced in the select list by an internal
//! name that users cannot write.

use std::ops::ControlFlow;

use arrow::array::AsArray;
use arrow::datatypes::Decimal128Type;
use sqlparser::ast::{
    self, Expr, Ident, Spanned, WindowFrameBound, WindowFrameUnits, WindowSpec, WindowType,
};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::{AggregateFunction as F, aggregate};
use streamkeeper_sql_expr::expr::types::is_numeric;
use streamkeeper_sql_expr::spec::{Bound, ExtendedFrame, Frame, SortKey};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::walk;
use streamkeeper_types::schema::TypeKind;

use super::Binder;
use super::aggregate::BoundAggregate;
use super::extended_frame::take_exclusion;
use super::postgres::built_in_name;
use super::scope::{Relation, Scope};
use super::select::{SelectListExpr, SelectListItem};
use super::user_functions::unknown_function;
use crate::plan::{Column, Node, Plan, PlanRef, is_same_expr};

/// A bound OVER window specification.
#[derive(Debug)]
struct BoundOverWindow {
    partition: Vec<ScalarExpr>,
    order: Vec<(ScalarExpr, Direction)>,
    frame: Frame,
    /// The number of decimal places in the offsets of `frame`.
    frame_scale: u8,
    extended_frame: Option<ExtendedFrame>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Direction {
    descending: bool,
    nulls_first: bool,
}

/// An aggregate or ranking call with its OVER window.
struct OverCall {
    aggregate: BoundAggregate,
    window: BoundOverWindow,
    span: Span,
}

impl PartialEq for BoundOverWindow {
    fn eq(&self, other: &Self) -> bool {
        (self.frame, self.frame_scale) == (other.frame, other.frame_scale)
            && self.extended_frame == other.extended_frame
            && self.partition.len() == other.partition.len()
            && self.order.len() == other.order.len()
            && self.partition.iter().zip(&other.partition).all(|(a, b)| is_same_expr(a, b))
            && self
                .order
                .iter()
                .zip(&other.order)
                .all(|((a, by), (b, other_by))| by == other_by && is_same_expr(a, b))
    }
}

impl Binder<'_> {
    /// Appends a column for each call with OVER in `items`.
    pub(super) fn over(
        &mut self,
        mut plan: Plan,
        mut scope: Scope,
        items: &mut [SelectListItem],
    ) -> Result<(Plan, Scope), SqlError> {
        let mut calls: Vec<OverCall> = Vec::new();
        for item in items {
            let SelectListExpr::Text(expr) = &mut item.expr else { continue };
            let replaced = walk::expressions_mut(&mut **expr, |part: &mut Expr| {
                let Expr::Function(function) = part else { return ControlFlow::Continue(()) };
                let Some(over) = &function.over else { return ControlFlow::Continue(()) };
                match self.over_call(function, over, &scope) {
                    Err(error) => ControlFlow::Break(error),
                    Ok(call) => {
                        let is_same_call =
                            |c: &OverCall| c.aggregate == call.aggregate && c.window == call.window;
                        let at = calls.iter().position(is_same_call).unwrap_or(calls.len());
                        *part = Expr::Identifier(Ident::with_span(call.span, over_column_name(at)));
                        if at == calls.len() {
                            calls.push(call);
                        }
                        ControlFlow::Continue(())
                    }
                }
            });
            if let ControlFlow::Break(error) = replaced {
                return Err(error);
            }
        }

        let is_ranking =
            |call: &OverCall| matches!(call.aggregate.function(), F::RowNumber | F::Rank | F::DenseRank);
        let only_rankings = calls.iter().all(is_ranking);
        if self.ctx.streaming
            && !self.is_postgres
            && !only_rankings
            && let Some(other) = calls.iter().find(|call| call.window != calls[0].window)
        {
            return Err(SqlError::validation(
                "Over Agg: Unsupported use of OVER windows. All aggregates must be computed on the same window: in one SELECT, PARTITION BY, \
                 ORDER BY and the frame have to be the same; use a subquery for the others",
                other.span,
            ));
        }

        let mut rest = calls.into_iter().enumerate().peekable();
        while let Some((at, first)) = rest.next() {
            let mut same_window = vec![(at, first)];
            while !only_rankings
                && let Some(next) = rest.next_if(|(_, call)| call.window == same_window[0].1.window)
            {
                same_window.push(next);
            }
            let is_ranking = only_rankings && same_window[0].1.window.frame.end != Bound::Unbounded;
            (plan, scope) = with_over(plan, scope, same_window, is_ranking);
        }
        Ok((plan, scope))
    }

    fn over_call(
        &self,
        function: &ast::Function,
        over: &WindowType,
        scope: &Scope,
    ) -> Result<OverCall, SqlError> {
        let span = function.name.span();
        let name = function.name.to_string().to_ascii_uppercase();
        let is_aggregate = aggregate(&name).is_some() || built_in_name(function).is_some();
        if !is_aggregate && !self.is_function(&function.name)? {
            return Err(unknown_function(&name, span));
        }
        if !is_aggregate || function.filter.is_some() {
            return Err(SqlError::validation("OVER must be applied to aggregate function", span));
        }

        let WindowType::WindowSpec(mut spec) = over.clone() else {
            return Err(SqlError::validation(format!("Window '{over}' not found"), span));
        };
        let exclusion = take_exclusion(&mut spec);
        let may_be_empty = spec.window_frame.is_some() && self.has_postgres_results();
        let mut aggregate = self.aggregate(function, scope, !may_be_empty)?;
        let mut partition = Vec::new();
        for expr in &spec.partition_by {
            partition.push(self.equality_key(self.scalar(expr, scope)?));
        }

        let mut order = Vec::new();
        for by in &spec.order_by {
            let descending = matches!(by.options.sort, Some(ast::OrderBySort::Desc));
            let nulls_first = by.options.nulls_first.unwrap_or(!descending);
            order.push((self.scalar(&by.expr, scope)?, Direction { descending, nulls_first }));
        }

        let frame_scale = self.frame_scale(&spec, &order)?;
        let extended = self.extended_frame(&spec, exclusion, frame_scale, scope, span)?;
        let extended_frame = extended.as_ref().map(|extended| extended.frame);
        let frame = match extended {
            Some(extended) => {
                aggregate = self.aggregate(function, scope, false)?;
                if let Some(&(_, direction)) = order.first() {
                    order.extend(extended.computed_keys.into_iter().map(|key| (key, direction)));
                }
                Frame { rows: false, start: Bound::Unbounded, end: Bound::Unbounded }
            }
            None => self.frame(&name, aggregate.function(), &spec, &order, frame_scale, span)?,
        };

        // An offset is added to the key, which must therefore retain its type.
        let sort_key = if has_range_offset(&spec) { Self::float_key } else { Self::equality_key };
        order = order.into_iter().map(|(key, direction)| (sort_key(self, key), direction)).collect();

        let window = BoundOverWindow { partition, order, frame, frame_scale, extended_frame };
        Ok(OverCall { aggregate, window, span })
    }

    /// Binds the window frame, or returns the function's default frame.
    fn frame(
        &self,
        name: &str,
        function: F,
        spec: &WindowSpec,
        order: &[(ScalarExpr, Direction)],
        scale: u8,
        span: Span,
    ) -> Result<Frame, SqlError> {
        let running_frame = |rows| Frame { rows, start: Bound::Unbounded, end: Bound::Offset(0) };
        let has_own_frame = aggregate(name).is_some_and(|function| function.needs_over);
        if has_own_frame {
            if spec.window_frame.is_some() {
                return Err(SqlError::validation(
                    format!("ROW/RANGE not allowed with {name}; the function does not use a window frame"),
                    span,
                ));
            }

            if order.is_empty() {
                return Err(SqlError::validation(
                    format!("{name}() needs ORDER BY in its OVER clause"),
                    span,
                ));
            }

            // In streaming mode, use the whole partition as the frame. A running frame cannot see following
            // rows, which PostgreSQL allows in any order.
            if self.is_postgres && self.ctx.streaming && !matches!(function, F::RowNumber | F::Lag) {
                return Ok(Frame { end: Bound::Unbounded, ..running_frame(false) });
            }
            // In Flink SQL, LAG has the default frame of aggregates, so that it can share their window.
            return Ok(running_frame(function == F::RowNumber || (self.is_postgres && function == F::Lag)));
        }

        let Some(frame) = &spec.window_frame else {
            let end = if order.is_empty() { Bound::Unbounded } else { Bound::Offset(0) };
            return Ok(Frame { end, ..running_frame(false) });
        };

        let rows = match frame.units {
            WindowFrameUnits::Rows => true,
            WindowFrameUnits::Range => false,
            WindowFrameUnits::Groups => return Err(SqlError::unsupported("GROUPS in an OVER clause", span)),
        };

        let bound = |bound: &WindowFrameBound| match bound {
            WindowFrameBound::CurrentRow => Ok::<_, SqlError>(Bound::Offset(0)),
            WindowFrameBound::Preceding(None) | WindowFrameBound::Following(None) => Ok(Bound::Unbounded),
            WindowFrameBound::Preceding(Some(distance)) => {
                Ok(Bound::Offset(-self.frame_offset(distance, rows, scale)?))
            }
            WindowFrameBound::Following(Some(distance)) => {
                Ok(Bound::Offset(self.frame_offset(distance, rows, scale)?))
            }
        };

        let start = bound(&frame.start_bound)?;
        let end = frame.end_bound.as_ref().map_or(Ok(Bound::Offset(0)), bound)?;

        let has_invalid_bound = matches!(&frame.start_bound, WindowFrameBound::Following(None))
            || matches!(&frame.end_bound, Some(WindowFrameBound::Preceding(None)));
        let is_backward = matches!((start, end), (Bound::Offset(start), Bound::Offset(end)) if start > end);
        if has_invalid_bound || is_backward {
            return Err(SqlError::validation("The frame of an OVER clause ends before it starts", span));
        }
        Ok(Frame { rows, start, end })
    }

    /// The maximum number of decimal places in the frame's offsets. Only a RANGE frame over numbers can have
    /// fractional offsets.
    fn frame_scale(&self, spec: &WindowSpec, order: &[(ScalarExpr, Direction)]) -> Result<u8, SqlError> {
        let has_numeric_key = matches!(order, [(key, _)] if is_numeric(&key.data_type().kind));
        let frame = spec
            .window_frame
            .iter()
            .filter(|frame| has_numeric_key && frame.units == WindowFrameUnits::Range);
        let mut max_scale = 0;
        for bound in frame.flat_map(|frame| [&frame.start_bound].into_iter().chain(&frame.end_bound)) {
            if let WindowFrameBound::Preceding(Some(offset)) | WindowFrameBound::Following(Some(offset)) =
                bound
                && let TypeKind::Decimal { scale, .. } =
                    self.scalar(offset, &Scope::default())?.data_type().kind
            {
                max_scale = max_scale.max(scale);
            }
        }
        Ok(max_scale)
    }

    /// Evaluates a frame offset: a row count, milliseconds, or the unscaled value of a number with `scale`
    /// decimal places.
    pub(super) fn frame_offset(&self, expr: &Expr, rows: bool, scale: u8) -> Result<i64, SqlError> {
        let bound = self.scalar(expr, &Scope::default())?;
        let unscaled = match &bound {
            ScalarExpr::Literal { value, data_type } if value.null_count() == 0 => match data_type.kind {
                TypeKind::IntervalDayTime if rows => None,
                TypeKind::TinyInt
                | TypeKind::SmallInt
                | TypeKind::Int
                | TypeKind::BigInt
                | TypeKind::IntervalDayTime => {
                    streamkeeper_sql_expr::integer_columns::widen(value).map(|value| (value[0].into(), 0))
                }
                TypeKind::Decimal { scale, .. } => {
                    Some((value.as_primitive::<Decimal128Type>().value(0), scale))
                }
                _ => None,
            },
            _ => None,
        };
        let distance = unscaled.and_then(|(value, own_scale): (i128, u8)| {
            let factor = 10i128.checked_pow(scale.checked_sub(own_scale)?.into())?;
            i64::try_from(value.checked_mul(factor)?).ok()
        });

        // Accept a negative RANGE offset: `RANGE -1 FOLLOWING` means `1 PRECEDING`.
        distance.filter(|distance| *distance >= if rows { 0 } else { -i64::MAX }).ok_or_else(|| {
            let expected =
                if rows { "a number of rows" } else { "a constant INTERVAL, or a number of up to 18 digits" };
            SqlError::validation(
                format!("The frame of an OVER clause needs {expected}, not `{expr}`"),
                expr.span(),
            )
        })
    }
}

/// Whether the frame is bounded by a distance between values of the sort key.
fn has_range_offset(spec: &WindowSpec) -> bool {
    let Some(frame) = &spec.window_frame else { return false };
    let mut bounds = std::iter::once(&frame.start_bound).chain(&frame.end_bound);
    frame.units == WindowFrameUnits::Range
        && bounds.any(|bound| {
            matches!(bound, WindowFrameBound::Preceding(Some(_)) | WindowFrameBound::Following(Some(_)))
        })
}

/// The column name of an OVER call, as in Flink's plans.
fn over_column_name(call: usize) -> String {
    format!("w0$o{call}")
}

/// Appends one column for each of `calls`, which must share the same window.
fn with_over(plan: Plan, mut scope: Scope, calls: Vec<(usize, OverCall)>, is_ranking: bool) -> (Plan, Scope) {
    let window = &calls[0].1.window;
    let mut exprs: Vec<ScalarExpr> = window.partition.clone();
    exprs.extend(window.order.iter().map(|(expr, _)| expr.clone()));
    exprs.extend(calls.iter().flat_map(|(_, call)| call.aggregate.reads().cloned()));

    let (input, positions) = plan.with_columns(&exprs);
    let position_of =
        |expr: &ScalarExpr| exprs.iter().position(|e| is_same_expr(e, expr)).map_or(0, |at| positions[at]);

    let partition = positions[..window.partition.len()].to_vec();
    let order = window.order.iter().map(|(expr, Direction { descending, nulls_first })| SortKey {
        column: position_of(expr),
        descending: *descending,
        nulls_first: *nulls_first,
    });
    let order = order.collect();

    let mut schema = input.schema.clone();
    let first = schema.len();
    schema.extend(calls.iter().map(|(at, call)| Column {
        is_inferred: call.aggregate.is_inferred(&input.schema),
        ..Column::new(over_column_name(*at), call.aggregate.data_type().clone())
    }));

    let input = PlanRef::new(input);
    let node = if is_ranking {
        Node::RowNumber { input, function: calls[0].1.aggregate.function(), partition, order }
    } else {
        let aggregates = calls
            .iter()
            .map(|(number, call)| call.aggregate.call(over_column_name(*number), position_of))
            .collect();
        Node::Over {
            input,
            partition,
            order,
            frame: window.frame,
            frame_scale: window.frame_scale,
            extended_frame: window.extended_frame,
            calls: aggregates,
        }
    };

    // The new columns are appended, so the scope's existing positions remain valid.
    scope.schema.extend(schema.iter().skip(scope.schema.len()).cloned());
    scope.relations.push(Relation { name: Vec::new(), start: first, len: calls.len() });
    (Plan { node, schema }, scope)
}
