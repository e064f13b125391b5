//! `table.exec.state.ttl` and the hint STATE_TTL: state of keys for which no row has come in that time is forgotten, and no row tells of it.
//!
//! As in Flink the time is the machine's, and state may be kept somewhat longer. A restore counts as a use of all keys.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::time::{Clock, SystemClock, Timestamp};

/// In so many parts of the time to live it is looked for what has not been used.
const SWEEPS: i64 = 4;

/// When each key was used last, if its state does not live for ever.
pub(crate) struct Idle {
    /// 0: for ever.
    ttl_ms: i64,
    used: Vec<Timestamp>,
    clock: Arc<dyn Clock>,
    opened: Timestamp,
    next: Timestamp,
}

impl Idle {
    pub(crate) fn new(ttl: Duration) -> Self {
        let ttl_ms = i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX / 2);
        Self { ttl_ms, used: Vec::new(), clock: Arc::new(SystemClock), opened: 0, next: 0 }
    }

    /// Whether state is forgotten at all.
    pub(crate) fn ends(&self) -> bool {
        self.ttl_ms > 0
    }

    pub(crate) fn open(&mut self, context: &OperatorContext) {
        self.clock = Arc::clone(&context.clock);
        self.opened = self.clock.now_ms();
        self.next = self.opened + self.ttl_ms;
    }

    /// Rows have come for these keys.
    pub(crate) fn touch(&mut self, keys: &[u32]) {
        if !self.ends() {
            return;
        }
        let now = self.clock.now_ms();
        for key in keys.iter().map(|key| *key as usize) {
            if key < self.used.len() {
                self.used[key] = now;
            } else if key < u32::MAX as usize {
                self.used.resize(key, self.opened);
                self.used.push(now);
            }
        }
    }

    /// How much memory it takes.
    pub(crate) fn bytes(&self) -> usize {
        self.used.capacity() * size_of::<Timestamp>()
    }

    pub(crate) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.used);
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.clock.now_ms()
    }

    /// When the state of a key is forgotten unless rows come for it.
    pub(crate) fn end_of(&self, key: u32) -> Timestamp {
        let used = self.used.get(key as usize).copied().unwrap_or(self.opened);
        if self.ends() { used.saturating_add(self.ttl_ms) } else { Timestamp::MAX }
    }

    /// Keys come back, each with the time at which its state is forgotten.
    pub(crate) fn come_back(&mut self, keys: impl Iterator<Item = (u32, Timestamp)>) {
        if !self.ends() {
            return;
        }
        for (key, end) in keys {
            let key = key as usize;
            if key >= self.used.len() {
                self.used.resize(key + 1, self.opened);
            }
            self.used[key] = end.saturating_sub(self.ttl_ms);
        }
    }

    /// When [`Idle::expired`] has something to look for.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.ends().then_some(self.next)
    }

    /// Those of `keys` whose state is to be forgotten.
    pub(crate) fn expired(&mut self, now: Timestamp, keys: impl FnOnce() -> Vec<u32>) -> Vec<u32> {
        if self.next().is_none_or(|next| now < next) {
            return Vec::new();
        }
        self.next = now + (self.ttl_ms / SWEEPS).max(1);
        let used = |key: u32| self.used.get(key as usize).copied().unwrap_or(self.opened);
        keys().into_iter().filter(|key| used(*key) <= now - self.ttl_ms).collect()
    }
}
