//! Pushdown into sources. The filter itself always stays in the plan.
//!
//! - [`predicate`]: translates a filter into a predicate tree; [`consumers`]: combines the predicates of a
//!   scan's consumers
//! - [`filters`]: the plain comparisons, for registered connectors and for plans without predicate trees
//! - [`in_lists`]: the keys to read from a materialized table

mod consumers;
mod predicate;

use arrow::array::{Array, ArrayRef};
use arrow::compute::cast;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::{DataType, TypeKind};

pub(crate) use self::consumers::of_scans;
pub(crate) use self::predicate::implied_by;

/// Extracts the comparisons that `condition` implies. `columns` lists the columns that the source reads.
pub fn filters(condition: &ScalarExpr, columns: &[usize]) -> Vec<Filter> {
    conjuncts(condition).iter().filter_map(|condition| comparison(condition, columns)).collect()
}

/// A predicate that restricts a column to a list of values.
#[derive(Clone)]
pub(crate) struct InListPredicate {
    pub(crate) column: usize,
    /// The allowed values, each as a single-element array.
    pub(crate) values: Vec<ArrayRef>,
}

/// Extracts the `=` and `IN` predicates that `condition` implies.
pub(crate) fn in_lists(condition: &ScalarExpr, columns: &[usize]) -> Vec<InListPredicate> {
    match condition {
        ScalarExpr::Call { function: "AND", args, .. } => {
            args.iter().flat_map(|arg| in_lists(arg, columns)).collect()
        }
        ScalarExpr::Call { function: "OR", args, .. } => {
            args.iter().map(|arg| in_lists(arg, columns)).reduce(union_of_lists).unwrap_or_default()
        }
        _ => in_list(condition, columns).into_iter().collect(),
    }
}

/// Combines the predicates of the two sides of an OR. Only columns that both sides restrict remain.
fn union_of_lists(mut left: Vec<InListPredicate>, right: Vec<InListPredicate>) -> Vec<InListPredicate> {
    left.retain_mut(|list| {
        let other = right.iter().find(|other| other.column == list.column);
        other.map(|other| list.values.extend_from_slice(&other.values)).is_some()
    });
    left
}

fn in_list(condition: &ScalarExpr, columns: &[usize]) -> Option<InListPredicate> {
    match condition {
        ScalarExpr::Call { function: "IN", args, .. } if args.len() > 1 => {
            let (index, data_type) = column_of(&args[0])?;
            let value = |arg: &ScalarExpr| match arg {
                ScalarExpr::Literal { value, .. } => cast_losslessly(value, data_type),
                _ => None,
            };
            Some(InListPredicate {
                column: *columns.get(index)?,
                values: args[1..].iter().map(value).collect::<Option<_>>()?,
            })
        }
        _ => {
            let Filter { column, value, .. } =
                comparison(condition, columns).filter(|filter| filter.comparison == Comparison::Equal)?;
            Some(InListPredicate { column, values: vec![value] })
        }
    }
}

pub(crate) fn comparison(condition: &ScalarExpr, columns: &[usize]) -> Option<Filter> {
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [left, right] = args.as_slice() else { return None };
    let (column, value, is_flipped) = match (column_of(left), column_of(right)) {
        (Some(column), None) => (column, right, false),
        (None, Some(column)) => (column, left, true),
        _ => return None,
    };
    let comparison = match (*function, is_flipped) {
        ("=", _) => Comparison::Equal,
        ("<", false) | (">", true) => Comparison::Less,
        ("<=", false) | (">=", true) => Comparison::LessOrEqual,
        (">", false) | ("<", true) => Comparison::Greater,
        (">=", false) | ("<=", true) => Comparison::GreaterOrEqual,
        _ => return None,
    };
    let ScalarExpr::Literal { value, .. } = value else { return None };
    let (index, data_type) = column;
    Some(Filter { column: *columns.get(index)?, comparison, value: cast_losslessly(value, data_type)? })
}

/// The column that `expr` reads, looking through widening casts that preserve values and order.
pub(crate) fn column_of(expr: &ScalarExpr) -> Option<(usize, &DataType)> {
    match expr {
        ScalarExpr::Column { index, data_type, .. } => Some((*index, data_type)),
        ScalarExpr::Cast { input, data_type, .. } => {
            let column = column_of(input)?;
            let from = &column.1.kind;
            let to = &data_type.kind;
            let is_wider = match (integer_width(from), integer_width(to)) {
                (Some(from), Some(to)) => from <= to,
                _ => false,
            };
            is_wider.then_some(column)
        }
        _ => None,
    }
}

/// The width of an integer type in bytes.
fn integer_width(kind: &TypeKind) -> Option<u8> {
    match kind {
        TypeKind::TinyInt => Some(1),
        TypeKind::SmallInt => Some(2),
        TypeKind::Int => Some(4),
        TypeKind::BigInt => Some(8),
        _ => None,
    }
}

/// Casts a constant to the column's type. Returns `None` if it is NULL or the cast is lossy.
fn cast_losslessly(value: &ArrayRef, data_type: &DataType) -> Option<ArrayRef> {
    let target_type = data_type.to_arrow();
    if value.is_null(0) {
        return None;
    }
    if *value.data_type() == target_type {
        return Some(value.clone());
    }
    let converted = cast(value, &target_type).ok()?;
    let round_trip = cast(&converted, value.data_type()).ok()?;
    (round_trip.to_data() == value.to_data()).then_some(converted)
}
