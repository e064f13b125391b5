//! Tracks the targets that are read again, so that a failing one cannot block the others. Does no I/O.
//!
//! A version of the job completes no checkpoint until all its rereads are complete. If it fails before that,
//! these targets are paused, and the next version runs without them. They return in groups of half the size,
//! which isolates the cause, whether it is in the source or in the target. A target that fails alone backs off,
//! and so does one with a bad value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const INITIAL_BACKOFF_MS: u64 = 5_000;
const MAX_BACKOFF_MS: u64 = 300_000;
/// An attempt delays the other targets, so the pause after it is at least this many times as long.
const PAUSE_PER_ATTEMPT_TIME: u64 = 2;
const MAX_PAUSE_MS: u64 = 3_600_000;
const MAX_CAUSE_CHARS: usize = 600;

/// The digest of each target's query, by the target's name.
pub(crate) type Queries = BTreeMap<String, String>;

/// The rereads that are not known to be complete, by target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingRereads(BTreeMap<String, Reread>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Reread {
    query: String,
    started_ms: u64,
    /// It is 0 until the target has failed alone.
    backoff_ms: u64,
    /// `None` while the job reads the target.
    pause: Option<Pause>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Pause {
    until_ms: u64,
    /// The number of targets that may return together.
    group_size: usize,
    cause: String,
    /// Whether `cause` is the error of a value, which a restart alone does not correct.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_bad_value: bool,
}

impl PendingRereads {
    /// Records that the job's next version reads a target again.
    pub(crate) fn start(&mut self, target: &str, query: &str, now_ms: u64) {
        let reread = self.0.entry(target.to_owned()).or_default();
        debug_assert!(reread.pause.is_none());
        query.clone_into(&mut reread.query);
        reread.started_ms = now_ms;
    }

    /// Records a checkpoint, which completes the running rereads.
    pub(crate) fn complete(&mut self) {
        self.0.retain(|_, reread| reread.pause.is_some());
    }

    pub(crate) fn is_running(&self, target: &str) -> bool {
        self.0.get(target).is_some_and(|reread| reread.pause.is_none())
    }

    /// Drops a target's running reread, which the job's next version omits.
    pub(crate) fn abandon(&mut self, target: &str) {
        debug_assert!(self.pause_cause(target).is_none());
        self.0.remove(target);
    }

    pub(crate) fn is_any_running(&self) -> bool {
        self.0.values().any(|reread| reread.pause.is_none())
    }

    /// Why a target is paused, if it is.
    pub(crate) fn pause_cause(&self, target: &str) -> Option<&str> {
        Some(&self.0.get(target)?.pause.as_ref()?.cause)
    }

    pub(crate) fn has_bad_value(&self, target: &str) -> bool {
        self.0.get(target).and_then(|reread| reread.pause.as_ref()).is_some_and(|pause| pause.is_bad_value)
    }

    /// Pauses a target whose value has failed a version. `attempt` has the rereads of that version, if it had no
    /// checkpoint.
    pub(crate) fn pause_for_bad_value(
        &mut self,
        target: &str,
        query: &str,
        cause: &str,
        attempt: Option<&Self>,
        now_ms: u64,
    ) {
        let running =
            attempt.and_then(|attempt| attempt.0.get(target)).filter(|reread| reread.pause.is_none());
        let mut reread =
            running.cloned().unwrap_or_else(|| Reread { started_ms: now_ms, ..Reread::default() });
        query.clone_into(&mut reread.query);
        let until_ms = reread.back_off(now_ms);
        let cause = cause.chars().take(MAX_CAUSE_CHARS).collect();
        reread.pause = Some(Pause { until_ms, group_size: 1, cause, is_bad_value: true });
        self.0.insert(target.to_owned(), reread);
    }

    /// Drops the targets that `queries` lacks. DDL ends a pause, because it may have removed the cause.
    pub(crate) fn follow(&mut self, queries: &Queries) {
        self.0.retain(|target, reread| {
            let Some(query) = queries.get(target) else { return false };
            if reread.pause.is_none() {
                reread.query.clone_from(query);
            }
            reread.query == *query
        });
    }

