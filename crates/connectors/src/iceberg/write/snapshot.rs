//! Writes the manifests and the manifest list of a new snapshot.
//!
//! Invariant: an existing file keeps its sequence numbers when it moves to another manifest, so the same
//! deletes apply to it.

use std::collections::{BTreeMap, HashSet};

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};

use super::super::format::literal::Partition;
use super::super::format::manifest::{Content, Manifest, ManifestEntry, Status, write_table_list};
use super::super::format::metadata::Snapshot;
use super::super::format::update::{NewSnapshot, TableUpdate, Update};
use super::super::random_uuid;
use super::super::table::Table;
use super::listing::FileListing;
use super::merge::{MAX_ENTRIES, ManifestSize, MergePolicy};
use super::position_deletes::{copy_vector, stranded_vectors};

/// A snapshot whose manifests are written, but which is not yet committed.
pub(super) struct PendingSnapshot {
    pub(super) snapshot: NewSnapshot,
    directory: String,
    manifests: Vec<Manifest>,
    /// The files that only this commit attempt uses, except the manifest list.
    pub(super) written_files: Vec<String>,
    /// The added and the removed amounts of each counter in [`SUMMARY_COUNTERS`].
    counts: [[i64; 6]; 2],
    /// The number of row ids that the manifest list assigns, in format version 3.
    assigned_row_ids: Option<i64>,
}

/// The files that a snapshot adds and removes.
#[derive(Default)]
pub(super) struct FileChanges {
    pub(super) added: Vec<ManifestEntry>,
    /// The [ids](ManifestEntry::id) of the removed entries.
    pub(super) removed: HashSet<String>,
}

/// Entries that can share a manifest, by whether they are deletes and by partition spec.
type EntryGroups = BTreeMap<(bool, i32), Vec<ManifestEntry>>;

/// The counters in a snapshot summary, each with the prefix of its key for removals.
const SUMMARY_COUNTERS: [(&str, &str); 6] = [
    ("data-files", "deleted"),
    ("records", "deleted"),
    ("delete-files", "removed"),
    ("position-deletes", "removed"),
    ("equality-deletes", "removed"),
    ("files-size", "removed"),
];

/// The indices into [`PendingSnapshot::counts`].
const ADDED: usize = 0;
const REMOVED: usize = 1;

/// A commit merges the manifests from which it removes files if they have at most this many files.
const SMALL_MANIFEST_FILES: usize = 1_000;

pub(super) fn metadata_directory(table: &Table) -> String {
    match table.metadata.property("write.metadata.path") {
        Some(path) => path.trim_end_matches('/').to_owned(),
        None => format!("{}/metadata", table.metadata.location),
    }
}

/// Whether a branch has data files of another partition spec than `spec`.
pub(super) fn has_other_spec(table: &Table, branch: &str, spec: i32) -> OperatorResult<bool> {
    let Some(head) = table.branch_head(branch)? else { return Ok(false) };
    if table.metadata.specs.len() <= 1 {
        return Ok(false);
    }

    let is_other =
        |manifest: &Manifest| !manifest.has_deletes && manifest.spec != spec && manifest.has_live_files();
    Ok(table.manifests(head)?.iter().any(is_other))
}

/// Rejects an overwrite if the table has rows of another partition spec. An overwrite replaces the partitions
/// of only one spec, so it would miss those rows.
pub(super) fn check_overwritable(table: &Table, branch: &str, spec: i32) -> OperatorResult<()> {
    let is_partitioned =
        table.metadata.spec_of(spec).map_err(|reason| table.fatal_error(reason))?.is_partitioned();
    if is_partitioned && has_other_spec(table, branch, spec)? {
        return Err(table.fatal_error(
            "the table has files with another partition spec, whose rows would not be overwritten: rewrite \
             them (rewrite_data_files), and run the statement again",
        ));
    }
    Ok(())
}

