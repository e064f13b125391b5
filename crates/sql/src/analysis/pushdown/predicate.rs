//! Derives a source's [`Predicate`] from a filter condition.
//!
//! SQL's conditions can be unknown, so NOT does not complement a set of rows. Each part is instead translated
//! for the truth value that it must have, and NOT only flips that value. A part that cannot be translated may
//! have any value, and becomes TRUE.
//!
//! Invariant: the predicate is true for every row on which the condition is true.

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray};
use arrow::datatypes::{DataType as ArrowType, TimeUnit};
use streamkeeper_sql_expr::expr::{ScalarExpr, operands};
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::predicate::{Domain, Predicate};
use streamkeeper_types::schema::{TypeKind, time_unit};
use streamkeeper_types::zone::Zone;

use super::integer_width;

/// The maximum number of alternatives in an OR that is pushed down. With more, testing each file costs more
/// than it is likely to save. Alternatives on the same column count as one.
const MAX_ALTERNATIVES: usize = 1_000;

const DAY_NANOS: i128 = 86_400_000_000_000;

/// The predicate that `condition` implies. `zone` is the session's time zone.
pub(crate) fn implied_by(condition: &ScalarExpr, zone: Zone) -> Predicate {
    Translator { zone }.rows_where(condition, true)
}

struct Translator {
    zone: Zone,
}

impl Translator {
    /// A superset of the rows on which the condition has the value `truth`.
    fn rows_where(&self, condition: &ScalarExpr, truth: bool) -> Predicate {
        self.translate(condition, truth).unwrap_or(Predicate::TRUE)
    }

    fn translate(&self, condition: &ScalarExpr, truth: bool) -> Option<Predicate> {
        let (function, args) = match condition {
            ScalarExpr::Call { function, args, .. } => (*function, args.as_slice()),
            ScalarExpr::Literal { value, .. } if value.logical_null_count() > 0 => {
                return Some(Predicate::FALSE);
            }
            ScalarExpr::Literal { value, .. } => {
                return Some(Predicate::constant(value.as_boolean_opt()?.value(0) == truth));
            }
            _ => {
                let domain = Domain::compared(Comparison::Equal, &BooleanArray::from(vec![truth]))?;
                return self.restrict(condition, domain);
            }
        };
        match (function, args) {
            ("AND" | "OR", _) => {
                let parts =
                    operands(function, condition).into_iter().map(|part| self.rows_where(part, truth));
                let predicate =
                    if (function == "AND") == truth { Predicate::all(parts) } else { Predicate::any(parts) };
                let is_too_large =
                    matches!(&predicate, Predicate::Or(parts) if parts.len() > MAX_ALTERNATIVES);
                (!is_too_large).then_some(predicate)
            }
            ("NOT", [operand]) => self.translate(operand, !truth),
            ("IS TRUE" | "IS FALSE", [operand]) if truth => self.translate(operand, function == "IS TRUE"),
            ("IS NULL" | "IS NOT NULL", [operand]) if (function == "IS NULL") != truth => {
                self.restrict(operand, Domain::NOT_NULL)
            }
            // A cast can turn a value into NULL, so the test for NULL is pushed down only for a bare column.
            ("IS NULL" | "IS NOT NULL", [ScalarExpr::Column { index, .. }]) => {
                Some(Predicate::column(*index, Domain::NULL))
            }
            ("IN", [operand, list @ ..]) => self.in_list(operand, list, truth),
            ("LIKE", [operand, ScalarExpr::Literal { value, .. }]) => {
                self.restrict(operand, like_domain(value, truth)?)
            }
            (_, [operand, ScalarExpr::Literal { value, .. }]) => {
                self.comparison(function, operand, value, truth)
            }
            (_, [ScalarExpr::Literal { value, .. }, operand]) => {
                self.comparison(mirrored_comparison(function), operand, value, truth)
            }
            _ => None,
        }
    }

    fn comparison(
        &self,
        function: &str,
        operand: &ScalarExpr,
        constant: &ArrayRef,
        truth: bool,
    ) -> Option<Predicate> {
        let (comparison, truth) = match function {
            "=" => (Comparison::Equal, truth),
            "<>" => (Comparison::Equal, !truth),
            "<" => (Comparison::Less, truth),
            "<=" => (Comparison::LessOrEqual, truth),
            ">" => (Comparison::Greater, truth),
            ">=" => (Comparison::GreaterOrEqual, truth),
            _ => return None,
        };
        if !is_comparable(operand, constant) {
            return None;
        }

        let domain = Domain::compared(comparison, constant)?;
        self.restrict(operand, if truth { domain } else { domain.complement() })
    }

    /// Translates a long IN list, whose values may be packed into one array. The binder turns a short list
    /// into an OR.
    fn in_list(&self, operand: &ScalarExpr, list: &[ScalarExpr], truth: bool) -> Option<Predicate> {
        let mut members = Vec::new();
        for element in list {
            let ScalarExpr::Literal { value, .. } = element else { return None };
            let values = value.as_list_opt::<i32>().map_or(value, |packed| packed.values());
            if !is_comparable(operand, values) {
                return None;
            }
            for row in (0..values.len()).filter(|row| values.is_valid(*row)) {
                members.push(Domain::compared(Comparison::Equal, &values.slice(row, 1))?);
            }
        }
        let domain = Domain::union(members);
        self.restrict(operand, if truth { domain } else { domain.complement() })
    }

