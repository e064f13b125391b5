//! The [comparisons](super::comparison) that run on this leader, and their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_dataflow::base::job_id::JobId;

use super::gate::Evidence;

/// After this long, the status names a comparison as what the backfill waits for.
const LONG_COMPARISON: Duration = Duration::from_secs(60);

/// How far the comparison of a backfill has come.
#[derive(Clone)]
pub(super) enum ComparisonState {
    /// Holds what the backfill waits for, if that is worth reporting.
    Running(Option<String>),
    Complete(Vec<Evidence>),
}

/// The part of a comparison that its thread shares with the supervisor.
pub(super) struct SharedComparison {
    pub(super) state: Mutex<ComparisonState>,
    pub(super) is_abandoned: AtomicBool,
    pub(super) started_at: Instant,
}

/// The comparisons of this leader, by job and shadow job. A new leader repeats those whose verdict is not stored.
#[derive(Default)]
pub(crate) struct Comparisons(Mutex<BTreeMap<(JobId, JobId), Arc<SharedComparison>>>);

impl Comparisons {
    pub(super) fn insert(&self, job: JobId, shadow: JobId, comparison: Arc<SharedComparison>) {
        self.0.lock().insert((job, shadow), comparison);
    }

    pub(super) fn state(&self, job: JobId, shadow: JobId) -> Option<ComparisonState> {
        let comparison = self.0.lock().get(&(job, shadow)).cloned()?;
        let state = comparison.state.lock().clone();
        if matches!(state, ComparisonState::Running(None))
            && comparison.started_at.elapsed() > LONG_COMPARISON
        {
            return Some(ComparisonState::Running(Some(
                "the comparison of its rows with the sinks'".to_owned(),
            )));
        }
        Some(state)
    }

    /// Stops and drops the comparisons of all other backfills.
    pub(super) fn retain(&self, is_needed: impl Fn(JobId, JobId) -> bool) {
        self.0.lock().retain(|(job, shadow), comparison| {
            let is_needed = is_needed(*job, *shadow);
            if !is_needed {
                comparison.is_abandoned.store(true, Ordering::Relaxed);
            }
            is_needed
        });
    }
}
