//! Requests for the rows of a shard that lie in some ranges of an index.
//!
//! A request describes the index that it needs, so a table's job does not depend on the catalog's indexes.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// A column of an index, with its sort order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexColumn {
    /// The name and type, as in an [`ExpectedSchema`](super::ExpectedSchema).
    pub column: String,
    /// Whether larger values come first.
    pub descending: bool,
    /// Whether NULLs come first.
    pub nulls_first: bool,
}

/// A read of an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexQuery {
    /// The columns by which the index is sorted.
    pub columns: Vec<IndexColumn>,
    /// Whether the user has asked for the index. A shard builds any other index only if that is cheap.
    pub is_declared: bool,
    /// The ascending, disjoint ranges of encoded index keys.
    pub ranges: Vec<Range<Vec<u8>>>,
    /// If set, only this many rows from the start of the ranges are read.
    pub limit: Option<usize>,
}
