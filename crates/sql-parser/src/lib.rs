//! Parses SQL text into statements.
//!
//! - [`parser`]: the grammar of both dialects, and the syntax tree
//! - [`error`]: errors with a source location
//! - [`planning`]: limits on the stack and the work that one statement may use

pub mod error;
pub mod parser;
pub mod planning;
