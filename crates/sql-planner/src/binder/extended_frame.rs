//! Binds the window frames of the PostgreSQL dialect that Flink's frames cannot describe: GROUPS, EXCLUDE,
//! frames that are always empty, and RANGE frames whose offset types or NULL handling differ from Flink's.
//!
//! Invariant: any other frame is left to [`super::over`], because it can be updated incrementally.

use arrow::array::{Array, AsArray};
use sqlparser::ast::{
    BinaryOperator, Expr, OrderByExpr, OrderBySort, Spanned, UnaryOperator, WindowFrameBound,
    WindowFrameUnits, WindowSpec,
};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::postgres::{PgType, evaluate, unify};
use streamkeeper_sql_expr::spec::{Bound, ExtendedFrame, FrameExclusion, FrameUnits};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::clause_marker;

use super::Binder;
use super::scope::Scope;

pub(super) struct BoundExtendedFrame {
    pub(super) frame: ExtendedFrame,
    /// The extra sort keys that [`FrameUnits::ComputedRange`] requires.
    pub(super) computed_keys: Vec<ScalarExpr>,
}

/// Removes the EXCLUDE clause, which the parser stores as a window's last sort key.
pub(super) fn take_exclusion(spec: &mut WindowSpec) -> FrameExclusion {
    let key = spec.order_by.pop_if(|key| clause_marker(&key.expr).is_some());
    match key.as_ref().and_then(|key| clause_marker(&key.expr)) {
        Some("EXCLUDE CURRENT ROW") => FrameExclusion::CurrentRow,
        Some("EXCLUDE GROUP") => FrameExclusion::Group,
        Some("EXCLUDE TIES") => FrameExclusion::Ties,
        _ => FrameExclusion::NoOthers,
    }
}

/// The direction of a bound from the current row: -1 for PRECEDING, 0 for CURRENT ROW, 1 for FOLLOWING.
fn sign(bound: &WindowFrameBound) -> i64 {
    match bound {
        WindowFrameBound::Preceding(_) => -1,
        WindowFrameBound::CurrentRow => 0,
        WindowFrameBound::Following(_) => 1,
    }
}

pub(super) fn offset(bound: &WindowFrameBound) -> Option<&Expr> {
    match bound {
        WindowFrameBound::Preceding(offset) | WindowFrameBound::Following(offset) => offset.as_deref(),
        WindowFrameBound::CurrentRow => None,
    }
}

/// Converts a frame bound, using `distance` as its offset if it has one.
fn bound_with_offset(bound: &WindowFrameBound, distance: i64) -> Bound {
    if sign(bound) != 0 && offset(bound).is_none() {
        Bound::Unbounded
    } else {
        Bound::Offset(sign(bound) * distance)
    }
}

fn binary(left: &Expr, op: BinaryOperator, right: &Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left.clone()), op, right: Box::new(right.clone()) }
}

