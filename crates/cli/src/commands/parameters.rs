//! `streamkeeper sql --parameters`: reads the values of a script's placeholders from a JSON file. The Python
//! package writes this file.

use std::path::Path;

use streamkeeper_sql_parser::parser::ParameterValues;

use crate::Failure;

/// Maximum size of the file.
const MAX_BYTES: u64 = 16 << 20;

/// Reads the parameter values from a JSON file.
pub(crate) fn read(path: &Path) -> Result<ParameterValues, Failure> {
    let failed = |reason: String| {
        Failure::usage(format!("cannot read the query parameters in {}: {reason}", path.display()))
    };
    let text = streamkeeper_text::read_file(path, MAX_BYTES).map_err(|error| failed(error.to_string()))?;
    serde_json::from_str(&text).map_err(|error| failed(error.to_string()))
}
