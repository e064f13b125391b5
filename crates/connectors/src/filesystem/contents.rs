//! Truncates a table of files, or replaces its files in a resnapshot.
//!
//! A table's files are the visible ones in its directory and in its partition directories.
//!
//! Invariant: a replacement lists the old files by name in its checkpoint. So they are deleted only after that
//! checkpoint is durable, and a repeated commit cannot delete a later file.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::path::is_remote;

use super::commit::file_error;
use super::sync::sync_all;

/// Maximum number of files that a resnapshot replaces. Its first checkpoint lists them all.
const MAX_REPLACED_FILES: usize = 500_000;

pub(super) struct DirectoryContents {
    pub(super) directory: PathBuf,
    pub(super) partition_columns: usize,
}

/// A committable that deletes the files which a resnapshot replaces.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StaleFiles {
    stale: Vec<PathBuf>,
}

impl StaleFiles {
    /// Omits the files whose names have this prefix.
    pub(super) fn except(mut self, prefix: &str) -> Self {
        self.stale
            .retain(|path| !path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)));
        self
    }

    /// Deletes the files that still exist.
    pub(super) fn remove(&self) -> OperatorResult<()> {
        let Some(first) = self.stale.first() else { return Ok(()) };
        disk::remove_files(&self.stale).map_err(|error| {
            OperatorError::io(
                format!("cannot remove the table's old files, such as {}", first.display()),
                &error,
            )
        })?;
        if is_remote(first) {
            return Ok(());
        }

        let directories: BTreeSet<&Path> = self.stale.iter().filter_map(|file| file.parent()).collect();
        sync_all(&Vec::from_iter(directories.into_iter().filter(|directory| directory.exists())))
    }
}

impl DirectoryContents {
    /// Lists the table's files. Stops after the directory in which the total exceeds `limit`.
    fn list(&self, limit: usize) -> OperatorResult<Vec<PathBuf>> {
        let mut files = Vec::new();
        let mut directories = vec![(self.directory.clone(), 0)];
        while files.len() <= limit
            && let Some((directory, depth)) = directories.pop()
        {
            let entries = match disk::list(&directory) {
                Err(error) if error.kind() == ErrorKind::NotFound && !is_remote(&directory) => continue,
                entries => entries.map_err(|error| file_error("list", &directory, &error))?,
            };
            for (name, metadata) in entries {
                match metadata.kind {
                    Kind::File if !name.starts_with(['.', '_']) => files.push(directory.join(name)),
                    Kind::Directory if depth < self.partition_columns && name.contains('=') => {
                        directories.push((directory.join(name), depth + 1));
                    }
                    _ => {}
                }
            }
        }
        Ok(files)
    }

    pub(super) fn stale_files(&self) -> OperatorResult<StaleFiles> {
        let stale = self.list(MAX_REPLACED_FILES)?;
        if stale.len() > MAX_REPLACED_FILES {
            return Err(OperatorError::fatal(format!(
                "cannot replace the contents of {}: it has more than {MAX_REPLACED_FILES} files. Run TRUNCATE TABLE \
                 first, or choose a new 'path'",
                self.directory.display()
            )));
        }
        Ok(StaleFiles { stale })
    }
}

impl TableContents for DirectoryContents {
    fn has_rows(&self) -> OperatorResult<bool> {
        Ok(!self.list(0)?.is_empty())
    }

    fn truncate(&self) -> OperatorResult<()> {
        let path = &self.directory;
        let is_file = disk::try_is_file(path).map_err(|error| file_error("access", path, &error))?;
        if is_file || path.to_string_lossy().contains(['*', '?']) {
            return Err(OperatorError::fatal(format!(
                "cannot truncate {}: 'path' must be a directory, not a file or a glob",
                path.display()
            )));
        }

        loop {
            let stale = self.list(MAX_REPLACED_FILES)?;
            let is_complete = stale.len() <= MAX_REPLACED_FILES;
            StaleFiles { stale }.remove()?;
            if is_complete {
                return Ok(());
            }
        }
    }
}
