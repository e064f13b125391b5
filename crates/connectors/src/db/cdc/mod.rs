//! Code shared by the change data capture (CDC) connectors `postgres-cdc` and `mysql-cdc`.
//!
//! - `follow`: the background thread that reads, with retries
//! - `source`: emits that thread's batches, and checkpoints its progress
//! - `rows`: buffers changes with their metadata

mod follow;
mod rows;
mod source;

use streamkeeper_formats::declared::{OptionSpec, flag};

use crate::api::connector::OptionMap;
pub(crate) use follow::{ChangeLogReader, ChangeSender, ReaderSignals};
pub(crate) use rows::{CdcProjection, ChangeBatchBuilder, metadata_type};
pub(crate) use source::CdcSource;

/// The append-only option, shared by both CDC connectors.
pub(crate) const APPEND_ONLY: OptionSpec = flag(
    "scan.read-changelog-as-append-only.enabled",
    "`false`",
    "emits every change as an insert; the `row_kind` metadata column has the original kind",
);

pub(crate) fn is_append_only(given: &OptionMap) -> bool {
    given.get(APPEND_ONLY.name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
