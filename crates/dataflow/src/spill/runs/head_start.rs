//! Delays the downloads and merges of a restored store, so that they do not compete with its first results.
//!
//! Invariant: the delay is bounded, whether or not the store is read.

use std::time::{Duration, Instant};

/// A smaller store is downloaded in about the time of its first lookup, so it gets no head start.
const MIN_STORE_BYTES: u64 = 32 << 20;

const LOOKUP_START_TIMEOUT: Duration = Duration::from_secs(10);
const LOOKUP_END_TIMEOUT: Duration = Duration::from_secs(30);

/// The time that the results of the first lookup get to reach their sink.
const OUTPUT_DELAY: Duration = Duration::from_millis(500);

/// The progress of the first lookup after a restore, with the time at which background work starts
/// regardless.
#[derive(Clone, Copy)]
pub(super) enum HeadStart {
    BeforeLookup(Instant),
    DuringLookup(Instant),
    AfterLookup(Instant),
    None,
}

impl HeadStart {
    pub(super) fn new(store_bytes: u64) -> Self {
        if store_bytes < MIN_STORE_BYTES {
            return Self::None;
        }
        Self::BeforeLookup(Instant::now() + LOOKUP_START_TIMEOUT)
    }

    pub(super) fn is_active(self) -> bool {
        match self {
            Self::BeforeLookup(end) | Self::DuringLookup(end) | Self::AfterLookup(end) => {
                Instant::now() < end
            }
            Self::None => false,
        }
    }

    pub(super) fn on_lookup_start(&mut self) {
        if matches!(self, Self::BeforeLookup(_)) {
            *self = Self::DuringLookup(Instant::now() + LOOKUP_END_TIMEOUT);
        }
    }

    pub(super) fn on_lookup_end(&mut self) {
        if matches!(self, Self::DuringLookup(_)) {
            *self = Self::AfterLookup(Instant::now() + OUTPUT_DELAY);
        }
    }
}
