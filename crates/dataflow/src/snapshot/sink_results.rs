//! Compares what two versions of a SQL job write, sink by sink. Performs no I/O.
//!
//! Invariant: a sink is reported as unchanged only if both versions compute the same rows for it.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};

/// The names of the columns that are read, by table name.
pub type ScannedColumns = BTreeMap<String, BTreeSet<String>>;

/// Describes the rows that a job writes to one table. Checkpoints store it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SinkResult {
    /// The table's name.
    pub name: String,
    /// Identifies the external table, independently of hosts and credentials.
    pub target: String,
    /// Identifies the external table and its server.
    pub address: String,
    /// Fingerprints of the rows, one for each form of the query. Results that share any of them are equal,
    /// unless a cast fails.
    pub fingerprints: BTreeSet<String>,
    /// Identifies the casts that return NULL instead of failing.
    pub try_casts: String,
    /// Whether rows that cause errors are left out, instead of failing the job.
    pub skips_bad_rows: bool,
    /// Whether the rows also depend on user code.
    pub calls_udf: bool,
    /// Whether no written row is ever updated or deleted, or the sink stores none.
    pub is_append_only: bool,
    /// Identifies the snapshots that the sink's tables request, if they do. A restore with another id reads
    /// these tables again, and replaces the sink's contents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_id: Option<String>,
    /// Whether the sink is an external table that is written by key, so that no restore rolls it back.
    #[serde(skip)]
    pub is_upserted: bool,
    /// Whether the undo log reverts all writes since any state, even if the replay gets other input.
    #[serde(skip)]
    pub has_complete_undo_log: bool,
    /// The target of each INSERT's undo log. Empty if the sink needs none.
    #[serde(skip)]
    pub undo_targets: Vec<String>,
    /// Why the sink cannot be backfilled, if it cannot.
    #[serde(skip)]
    pub obstacle: Option<String>,
    /// The part of the query whose rows depend on more than the current contents of its inputs, and what a backfill
    /// would lose or alter. `None` if a backfill reproduces the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub irreproducible: Option<String>,
    /// The names of the tables that the query scans.
    #[serde(skip)]
    pub inputs: BTreeSet<String>,
    /// The columns that the query's scans read, including those that only other queries need.
    #[serde(skip)]
    pub scanned_columns: ScannedColumns,
    /// The uids of the sink's operators, and of all operators upstream.
    #[serde(skip)]
    pub operators: BTreeSet<String>,
    /// Those `operators` whose state determines future rows.
    #[serde(skip)]
    pub stateful_operators: BTreeSet<String>,
}

impl SinkResult {
    fn has_same_rows(&self, other: &Self) -> bool {
        // A failed CAST has written no row, so TRY_CAST changes nothing unless that row was skipped.
        let skips_bad_rows = self.skips_bad_rows || other.skips_bad_rows;
        self.target == other.target
            && !self.fingerprints.is_disjoint(&other.fingerprints)
            && (!skips_bad_rows || self.try_casts == other.try_casts)
    }
}

/// How an upgrade treats a sink.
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
    /// The sink would differ from the new result, and cannot be backfilled.
    Refuse,
}

/// The effect of a new version on one sink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkChange {
    /// The table's name.
    pub sink: String,
    /// The sink's name in the old version. `None` for a new sink.
    pub previous: Option<String>,
    /// How an upgrade treats the sink.
    pub action: SinkAction,
    /// Why the action applies.
    pub reason: String,
    /// The tables that a backfill reads again.
    pub inputs: BTreeSet<String>,
    /// Whether the backfill deletes all rows of the target that are not in the new result.
    #[serde(default)]
    pub deletes_other_rows: bool,
}

impl SinkChange {
    /// Chooses the action for a sink that does not hold `result`, because of `cause`.
    pub fn invalidate(&mut self, result: &SinkResult, cause: &str) {
        cause.clone_into(&mut self.reason);
        if result.is_append_only {
            self.action = SinkAction::FromNow;
            self.reason += ", and it is append-only";
        } else if let Some(obstacle) = &result.obstacle {
            self.refuse(obstacle);
        } else {
            self.action = SinkAction::Backfill;
            self.inputs.clone_from(&result.inputs);
        }
    }

    /// Rules out the backfill that the sink needs.
    pub fn refuse(&mut self, obstacle: &str) {
        self.action = SinkAction::Refuse;
        self.reason = format!("{}, and {obstacle}", self.reason);
        self.inputs.clear();
    }
}

impl fmt::Display for SinkChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match self.action {
            SinkAction::Keep => "keeps its state",
            SinkAction::Backfill => "is backfilled",
            SinkAction::FromNow => "changes from now on",
            SinkAction::Remove => "is no longer written",
            SinkAction::Refuse => "cannot be upgraded",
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

/// What a sink has in common with its predecessor.
#[derive(Clone, Copy)]
enum Criterion {
    NameAndTarget,
    AddressAndRows,
    Address,
    Name,
}

impl Criterion {
    const STRONGEST_FIRST: [Self; 4] = [Self::NameAndTarget, Self::AddressAndRows, Self::Address, Self::Name];

