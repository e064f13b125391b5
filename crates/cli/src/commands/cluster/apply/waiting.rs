//! Waits until the cluster runs what an apply has requested, or has failed to.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use streamkeeper_cluster::rest::bodies::upgrades::BackfillPhase;
use streamkeeper_cluster::{TableReport, UpgradeState};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_queryable::TableName;

use super::plan::Outcome;
use crate::Failure;
use crate::commands::cluster::client::Client;
use crate::commands::cluster::upgrade::{self, MAX_RESUME_RESTARTS};
use crate::commands::cluster::waiting::WaitReporter;
use crate::commands::cluster::{ClusterTarget, backfill};
use crate::output::progress::WaitIndicator;

/// A job counts as started after its first checkpoint, or if it runs without a restart after this time.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) struct Waiter<'a> {
    client: &'a Client,
    is_quiet: bool,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(client: &'a Client, is_quiet: bool) -> Self {
        Self { client, is_quiet }
    }

    /// Cancels a job through the `fenced` client, and waits for its end.
    pub(super) fn cancel(&self, fenced: &Client, job: &str) -> Result<(), Failure> {
        let has_ended = || self.client.job_state(job).map(JobState::is_terminal);
        if let Err(failure) = fenced.cancel_job(job) {
            return if has_ended()? { Ok(()) } else { Err(failure) };
        }

        let indicator = WaitIndicator::start("Cancelling", self.is_quiet);
        let mut reporter = WaitReporter::new(self.client, job, "cancellation");
        while !has_ended()? {
            reporter.poll(&indicator);
        }
        Ok(())
    }

    /// Waits until the backfills of these tables have taken over, and their jobs have started.
    pub(super) fn wait_for_tables(&self, awaited: &[TableName]) -> Result<(), Failure> {
        if awaited.is_empty() {
            return Ok(());
        }
        let since = Instant::now();
        let before = self.table_reports()?;
        let mut reports = before.clone();
        let indicator = WaitIndicator::start("Backfilling", self.is_quiet);
        for table in awaited {
            let Some(replacement) = before.get(table).and_then(|report| report.refreshing.as_ref()) else {
                continue;
            };
            let mut reporter = WaitReporter::new(self.client, replacement, "backfill");
            while reports.get(table).is_some_and(|report| report.refreshing.as_ref() == Some(replacement)) {
                // The tables of a group wait for each other.
                self.check_none_needs_confirmation(awaited.iter().filter_map(|table| reports.get(table)))?;
                reporter.poll(&indicator);
                reports = self.table_reports()?;
            }

            if let Some(report) = reports.get(table).filter(|report| report.status.jobid != *replacement) {
                let reason = report.stale.as_deref().unwrap_or("it was cancelled");
                return Err(Failure::job(format!(
                    "the backfill of materialized table {table} did not take over: {reason}"
                )));
            }
        }
        drop(indicator);

        for table in awaited {
            let dropped = || Failure::job(format!("materialized table {table} was dropped in the meantime"));
            self.wait_for_start(&reports.get(table).ok_or_else(dropped)?.status.jobid, since)?;
        }
        // After a failure, another job serves the table's old rows.
        let reports = self.table_reports()?;
        match awaited.iter().find_map(|table| Some((table, reports.get(table)?.stale.as_ref()?))) {
            Some((table, reason)) => {
                Err(Failure::job(format!("materialized table {table} is stale: {reason}")))
            }
            None => Ok(()),
        }
    }

    fn table_reports(&self) -> Result<BTreeMap<TableName, TableReport>, Failure> {
        let reports = self.client.tables()?;
        Ok(reports.into_iter().map(|report| (report.status.table.clone(), report)).collect())
    }

    fn check_none_needs_confirmation<'r>(
        &self,
        tables: impl Iterator<Item = &'r TableReport>,
    ) -> Result<(), Failure> {
        for table in tables.filter(|table| table.refreshing.is_some()) {
            let job = &table.status.jobid;
            if let Some(backfill) = backfill::latest(self.client, job)?
                && backfill.phase == BackfillPhase::Waiting
                && Some(&backfill.shadow_jobid) == table.refreshing.as_ref()
            {
                return Err(backfill::needs_confirmation_error(job, &backfill));
            }
        }
        Ok(())
    }

    pub(super) fn wait_for_jobs(&self, outcomes: &[Outcome]) -> Result<(), Failure> {
        let since = Instant::now();
        // With --json, these waits would print a document of their own.
        let target = ClusterTarget { jobmanager: None, set: Vec::new(), json: false };
        for outcome in outcomes {
            let (job, status) = match outcome {
                Outcome::Start { job } => {
                    self.wait_for_start(job, since)?;
                    continue;
                }
                Outcome::Upgrade { job, id } => {
                    (job, upgrade::wait_for_outcome(self.client, &target, job, id)?)
                }
                Outcome::Backfill { job, id } => {
                    (job, backfill::wait_for_outcome(self.client, &target, job, id)?.1)
                }
            };
            if status.state != UpgradeState::Completed {
                return upgrade::print_outcome(&target, job, &status);
            }
        }
        Ok(())
    }

    /// Waits until a job that was submitted before `since` has shown that it works.
    fn wait_for_start(&self, job: &str, since: Instant) -> Result<(), Failure> {
        let indicator = WaitIndicator::start("Starting", self.is_quiet);
        let mut reporter = WaitReporter::new(self.client, job, "start");
        let mut earlier_restarts = None;
        loop {
            let details = self.client.job(job)?;
            let failure = |reason: String| Failure::job(format!("job {job} ({}) {reason}", details.name));
            let restarts = details.restarts;
            let new_restarts = restarts.saturating_sub(*earlier_restarts.get_or_insert(restarts));
            let has_checkpoint = !details.checkpoints.retained.is_empty();
            let is_settled = restarts == 0 && since.elapsed() > SETTLE_TIME;
            match details.state {
                JobState::Finished => return Ok(()),
                JobState::Running if has_checkpoint || is_settled => return Ok(()),
                JobState::Canceled => return Err(failure("was cancelled".to_owned())),
                JobState::Failed => return Err(failure(format!("failed: {}", details.error_text()))),
                _ if new_restarts >= MAX_RESUME_RESTARTS => {
                    return Err(failure(format!("keeps restarting: {}", details.last_failure_text())));
                }
                _ => reporter.poll(&indicator),
            }
        }
    }
}