impl PendingSnapshot {
    /// Starts a snapshot whose parent is the head of `branch`. It has no manifests yet.
    fn begin(table: &Table, branch: &str, summary: OptionMap) -> OperatorResult<Self> {
        let metadata = &table.metadata;
        let parent = table.branch_head(branch)?;
        let uuid = random_uuid()?;
        let directory = metadata_directory(table);
        let id = ((uuid >> 64) as i64 ^ uuid as i64) & i64::MAX;
        let snapshot = NewSnapshot {
            id,
            parent: parent.map(|parent| parent.id),
            sequence: metadata.last_sequence + 1,
            time_ms: SystemClock.now_ms().max(metadata.updated_ms() + 1),
            manifest_list: format!("{directory}/snap-{id}-{uuid:032x}.avro"),
            summary,
        };
        Ok(Self {
            snapshot,
            directory,
            manifests: Vec::new(),
            written_files: Vec::new(),
            counts: [[0; 6]; 2],
            assigned_row_ids: None,
        })
    }

    /// The metadata change that commits the snapshot.
    pub(super) fn update<'a>(&'a self, branch: &'a str) -> TableUpdate<'a> {
        TableUpdate {
            assigned_row_ids: self.assigned_row_ids,
            ..Update::Snapshot(branch, &self.snapshot).into()
        }
    }

    /// Writes a snapshot with these changes. If they remove files, `listing` must be at the head of `branch`. An
    /// overwrite also removes the other files of its partitions.
    pub(super) fn write(
        table: &Table,
        branch: &str,
        listing: &FileListing,
        changes: &FileChanges,
        overwrites: bool,
        summary: OptionMap,
    ) -> OperatorResult<Self> {
        let mut draft = Self::begin(table, branch, summary)?;
        let parent = table.branch_head(branch)?;
        let mut parent_manifests =
            parent.map(|parent| table.manifests(parent)).transpose()?.unwrap_or_default();

        let replaced =
            draft.apply_changes(table, &parent_manifests, listing, changes, draft.snapshot.sequence)?;
        parent_manifests.retain(|manifest| manifest.has_live_files() && !replaced.contains(&manifest.path));
        if overwrites {
            draft.overwrite_partitions(table, parent_manifests, &changes.added)?;
        } else {
            draft.retain_manifests(table, parent_manifests)?;
        }

        draft.write_summary(parent, overwrites);
        draft.write_manifest_list(table)?;
        Ok(draft)
    }

    /// Writes a snapshot that has only these files. Each entry's `sequence` is its write round. The data sequence
    /// number grows with the round, so that equality deletes apply to the earlier rounds.
    pub(super) fn write_replacement(
        table: &Table,
        branch: &str,
        files: &[ManifestEntry],
        summary: OptionMap,
    ) -> OperatorResult<Self> {
        let mut draft = Self::begin(table, branch, summary)?;
        let last_round = files.iter().map(|entry| entry.sequence).max().unwrap_or(0);
        draft.snapshot.sequence = draft.snapshot.sequence.max(last_round + 1);
        let NewSnapshot { id, sequence, .. } = draft.snapshot;

        let mut added = EntryGroups::new();
        for entry in files {
            draft.add_file(&mut added, entry, sequence - last_round + entry.sequence);
        }
        added.values().try_for_each(|entries| draft.add_manifest(table, entries))?;

        let parent = table.branch_head(branch)?;
        for manifest in parent.map(|parent| table.manifests(parent)).transpose()?.unwrap_or_default() {
            let mut removed = Vec::new();
            table.for_each_live_entry(&manifest, |entry| {
                draft.count_file(&entry, REMOVED);
                removed.push(ManifestEntry { status: Status::Deleted, snapshot: id, ..entry });
            })?;
            draft.add_manifest(table, &removed)?;
        }

        draft.write_summary(parent, false);
        let operation = if files.is_empty() { "delete" } else { "overwrite" };
        draft.snapshot.summary.insert("operation".to_owned(), operation.to_owned());
        draft.write_manifest_list(table)?;
        Ok(draft)
    }

