//! The verdict of the [start decision](super::decision) on one sink, and its wording.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::refusal::StartOption;

/// How a start treats a sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum SinkAction {
    /// The sink continues with its state.
    Keep,
    /// The inputs are read again, and the sink gets the new result.
    Backfill,
    /// The change applies only to future rows.
    FromNow,
    /// The new version does not write the sink.
    Remove,
    /// The sink would differ from its query's result, and nothing would correct it.
    Refuse,
}

/// The effect of a start on one sink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkChange {
    /// The table's name.
    pub sink: String,
    /// The sink's name in the old version. `None` for a new sink.
    pub previous: Option<String>,
    /// How the start treats the sink.
    pub action: SinkAction,
    /// Why the action applies.
    pub reason: String,
    /// The tables that a backfill reads again.
    pub inputs: BTreeSet<String>,
    /// Whether the backfill deletes all rows of the target that are not in the new result.
    #[serde(default)]
    pub deletes_other_rows: bool,
    /// The choices that overcome a refusal. Only the response to a dry run has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<StartOption>,
}

impl SinkChange {
    pub(super) fn new(sink: &str, action: SinkAction, reason: &str) -> Self {
        Self {
            sink: sink.to_owned(),
            previous: None,
            action,
            reason: reason.to_owned(),
            inputs: BTreeSet::new(),
            deletes_other_rows: false,
            remedies: Vec::new(),
        }
    }
}

impl fmt::Display for SinkChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match self.action {
            SinkAction::Keep => "keeps its state",
            SinkAction::Backfill => "is backfilled",
            SinkAction::FromNow => "changes from now on",
            SinkAction::Remove => "is no longer written",
            SinkAction::Refuse => "would not equal its query",
        };
        write!(f, "sink {}: {action}: {}", self.sink, self.reason)?;
        if !self.inputs.is_empty() {
            write!(f, "; reads again: {}", Vec::from_iter(self.inputs.iter().cloned()).join(", "))?;
        }
        if self.deletes_other_rows {
            write!(
                f,
                "; all rows of the target that are not in the new result are deleted, including those of other writers"
            )?;
        }
        Ok(())
    }
}

/// Describes each sink that a start which is not refused does more with than continue.
pub fn notices(changes: &[SinkChange]) -> Vec<String> {
    let is_notable =
        |change: &&SinkChange| matches!(change.action, SinkAction::Backfill | SinkAction::FromNow);
    changes.iter().filter(is_notable).map(ToString::to_string).collect()
}
