//! The built-in scalar functions, in one table per category. To add a function, write its table entry
//! ([`signature::Function`]) and its kernel.
//!
//! Invariant: a kernel receives arguments of exactly the types that [`call`](super::call) coerced them to.

mod address;
pub mod bitmap;
mod collection;
mod conditional;
mod group_window;
mod hash;
mod hash_code;
mod java_math;
mod json;
pub(crate) mod json_index;

mod json_path;
pub(crate) mod json_text;
pub(super) mod lists;
pub(super) mod maps;
mod math;
pub(super) mod pattern;
pub(super) mod pattern_cache;
mod printf;
pub(super) mod regexp;
pub mod signature;
mod simple_pattern;
pub(super) mod string;
mod structured;
mod temporal;
mod variant;

use std::collections::HashMap;
use std::sync::LazyLock;

use arrow::array::ArrayRef;

use self::signature::{Function, Volatility};
use super::EvalError;
use super::eval::Args;
use super::operators;

/// Evaluates one call on one batch.
pub(crate) type Kernel = fn(&Args<'_>) -> Result<ArrayRef, EvalError>;

/// All function tables. An entry in one of them is the only registration that a built-in function needs.
const TABLES: [&[Function]; 21] = [
    address::TABLE,
    bitmap::TABLE,
    printf::TABLE,
    variant::TABLE,
    group_window::TABLE,
    string::TABLE,
    regexp::TABLE,
    hash::TABLE,
    hash_code::TABLE,
    structured::TABLE,
    json::TABLE,
    math::TABLE,
    temporal::TABLE,
    collection::TABLE,
    conditional::TABLE,
    super::call_site::TABLE,
    super::error_values::TABLE,
    super::float_keys::TABLE,
    super::ordinals::TABLE,
    super::live_config::TABLE,
    super::watermark::TABLE,
];

/// Looks up a built-in function by its upper-case name.
pub fn lookup(name: &str) -> Option<&'static Function> {
    static BY_NAME: LazyLock<HashMap<&str, &Function>> =
        LazyLock::new(|| TABLES.into_iter().flatten().map(|function| (function.name, function)).collect());
    BY_NAME.get(name).copied()
}

/// The functions that users call by name, as opposed to operators.
pub fn named() -> impl Iterator<Item = &'static Function> {
    TABLES.into_iter().flatten().filter(|function| function.is_named())
}

/// The kernel of an operator or function, and whether it must run for every row even with constant arguments.
pub(crate) fn kernel(name: &str) -> Option<(Kernel, bool)> {
    match operators::kernel(name).or_else(|| super::postgres::kernel(name)) {
        Some(kernel) => Some((kernel, false)),
        None => {
            lookup(name).and_then(|function| Some((function.kernel?, function.varies == Volatility::ByRow)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn function_names_are_unique() {
        let rows = TABLES.into_iter().flatten().count();
        let names: std::collections::BTreeSet<_> = TABLES.into_iter().flatten().map(|f| f.name).collect();
        assert_eq!(names.len(), rows);
    }

    #[test]
    fn usage_shows_the_call_syntax() {
        let usage = |name| lookup(name).map(Function::usage).unwrap_or_default();
        assert_eq!(usage("SUBSTR"), "SUBSTR(STRING, INT [, INT])");
        assert_eq!(usage("RAND"), "RAND([INT])");
        assert_eq!(usage("CONCAT"), "CONCAT(STRING, …)");
        assert_eq!(usage("PI"), "PI()");
        assert_eq!(usage("POSITION"), "POSITION(part IN text)");
    }
}
