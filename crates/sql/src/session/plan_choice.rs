//! Chooses the [plan version](streamkeeper_sql_planner::plan::features) of each job that a session plans.
//!
//! A job with state gets the version of that state, which the cluster's job spec or the restored checkpoint
//! records. `table.plan.version` can move it to a later one. Any other job gets the newest version.

use std::path::PathBuf;

use parking_lot::Mutex;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::choose_plan;
use streamkeeper_dataflow::snapshot::plan::{LAST_UNRECORDED_VERSION, LATEST_VERSION, PlanRecord};
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::features::PlanFeatures;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::{Result, Session};
use crate::analysis::legacy::reject_conversions_option;
use crate::config;
use crate::optimizer::Purpose;
use crate::planner_config::ReaderRole;

/// The inputs that determine a session's plan version, apart from the configuration.
#[derive(Debug, Default)]
pub(super) struct PlanChoice {
    /// The plan of a job that has no restore path.
    default: PlanRecord,
    /// Whether the cluster has already chosen the plan. The savepoint that the job started from may no longer
    /// exist.
    is_fixed: bool,
    /// Whether the cluster will choose the plan again on submission. This process may have no access to the
    /// job's state.
    is_provisional: bool,
    /// Whether the session's program may recover a cluster's job. It plans before it knows that job's state, so
    /// `table.plan.version` must name the version.
    may_recover: bool,
    /// The plan version of the compiled plan whose statements the session executes.
    compiled_version: Option<u32>,
    /// The plan version whose values the session must reproduce, if it is not its own.
    value_version: Option<u32>,
    /// Overrides `execution.state-recovery.path`.
    restore_path: Option<PathBuf>,
    /// The plan that the restored state requires for the current statement.
    restored: Mutex<Option<PlanRecord>>,
}

impl PlanChoice {
    /// Derives the plan choice for executing a compiled plan file, given the file's plan record. A file has
    /// no state, so its decisions apply only if the job gets its version anyway.
    pub(super) fn for_compiled(&self, compiled: Option<PlanRecord>) -> Result<Self> {
        let compiled = check_supported(compiled.unwrap_or(PlanRecord::of_version(LAST_UNRECORDED_VERSION)))?;
        let compiled_version = Some(compiled.version);
        let default = if compiled.version == self.default.version { compiled } else { self.default.clone() };
        let restore_path = self.restore_path.clone();
        Ok(Self {
            default,
            is_fixed: self.is_fixed,
            is_provisional: self.is_provisional,
            may_recover: self.may_recover,
            compiled_version,
            value_version: self.value_version,
            restore_path,
            restored: Mutex::default(),
        })
    }

    /// Discards the choice that was made for the previous statement.
    pub(super) fn reset(&self) {
        *self.restored.lock() = None;
    }
}

fn check_supported(record: PlanRecord) -> Result<PlanRecord> {
    if record.version <= LATEST_VERSION {
        return Ok(record);
    }
    let message = format!(
        "cannot plan the job: it has plan version {}, and this release supports versions up to {LATEST_VERSION}; \
         run it with the release that created it",
        record.version
    );
    Err(SqlError::new(ErrorKind::Configuration, message))
}

impl Session {
    /// Plans all jobs with the version and decisions in `record`, without reading the state that they
    /// restore.
    ///
    /// # Errors
    /// If the record is from a later release.
    pub fn fix_plan(&mut self, record: PlanRecord) -> Result<()> {
        self.plan_choice.default = check_supported(record)?;
        self.plan_choice.is_fixed = true;
        Ok(())
    }

    /// Declares that the session's jobs are submitted to a cluster, which chooses their plans again.
    pub fn plan_provisionally(&mut self) {
        self.plan_choice.is_provisional = true;
    }

    /// Declares that the session's program runs as a cluster's process, and so may recover a job with state. The
    /// cluster rejects an old `table.plan.version` if it has no such job.
    pub fn allow_recovery(&mut self) {
        self.plan_choice.may_recover = true;
    }

    /// Converts values as a job of this plan version does, so that its output can be verified.
    pub fn convert_values_as(&mut self, version: u32) {
        self.plan_choice.value_version = Some(version);
    }

    /// Sets the checkpoint or savepoint that the session's jobs restore. For choosing the plan version, it
    /// overrides `execution.state-recovery.path`.
    pub fn set_restore_path(&mut self, path: Option<PathBuf>) {
        self.plan_choice.restore_path = path;
    }