    /// Writes the manifests of a compaction. The added files get the data sequence number `sequence`. `listing`
    /// must be at the head of `branch`, and `summary` must name the operation.
    pub(super) fn write_compaction(
        table: &Table,
        branch: &str,
        listing: &FileListing,
        changes: &FileChanges,
        sequence: i64,
        summary: OptionMap,
    ) -> OperatorResult<CompactionManifests> {
        let mut template = Self::begin(table, branch, summary)?;
        let parent = table.branch_head(branch)?;
        let manifests = parent.map(|parent| table.manifests(parent)).transpose()?.unwrap_or_default();
        let replaced = template.apply_changes(table, &manifests, listing, changes, sequence)?;
        Ok(CompactionManifests { template, replaced })
    }

    fn add_file(&mut self, groups: &mut EntryGroups, entry: &ManifestEntry, sequence: i64) {
        self.count_file(entry, ADDED);
        groups.entry((entry.file.content != Content::Data, entry.file.spec)).or_default().push(
            ManifestEntry {
                snapshot: self.snapshot.id,
                sequence,
                file_sequence: Some(self.snapshot.sequence),
                ..entry.clone()
            },
        );
    }

    /// Adds a copy of each vector. Returns the ids of the originals, which the caller must remove.
    fn copy_vectors(&mut self, table: &Table, vectors: &[&ManifestEntry]) -> OperatorResult<HashSet<String>> {
        let copies = table.map_concurrently(vectors, |vector| copy_vector(table, vector))?;

        let mut added = EntryGroups::new();
        for (copy, original) in copies.iter().zip(vectors) {
            self.written_files.push(copy.file.path.clone());
            self.add_file(&mut added, copy, original.sequence);
        }
        added.values().try_for_each(|entries| self.add_manifest(table, entries))?;
        Ok(vectors.iter().map(|vector| vector.id().into_owned()).collect())
    }

    /// Writes manifests with the added files, and without the removed ones. Returns the paths of the parent's
    /// manifests that they replace.
    fn apply_changes(
        &mut self,
        table: &Table,
        parent_manifests: &[Manifest],
        listing: &FileListing,
        changes: &FileChanges,
        sequence: i64,
    ) -> OperatorResult<HashSet<String>> {
        let mut merged = EntryGroups::new();
        for entry in &changes.added {
            self.add_file(&mut merged, entry, sequence);
        }

        let mut removed = changes.removed.clone();
        if !removed.is_empty() {
            let stranded = stranded_vectors(listing.entries(), |entry| removed.contains(&*entry.id()));
            removed.extend(self.copy_vectors(table, &stranded)?);
        }

        let is_removed = |entry: &ManifestEntry| removed.contains(&*entry.id());
        let mut replaced = HashSet::new();
        for manifest in parent_manifests {
            let listed = listing.manifest_entries(manifest);
            if removed.is_empty() || !listed.iter().any(is_removed) {
                continue;
            }
            replaced.insert(manifest.path.clone());

            let mut entries = Vec::new();
            // The listing lacks the statistics of data files, so the retained ones must be read again.
            if manifest.has_deletes || listed.iter().all(is_removed) {
                entries.extend_from_slice(listed);
            } else {
                table.for_each_live_entry(manifest, |entry| entries.push(entry))?;
            }

            for entry in &mut entries {
                entry.status = Status::Existing;
                if is_removed(entry) {
                    self.count_file(entry, REMOVED);
                    entry.status = Status::Deleted;
                    entry.snapshot = self.snapshot.id;
                }
            }

            let group = merged.entry((manifest.has_deletes, manifest.spec)).or_default();
            if entries.len() > SMALL_MANIFEST_FILES || group.len() > MAX_ENTRIES {
                self.add_manifest(table, &entries)?;
            } else {
                group.extend(entries);
            }
        }
        merged.values().try_for_each(|entries| self.add_manifest(table, entries))?;
        Ok(replaced)
    }

    fn write_manifest_list(&mut self, table: &Table) -> OperatorResult<()> {
        let written = write_table_list(&table.metadata, &self.snapshot, &mut self.manifests);
        let (list, assigned_row_ids) = written.map_err(|reason| table.fatal_error(reason))?;
        self.assigned_row_ids = assigned_row_ids;
        table.storage.write(&self.snapshot.manifest_list, list)
    }

