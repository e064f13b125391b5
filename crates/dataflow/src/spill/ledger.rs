//! The usage of one memory budget, and the max-min fair share of each state holder.
//!
//! Holders that need less than an equal share get what they need, and the others split the rest equally.
//!
//! Invariants: no share is smaller than an equal share. While the budget is exceeded, some holder exceeds its
//! share.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// A holder's need is its peak usage, up to this multiple of its current usage. So a holder that has just
/// spilled retains its share, and one that has emptied releases it.
const MAX_NEED_FACTOR: usize = 4;

/// Needs are rounded up to this many significant bits, so that they rarely change, and few are distinct.
const NEED_PRECISION_BITS: u32 = 4;

/// The memory budget of a process or of a job.
#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) limit: usize,
    used: AtomicUsize,
    holder_count: AtomicUsize,
    /// The number of holders with each need above 0.
    needs: Mutex<BTreeMap<usize, usize>>,
}

/// The need of a holder whose usage has changed to `used`.
pub(super) fn next_need(need: usize, used: usize) -> usize {
    let need = need.clamp(used, used.saturating_mul(MAX_NEED_FACTOR));
    let dropped_bits = (usize::BITS - need.leading_zeros()).saturating_sub(NEED_PRECISION_BITS);
    need.checked_next_multiple_of(1 << dropped_bits).unwrap_or(usize::MAX)
}

impl Ledger {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, used: AtomicUsize::new(0), holder_count: AtomicUsize::new(0), needs: Mutex::default() }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Adds to the usage, wrapping, so that other threads never see the sum of an old and a new usage.
    pub(super) fn add_usage(&self, growth: usize) {
        self.used.fetch_add(growth, Ordering::Relaxed);
    }

    pub(super) fn holder_count(&self) -> usize {
        self.holder_count.load(Ordering::Relaxed).max(1)
    }

    pub(super) fn add_holder(&self) {
        self.holder_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn remove_holder(&self) {
        self.holder_count.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn replace_need(&self, old: usize, new: usize) {
        let mut needs = self.needs.lock();
        if let Entry::Occupied(mut holders) = needs.entry(old) {
            *holders.get_mut() -= 1;
            if *holders.get() == 0 {
                holders.remove();
            }
        }
        if new > 0 {
            *needs.entry(new).or_default() += 1;
        }
    }

    /// The size to which a holder may grow at the expense of the others. Its registered need is `own_need`.
    pub(super) fn fair_share(&self, own_need: usize) -> usize {
        let needs = self.needs.lock();
        let others = || needs.iter().map(|(need, count)| (*need, count - usize::from(*need == own_need)));
        let mut remaining_bytes = self.limit;
        let mut competitors = 1 + others().map(|(_, count)| count).sum::<usize>();
        for (need, count) in others() {
            if need >= remaining_bytes / competitors {
                break;
            }
            remaining_bytes -= need * count;
            competitors -= count;
        }
        remaining_bytes / competitors
    }
}
