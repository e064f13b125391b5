//! Expires a table's snapshots after a commit, and deletes the files that only they referred to.
//!
//! A snapshot inherits its parent's manifests and files, or adds its own. So a file that an expired snapshot
//! added is still in use only if a *root* lists it: a retained snapshot whose parent is not retained. That
//! keeps the work independent of the number of retained snapshots.
//!
//! Invariant: files are deleted only after a reload has shown that their snapshots are gone.

use std::collections::{HashMap, HashSet};

use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::super::catalog::{History, IcebergTableRef};
use super::super::format::manifest::{Manifest, Status, read_list};
use super::super::format::metadata::{MAIN, Snapshot};
use super::super::format::retention::{Expiry, RetentionPolicy};
use super::super::format::update::Update;
use super::super::table::Table;

pub(super) const ENABLED: &str = "flink-maintenance.expire-snapshots.enabled";
pub(super) const MAX_AGE_SECONDS: &str = "flink-maintenance.expire-snapshots.max-snapshot-age-seconds";
pub(super) const RETAIN_LAST: &str = "flink-maintenance.expire-snapshots.retain-last";

/// Each expiry is a separate commit, so expiries are batched. An expiry waits until this many snapshots are
/// due, or a tenth of the retained snapshots.
const SNAPSHOTS_PER_BATCH: usize = 16;
/// Maximum number of snapshots per expiry, so that a backlog does not stall checkpoints.
pub(super) const MAX_SNAPSHOTS: usize = 1_000;

/// The sink's expiry options. They override the table's retention properties.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ExpiryOptions {
    pub(super) is_enabled: Option<bool>,
    max_age_seconds: Option<u32>,
    retain_last: Option<u32>,
}

impl ExpiryOptions {
    pub(super) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        Ok(Self {
            is_enabled: options.get(ENABLED).map(|_| options.bool(ENABLED, false)).transpose()?,
            max_age_seconds: options.number(MAX_AGE_SECONDS)?,
            retain_last: options.number(RETAIN_LAST)?,
        })
    }

    /// Whether to look for expired snapshots after a commit that was based on `base`.
    pub(super) fn may_be_due(&self, base: &Table) -> bool {
        // A table with a key has expiry by default, so `'gc.enabled' = 'false'` is no mistake to warn of.
        let is_protected =
            base.metadata.property("gc.enabled").is_some_and(|value| value.eq_ignore_ascii_case("false"));
        if is_protected && !base.metadata.schema.identifiers.is_empty() {
            return false;
        }

        let Ok(policy) = self.policy(base) else { return true };
        let now_ms = SystemClock.now_ms();
        let cutoff_ms = now_ms.saturating_sub(policy.max_snapshot_age_ms(&base.metadata, now_ms));
        base.is_partial
            || base
                .metadata
                .references()
                .iter()
                .any(|other| other.name != MAIN || other.max_snapshot_age_ms.is_some())
            || base.metadata.snapshots.iter().any(|snapshot| snapshot.time_ms <= cutoff_ms)
    }

    fn policy(&self, table: &Table) -> OperatorResult<RetentionPolicy> {
        let mut policy = RetentionPolicy::of(&table.metadata).map_err(|reason| table.fatal_error(reason))?;
        if let Some(seconds) = self.max_age_seconds {
            policy.set_max_snapshot_age(i64::from(seconds) * 1_000);
        }
        policy.min_snapshots = self.retain_last.map_or(policy.min_snapshots, i64::from);
        Ok(policy)
    }
}

/// Expires the snapshots that are due. After a conflict with another commit, they are left to the next call.
pub(super) fn expire_snapshots(table_ref: &IcebergTableRef, options: &ExpiryOptions) -> OperatorResult<()> {
    let before = table_ref.load(History::All)?;
    let expiry = options.policy(&before)?.expiry(&before.metadata, SystemClock.now_ms(), MAX_SNAPSHOTS);
    let min_batch_size =
        ((before.metadata.snapshots.len() - expiry.snapshots.len()) / 10).clamp(1, SNAPSHOTS_PER_BATCH);
    let is_due = expiry.snapshots.len() >= min_batch_size || !expiry.references.is_empty();
    if is_due {
        commit_expiry(table_ref, &before, &expiry)?;
    }
    Ok(())
}

