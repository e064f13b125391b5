//! Code shared by the change data capture (CDC) connectors `postgres-cdc` and `mysql-cdc`.
//!
//! - `follow`: the background thread that reads, with retries
//! - `source`: emits that thread's batches, and checkpoints its progress
//! - `alignment`: delays checkpoints until a transaction boundary
//! - `divergence`: reports changes missing from the log; `shared`: serializes the `Arc` fields of progress
//! - `rows`: buffers changes with their metadata

mod alignment;
mod bad_rows;
mod divergence;
mod follow;
mod rows;
pub(crate) mod shared;
mod source;

use streamkeeper_formats::declared::{OptionSpec, flag, text};

use crate::api::connector::OptionMap;
pub(crate) use divergence::{DIVERGENCE_MODE, DivergenceMode, RESNAPSHOT, warn_of_unread_column};
pub(crate) use follow::{ChangeLogReader, ChangeSender, ReaderSignals};
pub(crate) use rows::{CdcProjection, ChangeBatchBuilder, metadata_type};
pub(crate) use source::CdcSource;

/// The append-only option, shared by both CDC connectors.
pub(crate) const APPEND_ONLY: OptionSpec = flag(
    "scan.read-changelog-as-append-only.enabled",
    "`false`",
    "emits every change as an insert; the `row_kind` metadata column has the original kind",
);

/// The option that aligns checkpoints with transactions, shared by both CDC connectors.
pub(crate) const MAX_CHECKPOINT_DELAY: OptionSpec = text(
    "scan.transaction.max-checkpoint-delay",
    "0; 5 min in a materialized table",
    "how long a checkpoint waits for the end of the current transaction or of the initial snapshot",
);

/// Aligns the checkpoints of a CDC table with its transactions, unless its options say otherwise.
pub(crate) fn align_checkpoints(options: &mut OptionMap) {
    if options.get("connector").is_some_and(|name| matches!(name.as_str(), "postgres-cdc" | "mysql-cdc")) {
        options.entry(MAX_CHECKPOINT_DELAY.name.to_owned()).or_insert_with(|| "5 min".to_owned());
    }
}

/// Whether the table's startup mode begins with a snapshot.
pub(crate) fn takes_snapshot(options: &OptionMap) -> bool {
    let mode = options.get("scan.startup.mode").map(|mode| mode.to_ascii_lowercase());
    matches!(mode.as_deref(), None | Some("initial" | "snapshot"))
}

/// Whether a new snapshot reproduces the table's rows. It lacks the history that an append-only table exposes.
pub(crate) fn is_rereadable(options: &OptionMap) -> bool {
    takes_snapshot(options) && !is_append_only(options)
}

pub(crate) fn is_append_only(options: &OptionMap) -> bool {
    options.get(APPEND_ONLY.name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
