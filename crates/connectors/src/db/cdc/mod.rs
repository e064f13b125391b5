//! Code shared by the change data capture (CDC) connectors `postgres-cdc` and `mysql-cdc`.
//!
//! - `follow`: the background thread that reads, with retries; `pacing`: its pauses
//! - `source`: creates the source of one or more tables; `reader`: emits the thread's batches, and checkpoints
//! - `stages`: each table's stored progress, and which tables are read together; `status`: their metrics
//! - `alignment`: delays checkpoints until a transaction boundary
//! - `divergence`: reports changes missing from the log; `shared`: serializes the `Arc` fields of progress
//! - `rows`: buffers changes with their metadata; `copies`: the options of the reader that materialized tables share
//! - `table_store`: a table's keyed state; `checksum`: of a table's emitted rows

mod alignment;
mod bad_rows;
mod checksum;
pub(crate) mod copies;
mod divergence;
mod follow;
pub(crate) mod pacing;
mod reader;
mod rows;
pub(crate) mod shared;
mod source;
mod stages;
mod status;
mod table_store;

use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::sharing;
use streamkeeper_formats::declared::{OptionSpec, flag, text};

pub(crate) use checksum::{Checksum, ChecksumBuilder};
pub(crate) use divergence::{DIVERGENCE_MODE, DivergenceMode, RESNAPSHOT};
pub(crate) use follow::{ChangeLogReader, ChangeSender, ReaderSignals};
pub(crate) use rows::{CdcProjection, ChangeBatchBuilder, metadata_type};
pub(crate) use source::{shared_source, table_source};
pub(crate) use table_store::{StoreWriter, TableStore};

/// The append-only option, shared by both CDC connectors.
pub(crate) const APPEND_ONLY: OptionSpec = flag(
    "scan.read-changelog-as-append-only.enabled",
    "`false`",
    "emits every change as an insert; the `row_kind` metadata column has the original kind",
);

/// The option that aligns checkpoints with transactions, shared by both CDC connectors.
pub(crate) const MAX_CHECKPOINT_DELAY: OptionSpec = text(
    sharing::MAX_CHECKPOINT_DELAY,
    "unlimited",
    "how long a checkpoint waits for the end of the current transaction. If it is set, checkpoints also wait \
     for the snapshot",
);

/// The option that keeps the other tables from being committed beyond a suspended one.
pub(crate) const BLOCKS_CHECKPOINTS: OptionSpec = flag(
    "scan.divergence.blocks-checkpoints",
    "`false`",
    "with `suspend`, the job takes no checkpoint while the table is suspended, so that transactional sinks commit \
     no changes of the other tables without those of this one",
);

/// The option that requests a new snapshot of one table. The planner implements it.
pub(crate) const SNAPSHOT_ID: OptionSpec = text(
    sharing::SNAPSHOT_ID,
    "none",
    "any text. A job that resumes with a new value reads the table again, and replaces the contents of its sinks",
);

/// The [key](sharing::Sharing::key) of tables that share a reader if they agree in the options `names`. A trailing
/// `*` matches any text.
pub(crate) fn sharing_key(options: &OptionMap, names: &[&str]) -> Option<String> {
    const STARTUP_MODE: &str = "scan.startup.mode";

    let mode = options.get(STARTUP_MODE).map_or("initial", String::as_str).to_ascii_lowercase();
    if mode == "snapshot" {
        return None;
    }

    let is_listed = |option: &str| {
        names
            .iter()
            .any(|name| name.strip_suffix('*').map_or(option == *name, |prefix| option.starts_with(prefix)))
    };
    let listed = Vec::from_iter(options.iter().filter(|(name, _)| *name != STARTUP_MODE && is_listed(name)));
    Some(format!("{mode} {listed:?}"))
}

/// Sets the options of a reader that only observes a job's table, and must notice if its log is incomplete.
pub(crate) fn observe(options: &mut OptionMap) {
    options.remove(SNAPSHOT_ID.name);
    options.insert(DIVERGENCE_MODE.to_owned(), "fail".to_owned());
    options.insert(super::values::MARK_REPLACEMENTS.name.to_owned(), "true".to_owned());
}

/// Aligns the checkpoints of a CDC table with its transactions, unless its options say otherwise.
pub(crate) fn align_checkpoints(options: &mut OptionMap) {
    if options.get("connector").is_some_and(|name| matches!(name.as_str(), "postgres-cdc" | "mysql-cdc")) {
        options.entry(MAX_CHECKPOINT_DELAY.name.to_owned()).or_insert_with(|| "1 d".to_owned());
    }
}

/// Whether the table's startup mode begins with a snapshot.
pub(crate) fn takes_snapshot(options: &OptionMap) -> bool {
    let mode = options.get("scan.startup.mode").map(|mode| mode.to_ascii_lowercase());
    matches!(mode.as_deref(), None | Some("initial" | "snapshot"))
}

/// A CDC table is read again by a new snapshot, which has neither the time nor the kind of earlier changes.
pub(crate) const REREADING: Rereading = Rereading {
    is_possible: is_rereadable,
    archive_option,
    repeats_metadata: |key| matches!(key, "table_name" | "schema_name" | "database_name"),
    ..Rereading::ALWAYS
};

fn archive_option(options: &OptionMap) -> Option<&'static str> {
    if is_append_only(options) {
        return Some(APPEND_ONLY.name);
    }
    let ignores_divergence =
        options.get(DIVERGENCE_MODE).is_some_and(|mode| mode.eq_ignore_ascii_case("warn"));
    ignores_divergence.then_some(DIVERGENCE_MODE)
}

/// Whether a new snapshot reproduces the table's rows. It lacks the history that an append-only table exposes.
fn is_rereadable(options: &OptionMap) -> bool {
    takes_snapshot(options) && !is_append_only(options)
}

pub(crate) fn is_append_only(options: &OptionMap) -> bool {
    options.get(APPEND_ONLY.name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
