//! The job of a mirror on a cluster.

use streamkeeper_cluster::UpgradeState;
use streamkeeper_cluster::rest::bodies::checkpoints::CheckpointStatistics;
use streamkeeper_cluster::rest::bodies::job_details::JobDetails;
use streamkeeper_cluster::rest::bodies::jobs::JobSql;
use streamkeeper_cluster::rest::bodies::upgrades::{RereadRequest, UpgradeJobRequest};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_sql::session::{CopiedTable, TableCopy};

use super::super::client::Client;
use super::super::savepoint::{JobOperation, run_job_operation};
use super::super::{ClusterTarget, backfill, settings, upgrade};
use super::mirror_job::MirrorJob;
use crate::Failure;
use crate::mirror_control::{JobProgress, JobScript};
use crate::output::progress::WaitIndicator;

pub(super) struct ClusterJob<'a> {
    client: &'a Client,
    target: &'a ClusterTarget,
    id: String,
}

impl<'a> ClusterJob<'a> {
    pub(super) fn new(client: &'a Client, target: &'a ClusterTarget, id: String) -> Self {
        Self { client, target, id }
    }

    fn details(&self) -> Result<JobDetails, Failure> {
        let details = self.client.job(&self.id)?;
        if details.state.is_terminal() {
            let message = format!("job {} is {}; only a running job can be verified", self.id, details.state);
            return Err(Failure::job(message));
        }
        Ok(details)
    }
}

impl MirrorJob for ClusterJob<'_> {
    fn script(&self) -> Result<JobScript, Failure> {
        let plan_version = self.details()?.plan.map(|plan| plan.version);
        let path = format!("/v1/streamkeeper/jobs/{}/sql?slots=false", self.id);
        let Some(text) = self.client.get_as::<JobSql>(&path)?.body.script else {
            return Err(Failure::usage(format!("job {} is not a SQL job", self.id)));
        };
        Ok(JobScript { text, settings: settings::fetch(self.client)?, plan_version, directory: None })
    }

    fn progress(&self) -> Result<JobProgress, Failure> {
        let details = self.details()?;
        let obstacle = if details.state != JobState::Running {
            Some(format!("the job is {}", details.state))
        } else if details.upgrade.as_ref().is_some_and(|upgrade| upgrade.state == UpgradeState::InProgress) {
            Some("the job is being upgraded".to_owned())
        } else {
            None
        };

        let positions = details.tables.into_iter().map(|table| (table.table, table.position)).collect();
        let problems = if details.is_pipeline { details.problems } else { Vec::new() };
        let attempt = format!("{} {:?}", details.restarts, details.upgrade.map(|upgrade| upgrade.id));
        Ok(JobProgress { obstacle, attempt, positions, problems })
    }

    fn checkpoint(&self, indicator: &WaitIndicator) -> Result<bool, Failure> {
        let result = run_job_operation(self.client, &self.id, &JobOperation::Checkpoint, indicator)?;
        let path =
            format!("/jobs/{}/checkpoints/details/{}", self.id, result.checkpoint_id.unwrap_or_default());
        let statistics = self.client.get_optional::<CheckpointStatistics>(&path)?;
        Ok(statistics.is_some_and(|statistics| statistics.persisted_data == 0))
    }

    fn reread(&self, copies: &[TableCopy]) -> Result<(), Failure> {
        let id = JobId::random().to_string();
        let outcome = if self.details()?.is_pipeline {
            let tables = Vec::from_iter(copies.iter().flat_map(|copy| &copy.sources).map(CopiedTable::name));
            self.client.request_version(
                &self.id,
                "reread",
                &RereadRequest { id: Some(id.clone()), tables },
            )?;
            upgrade::wait_for_outcome(self.client, self.target, &self.id, &id)?
        } else {
            let reread = Some(copies.iter().map(|copy| copy.name.clone()).collect());
            let request = UpgradeJobRequest { id: Some(id.clone()), reread, ..Default::default() };
            self.client.request_version(&self.id, "upgrade", &request)?;
            backfill::wait_for_outcome(self.client, self.target, &self.id, &id)?.1
        };

        if outcome.state != UpgradeState::Completed {
            return Err(Failure::job(format!("the repair failed: {}", outcome.reason_text())));
        }
        Ok(())
    }
}
