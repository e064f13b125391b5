//! The only way for an operator to enter the graph of a SQL job.
//!
//! Invariant: every SQL operator runs inside [`AccountedOperator`], which charges its memory.

use std::ops::Deref;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::graph::OperatorNode;
use streamkeeper_dataflow::operator::OperatorFactory;
use streamkeeper_dataflow::sink::{self, Sink};

use crate::operators::account::{AccountedOperator, SqlOperator};
use crate::operators::deferred_errors::ErrorTimeout;

/// An operator that can be added to a chain.
pub(crate) struct BatchNode(OperatorNode<RecordBatch, RecordBatch>);

impl BatchNode {
    /// A SQL operator. `make` creates the instance of one subtask.
    pub(super) fn new(
        uid: String,
        name: impl Into<String>,
        make: impl Fn() -> Box<dyn SqlOperator> + Send + Sync + 'static,
    ) -> Self {
        Self::deferring_errors(uid, name, None, make)
    }

    /// A SQL operator that may defer the errors of rows for `timeout`.
    pub(super) fn deferring_errors(
        uid: String,
        name: impl Into<String>,
        timeout: Option<ErrorTimeout>,
        make: impl Fn() -> Box<dyn SqlOperator> + Send + Sync + 'static,
    ) -> Self {
        let accounted = move || AccountedOperator::new(make()).with_error_timeout(timeout);
        Self(OperatorNode::new(uid, name, Arc::new(move || Box::new(accounted()))))
    }

    /// A connector's sink, which has to bound its own buffers.
    pub(super) fn sink(uid: String, name: String, connector: Arc<dyn Sink<RecordBatch>>) -> Self {
        Self(sink::node(uid, name, connector))
    }

    /// The writers of a connector whose sink only commits.
    pub(super) fn sink_writers(
        uid: String,
        name: String,
        writers: OperatorFactory<RecordBatch, RecordBatch>,
    ) -> Self {
        Self(OperatorNode::new(uid, name, writers))
    }

    /// The same operator under another human-readable name.
    pub(super) fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.0.name);
        self
    }

    pub(super) fn into_inner(self) -> OperatorNode<RecordBatch, RecordBatch> {
        self.0
    }
}

impl Deref for BatchNode {
    type Target = OperatorNode<RecordBatch, RecordBatch>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
