//! Recovers the tree from disk: loads the newest snapshot, and replays the log after it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::{OptIn, warn};

use super::dirs::DataDirs;
use super::disk::Disk;
use super::error::{Result, StorageError};
use super::log::{LogOptions, TxnLog};
use super::log_reader::{LogReader, is_next_zxid, make_durable};
use super::names;
use super::snapshot::{self, Compression, Snapshot, SnapshotDigest};
use crate::digest;
use crate::tree::Tree;
use crate::txn::{LoggedTxn, Txn};

/// Recovery options.
#[derive(Debug, Clone)]
pub struct RecoverOptions {
    /// `zookeeper.extendedTypesEnabled`, see [`Tree::new`].
    pub extended_types: bool,
    /// `zookeeper.snapshot.trust.empty`: whether logs without a snapshot are replayed on an empty tree.
    pub trust_empty_snapshot: bool,
    /// `zookeeper.db.autocreate`: whether an empty directory counts as an empty database.
    pub autocreate: bool,
    /// `zookeeper.digest.enabled`: whether logged digests are compared.
    pub check_digest: bool,
    /// `snapshot.compression.method`, for the first snapshot of an empty database.
    pub compression: Compression,
    /// How the log is written.
    pub log: LogOptions,
}

impl Default for RecoverOptions {
    fn default() -> Self {
        RecoverOptions {
            extended_types: true,
            trust_empty_snapshot: false,
            autocreate: true,
            check_digest: true,
            compression: Compression::None,
            log: LogOptions::default(),
        }
    }
}

/// The result of recovery: the tree, the sessions and the open log.
#[derive(Debug)]
pub struct RecoveredState {
    /// The znodes; [`Tree::last_zxid`] is the newest transaction.
    pub tree: Tree,
    /// The sessions that were open, with their timeouts in ms.
    pub sessions: BTreeMap<i64, i32>,
    /// The log, open for new transactions.
    pub log: TxnLog,
    /// The zxid after which the log holds every transaction. It is the snapshot's zxid, unless the log has a
    /// gap.
    pub since: i64,
    /// The first and last zxid of each epoch after `since`.
    pub ranges: Vec<(i64, i64)>,
    /// How many transactions came from the log.
    pub replayed: usize,
    /// The snapshot that recovery started from, if any.
    pub snapshot: Option<PathBuf>,
    /// The time spent loading the snapshot, and the time spent replaying the log.
    pub took: (Duration, Duration),
    /// The number of digest mismatches. Each is a bug, in this server or in the one that wrote the log.
    pub digest_mismatches: usize,
}

/// Recovers from the files in `dirs`. Recovery writes only to truncate uncommitted tails, remove unfinished
/// snapshots, and create the first snapshot of an empty database.
pub fn recover(disk: Arc<dyn Disk>, dirs: &DataDirs, options: &RecoverOptions) -> Result<RecoveredState> {
    dirs.check_and_clean_up(&*disk)?;
    let may_be_empty = dirs.remove_initialize_file(&*disk)? || options.autocreate;

    let started = Instant::now();
    let Some(base) = ReplayBase::find(&*disk, dirs, options, i64::MAX)? else {
        if !names::logs(&*disk, &dirs.logs)?.is_empty() {
            return recover_without_snapshot(disk, dirs, options);
        }
        if !may_be_empty {
            return Err(StorageError::Empty(dirs.snapshots.clone()));
        }
        let tree = Tree::new(options.extended_types);
        snapshot::write(&*disk, &dirs.snapshots, &tree.freeze(), &[], options.compression)?;
        return Ok(RecoveredState {
            log: TxnLog::new(disk, &dirs.logs, 0, options.log.clone()),
            tree,
            sessions: BTreeMap::new(),
            since: 0,
            ranges: Vec::new(),
            replayed: 0,
            snapshot: None,
            took: Default::default(),
            digest_mismatches: 0,
        });
    };

    let snapshot_took = started.elapsed();
    let mut recovered = replay(disk.clone(), dirs, options, base, i64::MAX)?.repair_and_sync(&*disk)?;
    recovered.took = (snapshot_took, started.elapsed().saturating_sub(snapshot_took));
    Ok(recovered)
}

