//! Reads and writes an Iceberg table's files by location, on the local file system or in an object store.
//!
//! Invariant: a file appears atomically, and is durable when the write returns.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::aws::CredentialVendor;
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::object::RangeFile;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::{logins, private};

use super::format::manifest::BlobRange;
use super::format::metadata::MAX_DOCUMENT_BYTES;
use super::storage_options::s3_settings;

/// File access for a table.
#[derive(Clone)]
pub(super) struct Storage {
    scopes: Vec<StorageScope>,
}

/// The S3 settings for the locations that start with a prefix. They override those of the process.
#[derive(Clone)]
pub(super) struct StorageScope {
    pub(super) prefix: String,
    pub(super) settings: OptionMap,
    pub(super) vendor: Option<Arc<dyn CredentialVendor>>,
}

/// Whether a location starts with a prefix. Hadoop's schemes for S3 count as `s3`.
pub(super) fn has_prefix(location: &str, prefix: &str) -> bool {
    let as_s3 = || location.strip_prefix("s3a://").map(|rest| format!("s3://{rest}"));
    location.starts_with(prefix) || as_s3().is_some_and(|location| location.starts_with(prefix))
}

impl Storage {
    /// Creates a storage that applies a catalog's options to all locations.
    pub(super) fn from_options(options: &OptionMap) -> Result<Self, String> {
        Ok(Self::new(vec![StorageScope {
            prefix: String::new(),
            settings: s3_settings(options)?,
            vendor: None,
        }]))
    }

    /// Creates a storage in which each location uses the scope with the longest matching prefix.
    pub(super) fn new(scopes: Vec<StorageScope>) -> Self {
        Self { scopes }
    }

    /// Converts a location to a path for [`streamkeeper_files`]. The path may embed credentials, so redact
    /// messages that quote it with [`logins::hidden`].
    pub(super) fn path(&self, location: &str) -> OperatorResult<PathBuf> {
        if is_remote(location) {
            let scopes = self.scopes.iter().filter(|scope| has_prefix(location, &scope.prefix));
            return Ok(match scopes.max_by_key(|scope| scope.prefix.len()) {
                Some(scope) => logins::vended_path(location, &scope.settings, scope.vendor.as_ref()),
                None => location.into(),
            });
        }
        let local =
            location.strip_prefix("file://").or_else(|| location.strip_prefix("file:")).unwrap_or(location);
        if local.starts_with('/') {
            return Ok(local.into());
        }
        Err(OperatorError::fatal(format!(
            "cannot access {location}: only local files, s3://, gs://, abfs:// and hdfs:// are supported"
        )))
    }

    fn with_path<T>(
        &self,
        what: &str,
        location: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> OperatorResult<T> {
        work(&self.path(location)?)
            .map_err(|e| redacted(&OperatorError::io(format!("cannot {what} {location}"), &e)))
    }

    pub(super) fn read(&self, location: &str) -> OperatorResult<Vec<u8>> {
        self.with_path("read", location, read_whole_file)
    }

    pub(super) fn read_blob(&self, location: &str, blob: BlobRange) -> OperatorResult<Vec<u8>> {
        self.with_path("read", location, |path| {
            match (u64::try_from(blob.offset), usize::try_from(blob.length)) {
                (Ok(offset), Ok(length @ ..=MAX_DOCUMENT_BYTES)) => {
                    RangeFile::open(path)?.0.read(offset, length)
                }
                _ => Err(io::Error::new(
                    ErrorKind::InvalidData,
                    "its manifest entry has an invalid byte range",
                )),
            }
        })
    }

    pub(super) fn read_if_exists(&self, location: &str) -> OperatorResult<Option<Vec<u8>>> {
        self.with_path("read", location, |path| none_if_missing(read_whole_file(path)))
    }

    pub(super) fn has_file(&self, location: &str) -> OperatorResult<bool> {
        self.with_path("access", location, |path| Ok(none_if_missing(RangeFile::open(path))?.is_some()))
    }

    /// Whether the directory exists. In S3 it does if any object is below it.
    pub(super) fn has_directory(&self, location: &str) -> OperatorResult<bool> {
        let metadata = self.with_path("access", location, |path| none_if_missing(disk::about(path)))?;
        Ok(metadata.is_some_and(|metadata| metadata.kind == Kind::Directory))
    }

    /// The names of a directory's entries of this kind.
    pub(super) fn list(&self, location: &str, kind: Kind) -> OperatorResult<Vec<String>> {
        let found =
            self.with_path("list", location, |path| none_if_missing(disk::list(path)))?.unwrap_or_default();
        Ok(found.into_iter().filter(|(_, metadata)| metadata.kind == kind).map(|(name, _)| name).collect())
    }

    /// Writes a file, replacing any existing one.
    pub(super) fn write(&self, location: &str, bytes: Vec<u8>) -> OperatorResult<()> {
        self.with_path("write", location, |path| {
            if is_remote(path) {
                return disk::write_object(path, bytes, true).map(drop);
            }
            let hidden =
                path.with_file_name(format!(".{:032x}.tmp", super::random_uuid().map_err(io::Error::other)?));
            write_durably(path, || {
                private::write_new_for_all(&hidden, &bytes)?;
                std::fs::rename(&hidden, path)
            })
        })
    }

    /// Creates a file, or returns false if it exists. Of several concurrent callers, only one succeeds.
    pub(super) fn write_new(&self, location: &str, bytes: Vec<u8>) -> OperatorResult<bool> {
        self.with_path("write", location, |path| match is_remote(path) {
            true => disk::write_object(path, bytes, false),
            false => write_durably(path, || private::write_new_for_all(path, &bytes)),
        })
    }

    pub(super) fn remove(&self, location: &str) -> OperatorResult<()> {
        self.with_path("remove", location, |path| none_if_missing(disk::remove_file(path)).map(drop))
    }

    /// Removes a directory recursively.
    pub(super) fn remove_all(&self, location: &str) -> OperatorResult<()> {
        self.with_path("remove", location, |path| match is_remote(path) {
            true => disk::remove_remote_tree(path),
            false => none_if_missing(std::fs::remove_dir_all(path)).map(drop),
        })
    }
}

/// Redacts the credentials in any path that an error quotes.
pub(super) fn redacted(error: &OperatorError) -> OperatorError {
    error.map_message(logins::hidden)
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

fn read_whole_file(path: &Path) -> io::Result<Vec<u8>> {
    let (file, metadata) = RangeFile::open(path)?;
    match usize::try_from(metadata.length) {
        Ok(length @ ..=MAX_DOCUMENT_BYTES) => file.read(0, length),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("the file is larger than {MAX_DOCUMENT_BYTES} bytes"),
        )),
    }
}

/// Creates a file's parent directories, calls `write`, and syncs the directories that have changed.
fn write_durably<T>(path: &Path, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let directories = || path.ancestors().skip(1);
    let missing_count = directories().take_while(|directory| !directory.exists()).count();
    directories().take(1).try_for_each(std::fs::create_dir_all)?;
    let written = write()?;
    directories()
        .take(missing_count + 1)
        .try_for_each(|directory| std::fs::File::open(directory)?.sync_all())?;
    Ok(written)
}
