//! Distinguishes a lost upload from an object that a consumer has removed. In both cases, a restore finds
//! neither the upload nor the object.
//!
//! Each writer has a hidden object, its **commit marker**, which records a checkpoint id after the last of that
//! checkpoint's uploads is completed. A writer's last commit removes it. Only the marker proves a commit, so a
//! missing object that it does not cover counts as lost.
//!
//! Invariant: the commit marker never covers a checkpoint with an upload that was found to be lost, so every
//! restore reports that loss again.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;

use super::commit::file_error;

/// The commit marker of one writer, as it was before the current commit.
pub(super) struct CommitMarker {
    path: PathBuf,
    /// The latest checkpoint of the current commit.
    checkpoint: CheckpointId,
    is_last: bool,
    committed: CheckpointId,
}

/// Creates a commit marker, if there is none. The marker must exist before the writer's last commit, because
/// a restore takes its absence to mean that this commit is complete.
pub(super) fn ensure_marker(path: &Path) -> OperatorResult<()> {
    if read(path)?.is_some() { Ok(()) } else { write(path, "0".to_owned()) }
}

impl CommitMarker {
    /// Reads a writer's marker before the commit of `checkpoint`.
    pub(super) fn load(path: PathBuf, checkpoint: CheckpointId, is_last: bool) -> OperatorResult<Self> {
        let stored = read(&path)?.and_then(|text| text.trim().parse().ok());
        let committed = stored.unwrap_or(if is_last { checkpoint } else { 0 });
        Ok(Self { path, checkpoint, is_last, committed })
    }

    /// The path of a second marker, in which release 0.2.0 recorded the start of a commit.
    fn obsolete_start_marker(&self) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(".started");
        path.into()
    }

    /// Verifies that a missing object without a pending upload was committed and then removed by a consumer.
    pub(super) fn check_was_consumed(&self, object: &Path, checkpoint: CheckpointId) -> OperatorResult<()> {
        if checkpoint <= self.committed {
            return Ok(());
        }

        Err(OperatorError::fatal(format!(
            "neither {} nor its upload exists: rows of the completed checkpoint {checkpoint} were lost before \
             they were committed (did a lifecycle rule of the bucket abort the upload?), unless a consumer \
             removed the object during an interrupted commit. To resume without it, write the text {} into \
             the object {}",
            object.display(),
            self.checkpoint,
            self.path.display()
        )))
    }

    /// Records that all uploads up to the checkpoint are complete.
    pub(super) fn finish(&self) -> OperatorResult<()> {
        if self.is_last {
            remove(&self.path)?;
            return remove(&self.obsolete_start_marker());
        }
        if self.committed >= self.checkpoint {
            Ok(())
        } else {
            write(&self.path, self.checkpoint.to_string())
        }
    }
}

fn read(marker: &Path) -> OperatorResult<Option<String>> {
    match disk::read_to_string(marker) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", marker, &error)),
    }
}

fn write(marker: &Path, text: String) -> OperatorResult<()> {
    disk::write_remote(marker, text).map_err(|error| file_error("write", marker, &error))
}

fn remove(marker: &Path) -> OperatorResult<()> {
    disk::remove_file(marker).map_err(|error| file_error("remove", marker, &error))
}
