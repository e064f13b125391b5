//! Commits the files of a checkpoint exactly once.
//!
//! A file is committed by renaming it. After that, consumers may remove it at any time. A restore repeats all
//! commits of its checkpoint, and may find neither the hidden nor the visible file: either it was committed
//! and removed, or it was lost before the commit. The **commit marker**, a hidden file per subtask,
//! distinguishes the two cases. Before the first of a checkpoint's files is renamed, the marker's file length
//! is set to the checkpoint id. Setting the length works on a full disk, and is as durable as the renames
//! that follow in the same directory. A writer's last commit removes the marker.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::sink::{Committable, is_stale_output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::is_remote;

use super::contents::StaleFiles;
use super::partition_commit::CompletePartition;
use super::sync::sync_all;
use super::uploads;

/// A closed file that is not visible yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingFile {
    pub(super) pending: PathBuf,
    pub(super) visible: PathBuf,
    /// Whether the file's writer has a commit marker. False in older checkpoints.
    #[serde(default)]
    pub(super) marked: bool,
    /// Whether the file belongs to the writer's last commit, which removes the commit marker.
    #[serde(default)]
    pub(super) last: bool,
    /// Whether the commit removes the files of other runs from the directory (`INSERT OVERWRITE`).
    #[serde(default)]
    pub(super) replaces: bool,
}

/// Commits the local files of one sink.
pub(super) struct FileCommitter {
    pub(super) directory: PathBuf,
    pub(super) uid_hash: String,
}

/// The first 16 characters of the checkpoint chain's id, which suffice to distinguish jobs in file names.
pub(super) fn short_chain_id(chain_id: &str) -> &str {
    chain_id.get(..16).unwrap_or(chain_id)
}

pub(super) fn file_error(action: &str, path: &Path, error: &io::Error) -> OperatorError {
    OperatorError::io(format!("cannot {action} {}", path.display()), error)
}

pub(super) fn sync_directory(directory: &Path) -> OperatorResult<()> {
    File::open(directory).and_then(|d| d.sync_all()).map_err(|e| file_error("sync directory", directory, &e))
}

fn exists(path: &Path) -> OperatorResult<bool> {
    path.try_exists().map_err(|e| file_error("access", path, &e))
}

/// The path of the commit marker for the writer whose files are named `part-<writer>-…`.
pub(super) fn marker_path(directory: &Path, writer: &str) -> PathBuf {
    directory.join(format!(".committed-{writer}"))
}

/// Creates a writer's commit marker if it is missing. An existing marker keeps its length.
pub(super) fn create_marker(directory: &Path, writer: &str) -> OperatorResult<()> {
    let marker = marker_path(directory, writer);
    let created = File::options().write(true).create(true).truncate(false).open(&marker);
    created.map(drop).map_err(|e| file_error("create", &marker, &e))
}

impl PendingFile {
    /// The writer's commit marker and the file's checkpoint id, both derived from the name
    /// `part-<writer>-<checkpoint>-<number>`.
    fn marker(&self) -> Option<(PathBuf, CheckpointId)> {
        let mut parts = self.visible.file_name()?.to_str()?.strip_prefix("part-")?.rsplitn(3, '-');
        let (_, checkpoint, writer) = (parts.next()?, parts.next()?, parts.next()?);
        Some((marker_path(self.visible.parent()?, writer), checkpoint.parse().ok()?))
    }

    /// The directory that an overwrite clears, and the name prefix of this sink's own files, which must stay.
    fn overwrite_scope(&self) -> Option<(&Path, String)> {
        let name = self.visible.file_name()?.to_str()?;
        let own_prefix = name.split('-').take(3).map(|part| format!("{part}-")).collect();
        self.replaces.then_some((self.visible.parent()?, own_prefix))
    }

    /// Whether the file is still hidden. Otherwise it was committed.
    fn is_hidden(&self) -> OperatorResult<bool> {
        let Self { pending, visible, .. } = self;
        if exists(pending)? {
            // Check `pending` again: a concurrent committer of the same checkpoint may have just renamed it.
            if exists(visible)? && exists(pending)? {
                return Err(OperatorError::fatal(format!(
                    "cannot commit {}: {} already exists with different rows; move one of them away",
                    pending.display(),
                    visible.display()
                )));
            }
            return Ok(true);
        }
        if !exists(visible)? {
            self.check_was_committed()?;
        }
        Ok(false)
    }

