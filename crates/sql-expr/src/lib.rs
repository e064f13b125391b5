//! SQL expressions, UDFs and the operator specifications that the planner passes to the operators.
//!
//! - [`expr`]: typing and evaluation of scalar expressions, and the built-in functions
//! - [`udf`], `models`: functions in Rust, Python and Java, and the models of `ML_PREDICT`
//! - [`spec`], `pattern`, [`shape`]: operator specifications; `aggregate_capabilities`: properties of their calls
//! - `batch_size`, `gather`, `integer_columns`, `work`: helpers for Arrow batches

mod aggregate_capabilities;
pub mod batch_size;
pub mod expr;
pub mod gather;
pub mod integer_columns;
pub mod models;
pub mod pattern;
pub mod shape;
pub mod spec;
pub mod udf;
pub mod work;
