//! Finds the files that a job has read, and that were deleted or overwritten since. A backfill would delete their
//! rows from the sink.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::api::source::{SourceProgress, Split};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::files::{self, InputFile};
use streamkeeper_types::ConnectorError;

use super::digest::FileDigest;
use super::relocation::root;
use super::shares::{FileNameHash, FileShare, MAX_TAILS, name_hash};
use super::source::{FileEnumeratorState, decode_split};
use super::version::Version;

/// What a checkpoint records about the contents of a file.
#[derive(Default)]
struct KnownFile {
    version: Option<Version>,
    min_length: u64,
    digest: Option<FileDigest>,
    /// Whether the file may have been read, although it has neither a version nor a digest.
    may_be_evicted: bool,
}

impl KnownFile {
    fn matches(&self, file: &InputFile) -> std::io::Result<bool> {
        if file.length < self.min_length {
            return Ok(false);
        }

        let path = &file.path;
        match (self.digest, &self.version) {
            (_, Some(version)) if !version.is_current(path)? => Ok(false),
            (Some(digest), _) => digest.matches_file(path),
            (None, Some(Version::Tagged(_))) => Ok(is_remote(path)),
            (None, Some(Version::Begins(length, crc))) => Ok(self.min_length <= *length
                && FileDigest::of_fingerprint((*length, *crc)).matches_file(path)?),
            (None, None) => Ok(!self.may_be_evicted),
        }
    }
}

type KnownFiles = HashMap<FileNameHash, KnownFile>;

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
                    "{directory} lacks {} of the {known_count} files that the job has read, as they were \
                     deleted or overwritten, or cannot be shown to be unchanged",
                    missing.len()
                )));
            }
        }
    }
    Ok(None)
}

/// The files that a source has discovered, by their root directory. A source of another connector has none.
fn known_files(source: &SourceProgress) -> OperatorResult<BTreeMap<PathBuf, KnownFiles>> {
    let mut files: BTreeMap<PathBuf, KnownFiles> = BTreeMap::new();
    let mut unassigned = Vec::new();
    match source.enumerator.as_deref().and_then(|state| serde_json::from_slice(state).ok()) {
        Some(FileEnumeratorState::Files { known, .. }) => {
            let of_root = files.entry(known.root.clone()).or_default();
            for (path, digest) in known.digests() {
                let file = KnownFile { digest: Some(digest), ..KnownFile::default() };
                of_root.insert(name_hash(&known.root, &path), file);
            }
        }
        Some(FileEnumeratorState::Splits(splits)) => unassigned.extend(splits),
        None => return Ok(files),
    }

    for split in source.splits.iter().chain(&unassigned) {
        if let Some(share) = FileShare::of(split)? {
            let of_root = files.entry(share.root.clone()).or_default();
            let may_be_evicted = share.known.len() > 2 * MAX_TAILS;
            for name in share.known {
                let digest = share.digests.get(&name).copied();
                of_root.insert(name, KnownFile { digest, may_be_evicted, ..KnownFile::default() });
            }
            for payload in share.open {
                let range =
                    decode_split(&Split { id: split.id.clone(), payload, watermark: split.watermark })?;
                if range.position > Some(0) {
                    of_root.entry(name_hash(&share.root, &range.path)).or_default().version = range.version;
                }
            }
            for (name, tail) in share.tails {
                let min_length = tail.position.unwrap_or(0);
                let digest = share.digests.get(&name).copied();
                of_root.insert(name, KnownFile { version: tail.version, min_length, digest, may_be_evicted });
            }
        }
    }
    Ok(files)
}

/// Removes the unchanged files at `path` from `names`, which are relative to `root`.
fn remove_existing(names: &mut KnownFiles, root: &Path, path: &Path) -> OperatorResult<()> {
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
        let name = name_hash(root, &file.path);
        let Some(known) = names.get(&name) else { continue };
        let read_error = |error| OperatorError::io(format!("cannot read {}", file.path.display()), &error);
        if known.matches(&file).map_err(read_error)? {
            names.remove(&name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::version::{FINGERPRINT_BYTES, prefix_checksum};
    use super::*;

    #[test]
    fn unchanged_file_matches_only_if_the_checkpoint_covers_all_its_bytes() {
        let directory = tempfile::tempdir().unwrap();
        for (length, is_covered) in [(1023, true), (1024, false), (5000, false)] {
            let file = InputFile { path: directory.path().join("file"), length };
            std::fs::File::create(&file.path).unwrap().set_len(length).unwrap();
            let matches = |known: KnownFile| known.matches(&file).unwrap();

            // Release 0.2.0 stored only a fingerprint, for both bounded and monitored tables.
            let fingerprint = prefix_checksum(&file.path, FINGERPRINT_BYTES).unwrap();
            let digest = Some(FileDigest::of_fingerprint(fingerprint));
            assert_eq!(matches(KnownFile { digest, ..KnownFile::default() }), is_covered);
            let version = Version::of_file(&file.path, None).unwrap();
            assert_eq!(
                matches(KnownFile { version, min_length: length, ..KnownFile::default() }),
                is_covered
            );

            assert!(!matches(KnownFile { may_be_evicted: true, ..KnownFile::default() }));
            assert!(!matches(KnownFile { digest: Some(FileDigest::of_tag(None)), ..KnownFile::default() }));
        }
    }
}
