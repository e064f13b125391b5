//! The built-in sinks: print, discard, for-each and collect. Custom sinks implement [`Sink`].

use std::fmt::Display;
use std::io::Write;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::error::{Result, operator_error};
use crate::metrics;

/// Prints one line per record to standard output.
pub(crate) struct Print;

struct PrintWriter {
    prefix: String,
    buffer: Vec<u8>,
}

impl<T: Display + 'static> Sink<Records<T>> for Print {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Records<T>>>> {
        let prefix =
            if context.parallelism > 1 { format!("{}> ", context.subtask + 1) } else { String::new() };
        Ok(Box::new(PrintWriter { prefix, buffer: Vec::new() }))
    }
}

impl<T: Display> SinkWriter<Records<T>> for PrintWriter {
    fn write(&mut self, batch: Records<T>) -> OperatorResult<()> {
        let fail = |e: std::io::Error| OperatorError::fatal(format!("cannot print to standard output: {e}"));
        self.buffer.clear();
        for value in &batch.values {
            writeln!(self.buffer, "{}{value}", self.prefix).map_err(fail)?;
        }
        streamkeeper_dataflow::base::print::print(&self.buffer).map_err(fail)
    }

    fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}

/// Discards all records.
pub(crate) struct Discard;

impl<T: 'static> Sink<Records<T>> for Discard {
    fn writer(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Records<T>>>> {
        Ok(Box::new(Discard))
    }
}

impl<T> SinkWriter<Records<T>> for Discard {
    fn write(&mut self, _: Records<T>) -> OperatorResult<()> {
        Ok(())
    }

    fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}

/// Calls a function for each record.
pub(crate) struct ForEach<F>(pub(crate) F);

impl<T: 'static, F> Sink<Records<T>> for ForEach<F>
where
    F: FnMut(T) -> Result + Clone + Send + Sync + 'static,
{
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Records<T>>>> {
        metrics::set_current_task(&context.metrics);
        Ok(Box::new(Self(self.0.clone())))
    }
}

impl<T, F: FnMut(T) -> Result> SinkWriter<Records<T>> for ForEach<F> {
    fn write(&mut self, batch: Records<T>) -> OperatorResult<()> {
        batch.values.into_iter().try_for_each(&mut self.0).map_err(operator_error)
    }

    fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}

/// The records that [`DataStream::collect`](crate::DataStream::collect) has gathered in this process, for
/// tests and small results. Records appear immediately, not at checkpoints, so a restart may duplicate some.
pub struct Collected<T>(Arc<Mutex<Vec<T>>>);

impl<T> Clone for Collected<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for Collected<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> Collected<T> {
    /// Removes and returns the records collected so far.
    pub fn take(&self) -> Vec<T> {
        std::mem::take(&mut *self.0.lock())
    }

    /// Returns the number of records that have not been taken.
    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns whether there are no records to take.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<T: Send + 'static> Sink<Records<T>> for Collected<T> {
    fn writer(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Records<T>>>> {
        Ok(Box::new(self.clone()))
    }
}

impl<T> SinkWriter<Records<T>> for Collected<T> {
    fn write(&mut self, batch: Records<T>) -> OperatorResult<()> {
        self.0.lock().extend(batch.values);
        Ok(())
    }

    fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}
