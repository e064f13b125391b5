//! Finds the files of archives that no savepoint needs any more, once their jobs have ended.
//!
//! Invariant: a deletion never makes a restore wrong. The record of an ended job counts the files of each savepoint,
//! and a start mark remains while a state exists that it applies to.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use streamkeeper_diagnostics::warn;
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;

use super::store::{
    ARCHIVE_DIRECTORY, ARCHIVE_MARK_FILE, RECORD_FILE, SEGMENT_DIRECTORY, parse_mark, parse_record,
};
use crate::base::ids::CheckpointId;
use crate::checkpoint::savepoint::try_is_savepoint;
use crate::checkpoint::undo_log::or_empty;
use crate::checkpoint::undo_log::segment::SegmentName;

/// Where 0.3.0 retained its logs, beside the checkpoint chains. Nothing reads them.
const LEGACY_DIRECTORY: &str = ".history";

/// Files of retained undo logs that can be deleted.
#[derive(Debug)]
pub struct Garbage {
    /// The chain that wrote the files. It is empty if they are those of several.
    pub chain_id: String,
    /// The directory that holds the files.
    pub directory: PathBuf,
    /// The paths of the files.
    pub files: Vec<PathBuf>,
    /// The total size of the files.
    pub bytes: u64,
}

impl Garbage {
    /// The files in `directory` whose names are selected.
    fn list(chain_id: &str, directory: PathBuf, is_selected: impl Fn(&str) -> bool) -> io::Result<Self> {
        let mut garbage = Self { chain_id: chain_id.to_owned(), directory, files: Vec::new(), bytes: 0 };
        for (name, metadata) in or_empty(disk::list(&garbage.directory))? {
            if metadata.kind == Kind::File && is_selected(&name) {
                garbage.files.push(garbage.directory.join(name));
                garbage.bytes += metadata.length;
            }
        }
        Ok(garbage)
    }
}

/// Finds the retained undo logs in a checkpoint directory that no savepoint needs. A directory follows its
/// subdirectories.
///
/// # Errors
/// When a directory cannot be read.
pub fn find_garbage(directory: &Path) -> io::Result<Vec<Garbage>> {
    let mut found = Vec::new();
    for chain_id in subdirectories(&directory.join(ARCHIVE_DIRECTORY))? {
        found.extend(find_in_archive(directory, &chain_id)?);
    }

    let legacy = directory.join(LEGACY_DIRECTORY);
    for chain_id in subdirectories(&legacy.join("logs"))? {
        found.push(Garbage::list(&chain_id, legacy.join("logs").join(&chain_id), |_| true)?);
    }
    for name in ["records", "starts"] {
        found.push(Garbage::list("", legacy.join(name), |_| true)?);
    }
    found.retain(|garbage| !garbage.files.is_empty());
    Ok(found)
}

/// Deletes what the archive of `chain_id` in a checkpoint directory no longer needs. `gc` makes up for a
/// failure.
pub fn prune_archive(directory: &Path, chain_id: &str) {
    let prune = || {
        for garbage in find_in_archive(directory, chain_id)? {
            disk::remove_files(&garbage.files)?;
            // Ignore the errors, which mean that a directory is missing or has other files.
            let _ = disk::remove_directory(&garbage.directory);
        }
        let _ = disk::remove_directory(&directory.join(ARCHIVE_DIRECTORY));
        io::Result::Ok(())
    };
    if let Err(error) = prune() {
        warn!(Growth, "cannot delete the undo log of {chain_id} in {}: {error}", directory.display());
    }
}

fn find_in_archive(directory: &Path, chain_id: &str) -> io::Result<Vec<Garbage>> {
    let archive = directory.join(ARCHIVE_DIRECTORY).join(chain_id);
    // List the chain first, because a job that ends completes its record before it deletes the chain.
    let has_chain = !or_empty(disk::list(&directory.join(chain_id)))?.is_empty();
    let record = read_if_present(&archive.join(RECORD_FILE))?.and_then(|bytes| parse_record(&bytes));
    let record = record.unwrap_or_default();
    if has_chain && record.ended_at.is_none() {
        return Ok(Vec::new());
    }

    let mark = read_if_present(&archive.join(ARCHIVE_MARK_FILE))?.map(|bytes| parse_mark(&bytes));
    // An inaccessible savepoint may exist.
    let exists = |path: &PathBuf| try_is_savepoint(path).unwrap_or(true);
    let mut savepoints = Vec::from_iter(record.savepoints.iter().filter(|savepoint| exists(&savepoint.path)));
    let has_state =
        has_chain || !savepoints.is_empty() || mark.iter().flat_map(|mark| &mark.savepoints).any(exists);

    // Without its chain, the log of a job that has not completed its record lacks the last segments.
    let is_followed = |taken_ms| mark.as_ref().is_some_and(|mark| mark.follows(taken_ms));
    savepoints.retain(|savepoint| record.ended_at.is_some() && !is_followed(savepoint.taken_ms));
    let first = savepoints.first().map_or(CheckpointId::MAX, |savepoint| savepoint.checkpoint);
    let is_unneeded = |name: &str| SegmentName::parse(name).is_none_or(|name| name.barrier < first);

    let mut found = vec![Garbage::list(chain_id, archive.join(SEGMENT_DIRECTORY), is_unneeded)?];
    if !has_state {
        found.push(Garbage::list(chain_id, archive, |_| true)?);
    }
    Ok(found)
}

fn subdirectories(directory: &Path) -> io::Result<Vec<String>> {
    let entries = or_empty(disk::list(directory))?.into_iter();
    Ok(entries.filter(|(_, metadata)| metadata.kind == Kind::Directory).map(|(name, _)| name).collect())
}

fn read_if_present(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match disk::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}