/// Commits an expiry, and returns the number of deleted files. Returns `None` after a conflict with another
/// commit.
pub(super) fn commit_expiry(
    table_ref: &IcebergTableRef,
    before: &Table,
    expiry: &Expiry,
) -> OperatorResult<Option<usize>> {
    if table_ref.commit(before, Update::Expire(expiry))?.is_none() {
        return Ok(None);
    }

    let after = table_ref.load(History::All)?;
    after.check_uuid(&before.metadata.uuid)?;
    check_not_copied(&after)?;

    let removed_ids = expiry.snapshots.iter().filter(|id| after.metadata.find(**id).is_none());
    let expired: Vec<&Snapshot> = removed_ids.filter_map(|id| before.metadata.find(*id)).collect();
    let mut unused = unused_files(&after, &expired)?;
    let statistics: HashSet<&str> = after.metadata.statistics_files().collect();
    unused.extend(
        before.metadata.statistics_files().filter(|file| !statistics.contains(file)).map(str::to_owned),
    );
    unused.extend(expired.iter().map(|snapshot| snapshot.manifest_list.clone()));

    after.map_concurrently(&unused, |file| after.storage.remove(file))?;
    Ok(Some(unused.len()))
}

/// Rejects a copy of a Hadoop table's directory. The copy still refers to the original's files, which must
/// not be deleted.
pub(super) fn check_not_copied(table: &Table) -> OperatorResult<()> {
    let is_hadoop = table.file.rsplit('/').next().is_some_and(|name| name.starts_with('v'));
    let canonical = |location: &str| {
        let path = table.storage.path(location.replacen("s3a://", "s3://", 1).as_str())?;
        Ok::<_, OperatorError>(streamkeeper_files::disk::canonical(&path).unwrap_or(path))
    };
    if is_hadoop && !canonical(&table.file)?.starts_with(canonical(&table.metadata.location)?) {
        return Err(table.fatal_error(format!(
            "no files were deleted, because the metadata is not at the table's location {}",
            table.metadata.location
        )));
    }
    Ok(())
}

/// The manifests, data files and delete files that no retained snapshot needs.
fn unused_files(table: &Table, expired: &[&Snapshot]) -> OperatorResult<Vec<String>> {
    let metadata = &table.metadata;
    let lists = table.map_concurrently(expired, |snapshot| {
        // A concurrent expiry may have deleted the manifest list.
        let bytes = table.storage.read_if_exists(&snapshot.manifest_list)?;
        let list = bytes.map_or(Ok(Vec::new()), |bytes| read_list(&bytes));
        list.map_err(|reason| {
            table.fatal_error(format!("{} cannot be read: {reason}", snapshot.manifest_list))
        })
    })?;
    let manifests = lists.into_iter().flatten().filter(|manifest| metadata.find(manifest.snapshot).is_none());
    let mut manifests: HashMap<String, Manifest> =
        manifests.map(|manifest| (manifest.path.clone(), manifest)).collect();
    let mut files = removed_files(table, expired, &manifests)?;

    // A removed file can be added to the table again, so the heads of all branches and tags are checked too.
    let heads: HashSet<i64> = metadata.references().iter().map(|reference| reference.snapshot).collect();
    let is_root = |snapshot: &Snapshot| snapshot.parent.is_none_or(|parent| metadata.find(parent).is_none());
    let mut checked_manifests = HashSet::new();
    for snapshot in metadata.snapshots.iter().rev() {
        let may_list_manifests =
            is_root(snapshot) && manifests.values().any(|m| m.sequence <= snapshot.sequence);
        let may_list_files = !files.is_empty() && (is_root(snapshot) || heads.contains(&snapshot.id));
        if !may_list_manifests && !may_list_files {
            continue;
        }
        for manifest in table.manifests(snapshot)? {
            manifests.remove(&manifest.path);
            if !files.is_empty() && checked_manifests.insert(manifest.path.clone()) {
                table.for_each_live_entry(&manifest, |entry| {
                    files.remove(&entry.file.path);
                })?;
            }
        }
    }
    Ok(files.into_iter().chain(manifests.into_keys()).collect())
}

/// The files that the expired snapshots removed from the table, unless a retained snapshot added them.
fn removed_files(
    table: &Table,
    expired: &[&Snapshot],
    manifests: &HashMap<String, Manifest>,
) -> OperatorResult<HashSet<String>> {
    let expired: HashSet<i64> = expired.iter().map(|snapshot| snapshot.id).collect();
    let retained_sequences: HashSet<i64> =
        table.metadata.snapshots.iter().map(|snapshot| snapshot.sequence).collect();
    let mut files = HashSet::new();
    for manifest in manifests.values().filter(|m| expired.contains(&m.snapshot) && m.has_removed_files()) {
        table.for_each_entry(manifest, |entry| {
            if entry.status == Status::Deleted
                && !retained_sequences.contains(&entry.file_sequence.unwrap_or(entry.sequence))
            {
                files.insert(entry.file.path);
            }
        })?;
    }
    Ok(files)
}
