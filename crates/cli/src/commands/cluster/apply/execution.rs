//! Takes the steps of a plan. Each request is fenced, so it fails once another apply has superseded this one.
//!
//! Documents come first, because jobs read them. Jobs come after the tables that they read have their new rows.

use serde_json::json;
use streamkeeper_cluster::documents::{DocumentPatch, DocumentUpdate};
use streamkeeper_cluster::projects::FENCE_PARAMETER;
use streamkeeper_cluster::rest::bodies::upgrades::{PipelineRequest, RerunRequest, UpgradeJobRequest};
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
use crate::commands::cluster::pipeline::expand_and_submit;
use crate::commands::cluster::submit::submit;
use crate::commands::cluster::upgrade::print_warnings;
use crate::commands::cluster::{DocumentStore, catalog};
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
        for batch in batches(plan.changes.iter().cloned(), MAX_TRANSACTION_BYTES, MAX_CHANGES) {
            catalog::send(&client, batch, false)?;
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
        // An ended job is resumed under the request's id.
        let request_id = JobId::random().to_string();
        let id = Some(request_id.clone());
        let (job, resource, request) = match step {
            JobStep::Await(outcome) => return Ok(outcome.clone()),
            JobStep::Submit(spec) => return Ok(Outcome::Start { job: submit(client, None, spec)?.jobid }),
            JobStep::SubmitMirror(pipeline) => {
                let response = expand_and_submit(pipeline, client, self.mirror_config(pipeline)?, None)?;
                return Ok(Outcome::Start { job: response.jobid });
            }
            JobStep::Rerun { job, request } => {
                (job, "rerun", json!(RerunRequest { id, dry_run: false, ..request.clone() }))
            }
            JobStep::EditMirror { job, pipeline } => {
                let definition = json!(pipeline.definition);
                (job, "pipeline", json!(PipelineRequest { id, definition, dry_run: false }))
            }
            JobStep::Upgrade { job, request } => {
                (job, "upgrade", json!(UpgradeJobRequest { id, dry_run: false, ..*request.clone() }))
            }
        };
        let response = client.request_version(job, resource, &request)?;
        print_warnings(response.warnings());

        let running = response.jobid.clone();
        Ok(if running != *job || response.already {
            Outcome::Start { job: running }
        } else if response.has_backfill() {
            Outcome::Backfill { job: running, id: request_id }
        } else {
            Outcome::Upgrade { job: running, id: request_id }
        })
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
