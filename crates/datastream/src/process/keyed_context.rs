//! The context of a keyed process function.
//!
//! Invariant: timers are registered and deleted only for the current key.

use streamkeeper_dataflow::base::time::Timestamp;

use super::ProcessContext;
use crate::key::Key;
use crate::state::{TimeDomain, Timers};

/// The context of a keyed process function: the current key and its timers. It dereferences to
/// [`ProcessContext`].
pub struct KeyedContext<'a, K> {
    pub(crate) key: &'a K,
    pub(crate) timers: &'a mut Timers<K>,
    pub(crate) process: ProcessContext<'a>,
}

impl<'a, K: Key> KeyedContext<'a, K> {
    /// Returns the key of the current record or timer.
    pub fn current_key(&self) -> &K {
        self.key
    }

    /// Registers a timer that calls `on_timer` for the current key when the watermark reaches `time_ms`. A
    /// timer that is registered twice fires once.
    pub fn register_event_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.register(TimeDomain::EventTime, time_ms, self.key);
    }

    /// Registers a timer that calls `on_timer` for the current key when processing time reaches `time_ms`.
    pub fn register_processing_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.register(TimeDomain::ProcessingTime, time_ms, self.key);
    }

    /// Deletes the current key's event-time timer for `time_ms`, if there is one.
    pub fn delete_event_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.delete(TimeDomain::EventTime, time_ms, self.key);
    }

    /// Deletes the current key's processing-time timer for `time_ms`, if there is one.
    pub fn delete_processing_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.delete(TimeDomain::ProcessingTime, time_ms, self.key);
    }
}

impl<'a, K> std::ops::Deref for KeyedContext<'a, K> {
    type Target = ProcessContext<'a>;

    fn deref(&self) -> &Self::Target {
        &self.process
    }
}

impl<K> std::ops::DerefMut for KeyedContext<'_, K> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.process
    }
}
