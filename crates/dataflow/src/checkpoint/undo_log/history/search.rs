//! Collects the records that concern a restore, from all checkpoint directories that its job has used.
//!
//! A snapshot names the directory of its lineage. A run that restores it leaves a *start marker* there, which
//! names the run's own directory. The search follows these references.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_files::disk;

use super::record::{DELETION_AGE_MS, HistoryRecord, RestorePoint};
use super::store::CorruptRecord;
use crate::base::error::Error;
use crate::checkpoint::location::checkpoint_read_error;
use crate::checkpoint::storage::CheckpointStorage;

/// A lineage's record, and where its files are.
pub(super) struct FoundRecord {
    pub(super) record: HistoryRecord,
    /// `None` if only the start marker was found.
    pub(super) storage: Option<Arc<CheckpointStorage>>,
}

/// The result of a search.
#[derive(Default)]
pub(super) struct Histories {
    /// The records by lineage. That of the restored state is empty if it was not found.
    pub(super) records: BTreeMap<String, FoundRecord>,
    pub(super) corrupt: Vec<(Arc<CheckpointStorage>, CorruptRecord)>,
    /// The directories that were read, starting with that of the restoring job.
    pub(super) directories: Vec<Arc<CheckpointStorage>>,
}

impl Histories {
    pub(super) fn search(storage: &CheckpointStorage, point: &RestorePoint) -> Result<Self, Error> {
        let mut histories = Self::default();
        let mut origin_storage = histories.read(storage.with_own_runtime()?, point)?;

        let mut visited = BTreeSet::from_iter(storage.checkpoint_directory());
        while let Some(directory) = histories.next_directory(point, &visited) {
            match histories.read_if_present(&directory, point) {
                Ok(Some(storage)) if point.directory.as_ref() == Some(&directory) => origin_storage = storage,
                Ok(_) => {}
                // The missing records count as a gap.
                Err(error) => {
                    tracing::warn!("cannot read what was written after the restored state: {error}")
                }
            }
            visited.insert(directory);
        }

        if histories.records.get(&point.lineage).is_none_or(|origin| origin.storage.is_none()) {
            let record = point.empty_record();
            histories
                .records
                .insert(point.lineage.clone(), FoundRecord { record, storage: Some(origin_storage) });
        }
        Ok(histories)
    }

    fn next_directory(&self, point: &RestorePoint, visited: &BTreeSet<PathBuf>) -> Option<PathBuf> {
        let family = match self.records.get(&point.lineage) {
            Some(origin) => &origin.record.family,
            None => point.family.as_ref().unwrap_or(&point.lineage),
        };
        let markers =
            self.records.values().filter(|found| found.storage.is_none() && found.record.family == *family);
        let referenced = markers.filter_map(|marker| marker.record.directory.as_ref());
        point.directory.iter().chain(referenced).find(|directory| !visited.contains(*directory)).cloned()
    }

    fn read_if_present(
        &mut self,
        directory: &Path,
        point: &RestorePoint,
    ) -> Result<Option<Arc<CheckpointStorage>>, Error> {
        // Opening the storage would create the directory.
        match disk::about(directory) {
            Ok(_) => self.read(CheckpointStorage::unchecked(directory, &point.lineage)?, point).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(checkpoint_read_error(directory, &error)),
        }
    }

    fn read(
        &mut self,
        storage: CheckpointStorage,
        point: &RestorePoint,
    ) -> Result<Arc<CheckpointStorage>, Error> {
        let storage = Arc::new(storage);
        let (records, corrupt_records) = storage.read_histories()?;
        for record in records {
            if self.records.get(&record.lineage).is_none_or(|found| found.storage.is_none()) {
                let storage = Some(Arc::clone(&storage));
                self.records.insert(record.lineage.clone(), FoundRecord { record, storage });
            }
        }

        let (markers, corrupt_markers) =
            storage.read_start_markers(|lineage| !self.records.contains_key(lineage))?;
        // A job that has continued for a month beside another run no longer depends on that run's directory.
        let is_recent = |marker: &HistoryRecord| point.taken_ms - marker.updated_ms <= DELETION_AGE_MS;
        for record in markers.into_iter().filter(is_recent) {
            self.records.insert(record.lineage.clone(), FoundRecord { record, storage: None });
        }

        let corrupt = corrupt_records.into_iter().chain(corrupt_markers);
        self.corrupt.extend(corrupt.map(|record| (Arc::clone(&storage), record)));
        self.directories.push(Arc::clone(&storage));
        Ok(storage)
    }
}
