//! Identifies a table's files, so that a job can resume after the table has moved to another directory.
//!
//! Invariant: two files are the same if they have the same name relative to the table's path and the same
//! leading bytes; empty files never match. S3 objects are not compared: if the table is or was in S3, each
//! file is resumed at its old location.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::source::Split;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::files::{InputFile, is_glob};

use super::digest::{CHECKSUM_BUDGET_BYTES, FileDigest};
use super::source::{FileRange, decode_split, encode_split};
use super::version::{FINGERPRINT_BYTES, PrefixChecksum, prefix_checksum};

/// Fingerprints of files, by name relative to a root directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileFingerprints {
    /// The table's path.
    path: PathBuf,
    pub(super) root: PathBuf,
    files: BTreeMap<PathBuf, PrefixChecksum>,
    /// The digests of the files that their fingerprints do not cover.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    contents: BTreeMap<PathBuf, FileDigest>,
}

/// The digests of remote files, from one listing of their common directory.
fn object_digests(files: &[InputFile]) -> std::io::Result<BTreeMap<PathBuf, FileDigest>> {
    let Some(first) = files.first().filter(|file| is_remote(&file.path)) else { return Ok(BTreeMap::new()) };
    let is_common = |directory: &&Path| files.iter().all(|file| file.path.starts_with(directory));
    let objects = match first.path.ancestors().find(is_common) {
        Some(directory) if files.len() > 1 => disk::all_below(directory)?,
        _ => vec![(first.path.clone(), disk::about(&first.path)?)],
    };
    Ok(objects.into_iter().map(|(path, object)| (path, FileDigest::of_tag(object.tag.as_deref()))).collect())
}

/// The directory to which file names are relative: the table's directory, the parent of its single file, or
/// the part of a glob before the first wildcard.
pub(super) fn root(path: &Path) -> PathBuf {
    let parent = |path: &Path| path.parent().map(Path::to_path_buf).unwrap_or_default();
    if path.exists() {
        return if path.is_dir() { path.to_owned() } else { parent(path) };
    }
    let fixed = path.ancestors().find(|ancestor| !is_glob(ancestor));
    if is_glob(path) { fixed.map(Path::to_path_buf).unwrap_or_default() } else { path.to_owned() }
}

impl FileFingerprints {
    /// Fingerprints the files of the table at `path`.
    pub(super) fn compute(path: &Path, files: &[InputFile]) -> OperatorResult<Self> {
        let mut fingerprints = Self { path: path.to_owned(), root: root(path), ..Self::default() };
        fingerprints.add_all(files)?;
        Ok(fingerprints)
    }

    /// The path and the digest of each file.
    pub(super) fn digests(&self) -> Vec<(PathBuf, FileDigest)> {
        let mut digests = Vec::new();
        for (name, fingerprint) in &self.files {
            let digest = self.contents.get(name).copied().unwrap_or(FileDigest::of_fingerprint(*fingerprint));
            digests.push((self.root.join(name), digest));
        }
        digests
    }

    /// Whether the fingerprints were taken for the table path `path`, even if the files no longer exist.
    pub(super) fn is_for_path(&self, path: &Path) -> bool {
        self.path == path
    }

    fn add_all(&mut self, files: &[InputFile]) -> OperatorResult<()> {
        let objects = object_digests(files)
            .map_err(|error| OperatorError::io(format!("cannot list {}", self.path.display()), &error))?;

        let mut budget_bytes = CHECKSUM_BUDGET_BYTES;
        for InputFile { path, .. } in files {
            let read_error =
                |error| OperatorError::recoverable(format!("cannot read {}: {error}", path.display()));
            let fingerprint = prefix_checksum(path, FINGERPRINT_BYTES).map_err(read_error)?;
            let digest = if fingerprint.0 == FINGERPRINT_BYTES {
                FileDigest::of_file(path, &mut budget_bytes).map_err(read_error)?
            } else {
                objects.get(path).copied()
            };

            let name = path.strip_prefix(&self.root).unwrap_or(path).to_owned();
            match digest {
                Some(digest) => self.contents.insert(name.clone(), digest),
                None => self.contents.remove(&name),
            };
            self.files.insert(name, fingerprint);
        }
        Ok(())
    }

    /// Whether the file `name` below `root` matches its fingerprint.
    fn matches_fingerprint(&self, root: &Path, name: &Path) -> bool {
        let fingerprint = self.files.get(name).filter(|(bytes, _)| *bytes > 0);
        fingerprint.is_some_and(|fingerprint| {
            prefix_checksum(&root.join(name), fingerprint.0).is_ok_and(|actual| actual == *fingerprint)
        })
    }

