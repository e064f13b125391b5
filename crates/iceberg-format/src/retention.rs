//! Decides which snapshots and references have expired, by the specification's snapshot retention policy.
//!
//! Invariant: the main branch, and the snapshot of every remaining branch or tag, never expire.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use super::metadata::{MAIN, Metadata, Reference, Snapshot};

const DEFAULT_MAX_SNAPSHOT_AGE_MS: i64 = 5 * 24 * 3_600_000;

/// The table property that bounds the size of the snapshots in the metadata. Other engines ignore it.
const MAX_HISTORY_BYTES: &str = "history.expire.max-history-bytes";
/// About 4,000 snapshots. Glue's REST catalog rejects a table with over 20 MB of metadata, and so its expiry.
const DEFAULT_MAX_HISTORY_BYTES: i64 = 4 << 20;
/// The size of a snapshot's entry in the snapshot log.
const LOG_ENTRY_BYTES: i64 = 66;
/// A younger snapshot never expires by size, because queries and unconfirmed commits still need it.
const MIN_AGE_TO_EXPIRE_BY_SIZE_MS: i64 = 10 * 60_000;
const MAX_SNAPSHOT_AGE: &str = "history.expire.max-snapshot-age-ms";

/// A table's retention settings. A branch or tag may override them.
#[derive(Debug, Clone, Copy)]
pub struct RetentionPolicy {
    /// The age after which snapshots may expire.
    max_snapshot_age_ms: i64,
    /// The size of the history beyond which younger snapshots expire too. `None` if the table does not set it.
    max_history_bytes: Option<i64>,
    /// Whether the user has chosen the age, so that no default overrides it.
    has_explicit_age: bool,
    /// The minimum number of snapshots that each branch retains.
    pub min_snapshots: i64,
    max_reference_age_ms: i64,
}

/// The snapshots and references that an expiry removes from the metadata.
#[derive(Debug, Default)]
pub struct Expiry {
    /// The ids of the expired snapshots.
    pub snapshots: BTreeSet<i64>,
    /// The names of the expired branches and tags.
    pub references: Vec<String>,
}

impl RetentionPolicy {
    /// Reads the `history.expire.*` properties. An invalid value is an error, because falling back to the
    /// default might expire more snapshots.
    pub fn of(table: &Metadata) -> Result<Self, String> {
        if table.property("gc.enabled").is_some_and(|value| !value.eq_ignore_ascii_case("true")) {
            return Err("the property 'gc.enabled' is false".to_owned());
        }
        let number = |name: &str, default: i64| {
            let Some(text) = table.property(name) else { return Ok(default) };
            let number = text.trim().parse().ok().filter(|number| *number >= 0);
            number.ok_or_else(|| {
                format!("the property '{name}' must be a non-negative integer, but is '{text}'")
            })
        };
        Ok(Self {
            max_snapshot_age_ms: number(MAX_SNAPSHOT_AGE, DEFAULT_MAX_SNAPSHOT_AGE_MS)?,
            max_history_bytes: table
                .property(MAX_HISTORY_BYTES)
                .map(|_| number(MAX_HISTORY_BYTES, 0))
                .transpose()?,
            has_explicit_age: table.property(MAX_SNAPSHOT_AGE).is_some(),
            min_snapshots: number("history.expire.min-snapshots-to-keep", 1)?,
            max_reference_age_ms: number("history.expire.max-ref-age-ms", i64::MAX)?,
        })
    }

    /// Overrides the age after which snapshots may expire.
    pub fn set_max_snapshot_age(&mut self, age_ms: i64) {
        self.max_snapshot_age_ms = age_ms;
        self.has_explicit_age = true;
    }

    /// The age after which the table's snapshots may expire now. It is lowered until the younger ones fit
    /// the size limit.
    pub fn max_snapshot_age_ms(&self, table: &Metadata, now_ms: i64) -> i64 {
        let default_limit = if self.has_explicit_age { i64::MAX } else { DEFAULT_MAX_HISTORY_BYTES };
        let mut remaining_bytes = self.max_history_bytes.unwrap_or(default_limit);

        let mut newest_first = Vec::from_iter(&table.snapshots);
        newest_first.sort_by_key(|snapshot| Reverse(snapshot.time_ms));
        for snapshot in newest_first {
            remaining_bytes -= snapshot.json.get().len() as i64 + LOG_ENTRY_BYTES;
            if remaining_bytes < 0 {
                let age_that_fits = now_ms.saturating_sub(snapshot.time_ms).saturating_sub(1);
                return age_that_fits.max(MIN_AGE_TO_EXPIRE_BY_SIZE_MS).min(self.max_snapshot_age_ms);
            }
        }
        self.max_snapshot_age_ms
    }

