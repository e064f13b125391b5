//! `arrow`: record batches as Arrow's IPC has them, in files (also called Feather) and in streams. pandas, Polars and DuckDB read and write them
//! as they are in memory.
//!
//! - [`file`]: the rows of a file or of a recorded stream
//! - [`encode`]: rows as either
//! - [`plain`]: arrays that SQL's types do not have, such as dictionaries, as those that they have

mod encode;
mod file;
mod plain;

pub(crate) use encode::{IpcEncoder, IpcForm};
pub use file::IpcRows;
pub(crate) use file::columns_of;

#[cfg(test)]
mod tests;