    /// Relocates the table to `path`, which contains `files`. Returns the files that match no fingerprint.
    pub(super) fn move_to(&mut self, path: &Path, files: Vec<InputFile>) -> OperatorResult<Vec<InputFile>> {
        let root = root(path);
        let is_new = |file: &InputFile| {
            !file.path.strip_prefix(&root).is_ok_and(|name| self.matches_fingerprint(&root, name))
        };
        let new: Vec<InputFile> = files.into_iter().filter(is_new).collect();
        (self.path, self.root) = (path.to_owned(), root);
        self.add_all(&new)?;
        Ok(new)
    }

    /// Points a split to its file's location in the `relocated` table. A file that is not found there is
    /// resumed at its old location. Returns `None` if the file was empty and no longer exists.
    pub(super) fn relocate_split(&self, relocated: &Self, split: Split) -> OperatorResult<Option<Split>> {
        let range = decode_split(&split)?;
        let root = &relocated.root;
        let Ok(name) = range.path.strip_prefix(&self.root) else { return Ok(Some(split)) };
        if self.matches_fingerprint(root, name) {
            let moved = encode_split(&FileRange { path: root.join(name), ..range })?;
            return Ok(Some(Split { watermark: split.watermark, ..moved }));
        }
        if is_remote(&range.path) || range.path.exists() {
            return Ok(Some(split));
        }
        if self.files.get(name).is_some_and(|(bytes, _)| *bytes == 0) {
            return Ok(None);
        }
        Err(OperatorError::fatal(format!(
            "the checkpoint has a read position in {}, but the file is neither there nor at {} in \
             the table's path: restore it to one of these locations. Files are identified by their \
             relative name and their first bytes",
            range.path.display(),
            root.join(name).display()
        )))
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_formats::file::files;

    use super::*;

    #[test]
    fn table_root_is_the_directory_of_its_file_or_glob() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::write(at("a.csv"), "1\n").unwrap();
        assert_eq!(root(dir.path()), dir.path());
        assert_eq!(root(&at("a.csv")), dir.path());
        assert_eq!(root(&at("*.csv")), dir.path());
        assert_eq!(root(&at("2026-*/x?/a.csv")), dir.path());
        assert_eq!(root(&at("gone")), at("gone"));
    }

    #[test]
    fn moved_file_is_recognized_by_name_and_leading_bytes() {
        let old = tempfile::tempdir().unwrap();
        let new = tempfile::tempdir().unwrap();
        let write = |at: &Path, files: &[(&str, &str)]| {
            files.iter().for_each(|(name, text)| std::fs::write(at.join(name), text).unwrap());
        };
        write(
            old.path(),
            &[("moved", "1\n"), ("other", "2\n"), ("stays", "3\n"), ("gone", "4\n"), ("empty", "")],
        );

        let before = FileFingerprints::compute(old.path(), &files::list(old.path()).unwrap()).unwrap();
        for name in ["gone", "empty"] {
            std::fs::remove_file(old.path().join(name)).unwrap();
        }

        // A file may have grown meanwhile.
        write(new.path(), &[("moved", "1\n5\n"), ("other", "8\n"), ("new", "9\n"), ("empty", "7\n")]);
        let files = files::list(new.path()).unwrap();

        let mut after = before.clone();
        let unknown = after.move_to(new.path(), files.clone()).unwrap();
        let names: Vec<_> = unknown.iter().map(|file| file.path.file_name().unwrap()).collect();
        assert_eq!(names, ["empty", "new", "other"]);
        assert_eq!(after.clone().move_to(new.path(), files).unwrap(), []);

        let moved = |name: &str| {
            let path = old.path().join(name);
            let range = FileRange {
                path,
                start: 0,
                end: None,
                position: Some(2),
                version: None,
                is_transcoded: false,
            };
            let split = Split { watermark: 7, ..encode_split(&range).unwrap() };
            let Some(split) = before.relocate_split(&after, split)? else { return OperatorResult::Ok(None) };
            assert_eq!(split.watermark, 7);
            let FileRange { path, position, .. } = decode_split(&split)?;
            assert_eq!(position, Some(2));
            Ok(Some(path))
        };
        assert_eq!(moved("moved").unwrap(), Some(new.path().join("moved")));
        assert_eq!(moved("other").unwrap(), Some(old.path().join("other")));
        assert_eq!(moved("stays").unwrap(), Some(old.path().join("stays")));
        assert_eq!(moved("empty").unwrap(), None);
        assert!(moved("gone").unwrap_err().to_string().contains("restore it"));
    }
}
