//! Examines the inputs of a planned job, and adapts a materialized table to changed definitions of its inputs.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_cluster::{JobInputs, PlanError, TableDraft};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_connectors::resnapshot::find_gap;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql::session::{PlannedJob, Session, TableStatements};
use streamkeeper_sql_parser::error::SqlError;

use super::external_resources;
use super::planner::SqlPlanner;

pub(super) fn plan_error(error: SqlError) -> PlanError {
    CodedError::from(error).into()
}

/// The inputs of a planned SQL job.
pub(super) struct PlannedInputs {
    /// The scanned tables. Their servers are examined without a lock, because they may hang.
    sources: Vec<TableDescriptor>,
    planned: Mutex<(Session, PlannedJob)>,
}

impl PlannedInputs {
    pub(super) fn new(session: Session, job: PlannedJob) -> Self {
        Self { sources: job.sources().to_vec(), planned: Mutex::new((session, job)) }
    }

    fn planned(&self) -> MutexGuard<'_, (Session, PlannedJob)> {
        self.planned.lock()
    }
}

impl JobInputs for PlannedInputs {
    fn gaps(&self, progress: &[SourceProgress]) -> Result<BTreeMap<String, String>, PlanError> {
        let mut gaps = BTreeMap::new();
        for table in &self.sources {
            let gap = find_gap(table, progress)
                .map_err(|error| format!("cannot check whether {} is complete: {error}", table.name))?;
            gaps.extend(gap.map(|gap| (table.name.clone(), gap)));
        }
        Ok(gaps)
    }

    fn lost_changes(&self, progress: &[SourceProgress]) -> Result<Option<String>, PlanError> {
        Ok(external_resources::lost_changes(&self.sources, progress)?)
    }

    fn can_read(&self, definitions: &[String]) -> Result<bool, PlanError> {
        let (session, job) = &*self.planned();
        for definition in definitions {
            if !session.can_read(job, definition).map_err(plan_error)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn release(&self) -> Vec<String> {
        self.planned().0.release_sources()
    }
}

/// Implements [`SqlServices::adapt_to_inputs`](streamkeeper_cluster::SqlServices::adapt_to_inputs).
pub(super) fn adapt(draft: TableDraft, inputs: &[String]) -> Result<TableDraft, PlanError> {
    let mut spec = draft.spec.clone();
    Session::new(streamkeeper_sql::config::new())
        .redeclare_inputs(&mut spec.statements, inputs)
        .map_err(plan_error)?;
    if spec.statements == draft.spec.statements {
        return Ok(draft);
    }

    // A job holds the local copies of its files, which its session needs.
    let (old_session, _old_job) = SqlPlanner::plan_in_new_session(&draft.spec)?;
    let previous = spec.statements.pop().ok_or("the job has no statements")?;
    let in_job = old_session.without_derived_shape(&previous).map_err(plan_error)?;

    // The old plan's decisions, such as its join order, need not fit the new inputs.
    let mut underived = spec.clone();
    underived.statements.push(in_job.clone());
    underived.details.plan_decisions.clear();
    let (mut session, _job) = SqlPlanner::plan_in_new_session(&underived)?;
    let statements = TableStatements { in_job, in_catalog: draft.definition };
    let TableStatements { in_job, in_catalog } =
        session.with_derived_shape(&statements).map_err(plan_error)?;
    spec.statements.push(in_job);
    Ok(TableDraft { spec, definition: in_catalog })
}
