//! Decides whether a backfill that has read its input may take over. Performs no I/O.
//!
//! Invariant: unless the user confirms it, a backfill takes over only if, for each sink,
//! 1. its watermarks have reached the job's,
//! 2. it has no more late rows, and no more dead letters, than the job has had, and
//! 3. it deletes at most nine tenths of the sink's rows, or the sink has fewer than 100.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::snapshot::event_time::format_watermark;
use streamkeeper_dataflow::snapshot::sink_progress::{InputTime, SinkProgress};
use streamkeeper_queryable::sink_audit::RejectedRows;

use super::phases::{Phase, Shadow};

/// A smaller sink may lose all its rows.
pub(super) const MIN_GUARDED_ROWS: u64 = 100;

/// The share of a sink's rows that a backfill may delete.
const MAX_DELETED_PERCENT: u64 = 90;

/// Maximum number of objections that are stored and shown.
const MAX_OBJECTIONS: usize = 20;

/// A longer error of a connector is truncated.
const MAX_ERROR_CHARS: usize = 500;

/// The stored state of a backfill's gate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Gate {
    /// The watermarks to reach, by table. They are fixed once, because the job keeps advancing.
    pub(super) watermarks: BTreeMap<String, Timestamp>,
    /// What the backfill waits for while it keeps filling, if that may never happen.
    pub(super) awaited: Option<String>,
    /// Why the backfill needs a confirmation.
    pub(super) objections: Vec<String>,
    /// Whether the user has allowed the takeover, whatever the checks find.
    pub(crate) is_confirmed: bool,
}

impl Gate {
    /// Whether a confirmation would make a difference.
    pub(crate) fn is_blocking(&self) -> bool {
        !self.is_confirmed && (self.awaited.is_some() || !self.objections.is_empty())
    }

    /// The state of the shadow job after the gate, unless that depends on a new verdict.
    pub(crate) fn state_without_verdict(&self, phase: &Phase, observed: &Shadow) -> Option<Shadow> {
        let is_live = matches!(observed, Shadow::Filling | Shadow::Stalled(_) | Shadow::CaughtUp);
        if !is_live || !phase.is_before_gate() {
            return Some(observed.clone());
        }
        if self.is_confirmed {
            return Some(if *observed == Shadow::Filling { Shadow::Filling } else { Shadow::CaughtUp });
        }
        (!self.objections.is_empty()).then_some(Shadow::Disputed)
    }

    /// Records a verdict, and returns the state of the shadow job after the gate.
    pub(crate) fn apply(&mut self, verdict: Verdict) -> Shadow {
        self.awaited = None;
        match verdict {
            Verdict::Await(awaited) => {
                self.awaited = Some(awaited);
                Shadow::Filling
            }
            Verdict::Compare => Shadow::Filling,
            Verdict::Object(objections) => {
                self.objections = objections;
                Shadow::Disputed
            }
            Verdict::Pass => Shadow::CaughtUp,
        }
    }
}

/// The rows that a takeover would delete from a sink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Deletion {
    pub(super) stored_rows: u64,
    pub(super) deleted_rows: u64,
    /// Whether the numbers are extrapolated from a sample.
    pub(super) is_estimate: bool,
    /// Some of the deleted keys. Empty if only counts were compared, so that more rows may be deleted.
    pub(super) keys: Vec<String>,
}

impl Deletion {
    pub(super) fn of_counts(stored_rows: u64, new_rows: u64) -> Self {
        Self { stored_rows, deleted_rows: stored_rows.saturating_sub(new_rows), ..Self::default() }
    }
}

/// The comparison of a new result with the contents of its sink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Comparison {
    pub(super) deletion: Deletion,
    pub(super) rejected: RejectedRows,
    /// Why the comparison is impossible, if it is.
    pub(super) failure: Option<String>,
}

/// What is known about one backfilled sink.
#[derive(Debug, Clone, Default)]
pub(super) struct Evidence {
    pub(super) sink: String,
    pub(super) job: SinkProgress,
    pub(super) shadow: SinkProgress,
    /// `None` until the result has been compared, which is expensive.
    pub(super) comparison: Option<Comparison>,
}

