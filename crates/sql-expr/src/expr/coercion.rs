//! Implicit casts in comparisons: a string is cast to the date, time or numeric type of the other operand,
//! and a TIMESTAMP and a TIMESTAMP_LTZ are cast to one of the two types.
//!
//! Invariant: as in Flink, `=` between a string and a number is rejected, because the result of `'07' = 7`
//! would be ambiguous.

use streamkeeper_types::schema::{DataType, TypeKind};

use super::types::{common_type, is_numeric, is_string};
use super::{FunctionError, ScalarExpr, cast};

/// The arguments of a comparison that is given them: see [`clocks`] and [`texts`].
pub(super) fn compared(function: &str, args: Vec<ScalarExpr>) -> Result<Vec<ScalarExpr>, FunctionError> {
    texts(function, clocks(function, args)?)
}

/// The type in which a TIMESTAMP and a TIMESTAMP_LTZ are equal, or not, to Flink. For IN it is the first one's; for `=` too, but
/// the second one's if their precisions differ. It matters at the hour that clocks show twice. For other comparisons both are
/// instants.
fn clocks(function: &str, mut args: Vec<ScalarExpr>) -> Result<Vec<ScalarExpr>, FunctionError> {
    use TypeKind::{Timestamp, TimestampLtz};
    let is_in = matches!(function, "IN" | "NOT IN");
    if !(is_in || matches!(function, "=" | "<>")) || args.len() < 2 {
        return Ok(args);
    }
    let (first, second) = (args[0].data_type().kind.clone(), args[1].data_type().kind.clone());
    let ((Timestamp(m), TimestampLtz(n)) | (TimestampLtz(m), Timestamp(n))) = (&first, &second) else {
        return Ok(args);
    };
    let as_first = is_in || m == n;
    let is_ltz = matches!(first, TimestampLtz(_)) == as_first;
    let target = if is_ltz { TimestampLtz(*m.max(n)) } else { Timestamp(*m.max(n)) };
    for arg in &mut args {
        let differs = match arg.data_type().kind {
            Timestamp(_) => is_ltz,
            TimestampLtz(_) => !is_ltz,
            _ => false,
        };
        if differs {
            *arg = cast(arg.clone(), target.clone().into(), false)?;
        }
    }
    Ok(args)
}

/// The arguments of a comparison, of BETWEEN or IN, with a text on one side cast to the type of the other. What else is called has its
/// arguments as they are.
fn texts(function: &str, mut args: Vec<ScalarExpr>) -> Result<Vec<ScalarExpr>, FunctionError> {
    let ordered = match function {
        "=" | "<>" | "IS DISTINCT FROM" | "IS NOT DISTINCT FROM" => false,
        "<" | "<=" | ">" | ">=" | "IN" | "NOT IN" => true,
        _ => return Ok(args),
    };
    let kind = |arg: &ScalarExpr| arg.data_type().kind.clone();
    let Some(first) = args.first().map(kind) else { return Ok(args) };
    if is_string(&first) {
        if matches!(function, "IN" | "NOT IN") {
            let as_text = |(i, arg): (usize, ScalarExpr)| match is_numeric(&arg.data_type().kind) {
                true if i > 0 => cast(arg, DataType::string(), false),
                _ => Ok(arg),
            };
            args = args.into_iter().enumerate().map(as_text).collect::<Result<_, _>>()?;
        }
        if let Some(other) = args.get(1).map(kind).filter(|other| is_compared(other, ordered)) {
            args[0] = read(args[0].clone(), &compared_as(&other, function), ordered)?;
        }
        return Ok(args);
    }
    if !is_compared(&first, ordered) {
        return Ok(args);
    }
    let first = compared_as(&first, function);
    let one = |(i, arg): (usize, ScalarExpr)| {
        if i > 0 && is_string(&arg.data_type().kind) { read(arg, &first, ordered) } else { Ok(arg) }
    };
    args.into_iter().enumerate().map(one).collect()
}

/// Whether a text is read as a value of this type to be compared with one.
fn is_compared(kind: &TypeKind, ordered: bool) -> bool {
    matches!(kind, TypeKind::Date | TypeKind::Time(_) | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
        || (ordered && is_numeric(kind))
}

/// A column's text that is no date equals none, but has no place before or after one.
fn read(text: ScalarExpr, kind: &TypeKind, ordered: bool) -> Result<ScalarExpr, FunctionError> {
    let lenient = !ordered && !text.is_constant();
    cast(text, kind.clone().into(), lenient)
}

/// What a text is read as to be compared with values of this type: with a number, one of as many digits as a BIGINT has.
fn compared_as(kind: &TypeKind, function: &str) -> TypeKind {
    if !is_numeric(kind) || matches!(function, "IN" | "NOT IN") {
        return kind.clone();
    }
    let types = [DataType::from(kind.clone()), DataType::from(TypeKind::BigInt)];
    common_type(&types).map_or_else(|| kind.clone(), |common| common.kind)
}
