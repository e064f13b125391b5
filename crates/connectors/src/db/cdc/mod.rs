//! What the connectors have in common that read tables and then a database's log: `postgres-cdc` and `mysql-cdc`.
//!
//! - `follow`: the thread that reads, and tries again
//! - `source`: hands its batches over, and has its progress in checkpoints
//! - `rows`: collects changes with their metadata

mod follow;
mod rows;
mod source;

use streamkeeper_formats::declared::{Declared, flag};

use crate::api::connector::Given;
pub(crate) use follow::{Log, Outlet, Wishes};
pub(crate) use rows::{Rows, Wanted, metadata_type};
pub(crate) use source::CdcSource;

/// An option of both.
pub(crate) const APPEND_ONLY: Declared = flag(
    "scan.read-changelog-as-append-only.enabled",
    "`false`",
    "every change is a new row; the metadata `row_kind` tells which",
);

pub(crate) fn is_append_only(given: &Given) -> bool {
    given.get(APPEND_ONLY.name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
