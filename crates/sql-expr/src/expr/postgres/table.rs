//! The table of PostgreSQL's functions and operators, and overload resolution.
//!
//! An overload's id is its SQL name, followed by `.` and a suffix if there are several. Ids are part of
//! operator uids, so they must not change. An id that starts with `$` cannot be called from SQL.

use std::collections::HashMap;
use std::sync::LazyLock;

use streamkeeper_types::schema::TypeKind;

use super::casts::{cast_to, fold_constant};
use super::types::{PgType, Target};
use super::{
    Bound, arrays, casts, containment, datetime, exact, format_datetime, format_number, interval, json,
    json_build, math, regexp, strings, text_types,
};
use crate::expr::functions::Kernel;
use crate::expr::infer::typed_call;
use crate::expr::{EvalContext, ScalarExpr, literal_string};

const TABLES: [&[Overload]; 14] = [
    arrays::TABLE,
    casts::TABLE,
    containment::TABLE,
    datetime::TABLE,
    exact::TABLE,
    format_datetime::TABLE,
    format_number::TABLE,
    interval::TABLE,
    json::TABLE,
    json_build::TABLE,
    math::TABLE,
    regexp::TABLE,
    strings::TABLE,
    text_types::TABLE,
];

/// How the result type is derived.
#[derive(Clone, Copy)]
pub(super) enum ResultTypeRule {
    Type(PgType),
    /// The type of the argument at this position.
    Argument(usize),
    /// Computes the result type from the arguments, after their conversion and constant folding.
    Derived(fn(&[ScalarExpr]) -> TypeKind),
}

pub(super) const BOOLEAN: ResultTypeRule = ResultTypeRule::Type(PgType::Boolean);
pub(super) const INTEGER: ResultTypeRule = ResultTypeRule::Type(PgType::Integer);
pub(super) const DOUBLE: ResultTypeRule = ResultTypeRule::Type(PgType::Double);
pub(super) const TEXT: ResultTypeRule = ResultTypeRule::Type(PgType::Text);
pub(super) const INTERVAL: ResultTypeRule = ResultTypeRule::Type(PgType::Interval);
pub(super) const FIRST_ARGUMENT_TYPE: ResultTypeRule = ResultTypeRule::Argument(0);

/// One signature of a function or operator.
pub(super) struct Overload {
    id: &'static str,
    /// A letter for each parameter; see [`parameter_type`].
    parameters: &'static str,
    /// The values of the last parameters, if their arguments are omitted.
    defaults: &'static [&'static str],
    returns: ResultTypeRule,
    kernel: Kernel,
}

pub(super) const fn overload(
    id: &'static str,
    parameters: &'static str,
    returns: ResultTypeRule,
    kernel: Kernel,
) -> Overload {
    Overload { id, parameters, defaults: &[], returns, kernel }
}

/// The type that a signature letter stands for. `I` is any integer type, `R` any array, and `A` any type.
fn parameter_type(letter: u8) -> PgType {
    match letter {
        b'B' => PgType::Boolean,
        b'I' => PgType::Integer,
        b'N' => PgType::Numeric,
        b'F' => PgType::Real,
        b'D' => PgType::Double,
        b'S' => PgType::Text,
        b'X' => PgType::Bytea,
        b'd' => PgType::Date,
        b't' => PgType::Time,
        b'T' => PgType::Timestamp,
        b'Z' => PgType::TimestampTz,
        b'V' => PgType::Interval,
        b'R' => PgType::Array,
        _ => PgType::Other,
    }
}

/// The cost of an implicit conversion in overload resolution, or `None` if there is no such conversion. As in
/// PostgreSQL, the preferred type of a category is the cheapest.
fn conversion_cost(from: PgType, to: PgType) -> Option<u32> {
    match to {
        _ if from == to || from.is_integer() && to == PgType::Integer => Some(0),
        PgType::Other => Some(0),
        PgType::Real | PgType::Array => None,
        _ if !from.converts_to(to) => None,
        PgType::Text => Some(1),
        PgType::Double | PgType::TimestampTz => Some(2),
        _ => Some(3),
    }
}

