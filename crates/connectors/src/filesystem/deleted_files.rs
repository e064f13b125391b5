//! Finds the files that a job has read, and that no longer exist. A backfill would delete their rows from the sink.

use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::backfill::SourceProgress;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::file::files;
use streamkeeper_types::ConnectorError;

use super::relocation::root;
use super::shares::{FileNameHash, FileShare, name_hash};
use super::source::FileEnumeratorState;

/// Describes the deleted files of the table at `path`, if there are any.
pub(super) fn describe(
    table: &str,
    path: &Path,
    sources: &[SourceProgress],
) -> OperatorResult<Option<String>> {
    let new_root = root(path);
    for source in sources.iter().filter(|source| source.table.as_ref().is_none_or(|name| name == table)) {
        for (old_root, mut missing) in known_files(source)? {
            // A renamed table is recognized by its directory.
            if source.table.is_none() && old_root != new_root {
                continue;
            }

            let known_count = missing.len();
            remove_existing(&mut missing, &new_root, path)?;
            // A file that the new path merely excludes is left out on purpose.
            remove_existing(&mut missing, &old_root, &old_root)?;
            if !missing.is_empty() {
                let directory = old_root.display();
                return Ok(Some(format!(
                    "{directory} lacks {} of the {known_count} files that the job has read",
                    missing.len()
                )));
            }
        }
    }
    Ok(None)
}

/// The files that a source has discovered, by their root directory. A source of another connector has none.
fn known_files(source: &SourceProgress) -> OperatorResult<BTreeMap<PathBuf, HashSet<FileNameHash>>> {
    let mut files: BTreeMap<PathBuf, HashSet<FileNameHash>> = BTreeMap::new();
    let mut unassigned = Vec::new();
    match source.enumerator.as_deref().and_then(|state| serde_json::from_slice(state).ok()) {
        Some(FileEnumeratorState::Files { known, .. }) => {
            let names = known.paths().iter().map(|path| name_hash(&known.root, path)).collect();
            files.insert(known.root, names);
        }
        Some(FileEnumeratorState::Splits(splits)) => unassigned.extend(splits),
        None => return Ok(files),
    }

    for split in source.splits.iter().chain(&unassigned) {
        if let Some(share) = FileShare::of(split)? {
            files.entry(share.root).or_default().extend(share.known);
        }
    }
    Ok(files)
}

/// Removes the files at `path` from `names`, which are relative to `root`.
fn remove_existing(names: &mut HashSet<FileNameHash>, root: &Path, path: &Path) -> OperatorResult<()> {
    if names.is_empty() {
        return Ok(());
    }

    let existing = match files::list(path) {
        // A glob matches no file.
        Err(ConnectorError::InvalidTable(_)) => Vec::new(),
        Err(ConnectorError::Io { reason, .. }) if reason.kind() == ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(OperatorError::fatal)?,
    };
    for file in existing {
        names.remove(&name_hash(root, &file.path));
    }
    Ok(())
}
