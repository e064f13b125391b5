//! The inputs of a task: receivers that convert the batches of an edge, and sample their keys.

use std::any::Any;
use std::sync::Arc;

use crate::base::error::OperatorResult;
use crate::base::ids::VertexId;
use crate::data::batch::Batch;
use crate::data::element::Element;
use crate::data::key_group::KeySelector;
use crate::monitoring::metrics::TaskMetrics;
use crate::processing::pacing::replay::InputDecoder;
use crate::transport::channel::Receiver;
use crate::transport::exchange::{EdgeInput, MakeEdge};

/// A channel receiver that samples the keys of its rows.
pub(crate) struct SamplingReceiver<B> {
    channel: Box<dyn Receiver<B>>,
    keys: Arc<dyn KeySelector<B>>,
    metrics: Arc<TaskMetrics>,
}

impl<B: Batch> SamplingReceiver<B> {
    pub(crate) fn boxed(
        channel: Box<dyn Receiver<B>>,
        keys: Arc<dyn KeySelector<B>>,
        metrics: Arc<TaskMetrics>,
    ) -> Box<dyn Receiver<B>> {
        Box::new(Self { channel, keys, metrics })
    }
}

impl<B: Batch> Receiver<B> for SamplingReceiver<B> {
    fn receive(&mut self) -> OperatorResult<Option<Element<B>>> {
        let element = self.channel.receive()?;
        if let Some(Element::Batch(batch)) = &element
            && let Some(rows) = self.metrics.keys.rows_to_sample(batch.num_rows())
        {
            rows.filter_map(|row| self.keys.show(batch, row)).for_each(|key| self.metrics.keys.sample(key));
        }
        Ok(element)
    }
}

/// Converts the type-erased consumer end of an edge into typed receivers, given the consumer's metrics.
type TakeReceivers<I> =
    Arc<dyn Fn(Box<dyn Any + Send>, &Arc<TaskMetrics>) -> OperatorResult<EdgeInput<I>> + Send + Sync>;

/// An operator input whose edge type is erased. The edge's batches are converted to the operator's type `I`.
pub(crate) struct AnyInput<I> {
    /// The producing vertex, and its port.
    pub(crate) from: (VertexId, usize),
    pub(crate) exchange: &'static str,
    pub(crate) index: usize,
    pub(crate) make_edge: MakeEdge,
    pub(crate) take_receivers: TakeReceivers<I>,
    pub(crate) decoder: InputDecoder<I>,
    /// The input's rows cannot be redistributed after a rescale, so a checkpoint must not store them as
    /// in-flight data.
    pub(crate) requires_alignment: bool,
}

pub(crate) struct ConvertingReceiver<X, I>(pub(crate) Box<dyn Receiver<X>>, pub(crate) fn(X) -> I);

impl<X, I> Receiver<I> for ConvertingReceiver<X, I> {
    fn receive(&mut self) -> OperatorResult<Option<Element<I>>> {
        Ok(self.0.receive()?.map(|element| match element {
            Element::Batch(batch) => Element::Batch((self.1)(batch)),
            Element::Control(control) => Element::Control(control),
        }))
    }
}
