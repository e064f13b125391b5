//! The REST requests that several commands send.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use streamkeeper_cluster::TableReport;
use streamkeeper_cluster::rest::bodies::catalog::TableList;
use streamkeeper_cluster::rest::bodies::cluster::{ConfigEntry, TaskManagerList};
use streamkeeper_cluster::rest::bodies::job_details::JobDetails;
use streamkeeper_cluster::rest::bodies::jobs::{JobList, JobOverview, JobStatusInfo};
use streamkeeper_cluster::rest::bodies::upgrades::VersionResponse;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_net::blocking::Method;

use super::client::{Client, Idempotence};
use crate::Failure;
use crate::rest_client::Response;

impl Client {
    /// The jobs in the order of their submission.
    pub(super) fn jobs(&self) -> Result<Vec<JobOverview>, Failure> {
        let JobList::<JobOverview> { mut jobs } = self.get_as("/jobs/overview")?.body;
        jobs.sort_by_key(|job| job.start_time);
        Ok(jobs)
    }

    pub(super) fn job(&self, job: &str) -> Result<JobDetails, Failure> {
        Ok(self.get_as(&format!("/v1/streamkeeper/jobs/{job}"))?.body)
    }

    /// Like [`Self::job`], but returns `None` for an unknown job. Flink's JobManager lacks the route, so it knows none.
    pub(super) fn optional_job(&self, job: &str) -> Result<Option<JobDetails>, Failure> {
        self.get_optional(&format!("/v1/streamkeeper/jobs/{job}"))
    }

    pub(super) fn job_state(&self, job: &str) -> Result<JobState, Failure> {
        Ok(self.get_as::<JobStatusInfo>(&format!("/jobs/{job}/status"))?.status)
    }

    pub(super) fn cancel_job(&self, job: &str) -> Result<Value, Failure> {
        self.exchange(Idempotence::Idempotent, Method::PATCH, &format!("/jobs/{job}?mode=cancel"), None)
    }

    /// Posts a request for a job's next version to its `resource`, such as `upgrade`.
    pub(super) fn request_version(
        &self,
        job: &str,
        resource: &str,
        request: &impl Serialize,
    ) -> Result<Response<VersionResponse>, Failure> {
        self.post_as(&format!("/v1/streamkeeper/jobs/{job}/{resource}"), request)
    }

    pub(super) fn tables(&self) -> Result<Vec<TableReport>, Failure> {
        Ok(self.get_as::<TableList>("/v1/streamkeeper/tables")?.body.tables)
    }

    pub(super) fn task_manager_ids(&self) -> Result<Vec<String>, Failure> {
        let TaskManagerList { taskmanagers } = self.get_as("/taskmanagers")?.body;
        Ok(taskmanagers.into_iter().map(|task_manager| task_manager.id).collect())
    }

    /// The JobManager's settings, without the values of secrets.
    pub(super) fn configuration(&self) -> Result<BTreeMap<String, String>, Failure> {
        let entries: Vec<ConfigEntry> = self.get_as("/jobmanager/config")?.body;
        Ok(entries.into_iter().map(|entry| (entry.key, entry.value)).collect())
    }
}
