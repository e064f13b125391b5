//! The collector through which a function emits records.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;

use crate::chain::Push;

/// The number of buffered records at which an operator forwards them.
const FLUSH_RECORDS: usize = 1024;

/// Collects the records that a function emits. They are sent downstream after the function returns.
#[derive(Debug)]
pub struct Collector<O> {
    records: Vec<(O, Timestamp)>,
    timestamp: Timestamp,
}

impl<O> Default for Collector<O> {
    fn default() -> Self {
        Self { records: Vec::new(), timestamp: Timestamp::MIN }
    }
}

impl<O> Collector<O> {
    /// Emits a record with the timestamp of the input record or timer.
    #[inline]
    pub fn collect(&mut self, value: O) {
        self.records.push((value, self.timestamp));
    }

    /// Emits a record with the given event time, in milliseconds.
    #[inline]
    pub fn collect_with_timestamp(&mut self, value: O, timestamp: Timestamp) {
        self.records.push((value, timestamp));
    }

    /// Sets the event time for subsequently collected records.
    #[inline]
    pub(crate) fn set_timestamp(&mut self, timestamp: Timestamp) {
        self.timestamp = timestamp;
    }

    /// Returns whether the buffer should be flushed.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.records.len() >= FLUSH_RECORDS
    }

    /// Pushes all buffered records downstream.
    #[inline]
    pub(crate) fn drain<N: Push<O>>(&mut self, next: &mut N) -> OperatorResult<()> {
        self.records.drain(..).try_for_each(|(value, timestamp)| next.push(value, timestamp))
    }
}
