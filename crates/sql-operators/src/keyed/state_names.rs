//! The names of the states that the framework treats specially. Checkpoints store them, so they never change.

/// The states that hold the rows of each input of a join.
pub(crate) const JOIN_ROWS: [&str; 2] = ["left", "right"];

/// The state that holds the rows of all inputs of a multi-way join.
pub(crate) const MULTI_JOIN_ROWS: &str = "multi-join-rows";

/// The state of changelog normalization.
pub(crate) const NORMALIZED_ROWS: &str = "last-rows";

/// The state of `ON CONFLICT`.
pub(crate) const CONFLICT_ROWS: &str = "on-conflict";

/// The fingerprint of the states with [access times](super::access_times).
pub(super) const ACCESS_TIMES_FINGERPRINT: &str = "(key hash, epoch milliseconds)";

/// The name of the state that holds the access times for the TTL of `state`.
pub(super) fn access_times_name(state: &str) -> String {
    format!("{state}-access-times")
}
