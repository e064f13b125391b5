//! SQLSTATE codes, which classify an error where it arises.

pub use streamkeeper_diagnostics::sql_state::SqlState;
