//! The *heat* of each key, a decaying access count, which decides which keys are evicted from memory.

use streamkeeper_dataflow::base::renumbering::Renumbering;

/// The heat that one access adds to a key. Heat decays by an eighth in each eviction pass, so a key with three
/// accesses outlasts keys with one for nine passes. With Zipf-distributed keys, this causes a fifth fewer
/// reloads than a decay by half.
const HEAT_PER_ACCESS: u8 = 16;
const MAX_HEAT: u8 = 3 * HEAT_PER_ACCESS;
const HEAT_LEVELS: usize = MAX_HEAT as usize + 1;

/// The heat of each key id.
#[derive(Default)]
pub(super) struct Heat(Vec<u8>);

/// The keys to evict: all below a heat, and a fraction of those at that heat.
pub(super) struct EvictionRates {
    threshold: u8,
    evicted_at_threshold: usize,
    count_at_threshold: usize,
}

impl Heat {
    pub(super) fn of(&self, id: u32) -> u8 {
        self.0.get(id as usize).copied().unwrap_or(0)
    }

    pub(super) fn touch(&mut self, ids: &[u32]) {
        self.update(ids, |heat| (heat + HEAT_PER_ACCESS).min(MAX_HEAT));
    }

    pub(super) fn set_reloaded(&mut self, ids: &[u32]) {
        self.update(ids, |_| HEAT_PER_ACCESS / 2);
    }

    pub(super) fn update(&mut self, ids: &[u32], update: impl Fn(u8) -> u8) {
        // `NO_GROUP` wraps around to 0, so it does not grow the vector.
        let min_len = ids.iter().fold(0, |len, id| id.wrapping_add(1).max(len));
        self.0.resize(self.0.len().max(min_len as usize), 0);
        for id in ids {
            if let Some(heat) = self.0.get_mut(*id as usize) {
                *heat = update(*heat);
            }
        }
    }

    /// The rates that evict the colder half of a sample of the keys.
    pub(super) fn rates_for_half(&self, sample: &[u32]) -> EvictionRates {
        let mut counts = [0; HEAT_LEVELS];
        sample.iter().for_each(|id| counts[usize::from(self.of(*id))] += 1);

        let mut remaining = sample.len().div_ceil(2);
        let mut threshold = 0;
        while remaining > counts[threshold] {
            remaining -= counts[threshold];
            threshold += 1;
        }
        EvictionRates {
            threshold: threshold as u8,
            evicted_at_threshold: remaining,
            count_at_threshold: counts[threshold].max(1),
        }
    }

    /// Returns the keys among `ids` that are to be evicted, and decays the heat of the others.
    pub(super) fn take_coldest(&mut self, ids: &[u32], rates: &EvictionRates) -> Vec<u32> {
        let at_threshold = ids.iter().filter(|id| self.of(**id) == rates.threshold).count();
        let mut quota = (at_threshold * rates.evicted_at_threshold).div_ceil(rates.count_at_threshold);
        let mut coldest = Vec::new();
        for &id in ids {
            let heat = self.of(id);
            if heat < rates.threshold || (heat == rates.threshold && quota > 0) {
                quota -= usize::from(heat == rates.threshold);
                coldest.push(id);
            }
        }

        self.update(ids, |heat| heat - heat.div_ceil(8));
        // Other keys will reuse these ids.
        self.update(&coldest, |_| 0);
        coldest
    }

    pub(super) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.0);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.capacity()
    }
}