    /// The rows on which an expression has a value in `domain`, if the expression is a column, possibly
    /// inside casts.
    fn restrict(&self, expr: &ScalarExpr, domain: Domain) -> Option<Predicate> {
        match expr {
            ScalarExpr::Column { index, .. } => Some(Predicate::column(*index, domain)),
            ScalarExpr::Cast { input, data_type, .. } => {
                self.restrict(input, self.cast_preimage(domain, &input.data_type().kind, &data_type.kind)?)
            }
            _ => None,
        }
    }

    /// A superset of the values that a cast maps into `domain`. `None` unless the cast preserves their order.
    fn cast_preimage(&self, domain: Domain, from: &TypeKind, to: &TypeKind) -> Option<Domain> {
        match (from, to) {
            _ if from == to => Some(domain),
            (TypeKind::Float, TypeKind::Double) => Some(domain),
            // Accept only a VARCHAR that is at least as long: a cast to CHAR pads, and a cast to a shorter
            // VARCHAR truncates.
            (TypeKind::Char(from) | TypeKind::Varchar(from), TypeKind::Varchar(to)) => {
                (from <= to).then_some(domain)
            }
            (_, TypeKind::Decimal { scale, .. }) => {
                let from_scale = match from {
                    TypeKind::Decimal { scale, .. } => *scale,
                    _ => integer_width(from).map(|_| 0)?,
                };
                let factor = 10i128.checked_pow(scale.checked_sub(from_scale)?.into())?;
                let min_source_value = |value| Some(div_ceil(value, factor));
                domain.map_ranges(min_source_value, min_source_value)
            }
            (_, TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)) => {
                self.time_cast_preimage(&domain, from, to)
            }
            _ => (integer_width(from)? <= integer_width(to)?).then_some(domain),
        }
    }

    fn time_cast_preimage(&self, domain: &Domain, from: &TypeKind, to: &TypeKind) -> Option<Domain> {
        let source = TimeScale::of(from)?;
        let target = TimeScale::of(to)?;
        // Local times and instants sort differently when clocks are set back. Widen the range by a day, which
        // exceeds every zone offset.
        let changes_zone =
            matches!(from, TypeKind::TimestampLtz(_)) != matches!(to, TypeKind::TimestampLtz(_));
        let margin = if changes_zone && self.zone != Zone::UTC { DAY_NANOS } else { 0 };

        let min_source_value = |value: i128, margin: i128| {
            // Give up at the limits of the target's range, because an out-of-range time may compare equal to
            // them.
            let value = i64::try_from(value).ok().filter(|value| (i64::MIN + 2..i64::MAX).contains(value))?;
            let nanos =
                div_ceil(i128::from(value) * target.unit_nanos, target.step_nanos) * target.step_nanos;
            Some(div_ceil(nanos + margin, source.unit_nanos))
        };
        domain.map_ranges(|start| min_source_value(start, -margin), |end| min_source_value(end, margin))
    }
}

/// How a date or timestamp type represents time.
struct TimeScale {
    /// The unit of the type's values, in nanoseconds.
    unit_nanos: i128,
    /// The precision of the type, in nanoseconds. A cast to the type rounds down to a multiple of it.
    step_nanos: i128,
}

impl TimeScale {
    fn of(kind: &TypeKind) -> Option<Self> {
        let precision = match kind {
            TypeKind::Date => return Some(Self { unit_nanos: DAY_NANOS, step_nanos: DAY_NANOS }),
            TypeKind::Timestamp(precision) | TypeKind::TimestampLtz(precision) => *precision,
            _ => return None,
        };
        let unit_nanos = match time_unit(precision) {
            TimeUnit::Second => 1_000_000_000,
            TimeUnit::Millisecond => 1_000_000,
            TimeUnit::Microsecond => 1_000,
            TimeUnit::Nanosecond => 1,
        };
        Some(Self { unit_nanos, step_nanos: 10i128.pow(9u32.saturating_sub(precision.into())) })
    }
}

/// Divides by a positive number, and rounds up.
fn div_ceil(value: i128, divisor: i128) -> i128 {
    value.div_euclid(divisor) + i128::from(value.rem_euclid(divisor) != 0)
}

/// Whether the constants are on the same scale as the operand's values.
fn is_comparable(operand: &ScalarExpr, constants: &ArrayRef) -> bool {
    match (operand.data_type().to_arrow(), constants.data_type()) {
        (ArrowType::Decimal128(_, scale), ArrowType::Decimal128(_, other)) => scale == *other,
        (data_type, other) => data_type == *other,
    }
}

/// The comparison with its operands swapped.
fn mirrored_comparison(function: &str) -> &str {
    match function {
        "<" => ">",
        "<=" => ">=",
        ">" => "<",
        ">=" => "<=",
        other => other,
    }
}

/// A superset of the strings for which `LIKE pattern` has the value `truth`.
fn like_domain(pattern: &ArrayRef, truth: bool) -> Option<Domain> {
    if pattern.is_null(0) {
        return None;
    }

    let text = pattern.as_string_opt::<i32>()?.value(0);
    let (domain, is_exact) = match text.find(['%', '_', '\\']).map(|end| text.split_at(end)) {
        None => (Domain::compared(Comparison::Equal, pattern)?, true),
        Some(("", _)) => return None,
        Some((prefix, rest)) => (Domain::starting_with(prefix), rest == "%"),
    };
    if truth { Some(domain) } else { is_exact.then(|| domain.complement()) }
}
