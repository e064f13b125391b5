//! Executes EXPLAIN.
//!
//! Invariant: EXPLAIN rejects the same statements as execution does, except that a table's files need not
//! exist yet.

use std::sync::Arc;

use streamkeeper_dataflow::job::fit;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{ExplainDetail, Statement};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::dispatch::unsupported;
use super::{Result, Session, StatementResult};
use crate::explain::{explain, json_execution_plan};
use crate::optimizer::Purpose;

impl Session {
    pub(super) fn explain(
        &mut self,
        details: &[ExplainDetail],
        statement: &Statement,
    ) -> Result<StatementResult> {
        let plan = match statement {
            Statement::Execute(statement) => return self.explain(details, statement),
            Statement::Query(_) => {
                self.plan_select(&|session| Ok(session.bind_explained(statement)?.remove(0)))?
            }
            _ => {
                self.choose_job_plan(|| self.bind_explained(statement))?;
                self.plan(self.bind_explained(statement)?, Purpose::Write)?
            }
        };
        let mut graph = self.empty_graph();
        plan.physical.instantiate(&mut graph)?;

        let is_select = matches!(statement, Statement::Query(_));
        let mut text = explain(&plan.bound, &plan.optimized, &plan.physical, is_select, details);
        self.config.set_latency_budgets(&mut graph, plan.physical.delays.sees_processing_time);
        if let Some(budget) = graph.latency_budget() {
            text += &format!("\n\n== Latency Budget ==\n{budget}");
        }
        if details.contains(&ExplainDetail::JsonExecutionPlan) {
            text += &format!("\n\n== Physical Execution Plan ==\n{}", json_execution_plan(&graph));
        }
        if let Some(info) = graph.plan_info().filter(|info| !info.withheld_features.is_empty()) {
            text += &old_plan_section(info);
        }
        // Show how the state at the recovery path would be restored.
        if !is_select && let Some(path) = self.config.job().recovery_path {
            let fit =
                fit(&graph, &path).map_err(|e| SqlError::new(ErrorKind::Configuration, e.to_string()))?;
            text += &format!("\n\n== State of {} ==\n{}", path.display(), fit.to_string().trim_end());
        }
        Ok(StatementResult::Text(text))
    }

    fn bind_explained(&self, statement: &Statement) -> Result<Vec<SinkPlan>> {
        let mut sinks = match statement {
            Statement::Query(query) => vec![self.bind_result_sink(query)?],
            Statement::Insert(insert) => self.bind(std::slice::from_ref(&**insert))?,
            Statement::StatementSet(inserts) => self.bind(inserts)?,
            Statement::CreateTable(create) => match &create.as_query {
                Some(query) => vec![self.bind_table_as(create, query)?],
                None => return Err(unsupported_explain()),
            },
            other @ (Statement::Delete { .. } | Statement::Update { .. }) => return Err(unsupported(other)),
            _ => return Err(unsupported_explain()),
        };
        for sink in &mut sinks {
            sink.plan.replace(|plan| plan.rewrite_up(&mut allow_missing_input));
        }
        Ok(sinks)
    }
}

/// Lists the features that an old plan version lacks, and how the plan can lose rows without them.
fn old_plan_section(info: &PlanInfo) -> String {
    let mut text = format!("\n\n== Plan Version {} ==", info.record.version);
    for feature in &info.withheld_features {
        text += &format!("\nwithout: {feature}");
    }
    for cause in &info.loss_causes {
        text += &format!("\nwarning: {cause}");
    }
    text
}

fn unsupported_explain() -> SqlError {
    let message = "EXPLAIN supports only a query, an INSERT, a statement set and CREATE TABLE … AS";
    SqlError::new(ErrorKind::Unsupported, message)
}

fn allow_missing_input(mut plan: Plan) -> Plan {
    match &mut plan.node {
        Node::Scan { table, .. } => Arc::make_mut(table).may_be_absent = true,
        Node::LookupJoin { table, .. } => table.replace(|table| table.rewrite_up(&mut allow_missing_input)),
        _ => {}
    }
    plan
}
