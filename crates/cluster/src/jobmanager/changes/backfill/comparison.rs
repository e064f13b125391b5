//! Compares the result of a backfill with the rows that it would replace. That reads both, so it takes a thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::sink_audit::{KeyChange, SinkAudit, StoredRows, find_audit};
use streamkeeper_queryable::{ShardError, TableLocation};

use super::gate::{Comparison, Deletion, Evidence, MIN_GUARDED_ROWS, truncate};
use super::key_sample::KeySample;
use super::proof::GatedSink;
use super::running_comparisons::{ComparisonState, SharedComparison};
use crate::jobmanager::handle::JobManagerHandle;

/// The delay before a comparison is repeated after a transient failure.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// How long a comparison waits for a current checkpoint of the job.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(30);

/// The search for rejected rows stops this far beyond the number that needs a confirmation. Each takes several
/// requests.
const MAX_EXCESS_REJECTIONS: u64 = 1_000;

/// The comparison of one backfill, on its thread.
struct Comparer {
    handle: JobManagerHandle,
    job: JobId,
    shadow: JobId,
    sinks: Vec<GatedSink>,
    shared: Arc<SharedComparison>,
}

impl JobManagerHandle {
    /// Starts to compare the `sinks` of a job with the result of its shadow job.
    pub(super) fn start_comparison(&self, job: JobId, shadow: JobId, sinks: Vec<GatedSink>) -> Result<()> {
        let shared = Arc::new(SharedComparison {
            state: Mutex::new(ComparisonState::Running(None)),
            is_abandoned: AtomicBool::new(false),
            started_at: Instant::now(),
        });
        let comparer = Comparer { handle: self.clone(), job, shadow, sinks, shared: Arc::clone(&shared) };
        let thread = std::thread::Builder::new().name("backfill-comparison".into());
        thread.spawn(move || comparer.run()).map_err(Error::Thread)?;
        self.comparisons.insert(job, shadow, shared);
        Ok(())
    }
}

