//! A bounded collection of a job's non-fatal notices (warnings and lost rows) from all its processes.
//! Performs no I/O.
//!
//! Invariants: a notice that a process resends is counted once, by whichever route it arrives. When there are
//! too many distinct texts, warnings are evicted in favor of data losses, and further losses are counted
//! together.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::notice::{Kind, MAX_TEXTS, Notice, show};

/// Maximum number of distinct texts per job. Different processes may report different texts.
const MAX_NOTICES: usize = 4 * MAX_TEXTS;

/// Maximum number of processes whose counts are tracked separately.
const MAX_SOURCES: usize = 256;

/// The text under which losses are counted once the list is full.
const OVERFLOW_TEXT: &str = "more data losses occurred than are listed here: see the log";

/// One notice, with its number of occurrences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoticeView {
    /// The kind of notice.
    pub kind: Kind,
    /// The message.
    pub text: String,
    /// The number of occurrences.
    pub times: u64,
    /// The number of lost rows.
    pub rows: u64,
    /// The time of the first occurrence, in milliseconds since 1970.
    pub first_ms: i64,
    /// The time of the last occurrence.
    pub last_ms: i64,
    /// The occurrences and lost rows that each process has reported.
    sources: BTreeMap<u64, (u64, u64)>,
}

impl NoticeView {
    /// The notice as a human-readable sentence.
    pub(crate) fn sentence(&self) -> String {
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = show(&mut text, self.kind, &self.text, self.times, self.rows);
        text
    }
}

/// All notices of a job, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NoticeHistory {
    entries: Vec<NoticeView>,
}

impl NoticeHistory {
    /// Iterates over the distinct notices.
    pub fn iter(&self) -> impl Iterator<Item = &NoticeView> {
        self.entries.iter()
    }

    /// The total number of lost rows, as far as they could be counted.
    #[cfg(test)]
    pub(crate) fn rows_lost(&self) -> u64 {
        self.entries.iter().map(|notice| notice.rows).sum()
    }

    /// The index of the notice with this kind and text.
    fn find(&self, kind: Kind, text: &str) -> Option<usize> {
        self.entries.iter().position(|entry| entry.kind == kind && entry.text == text)
    }

    /// Whether this notice was reported before.
    pub(crate) fn contains(&self, notice: &Notice) -> bool {
        let in_overflow = || {
            let overflow_index = self.find(Kind::RowsLost, OVERFLOW_TEXT)?;
            self.entries[overflow_index].sources.get(&notice_hash(notice))
        };
        self.find(notice.kind, &notice.text).is_some() || in_overflow().is_some()
    }

    pub(crate) fn add(&mut self, notice: &Notice, now: i64) {
        let mut kind = notice.kind;
        let mut text = notice.text.as_str();
        let mut source = notice.source;
        if self.find(kind, text).is_none() && self.entries.len() >= MAX_NOTICES {
            let warnings = (0..self.entries.len()).filter(|index| !self.entries[*index].kind.is_loss());
            match warnings.min_by_key(|index| self.entries[*index].last_ms) {
                Some(oldest) => drop(self.entries.remove(oldest)),
                None if !kind.is_loss() => return,
                None => (kind, text, source) = (Kind::RowsLost, OVERFLOW_TEXT, notice_hash(notice)),
            }
        }

        let index = self.find(kind, text).unwrap_or_else(|| {
            let text = text.to_owned();
            let sources = BTreeMap::new();
            self.entries.push(NoticeView {
                kind,
                text,
                times: 0,
                rows: 0,
                first_ms: now,
                last_ms: now,
                sources,
            });
            self.entries.len() - 1
        });

        let entry = &mut self.entries[index];
        if entry.sources.len() >= MAX_SOURCES && !entry.sources.contains_key(&source) {
            return;
        }

        let (times, rows) = entry.sources.entry(source).or_default();
        let new_times = notice.times.saturating_sub(*times);
        if new_times > 0 {
            entry.times += new_times;
            entry.rows += notice.rows.saturating_sub(*rows);
            (*times, *rows) = (notice.times, notice.rows);
            entry.last_ms = now;
        }
    }
}

/// A hash that identifies a notice's text and process.
fn notice_hash(notice: &Notice) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(notice.text.as_bytes(), notice.source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_summed_over_processes_and_resent_notices_count_once() {
        let notice = |source, times, text: &str| Notice {
            source,
            kind: Kind::RowsLost,
            text: text.into(),
            times,
            rows: 10 * times,
        };

        let mut history = NoticeHistory::default();
        assert!(!history.contains(&notice(1, 1, "a")));
        for (source, times, at) in [(1, 1, 5), (1, 4, 6), (1, 4, 7), (2, 1, 8), (1, 2, 9)] {
            history.add(&notice(source, times, "a"), at);
        }
        let entry = history.iter().next().expect("a notice");
        assert_eq!((entry.times, entry.rows, entry.first_ms, entry.last_ms), (5, 50, 5, 8));
        assert_eq!(entry.sentence(), "50 ROWS ARE LOST: a (5 times)");

        (0..MAX_NOTICES + 9).for_each(|n| history.add(&notice(1, 1, &n.to_string()), 9));
        for _ in 0..2 {
            // Resend the notices, as a process does after it reconnects.
            (MAX_NOTICES..MAX_NOTICES + 9).for_each(|n| history.add(&notice(1, 1, &n.to_string()), 9));
            assert_eq!(history.rows_lost(), 50 + 10 * (MAX_NOTICES as u64 + 9));
        }
        assert_eq!(history.iter().count(), MAX_NOTICES + 1);
        assert!(
            history.contains(&notice(1, 1, &(MAX_NOTICES + 8).to_string()))
                && !history.contains(&notice(1, 1, "new"))
        );

        let warning = |text: &str| Notice { kind: Kind::Warning, ..notice(1, 1, text) };
        history.add(&warning("w"), 10);
        assert!(!history.contains(&warning("w")), "a warning should not evict a notice of lost rows");

        let mut history = NoticeHistory::default();
        (0..MAX_NOTICES).for_each(|n| history.add(&warning(&n.to_string()), 1));
        history.add(&notice(1, 1, "a"), 2);
        assert!(!history.contains(&warning("0")) && history.contains(&notice(1, 1, "a")));
    }
}