    /// Pauses the running rereads after their version has failed. Returns `None` if there are none, if later
    /// DDL explains the failure, or if no target would remain.
    pub(crate) fn after_failure(&self, cause: &str, queries: &Queries, now_ms: u64) -> Option<Self> {
        let running = || self.0.iter().filter(|(_, reread)| reread.pause.is_none());
        let count = running().count();
        if count == 0 || running().any(|(target, reread)| queries.get(target) != Some(&reread.query)) {
            return None;
        }

        let mut next = self.clone();
        for reread in next.0.values_mut().filter(|reread| reread.pause.is_none()) {
            let until_ms = if count == 1 { reread.back_off(now_ms) } else { 0 };
            let cause = cause.chars().take(MAX_CAUSE_CHARS).collect();
            reread.pause =
                Some(Pause { until_ms, group_size: count.div_ceil(2), cause, is_bad_value: false });
        }
        next.follow(queries);

        // A job needs a target. Only those without a backoff return, so that a failure of all targets ends.
        if next.pauses_all(queries) && !next.resume_group(0) {
            return None;
        }
        Some(next)
    }

    pub(crate) fn pauses_all(&self, queries: &Queries) -> bool {
        queries.keys().all(|target| self.pause_cause(target).is_some())
    }

    pub(crate) fn resume_all(&mut self) {
        self.0.retain(|_, reread| reread.pause.is_none());
    }

    /// Ends the pause of the group that has been due for the longest time. Returns whether there is one.
    pub(crate) fn resume_group(&mut self, now_ms: u64) -> bool {
        let rank = |reread: &Reread| reread.pause.as_ref().map(|pause| (pause.until_ms, pause.group_size));
        let first = self.0.values().filter_map(rank).min();
        let Some((_, group_size)) = first.filter(|(until_ms, _)| *until_ms <= now_ms) else { return false };

        for reread in self.0.values_mut().filter(|reread| rank(reread) == first).take(group_size) {
            reread.pause = None;
        }
        true
    }
}

impl Reread {
    /// Returns the time of the next attempt.
    fn back_off(&mut self, now_ms: u64) -> u64 {
        self.backoff_ms = (self.backoff_ms * 2).clamp(INITIAL_BACKOFF_MS, MAX_BACKOFF_MS);
        let attempt_ms = now_ms.saturating_sub(self.started_ms);
        now_ms + (attempt_ms * PAUSE_PER_ATTEMPT_TIME).clamp(self.backoff_ms, MAX_PAUSE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET_COUNT: usize = 6;
    const NOW_MS: u64 = 1_000;

    fn all_started() -> (Queries, PendingRereads) {
        let queries = Queries::from_iter((0..TARGET_COUNT).map(|target| (target.to_string(), String::new())));
        let mut rereads = PendingRereads::default();
        for (target, query) in &queries {
            rereads.start(target, query, NOW_MS);
        }
        (queries, rereads)
    }

    #[test]
    fn only_the_failing_targets_remain_pending() {
        for subset in 0..1 << TARGET_COUNT {
            let failing = (0..TARGET_COUNT).filter(|target| subset & (1 << target) != 0);
            let failing = Vec::from_iter(failing.map(|target| target.to_string()));
            let (queries, mut rereads) = all_started();

            let mut has_given_up = false;
            for _ in 0..4 * TARGET_COUNT {
                if failing.iter().all(|target| rereads.pause_cause(target).is_some()) {
                    rereads.complete();
                    rereads.resume_group(NOW_MS);
                } else if let Some(next) = rereads.after_failure("cause", &queries, NOW_MS) {
                    rereads = next;
                } else {
                    has_given_up = true;
                }
            }

            assert_eq!(has_given_up, failing.len() == TARGET_COUNT);
            assert!(rereads.0.keys().eq(&failing), "{failing:?}: {rereads:?}");
            assert!(!rereads.resume_group(NOW_MS));
            assert_eq!(rereads.resume_group(NOW_MS + INITIAL_BACKOFF_MS), !failing.is_empty());
        }
    }

    #[test]
    fn failure_after_further_ddl_pauses_nothing() {
        let (mut queries, rereads) = all_started();
        queries.insert("0".to_owned(), "altered".to_owned());
        assert_eq!(rereads.after_failure("cause", &queries, NOW_MS), None);
    }
}
