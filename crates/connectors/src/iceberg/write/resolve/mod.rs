//! Replaces the equality deletes of a commit with position deletes or deletion vectors, which all engines read.
//!
//! Writers cannot know where a key's row is, because other engines commit and compact too. So checkpoints list
//! files of deleted keys, and each commit attempt resolves them against its own parent snapshot. The catalog
//! rejects the attempt if that snapshot is no longer the head.
//!
//! - `row_finder`: finds the rows of keys, with `key_index` and the deleted positions in `tracked_files`
//! - `replay`: recovers the keys of a commit that was rolled back
//!
//! Invariant: all state here is a cache of immutable files. Checkpoints have none of it, so it is correct after
//! any restore or rescale.

mod key_index;
mod replay;
mod row_finder;
mod tracked_files;

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_diagnostics::{WarningKind, warn};

pub(super) use self::replay::rebuild_commit;
use self::row_finder::RowFinder;
use super::commit::Commit;
use super::listing::{FileListing, MAX_FILES, referenced_file};
use super::position_deletes::{DeletedRows, uses_vectors, write_deletes};
use super::snapshot::FileChanges;
use crate::iceberg::format::manifest::{Content, ContentFile, ManifestEntry};
use crate::iceberg::read::{PositionsByFile, check_readable, read_positions};
use crate::iceberg::table::Table;

pub(super) const ENABLED: &str = "flink-maintenance.convert-equality-deletes.enabled";

pub(super) struct DeleteResolver {
    pub(super) listing: FileListing,
    finder: RowFinder,
    memory: Arc<StateMemory>,
}

impl DeleteResolver {
    pub(super) fn new(memory: Arc<StateMemory>) -> Self {
        Self { listing: FileListing::default(), finder: RowFinder::new(memory.clone()), memory }
    }

    pub(super) fn enforce_memory_limit(&mut self) {
        if let Err(error) = self.finder.enforce_memory_limit() {
            warn!(Speed, "dropped the key index of an Iceberg table, because it cannot be spilled: {error}");
        }
    }

    /// Writes the delete files of a commit attempt, and returns its changes, which have no equality deletes.
    /// Returns `None`, with a warning, if the table's keys cannot be read.
    pub(super) fn resolve(
        &mut self,
        table: &Table,
        commit: &Commit,
        codec: &str,
    ) -> OperatorResult<Option<FileChanges>> {
        let (deletes, mut added): (Vec<_>, Vec<_>) = commit
            .entries(&commit.files)
            .into_iter()
            .partition(|entry| entry.file.content == Content::EqualityDeletes);

        let found = if commit.replacement_rounds.is_some() {
            self.find_in_earlier_rounds(table, &added, &deletes)?
        } else if deletes.is_empty() {
            PositionsByFile::new()
        } else if self.list_readable_files(table, &commit.branch, &deletes[0].file)? {
            let live: Vec<&ManifestEntry> = self.listing.entries().collect();
            let deletes: Vec<&ContentFile> = deletes.iter().map(|entry| &entry.file).collect();
            self.finder.find(table, &live, &deletes)?
        } else {
            return Ok(None);
        };

        // Without equality deletes, the order of the write rounds no longer matters.
        added.iter_mut().for_each(|entry| entry.sequence = 0);
        self.with_position_deletes(table, added, found, codec).map(Some)
    }

    /// The changes that add these files, and delete the `found` rows. In format version 3, deletion vectors
    /// replace the writers' position delete files, and the earlier deletes of the same data files.
    pub(super) fn with_position_deletes(
        &mut self,
        table: &Table,
        mut added: Vec<ManifestEntry>,
        mut found: PositionsByFile,
        codec: &str,
    ) -> OperatorResult<FileChanges> {
        let mut changes = FileChanges::default();
        if uses_vectors(table) {
            let is_replaced = |file: &ContentFile| {
                file.content == Content::PositionDeletes
                    && referenced_file(file).is_some_and(|path| found.contains_key(path))
            };
            changes.removed = self
                .listing
                .entries()
                .filter(|entry| is_replaced(&entry.file))
                .map(|entry| entry.id().into_owned())
                .collect();
            for entry in added.extract_if(.., |entry| entry.file.content == Content::PositionDeletes) {
                add_positions(&mut found, read_positions(table, &entry)?);
            }
        }

        let mut deletes = Vec::new();
        for ManifestEntry { file, .. } in &added {
            deletes.extend(found.remove(&file.path).map(|positions| DeletedRows { data: file, positions }));
        }
        for (path, mut positions) in found {
            let file = self.finder.files.get(&path).ok_or_else(|| {
                table.fatal_error(format!("a commit deletes rows of the unknown file {path}"))
            })?;
            if uses_vectors(table) {
                positions |= &file.deleted;
            }
            deletes.push(DeletedRows { data: &file.entry.file, positions });
        }

        let last_round = added.iter().map(|entry| entry.sequence).max().unwrap_or(0);
        let written = write_deletes(table, deletes, codec)?;
        self.finder.files.written_deletes.clear();
        for deletes in written {
            self.finder.files.written_deletes.insert(deletes.entry.id().into_owned(), deletes.positions);
            added.push(ManifestEntry { sequence: last_round, ..deletes.entry });
        }
        Ok(FileChanges { added, ..changes })
    }

    /// Updates the listing, and returns whether its files can be searched.
    fn list_readable_files(
        &mut self,
        table: &Table,
        branch: &str,
        deletes: &ContentFile,
    ) -> OperatorResult<bool> {
        self.listing.key_ids.extend(&deletes.equality_ids);
        let obstacle = if self.listing.try_refresh(table, branch)? {
            let mut searched =
                self.listing.entries().filter(|entry| entry.file.content != Content::EqualityDeletes);
            if searched.all(|entry| check_readable(table, &entry.file).is_ok()) {
                return Ok(true);
            }
            "ORC, Avro or encrypted files".to_owned()
        } else {
            format!("more than {MAX_FILES} files")
        };

        notice::warn(
            WarningKind::Speed,
            format_args!(
                "Iceberg table `{}` has {obstacle}, so the job commits equality deletes, which some engines cannot \
             read. Compact the table into Parquet files (rewrite_data_files in Spark)",
                table.name
            ),
        );
        Ok(false)
    }

    /// Finds the deleted rows of a commit that replaces the table's contents.
    fn find_in_earlier_rounds(
        &self,
        table: &Table,
        files: &[ManifestEntry],
        deletes: &[ManifestEntry],
    ) -> OperatorResult<PositionsByFile> {
        let mut by_round: BTreeMap<i64, Vec<&ContentFile>> = BTreeMap::new();
        for entry in deletes {
            by_round.entry(entry.sequence).or_default().push(&entry.file);
        }

        let mut finder = RowFinder::new(self.memory.clone());
        let mut found = PositionsByFile::new();
        for (round, deletes) in by_round {
            let earlier: Vec<&ManifestEntry> = files.iter().filter(|entry| entry.sequence < round).collect();
            add_positions(&mut found, finder.find(table, &earlier, &deletes)?);
        }
        Ok(found)
    }
}

fn add_positions(all: &mut PositionsByFile, more: PositionsByFile) {
    for (path, positions) in more {
        *all.entry(path).or_default() |= positions;
    }
}
