//! Keeps a pipeline's job in line with its source.
//!
//! The controller is level-triggered: it sees no DDL statements, only the source's catalog as it is now. The
//! job's reader suspends a table before the first change that no longer fits, and transactional targets commit
//! nothing from then on. The controller alters the target, and returns SQL that reads the table again.
//!
//! Invariant: a step depends only on the catalog, the targets and the [`State`] of the job's current version.
//! It can therefore be repeated after a crash at any point.

mod dry_run;
mod preflight;
mod reconciliation;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::error::BadValue;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::monitoring::table_status::{TablePhase, TableStatus};
use streamkeeper_diagnostics::warn;
use streamkeeper_flink_connectors::JarConnectors;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::quote;

pub use self::dry_run::{DryRun, PlannedTable};
use self::reconciliation::{Outcome, Reconciliation};
use crate::definition::Definition;
use crate::error::{Error, Result};
use crate::expansion::script::{Scan, Script};
use crate::expansion::state::State;
use crate::expansion::target::targets;
use crate::expansion::validation::check_options;
use crate::schema::SourceTable;
use crate::systems::connection::Connection;
use crate::systems::inventory::inventory;
use crate::systems::prerequisites::check_source;
use crate::systems::{catalog, open_targets};

/// How long DDL that would fail the job's writes waits for the reader to suspend the table.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a table that cannot be mirrored is retried, unless the source changes.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_LISTED_PROBLEMS: usize = 20;

/// The tables that the user wants to be read again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Rereads {
    /// Only those that need it.
    #[default]
    None,
    /// The targets that these SQL tables belong to.
    Tables(BTreeSet<String>),
    /// All of them.
    All,
}

/// A version of the job that has failed for good, or repeatedly, before its first checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedVersion {
    /// The version's state. After a rollback, it is not that of the job.
    pub state: State,
    /// The last error.
    pub cause: String,
}

/// What the caller knows about the pipeline's job.
#[derive(Debug, Clone, Default)]
pub struct JobObservation {
    /// Whether the job may be writing to the targets.
    pub is_running: bool,
    /// The names of the CDC tables that the reader has suspended.
    pub suspended_tables: BTreeSet<String>,
    /// The names of the CDC tables whose snapshot is incomplete.
    pub snapshot_tables: BTreeSet<String>,
    /// Whether the job's current version has completed a checkpoint.
    pub has_checkpoint: bool,
    /// Whether a suspended table blocks the job's checkpoints.
    pub is_blocked: bool,
    /// Whether a task has failed, so that the job makes no progress until its next attempt.
    pub is_restarting: bool,
    /// Whether the job has ended without a checkpoint, so that its successor starts over.
    pub starts_over: bool,
    /// The values that have failed the job, or the version that was rolled back.
    pub bad_values: Vec<BadValue>,
    /// The latest version, if it has failed.
    pub failed_version: Option<FailedVersion>,
    /// The user's request.
    pub rereads: Rereads,
    /// Whether the user has passed `--resnapshot`, which also claims the targets of other writers.
    pub claims_targets: bool,
}

impl JobObservation {
    /// The observation of a running job whose CDC tables have this status.
    pub fn of_running(tables: &[TableStatus]) -> Self {
        let names_in = |phase: TablePhase| -> BTreeSet<String> {
            let matching = tables.iter().filter(|status| status.phase == phase);
            matching.map(|status| short_name(&status.table).to_owned()).collect()
        };
        Self {
            is_running: true,
            suspended_tables: names_in(TablePhase::Suspended),
            snapshot_tables: names_in(TablePhase::Snapshot),
            ..Self::default()
        }
    }
}

/// A SQL table's name without the default catalog and database.
pub fn short_name(table: &str) -> &str {
    table.strip_prefix("default_catalog.default_database.").unwrap_or(table)
}

