//! The requests that a verification makes to the job on the cluster.

use serde_json::{Value, json};
use streamkeeper_cluster::JobId;
use streamkeeper_sql::session::{CopiedTable, TableCopy};

use super::super::client::Client;
use super::super::jobs::{array_field, str_field};
use super::super::savepoint::run_async_operation;
use super::super::{ClusterTarget, backfill, settings, upgrade};
use super::positions::{Deadline, Positions};
use crate::Failure;
use crate::output::progress::WaitIndicator;

pub(super) struct MirrorJob<'a> {
    client: &'a Client,
    target: &'a ClusterTarget,
    id: String,
}

/// Why a job with these `details` may not have emitted all changes before `goal`.
fn obstacle(details: &Value, goal: &Positions) -> Option<String> {
    if details["state"] != "RUNNING" {
        return Some(format!("the job is {}", str_field(details, "state")));
    }
    if details["upgrade"]["state"] == "IN_PROGRESS" {
        return Some("the job is being upgraded".to_owned());
    }

    let position = |table: &Value| Some((str_field(table, "table").to_owned(), table["position"].as_u64()?));
    let reached = Positions(array_field(details, "tables").filter_map(position).collect());
    reached.lagging(goal).map(|table| format!("the job has not caught up with {table}"))
}

impl<'a> MirrorJob<'a> {
    pub(super) fn new(client: &'a Client, target: &'a ClusterTarget, id: String) -> Self {
        Self { client, target, id }
    }

    fn path(&self, resource: &str) -> String {
        format!("/v1/streamkeeper/jobs/{}{resource}", self.id)
    }

    pub(super) fn cluster_settings(&self) -> Result<Vec<(String, String)>, Failure> {
        settings::fetch(self.client)
    }

    pub(super) fn plan_version(&self) -> Result<Option<u32>, Failure> {
        Ok(self.details()?["plan"]["version"].as_u64().and_then(|version| version.try_into().ok()))
    }

    /// The job's current SQL.
    pub(super) fn script(&self) -> Result<String, Failure> {
        self.details()?;
        match self.client.get(&self.path("/sql"))?["script"].as_str() {
            Some(script) => Ok(script.to_owned()),
            None => Err(Failure::usage(format!("job {} is not a SQL job", self.id))),
        }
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

    /// Waits until the job's sources have emitted all changes before `goal`. Returns its details at that time.
    pub(super) fn await_positions(
        &self,
        goal: &Positions,
        deadline: &Deadline,
        indicator: &WaitIndicator,
    ) -> Result<Value, Failure> {
        loop {
            let details = self.details()?;
            let Some(obstacle) = obstacle(&details, goal) else { return Ok(details) };
            indicator.set_message(format!("Waiting: {obstacle}"));
            deadline.pause(&obstacle)?;
        }
    }

    /// Returns once the job's targets show all changes before `goal`.
    pub(super) fn commit_up_to(
        &self,
        goal: &Positions,
        deadline: &Deadline,
        indicator: &WaitIndicator,
    ) -> Result<(), Failure> {
        loop {
            let before = self.await_positions(goal, deadline, indicator)?;
            // Sinks commit a checkpoint after it has completed, and before they take part in the next.
            let is_committed = self.checkpoint(indicator)? && self.checkpoint(indicator)?;

            let after = self.details()?;
            if !is_committed {
                deadline.pause("the job's checkpoints still overtake rows, because it is backpressured")?;
            } else if after["restarts"] != before["restarts"] || obstacle(&after, goal).is_some() {
                deadline.pause("the job keeps restarting")?;
            } else {
                return Ok(());
            }
        }
    }

    /// Takes a checkpoint, and returns whether all rows before its barrier have reached the sinks.
    fn checkpoint(&self, indicator: &WaitIndicator) -> Result<bool, Failure> {
        let path = format!("/jobs/{}/checkpoints", self.id);
        let result = run_async_operation(self.client, &path, &path, json!({}), indicator)?;
        let details = self.client.get_optional(&format!("{path}/details/{}", result["checkpointId"]))?;
        Ok(details.is_some_and(|details| details["persisted_data"] == 0))
    }

    /// Lets the job replace the contents of these sinks from a new snapshot, and waits for that.
    pub(super) fn reread(&self, copies: &[TableCopy]) -> Result<(), Failure> {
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
