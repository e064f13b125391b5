//! Translates an ML_PREDICT node to its operator.

use std::sync::Arc;

use streamkeeper_types::schema::to_arrow_schema;

use super::Builder;
use super::operators::refuse_changes;
use super::stream::{ChainHead, Stream};
use crate::error::SqlError;
use crate::models::Prediction;
use crate::operators::predict::{Predict, PredictSpec};
use crate::plan::{Plan, fields};

impl Builder<'_> {
    pub(super) fn predict(
        &mut self,
        plan: &Plan,
        input: &Plan,
        text: usize,
        how: &Prediction,
    ) -> Result<Stream, SqlError> {
        // A row could not be taken back: the model may answer otherwise the second time.
        refuse_changes(input, plan)?;
        let spec = PredictSpec {
            name: how.model.name.clone(),
            model: how.model.provided.clone(),
            text,
            concurrency: how.asking.concurrency,
            timeout: how.asking.timeout,
            output: to_arrow_schema(&fields(&plan.schema)),
            used: Arc::default(),
        };
        let has_budget = spec.model.budget != Default::default();
        let stream = self.build(input, false)?;
        let node = self.node(plan, "MLPredict", move || Box::new(Predict::new(spec.clone())));
        if has_budget {
            // One subtask knows all that was used.
            return Ok(self.gather(stream, node));
        }
        // A task of its own: the operator says when it wants input.
        let (parallelism, uid) = (stream.parallelism, stream.uid.clone());
        let port = self.close(stream);
        Ok(self.chain(Stream { head: ChainHead::Port(port), rest: vec![], parallelism, uid }, node))
    }
}