/// A version of a pipeline's job. Its targets exist, and have the columns that it writes.
#[derive(Serialize, Deserialize)]
pub struct Revision {
    /// The state to store before, or together with, the start of this version.
    pub state: State,
    /// The job's SQL, with passwords.
    pub statements: Vec<String>,
    /// Human-readable descriptions of the differences from the previous version.
    pub changes: Vec<String>,
}

/// The inputs of a step that has changed nothing.
struct SettledStep {
    tables: Vec<SourceTable>,
    state: State,
    failed_version: Option<FailedVersion>,
    bad_values: Vec<BadValue>,
    at: Instant,
}

/// The controller of one pipeline.
pub struct Controller {
    definition: Definition,
    directory: PathBuf,
    jars: Arc<JarConnectors>,
    source: Option<Connection>,
    settled: Option<SettledStep>,
    waiting_since: Option<Instant>,
    problems: Vec<String>,
}

impl Controller {
    /// Creates a controller without connecting. `directory` is the base of relative paths, and `session`
    /// has the JARs that the sink may need.
    pub fn new(definition: Definition, directory: PathBuf, session: &Session) -> Self {
        Self {
            definition,
            directory,
            jars: session.jar_connectors(),
            source: None,
            settled: None,
            waiting_since: None,
            problems: Vec::new(),
        }
    }

    /// The pipeline that this controller runs.
    pub fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Why some tables are not mirrored, as of the last step.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    /// Prepares the targets, and returns the version with which the job starts or resumes.
    ///
    /// # Errors
    /// If a system fails, or no table can be mirrored. For a new or edited pipeline, if any table cannot.
    pub fn start(&mut self, previous: Option<&State>, job: &JobObservation) -> Result<Revision> {
        check_options(&self.definition)?;
        let mut tables = self.with_source(catalog::captured_tables)?;
        let inventory =
            self.with_source(|connection, definition| inventory(connection, definition, &tables))?;
        for note in &inventory.notes {
            warn!(NoEffect, "{note}");
        }
        if previous.is_none() {
            check_source(&self.definition, &tables)?;
            inventory.add_obstacles(&mut tables);
        }
        let revision = self.reconcile(&tables, previous, job, false)?;
        self.prepare_for_start_over(&tables, revision, job)?
            .ok_or_else(|| Error::invalid(self.problems.join("\n")))
    }

    /// Returns the job's next version, if the one with `state` no longer fits.
    ///
    /// # Errors
    /// If a system fails, or the schema has changed under `schema.change.behavior: exception`. For a job
    /// that has ended, also while no table can be mirrored.
    pub fn step(&mut self, state: &State, job: &JobObservation) -> Result<Option<Revision>> {
        if self.definition.is_bounded() {
            return Ok(None);
        }

        let tables = self.with_source(catalog::captured_tables)?;
        let is_quiet = job.is_running && job.suspended_tables.is_empty() && job.rereads == Rereads::None;
        let is_settled = self.settled.as_ref().is_some_and(|last| {
            last.tables == tables
                && last.state == *state
                && last.failed_version == job.failed_version
                && last.bad_values == job.bad_values
                && (self.problems.is_empty() || last.at.elapsed() < RETRY_INTERVAL)
        });
        if is_quiet && is_settled {
            return Ok(None);
        }

        self.settled = None;
        // While the job restarts or commits nothing, a wait would hold up all its tables.
        let makes_progress = job.is_running && !job.is_restarting && !job.is_blocked;
        let may_wait =
            makes_progress && self.waiting_since.is_none_or(|since| since.elapsed() < SUSPENSION_TIMEOUT);
        let expanded = self.reconcile(&tables, Some(state), job, may_wait)?;
        if expanded.is_none() && !job.is_running {
            return Err(Error::invalid("the job cannot resume until a table can be mirrored"));
        }

        let revision = expanded.filter(|next| next.state != *state);
        if revision.is_some() {
            return self.prepare_for_start_over(&tables, revision, job);
        }
        if self.waiting_since.is_none() {
            self.settled = Some(SettledStep {
                tables,
                state: state.clone(),
                failed_version: job.failed_version.clone(),
                bad_values: job.bad_values.clone(),
                at: Instant::now(),
            });
        }
        Ok(None)
    }

