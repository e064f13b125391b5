//! Takes the steps of a plan. Each request is fenced, so it fails once another apply has superseded this one.
//!
//! Documents come first, because jobs read them. Jobs come after the tables that they read have their new rows.

use serde_json::{Value, json};
use streamkeeper_cluster::documents::{DocumentPatch, DocumentUpdate};
use streamkeeper_cluster::projects::FENCE_PARAMETER;
use streamkeeper_coordination::catalog::MAX_CHANGES;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{Config, FROM_NOW};
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_sql::config::RESNAPSHOT;

use super::Apply;
use super::desired::RETENTION;
use super::diff::batches;
use super::plan::{JobStep, Outcome, Plan};
use super::waiting::Waiter;
use crate::Failure;
use crate::commands::cluster::client::Client;
use crate::commands::cluster::jobs::str_field;
use crate::commands::cluster::pipeline::expand_and_submit;
use crate::commands::cluster::submit::submit;
use crate::commands::cluster::upgrade::{print_warnings, warnings_of};
use crate::commands::cluster::{DocumentStore, backfill, catalog};
use crate::configuration::set;
use crate::pipeline::Pipeline;

/// Maximum size of the changes in one transaction. ZooKeeper accepts 1 MiB, and encryption lengthens secrets.
const MAX_TRANSACTION_BYTES: usize = 512 << 10;

impl Apply<'_> {
    /// Executes a plan, as the apply that has given the project's record this `version`.
    pub(super) fn execute(&self, plan: &Plan<'_>, version: i32) -> Result<(), Failure> {
        let client =
            self.client.clone().with_parameter(format!("{FENCE_PARAMETER}={}:{version}", self.project.name));
        let documents = DocumentStore::Rest(Box::new(client.clone()));
        let comment = Some(format!("apply {}", self.project.name));
        for document in &plan.documents {
            let data = Some(document.data.clone());
            let schema = Some(document.schema.clone().unwrap_or_default());
            let update =
                DocumentUpdate { data, schema, comment: comment.clone(), ..DocumentUpdate::default() };
            if let (_, Some(warning)) = documents.write(&document.scope, update)? {
                relay_warning!("{warning}");
            }
        }

        let waiter = Waiter::new(&self.client, self.args.target.json);
        for job in &plan.cancelled_jobs {
            waiter.cancel(&client, job)?;
        }
        // Only a project that is too large for one transaction takes several.
        for batch in batches(&plan.changes, MAX_TRANSACTION_BYTES, MAX_CHANGES) {
            catalog::send(&client, &json!(batch), false)?;
        }

        let mirror_outcomes = self.take_steps(&client, &plan.mirrors)?;
        waiter.wait_for_tables(&plan.awaited_tables)?;
        let job_outcomes = self.take_steps(&client, &plan.jobs)?;
        waiter.wait_for_jobs(&[mirror_outcomes, job_outcomes].concat())?;

        for scope in &plan.deleted_documents {
            documents
                .patch(scope, &DocumentPatch { comment: comment.clone(), ..DocumentPatch::default() })?;
        }
        self.records.write(&self.client, &plan.record, Some(version)).map(drop)
    }

    fn take_steps(&self, client: &Client, steps: &[JobStep<'_>]) -> Result<Vec<Outcome>, Failure> {
        steps.iter().map(|step| self.take_step(client, step)).collect()
    }

    fn take_step(&self, client: &Client, step: &JobStep<'_>) -> Result<Outcome, Failure> {
        match step {
            JobStep::Await(outcome) => Ok(outcome.clone()),
            JobStep::Submit(spec) => Ok(Outcome::Start { job: submit(client, None, spec)?.0 }),
            JobStep::SubmitMirror(pipeline) => {
                let (job, _) = expand_and_submit(pipeline, client, self.mirror_config(pipeline)?, None)?;
                Ok(Outcome::Start { job })
            }
            JobStep::Rerun { job, options } => request(client, job, "rerun", options.clone()),
            JobStep::EditMirror { job, pipeline } => {
                request(client, job, "pipeline", json!({ "definition": pipeline.definition }))
            }
            JobStep::Upgrade { job, spec, options } => {
                let mut body = options.clone();
                body["spec"] = json!(spec);
                request(client, job, "upgrade", body)
            }
        }
    }

    fn mirror_config(&self, pipeline: &Pipeline) -> Result<Config, Failure> {
        let mut config = self.config.clone();
        pipeline.configure(&mut config, None)?;
        set(&mut config, RETENTION.0, RETENTION.1)?;
        for (key, names) in [(RESNAPSHOT, &self.args.restart), (FROM_NOW, &self.args.from_now)] {
            if names.contains(&pipeline.definition.name) {
                set(&mut config, key, "true")?;
            }
        }
        Ok(config)
    }
}

/// Requests the next version of a job. An ended job is resumed under the request's id.
fn request(client: &Client, job: &str, resource: &str, mut body: Value) -> Result<Outcome, Failure> {
    let id = JobId::random().to_string();
    body["id"] = json!(id);
    let response = client.post(&format!("/v1/streamkeeper/jobs/{job}/{resource}"), &body)?;
    print_warnings(&warnings_of(&response));

    let running = str_field(&response, "jobid").to_owned();
    Ok(if running != job || response["already"] == true {
        Outcome::Start { job: running }
    } else if backfill::has_backfill(&response) {
        Outcome::Backfill { job: running, id }
    } else {
        Outcome::Upgrade { job: running, id }
    })
}
