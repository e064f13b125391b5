//! Names the uncommitted files of one sink subtask, in all its directories, and builds their committables.
//!
//! Invariant: no name is used twice, however often a partition is closed and reopened. Hidden files and
//! objects are numbered per subtask, and visible files per directory and checkpoint.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::api::sink::Committable;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::is_remote;
use streamkeeper_files::upload::PendingUpload;

use super::commit::{PendingFile, create_marker};
use super::contents::{DirectoryContents, StaleFiles};
use super::sync::sync_all;
use super::uploads::PendingObject;

/// A complete file that is not yet visible.
pub(super) enum ClosedFile {
    File { path: PathBuf, is_synced: bool },
    Upload(PendingUpload),
}

/// The directory that an `INSERT OVERWRITE` must empty, even if it writes no file whose commit would do so.
pub(super) struct Overwrite {
    pub(super) contents: DirectoryContents,
    /// The name prefix of the files of all the sink's subtasks.
    pub(super) own_prefix: String,
}

/// The files that a subtask has closed since the last checkpoint.
pub(super) struct PendingFiles {
    /// The writer's name: `<chain>-<uid hash>-<subtask>`.
    pub(super) writer: String,
    /// Distinguishes this writer's files from the files of a zombie writer of the same subtask.
    incarnation: String,
    overwrites: bool,
    sequence: u64,
    by_directory: BTreeMap<PathBuf, Vec<ClosedFile>>,
    file_count: usize,
    has_finished: bool,
    /// The files that the next commit deletes.
    pub(super) stale_files: Option<StaleFiles>,
    /// Set in the first subtask of an `INSERT OVERWRITE`, until its last commit.
    pub(super) overwrite: Option<Overwrite>,
}

impl PendingFiles {
    pub(super) fn new(writer: String, incarnation: String, overwrites: bool) -> Self {
        let by_directory = BTreeMap::new();
        Self {
            writer,
            incarnation,
            overwrites,
            sequence: 0,
            by_directory,
            file_count: 0,
            has_finished: false,
            stale_files: None,
            overwrite: None,
        }
    }

    /// Allocates a unique name for a new file.
    pub(super) fn next_name(&mut self) -> String {
        self.sequence += 1;
        format!("part-{}-{}-{}", self.writer, self.incarnation, self.sequence - 1)
    }

    pub(super) fn add(&mut self, directory: &Path, file: ClosedFile) {
        self.by_directory.entry(directory.to_owned()).or_default().push(file);
        self.file_count += 1;
    }

    pub(super) fn count(&self) -> usize {
        self.file_count
    }

    /// Marks the end of the input, so that the next committables are the last.
    pub(super) fn finish(&mut self) {
        self.has_finished = true;
    }

    /// Syncs the local files, their directory entries and the commit markers. All must be as durable as the
    /// checkpoint that refers to them.
    fn sync(&self) -> OperatorResult<()> {
        let mut paths = Vec::new();
        let mut directories = Vec::new();
        for (directory, files) in self.by_directory.iter().filter(|(directory, _)| !is_remote(directory)) {
            create_marker(directory, &self.writer)?;
            directories.push(directory.as_path());
            paths.extend(files.iter().filter_map(|file| match file {
                ClosedFile::File { path, is_synced: false } => Some(path.as_path()),
                _ => None,
            }));
        }
        paths.append(&mut directories);
        sync_all(&paths)
    }

    /// Makes all files durable, and hands them over to a checkpoint.
    pub(super) fn take_committables(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        if let Some(overwrite) = self.overwrite.take_if(|_| self.has_finished)
            && self.file_count == 0
        {
            self.stale_files = Some(overwrite.contents.stale_files()?.except(&overwrite.own_prefix));
        }

        self.sync()?;
        let writer = &self.writer;
        let last = self.has_finished;
        let replaces = self.overwrites;
        let failed = |e| OperatorError::fatal(format!("cannot serialize a file name: {e}"));
        let mut committables = Vec::with_capacity(std::mem::take(&mut self.file_count));
        for (directory, files) in std::mem::take(&mut self.by_directory) {
            for (index, file) in files.into_iter().enumerate() {
                let stored = match file {
                    ClosedFile::Upload(object) => {
                        let writer = writer.clone();
                        let pending = PendingObject { object, checkpoint, writer, last, replaces };
                        if last && committables.is_empty() {
                            pending.ensure_marker()?;
                        }
                        serde_json::to_vec(&pending)
                    }
                    ClosedFile::File { path: pending, .. } => {
                        let visible = directory.join(format!("part-{writer}-{checkpoint}-{index}"));
                        serde_json::to_vec(&PendingFile { pending, visible, marked: true, last, replaces })
                    }
                };
                committables.push(stored.map_err(failed)?);
            }
        }

        if let Some(stale_files) = self.stale_files.take() {
            committables.push(serde_json::to_vec(&stale_files).map_err(failed)?);
        }
        Ok(committables)
    }
}