/// Recovers from logs without a snapshot. ZooKeeper 3.4 did not always write one. With later versions, the
/// snapshot must have been lost.
fn recover_without_snapshot(
    disk: Arc<dyn Disk>,
    dirs: &DataDirs,
    options: &RecoverOptions,
) -> Result<RecoveredState> {
    let tree = Tree::new(options.extended_types);
    let snapshot = Snapshot { tree, sessions: BTreeMap::new(), digest: None, last_zxid: None };
    let base = ReplayBase { snapshot, path: None, newer_corrupt: None, newer_snapshots: Vec::new() };
    if !options.trust_empty_snapshot {
        // A log without committed entries counts as absent.
        let mut reader = LogReader::open(disk.clone(), &dirs.logs, 0)?;
        if reader.next()?.is_some() {
            return Err(StorageError::NoSnapshot {
                logs: dirs.logs.clone(),
                snapshots: dirs.snapshots.clone(),
            });
        }
        reader.repair()?;
        snapshot::write(&*disk, &dirs.snapshots, &base.snapshot.tree.freeze(), &[], options.compression)?;
    } else {
        warn!(
            Chosen(OptIn::TrustEmptySnapshot),
            "there are transaction logs and no snapshot: snapshot.trust.empty permits it"
        );
    }
    replay(disk.clone(), dirs, options, base, i64::MAX)?.repair_and_sync(&*disk)
}

/// Loads the state after the last transaction whose zxid is at most `up_to`. Nothing is written.
pub(super) fn load(
    disk: Arc<dyn Disk>,
    dirs: &DataDirs,
    options: &RecoverOptions,
    up_to: i64,
) -> Result<LoadedState> {
    let Some(base) = ReplayBase::find(&*disk, dirs, options, up_to)? else {
        return Err(StorageError::NoSnapshotBefore { zxid: up_to, snapshots: dirs.snapshots.clone() });
    };

    let loaded = replay(disk, dirs, options, base, up_to)?;
    let last = loaded.recovered.tree.last_zxid();
    let reached = last == up_to
        || match loaded.reader.range_end() {
            Some(range_end) => is_next_zxid(last, range_end.zxid),
            // The log has ended, so the state is complete unless a newer snapshot exists.
            None => loaded.newer_snapshots.is_empty(),
        };

    match reached {
        true => Ok(loaded),
        false => Err(StorageError::MissingTxns { logs: dirs.logs.clone(), after: last }),
    }
}

/// The state that recovery has read, before anything is written.
pub(super) struct LoadedState {
    pub(super) recovered: RecoveredState,
    /// The log reader, positioned after the last replayed transaction.
    pub(super) reader: LogReader,
    /// Snapshots that contain transactions after the requested zxid.
    pub(super) newer_snapshots: Vec<PathBuf>,
}

impl LoadedState {
    /// Truncates uncommitted tails, and syncs the files that were read.
    pub(super) fn repair_and_sync(self, disk: &dyn Disk) -> Result<RecoveredState> {
        self.reader.repair()?;
        // Sync the snapshot, because Apache ZooKeeper does not sync its snapshots, and either server may
        // crash before syncing the directory.
        if let Some(path) = &self.recovered.snapshot {
            make_durable(disk, path)?;
        }
        Ok(self.recovered)
    }
}

/// The snapshot from which the log replay starts.
struct ReplayBase {
    snapshot: Snapshot,
    path: Option<PathBuf>,
    /// The error and zxid of a newer, corrupt snapshot. The log must reach that zxid without a gap.
    newer_corrupt: Option<(StorageError, i64)>,
    /// Snapshots that contain transactions after the requested zxid.
    newer_snapshots: Vec<PathBuf>,
}

impl ReplayBase {
    /// Finds the newest snapshot that contains no change after `up_to`.
    fn find(
        disk: &dyn Disk,
        dirs: &DataDirs,
        options: &RecoverOptions,
        up_to: i64,
    ) -> Result<Option<ReplayBase>> {
        let mut newer_corrupt = None;
        let mut newer_snapshots = Vec::new();
        for (zxid, path) in names::snapshots(disk, &dirs.snapshots)? {
            if zxid > up_to {
                newer_snapshots.push(path);
                continue;
            }
            match snapshot::read(disk, &path, options.extended_types) {
                Ok(snapshot) if snapshot.newest_zxid() > up_to => newer_snapshots.push(path),
                Ok(snapshot) => {
                    return Ok(Some(ReplayBase {
                        snapshot,
                        path: Some(path),
                        newer_corrupt,
                        newer_snapshots,
                    }));
                }
                Err(error @ StorageError::DamagedSnapshot { .. }) => {
                    tracing::error!(%error, "cannot read a snapshot; trying an older one");
                    newer_corrupt.get_or_insert((error, zxid));
                }
                Err(error) => return Err(error),
            }
        }
        newer_corrupt.map_or(Ok(None), |(error, _)| Err(error))
    }
}