    /// The plan of the job's state, or else that of a new job.
    fn state_plan(&self) -> PlanRecord {
        let choice = &self.plan_choice;
        let recovered = config::explicit_plan_version(&self.config).filter(|_| choice.may_recover);
        let known = choice.restored.lock().clone().or(recovered.map(PlanRecord::of_version));
        known.unwrap_or_else(|| choice.default.clone())
    }

    /// The plan version and decisions with which the current statement is planned. An invalid
    /// `table.plan.version` has no effect here, and [`Self::check_plan_choice`] reports it.
    pub(super) fn plan_record(&self) -> PlanRecord {
        let plan = self.state_plan();
        let moved =
            config::explicit_plan_version(&self.config).and_then(|version| plan.moved_to(version).ok());
        moved.unwrap_or(plan)
    }

    pub(super) fn features(&self) -> PlanFeatures {
        let value_version = self.plan_choice.value_version.unwrap_or(LATEST_VERSION);
        let compiled_version = self.plan_choice.compiled_version.unwrap_or(LATEST_VERSION);
        config::plan_features(&self.config, self.plan_record().version)
            .with_behavior_of(value_version, PlanChange::DatabaseConversions)
            .with_behavior_of(value_version, PlanChange::JvmTimeZone)
            .with_behavior_of(value_version, PlanChange::CdcNotations)
            .with_behavior_of(value_version.min(compiled_version), PlanChange::StrictStatements)
    }

    /// Rejects a job that asks for older behavior than that of its state.
    pub(super) fn check_plan_choice(&self, sinks: &[SinkPlan]) -> Result<()> {
        // Only the cluster knows the job's state, and it checks the job again.
        if self.plan_choice.is_provisional {
            return Ok(());
        }
        if let Some(version) = config::explicit_plan_version(&self.config) {
            let moved = self.state_plan().moved_to(version);
            moved.map_err(|error| SqlError::new(ErrorKind::Configuration, error.to_string()))?;
        }

        // A shared reader has the options of its subscribers, which may be older jobs.
        let role = self.refresh_job.as_ref().and_then(|job| job.reader_role.as_ref());
        if self.features().includes(PlanChange::CdcNotations) && !matches!(role, Some(ReaderRole::Reader(_)))
        {
            sinks.iter().try_for_each(reject_conversions_option)?;
        }
        Ok(())
    }

    /// Chooses the plan version of the current statement to match the state that the job restores, if any.
    /// `add` binds the statement and adds it to a copy of `graph`; it may be called once for each version.
    pub(super) fn choose_plan<T>(
        &self,
        graph: &JobGraph,
        add: impl Fn(&mut JobGraph) -> Result<T>,
    ) -> Result<()> {
        let choice = &self.plan_choice;
        choice.reset();
        let path = choice.restore_path.clone().or_else(|| self.config.job().recovery_path);
        let Some(path) = path else { return Ok(()) };
        if choice.is_fixed {
            return Ok(());
        }

        let chosen = choose_plan(&path, |version| {
            *choice.restored.lock() = Some(PlanRecord::of_version(version));
            let mut trial = graph.clone();
            add(&mut trial).ok()?;
            Some(trial)
        });
        let chosen = match chosen {
            // Fail instead of falling back to the default plan. This restore allows non-restored state, so a
            // wrong plan would silently drop state.
            Err(error) if !choice.is_provisional && self.config.job().allow_non_restored_state => {
                return Err(SqlError::new(ErrorKind::Configuration, error.to_string()));
            }
            chosen => chosen.unwrap_or_default(),
        };
        *choice.restored.lock() = chosen.map(check_supported).transpose()?;
        Ok(())
    }

    /// As [`Self::choose_plan`], for a job that consists of the sinks that `bind` returns.
    pub(super) fn choose_job_plan(&self, bind: impl Fn() -> Result<Vec<SinkPlan>>) -> Result<()> {
        self.choose_plan(&self.empty_graph(), |graph| {
            self.plan(bind()?, Purpose::Inspection)?.physical.instantiate(graph)
        })
    }

    /// Warns if the graph's plan version can lose rows, or lacks corrections of results.
    pub(super) fn warn_of_old_plan(&self, graph: &JobGraph) {
        for warning in graph.plan_info().into_iter().flat_map(|info| info.warnings()) {
            self.planner_warnings.add(WarningKind::Limit(Limit::RestoredPlan), warning);
        }
    }
}
