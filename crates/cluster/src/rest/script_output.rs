//! What a running script shares with the requests of its client.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::console::ScriptEvent;

/// The events of a script that its client has not acknowledged.
pub(super) struct ScriptOutput {
    pub(super) owner: Option<String>,
    pub(super) events: Mutex<UnreadEvents>,
}

#[derive(Default)]
pub(super) struct UnreadEvents {
    /// The position of the first unread event among all events of the script.
    pub(super) first: u64,
    pub(super) events: VecDeque<ScriptEvent>,
}
