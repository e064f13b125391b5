//! The data types that Streamkeeper's SQL engine, formats and connectors share.
//!
//! - [`schema`]: Flink's logical types, and their mapping to Arrow
//! - [`record`]: Rust structs and dynamically typed rows, converted to and from Arrow batches
//! - [`row_kind`]: the row kinds of a changelog, and the column that holds them
//! - [`filter`]: predicates that a query pushes down to a source
//! - [`zone`], [`date_format`]: time zones and Java's date patterns
//! - [`bitmap`]: the text form of a `BITMAP`
//! - [`ConnectorError`]: an invalid table definition, or a row that does not fit a record
//!
//! The crate depends on Arrow and on no part of the runtime. Programs usually reach it through
//! `streamkeeper::record`.
//!
//! ```
//! use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};
//!
//! let id = Field::new("id", DataType::from(TypeKind::BigInt).not_null());
//! let schema = to_arrow_schema(&[id, Field::new("name", DataType::string())]);
//! assert_eq!(schema.field(1).name(), "name");
//! ```

pub mod bitmap;
pub mod comparison;
pub mod date_format;
mod error;
pub mod filter;
pub mod map_entries;
pub mod predicate;
pub mod pushdown;
pub mod record;
pub mod row_kind;
pub mod schema;
pub mod text;
pub mod zone;

pub use error::ConnectorError;