    /// Finds the expired branches and tags, and the oldest `limit` expired snapshots.
    pub fn expiry(&self, table: &Metadata, now_ms: i64, limit: usize) -> Expiry {
        let age = |snapshot: &Snapshot| now_ms.saturating_sub(snapshot.time_ms);
        let default_age_ms = self.max_snapshot_age_ms(table, now_ms);
        let mut references = Vec::new();
        let mut branch_ancestors = HashSet::new();
        let mut retained = HashSet::new();
        for Reference { name, snapshot, is_tag, min_snapshots, max_snapshot_age_ms, max_age_ms } in
            table.references()
        {
            let max_age_ms = max_age_ms.unwrap_or(self.max_reference_age_ms);
            if name != MAIN && table.snapshot(snapshot).is_ok_and(|head| age(head) > max_age_ms) {
                references.push(name.to_owned());
                continue;
            }
            retained.insert(snapshot);
            if is_tag {
                continue;
            }

            let min_snapshots = min_snapshots.unwrap_or(self.min_snapshots);
            let max_age_ms = max_snapshot_age_ms.unwrap_or(default_age_ms);
            let recent = (0..).zip(table.ancestors(Some(snapshot)));
            let recent =
                recent.take_while(|(count, ancestor)| *count < min_snapshots || age(ancestor) <= max_age_ms);
            retained.extend(recent.map(|(_, ancestor)| ancestor.id));
            branch_ancestors.extend(table.ancestors(Some(snapshot)).map(|ancestor| ancestor.id));
        }

        // A snapshot outside of all branches, such as a staged or rolled-back one, expires by age alone, and
        // never by size.
        let is_expired = |snapshot: &&Snapshot| {
            !retained.contains(&snapshot.id)
                && (branch_ancestors.contains(&snapshot.id) || age(snapshot) > self.max_snapshot_age_ms)
        };
        let mut expired: Vec<&Snapshot> = table.snapshots.iter().filter(is_expired).collect();
        expired.sort_by_key(|snapshot| (snapshot.sequence, snapshot.time_ms));
        Expiry { snapshots: expired.iter().take(limit).map(|snapshot| snapshot.id).collect(), references }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::update::Update;
    use super::*;

    /// Builds a table with the main branch 1-2-3-5-6, and snapshot 4 as another child of 3. Snapshot `n` has
    /// the timestamp `10 * n`.
    fn table(mut refs: Value, properties: &Value) -> Metadata {
        let snapshot = |(id, parent): (i64, i64)| {
            json!({"snapshot-id": id, "parent-snapshot-id": parent, "sequence-number": id,
                   "timestamp-ms": id * 10, "manifest-list": "list", "unknown": id})
        };
        refs["main"] = json!({"snapshot-id": 6, "type": "branch"});
        let document = json!({
            "format-version": 2, "location": "/t", "schema": {"fields": []}, "partition-spec": [], "refs": refs,
            "properties": properties, "snapshots": ([(1, -1), (2, 1), (3, 2), (4, 3), (5, 3), (6, 5)].map(snapshot)),
            "snapshot-log": ([1, 2, 3, 4, 3, 5, 6].map(|id| json!({"timestamp-ms": 0, "snapshot-id": id}))),
        });
        Metadata::parse(document.to_string().as_bytes()).expect("metadata")
    }

    #[test]
    fn snapshots_beyond_the_size_limit_expire_unless_they_are_recent_or_referenced() {
        let sample = table(json!({}), &json!({}));
        let snapshot_bytes = sample.snapshots[5].json.get().len() as i64 + LOG_ENTRY_BYTES;
        let limit = json!({MAX_HISTORY_BYTES: (2 * snapshot_bytes).to_string()});
        let mut with_count = limit.clone();
        with_count["history.expire.min-snapshots-to-keep"] = json!("3");

        let later = 2 * MIN_AGE_TO_EXPIRE_BY_SIZE_MS;
        for (refs, properties, now_ms, expected) in [
            (json!({}), &limit, later, vec![1, 2, 3]),
            (json!({}), &limit, MIN_AGE_TO_EXPIRE_BY_SIZE_MS + 15, vec![1]),
            (json!({}), &with_count, later, vec![1, 2]),
            (json!({"t": {"snapshot-id": 2, "type": "tag"}}), &limit, later, vec![1, 3]),
            (json!({}), &json!({}), later, vec![]),
        ] {
            let table = table(refs, properties);
            let expiry = RetentionPolicy::of(&table).expect("a policy").expiry(&table, now_ms, 10);
            assert_eq!(Vec::from_iter(expiry.snapshots), expected, "{properties} at {now_ms}");
        }
    }

    #[test]
    fn snapshots_expire_by_table_properties_and_branch_and_tag_settings() {
        let age = |ms: &str| json!({"history.expire.max-snapshot-age-ms": ms});
        let count =
            json!({"history.expire.max-snapshot-age-ms": "0", "history.expire.min-snapshots-to-keep": "3"});
        let side = json!({"b": {"snapshot-id": 4, "type": "branch", "min-snapshots-to-keep": 2}});
        let old_tag = json!({"t": {"snapshot-id": 2, "type": "tag", "max-ref-age-ms": 5}});
        for (refs, properties, expected, removed_references) in [
            (json!({}), json!({}), vec![], 0),
            (json!({}), age("0"), vec![1, 2, 3, 4, 5], 0),
            (json!({}), age("60"), vec![1, 2, 3], 0),
            (json!({}), count, vec![1, 2, 4], 0),
            (json!({"t": {"snapshot-id": 2, "type": "tag"}}), age("0"), vec![1, 3, 4, 5], 0),
            (side, age("0"), vec![1, 2, 5], 0),
            (old_tag, age("60"), vec![1, 2, 3], 1),
        ] {
            let table = table(refs, &properties);
            let expiry = RetentionPolicy::of(&table).expect("a policy").expiry(&table, 100, 10);
            assert_eq!(Vec::from_iter(expiry.snapshots.clone()), expected, "{properties}");
            let next = Update::Expire(&expiry).apply(&table, "file", 100).0;
            let next = Metadata::parse(&next).expect("metadata");
            assert_eq!(next.snapshots.len(), 6 - expected.len());
            assert_eq!(next.references().len(), table.references().len() - removed_references);
            assert!(next.log.iter().all(|entry| next.snapshot(entry.snapshot).is_ok()));
            assert!(next.snapshots.iter().all(|snapshot| snapshot.mentions("unknown")));
        }
        for properties in [age("soon"), json!({"gc.enabled": "false"})] {
            assert!(RetentionPolicy::of(&table(json!({}), &properties)).is_err(), "{properties}");
        }
    }
}
