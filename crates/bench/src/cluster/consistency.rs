//! Checks that the benchmark's output and the ZooKeeper replicas are consistent. Performs no I/O.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use streamkeeper_zookeeper::compare_digests;

/// The output rows, compared with those of a fault-free run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct RowConsistency {
    /// The number of rows in the fault-free run.
    pub(super) expected: u64,
    /// The number of rows in both outputs, counting duplicates.
    pub(super) equal: u64,
    /// The number of expected rows that the output lacks.
    pub(super) missing: u64,
    /// The number of unexpected or duplicated rows in the output.
    pub(super) extra: u64,
    /// `100 · equal / (expected + extra)`.
    pub(super) percent: f64,
}

/// Compares rows without regard to their order: files are committed by several subtasks.
pub(super) fn compare<'a>(
    expected: impl Iterator<Item = &'a str>,
    actual: impl Iterator<Item = &'a str>,
) -> RowConsistency {
    let mut counts: HashMap<&str, i64> = HashMap::new();
    let mut expected_count = 0u64;
    let mut equal = 0u64;
    let mut extra = 0u64;
    for row in expected {
        *counts.entry(row).or_default() += 1;
        expected_count += 1;
    }

    for row in actual {
        match counts.get_mut(row) {
            Some(remaining) if *remaining > 0 => {
                *remaining -= 1;
                equal += 1;
            }
            _ => extra += 1,
        }
    }

    let percent = if expected_count + extra == 0 {
        0.0
    } else {
        100.0 * equal as f64 / (expected_count + extra) as f64
    };
    RowConsistency { expected: expected_count, equal, missing: expected_count - equal, extra, percent }
}

/// The comparison of the ZooKeeper servers' data digests at equal zxids.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ReplicaConsistency {
    /// There is only one server.
    OneServer,
    /// The servers could not be queried, for this reason.
    Unknown(String),
    /// The digests were compared. `zxids` is the number of zxids that several servers reported. `equal` is
    /// the number of those zxids at which all digests match.
    Compared { servers: usize, zxids: u64, equal: u64, percent: f64 },
}

/// Compares the servers' digests. Each map holds one server's digests by zxid.
pub(super) fn compare_replicas(digests: &[HashMap<u64, i64>]) -> ReplicaConsistency {
    if digests.len() < 2 {
        return ReplicaConsistency::OneServer;
    }
    let compared = compare_digests(digests);
    let Some(percent) = compared.percent() else {
        return ReplicaConsistency::Unknown("no two servers reported a digest for the same zxid".into());
    };
    ReplicaConsistency::Compared {
        servers: digests.len(),
        zxids: compared.zxids,
        equal: compared.equal,
        percent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_comparison_counts_duplicates() {
        let compare = |a: &str, b: &str| compare(a.split_whitespace(), b.split_whitespace());
        assert_eq!(
            compare("a b b", "b a b"),
            RowConsistency { expected: 3, equal: 3, missing: 0, extra: 0, percent: 100.0 }
        );
        assert_eq!(
            compare("a b b c", "a b x c c"),
            RowConsistency { expected: 4, equal: 3, missing: 1, extra: 2, percent: 50.0 }
        );
        assert_eq!(compare("a", "").percent, 0.0);
        assert_eq!(compare("", "").percent, 0.0, "empty output should not count as consistent");
    }

    #[test]
    fn replicas_are_compared_at_common_zxids() {
        let server = |pairs: &[(u64, i64)]| pairs.iter().copied().collect::<HashMap<_, _>>();
        assert_eq!(compare_replicas(&[server(&[(1, 5)])]), ReplicaConsistency::OneServer);
        let two = [server(&[(1, 5), (2, 6), (3, 7)]), server(&[(2, 6), (3, 8), (4, 9)])];
        assert_eq!(
            compare_replicas(&two),
            ReplicaConsistency::Compared { servers: 2, zxids: 2, equal: 1, percent: 50.0 }
        );
        assert!(matches!(
            compare_replicas(&[server(&[(1, 5)]), server(&[(2, 5)])]),
            ReplicaConsistency::Unknown(_)
        ));
    }
}
