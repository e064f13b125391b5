//! Detects a subtask's most frequent key by sampling, so that a hot key that slows one subtask can be
//! reported.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A subtask samples at most one in this many rows, and at most one row per elapsed sampling interval. The
/// cost is therefore negligible, however many channels it has.
const ROWS_PER_SAMPLE: usize = 16;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Once the counts have this many samples, a subtask takes only a fraction (1/n) of the samples that are due.
const SETTLED_SAMPLES: u32 = DECAY_SAMPLES / 2;
const SETTLED_SAMPLING_DIVISOR: u32 = 5;

/// Maximum number of keys that are counted at a time.
const MAX_TRACKED_KEYS: usize = 8;

/// Minimum number of samples before a hot key is reported.
const MIN_SAMPLES: u32 = 32;

/// Number of samples after which the older counts are halved.
const DECAY_SAMPLES: u32 = 256;

/// Minimum share of the samples for a key to be reported, in percent.
const MIN_HOT_KEY_PERCENT: u32 = 20;

/// Maximum length of a displayed key, in characters.
const MAX_KEY_CHARS: usize = 80;

/// A key with many rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The human-readable key.
    pub key: String,
    /// The key's share of the subtask's rows, in percent.
    pub percent: u8,
}

/// Approximate counts of a subtask's most frequent keys.
#[derive(Debug, Default)]
pub struct HotKeys(Mutex<KeyCounts>);

#[derive(Debug, Default)]
struct KeyCounts {
    sample_count: u32,
    keys: Vec<(String, u32)>,
    /// The number of rows since the last sample, which was taken at `sampled_at`.
    skipped_rows: usize,
    sampled_at: Option<Instant>,
}

impl HotKeys {
    /// Counts a batch of `batch_rows` rows. If a sample is due, returns the indexes of the rows to sample.
    pub(crate) fn rows_to_sample(&self, batch_rows: usize) -> Option<impl Iterator<Item = usize> + use<>> {
        let mut counts = self.0.lock();
        counts.skipped_rows += batch_rows;
        if counts.skipped_rows < ROWS_PER_SAMPLE {
            return None;
        }
        let now = Instant::now();
        let waited = counts.sampled_at.map_or(Duration::MAX, |last| now.saturating_duration_since(last));
        let waited =
            if counts.sample_count >= SETTLED_SAMPLES { waited / SETTLED_SAMPLING_DIVISOR } else { waited };
        if waited < SAMPLE_INTERVAL {
            return None;
        }
        counts.sampled_at = Some(now);
        Some(sample_indexes(batch_rows, std::mem::take(&mut counts.skipped_rows), waited))
    }

    /// Counts a sampled key. Rows must be sampled independently of their keys.
    pub(crate) fn sample(&self, mut key: String) {
        if let Some((end, _)) = key.char_indices().nth(MAX_KEY_CHARS) {
            key.truncate(end);
            key.push('…');
        }
        let mut counts = self.0.lock();
        let KeyCounts { sample_count: samples, keys, .. } = &mut *counts;
        *samples += 1;
        match keys.iter().position(|(tracked, _)| *tracked == key) {
            Some(index) => keys[index].1 += 1,
            None if keys.len() < MAX_TRACKED_KEYS => keys.push((key, 1)),
            // Misra-Gries: decrementing all counts evicts the rare keys.
            None => {
                keys.iter_mut().for_each(|(_, count)| *count -= 1);
                keys.retain(|(_, count)| *count > 0);
            }
        }
        if *samples >= DECAY_SAMPLES {
            *samples /= 2;
            keys.iter_mut().for_each(|(_, count)| *count = count.div_ceil(2));
        }
    }

    /// The most frequent key, if its share is large enough to report.
    pub fn hottest(&self) -> Option<HotKey> {
        let counts = self.0.lock();
        let (key, count) = counts.keys.iter().max_by_key(|(_, count)| *count)?;
        let percent = (count * 100 / counts.sample_count.max(1)).min(100);
        let is_hot = counts.sample_count >= MIN_SAMPLES && percent >= MIN_HOT_KEY_PERCENT;
        is_hot.then(|| HotKey { key: key.clone(), percent: percent as u8 })
    }
}

/// Selects the rows of a batch to sample. A slow subtask is the likeliest to have a hot key but receives few
/// batches, so a single batch must be able to supply enough samples.
fn sample_indexes(
    batch_rows: usize,
    rows_since_sample: usize,
    waited: Duration,
) -> impl Iterator<Item = usize> {
    let elapsed_intervals =
        (waited.as_millis() / SAMPLE_INTERVAL.as_millis()).min(MIN_SAMPLES.into()) as usize;
    let count = elapsed_intervals.min(rows_since_sample / ROWS_PER_SAMPLE).min(batch_rows);
    // Samples are spread over the batch at varying offsets, because keys may be periodic.
    (0..count)
        .map(move |part| part * batch_rows / count + (rows_since_sample + part * 7) % (batch_rows / count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_subtask_gets_enough_samples_from_one_batch_and_fast_subtasks_sample_rarely() {
        let sampled = |batch_rows, waited| {
            sample_indexes(batch_rows, batch_rows, Duration::from_millis(waited)).collect::<Vec<_>>()
        };
        let slow = sampled(1_000, 5_000);
        assert_eq!(slow.len(), MIN_SAMPLES as usize);
        assert!(
            slow.is_sorted_by(|a, b| a < b) && slow[0] < 32 && (968..1_000).contains(&slow[31]),
            "{slow:?}"
        );
        assert_eq!((sampled(8_192, 10).len(), sampled(40, 5_000).len(), sampled(0, 5_000).len()), (1, 2, 0));
    }

    #[test]
    fn hot_key_is_reported_until_it_becomes_infrequent() {
        let keys = HotKeys::default();
        let rows = |hot: &str, every: u32| {
            for row in 0..2_000 {
                keys.sample(if row % every == 0 { row.to_string() } else { hot.to_owned() });
            }
        };

        keys.sample("EWR".into());
        assert_eq!(keys.hottest(), None, "one sample is too few");

        rows("EWR", 3);
        let hot = keys.hottest().expect("a hot key");
        assert!(hot.key == "EWR" && (50..=67).contains(&hot.percent), "{hot:?}");

        rows("x", 1);
        assert_eq!(keys.hottest(), None);

        rows(&"y".repeat(100), u32::MAX);
        assert_eq!(keys.hottest().map(|hot| hot.key.chars().count()), Some(MAX_KEY_CHARS + 1));
    }
}