impl Overload {
    pub(super) const fn defaults(mut self, defaults: &'static [&'static str]) -> Self {
        self.defaults = defaults;
        self
    }

    fn name(&self) -> &'static str {
        self.id.split('.').next().unwrap_or_default()
    }

    fn cost(&self, args: &[ScalarExpr]) -> Option<u32> {
        self.parameters.len().checked_sub(args.len()).filter(|omitted| *omitted <= self.defaults.len())?;
        let pairs = args.iter().zip(self.parameters.bytes());
        pairs.map(|(arg, letter)| conversion_cost(PgType::of_expr(arg), parameter_type(letter))).sum()
    }

    fn call(&self, mut args: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
        let omitted = self.parameters.len() - args.len();
        args.extend(self.defaults[self.defaults.len() - omitted..].iter().map(|text| literal_string(text)));
        let convert = |(arg, letter): (ScalarExpr, u8)| match (PgType::of_expr(&arg), parameter_type(letter))
        {
            (PgType::Unknown, PgType::Other) => cast_to(arg, &Target::Plain(PgType::Text), ctx),
            (_, PgType::Other | PgType::Array) => Ok(arg),
            (from, PgType::Integer) if from.is_integer() => Ok(fold_constant(arg, ctx)),
            (_, to) => cast_to(fold_constant(arg, ctx), &Target::Plain(to), ctx),
        };
        let args: Vec<_> =
            args.into_iter().zip(self.parameters.bytes()).map(convert).collect::<Result<_, _>>()?;
        let kind = match self.returns {
            ResultTypeRule::Type(pg_type) => pg_type.kind(),
            ResultTypeRule::Argument(at) => args[at].data_type().kind.clone(),
            ResultTypeRule::Derived(derive) => derive(&args),
        };
        Ok(typed_call(self.id, args, kind.into()))
    }
}

fn overloads(name: &str) -> &'static [&'static Overload] {
    static BY_NAME: LazyLock<HashMap<&str, Vec<&Overload>>> = LazyLock::new(|| {
        let mut by_name: HashMap<_, Vec<_>> = HashMap::new();
        for overload in TABLES.into_iter().flatten() {
            by_name.entry(overload.name()).or_default().push(overload);
        }
        by_name
    });
    BY_NAME.get(name).map_or(&[], Vec::as_slice)
}

/// The kernel of the overload with this id.
pub(crate) fn kernel(id: &str) -> Option<Kernel> {
    overloads(id.split('.').next()?).iter().find(|overload| overload.id == id).map(|overload| overload.kernel)
}

/// Binds a call to the best matching overload. Returns the arguments as the error if no overload matches.
pub(super) fn resolve(
    name: &str,
    args: Vec<ScalarExpr>,
    ctx: &EvalContext,
) -> Result<Bound, Vec<ScalarExpr>> {
    let candidates = overloads(name).iter().filter_map(|overload| Some((overload.cost(&args)?, overload)));
    match candidates.min_by_key(|(cost, _)| *cost) {
        Some((_, overload)) => Ok(overload.call(args, ctx)),
        None => Err(args),
    }
}

/// Like [`resolve`], but returns PostgreSQL's "does not exist" error if no overload matches.
pub(super) fn call(name: &str, args: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    resolve(name, args, ctx)
        .unwrap_or_else(|args| Err(super::types::no_overload_error(name.trim_start_matches('$'), &args)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_distinct_from_flink_names() {
        let ids: Vec<_> = TABLES.into_iter().flatten().map(|overload| overload.id).collect();
        for (at, id) in ids.iter().enumerate() {
            assert!(!ids[..at].contains(id), "{id}");
            assert!(id.contains(|c: char| c.is_ascii_lowercase()), "{id}");
        }
    }
}
