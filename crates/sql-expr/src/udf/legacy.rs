//! The built-in functions that a UDF of the same name overrides in jobs below plan version 5.

use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_sql_parser::error::SqlError;

const OVERRIDABLE_BUILT_INS: [&str; 3] = ["hash_code", "object_of", "object_update"];

/// Whether an older job calls its UDF of this lower-case name, instead of the built-in function.
pub(super) fn is_overridable(name: &str) -> bool {
    OVERRIDABLE_BUILT_INS.contains(&name)
}

/// The error for such a call in a new job. With the built-in function, its script would silently compute
/// other results than before.
pub(super) fn ambiguous_call_error(name: &ObjectName) -> SqlError {
    let message = format!(
        "the call of `{name}` is ambiguous: a UDF has the name of a built-in function. Rename the UDF, or create \
         it with CREATE TEMPORARY SYSTEM FUNCTION to override the built-in function"
    );
    SqlError::validation(message, name.span())
}
