//! The job of a mirror on a cluster.

use serde_json::{Value, json};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_sql::session::{CopiedTable, TableCopy};

use super::super::client::Client;
use super::super::jobs::{array_field, str_field};
use super::super::savepoint::run_async_operation;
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

    fn path(&self, resource: &str) -> String {
        format!("/v1/streamkeeper/jobs/{}{resource}", self.id)
    }

    fn details(&self) -> Result<Value, Failure> {
        let details = self.client.get(&self.path(""))?;
        if let state @ ("FINISHED" | "CANCELED" | "FAILED") = str_field(&details, "state") {
            return Err(Failure::job(format!(
                "job {} is {state}; only a running job can be verified",
                self.id
            )));
        }
        Ok(details)
    }
}

impl MirrorJob for ClusterJob<'_> {
    fn script(&self) -> Result<JobScript, Failure> {
        let plan_version = self.details()?["plan"]["version"].as_u64();
        let response = self.client.get(&self.path("/sql?slots=false"))?;
        let Some(text) = response["script"].as_str() else {
            return Err(Failure::usage(format!("job {} is not a SQL job", self.id)));
        };
        Ok(JobScript {
            text: text.to_owned(),
            settings: settings::fetch(self.client)?,
            plan_version: plan_version.and_then(|version| version.try_into().ok()),
            directory: None,
        })
    }

    fn progress(&self) -> Result<JobProgress, Failure> {
        let details = self.details()?;
        let obstacle = if details["state"] != "RUNNING" {
            Some(format!("the job is {}", str_field(&details, "state")))
        } else if details["upgrade"]["state"] == "IN_PROGRESS" {
            Some("the job is being upgraded".to_owned())
        } else {
            None
        };

        let position =
            |table: &Value| Some((str_field(table, "table").to_owned(), table["position"].as_u64()?));
        let positions = array_field(&details, "tables").filter_map(position).collect();
        let mut problems = Vec::new();
        if details["is_pipeline"] == true {
            problems.extend(array_field(&details, "problems").filter_map(Value::as_str).map(str::to_owned));
        }
        let attempt = format!("{} {}", details["restarts"], details["upgrade"]["id"]);
        Ok(JobProgress { obstacle, attempt, positions, problems })
    }

    fn checkpoint(&self, indicator: &WaitIndicator) -> Result<bool, Failure> {
        let path = format!("/jobs/{}/checkpoints", self.id);
        let result = run_async_operation(self.client, &path, &path, json!({}), indicator)?;
        let details = self.client.get_optional(&format!("{path}/details/{}", result["checkpointId"]))?;
        Ok(details.is_some_and(|details| details["persisted_data"] == 0))
    }

    fn reread(&self, copies: &[TableCopy]) -> Result<(), Failure> {
        let id = JobId::random().to_string();
        let outcome = if self.details()?["is_pipeline"] == true {
            let tables = Vec::from_iter(copies.iter().flat_map(|copy| &copy.sources).map(CopiedTable::name));
            self.client.post(&self.path("/reread"), &json!({ "id": id, "tables": tables }))?;
            upgrade::wait_for_outcome(self.client, self.target, &self.id, &id)?
        } else {
            let sinks = Vec::from_iter(copies.iter().map(|copy| &copy.name));
            self.client.post(&self.path("/upgrade"), &json!({ "id": id, "reread": sinks }))?;
            backfill::wait_for_outcome(self.client, self.target, &self.id, &id)?
        };

        if outcome["state"] != "COMPLETED" {
            return Err(Failure::job(format!("the repair failed: {}", str_field(&outcome, "reason"))));
        }
        Ok(())
    }
}
