//! Compares the copies of a running job with their sources.
//!
//! A key is compared only if the log shows no change of it from before the job catches up until after the target
//! was read. Invariant: a correct target has the source's row of such a key throughout the read, so no difference
//! is false, not even for a value that changes and changes back.

use std::time::Duration;

use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{JobCopies, PlannedJob, Session, TableCopy};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Insert, Statement};
use streamkeeper_sql_planner::catalog::ExternalChanges;

use super::mirror_job::MirrorJob;
use super::passwords::Passwords;
use super::positions::{Deadline, Positions};
use super::recorder::{Recorder, Side, Stage};
use super::report::{TableReport, short_name};
use super::source_reader::SourceReader;
use crate::Failure;
use crate::local_job::start_job;
use crate::output::progress::WaitIndicator;

/// The prefixes of the job's settings that can affect a copy's values.
const INHERITED_KEYS: [&str; 8] = [
    "table.local-time-zone",
    "user.timezone",
    "env.java.",
    "table.sql-dialect",
    "table.exec.legacy-cast-behaviour",
    "table.column-expansion-strategy",
    "pipeline.jars",
    "python.",
];

/// The local jobs use one connection for each side, and never replay rows.
const LOCAL_SETTINGS: [(&str, &str); 5] = [
    ("parallelism.default", "1"),
    ("execution.runtime-mode", "streaming"),
    ("execution.checkpointing.interval", "0 ms"),
    ("restart-strategy.type", "none"),
    ("table.exec.state.ttl", "0 ms"),
];

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) max_rows_per_second: u32,
    pub(super) max_keys: usize,
    /// How long the job, or this process, may take to catch up with the log.
    pub(super) timeout: Duration,
}

fn is_inherited(key: &str) -> bool {
    INHERITED_KEYS.iter().any(|prefix| key.starts_with(prefix))
}

fn inserts_of(statement: &Statement) -> &[Insert] {
    match statement {
        Statement::Execute(statement) => inserts_of(statement),
        Statement::Insert(insert) => std::slice::from_ref(insert),
        Statement::StatementSet(inserts) => inserts,
        _ => &[],
    }
}

/// A session with the tables of one version of a job.
pub(super) struct Comparison {
    session: Session,
    script: String,
    /// Holds the ledger and the checkpoints of the local jobs.
    directory: tempfile::TempDir,
}

impl Comparison {
    /// Binds the job's current script, without running any of its INSERTs.
    pub(super) fn open(
        job: &dyn MirrorJob,
        mut config: Config,
        passwords: &Passwords,
    ) -> Result<(Self, JobCopies), Failure> {
        let parent = state_memory(&config, None).directory().to_owned();
        let created = std::fs::create_dir_all(&parent).and_then(|()| tempfile::tempdir_in(&parent));
        let directory = created.map_err(|error| {
            Failure::job(format!("cannot create a directory in {}: {error}", parent.display()))
        })?;

        let checkpoints = directory.path().to_string_lossy();
        for (key, value) in LOCAL_SETTINGS.into_iter().chain([("execution.checkpointing.dir", &*checkpoints)])
        {
            config.set(key, value).map_err(Failure::usage)?;
        }
        let script = job.script()?;
        for (key, value) in script.settings.iter().filter(|(key, _)| is_inherited(key)) {
            config.set(key, value).map_err(Failure::usage)?;
        }
        let mut session = Session::new(config);
        if let Some(base) = script.directory {
            session.set_base_directory(base);
        }
        if let Some(version) = script.plan_version {
            session.convert_values_as(version);
        }
        session.set_external_changes(ExternalChanges::Refused);

        // Errors omit the script's text, which has passwords.
        let invalid = |error: SqlError| Failure::job(format!("cannot plan the job's SQL: {}", error.message));
        let mut inserts = Vec::new();
        for statement in &passwords.parse_script(&script.text)?.statements {
            match &statement.node {
                Statement::Set(Some((key, _))) if !is_inherited(key) => {}
                Statement::BeginStatementSet | Statement::EndStatementSet => {}
                Statement::Query(_) | Statement::CreateMaterializedTable(_) => {}
                other if inserts_of(other).is_empty() => drop(session.execute(other).map_err(invalid)?),
                other => inserts.extend_from_slice(inserts_of(other)),
            }
        }

        let copies = session.bind_copies(&inserts).map_err(invalid)?;
        Ok((Self { session, script: script.text, directory }, copies))
    }

    pub(super) fn run(
        &mut self,
        job: &dyn MirrorJob,
        copies: &[TableCopy],
        limits: Limits,
        indicator: &WaitIndicator,
    ) -> Result<Vec<TableReport>, Failure> {
        let deadline = || Deadline::after(limits.timeout);
        let recorder =
            Recorder::new(copies.len(), self.directory.path().to_owned(), limits.max_rows_per_second);
        let consumers = |side| {
            let numbered = (0..).zip(copies);
            Vec::from_iter(numbered.map(|(table, copy)| (copy, recorder.consumer(table, copy, side))))
        };

        // A job that is stuck is reported before the source is loaded.
        job.await_positions(&self.script, &Positions::now(copies)?, &deadline(), indicator)?;

        let planned = self.session.expected_rows_job(&consumers(Side::Source));
        let mut source = SourceReader::new(self.start(planned)?);
        source.await_snapshots(indicator)?;
        recorder.enter(Stage::CatchingUp);
        source.deliver_up_to(&Positions::now(copies)?, &deadline())?;

        recorder.enter(Stage::Comparing);
        job.commit_up_to(&self.script, &Positions::now(copies)?, &deadline(), indicator)?;
        for (copy, consumer) in consumers(Side::Target) {
            let name = short_name(&copy.name);
            indicator.set_message(format!("Reading {name}"));
            let planned = self.session.target_rows_job(copy, &consumer);
            self.start(planned)?
                .wait()
                .map_err(|error| Failure::job(format!("cannot read {name}: {error}")))?;
        }
        source.deliver_up_to(&Positions::now(copies)?, &deadline())?;
        drop(source);

        job.check_script(&self.script)?;
        recorder
            .settle(copies, limits.max_keys, config::time_zone(self.session.config()))
            .map_err(Failure::job)
    }

    fn start(&self, planned: Result<PlannedJob, SqlError>) -> Result<JobHandle, Failure> {
        let planned = planned.map_err(|error| Failure::job(error.message))?;
        let (_name, job) = start_job(planned, self.session.config(), None, true)?;
        Ok(job)
    }
}
