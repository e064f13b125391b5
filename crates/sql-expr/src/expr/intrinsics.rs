//! The functions that represent a concept of the planner, such as processing time. The planner creates and
//! recognizes their calls here, so that it names no function.

use super::watermark::CURRENT_WATERMARK;
use super::{FunctionError, ScalarExpr, call, live_config, watermark};

const PROCTIME: &str = "PROCTIME";

/// Creates a call that reads the processing time.
pub fn proctime() -> Result<ScalarExpr, FunctionError> {
    call(PROCTIME, Vec::new())
}

/// Whether an unbound function name denotes the processing time.
pub fn is_proctime_name(name: &str) -> bool {
    name.eq_ignore_ascii_case(PROCTIME)
}

/// Whether earlier releases cast the function's floating-point arguments to BIGINT. Uids still include that
/// cast.
pub fn had_integer_arguments(function: &str) -> bool {
    function == "TO_TIMESTAMP_LTZ"
}

impl ScalarExpr {
    /// Whether this is a call that reads the processing time.
    pub fn is_proctime(&self) -> bool {
        matches!(self, Self::Call { function: PROCTIME, .. })
    }

    /// Whether this is a call that reads the watermark.
    pub fn is_watermark(&self) -> bool {
        matches!(self, Self::Call { function: CURRENT_WATERMARK, .. })
    }

    /// Whether this is an array that is unnested only to repeat a row, as in EXCEPT ALL.
    pub fn is_row_repetition(&self) -> bool {
        matches!(self, Self::Call { function: "$REPEATED", .. })
    }

    /// The name of a function in this expression whose value the evaluating operator must supply.
    pub fn operator_supplied_function(&self) -> Option<&'static str> {
        if watermark::reads_watermark(self) {
            return Some(CURRENT_WATERMARK);
        }
        if live_config::documents(self).is_empty() { None } else { Some("CONFIG") }
    }
}
