//! The generation of a materialized table's job: an id that changes whenever the table is computed from scratch,
//! and stays through suspensions, restores and upgrades. It names the job's replication slots.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;

const GENERATION_CHARS: usize = 8;

/// The generation of a job. The jobs of earlier releases have none.
pub fn of(spec: &JobSpec) -> Option<&str> {
    spec.details.generation.as_deref()
}

/// Stores a new random generation id in `spec`.
pub(crate) fn renew(spec: &mut JobSpec) {
    spec.details.generation = Some(random_id());
}

/// Stores the start of a job's id as its generation, so that the name of its slot leads to the job.
pub(crate) fn derive_from(spec: &mut JobSpec, job: JobId) {
    spec.details.generation = Some(job.to_string()[..GENERATION_CHARS].to_owned());
}

/// An id for a new generation of a table, or of a backfilled sink.
pub(crate) fn random_id() -> String {
    JobId::random().to_string().chars().take(GENERATION_CHARS).collect()
}

/// Copies the generation id from a job's `current` spec to its `next` spec.
pub(crate) fn inherit(next: &mut JobSpec, current: &JobSpec) {
    if let Some(generation) = of(current) {
        next.details.generation = Some(generation.to_owned());
    }
}
