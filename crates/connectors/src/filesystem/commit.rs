//! Commits the files of a checkpoint exactly once.
//!
//! A file is committed by renaming it. After that, consumers may remove it at any time. A restore repeats all
//! commits of its checkpoint, and may find neither the hidden nor the visible file: either it was committed
//! and removed, or it was lost before the commit. The **commit marker**, a hidden file per subtask,
//! distinguishes the two cases. Before the first of a checkpoint's files is renamed, the marker's length is
//! set to the checkpoint id. That needs no space on a full disk, and is as durable as the renames that follow
//! in the same directory. A writer's last commit removes the marker.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::sink::{Committable, Committer};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::is_remote;

use super::partition_commit::CompletePartition;
use super::sync::sync_all;
use super::uploads;

/// A closed file that is not visible yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingFile {
    pub(super) pending: PathBuf,
    pub(super) visible: PathBuf,
    /// Its writer has a mark; older checkpoints know of none.
    #[serde(default)]
    pub(super) marked: bool,
    /// Nothing of its writer follows: its commit removes the mark.
    #[serde(default)]
    pub(super) last: bool,
    /// Files of other runs in its directory are removed when it appears.
    #[serde(default)]
    pub(super) replaces: bool,
}

pub(super) struct FileCommitter {
    pub(super) directory: PathBuf,
    pub(super) uid_hash: String,
}

/// The first 16 characters of the lineage: enough to tell runs apart in a name.
pub(super) fn short(lineage: &str) -> &str {
    lineage.get(..16).unwrap_or(lineage)
}

pub(super) fn failed(action: &str, path: &Path, error: &io::Error) -> OperatorError {
    OperatorError::io(format!("cannot {action} {}", path.display()), error)
}

pub(super) fn sync_directory(directory: &Path) -> OperatorResult<()> {
    File::open(directory).and_then(|d| d.sync_all()).map_err(|e| failed("sync directory", directory, &e))
}

fn exists(path: &Path) -> OperatorResult<bool> {
    path.try_exists().map_err(|e| failed("access", path, &e))
}

/// The mark of the writer whose files are named `part-<writer>-…`.
pub(super) fn mark_of(directory: &Path, writer: &str) -> PathBuf {
    directory.join(format!(".committed-{writer}"))
}

/// Sees to it that a writer has a mark, of whatever length.
pub(super) fn make_mark(directory: &Path, writer: &str) -> OperatorResult<()> {
    let mark = mark_of(directory, writer);
    let made = File::options().write(true).create(true).truncate(false).open(&mark);
    made.map(drop).map_err(|e| failed("create", &mark, &e))
}

impl PendingFile {
    /// Its writer's mark, and the checkpoint that holds the file: both are in its name, `part-<writer>-<checkpoint>-<number>`.
    fn mark(&self) -> Option<(PathBuf, CheckpointId)> {
        let mut parts = self.visible.file_name()?.to_str()?.strip_prefix("part-")?.rsplitn(3, '-');
        let (_, checkpoint, writer) = (parts.next()?, parts.next()?, parts.next()?);
        Some((mark_of(self.visible.parent()?, writer), checkpoint.parse().ok()?))
    }

    /// The directory whose other files it takes the place of, and how the names of those begin that stay: the files of its sink.
    fn replaced(&self) -> Option<(&Path, String)> {
        let name = self.visible.file_name()?.to_str()?;
        let ours = name.split('-').take(3).map(|part| format!("{part}-")).collect();
        self.replaces.then_some((self.visible.parent()?, ours))
    }

    /// Whether it is hidden still. If it is not, it was committed.
    fn is_hidden(&self) -> OperatorResult<bool> {
        let Self { pending, visible, .. } = self;
        if exists(pending)? {
            // Whoever commits the same checkpoint renames between two looks.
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
            self.check_taken()?;
        }
        Ok(false)
    }

