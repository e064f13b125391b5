//! Translates an ML_PREDICT node to its operator.

use std::sync::Arc;

use streamkeeper_sql_expr::models::Prediction;
use streamkeeper_sql_operators::predict::{Predict, PredictSpec};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::{Plan, fields};
use streamkeeper_types::schema::to_arrow_schema;

use super::Lowering;
use super::operators::reject_updating_input;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;

impl Lowering<'_> {
    pub(super) fn predict(
        &mut self,
        plan: &Plan,
        input: &Plan,
        text: usize,
        prediction: &Prediction,
    ) -> Result<Stream, SqlError> {
        // Reject retractions, because the model may return a different result for the retracted row.
        reject_updating_input(input, plan)?;

        let spec = PredictSpec {
            name: prediction.model.name.clone(),
            model: prediction.model.provided.clone(),
            text,
            concurrency: prediction.asking.concurrency,
            timeout: prediction.asking.timeout,
            output: to_arrow_schema(&fields(&plan.schema)),
            used: Arc::default(),
        };
        let has_budget = spec.model.budget != Default::default();

        let stream = self.build(input, false)?;
        let input_fields = fields(&input.schema);
        let node = self.operator_node(plan, OperatorKind::MlPredict, move |_| {
            Box::new(Predict::new(spec.clone()).with_input_fields(input_fields.clone()))
        });
        self.trace_rows(&node.uid, input, 0..input.schema.len(), &[text]);
        if has_budget {
            // A single subtask makes all requests, so that it can enforce the budget.
            return Ok(self.gather(stream, node));
        }

        // The operator starts a new task, so that it can control when it receives input.
        let stream = self.close(stream);
        Ok(self.chain(stream, node))
    }
}
