//! The context of a process function, and the per-subtask data from which it is built.
//!
//! Invariant: a context is valid for one record or timer, and has its timestamp.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;

use super::config::{Config, LiveConfig};
use crate::Data;
use crate::side_output::{OutputTag, Sides};

/// Information about the subtask in which a function runs.
#[derive(Debug, Clone)]
pub struct TaskInfo {
    /// The operator's name.
    pub name: String,
    /// The index of this subtask, counted from 0.
    pub subtask: usize,
    /// The number of subtasks of the operator.
    pub parallelism: usize,
    /// The attempt number: how often this subtask was started before.
    pub attempt: u32,
    config: Arc<ConfigSnapshot>,
}

impl TaskInfo {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            name: context.name.clone(),
            subtask: context.subtask,
            parallelism: context.parallelism,
            attempt: context.attempt,
            config: context.config.clone(),
        }
    }

    /// Returns the revision of a live configuration document that is active when the subtask starts, or
    /// `None` if the document does not exist or was not declared. [`ProcessContext::config`] returns later
    /// revisions.
    ///
    /// # Errors
    /// Fails if the document cannot be deserialized as a `T`.
    pub fn config<T: DeserializeOwned + 'static>(&self, document: &str) -> OperatorResult<Option<Config<T>>> {
        Config::read(&self.config, document)
    }
}

/// The context of a process function: timestamp, watermark, processing time, live configuration and side
/// outputs.
pub struct ProcessContext<'a> {
    pub(crate) timestamp: Timestamp,
    pub(crate) watermark: Timestamp,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) sides: &'a mut Sides,
    pub(crate) config: &'a mut LiveConfig,
}

impl ProcessContext<'_> {
    /// Returns the record's event time in milliseconds, or `None` if it has none.
    pub fn timestamp(&self) -> Option<Timestamp> {
        (self.timestamp != Timestamp::MIN).then_some(self.timestamp)
    }

    /// Returns the operator's current watermark.
    pub fn current_watermark(&self) -> Timestamp {
        self.watermark
    }

    /// Returns the current processing time, in milliseconds.
    pub fn current_processing_time(&self) -> Timestamp {
        self.clock.now_ms()
    }

    /// Returns the active revision of a live configuration document. It changes only at checkpoint barriers,
    /// so all records between two checkpoints see the same revision. Returns `None` if the document does not
    /// exist, or was not declared with
    /// [`StreamExecutionEnvironment::config_documents`](crate::StreamExecutionEnvironment::config_documents).
    ///
    /// A call per record is cheap, because each subtask deserializes a revision once.
    ///
    /// # Errors
    /// Fails if the document cannot be deserialized as a `T`. The error names the location in the document,
    /// and fails the job.
    ///
    /// ```
    /// use streamkeeper_datastream::{Collector, ProcessContext, ProcessFunction, Result};
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Rules { threshold: u64 }
    ///
    /// /// Emits each number above the threshold, with the revision of the rules that were applied.
    /// #[derive(Clone)]
    /// struct Above;
    ///
    /// impl ProcessFunction<u64> for Above {
    ///     type Out = (u64, u64);
    ///
    ///     fn process_element(&mut self, n: u64, context: &mut ProcessContext<'_>, out: &mut Collector<(u64, u64)>) -> Result {
    ///         if let Some(rules) = context.config::<Rules>("rules")? && n > rules.threshold {
    ///             out.collect((n, rules.revision()));
    ///         }
    ///         Ok(())
    ///     }
    /// }
    /// ```
    pub fn config<T: DeserializeOwned + 'static>(
        &mut self,
        document: &str,
    ) -> OperatorResult<Option<Config<T>>> {
        self.config.get(document)
    }

    /// Returns a live configuration document like [`ProcessContext::config`], but ignores a revision that
    /// cannot be deserialized: the last valid revision stays active, and a warning is logged once.
    ///
    /// # Errors
    /// Fails if there has been no valid revision yet.
    pub fn config_or_last_valid<T: DeserializeOwned + 'static>(
        &mut self,
        document: &str,
    ) -> OperatorResult<Option<Config<T>>> {
        self.config.get_valid(document)
    }

    /// Emits a record to a side output, with the timestamp of the current record or timer.
    pub fn output<X: Data>(&mut self, tag: &OutputTag<X>, value: X) {
        self.sides.output(tag, value, self.timestamp);
    }
}

/// The per-subtask data from which a function's context is built.
pub(crate) struct Runtime {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) watermark: Timestamp,
    pub(crate) sides: Sides,
    pub(crate) config: LiveConfig,
}

impl Default for Runtime {
    fn default() -> Self {
        Self {
            clock: Arc::new(streamkeeper_dataflow::base::time::SystemClock),
            watermark: MIN_WATERMARK,
            sides: Sides::default(),
            config: LiveConfig::default(),
        }
    }
}

impl Runtime {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            clock: context.clock.clone(),
            watermark: MIN_WATERMARK,
            sides: Sides::new(context.side_outputs.clone()),
            config: LiveConfig::new(context.config.clone()),
        }
    }

    pub(crate) fn context(&mut self, timestamp: Timestamp) -> ProcessContext<'_> {
        ProcessContext {
            timestamp,
            watermark: self.watermark,
            clock: self.clock.as_ref(),
            sides: &mut self.sides,
            config: &mut self.config,
        }
    }
}
