//! Decides the takeover of a materialized table from its catalog object and its shadow job. Performs no I/O.

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::jobs::Job;
use streamkeeper_dataflow::base::job_id::JobId;

use super::phases::{Outcome, Shadow, Target};
use super::record::BackfillRecord;
use crate::jobmanager::table_supervisor::describe_ending;
use crate::tables::{Replacement, Staleness, TableDetails};

/// The job that is to be replaced, and the states of the shadow job and the table. `is_ready` tests whether the running
/// shadow job may take over.
pub(crate) fn observe_promotion(
    record: &BackfillRecord,
    details: &TableDetails,
    shadow: Option<&Job>,
    is_ready: impl FnOnce(&Job) -> Result<bool>,
) -> Result<(JobId, Shadow, Target)> {
    let id = record.shadow.to_string();
    if details.job == id {
        return Ok((record.job, Shadow::CaughtUp, Target::Upgraded(Outcome::Completed)));
    }

    let abandoned = |reason: String| {
        Ok((record.job, Shadow::Ended(reason.clone()), Target::Ended(Outcome::Abandoned(reason))))
    };
    if details.next.as_ref().is_none_or(|next| next.job != id) {
        return abandoned("another statement has changed the table".to_owned());
    }
    let running = match shadow {
        Some(running) if running.result.is_none() => running,
        ended => return abandoned(describe_failure(ended)),
    };

    let shadow = if is_ready(running)? { Shadow::CaughtUp } else { Shadow::Filling };
    Ok((details.jobs().next().unwrap_or(record.job), shadow, Target::Live))
}

/// The details of a table whose replacement has taken over.
pub(crate) fn promoted_details(next: &Replacement) -> TableDetails {
    TableDetails { job: next.job.clone(), inputs: Some(next.inputs.clone()), ..TableDetails::default() }
}

/// The details of a table without its replacement. If the shadow job has ended by itself, the table is stale.
pub(crate) fn abandoned_details(details: &TableDetails, shadow: Option<&Job>) -> TableDetails {
    let mut details = TableDetails { next: None, ..details.clone() };
    if shadow.is_none_or(|shadow| shadow.result.is_some()) {
        let frozen_ms = details.stale.and_then(|stale| stale.frozen_ms);
        details.stale = Some(Staleness { reason: describe_failure(shadow), frozen_ms });
    }
    details
}

fn describe_failure(shadow: Option<&Job>) -> String {
    format!(
        "the job of its last ALTER or REFRESH {}. Its previous definition and rows stay in effect",
        shadow.map_or_else(|| "has disappeared".to_owned(), describe_ending)
    )
}