    /// Deletes the files that were written for this snapshot. The caller must be certain that it was not
    /// committed.
    pub(super) fn discard(self, table: &Table) {
        table.remove_unused(self.written_files.iter().chain([&self.snapshot.manifest_list]));
    }

    /// Adds a file to the summary counters. `side` is [`ADDED`] or [`REMOVED`].
    fn count_file(&mut self, entry: &ManifestEntry, side: usize) {
        let file = &entry.file;
        let bytes = entry.vector.map_or(file.bytes, |blob| blob.length);
        let (files_index, rows_index) = match file.content {
            Content::Data => (0, 1),
            Content::PositionDeletes => (2, 3),
            Content::EqualityDeletes => (2, 4),
        };
        for (at, count) in [(files_index, 1), (rows_index, file.records), (5, bytes)] {
            self.counts[side][at] = self.counts[side][at].saturating_add(count);
        }
    }

    fn add_manifest(&mut self, table: &Table, entries: &[ManifestEntry]) -> OperatorResult<()> {
        for entries in entries.chunks(MAX_ENTRIES) {
            let path =
                format!("{}/{:032x}-m{}.avro", self.directory, random_uuid()?, self.written_files.len());
            let written = Manifest::write_entries(path, &table.metadata, &self.snapshot, entries);
            let (manifest, bytes) =
                written.map_err(|reason| table.fatal_error(format!("cannot write a manifest: {reason}")))?;
            table.storage.write(&manifest.path, bytes)?;
            self.written_files.push(manifest.path.clone());
            self.manifests.push(manifest);
        }
        Ok(())
    }

    /// Retains all files of these manifests, and merges small manifests so that their list stays short.
    fn retain_manifests(&mut self, table: &Table, manifests: Vec<Manifest>) -> OperatorResult<()> {
        let policy = MergePolicy::from_table(&table.metadata);
        let size = |manifest: &Manifest| ManifestSize { files: manifest.live_files(), bytes: manifest.bytes };
        let mut groups: BTreeMap<_, Vec<Manifest>> = BTreeMap::new();
        for manifest in manifests {
            groups
                .entry((manifest.has_deletes, manifest.spec, manifest.is_counted()))
                .or_default()
                .push(manifest);
        }

        for ((.., is_counted), mut manifests) in groups {
            manifests.sort_by_key(size);
            // Rewrite all manifests without file counts (format version 1), because a version 2 manifest list
            // requires the counts.
            let merge_count = match is_counted {
                true => policy.merge_count(&manifests.iter().map(size).collect::<Vec<_>>()),
                false => manifests.len(),
            };
            self.manifests.extend(manifests.split_off(merge_count));
            let mut entries = Vec::new();
            for manifest in &manifests {
                table.for_each_live_entry(manifest, |entry| {
                    entries.push(ManifestEntry { status: Status::Existing, ..entry })
                })?;
                if entries.len() >= MAX_ENTRIES {
                    self.add_manifest(table, &std::mem::take(&mut entries))?;
                }
            }
            self.add_manifest(table, &entries)?;
        }
        Ok(())
    }

    /// Retains the files of these manifests, except for the files in the overwritten partitions.
    fn overwrite_partitions(
        &mut self,
        table: &Table,
        manifests: Vec<Manifest>,
        new_files: &[ManifestEntry],
    ) -> OperatorResult<()> {
        let spec =
            new_files.first().map_or(Ok(&table.metadata.spec), |new| table.metadata.spec_of(new.file.spec));
        let is_partitioned = spec.map_err(|reason| table.fatal_error(reason))?.is_partitioned();
        let replaced: HashSet<(i32, &Partition)> =
            new_files.iter().map(|new| (new.file.spec, &new.file.partition)).collect();
        let is_overwritten = |entry: &ManifestEntry| {
            !is_partitioned || replaced.contains(&(entry.file.spec, &entry.file.partition))
        };

        let mut deletes = Vec::new();
        for manifest in manifests.iter().filter(|manifest| manifest.has_deletes) {
            table.for_each_live_entry(manifest, |entry| deletes.push(entry))?;
        }
        let copied = self.copy_vectors(table, &stranded_vectors(&deletes, is_overwritten))?;

        for manifest in manifests {
            let mut entries = Vec::new();
            table.for_each_live_entry(&manifest, |entry| {
                if !is_overwritten(&entry) && !copied.contains(&*entry.id()) {
                    return entries.push(ManifestEntry { status: Status::Existing, ..entry });
                }
                self.count_file(&entry, REMOVED);
                entries.push(ManifestEntry { status: Status::Deleted, snapshot: self.snapshot.id, ..entry });
            })?;
            match manifest.is_counted() && entries.iter().all(|entry| entry.status == Status::Existing) {
                true => self.manifests.push(manifest),
                false => self.add_manifest(table, &entries)?,
            }
        }
        Ok(())
    }

