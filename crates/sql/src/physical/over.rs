//! Translates OVER aggregations and keep-first deduplication to operators. What Flink rejects in streaming
//! mode is rejected here, with the same messages.

use sqlparser::tokenizer::Span;

use super::operators::refuse_changes;
use super::stream::Stream;
use super::{Builder, meaning};
use crate::error::SqlError;
use crate::operators::first_rows::FirstRows;
use crate::operators::over::OverSpec;
use crate::operators::over::sorted::SortedOver;
use crate::operators::over::timed::TimedOver;
use crate::operators::over::whole::BatchOver;
use crate::plan::spec::{AggregateCall, AggregateFunction as F, Bound, Frame, SortKey};
use crate::plan::{Plan, changelog, fields};

impl Builder<'_> {
    /// `window`: partition, order and frame.
    pub(super) fn over(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order, frame): (&[usize], &[SortKey], Frame),
        calls: &[AggregateCall],
    ) -> Result<Stream, SqlError> {
        let refused = |message: String| Err(SqlError::validation(message, Span::empty()));
        let unknown = |call: &&AggregateCall| {
            matches!(call.function, F::Lead | F::Ntile | F::PercentRank | F::CumeDist)
        };
        if let Some(call) = calls.iter().find(unknown) {
            return refused(format!(
                "{} Function is not supported in stream mode.",
                call.function.sql_name()
            ));
        }
        let [order] = order else {
            return refused("The window can only be ordered by a single time column.".to_owned());
        };
        if order.descending {
            return refused("The window can only be ordered in ASCENDING mode.".to_owned());
        }
        let begins_before = match frame.start {
            Bound::Unbounded => true,
            Bound::Offset(offset) => offset <= 0,
        };
        if !begins_before || frame.end != Bound::Offset(0) {
            return refused("OVER RANGE FOLLOWING windows are not supported yet.".to_owned());
        }
        let time = &input.schema[order.column];
        let mut spec = OverSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            order: (!time.proctime).then_some(*order),
            frame,
            aggregates: meaning::with_origins(input, calls),
            output: fields(&plan.schema),
        };
        let ttl = self.config.ttl(None);
        if time.rowtime || time.proctime {
            refuse_changes(input, plan)?;
            let stream = self.build(input, false)?;
            let node = self
                .node(plan, "OverAggregate", move || Box::new(TimedOver::new(spec.clone()).with_ttl(ttl)));
            return Ok(self.distribute(plan, vec![stream], node));
        }
        if frame.start != Bound::Unbounded {
            return refused("Non-time attribute sort is not supported for bounded OVER window.".to_owned());
        }
        let (stream, order, changelog) = (self.build(input, true)?, *order, changelog::is_changelog(input));
        spec.order = None;
        let node = self.node(plan, "OverAggregate", move || {
            Box::new(SortedOver::new(&spec, order, changelog).with_ttl(ttl))
        });
        Ok(self.distribute(plan, vec![stream], node))
    }

    /// Over partitions of which all rows are there.
    pub(super) fn whole_over(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order, frame, frame_scale): (&[usize], &[SortKey], Frame, u8),
        calls: &[AggregateCall],
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, false)?;
        let spec = OverSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            order: None,
            frame,
            aggregates: calls.to_vec(),
            output: fields(&plan.schema),
        };
        // Rows in the order of processing time are in that in which they come.
        let order: Vec<SortKey> =
            order.iter().take_while(|key| !input.schema[key.column].proctime).copied().collect();
        let node = self.node(plan, "OverAggregate", move || {
            Box::new(BatchOver::new(spec.clone(), order.clone()).with_frame_scale(frame_scale))
        });
        Ok(self.distribute(plan, vec![stream], node))
    }

    pub(super) fn first_rows(
        &mut self,
        plan: &Plan,
        input: &Plan,
        keys: &[usize],
        time: usize,
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, false)?;
        let (columns, keys, ttl) = (fields(&input.schema), keys.to_vec(), self.config.ttl(None));
        let node = self.node(plan, "Deduplicate", move || {
            Box::new(FirstRows::new(columns.clone(), keys.clone(), time).with_ttl(ttl))
        });
        Ok(self.distribute(plan, vec![stream], node))
    }
}
