//! Reads ZIP archives, in which public data sets are often published. An archive holds one file, or several
//! that are addressed by paths below the archive's.
//!
//! Files are located through the central directory, because a local header may lack the size. Archives over 4
//! GiB have a second directory record (ZIP64).

use std::io::{self, BufReader, ErrorKind, Read, SeekFrom};
use std::path::{Component, Path, PathBuf};

use flate2::read::DeflateDecoder;
use streamkeeper_files::object::{self, SeekableRead};

/// The record that ends an archive has 22 bytes and a comment of up to 64 KiB.
const MAX_END_BYTES: u64 = 22 + (64 << 10);
/// Maximum size of the central directory. A larger one has too many files.
const MAX_DIRECTORY_BYTES: u64 = 1 << 20;
/// The placeholder in a 32-bit field whose value is in the ZIP64 record.
const ZIP64_PLACEHOLDER: u64 = 0xffff_ffff;

struct Member {
    name: String,
    is_encrypted: bool,
    method: u16,
    crc: u32,
    stored_bytes: u64,
    offset: u64,
}

fn refused(what: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what.into())
}

fn number(bytes: &[u8], at: usize, length: usize) -> io::Result<u64> {
    let bytes = bytes.get(at..at + length).ok_or_else(|| refused("the ZIP archive is corrupt"))?;
    Ok(bytes.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}

fn read_at(file: &mut dyn SeekableRead, at: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(at))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The archive that a path leads into, and the name within it: `data.zip/2025/a.csv`.
fn within(path: &Path) -> Option<(&Path, &Path)> {
    let is_archive =
        |path: &&Path| path.extension().is_some_and(|end| end.eq_ignore_ascii_case("zip")) && path.is_file();
    let archive = path.ancestors().skip(1).find(is_archive)?;
    Some((archive, path.strip_prefix(archive).ok()?))
}

/// The file on disk that has what is at `path`.
pub fn stored_at(path: &Path) -> &Path {
    within(path).map_or(path, |(archive, _)| archive)
}

/// Whether a path leads to a file in an archive.
pub(super) fn is_within(path: &Path) -> bool {
    within(path).is_some()
}

/// The paths of the files in an archive, and their sizes there; none if it has but one, which needs no path of its own.
///
/// # Errors
/// When it cannot be read.
pub(super) fn list(archive: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let (mut file, _) = object::open(archive)?;
    let members = members(&mut *file)?;
    if members.len() < 2 {
        return Ok(Vec::new());
    }
    // A name that leads elsewhere is none of a file in the archive.
    let is_plain = |member: &&Member| {
        Path::new(&member.name).components().all(|part| matches!(part, Component::Normal(_)))
    };
    let found =
        members.iter().filter(is_plain).map(|member| (archive.join(&member.name), member.stored_bytes));
    Ok(found.collect())
}

/// The bytes of the file in an archive that `path` leads to, which may be the archive's own if there is one file.
///
/// # Errors
/// When there is no such file, or it is stored in a way that cannot be read.
pub(super) fn open(mut file: Box<dyn SeekableRead>, path: &Path) -> io::Result<Box<dyn Read + Send>> {
    let mut members = members(&mut *file)?;
    if let Some((_, name)) = within(path) {
        members.retain(|member| Path::new(&member.name) == name);
    }
    let Some(member) = members.pop() else { return Err(refused("the ZIP archive holds no such file")) };
    if let Some(other) = members.last() {
        return Err(refused(format!(
            "the ZIP archive holds {} files, such as {} and {}: set 'path' to one of them, as in '{}/{}'",
            members.len() + 1,
            other.name,
            member.name,
            path.display(),
            member.name
        )));
    }
    if member.is_encrypted {
        return Err(refused(format!("{} in the ZIP archive is encrypted: unpack it", member.name)));
    }
    let header = read_at(&mut *file, member.offset, 30)?;
    let start = member.offset + 30 + number(&header, 26, 2)? + number(&header, 28, 2)?;
    file.seek(SeekFrom::Start(start))?;
    let stored = BufReader::with_capacity(64 << 10, file).take(member.stored_bytes);
    let bytes: Box<dyn Read + Send> = match member.method {
        0 => Box::new(stored),
        8 => Box::new(DeflateDecoder::new(stored)),
        other => {
            return Err(refused(format!(
                "{} in the ZIP archive is compressed with method {other}, not with deflate: unpack it",
                member.name
            )));
        }
    };
    Ok(Box::new(CrcReader { bytes, sum: crc32fast::Hasher::new(), expected: member.crc }))
}

/// The files of an archive, but for hidden ones.
fn members(file: &mut dyn SeekableRead) -> io::Result<Vec<Member>> {
    let length = file.seek(SeekFrom::End(0))?;
    let tail_start = length.saturating_sub(MAX_END_BYTES);
    let tail = read_at(file, tail_start, MAX_END_BYTES)?;
    let end = memchr::memmem::rfind(&tail, b"PK\x05\x06")
        .ok_or_else(|| refused("the ZIP archive is incomplete: its end record is missing"))?;
    let (mut bytes, mut offset) = (number(&tail, end + 12, 4)?, number(&tail, end + 16, 4)?);
    if let Some(locator) = end.checked_sub(20).filter(|at| tail[*at..].starts_with(b"PK\x06\x07")) {
        let record = read_at(file, number(&tail, locator + 8, 8)?, 56)?;
        (bytes, offset) = (number(&record, 40, 8)?, number(&record, 48, 8)?);
    }
    if bytes > MAX_DIRECTORY_BYTES {
        return Err(refused(
            "the ZIP archive holds thousands of files: unpack it, and set 'path' to their directory",
        ));
    }
    let directory = read_at(file, offset, bytes)?;
    let mut members = Vec::new();
    let mut entry = directory.as_slice();
    while entry.starts_with(b"PK\x01\x02") {
        let (name, extra, comment) = (number(entry, 28, 2)?, number(entry, 30, 2)?, number(entry, 32, 2)?);
        let (name_end, extra_end) = (46 + name as usize, 46 + (name + extra) as usize);
        let name = String::from_utf8_lossy(entry.get(46..name_end).unwrap_or_default()).into_owned();
        let (stored_bytes, offset) = sizes(entry, entry.get(name_end..extra_end).unwrap_or_default())?;
        // Other programs leave notes: `__MACOSX/._data.csv`, `.DS_Store`.
        if !name.ends_with('/') && !name.split('/').any(|part| part.starts_with(['.', '_'])) {
            members.push(Member {
                name,
                is_encrypted: number(entry, 8, 2)? & 1 == 1,
                method: number(entry, 10, 2)? as u16,
                crc: number(entry, 16, 4)? as u32,
                stored_bytes,
                offset,
            });
        }
        entry = entry.get(extra_end + comment as usize..).unwrap_or_default();
    }
    Ok(members)
}

/// How many bytes a member has in the archive, and where. What does not fit into 32 bits stands in a field of its own, in this order: its size,
/// its size in the archive, its place.
fn sizes(entry: &[u8], mut extra: &[u8]) -> io::Result<(u64, u64)> {
    let mut values = [number(entry, 24, 4)?, number(entry, 20, 4)?, number(entry, 42, 4)?];
    while extra.len() >= 4 {
        let length = number(extra, 2, 2)? as usize;
        if number(extra, 0, 2)? == 1 {
            for (at, value) in values.iter_mut().filter(|value| **value == ZIP64_PLACEHOLDER).enumerate() {
                *value = number(extra, 4 + at * 8, 8)?;
            }
        }
        extra = extra.get(4 + length..).unwrap_or_default();
    }
    Ok((values[1], values[2]))
}

/// A reader that verifies the checksum at the end of the file.
struct CrcReader {
    bytes: Box<dyn Read + Send>,
    sum: crc32fast::Hasher,
    expected: u32,
}

impl Read for CrcReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.bytes.read(into)?;
        self.sum.update(&into[..read]);
        if read == 0 && !into.is_empty() && self.sum.clone().finalize() != self.expected {
            return Err(refused("the file in the ZIP archive is corrupt: checksum mismatch"));
        }
        Ok(read)
    }
}