fn replay(
    disk: Arc<dyn Disk>,
    dirs: &DataDirs,
    options: &RecoverOptions,
    base: ReplayBase,
    up_to: i64,
) -> Result<LoadedState> {
    let ReplayBase { snapshot, path, newer_corrupt, newer_snapshots } = base;
    let Snapshot { mut tree, mut sessions, digest, .. } = snapshot;
    let mut check = DigestCheck::new(options.check_digest, digest, path.is_none());
    check.compare_with_snapshot(&tree);

    let mut since = tree.last_zxid();
    let mut ranges = Vec::new();
    let mut reader = LogReader::open_range(disk.clone(), &dirs.logs, since, up_to)?;
    let mut replayed = 0;
    let mut is_gapless = true;

    while let Some(LoggedTxn { header, txn, digest: logged }) = reader.next()? {
        let last = tree.last_zxid();
        is_gapless &= match &newer_corrupt {
            // Require consecutive zxids, because an epoch change could hide transactions that came from a
            // leader and are only in the corrupt snapshot.
            Some((_, zxid)) if last < *zxid => header.zxid == last + 1,
            _ => is_next_zxid(last, header.zxid),
        };
        extend_ranges(&mut since, &mut ranges, last, header.zxid);

        match txn {
            Txn::CreateSession { timeout_ms } => drop(sessions.insert(header.client_id, timeout_ms)),
            Txn::CloseSession { .. } => drop(sessions.remove(&header.client_id)),
            _ => {}
        }
        // Ignore a transaction that fails to apply: either a fuzzy snapshot already contains its changes, or
        // it also failed when it was first applied.
        tree.apply(&header, txn, |_| {});
        replayed += 1;

        check.compare_with_snapshot(&tree);
        if let Some(logged) = logged {
            check.compare_with_logged(&tree, logged.version, logged.tree_digest);
        }
    }
    check.finish();

    if let Some((damaged, zxid)) = newer_corrupt {
        let what = match is_gapless {
            false => Some("have a gap".to_string()),
            true if tree.last_zxid() < zxid => Some(format!("end with 0x{:x}", tree.last_zxid())),
            true => None,
        };
        let older = path.clone().unwrap_or_default();
        if let Some(what) = what {
            return Err(StorageError::NoWayAround { damaged: Box::new(damaged), older, what });
        }
        tracing::error!(older = %older.display(), "recovered from an older snapshot and the later logs, because a newer snapshot is corrupt");
    }

    // A server whose disk was full also skips zxids between two files. The later digests then match.
    if let Some(after) = reader.missing_file_after()
        && check.last_matched_zxid != Some(tree.last_zxid())
    {
        if check.enabled {
            return Err(StorageError::MissingLog { logs: dirs.logs.clone(), after });
        }
        warn!(Chosen(OptIn::Digest), "a transaction log may be missing after 0x{after:x}");
    }
    if let Some(SnapshotDigest { zxid, .. }) = check.snapshot {
        if check.enabled {
            return Err(StorageError::UnfinishedSnapshot { logs: dirs.logs.clone(), zxid });
        }
        warn!(Chosen(OptIn::Digest), "the snapshot may hold parts of transactions up to 0x{zxid:x}");
    }

    let log = TxnLog::new(disk, &dirs.logs, tree.last_zxid(), options.log.clone());
    let recovered = RecoveredState {
        tree,
        sessions,
        log,
        since,
        ranges,
        replayed,
        snapshot: path,
        took: Default::default(),
        digest_mismatches: check.mismatches,
    };
    Ok(LoadedState { recovered, reader, newer_snapshots })
}

/// Adds `zxid`, which was logged after `last`, to the ranges after `since`.
fn extend_ranges(since: &mut i64, ranges: &mut Vec<(i64, i64)>, last: i64, zxid: i64) {
    match ranges.last_mut() {
        Some(range) if range.1 + 1 == zxid => range.1 = zxid,
        _ if is_next_zxid(last, zxid) => ranges.push((zxid, zxid)),
        // Restart the ranges after a gap, because the log cannot synchronize a learner across it.
        _ => {
            *since = zxid - 1;
            *ranges = vec![(zxid, zxid)];
        }
    }
}

