//! A cache of compiled regular expressions, for patterns that come from data.
//!
//! Invariant: the size limits of the cached patterns add up to at most [`MAX_CACHED_BYTES`].

use foldhash::HashMap;
use regex::{Regex, RegexBuilder};

/// The size limit of most patterns. They usually take a tenth of it.
const SMALL_PATTERN_BYTES: usize = 64 << 10;
/// The size limit of any compiled pattern.
const MAX_PATTERN_BYTES: usize = 8 << 20;
/// Allows about 4,000 small patterns, or 32 large ones.
const MAX_CACHED_BYTES: usize = 256 << 20;

/// A value with an upper bound on its size, which the `regex` crate does not report.
pub(crate) struct Bounded<T> {
    pub(crate) value: T,
    pub(crate) max_bytes: usize,
}

/// Compiles a pattern within the smaller size limit that it fits.
pub(crate) fn compile(builder: &mut RegexBuilder) -> Bounded<Result<Regex, regex::Error>> {
    match builder.size_limit(SMALL_PATTERN_BYTES).build() {
        Err(regex::Error::CompiledTooBig(_)) => {
            Bounded { value: builder.size_limit(MAX_PATTERN_BYTES).build(), max_bytes: MAX_PATTERN_BYTES }
        }
        value => Bounded { value, max_bytes: SMALL_PATTERN_BYTES },
    }
}

/// Compiled patterns, by their text.
pub(crate) struct PatternCache<T> {
    entries: HashMap<String, Bounded<T>>,
    bytes: usize,
}

impl<T> Default for PatternCache<T> {
    fn default() -> Self {
        Self { entries: HashMap::default(), bytes: 0 }
    }
}

impl<T> PatternCache<T> {
    pub(crate) fn get(&self, pattern: &str) -> Option<&T> {
        self.entries.get(pattern).map(|entry| &entry.value)
    }

    /// Adds a pattern that is not cached.
    pub(crate) fn insert(&mut self, pattern: &str, mut entry: Bounded<T>) {
        entry.max_bytes += pattern.len();
        while self.bytes + entry.max_bytes > MAX_CACHED_BYTES && !self.entries.is_empty() {
            self.evict_some();
        }
        self.bytes += entry.max_bytes;
        let replaced = self.entries.insert(pattern.to_owned(), entry);
        debug_assert!(replaced.is_none());
    }

    /// Evicts every eighth pattern, in the map's random order. Evicting the oldest ones would miss on every row
    /// of a cycle that is slightly larger than the cache.
    fn evict_some(&mut self) {
        let mut is_evicted = (0..8).map(|position| position == 0).cycle();
        self.entries.retain(|_, _| is_evicted.next() != Some(true));
        self.bytes = self.entries.values().map(|entry| entry.max_bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fraction of misses when this many small patterns are used in turn, after the first round.
    fn miss_rate(pattern_count: usize) -> f64 {
        let mut cache = PatternCache::default();
        let mut misses = 0;
        for (step, pattern) in (0..pattern_count).cycle().take(5 * pattern_count).enumerate() {
            let pattern = pattern.to_string();
            if cache.get(&pattern).is_none() {
                cache.insert(&pattern, Bounded { value: (), max_bytes: SMALL_PATTERN_BYTES });
                misses += usize::from(step >= pattern_count);
            }
            assert!(cache.bytes <= MAX_CACHED_BYTES);
        }
        misses as f64 / (4 * pattern_count) as f64
    }

    #[test]
    fn misses_increase_gradually_beyond_the_capacity() {
        assert_eq!(miss_rate(4_000), 0.0);
        assert!(miss_rate(4_500) < 0.5);
    }

    #[test]
    fn short_pattern_with_a_large_program_counts_as_large() {
        let compiled = compile(&mut RegexBuilder::new(r"\pL{20}"));
        assert_eq!((compiled.value.is_ok(), compiled.max_bytes), (true, MAX_PATTERN_BYTES));
    }
}
