//! Tracks which keys have changed since they were last written to the runs.

/// The hashes of a segment's changed and removed keys. A flag per slot saves hashing a key for each record.
#[derive(Default)]
pub(crate) struct Changes {
    /// Without tracking, all keys count as changed, and the runs have none of them.
    is_tracking: bool,
    is_noted: Vec<bool>,
    hashes: Vec<u64>,
}

impl Changes {
    /// Starts tracking, with these keys as changed.
    pub(super) fn tracking(hashes: Vec<u64>) -> Self {
        Self { is_tracking: true, is_noted: Vec::new(), hashes }
    }

    /// The changes of the keys whose hash satisfies `keep`, for a segment in which they have other slots.
    pub(super) fn restricted_to(&self, keep: impl Fn(u64) -> bool) -> Self {
        let hashes = self.hashes.iter().copied().filter(|hash| keep(*hash)).collect();
        Self { is_tracking: self.is_tracking, is_noted: Vec::new(), hashes }
    }

    /// Marks the key at `slot` as changed.
    #[inline]
    pub(crate) fn note(&mut self, slot: usize, hash: impl FnOnce() -> u64) {
        if !self.is_tracking || self.is_noted.get(slot) == Some(&true) {
            return;
        }
        if self.is_noted.len() <= slot {
            self.is_noted.resize(slot + 1, false);
        }
        self.is_noted[slot] = true;
        self.hashes.push(hash());
    }

    /// Marks a key as changed, whatever its slot.
    pub(crate) fn note_hash(&mut self, hash: u64) {
        if self.is_tracking {
            self.hashes.push(hash);
        }
    }

    /// Must be called before another key gets `slot`.
    #[inline]
    pub(crate) fn free_slot(&mut self, slot: usize) {
        if let Some(is_noted) = self.is_noted.get_mut(slot) {
            *is_noted = false;
        }
    }

    /// Must be called when keys move to other slots.
    pub(crate) fn free_all_slots(&mut self) {
        self.is_noted = Vec::new();
    }

    /// The hashes of the changed keys, with duplicates. `None` means all keys.
    pub(super) fn hashes(&self) -> Option<&[u64]> {
        self.is_tracking.then_some(&self.hashes)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.is_noted.capacity() + self.hashes.capacity() * size_of::<u64>()
    }
}