    /// A text that matching sinks share.
    fn key(self, sink: &SinkResult) -> &str {
        #[cfg(test)]
        tests::STEPS.set(tests::STEPS.get() + 1);
        match self {
            Self::NameAndTarget | Self::Name => &sink.name,
            Self::AddressAndRows | Self::Address => &sink.address,
        }
    }

    fn matches(self, old: &SinkResult, new: &SinkResult) -> bool {
        if self.key(old) != self.key(new) {
            return false;
        }
        match self {
            Self::NameAndTarget => old.target == new.target,
            Self::AddressAndRows => old.has_same_rows(new),
            Self::Address | Self::Name => true,
        }
    }
}

/// Removes the predecessor of each `new` sink from `unmatched`, which has the old sinks by position.
fn take_predecessors<'a>(
    unmatched: &mut BTreeMap<usize, &'a SinkResult>,
    new: &[SinkResult],
) -> Vec<Option<&'a SinkResult>> {
    let mut predecessors = vec![None; new.len()];
    for criterion in Criterion::STRONGEST_FIRST {
        let mut positions: HashMap<&str, VecDeque<usize>> = HashMap::new();
        for (&position, &old) in unmatched.iter() {
            positions.entry(criterion.key(old)).or_default().push_back(position);
        }

        for (sink, predecessor) in new.iter().zip(&mut predecessors) {
            if predecessor.is_none()
                && let Some(candidates) = positions.get_mut(criterion.key(sink))
                && let Some(at) = candidates.iter().position(|old| criterion.matches(unmatched[old], sink))
            {
                *predecessor = candidates.remove(at).and_then(|position| unmatched.remove(&position));
            }
        }
    }
    predecessors
}

/// Returns the change of each `new` sink, in order, followed by those of the removed sinks.
pub fn compare_sinks(old: &[SinkResult], new: &[SinkResult]) -> Vec<SinkChange> {
    let mut unmatched = BTreeMap::from_iter(old.iter().enumerate());
    let predecessors = take_predecessors(&mut unmatched, new);

    let mut changes = Vec::new();
    for (sink, predecessor) in new.iter().zip(predecessors) {
        let mut change = SinkChange {
            sink: sink.name.clone(),
            previous: predecessor.map(|old| old.name.clone()),
            action: SinkAction::Keep,
            reason: "no row can differ".to_owned(),
            deletes_other_rows: false,
            inputs: BTreeSet::new(),
        };
        match predecessor {
            None => change.invalidate(sink, "it is new"),
            Some(old) if old.target != sink.target => change.invalidate(sink, "it has another target"),
            Some(old) if old.has_same_rows(sink) => {}
            Some(_) => change.invalidate(sink, "its query or one of its tables has changed"),
        }
        changes.push(change);
    }

    changes.extend(unmatched.into_values().map(|old| SinkChange {
        sink: old.name.clone(),
        previous: Some(old.name.clone()),
        action: SinkAction::Remove,
        reason: "its rows stay as they are".to_owned(),
        deletes_other_rows: false,
        inputs: BTreeSet::new(),
    }));
    changes
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        /// How often a criterion has inspected a sink.
        pub(super) static STEPS: Cell<usize> = const { Cell::new(0) };
    }

    const SINK_COUNT: usize = 1_000;

    fn sinks(name: &str, table: &str, query: &str) -> Vec<SinkResult> {
        let sink = |number| SinkResult {
            name: format!("{name}{number}"),
            target: format!("{table}{number}"),
            address: format!("{table}{number}"),
            fingerprints: BTreeSet::from([query.to_owned()]),
            ..SinkResult::default()
        };
        (0..SINK_COUNT).map(sink).collect()
    }

    #[test]
    fn comparison_takes_a_constant_number_of_steps_per_sink() {
        let mut old = sinks("a", "t", "q");
        old.reverse();
        for (new, action, previous) in [
            (sinks("a", "t", "q"), SinkAction::Keep, Some("a7")),
            (sinks("b", "t", "q"), SinkAction::Keep, Some("a7")),
            (sinks("b", "t", "r"), SinkAction::Backfill, Some("a7")),
            (sinks("a", "u", "q"), SinkAction::Backfill, Some("a7")),
            (sinks("b", "u", "q"), SinkAction::Backfill, None),
        ] {
            STEPS.set(0);
            let changes = compare_sinks(&old, &new);
            assert_eq!((changes[7].action, changes[7].previous.as_deref()), (action, previous));
            assert!(STEPS.get() <= 16 * SINK_COUNT, "{} steps", STEPS.get());
        }
    }
}
