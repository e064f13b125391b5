//! Redacts secrets from configurations, table definitions, and messages that quote them.

pub use streamkeeper_diagnostics::secret::*;
