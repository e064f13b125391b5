//! Detects that a file was replaced under the same name, from its first bytes or from an object's ETag.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::{Deserialize, Serialize};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::tag::continues;
use streamkeeper_formats::file::zip;

/// The number of leading bytes that make up a file's fingerprint.
pub(super) const FINGERPRINT_BYTES: u64 = 1024;

/// The length and CRC-32 of a file's leading bytes.
pub(super) type PrefixChecksum = (u64, u32);

pub(super) fn prefix_checksum(path: &Path, bytes: u64) -> io::Result<PrefixChecksum> {
    let mut read = Vec::new();
    if is_remote(path) {
        return Ok((0, 0));
    }
    let path = zip::stored_at(path);
    // Skip pipes, because reading would consume their data.
    if std::fs::metadata(path)?.is_file() {
        File::open(path)?.take(bytes).read_to_end(&mut read)?;
    }
    Ok((read.len() as u64, crc32fast::hash(&read)))
}

/// The identity of a file that has been partly read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Version {
    /// A local file, with the length and CRC-32 of its leading bytes. It may have grown since.
    Begins(u64, u32),
    /// An object, with its ETag.
    Tagged(String),
}

impl Version {
    /// The version of the file at `path`. `tag` is the ETag of an object. Returns `None` if nothing
    /// identifies the file.
    pub(super) fn of_file(path: &Path, tag: Option<&str>) -> io::Result<Option<Self>> {
        if is_remote(path) {
            return Ok(tag.map(|tag| Self::Tagged(tag.to_owned())));
        }
        let (bytes, hash) = prefix_checksum(path, FINGERPRINT_BYTES)?;
        Ok((bytes > 0).then_some(Self::Begins(bytes, hash)))
    }

    /// Like [`Self::matches_file`], but fetches an object's ETag.
    pub(super) fn is_current(&self, path: &Path) -> io::Result<bool> {
        let tag = if matches!(self, Self::Tagged(_)) { disk::about(path)?.tag } else { None };
        self.matches_file(path, tag.as_deref())
    }

    /// Whether the file at `path` still has this version.
    pub(super) fn matches_file(&self, path: &Path, tag: Option<&str>) -> io::Result<bool> {
        Ok(match self {
            // Accept the file if the table has moved to S3, where a local file's checksum is not verified.
            Self::Begins(..) if is_remote(path) => true,
            Self::Begins(bytes, hash) => prefix_checksum(path, *bytes)? == (*bytes, *hash),
            Self::Tagged(expected) => tag.is_none_or(|tag| continues(expected, tag)),
        })
    }
}
