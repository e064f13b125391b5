//! Event-time and processing-time timers, stored as keyed state.
//!
//! Invariants: timers are deduplicated by (time, key group, key), and fire in time order. They are
//! snapshotted by key group, so they move with their key when the parallelism changes.

#![allow(deprecated, reason = "it implements a deprecated type for released programs")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::Timestamp;
use crate::snapshot::state::{RestoredState, StateWriter};

/// One operator's timers in one time domain.
#[derive(Debug, Clone)]
#[deprecated(note = "use the keyed state and timers of the DataStream API")]
pub struct Timers<K> {
    due: BTreeMap<Timestamp, BTreeSet<(u16, K)>>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self { due: BTreeMap::new() }
    }
}

impl<K: Ord + Clone + Serialize + DeserializeOwned> Timers<K> {
    /// Sets a timer.
    pub fn register(&mut self, time: Timestamp, key_group: u16, key: K) {
        self.due.entry(time).or_default().insert((key_group, key));
    }

    /// Removes a timer, if it is set.
    pub fn delete(&mut self, time: Timestamp, key_group: u16, key: &K) {
        if let Some(timers) = self.due.get_mut(&time) {
            timers.remove(&(key_group, key.clone()));
            if timers.is_empty() {
                self.due.remove(&time);
            }
        }
    }

    /// The earliest time at which a timer is due.
    pub fn next(&self) -> Option<Timestamp> {
        self.due.first_key_value().map(|(time, _)| *time)
    }

    /// Takes the earliest timer that is due at `now`.
    pub fn pop_due(&mut self, now: Timestamp) -> Option<(Timestamp, u16, K)> {
        let mut first = self.due.first_entry().filter(|entry| *entry.key() <= now)?;
        let time = *first.key();
        let (key_group, key) = first.get_mut().pop_first()?;
        if first.get().is_empty() {
            first.remove();
        }
        Some((time, key_group, key))
    }

    /// Writes all timers as the keyed state `name`.
    ///
    /// # Errors
    /// When a key cannot be encoded.
    pub fn write(&self, name: &str, writer: &mut StateWriter) -> OperatorResult<()> {
        for (time, timers) in &self.due {
            for (key_group, key) in timers {
                let bytes = postcard::to_allocvec(&(time, key))
                    .map_err(|e| OperatorError::fatal(format!("cannot encode a timer of `{name}`: {e}")))?;
                writer.keyed(name, TIMER_FINGERPRINT, *key_group, bytes);
            }
        }
        Ok(())
    }

    /// Restores the timers that [`Timers::write`] stored.
    ///
    /// # Errors
    /// When the state is of another type or corrupt.
    pub fn read(name: &str, restored: &RestoredState) -> OperatorResult<Self> {
        let mut timers = Self::default();
        timers.adopt(name, restored)?;
        Ok(timers)
    }

    /// Adds the timers that [`Timers::write`] wrote.
    ///
    /// # Errors
    /// As for [`Timers::read`].
    pub fn adopt(&mut self, name: &str, restored: &RestoredState) -> OperatorResult<()> {
        for frame in restored.keyed(name, TIMER_FINGERPRINT)? {
            let (key_group, bytes) = &frame?;
            let (time, key) = postcard::from_bytes(bytes).map_err(|e| {
                OperatorError::fatal(format!("a timer of `{name}` in the checkpoint is corrupt: {e}"))
            })?;
            self.register(time, *key_group, key);
        }
        Ok(())
    }

    /// Keeps the timers of these key groups.
    pub fn retain(&mut self, key_groups: &Range<u16>) {
        self.due.retain(|_, timers| {
            timers.retain(|(key_group, _)| key_groups.contains(key_group));
            !timers.is_empty()
        });
    }
}

const TIMER_FINGERPRINT: &str = "timer v1";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_once_in_order_and_survive_a_rescale() {
        let mut timers = Timers::<u32>::default();
        for (time, group, key) in [(20, 1, 7), (10, 2, 8), (10, 2, 8), (10, 1, 9), (30, 0, 1)] {
            timers.register(time, group, key);
        }
        timers.delete(30, 0, &1);

        let mut writer = StateWriter::new("op");
        timers.write("timers", &mut writer).expect("the keys are serializable");
        let segments = writer.into_segments();

        let share = |subtask, groups: std::ops::Range<u16>| {
            let restored = RestoredState::share(&segments, subtask, 2, |group| groups.contains(&group))
                .expect("the fingerprints match");
            let mut timers = Timers::<u32>::read("timers", &restored).expect("the type is unchanged");
            std::iter::from_fn(|| timers.pop_due(25)).collect::<Vec<_>>()
        };
        assert_eq!(share(0, 0..2), [(10, 1, 9), (20, 1, 7)]);
        assert_eq!(share(1, 2..4), [(10, 2, 8)]);
        assert_eq!((timers.next(), timers.pop_due(9)), (Some(10), None));

        timers.retain(&(1..2));
        let others =
            RestoredState::share(&segments, 0, 1, |group| group == 2).expect("the fingerprints match");
        timers.adopt("timers", &others).expect("the type is unchanged");
        let all = std::iter::from_fn(|| timers.pop_due(25)).collect::<Vec<_>>();
        assert_eq!(all, [(10, 1, 9), (10, 2, 8), (20, 1, 7)]);
    }
}