/// What the gate decides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The backfill keeps filling, and waits for this.
    Await(String),
    /// The verdict depends on comparisons that are missing.
    Compare,
    /// The backfill needs a confirmation, for these reasons.
    Object(Vec<String>),
    Pass,
}

/// The watermarks that the shadow job must reach, for the inputs that both versions of a sink wait for. It must have
/// no backlog, so that both have read the same rows.
pub(super) fn required_watermarks(sinks: &[Evidence]) -> BTreeMap<String, Timestamp> {
    let mut required = BTreeMap::new();
    for Evidence { job, shadow, .. } in sinks {
        let latest = job.inputs.values().map(InputTime::watermark).max().unwrap_or(MIN_WATERMARK);
        for (table, old) in &job.inputs {
            let Some(new) = shadow.inputs.get(table) else { continue };
            // An idle input lets the others advance the job.
            let reached = if old.is_idle() { latest } else { old.watermark() };
            // A longer delay lowers the watermarks of all splits alike.
            let has_read = new.highest > MIN_WATERMARK;
            let added_delay = if has_read { old.highest.saturating_sub(new.highest).max(0) } else { 0 };

            let watermark = required.entry(table.clone()).or_insert(MIN_WATERMARK);
            *watermark = reached.saturating_sub(added_delay).max(*watermark);
        }
    }
    required
}

/// Decides on a backfill whose shadow job has no backlog.
pub(super) fn judge(required: &BTreeMap<String, Timestamp>, sinks: &[Evidence]) -> Verdict {
    for (table, time) in sinks.iter().flat_map(|sink| &sink.shadow.inputs) {
        if let Some(watermark) = required.get(table)
            && !time.is_idle()
            && time.watermark() < *watermark
        {
            return Verdict::Await(format!(
                "the watermark of {table} to reach {}, as it has in the job. A partition or a reader without rows \
                 holds it back until rows arrive or its idle timeout expires, and results are missing until then",
                format_watermark(*watermark)
            ));
        }
    }

    let mut objections = Vec::new();
    for sink in sinks {
        let Some(comparison) = &sink.comparison else { return Verdict::Compare };
        let found = [late_rows(sink), dead_letters(sink, &comparison.rejected), deleted_rows(comparison)];
        objections
            .extend(found.into_iter().flatten().map(|objection| format!("sink {}: {objection}", sink.sink)));
    }
    if objections.len() > MAX_OBJECTIONS {
        let omitted = objections.split_off(MAX_OBJECTIONS).len();
        objections.push(format!("and {omitted} more"));
    }
    if objections.is_empty() { Verdict::Pass } else { Verdict::Object(objections) }
}

fn late_rows(Evidence { job, shadow, .. }: &Evidence) -> Option<String> {
    (shadow.late_rows > job.late_rows).then(|| {
        format!(
            "the backfill has dropped {} rows as late, and the job only {}",
            shadow.late_rows, job.late_rows
        )
    })
}

fn dead_letters(Evidence { job, shadow, .. }: &Evidence, rejected: &RejectedRows) -> Option<String> {
    let letters = shadow.dead_letters + rejected.count;
    if letters <= job.dead_letters {
        return None;
    }

    let bound = if rejected.is_partial { "at least " } else { "" };
    let mut objection =
        format!("the backfill has {bound}{letters} dead letters, and the job only {}", job.dead_letters);
    if rejected.count > 0 {
        objection += &format!(
            "; the sink would reject {bound}{} rows, such as those with the keys {}: {}",
            rejected.count,
            rejected.keys.join(", "),
            truncate(&rejected.first_error)
        );
    }
    Some(objection)
}