    fn write_summary(&mut self, parent: Option<&Snapshot>, overwrites: bool) {
        let [added, removed] = self.counts;
        let totals = parent.map(Snapshot::summary);
        let mut put = |key: &str, value: &dyn std::fmt::Display| {
            self.snapshot.summary.insert(key.to_owned(), value.to_string())
        };
        let operation = match (overwrites, added[0] > 0, added[2] > 0) {
            (false, _, false) => "append",
            (false, false, true) => "delete",
            _ => "overwrite",
        };
        put("operation", &operation);
        put("engine-name", &"streamkeeper");
        if overwrites {
            put("replace-partitions", &true);
        }

        for (at, (name, removal_prefix)) in SUMMARY_COUNTERS.into_iter().enumerate() {
            for (prefix, count) in [("added", added[at]), (removal_prefix, removed[at])]
                .into_iter()
                .filter(|(_, count)| *count > 0)
            {
                put(&format!("{prefix}-{name}"), &count);
            }
            let total = format!("total-{name}");
            let parent_total =
                totals.as_ref().map_or(Some(0), |totals| totals.get(&total)?.parse::<i64>().ok());
            if let Some(parent_total) = parent_total {
                put(&total, &parent_total.saturating_add(added[at] - removed[at]));
            }
        }
    }
}

/// The new manifests of a compaction. All commit attempts reuse them, which makes a retry faster than the
/// commit of a competing writer.
pub(super) struct CompactionManifests {
    template: PendingSnapshot,
    /// The paths of the replaced manifests.
    replaced: HashSet<String>,
}

impl CompactionManifests {
    /// Adds files that only these manifests list, so that they are discarded together.
    pub(super) fn with_files(mut self, paths: Vec<String>) -> Self {
        self.template.written_files.extend(paths);
        self
    }

    /// Whether the listed snapshot still has all the replaced manifests.
    pub(super) fn is_valid_for(&self, listing: &FileListing) -> bool {
        self.replaced.iter().all(|path| listing.has_manifest(path))
    }

    /// Writes the compaction's snapshot, with the head of `branch` as its parent.
    pub(super) fn write_snapshot(&self, table: &Table, branch: &str) -> OperatorResult<PendingSnapshot> {
        let mut draft = PendingSnapshot::begin(table, branch, OptionMap::new())?;
        draft.snapshot.id = self.template.snapshot.id;
        draft.counts = self.template.counts;
        draft.manifests.clone_from(&self.template.manifests);
        for manifest in &mut draft.manifests {
            manifest.sequence = draft.snapshot.sequence;
        }

        let parent = table.branch_head(branch)?;
        let mut retained = parent.map(|parent| table.manifests(parent)).transpose()?.unwrap_or_default();
        retained.retain(|manifest| manifest.has_live_files() && !self.replaced.contains(&manifest.path));
        draft.retain_manifests(table, retained)?;

        draft.write_summary(parent, false);
        draft.snapshot.summary.extend(self.template.snapshot.summary.clone());
        draft.write_manifest_list(table)?;
        Ok(draft)
    }

    pub(super) fn discard(self, table: &Table) {
        table.remove_unused(&self.template.written_files);
    }
}
