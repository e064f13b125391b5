//! Divides the options of a CDC table between a shared reader of materialized tables and its copy of the table.

use streamkeeper_connector_api::connector::OptionMap;

use super::{DIVERGENCE_MODE, MAX_CHECKPOINT_DELAY, SNAPSHOT_ID, is_rereadable};

/// The options with which a user controls the reader itself.
const READER_OPTIONS: [&str; 4] =
    [DIVERGENCE_MODE, MAX_CHECKPOINT_DELAY.name, SNAPSHOT_ID.name, "slot.temporary"];

pub(crate) fn is_copyable(options: &OptionMap, has_key: bool) -> bool {
    // The tables that match a pattern may repeat each other's keys.
    let mut names =
        ["database-name", "schema-name", "table-name"].into_iter().filter_map(|name| options.get(name));
    let may_repeat_keys =
        has_key && names.any(|name| name.contains(['*', '+', '?', '|', '[', '{', '\\', '.', ',']));
    let uses_session_zone = options
        .iter()
        .any(|(name, value)| name.starts_with("jdbc.properties.") && value.eq_ignore_ascii_case("local"));

    is_rereadable(options)
        && !may_repeat_keys
        && !uses_session_zone
        && !READER_OPTIONS.iter().any(|name| options.contains_key(*name))
}

pub(crate) fn take_reader_options(options: &mut OptionMap) -> OptionMap {
    let mut taken = OptionMap::from([(DIVERGENCE_MODE.to_owned(), "suspend".to_owned())]);
    for name in ["slot.name", "slot.suffix", "debezium.slot.name", "server-id"] {
        taken.extend(options.remove_entry(name));
    }
    taken
}
