//! The error for a changelog that lacks its row-kind column.

use streamkeeper_dataflow::OperatorError;

use crate::ROW_KIND;

#[doc(hidden)]
pub fn missing_row_kind(operator: &str) -> OperatorError {
    OperatorError::fatal(format!("the input of {operator} should have a column `{ROW_KIND}`, but has none"))
}