/// Verifies the tree against the digests in the snapshot and the log. A fuzzy snapshot contains parts of
/// later transactions, so the comparison starts only once the replay reaches the zxid of the snapshot's
/// digest.
struct DigestCheck {
    enabled: bool,
    snapshot: Option<SnapshotDigest>,
    /// Whether the snapshot may be fuzzy up to an unknown zxid.
    fuzzy: bool,
    /// An unconfirmed mismatch of the snapshot's digest: the zxid, the computed and the recorded digest.
    /// ZooKeeper may write part of the next transaction into a snapshot, with the digest from before it. In
    /// that case the logged digest matches again after that transaction.
    suspected_mismatch: Option<(i64, i64, i64)>,
    mismatches: usize,
    /// The last transaction whose logged digest was that of the tree.
    last_matched_zxid: Option<i64>,
}

impl DigestCheck {
    fn new(enabled: bool, snapshot: Option<SnapshotDigest>, from_empty_tree: bool) -> Self {
        DigestCheck {
            enabled,
            snapshot,
            fuzzy: !from_empty_tree && snapshot.is_none(),
            suspected_mismatch: None,
            mismatches: 0,
            last_matched_zxid: None,
        }
    }

    fn compare_with_snapshot(&mut self, tree: &Tree) {
        let Some(SnapshotDigest { zxid, version, digest }) = self.snapshot else { return };
        if tree.last_zxid() < zxid {
            return;
        }
        self.snapshot = None;
        // Compare only a digest that was computed at the tree's current zxid. One from an earlier zxid, or
        // from zxid 0, does not describe this snapshot.
        if tree.last_zxid() == zxid && zxid > 0 && self.digest_differs(tree, version, digest) {
            self.suspected_mismatch = Some((zxid, tree.digest(), digest));
        }
    }

    fn compare_with_logged(&mut self, tree: &Tree, version: i32, digest: i64) {
        if self.snapshot.is_some() || self.fuzzy || version != digest::VERSION {
            return;
        }
        let suspected_mismatch = self.suspected_mismatch.take();
        if self.digest_differs(tree, version, digest) {
            let (zxid, computed, written) =
                suspected_mismatch.unwrap_or((tree.last_zxid(), tree.digest(), digest));
            self.record_mismatch(zxid, computed, written);
        } else if self.enabled {
            self.last_matched_zxid = Some(tree.last_zxid());
        }
    }

    fn digest_differs(&self, tree: &Tree, version: i32, digest: i64) -> bool {
        self.enabled && version == digest::VERSION && tree.digest() != digest
    }

    fn record_mismatch(&mut self, zxid: i64, computed: i64, written: i64) {
        self.mismatches += 1;
        if self.mismatches == 1 {
            tracing::error!(
                "the first digest mismatch is at transaction 0x{zxid:x}: {written} was logged, \
                 {computed} was computed"
            );
        }
    }

    fn finish(&mut self) {
        if let Some((zxid, computed, written)) = self.suspected_mismatch.take() {
            self.record_mismatch(zxid, computed, written);
        }
        if self.mismatches > 0 {
            tracing::error!(
                mismatches = self.mismatches,
                "digest mismatch: the znodes differ from those of the server that wrote the log. \
                 Keep a copy of dataDir and dataLogDir, compare the znodes with a backup or with \
                 what their applications expect, and report it; from the next snapshot on, digests \
                 reflect the current znodes"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::storage::sim::SimDisk;
    use crate::storage::testing::{Server, zxid};

    #[test]
    fn recovery_reports_the_contiguous_zxid_ranges_of_the_log() {
        let disk = SimDisk::new();
        let recovered_ranges = || Server::start(&disk).map(|server| (server.since, server.ranges)).unwrap();
        assert_eq!(recovered_ranges(), (0, vec![]));
        let mut server = Server::start(&disk).unwrap();
        server.create(&[zxid(0, 1), zxid(0, 2), zxid(2, 1)]);
        assert_eq!(recovered_ranges(), (0, vec![(1, 2), (zxid(2, 1), zxid(2, 1))]));
        server.snapshot();
        assert_eq!(recovered_ranges(), (zxid(2, 1), vec![]));
        server.create(&[zxid(2, 2), zxid(2, 3), zxid(5, 1)]);
        assert_eq!(
            recovered_ranges(),
            (zxid(2, 1), vec![(zxid(2, 2), zxid(2, 3)), (zxid(5, 1), zxid(5, 1))])
        );
        // Skip zxid (5, 2), to leave a gap in the log.
        server.create(&[zxid(5, 3), zxid(5, 4)]);
        assert_eq!(recovered_ranges(), (zxid(5, 2), vec![(zxid(5, 3), zxid(5, 4))]));
    }
}