    /// Makes a version that starts without state replace the rows of all its targets. The failed job may have
    /// written rows that the source has deleted since.
    fn prepare_for_start_over(
        &mut self,
        tables: &[SourceTable],
        revision: Option<Revision>,
        job: &JobObservation,
    ) -> Result<Option<Revision>> {
        let needs_rereads = job.starts_over && self.definition.source.takes_snapshot();
        let Some(Revision { state, changes, .. }) = revision.as_ref().filter(|_| needs_rereads) else {
            return Ok(revision);
        };

        let mut names = BTreeSet::new();
        for target in targets(&self.definition, tables).into_iter().flatten() {
            if state.writes(&target.id.to_string()) {
                names.extend(target.table_names());
            }
        }
        let request = JobObservation { rereads: Rereads::Tables(names), ..JobObservation::default() };
        let next = self.reconcile(tables, Some(state), &request, false)?;
        Ok(next.map(|next| Revision { changes: changes.clone(), ..next }))
    }

    fn with_source<T>(&mut self, query: impl FnOnce(&mut Connection, &Definition) -> Result<T>) -> Result<T> {
        // An error discards the connection.
        let mut connection =
            self.source.take().map_or_else(|| catalog::connect(&self.definition.source), Ok)?;
        let result = query(&mut connection, &self.definition)?;
        self.source = Some(connection);
        Ok(result)
    }

    fn reconcile(
        &mut self,
        tables: &[SourceTable],
        previous: Option<&State>,
        job: &JobObservation,
        may_wait: bool,
    ) -> Result<Option<Revision>> {
        let mut system = open_targets(&self.definition.sink, &self.directory, &self.jars)?;
        let writes_to_source = system.is_database(&self.with_source(|connection, _| connection.identity())?);
        let reconciliation = Reconciliation {
            definition: &self.definition,
            system: &mut *system,
            previous,
            job,
            may_wait,
            writes_to_source,
            now_ms: SystemClock.now_ms().unsigned_abs(),
        };

        let Outcome::Expanded { revision, problems } = reconciliation.run(tables)? else {
            self.waiting_since.get_or_insert_with(Instant::now);
            return Ok(None);
        };
        self.waiting_since = None;
        self.problems = describe(&problems);
        Ok((!revision.statements.is_empty()).then_some(revision))
    }
}

fn describe(problems: &[Error]) -> Vec<String> {
    let mut lines = Vec::from_iter(problems.iter().take(MAX_LISTED_PROBLEMS).map(Error::to_string));
    if problems.len() > lines.len() {
        lines.push(format!("{} more tables cannot be mirrored", problems.len() - lines.len()));
    }
    lines
}

fn no_tables_error(definition: &Definition) -> Error {
    Error::invalid(format!(
        "no table of the source matches `{}`: check the pattern, its exclusions and the user's privileges",
        definition.rules.tables
    ))
}

/// The SQL with which a new pipeline would start, without passwords. Only the source is contacted.
///
/// # Errors
/// If the source fails, or a table cannot be mirrored.
pub fn printable_script(definition: &Definition) -> Result<String> {
    check_options(definition)?;
    let tables = catalog::captured_tables(&mut catalog::connect(&definition.source)?, definition)?;
    if tables.is_empty() {
        return Err(no_tables_error(definition));
    }

    let state = State::after(None, definition);
    let mut script = Script::new(definition, &state.id).standalone();
    for target in targets(definition, &tables) {
        script.add(&target?, &Scan::default());
    }
    let settings =
        definition.settings.iter().map(|(key, value)| format!("SET {} = {}", quote(key), quote(value)));
    Ok(Vec::from_iter(settings.chain(script.into_statements())).join(";\n\n") + ";\n")
}