    /// Verifies that a file that exists under neither its hidden nor its visible name was committed before it
    /// was removed.
    fn check_was_committed(&self) -> OperatorResult<()> {
        let names = format!("neither {} nor {} exists", self.pending.display(), self.visible.display());
        let Some((marker, checkpoint)) = self.marker() else {
            return Err(OperatorError::fatal(format!(
                "{names}, and the latter is not a file sink's file name"
            )));
        };
        let committed = match std::fs::metadata(&marker) {
            Ok(found) => Some(found.len()),
            Err(e) if e.kind() == ErrorKind::NotFound => None,
            Err(e) => return Err(file_error("read", &marker, &e)),
        };

        let directory = self.visible.parent().unwrap_or(&self.visible);
        match committed {
            Some(committed) if committed >= checkpoint => {}
            _ if !exists(directory)? => {
                let directory = directory.display();
                return Err(OperatorError::missing(format!("{names}: directory {directory} is missing")));
            }
            None if self.last => {}
            _ if !self.marked => {
                return Err(OperatorError::fatal(format!(
                    "{names}, and the checkpoint is too old to show whether the file was committed. If it was, \
                     create the latter as an empty file until the job has resumed"
                )));
            }
            Some(_) => {
                return Err(OperatorError::fatal(format!(
                    "{names}: rows of the completed checkpoint {checkpoint} were lost before they \
                     were committed (was a hidden file deleted manually?)"
                )));
            }
            None => {
                return Err(OperatorError::missing(format!(
                    "{names}, nor does the commit marker {}: the directory was replaced, or its \
                     hidden files were deleted too",
                    marker.display()
                )));
            }
        }
        Ok(())
    }
}

/// Makes the committables' files visible. Returns the partitions that they complete.
fn commit_files(committables: &[Committable]) -> OperatorResult<Vec<CompletePartition>> {
    let mut files = Vec::new();
    let mut partitions = Vec::new();
    let mut stale_files = Vec::new();
    for bytes in committables {
        match decode(bytes)? {
            FileCommittable::File(file) => files.push(file),
            FileCommittable::Partition(partition) => partitions.push(partition),
            FileCommittable::Stale(stale) => stale_files.push(stale),
        }
    }

    let mut hidden = Vec::with_capacity(files.len());
    for file in &files {
        if file.is_hidden()? {
            hidden.push(file);
        }
    }

    let mut markers: BTreeMap<PathBuf, CheckpointId> = BTreeMap::new();
    for (marker, checkpoint) in hidden.iter().filter(|file| file.marked).filter_map(|file| file.marker()) {
        let latest = markers.entry(marker).or_default();
        *latest = checkpoint.max(*latest);
    }
    markers.iter().try_for_each(|(marker, checkpoint)| advance_marker(marker, *checkpoint))?;
    let mut replaced: BTreeMap<&Path, String> =
        hidden.iter().filter_map(|file| file.overwrite_scope()).collect();
    // Resume an interrupted overwrite. The last commit removes its marker after the old files, so a remaining
    // marker means that the commit did not finish.
    for file in files.iter().filter(|file| file.replaces && file.last) {
        if let Some((marker, _)) = file.marker()
            && exists(&marker)?
        {
            replaced.extend(file.overwrite_scope());
        }
    }

    for PendingFile { pending, visible, .. } in hidden {
        match std::fs::rename(pending, visible) {
            // Another committer of the same checkpoint was faster.
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            renamed => renamed.map_err(|e| file_error("rename to its final name", pending, &e))?,
        }
    }

    // Remove the old files only now, when a query that reads the overwritten table has finished reading.
    replaced.iter().try_for_each(|(directory, own_prefix)| remove_overwritten(directory, own_prefix))?;
    let mut directories: Vec<&Path> = files.iter().filter_map(|file| file.visible.parent()).collect();
    directories.dedup();
    sync_all(&directories)?;
    stale_files.iter().try_for_each(StaleFiles::remove)?;
    for (marker, _) in files.iter().filter(|file| file.last).filter_map(PendingFile::marker) {
        remove(&marker)?;
    }
    Ok(partitions)
}

impl FileCommitter {
    /// Commits files, and writes the success files of the partitions that they complete.
    pub(super) fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        commit_files(committables)?.iter().try_for_each(write_success_file)
    }

    /// Commits files, and removes the other hidden files of earlier attempts, except for those in `held`.
    pub(super) fn commit_and_clean_up(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        let complete = commit_files(committables)?;

        let mut held_names = BTreeSet::new();
        for bytes in held {
            if let FileCommittable::File(file) = decode(bytes)? {
                held_names.extend(file.pending.file_name().map(|name| name.to_string_lossy().into_owned()));
            }
        }

        let prefix = format!(".part-{}-{}-", short_chain_id(chain_id), self.uid_hash);
        let is_leftover = |name: &str| is_stale_part(name, &prefix, attempt) && !held_names.contains(name);
        remove_leftovers(&self.directory, &is_leftover)?;

        complete.iter().try_for_each(write_success_file)
    }
}

