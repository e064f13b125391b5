//! Runs the queries of prepared statements without a job, on the caller's thread.
//!
//! - `read`: a prepared SELECT. Prepared writes are in [`super::plain`].
//! - `arguments`: the values of parameters; `reuse`: which expressions can serve all values
//! - `query`: a compiled query; `keys`, `indexes`: the rows that it reads; `projection`: its expressions

pub(super) mod arguments;
mod indexes;
pub(super) mod keys;
pub(super) mod projection;
pub(super) mod query;
pub(super) mod read;
pub(super) mod reuse;