impl Binder<'_> {
    /// Binds a window frame that only PostgreSQL supports. Returns `None` for a frame that Flink supports
    /// too. `scale` is the number of decimal places in the offsets.
    pub(super) fn extended_frame(
        &self,
        spec: &WindowSpec,
        exclusion: FrameExclusion,
        scale: u8,
        scope: &Scope,
        span: Span,
    ) -> Result<Option<BoundExtendedFrame>, SqlError> {
        let (true, Some(frame)) = (self.is_postgres, &spec.window_frame) else { return Ok(None) };

        let bounds = [&frame.start_bound, frame.end_bound.as_ref().unwrap_or(&WindowFrameBound::CurrentRow)];
        let is_reversed = sign(bounds[0]) > sign(bounds[1]);
        if is_reversed
            || matches!(
                bounds,
                [WindowFrameBound::Following(None), _] | [_, WindowFrameBound::Preceding(None)]
            )
        {
            // Without EXCLUDE, fall back to the binder for Flink's frames. That binder rejects this frame
            // unless all its offsets are 0.
            if exclusion == FrameExclusion::NoOthers {
                return Ok(None);
            }
            return Err(SqlError::validation("The frame of an OVER clause ends before it starts", span));
        }

        let units = match frame.units {
            WindowFrameUnits::Rows => FrameUnits::Rows,
            WindowFrameUnits::Range => FrameUnits::Range,
            WindowFrameUnits::Groups if spec.order_by.is_empty() => {
                return Err(SqlError::validation("GROUPS mode requires an ORDER BY clause", span));
            }
            WindowFrameUnits::Groups => FrameUnits::Groups,
        };
        let [start, end] = bounds.map(|bound| {
            let distance =
                offset(bound).map(|offset| self.frame_offset(offset, units != FrameUnits::Range, scale));
            Ok::<_, SqlError>(bound_with_offset(bound, distance.transpose()?.unwrap_or(0)))
        });
        if let (FrameUnits::Range, [key]) = (units, &spec.order_by[..])
            && bounds.into_iter().any(|bound| offset(bound).is_some())
        {
            let key_type = PgType::of_expr(&self.scalar(&key.expr, scope)?);
            // Compute the bounds per row if the offsets are not fixed distances. Exclude TIME keys, which
            // wrap around at midnight.
            if key_type == PgType::Interval || key_type != PgType::Time && (start.is_err() || end.is_err()) {
                return self.computed_range(key, bounds, exclusion, scope).map(Some);
            }
        }

        let frame = ExtendedFrame { units, start: start?, end: end?, exclusion };
        let is_empty =
            matches!((frame.start, frame.end), (Bound::Offset(start), Bound::Offset(end)) if start > end);
        let omits_peers =
            matches!(frame.start, Bound::Offset(1..)) || matches!(frame.end, Bound::Offset(..0));
        let is_extended = units == FrameUnits::Groups
            || exclusion != FrameExclusion::NoOthers
            || is_empty
            || units == FrameUnits::Range && omits_peers && self.has_postgres_results();
        Ok(is_extended.then(|| BoundExtendedFrame { frame, computed_keys: Vec::new() }))
    }

    /// Binds a RANGE frame whose bounds are computed per row, by adding the offsets to the row's sort key.
    fn computed_range(
        &self,
        key: &OrderByExpr,
        bounds: [&WindowFrameBound; 2],
        exclusion: FrameExclusion,
        scope: &Scope,
    ) -> Result<BoundExtendedFrame, SqlError> {
        let direction = if key.options.sort == Some(OrderBySort::Desc) { -1 } else { 1 };
        let mut keys = vec![self.scalar(&key.expr, scope)?];
        for bound in bounds {
            let Some(offset) = offset(bound) else {
                keys.push(keys[0].clone());
                continue;
            };
            self.check_offset(offset)?;
            let operator =
                if sign(bound) == direction { BinaryOperator::Plus } else { BinaryOperator::Minus };
            keys.push(self.scalar(&binary(&key.expr, operator, offset), scope)?);
        }

        let [start, end] = bounds.map(|bound| bound_with_offset(bound, 1));
        Ok(BoundExtendedFrame {
            frame: ExtendedFrame { units: FrameUnits::ComputedRange, start, end, exclusion },
            computed_keys: unify("RANGE", keys, self.ctx).map_err(|error| error.at(key.span()))?,
        })
    }

    /// Rejects an offset that is not a constant, or is NULL or negative.
    fn check_offset(&self, offset: &Expr) -> Result<(), SqlError> {
        let negated = Expr::UnaryOp {
            op: UnaryOperator::Minus,
            expr: Box::new(Expr::Nested(Box::new(offset.clone()))),
        };
        let is_valid = self.scalar(&binary(offset, BinaryOperator::GtEq, &negated), &Scope::default())?;
        let is_valid = evaluate(&is_valid, self.ctx).map_err(|error| error.at(offset.span()))?;
        if is_valid.as_boolean_opt().is_some_and(|is_valid| is_valid.is_valid(0) && is_valid.value(0)) {
            return Ok(());
        }
        let message =
            "invalid preceding or following size in window function: it must not be NULL or negative";
        Err(SqlError::validation(message, offset.span()))
    }
}