/// Removes a directory's visible files, except for those with the prefix `own_prefix`.
fn remove_overwritten(directory: &Path, own_prefix: &str) -> OperatorResult<()> {
    let entries = std::fs::read_dir(directory).map_err(|e| file_error("list directory", directory, &e))?;
    for entry in entries {
        let entry = entry.map_err(|e| file_error("list directory", directory, &e))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_visible = !name.starts_with(['.', '_']) && entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_visible && !name.starts_with(own_prefix) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Removes the files whose names match `is_leftover`, including those in partition directories.
fn remove_leftovers(directory: &Path, is_leftover: &dyn Fn(&str) -> bool) -> OperatorResult<()> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(file_error("list directory", directory, &e)),
    };
    for entry in entries {
        let entry = entry.map_err(|e| file_error("list directory", directory, &e))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if is_leftover(&name) {
            remove(&entry.path())?;
        } else if name.contains('=') && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_leftovers(&entry.path(), is_leftover)?;
        }
    }
    Ok(())
}

/// Extends a commit marker's length to `checkpoint`, unless it is already longer.
fn advance_marker(marker: &Path, checkpoint: CheckpointId) -> OperatorResult<()> {
    let opened = File::options().write(true).create(true).truncate(false).open(marker);
    let lengthened = opened.and_then(|file| match file.metadata()?.len() {
        length if length >= checkpoint => Ok(()),
        _ => file.set_len(checkpoint),
    });
    lengthened.map_err(|e| file_error("update the commit marker", marker, &e))
}

fn remove(path: &Path) -> OperatorResult<()> {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(file_error("remove", path, &e)),
        _ => Ok(()),
    }
}

/// Whether a file is named `<prefix><subtask>-a<attempt>-…`, and was written before `attempt`.
pub(super) fn is_stale_part(name: &str, prefix: &str, attempt: Option<u32>) -> bool {
    name.strip_prefix(prefix).is_some_and(|rest| is_stale_output(parse_attempt(rest), attempt))
}

/// Parses the attempt number from the file name suffix `<subtask>-a<attempt>-…`.
fn parse_attempt(rest: &str) -> Option<u32> {
    rest.split('-').nth(1)?.strip_prefix('a')?.parse().ok()
}

/// A deserialized committable.
#[derive(Deserialize)]
#[serde(untagged)]
enum FileCommittable {
    File(PendingFile),
    Partition(CompletePartition),
    Stale(StaleFiles),
}

fn decode(bytes: &[u8]) -> OperatorResult<FileCommittable> {
    serde_json::from_slice(bytes).map_err(|e| {
        OperatorError::fatal(format!("cannot deserialize a pending file in the checkpoint: {e}"))
    })
}

/// Writes a partition's success file, unless another writer still has uncommitted rows in the partition, as
/// it may after a restore. That writer writes the success file later.
fn write_success_file(CompletePartition { complete, writer }: &CompletePartition) -> OperatorResult<()> {
    let directory = complete.parent().unwrap_or(complete);
    let own_prefix = format!(".part-{writer}-");
    let sink_prefix = writer.rsplit_once('-').map_or("", |(sink, _)| sink);
    if is_remote(complete) {
        return uploads::write_success_file(complete, writer);
    }

    let sink_prefix = format!(".part-{sink_prefix}-");
    let entries = match std::fs::read_dir(directory) {
        // The partition directory was removed.
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|e| file_error("list directory", directory, &e))?,
    };
    for entry in entries {
        let name = entry.map_err(|e| file_error("list directory", directory, &e))?.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(&sink_prefix) && !name.starts_with(&own_prefix) {
            return Ok(());
        }
    }
    File::create(complete)
        .and_then(|file| file.sync_all())
        .map_err(|e| file_error("create", complete, &e))?;
    sync_directory(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwrite_interrupted_after_the_rename_removes_the_old_files_once() {
        let directory = tempfile::tempdir().unwrap();
        let other = directory.path().join("other.csv");
        let file = PendingFile {
            pending: directory.path().join(".part-chain-uid-0-1-0"),
            visible: directory.path().join("part-chain-uid-0-1-0"),
            marked: true,
            last: true,
            replaces: true,
        };
        let committables = [serde_json::to_vec(&file).unwrap()];
        create_marker(directory.path(), "chain-uid-0").unwrap();
        std::fs::write(&file.visible, "new").unwrap();
        std::fs::write(&other, "old").unwrap();

        commit_files(&committables).unwrap();
        assert!(file.visible.exists() && !other.exists());

        std::fs::write(&other, "written after the overwrite").unwrap();
        commit_files(&committables).unwrap();
        assert!(other.exists());
    }
}
