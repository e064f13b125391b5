//! Code shared by the change data capture (CDC) connectors `postgres-cdc` and `mysql-cdc`.
//!
//! - `follow`: the background thread that reads, with retries
//! - `source`: emits that thread's batches, and checkpoints its progress
//! - `rows`: buffers changes with their metadata

mod follow;
mod rows;
mod source;

use streamkeeper_formats::declared::{Declared, flag};

use crate::api::connector::Given;
pub(crate) use follow::{Log, Outlet, Wishes};
pub(crate) use rows::{Rows, Wanted, metadata_type};
pub(crate) use source::CdcSource;

/// The append-only option, shared by both CDC connectors.
pub(crate) const APPEND_ONLY: Declared = flag(
    "scan.read-changelog-as-append-only.enabled",
    "`false`",
    "emits every change as an insert; the `row_kind` metadata column has the original kind",
);

pub(crate) fn is_append_only(given: &Given) -> bool {
    given.get(APPEND_ONLY.name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