impl Comparer {
    fn run(&self) {
        while self.check_abandoned().is_ok() {
            let error = match self.gather_evidence() {
                Ok(evidence) => {
                    let elapsed_ms = self.shared.started_at.elapsed().as_millis();
                    tracing::info!(
                        "the backfill of job {} has compared its sinks in {elapsed_ms} ms",
                        self.job
                    );
                    *self.shared.state.lock() = ComparisonState::Complete(evidence);
                    return;
                }
                Err(error) => truncate(&error.to_string()),
            };
            let awaited =
                format!("the comparison of its rows with the sinks', which is retried after: {error}");
            *self.shared.state.lock() = ComparisonState::Running(Some(awaited));
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn check_abandoned(&self) -> OperatorResult<()> {
        if self.shared.is_abandoned.load(Ordering::Relaxed) {
            return Err(OperatorError::recoverable("the backfill no longer needs the comparison"));
        }
        Ok(())
    }

    /// Fails only with a transient error. Any other one is a part of the evidence.
    fn gather_evidence(&self) -> OperatorResult<Vec<Evidence>> {
        let mut evidence = self.read_progress()?;
        for (sink, evidence) in self.sinks.iter().zip(&mut evidence) {
            let allowed_letters = evidence.job.dead_letters.saturating_sub(evidence.shadow.dead_letters);
            evidence.comparison = Some(match self.compare(sink, allowed_letters) {
                Ok(comparison) => comparison,
                Err(error) if error.is_recoverable() => return Err(error),
                Err(error) => Comparison { failure: Some(error.to_string()), ..Comparison::default() },
            });
        }

        // The shadow job's counts may include rows that the job has read since its last checkpoint.
        let exceeds_job = |Evidence { job, shadow, comparison, .. }: &Evidence| {
            let rejected_rows = comparison.as_ref().map_or(0, |comparison| comparison.rejected.count);
            shadow.late_rows > job.late_rows || shadow.dead_letters + rejected_rows > job.dead_letters
        };
        if evidence.iter().any(exceeds_job) {
            self.checkpoint_job().map_err(OperatorError::recoverable)?;
            for (evidence, current) in evidence.iter_mut().zip(self.read_progress()?) {
                evidence.job = current.job;
            }
        }
        Ok(evidence)
    }

    fn read_progress(&self) -> OperatorResult<Vec<Evidence>> {
        self.handle.read_evidence(self.job, self.shadow, &self.sinks).map_err(OperatorError::recoverable)
    }

    /// Takes a checkpoint of the job. If that is impossible, the counts of its last one apply, which are no higher.
    fn checkpoint_job(&self) -> Result<()> {
        let started_at = Instant::now();
        match self.handle.checkpoint_while(self.job, || Ok(started_at.elapsed() < CHECKPOINT_TIMEOUT)) {
            Ok(_) | Err(Error::InvalidJob { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn compare(&self, sink: &GatedSink, allowed_letters: u64) -> OperatorResult<Comparison> {
        if !sink.is_replaced {
            return Ok(Comparison::default());
        }
        let new = self.served_result(self.shadow, &sink.name)?;
        let new = new.ok_or_else(|| OperatorError::recoverable("the backfill's job has ended"))?;

        let deletion = self.find_deletion(sink, &new)?;
        let rejected = new.audit.find_rejected(&new.shards, allowed_letters + MAX_EXCESS_REJECTIONS)?;
        Ok(Comparison { deletion, rejected, failure: None })
    }

    fn find_deletion(&self, sink: &GatedSink, new: &ServedResult) -> OperatorResult<Deletion> {
        let mut sample = KeySample::default();
        let mut add_to_sample = |key: &str, change: KeyChange| {
            sample.apply(key, change);
            self.check_abandoned()
        };
        let stored = if sink.is_table {
            let Some(old) = self.served_result(self.job, &sink.previous)? else {
                return Ok(Deletion::default());
            };
            old.audit.scan_served(&old.shards, &mut add_to_sample)?;
            let has_keys = old.audit.has_key() && new.audit.has_key();
            if has_keys { StoredRows::Visited } else { StoredRows::Counted(sample.row_count()) }
        } else {
            new.audit.scan_stored(&mut add_to_sample)?
        };

        let stored_rows = match stored {
            StoredRows::Visited => sample.row_count(),
            StoredRows::Counted(count) => count,
            StoredRows::Unknown => {
                tracing::info!(
                    "the connector of {} cannot tell how many rows its backfill deletes",
                    sink.name
                );
                0
            }
        };
        if stored_rows < MIN_GUARDED_ROWS {
            return Ok(Deletion::default());
        }

        let mut new_rows = 0;
        new.audit.scan_served(&new.shards, &mut |key, _| {
            new_rows += 1;
            sample.retain(key);
            self.check_abandoned()
        })?;
        Ok(if stored == StoredRows::Visited {
            sample.deletion()
        } else {
            Deletion::of_counts(stored_rows, new_rows)
        })
    }

    /// The rows that a job serves for a sink. `None` if the job has ended for good.
    fn served_result(&self, job: JobId, sink: &str) -> OperatorResult<Option<ServedResult>> {
        let documents = self.handle.read_job_documents(job).map_err(OperatorError::recoverable)?;
        let Some(documents) = documents else { return Ok(None) };
        let view = self.handle.job(job).map_err(OperatorError::recoverable)?;
        let audit = view.and_then(|view| find_audit(view.plan.as_deref()?, sink));

        let first_shard = audit.as_ref().map_or(0, |audit| audit.first_shard());
        match (self.handle.directory().locate_slots(job, &documents, first_shard), audit) {
            (Ok(shards), Some(audit)) => Ok(Some(ServedResult { audit, shards })),
            (Ok(_), None) => Err(OperatorError::recoverable(format!("job {job} is starting"))),
            (Err(ShardError::Gone(_)), _) => Ok(None),
            (Err(error), _) => Err(OperatorError::recoverable(error)),
        }
    }
}

struct ServedResult {
    audit: Arc<dyn SinkAudit>,
    shards: TableLocation,
}
