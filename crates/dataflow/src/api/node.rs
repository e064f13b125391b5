//! Operators and sources with their uids and names, as a job graph takes them.

use std::sync::Arc;

use super::cleanup::Cleanup;
use super::committer::Committer;
use super::operator::OperatorFactory;
use super::source::{Source, WatermarkAlignment, WatermarkStrategy};

/// An operator of a chain.
pub struct OperatorNode<I, O> {
    /// The stable id within the job, which identifies the operator's state.
    pub uid: String,
    /// The uids of the operators that are fused into this operator, which stores their state along with its
    /// own.
    pub parts: Vec<String>,
    /// Human-readable name.
    pub name: String,
    /// Creates the operator instance of one subtask.
    pub factory: OperatorFactory<I, O>,
    /// The committer of a sink.
    pub committer: Option<Arc<dyn Committer>>,
    /// Ends the sessions of a sink's replaced tasks.
    pub session_cleanup: Option<Cleanup>,
}

impl<I, O> OperatorNode<I, O> {
    /// Creates the node of an operator that is not a sink.
    pub fn new(uid: impl Into<String>, name: impl Into<String>, factory: OperatorFactory<I, O>) -> Self {
        Self {
            uid: uid.into(),
            parts: Vec::new(),
            name: name.into(),
            factory,
            committer: None,
            session_cleanup: None,
        }
    }
}

impl<I, O> Clone for OperatorNode<I, O> {
    fn clone(&self) -> Self {
        Self {
            uid: self.uid.clone(),
            parts: self.parts.clone(),
            name: self.name.clone(),
            factory: self.factory.clone(),
            committer: self.committer.clone(),
            session_cleanup: self.session_cleanup.clone(),
        }
    }
}

/// A source at the beginning of a vertex.
pub struct SourceNode<S> {
    /// Human-readable name.
    pub name: String,
    /// Stable id within the job.
    pub uid: String,
    /// The source to read.
    pub source: Arc<dyn Source<S>>,
    /// The watermark strategy. With `None`, the only watermark is the one at the end of input.
    pub watermarks: Option<Arc<dyn WatermarkStrategy<S>>>,
}

impl<B> SourceNode<B> {
    pub(crate) fn watermark_alignment(&self) -> Option<WatermarkAlignment> {
        match &self.watermarks {
            Some(strategy) => strategy.alignment(),
            None => self.source.watermark_alignment(),
        }
    }
}
