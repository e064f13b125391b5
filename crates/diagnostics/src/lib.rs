//! Error codes, kinds of warnings and redaction for the messages of all layers, from the SQL parser to the runtime.
//!
//! - [`CodedError`]: an error message with its code
//! - [`WarningKind`] and [`warn!`]: the reasons for which a warning may stand in for an error; [`OptIn`]: the
//!   options and flags that count as consent
//! - [`sql_state`]: classifies an error by its SQLSTATE code
//! - [`secret`]: redacts secrets from quoted text; [`sql_options`]: replaces those in the option lists of SQL
//! - [`secret_reference`]: reads secrets from files and environment variables

mod coded_error;
mod opt_in;
pub mod secret;
pub mod secret_reference;
pub mod sql_options;
pub mod sql_state;
mod warning;

pub use coded_error::CodedError;
pub use opt_in::OptIn;
pub use warning::{KnownFault, Limit, Warning, WarningKind};
