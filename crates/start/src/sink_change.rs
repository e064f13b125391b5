//! The verdict of the [start decision](super::decision) on one sink, and its wording.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::config::{FROM_NOW, REREAD};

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

/// What the user can do about a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Remedy {
    /// Stop the run that is still alive.
    Stop,
    /// Keep the sink's rows.
    FromNow,
    /// Backfill the sink despite the loss.
    Reread,
    /// Start without state, and replace the sink's contents with a new snapshot.
    Resnapshot,
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stop => write!(f, "stop that run first"),
            Self::FromNow => {
                write!(
                    f,
                    "keep the existing rows, and write only future ones, with --from-now ('{FROM_NOW}' = 'true')"
                )
            }
            Self::Reread => write!(f, "backfill despite that loss, with --reread ('{REREAD}' = 'true')"),
            Self::Resnapshot => write!(f, "replace all rows, by a start without state and with --resnapshot"),
        }
    }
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
    /// The choices that overcome a refusal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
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

/// The error of a start with these changes, if a sink is refused. It lists the choices that apply to all such sinks.
pub fn refusal(changes: &[SinkChange]) -> Option<String> {
    let refused = Vec::from_iter(changes.iter().filter(|change| change.action == SinkAction::Refuse));
    let mut remedies = BTreeSet::from_iter(&refused.first()?.remedies);
    remedies.retain(|remedy| refused.iter().all(|change| change.remedies.contains(remedy)));

    let mut message = Vec::from_iter(refused.iter().map(ToString::to_string)).join("; ");
    message += ". Nothing was changed. You can:";
    for remedy in remedies {
        message += &format!("\n- {remedy}");
    }
    Some(message + "\n- run the query as a new job, into an empty table")
}

/// Describes each sink that a start which is not refused does more with than continue.
pub fn notices(changes: &[SinkChange]) -> Vec<String> {
    let is_notable =
        |change: &&SinkChange| matches!(change.action, SinkAction::Backfill | SinkAction::FromNow);
    changes.iter().filter(is_notable).map(ToString::to_string).collect()
}
