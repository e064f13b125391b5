//! The SQL shell's connection to a cluster: its catalog, its jobs, and the submission of INSERTs.
//!
//! Invariant: each statement starts with the cluster's current catalog. Its catalog changes are applied to
//! both the session and the cluster before the next statement starts, or to neither.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use serde_json::Value;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_node::sql::job_files::set_script_directory;
use streamkeeper_node::sql::job_spec;
use streamkeeper_node::timestamp::time;
use streamkeeper_sql::session::{PlannedJob, Session};

use super::analyze::analyze;
use super::client::Client;
use super::jobs::{int_field, str_field};
use super::query::{self, QueryEnd};
use super::submit::Submission;
use super::{ClusterTarget, catalog, submit, write};
use crate::Failure;

/// The cluster to which a SQL session is connected.
pub(crate) struct RemoteCluster {
    client: Client,
    /// The base directory for relative paths, locally and on the cluster.
    directory: PathBuf,
}

impl RemoteCluster {
    /// Connects to the cluster at this address. `interrupted` is set when the user interrupts the wait.
    pub(crate) fn new(
        address: &str,
        session: &mut Session,
        interrupted: Arc<AtomicBool>,
    ) -> Result<Self, Failure> {
        let target = ClusterTarget { jobmanager: Some(address.to_owned()), set: Vec::new(), json: false };
        let client = Client::new(&target, session.config())?.with_interrupt_flag(interrupted);
        let directory = std::env::current_dir()
            .map_err(|e| Failure::job(format!("cannot determine the current directory: {e}")))?;
        session.set_base_directory(directory.clone());
        session.plan_provisionally();
        catalog::load(&client, session)?;
        session.inherit_settings(&super::settings::fetch(&client)?);
        Ok(Self { client, directory })
    }

    /// Loads the cluster's catalog into the session, runs a closure, and stores the catalog changes.
    pub(crate) fn with_catalog<T, E: From<Failure>>(
        &self,
        session: &mut Session,
        execute: impl FnOnce(&mut Session) -> Result<T, E>,
    ) -> Result<T, E> {
        let loaded = catalog::load(&self.client, session)?;
        let result = execute(session)?;
        catalog::store(&loaded, &self.client, session)?;
        Ok(result)
    }

    /// Submits the job planned from these statements, and returns its id.
    pub(crate) fn submit(
        &self,
        job: PlannedJob,
        statements: Vec<String>,
        session: &Session,
    ) -> Result<String, Failure> {
        let submission = Submission::new(job, statements, session, &self.directory);
        submission.print_notices(true);
        submit::submit(&self.client, None, &submission.spec).map(|(id, _)| id)
    }

    /// Runs a write to a plain table, whose rows come from statements instead of a query. `job` was planned
    /// from the statement `text`. Returns the message for the user.
    pub(crate) fn write(&self, job: PlannedJob, text: &str, session: &Session) -> Result<String, Failure> {
        let submission = Submission::new(job, vec![text.to_owned()], session, &self.directory);
        write::run(&self.client, &submission.spec).map(|summary| summary.message)
    }

    /// Runs a query on the cluster and passes its rows to `rows`, until it ends or `should_stop` returns
    /// true. Another thread also polls `should_stop`, even while `rows` blocks.
    pub(crate) fn select(
        &self,
        job: PlannedJob,
        text: &str,
        session: &Session,
        rows: &dyn RowConsumer,
        should_stop: &(dyn Fn() -> bool + Sync),
    ) -> Result<QueryEnd, Failure> {
        let spec = self.query_spec(job, text, session);
        query::select(&self.client, &spec, session.config().job().client_timeout, rows, should_stop)
    }

    /// Runs an `EXPLAIN ANALYZE` job on the cluster and reports its per-operator metrics.
    pub(crate) fn analyze(
        &self,
        job: PlannedJob,
        text: &str,
        session: &Session,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<String, Failure> {
        let mut spec = self.query_spec(job, text, session);
        spec.configuration.insert("execution.checkpointing.interval".into(), "1 s".into());
        analyze(&self.client, &spec, should_stop)
    }

    fn query_spec(&self, job: PlannedJob, text: &str, session: &Session) -> JobSpec {
        let mut spec = job_spec::query(job, text, session.config(), &self.directory);
        set_script_directory(&mut spec, session.script_directory());
        spec
    }

    /// Returns the id, name, state and start time of each job.
    pub(crate) fn job_rows(&self) -> Result<Vec<[String; 4]>, Failure> {
        let overview = self.client.get("/jobs/overview")?;
        let jobs = overview.get("jobs").and_then(Value::as_array);
        let mut jobs: Vec<&Value> = jobs.into_iter().flatten().collect();
        jobs.sort_by_key(|job| int_field(job, "start-time"));
        let row = |job: &&Value| {
            let [id, name, state] = ["jid", "name", "state"].map(|key| str_field(job, key).to_owned());
            [id, name, state, time(int_field(job, "start-time"))]
        };
        Ok(jobs.iter().map(row).collect())
    }

    /// Cancels a job.
    pub(crate) fn cancel(&self, job: &str) -> Result<(), Failure> {
        self.client.patch(&format!("/jobs/{job}?mode=cancel")).map(drop)
    }
}
