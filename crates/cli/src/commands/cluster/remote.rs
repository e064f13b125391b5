//! A SQL session's connection to a cluster, for `sql -m` and `run`: the catalog, the jobs, and their submission.
//!
//! Invariant: a job and the catalog changes of its statement take effect together, or not at all.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use streamkeeper_cluster::rest::bodies::jobs::SubmitResponse;
use streamkeeper_cluster::tables::plain::WriteSummary;
use streamkeeper_cluster_common::resumable::Interface;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_node::sql::catalog::LoadedCatalog;
use streamkeeper_node::sql::job_files::set_script_directory;
use streamkeeper_node::sql::job_spec;
use streamkeeper_node::timestamp::time;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::Statement;

use super::analyze::analyze;
use super::client::Client;
use super::query::{self, QueryEnd};
use super::submit::Submission;
use super::{ClusterTarget, catalog, submit, write};
use crate::Failure;

/// The cluster to which a SQL session is connected.
pub(crate) struct RemoteCluster {
    client: Client,
    /// The base directory for relative paths, locally and on the cluster.
    directory: PathBuf,
    /// The catalog on which the session's unstored changes are based.
    loaded_catalog: RefCell<Option<LoadedCatalog>>,
    /// The SQL text of the statements since BEGIN STATEMENT SET.
    statement_set: RefCell<Vec<String>>,
}

impl RemoteCluster {
    /// Connects to the cluster at this address. `interrupted` is set when the user interrupts the wait.
    pub(crate) fn new(
        address: &str,
        session: &mut Session,
        interrupted: Arc<AtomicBool>,
    ) -> Result<Self, Failure> {
        let target = ClusterTarget { jobmanager: Some(address.to_owned()), set: Vec::new(), json: false };
        let mut client = Client::new(&target, session.config())?.with_interrupt_flag(interrupted);
        client.interface = Interface::Sql;
        let cluster = Self::with_client(client, session)?;
        cluster.discard_changes();
        Ok(cluster)
    }

    /// Prepares a session for the cluster of `client`. The first statement uses the catalog that this loads.
    pub(super) fn with_client(client: Client, session: &mut Session) -> Result<Self, Failure> {
        let directory = std::env::current_dir()
            .map_err(|e| Failure::job(format!("cannot determine the current directory: {e}")))?;
        session.set_base_directory(directory.clone());
        session.plan_provisionally();
        let loaded_catalog = RefCell::new(Some(catalog::load(&client, session)?));
        session.inherit_settings(&super::settings::fetch(&client)?);
        Ok(Self { client, directory, loaded_catalog, statement_set: RefCell::default() })
    }

    /// Loads the cluster's catalog into the session, unless the session may have unstored changes.
    pub(crate) fn load_catalog(&self, session: &mut Session) -> Result<(), Failure> {
        if self.loaded_catalog.borrow().is_none() {
            self.loaded_catalog.replace(Some(catalog::load(&self.client, session)?));
        }
        Ok(())
    }

    /// Executes a statement with the text `source` in the session. Its catalog changes remain unstored, and
    /// require [`Self::load_catalog`] first.
    pub(crate) fn execute(
        &self,
        statement: &Statement,
        source: &str,
        session: &mut Session,
        reject: &dyn Fn(SqlError, &Session) -> Failure,
    ) -> Result<StatementResult, Failure> {
        let result = session.execute(statement).map_err(|error| reject(error, session));
        match (statement, &result) {
            (Statement::BeginStatementSet | Statement::Insert(_), Ok(StatementResult::Ok(_))) => {
                self.statement_set.borrow_mut().push(source.to_owned());
            }
            (Statement::EndStatementSet, Err(_)) => self.statement_set.borrow_mut().clear(),
            _ => {}
        }
        result
    }

    /// Stores the session's catalog changes in one transaction. Returns whether a statement has used the catalog
    /// since the last call.
    pub(crate) fn store_changes(&self, session: &Session) -> Result<bool, Failure> {
        let Some(loaded) = self.loaded_catalog.take() else { return Ok(false) };
        catalog::store(&loaded, &self.client, session)?;
        Ok(true)
    }

    /// Makes the next statement start from the cluster's catalog.
    pub(crate) fn discard_changes(&self) {
        self.loaded_catalog.take();
    }

    /// Submits the job that `statement` has planned, and stores that statement's catalog changes. `id` is the id to
    /// assign. `later_specs` are the jobs that its script submits next.
    pub(crate) fn submit(
        &self,
        job: PlannedJob,
        (statement, source): (&Statement, &str),
        session: &Session,
        id: Option<String>,
        later_specs: Vec<JobSpec>,
        quiet: bool,
    ) -> Result<SubmitResponse, Failure> {
        let ends_set = matches!(statement, Statement::EndStatementSet);
        let mut statements = if ends_set { self.statement_set.take() } else { Vec::new() };
        statements.push(source.to_owned());

        let submission = Submission::new(job, statements, session, &self.directory);
        let response = submit::submit_before(&self.client, id, &submission.spec, later_specs)
            .inspect_err(|_| self.discard_changes())?;
        // The existing output of a job that already runs is its own.
        if !quiet && !response.already {
            submission.print_notices(session.config().job().recovery_path.is_none());
        }
        if let Err(failure) = self.store_changes(session) {
            if !response.already {
                self.cancel(&response.jobid)?;
            }
            return Err(failure);
        }
        Ok(response)
    }

    /// Waits for a job to finish. An interrupt cancels it.
    pub(crate) fn wait(&self, job: &str, quiet: bool) -> Result<(), Failure> {
        submit::wait_for_job(&self.client, job, quiet)
    }

    /// Runs a write to a plain table, whose rows come from statements instead of a query. `job` was planned
    /// from the statement `text`.
    pub(crate) fn write(
        &self,
        job: PlannedJob,
        text: &str,
        session: &Session,
    ) -> Result<WriteSummary, Failure> {
        self.store_changes(session)?;
        let submission = Submission::new(job, vec![text.to_owned()], session, &self.directory);
        write::run(&self.client, &submission.spec)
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
        let jobs = self.client.jobs()?.into_iter();
        Ok(jobs.map(|job| [job.jid, job.name, job.state.to_string(), time(job.start_time)]).collect())
    }

    /// Cancels a job.
    pub(crate) fn cancel(&self, job: &str) -> Result<(), Failure> {
        self.client.cancel_job(job).map(drop)
    }
}