    /// Neither of its names is there: whether it had been shown.
    fn check_taken(&self) -> OperatorResult<()> {
        let names = format!("neither {} nor {} exists", self.pending.display(), self.visible.display());
        let Some((mark, checkpoint)) = self.mark() else {
            return Err(OperatorError::fatal(format!(
                "{names}, and the latter is not a file sink's file name"
            )));
        };
        let shown = match std::fs::metadata(&mark) {
            Ok(found) => Some(found.len()),
            Err(e) if e.kind() == ErrorKind::NotFound => None,
            Err(e) => return Err(failed("read", &mark, &e)),
        };
        let directory = self.visible.parent().unwrap_or(&self.visible);
        match shown {
            Some(shown) if shown >= checkpoint => {}
            _ if !exists(directory)? => {
                let directory = directory.display();
                return Err(OperatorError::missing(format!("{names}: directory {directory} is missing")));
            }
            None if self.last => {}
            _ if !self.marked => tracing::warn!(
                "{names}: assuming that it was removed after it was committed; the checkpoint is \
                 from a version without commit markers"
            ),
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
                    mark.display()
                )));
            }
        }
        Ok(())
    }
}

/// Shows files. Returns the partitions that are complete with them.
fn show(committables: &[Committable]) -> OperatorResult<Vec<CompletePartition>> {
    let (mut files, mut partitions) = (Vec::new(), Vec::new());
    for bytes in committables {
        match decode(bytes)? {
            FileCommittable::File(file) => files.push(file),
            FileCommittable::Partition(partition) => partitions.push(partition),
        }
    }
    let mut hidden = Vec::with_capacity(files.len());
    for file in &files {
        if file.is_hidden()? {
            hidden.push(file);
        }
    }
    let mut marks: BTreeMap<PathBuf, CheckpointId> = BTreeMap::new();
    for (mark, checkpoint) in hidden.iter().filter(|file| file.marked).filter_map(|file| file.mark()) {
        let latest = marks.entry(mark).or_default();
        *latest = checkpoint.max(*latest);
    }
    marks.iter().try_for_each(|(mark, checkpoint)| lengthen(mark, *checkpoint))?;
    let mut replaced: BTreeMap<&Path, String> = hidden.iter().filter_map(|file| file.replaced()).collect();
    // The last commit removes its marker after the old files, so a remaining marker means that it was interrupted.
    for file in files.iter().filter(|file| file.replaces && file.last) {
        if let Some((mark, _)) = file.mark()
            && exists(&mark)?
        {
            replaced.extend(file.replaced());
        }
    }
    for PendingFile { pending, visible, .. } in hidden {
        match std::fs::rename(pending, visible) {
            // Another committer of the same checkpoint was faster.
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            renamed => renamed.map_err(|e| failed("rename to its final name", pending, &e))?,
        }
    }
    // What a query reads of the table that it replaces has been read by now.
    replaced.iter().try_for_each(|(directory, ours)| remove_others(directory, ours))?;
    let mut directories: Vec<&Path> = files.iter().filter_map(|file| file.visible.parent()).collect();
    directories.dedup();
    sync_all(&directories)?;
    for (mark, _) in files.iter().filter(|file| file.last).filter_map(PendingFile::mark) {
        remove(&mark)?;
    }
    Ok(partitions)
}

impl Committer for FileCommitter {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        show(committables)?.iter().try_for_each(tell)
    }

    fn recover(
        &self,
        lineage: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        self.end_all(lineage, attempt, committables, &[])
    }

    fn conclude(
        &self,
        lineage: &str,
        attempt: u32,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        self.end_all(lineage, Some(attempt), committables, held)
    }
}

impl FileCommitter {
    /// Shows files, and removes all others of earlier attempts that are hidden, but for those that are held.
    pub(super) fn end_all(
        &self,
        lineage: &str,
        attempt: Option<u32>,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        let complete = show(committables)?;
        let mut kept = BTreeSet::new();
        for bytes in held {
            if let FileCommittable::File(file) = decode(bytes)? {
                kept.extend(file.pending.file_name().map(|name| name.to_string_lossy().into_owned()));
            }
        }
        let prefix = format!(".part-{}-{}-", short(lineage), self.uid_hash);
        let is_left = |name: &str| {
            let is_earlier = name.strip_prefix(&prefix).is_some_and(|rest| {
                attempt.is_none_or(|attempt| attempt_of(rest).is_none_or(|earlier| earlier < attempt))
            });
            is_earlier && !kept.contains(name)
        };
        remove_left(&self.directory, &is_left)?;
        complete.iter().try_for_each(tell)
    }
}

