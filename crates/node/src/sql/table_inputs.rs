//! Plans a materialized table's job again after the definition of an input has changed.

use streamkeeper_cluster::{PlanError, TableDraft};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql::session::{Session, TableStatements};
use streamkeeper_sql_parser::error::SqlError;

use super::planner::SqlPlanner;

pub(super) fn plan_error(error: SqlError) -> PlanError {
    CodedError::from(error).into()
}

/// Implements [`Planner::adapt_to_inputs`](streamkeeper_cluster::Planner::adapt_to_inputs).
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
