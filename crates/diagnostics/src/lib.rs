//! Error codes and redaction for the messages of all layers, from the SQL parser to the runtime.
//!
//! - [`sql_state`]: classifies an error by its SQLSTATE code
//! - [`secret`]: redacts secrets from quoted text

pub mod secret;
pub mod sql_state;
