//! Collects the status of materialized tables from the catalog, their jobs and their shards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_queryable::{self as queryable, Directory, ShardError, ShardHeader, ShardQuery, TableName};

use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::view::JobView;
use crate::tables::{TableDetails, plain, propagate_ages, stale_tables, table_graph};

/// Total timeout for collecting the status of all tables.
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);

/// The status of a materialized table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableStatus {
    /// The table's name.
    #[serde(flatten)]
    pub table: TableName,
    /// The id of the table's refresh job.
    pub jobid: String,
    /// `RUNNING`, `STALE`, `SUSPENDED`, `COMPLETE` when all input is read, or the state of a job that does
    /// not run.
    pub state: String,
    /// The table's row count.
    pub rows: Option<u64>,
    /// The size of the rows, in memory and on disk.
    pub bytes: Option<u64>,
    /// How far the visible rows are behind the sources, through all input tables. It is 0 while all are idle.
    pub age_ms: Option<u64>,
    /// How far event time is behind the clock.
    pub lag_ms: Option<i64>,
    /// Why the table cannot be read.
    pub problem: Option<String>,
}

/// A [`TableStatus`] with the reasons for its state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableReport {
    /// The status.
    #[serde(flatten)]
    pub status: TableStatus,
    /// Why the rows are stale, if they are.
    pub stale: Option<String>,
    /// The id of the job that is recomputing the table in the background.
    pub refreshing: Option<String>,
    /// Whether the rows come from statements instead of a query.
    #[serde(default)]
    pub is_plain: bool,
}

impl JobManagerHandle {
    /// The status of each materialized table, with the reasons for its state.
    pub(crate) fn table_reports(&self) -> Result<Vec<TableReport>> {
        let catalog = self.catalog()?;
        let started = Instant::now();
        let mut reports = Vec::new();
        let tables =
            table_graph(catalog.objects().map(|(database, name, object)| (database, name, &object.value)));
        let mut stale = stale_tables(&tables);
        for (database, name, object) in catalog.objects() {
            let Some(details) = TableDetails::from_object(&object.value) else { continue };
            let Ok(id) = details.job.parse() else { continue };
            let table = TableName { database: database.to_owned(), name: name.to_owned() };
            let headers = match started.elapsed() < STATUS_TIMEOUT {
                true => self.heads(&table),
                false => Err(ShardError::Passing(
                    "its status was not requested, because other tables used up the timeout".into(),
                )),
            };
            let is_unleased = headers.iter().flatten().any(|header| header.is_unleased);
            let stale = stale.remove(&table).map(|stale| stale.reason);
            let stale = stale.or_else(|| is_unleased.then(|| queryable::UNLEASED_REASON.to_owned()));
            let is_plain = plain::is_plain(&object.value);
            reports.push(build_table_report(table, details, is_plain, stale, self.job(id)?, headers));
        }

        let own_age = |report: &TableReport| Some((report.status.table.clone(), report.status.age_ms?));
        let mut ages_ms = BTreeMap::from_iter(reports.iter().filter_map(own_age));
        propagate_ages(&tables, &mut ages_ms);
        for TableReport { status, .. } in &mut reports {
            status.age_ms = ages_ms.get(&status.table).copied();
        }
        Ok(reports)
    }

    /// The ids of the jobs of plain tables, including dropped ones.
    pub(crate) fn plain_table_jobs(&self) -> Result<BTreeSet<String>> {
        let Some(jobs) = self.job_documents()? else { return Ok(BTreeSet::new()) };
        Ok(jobs.jobs().filter(|(_, job)| plain::is_table_job(job)).map(|(id, _)| id.to_owned()).collect())
    }

    /// Fetches the current header of each shard of a table.
    ///
    /// # Errors
    /// When a shard does not respond.
    pub fn heads(&self, table: &TableName) -> std::result::Result<Vec<ShardHeader>, ShardError> {
        let fetch_headers = |is_location_suspect| {
            let responses = self
                .directory()
                .find(table, is_location_suspect)?
                .ask_all(&queryable::ExpectedSchema::default(), &ShardQuery::Status)?;
            responses
                .into_iter()
                .map(|(header, body)| body.read(&mut |_| true).map(|()| header))
                .collect::<std::result::Result<_, _>>()
        };
        fetch_headers(false).or_else(|_| fetch_headers(true))
    }
}

fn build_table_report(
    table: TableName,
    details: TableDetails,
    is_plain: bool,
    stale: Option<String>,
    job: Option<JobView>,
    headers: std::result::Result<Vec<ShardHeader>, ShardError>,
) -> TableReport {
    let is_complete = headers.as_ref().is_ok_and(|headers| headers.iter().all(|header| header.is_final));
    let state = match &job {
        None => "MISSING".to_owned(),
        Some(job) if job.state == JobState::Restarting && stale.is_some() && headers.is_ok() => {
            "STALE".to_owned()
        }
        Some(job) if job.state != JobState::Running => job.state.to_string(),
        Some(_) if stale.is_some() => "STALE".to_owned(),
        Some(job) if job.table.as_ref().is_some_and(|marker| marker.is_suspended) => "SUSPENDED".to_owned(),
        Some(_) if is_complete => "COMPLETE".to_owned(),
        Some(_) => "RUNNING".to_owned(),
    };

    // A backup restores a suspended table without the time of its suspension.
    let suspended_job =
        job.as_ref().filter(|job| job.table.as_ref().is_some_and(|marker| marker.is_suspended));
    let ended_job = job.as_ref().filter(|job| job.state.is_terminal());
    let stopped_ms = suspended_job.map(|job| job.submitted_ms).or(ended_job.map(|job| job.ended_ms));
    let age_ms = match details.frozen_since_ms().or(stopped_ms) {
        Some(since) => Some(now_ms().unsigned_abs().saturating_sub(since)),
        None if is_complete => None,
        None => headers.iter().flatten().map(|header| header.age_ms).max(),
    };

    let sum = |measure: fn(&ShardHeader) -> u64| {
        headers.as_ref().ok().map(|headers| headers.iter().map(measure).sum())
    };
    let status = TableStatus {
        table,
        jobid: details.job,
        rows: sum(|header| header.rows),
        bytes: sum(|header| header.bytes),
        age_ms,
        lag_ms: job.and_then(|job| job.lag_ms(now_ms())),
        problem: headers.err().map(|error| error.to_string()),
        state,
    };
    TableReport { status, stale, refreshing: details.next.map(|next| next.job), is_plain }
}