/// Removes the files that can be seen in a directory, but for those whose names begin so.
fn remove_others(directory: &Path, ours: &str) -> OperatorResult<()> {
    let entries = std::fs::read_dir(directory).map_err(|e| failed("list directory", directory, &e))?;
    for entry in entries {
        let entry = entry.map_err(|e| failed("list directory", directory, &e))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_seen = !name.starts_with(['.', '_']) && entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_seen && !name.starts_with(ours) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Removes files by their names, also in the directories of partitions.
fn remove_left(directory: &Path, is_left: &dyn Fn(&str) -> bool) -> OperatorResult<()> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(failed("list directory", directory, &e)),
    };
    for entry in entries {
        let entry = entry.map_err(|e| failed("list directory", directory, &e))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if is_left(&name) {
            remove(&entry.path())?;
        } else if name.contains('=') && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_left(&entry.path(), is_left)?;
        }
    }
    Ok(())
}

/// Makes a mark so long, unless it is longer.
fn lengthen(mark: &Path, checkpoint: CheckpointId) -> OperatorResult<()> {
    let opened = File::options().write(true).create(true).truncate(false).open(mark);
    let lengthened = opened.and_then(|file| match file.metadata()?.len() {
        known if known >= checkpoint => Ok(()),
        _ => file.set_len(checkpoint),
    });
    lengthened.map_err(|e| failed("update the commit marker", mark, &e))
}

fn remove(path: &Path) -> OperatorResult<()> {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(failed("remove", path, &e)),
        _ => Ok(()),
    }
}

/// The attempt in `<subtask>-a<attempt>-…`.
pub(super) fn attempt_of(rest: &str) -> Option<u32> {
    rest.split('-').nth(1)?.strip_prefix('a')?.parse().ok()
}

/// A deserialized committable.
#[derive(Deserialize)]
#[serde(untagged)]
enum FileCommittable {
    File(PendingFile),
    Partition(CompletePartition),
}

fn decode(bytes: &[u8]) -> OperatorResult<FileCommittable> {
    serde_json::from_slice(bytes).map_err(|e| {
        OperatorError::fatal(format!("cannot deserialize a pending file in the checkpoint: {e}"))
    })
}

/// Writes the file that says that a partition is complete. After a restore another writer may have rows of it that cannot be seen yet: then it
/// is that one's to tell.
fn tell(CompletePartition { complete, writer }: &CompletePartition) -> OperatorResult<()> {
    let directory = complete.parent().unwrap_or(complete);
    let (own, of_sink) = (format!(".part-{writer}-"), writer.rsplit_once('-').map_or("", |(sink, _)| sink));
    if is_remote(complete) {
        return uploads::tell(complete, writer);
    }
    let of_sink = format!(".part-{of_sink}-");
    let entries = match std::fs::read_dir(directory) {
        // It has been taken away.
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|e| failed("list directory", directory, &e))?,
    };
    for entry in entries {
        let name = entry.map_err(|e| failed("list directory", directory, &e))?.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(&of_sink) && !name.starts_with(&own) {
            return Ok(());
        }
    }
    File::create(complete).and_then(|file| file.sync_all()).map_err(|e| failed("create", complete, &e))?;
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
            pending: directory.path().join(".part-lineage-uid-0-1-0"),
            visible: directory.path().join("part-lineage-uid-0-1-0"),
            marked: true,
            last: true,
            replaces: true,
        };
        let committables = [serde_json::to_vec(&file).unwrap()];
        make_mark(directory.path(), "lineage-uid-0").unwrap();
        std::fs::write(&file.visible, "new").unwrap();
        std::fs::write(&other, "old").unwrap();

        show(&committables).unwrap();
        assert!(file.visible.exists() && !other.exists());

        std::fs::write(&other, "written after the overwrite").unwrap();
        show(&committables).unwrap();
        assert!(other.exists());
    }
}