fn deleted_rows(comparison: &Comparison) -> Option<String> {
    if let Some(failure) = &comparison.failure {
        return Some(format!("cannot compare its rows with the backfill's: {}", truncate(failure)));
    }
    let Deletion { stored_rows, deleted_rows, is_estimate, keys } = &comparison.deletion;
    if *stored_rows < MIN_GUARDED_ROWS || deleted_rows * 100 <= stored_rows * MAX_DELETED_PERCENT {
        return None;
    }

    if keys.is_empty() {
        return Some(format!("the backfill would delete at least {deleted_rows} of its {stored_rows} rows"));
    }
    Some(format!(
        "the backfill would delete {deleted_rows} of its {stored_rows} rows{}, such as those with the keys {}",
        if *is_estimate { " (estimated from a sample)" } else { "" },
        keys.join(", ")
    ))
}

pub(super) fn truncate(error: &str) -> String {
    error.chars().take(MAX_ERROR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each input is a table, the watermark of its slowest active reader, and its highest watermark.
    fn reading(inputs: &[(&str, Option<Timestamp>, Timestamp)]) -> SinkProgress {
        let mut progress = SinkProgress::default();
        for (table, slowest, highest) in inputs.iter().copied() {
            progress.inputs.insert(table.to_owned(), InputTime { slowest, highest, restored: MIN_WATERMARK });
        }
        progress
    }

    fn awaits(job: SinkProgress, shadow: SinkProgress) -> bool {
        let sinks = [Evidence { job, shadow, ..Evidence::default() }];
        matches!(judge(&required_watermarks(&sinks), &sinks), Verdict::Await(_))
    }

    #[test]
    fn backfill_awaits_the_watermarks_that_the_job_has_reached() {
        let job = || reading(&[("t", Some(90), 100)]);
        assert!(!awaits(job(), job()));
        assert!(awaits(job(), reading(&[("t", Some(MIN_WATERMARK), 100)])), "an empty partition");
        assert!(awaits(job(), reading(&[("t", Some(MIN_WATERMARK), MIN_WATERMARK)])), "no row has arrived");
        assert!(!awaits(job(), reading(&[("t", None, 100)])), "all partitions are idle");
        assert!(!awaits(job(), reading(&[("t", Some(60), 70)])), "a longer delay");
        assert!(awaits(job(), reading(&[("t", Some(50), 70)])), "a longer delay, and a quiet partition");
        assert!(!awaits(job(), reading(&[("other", Some(0), 0)])), "another input");

        let beside_idle = |slowest| reading(&[("t", Some(90), 100), ("quiet", slowest, 10)]);
        assert!(awaits(beside_idle(None), beside_idle(Some(10))));
        assert!(!awaits(beside_idle(None), beside_idle(None)));
    }

    #[test]
    fn required_watermark_does_not_follow_the_job() {
        let at = |watermark| reading(&[("t", Some(watermark), watermark)]);
        let required =
            required_watermarks(&[Evidence { job: at(100), shadow: at(100), ..Evidence::default() }]);
        let later = [Evidence { job: at(900), shadow: at(100), ..Evidence::default() }];
        assert_eq!(judge(&required, &later), Verdict::Compare);
    }

    #[test]
    fn backfill_needs_a_confirmation_only_beyond_each_limit() {
        let objects = |(late_rows, dead_letters), rejected_rows, deletion| {
            let rejected = RejectedRows { count: rejected_rows, ..RejectedRows::default() };
            let sink = Evidence {
                sink: "s".to_owned(),
                job: SinkProgress { late_rows: 2, dead_letters: 3, ..SinkProgress::default() },
                shadow: SinkProgress { late_rows, dead_letters, ..SinkProgress::default() },
                comparison: Some(Comparison { deletion, rejected, failure: None }),
            };
            judge(&BTreeMap::new(), &[sink]) != Verdict::Pass
        };
        assert!(!objects((2, 2), 1, Deletion::of_counts(100, 10)));
        assert!(!objects((0, 0), 0, Deletion::of_counts(99, 0)));
        assert!(objects((0, 0), 0, Deletion::of_counts(100, 9)));
        assert!(objects((3, 0), 0, Deletion::default()));
        assert!(objects((0, 4), 0, Deletion::default()));
        assert!(objects((0, 2), 2, Deletion::default()));
    }
}
