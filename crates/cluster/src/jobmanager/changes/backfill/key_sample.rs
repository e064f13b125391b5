//! Estimates, in bounded memory, how many of a table's keys another result lacks. Performs no I/O.
//!
//! Invariant: the sample has exactly those keys of the table whose hash is below its limit. So a changelog can remove
//! keys from it, and it stays uniform.

use std::collections::BTreeMap;

use streamkeeper_queryable::sink_audit::KeyChange;
use xxhash_rust::xxh3::xxh3_64;

use super::gate::Deletion;

/// Up to this many keys are compared exactly. With more, the standard error is below 1 % of the table's rows.
const MAX_SAMPLED_KEYS: usize = 50_000;

/// A longer key is shown truncated.
const MAX_KEY_CHARS: usize = 60;

/// Maximum number of deleted keys that are shown.
const MAX_SHOWN_KEYS: usize = 5;

struct SampledKey {
    text: String,
    /// It is negative while a retraction waits for its row.
    rows: i64,
    is_retained: bool,
}

/// A uniform sample of the keys of a table.
#[derive(Default)]
pub(super) struct KeySample {
    keys: BTreeMap<u64, SampledKey>,
    /// The lowest hash that was evicted.
    limit: Option<u64>,
    /// The sum of all additions and retractions.
    net_rows: i64,
    /// Whether any change has replaced a row, so that `net_rows` does not count the rows.
    has_upserts: bool,
}

impl KeySample {
    /// Applies a record of the table.
    pub(super) fn apply(&mut self, key: &str, change: KeyChange) {
        match change {
            KeyChange::Add => self.net_rows += 1,
            KeyChange::Retract => self.net_rows -= 1,
            KeyChange::Upsert | KeyChange::Delete => self.has_upserts = true,
        }
        let hash = xxh3_64(key.as_bytes());
        if self.limit.is_some_and(|limit| hash >= limit) {
            return;
        }

        let sampled = self.keys.entry(hash).or_insert_with(|| SampledKey {
            text: key.chars().take(MAX_KEY_CHARS).collect(),
            rows: 0,
            is_retained: false,
        });
        sampled.rows = match change {
            KeyChange::Add => sampled.rows + 1,
            KeyChange::Retract => sampled.rows - 1,
            KeyChange::Upsert => 1,
            KeyChange::Delete => 0,
        };
        if sampled.rows == 0 {
            self.keys.remove(&hash);
        }
        if self.keys.len() > MAX_SAMPLED_KEYS {
            self.limit = self.keys.pop_last().map(|(hash, _)| hash);
        }
    }

    /// Notes that the new result has this key.
    pub(super) fn retain(&mut self, key: &str) {
        if let Some(sampled) = self.keys.get_mut(&xxh3_64(key.as_bytes())) {
            sampled.is_retained = true;
        }
    }

    fn live_keys(&self) -> impl Iterator<Item = &SampledKey> {
        self.keys.values().filter(|key| key.rows > 0)
    }

    /// The number of the table's rows. It is an estimate if a large table was read as upserts.
    pub(super) fn row_count(&self) -> u64 {
        if !self.has_upserts {
            return self.net_rows.max(0).unsigned_abs();
        }
        let sampled_fraction = self.limit.map_or(1.0, |limit| limit as f64 / u64::MAX as f64);
        (self.live_keys().count() as f64 / sampled_fraction).round() as u64
    }

    /// The rows whose keys were not retained.
    pub(super) fn deletion(&self) -> Deletion {
        let deleted = || self.live_keys().filter(|key| !key.is_retained);
        let sampled_rows: i64 = self.live_keys().map(|key| key.rows).sum();
        let deleted_rows: i64 = deleted().map(|key| key.rows).sum();

        let stored_rows = self.row_count();
        let deleted_fraction = deleted_rows as f64 / sampled_rows.max(1) as f64;
        Deletion {
            stored_rows,
            deleted_rows: (stored_rows as f64 * deleted_fraction).round() as u64,
            is_estimate: self.limit.is_some(),
            keys: deleted().take(MAX_SHOWN_KEYS).map(|key| key.text.clone()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_changelog_is_compared_exactly() {
        let mut sample = KeySample::default();
        for (key, change) in [
            ("retracted early", KeyChange::Retract),
            ("retracted early", KeyChange::Add),
            ("retained", KeyChange::Add),
            ("deleted", KeyChange::Add),
        ] {
            sample.apply(key, change);
        }
        sample.retain("retained");
        sample.retain("new");

        let keys = vec!["deleted".to_owned()];
        assert_eq!(sample.deletion(), Deletion { stored_rows: 2, deleted_rows: 1, is_estimate: false, keys });
    }

    #[test]
    fn large_table_of_upserts_is_estimated_in_bounded_memory() {
        let mut sample = KeySample::default();
        let keys = |range: std::ops::Range<u32>| range.map(|key| key.to_string());
        keys(0..120_000).chain(keys(0..10_000)).for_each(|key| sample.apply(&key, KeyChange::Upsert));
        keys(100_000..130_000).for_each(|key| sample.apply(&key, KeyChange::Delete));
        keys(95_000..110_000).for_each(|key| sample.retain(&key));

        let deletion = sample.deletion();
        assert!(sample.keys.len() <= MAX_SAMPLED_KEYS && deletion.is_estimate);
        assert!(deletion.stored_rows.abs_diff(100_000) < 2_000, "{deletion:?}");
        assert!(deletion.deleted_rows.abs_diff(95_000) < 2_000, "{deletion:?}");
    }
}
