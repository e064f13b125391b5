//! Reads and writes an Iceberg table's files by location, on the local file system or in S3.
//!
//! Invariant: a file appears atomically, and is durable when the write returns.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk::{self, Kind};
use streamkeeper_files::object::RangeReader;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::{logins, private};

use crate::api::connector::OptionMap;

/// Maximum size of a metadata file or manifest.
pub(super) const MAX_DOCUMENT_BYTES: usize = 512 << 20;

/// Maps Iceberg's S3 property names to Flink's.
const S3_SETTINGS: [(&str, &str); 7] = [
    ("s3.endpoint", "endpoint"),
    ("s3.access-key-id", "access-key"),
    ("s3.secret-access-key", "secret-key"),
    ("s3.session-token", "session.token"),
    ("s3.path-style-access", "path.style.access"),
    ("s3.region", "region"),
    ("client.region", "region"),
];

/// File access for a table, with its S3 settings.
#[derive(Clone, Default)]
pub(super) struct Storage {
    /// What counts before the settings of the process.
    s3: OptionMap,
}

impl Storage {
    pub(super) fn of(options: &OptionMap) -> Self {
        let given = |(name, setting): (&str, &str)| Some((setting.to_owned(), options.get(name)?.clone()));
        Self { s3: S3_SETTINGS.into_iter().filter_map(given).collect() }
    }

    /// The path by which [`streamkeeper_files`] reaches a location. What quotes it is shown by [`logins::hidden`].
    pub(super) fn path(&self, location: &str) -> OperatorResult<PathBuf> {
        if is_remote(location) {
            return Ok(logins::path(location, &self.s3));
        }
        let local =
            location.strip_prefix("file://").or_else(|| location.strip_prefix("file:")).unwrap_or(location);
        if local.starts_with('/') {
            return Ok(local.into());
        }
        Err(OperatorError::fatal(format!(
            "cannot access {location}: only local files and s3:// are supported; HDFS and other \
             stores are not supported"
        )))
    }

    fn with<T>(
        &self,
        what: &str,
        location: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> OperatorResult<T> {
        work(&self.path(location)?)
            .map_err(|e| shown(&OperatorError::io(format!("cannot {what} {location}"), &e)))
    }

    pub(super) fn read(&self, location: &str) -> OperatorResult<Vec<u8>> {
        self.with("read", location, whole)
    }

    pub(super) fn read_if_there(&self, location: &str) -> OperatorResult<Option<Vec<u8>>> {
        self.with("read", location, |path| if_there(whole(path)))
    }

    pub(super) fn has(&self, location: &str) -> OperatorResult<bool> {
        self.with("access", location, |path| Ok(if_there(RangeReader::open(path))?.is_some()))
    }

    /// Whether there is such a directory; in S3, anything below it.
    pub(super) fn has_directory(&self, location: &str) -> OperatorResult<bool> {
        let about = self.with("access", location, |path| if_there(disk::about(path)))?;
        Ok(about.is_some_and(|about| about.kind == Kind::Directory))
    }

    /// The names of the directories, or else the files, in a directory.
    pub(super) fn list(&self, location: &str, kind: Kind) -> OperatorResult<Vec<String>> {
        let found = self.with("list", location, |path| if_there(disk::list(path)))?.unwrap_or_default();
        Ok(found.into_iter().filter(|(_, about)| about.kind == kind).map(|(name, _)| name).collect())
    }

    /// Writes a file, in the place of one that is there.
    pub(super) fn write(&self, location: &str, bytes: Vec<u8>) -> OperatorResult<()> {
        self.with("write", location, |path| {
            if is_remote(path) {
                return disk::write_object(path, bytes, true).map(drop);
            }
            let hidden =
                path.with_file_name(format!(".{:032x}.tmp", super::uuid().map_err(io::Error::other)?));
            durably(path, || {
                private::write_new_for_all(&hidden, &bytes)?;
                std::fs::rename(&hidden, path)
            })
        })
    }

    /// Writes a file unless there is one: of all who try, one succeeds.
    pub(super) fn write_new(&self, location: &str, bytes: Vec<u8>) -> OperatorResult<bool> {
        self.with("write", location, |path| match is_remote(path) {
            true => disk::write_object(path, bytes, false),
            false => durably(path, || private::write_new_for_all(path, &bytes)),
        })
    }

    pub(super) fn remove(&self, location: &str) -> OperatorResult<()> {
        self.with("remove", location, |path| if_there(disk::remove_file(path)).map(drop))
    }

    /// Removes a directory with all that is in it.
    pub(super) fn remove_all(&self, location: &str) -> OperatorResult<()> {
        self.with("remove", location, |path| match is_remote(path) {
            true => disk::all_below(path)?.iter().try_for_each(|(object, _)| disk::remove_file(object)),
            false => if_there(std::fs::remove_dir_all(path)).map(drop),
        })
    }
}

/// An error that may quote a path, for people.
pub(super) fn shown(error: &OperatorError) -> OperatorError {
    reworded(error, logins::hidden(&error.to_string()))
}

/// The same kind of error with another text.
pub(super) fn reworded(error: &OperatorError, text: String) -> OperatorError {
    if error.is_recoverable() { OperatorError::recoverable(text) } else { OperatorError::fatal(text) }
}

fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

fn whole(path: &Path) -> io::Result<Vec<u8>> {
    let (parts, about) = RangeReader::open(path)?;
    match usize::try_from(about.length) {
        Ok(length @ ..=MAX_DOCUMENT_BYTES) => parts.read(0, length),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("the file is larger than {MAX_DOCUMENT_BYTES} bytes"),
        )),
    }
}

/// Makes the directories of a file, lets it be written, and syncs the directories that have changed.
fn durably<T>(path: &Path, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let directories = || path.ancestors().skip(1);
    let new = directories().take_while(|directory| !directory.exists()).count();
    directories().take(1).try_for_each(std::fs::create_dir_all)?;
    let written = write()?;
    directories().take(new + 1).try_for_each(|directory| std::fs::File::open(directory)?.sync_all())?;
    Ok(written)
}
