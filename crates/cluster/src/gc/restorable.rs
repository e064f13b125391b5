//! Lists the complete savepoints and checkpoints from which a new job can be restored, whichever job wrote
//! them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;

use super::files::{self, modified_ms};

/// The file that is written last, and marks a checkpoint as complete.
const METADATA_FILE_NAME: &str = "_metadata";

/// A complete savepoint or checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RestorePoint {
    /// The directory of the savepoint or checkpoint.
    pub path: PathBuf,
    /// Whether it is a savepoint.
    pub is_savepoint: bool,
    /// When it was completed, milliseconds since 1970.
    pub completed_ms: i64,
    /// The name of the job that wrote it; empty if that is unreadable.
    pub job: String,
}

/// Lists up to `limit` restore points, newest first. A missing directory has none. `known_savepoints` may be in any
/// directory, and may have been deleted.
///
/// # Errors
/// When a directory cannot be listed.
pub(crate) fn restorable(
    checkpoints: Option<&Path>,
    savepoints: Option<&Path>,
    mut known_savepoints: BTreeSet<PathBuf>,
    limit: usize,
) -> io::Result<Vec<RestorePoint>> {
    let mut found = Vec::new();
    for checkpoint in checkpoints.map(files::list).transpose()?.into_iter().flatten() {
        if let Some(file) = checkpoint.files.iter().find(|file| file.name == METADATA_FILE_NAME) {
            found.push((file.modified_ms, checkpoint.path, false));
        }
    }

    let directories = savepoints.map(files::entries).transpose()?.into_iter().flatten();
    for (name, _) in directories.filter(|(_, metadata)| metadata.kind == Kind::Directory) {
        known_savepoints.insert(savepoints.unwrap_or(Path::new("")).join(name));
    }
    for path in known_savepoints {
        if let Ok(metadata) = disk::about(&path.join(METADATA_FILE_NAME)) {
            found.push((modified_ms(&metadata), path, true));
        }
    }

    found.sort_by(|a, b| b.cmp(a));
    found.truncate(limit);
    let with_name = |(completed_ms, path, is_savepoint): (i64, PathBuf, bool)| {
        let text = disk::read_to_string(&path.join(METADATA_FILE_NAME)).unwrap_or_default();
        let job = Manifest::decode(&text).map(|manifest| manifest.job).unwrap_or_default();
        RestorePoint { path, is_savepoint, completed_ms, job }
    };
    Ok(found.into_iter().map(with_name).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_restore_points_are_listed_newest_first() {
        let directory = tempfile::tempdir().expect("a directory");
        let checkpoints = directory.path().join("c");
        let savepoints = directory.path().join("s");
        let chain_directory = checkpoints.join("0123456789abcdef0123456789abcdef");
        let all = [
            chain_directory.join("chk-1"),
            chain_directory.join("chk-2"),
            savepoints.join("savepoint-a"),
            savepoints.join("b"),
        ];

        for path in &all {
            std::fs::create_dir_all(path).expect("a directory");
        }
        for (at, path) in [&all[0], &all[2]].into_iter().enumerate() {
            let file = std::fs::File::create(path.join(METADATA_FILE_NAME)).expect("a file");
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(at as u64 + 1);
            file.set_modified(time).expect("a time");
        }

        let find = |limit| {
            restorable(Some(&checkpoints), Some(&savepoints), BTreeSet::new(), limit).expect("a list")
        };
        let found: Vec<_> =
            find(9).into_iter().map(|point| (point.path, point.is_savepoint, point.completed_ms)).collect();
        assert_eq!(found, [(all[2].clone(), true, 2_000), (all[0].clone(), false, 1_000)]);
        assert_eq!(find(1).len(), 1);

        let nowhere = directory.path().join("nowhere");
        assert_eq!(
            restorable(Some(&nowhere), None, BTreeSet::from([nowhere.clone()]), 9)
                .expect("a missing directory is not an error"),
            []
        );
    }
}
