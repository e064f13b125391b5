//! Decides the takeover of a materialized table from its catalog object and its shadow job. Performs no I/O.

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::jobs::Job;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

use super::phases::{Outcome, Shadow, Target};
use super::record::BackfillRecord;
use crate::jobmanager::tables::supervisor::describe_ending;
use crate::jobmanager::tables::supervisor::steps::{TableEntry, table_change};
use crate::tables::rebuilds::Group;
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

/// Ends the backfill of a group that has lost the replacement of an input, for example to a DROP.
pub(crate) fn observe_orphan(record: &BackfillRecord, group: &Group<'_>) -> Option<(JobId, Shadow, Target)> {
    let reason = format!("another statement has changed an input of `{}`", group.orphan()?);
    Some((record.job, Shadow::Ended(reason.clone()), Target::Ended(Outcome::Abandoned(reason))))
}

fn table_entry<'a>(catalog: &'a Catalog, name: &TableName) -> Option<TableEntry<'a>> {
    let object = catalog.get(&name.database, &name.name)?;
    let details = TableDetails::from_object(&object.value)?;
    Some(TableEntry { name: name.clone(), object: &object.value, version: object.version, details })
}

pub(crate) fn group_entries<'a>(catalog: &'a Catalog, group: &Group<'_>) -> Vec<TableEntry<'a>> {
    group.members.keys().filter_map(|name| table_entry(catalog, name)).collect()
}

/// The write that lets the dependents of a table read its replacement.
pub(crate) fn filled_change(catalog: &Catalog, table: &TableName, now_ms: i64) -> Option<Change> {
    let table = table_entry(catalog, table)?;
    let mut details = table.details.clone();
    details.next.as_mut()?.filled_ms = Some(now_ms);
    Some(table_change(&table, table.object, &details))
}

/// The transaction in which a group takes over.
pub(crate) fn promotion_changes(group: &[TableEntry<'_>]) -> Vec<Change> {
    let promote = |table: &TableEntry<'_>| {
        let next = table.details.next.as_ref()?;
        Some(table_change(table, &next.definition, &promoted_details(next)))
    };
    group.iter().filter_map(promote).collect()
}

/// The transaction that removes a group's replacements, because the backfill of the table `cause` has ended. If its
/// `shadow` job has failed, the tables at which the group starts are stale, since statements have changed them.
pub(crate) fn abandonment_changes(
    group: &[TableEntry<'_>],
    cause: &TableName,
    shadow: Option<&Job>,
) -> Vec<Change> {
    let abandon = |table: &TableEntry<'_>| {
        let is_first = table.details.next.as_ref().is_some_and(|next| next.input_jobs.is_empty());
        let mut details = abandoned_details(&table.details, shadow);
        if !is_first {
            details.stale.clone_from(&table.details.stale);
        } else if table.name != *cause
            && details.stale != table.details.stale
            && let Some(stale) = &mut details.stale
        {
            stale.reason = format!("it switches together with `{cause}`, where {}", stale.reason);
        }
        table_change(table, table.object, &details)
    };
    group.iter().map(abandon).collect()
}
