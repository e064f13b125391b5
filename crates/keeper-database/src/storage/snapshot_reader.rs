//! Reads a snapshot as a stream, so that a corrupt length field cannot allocate more memory than the file has
//! bytes.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use adler2::Adler32;

use super::disk::Disk;
use super::error::{Context, Result, StorageError};
use super::log::MAX_TXN_BYTES;
use super::names;
use super::snapshot::{MAGIC, SIGNATURE, VERSION};
use crate::tree::{LoadError, Loader, Tree};
use streamkeeper_zk_client::acl::{Acl, Acls, Id};
use streamkeeper_zk_client::jute;
use streamkeeper_zk_client::proto::StatPersisted;

/// The tree and sessions as of one transaction, as a learner receives them from its leader.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// The znodes. [`Tree::last_zxid`] is the snapshot's zxid.
    pub tree: Tree,
    /// The sessions, with their timeouts in ms.
    pub sessions: BTreeMap<i64, i32>,
}

/// The digest in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotDigest {
    /// The zxid at which the digest was computed. A fuzzy snapshot may contain changes up to this zxid.
    pub zxid: i64,
    /// The version of the digest algorithm.
    pub version: i32,
    /// The tree's digest.
    pub digest: i64,
}

/// The contents of a snapshot.
#[derive(Debug)]
pub struct Snapshot {
    /// The znodes. [`Tree::last_zxid`] is the number in the file's name: later transactions must be replayed.
    pub tree: Tree,
    /// Sessions and their timeouts in ms.
    pub sessions: BTreeMap<i64, i32>,
    /// The digest; none in files of ZooKeeper before 3.6, or with digests turned off.
    pub digest: Option<SnapshotDigest>,
    /// The newest zxid that may be included. `None` in files from ZooKeeper before 3.9.
    pub last_zxid: Option<i64>,
}

impl Snapshot {
    /// The newest zxid whose changes may be in the snapshot, according to its metadata.
    pub(super) fn newest_zxid(&self) -> i64 {
        let digest_zxid = self.digest.map_or(0, |digest| digest.zxid);
        self.tree.last_zxid().max(digest_zxid).max(self.last_zxid.unwrap_or_default())
    }
}

/// Maximum size of the trailer: the digest and the zxid, each followed by a checksum and `/`.
const MAX_TRAILER_BYTES: usize = 4096;
/// The size of a trailer that holds only a zxid and its seal (checksum and end marker).
const ZXID_TRAILER_BYTES: usize = 8 + SEAL_BYTES;
const SEAL_BYTES: usize = 8 + 4 + 1;

/// Reads a snapshot, taking the zxid and compression from its name. For `extended_types`, see [`Tree::new`].
pub fn read(disk: &dyn Disk, path: &Path, extended_types: bool) -> Result<Snapshot> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let Some((zxid, compression)) = names::snapshot_zxid(name) else {
        return Err(StorageError::Misplaced(path.into()));
    };
    let file = disk.read(path, 0).context("open the snapshot", path)?;
    read_from(compression.reader(file), path, zxid, extended_types)
}

/// Reads a snapshot as of `zxid` from a stream of its uncompressed contents; `path` is for the errors only.
pub fn read_from(stream: impl Read, path: &Path, zxid: i64, extended_types: bool) -> Result<Snapshot> {
    let mut input = ChecksumReader { stream, sum: Adler32::new(), offset: 0 };
    parse(&mut input, zxid, extended_types).map_err(|read_error| {
        let path: PathBuf = path.into();
        match read_error {
            SnapshotReadError::Contents(what) => {
                StorageError::DamagedSnapshot { path, offset: input.offset, what }
            }
            SnapshotReadError::Io(source) => match source.kind() {
                // Decompressors report corrupt input with these error kinds.
                io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => {
                    StorageError::DamagedSnapshot { path, offset: input.offset, what: source.to_string() }
                }
                _ => StorageError::Io { action: "read the snapshot", path, source },
            },
        }
    })
}

/// Reads a leader's snapshot as of `zxid`, without reading past its end. `stream` should be buffered, because
/// the reads are small.
pub fn read_stream(stream: impl Read, zxid: i64, extended_types: bool) -> io::Result<ReceivedSnapshot> {
    let mut input = ChecksumReader { stream, sum: Adler32::new(), offset: 0 };
    parse_stream(&mut input, zxid, extended_types).map_err(|read_error| match read_error {
        SnapshotReadError::Contents(what) => {
            let at = input.offset;
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the snapshot is corrupt at offset {at}: {what}"),
            )
        }
        SnapshotReadError::Io(error) => error,
    })
}

enum SnapshotReadError {
    Contents(String),
    Io(io::Error),
}

impl From<io::Error> for SnapshotReadError {
    fn from(error: io::Error) -> Self {
        SnapshotReadError::Io(error)
    }
}

impl From<LoadError> for SnapshotReadError {
    fn from(error: LoadError) -> Self {
        SnapshotReadError::Contents(error.to_string())
    }
}

fn corruption_error<T>(what: impl Into<String>) -> std::result::Result<T, SnapshotReadError> {
    Err(SnapshotReadError::Contents(what.into()))
}

type ParseResult<T> = std::result::Result<T, SnapshotReadError>;

fn parse(input: &mut ChecksumReader<impl Read>, zxid: i64, extended_types: bool) -> ParseResult<Snapshot> {
    if input.array()? != *MAGIC {
        return corruption_error("it does not begin with ZKSN");
    }
    match input.int()? {
        VERSION => {}
        version => return corruption_error(format!("it has an unknown version, {version}")),
    }
    input.long()?;
    let (sessions, loader) = read_contents(input, extended_types)?;
    input.verify_seal()?;
    let (digest, last_zxid) = read_trailer(input)?;
    Ok(Snapshot { tree: loader.finish(zxid)?, sessions, digest, last_zxid })
}

fn parse_stream(
    input: &mut ChecksumReader<impl Read>,
    zxid: i64,
    extended_types: bool,
) -> ParseResult<ReceivedSnapshot> {
    let (sessions, loader) = read_contents(input, extended_types)?;
    match &*input.text()? {
        SIGNATURE => Ok(ReceivedSnapshot { tree: loader.finish(zxid)?, sessions }),
        other => corruption_error(format!("it ends with {other:?} instead of {SIGNATURE:?}")),
    }
}

/// Reads the sessions and the tree, up to the end marker.
fn read_contents(
    input: &mut ChecksumReader<impl Read>,
    extended_types: bool,
) -> ParseResult<(BTreeMap<i64, i32>, Loader)> {
    let mut sessions = BTreeMap::new();
    for _ in 0..input.read_count("sessions")? {
        sessions.insert(input.long()?, input.int()?);
    }

    let mut loader = Loader::new(extended_types);
    for _ in 0..input.read_count("ACLs")? {
        let number = input.long()?;
        loader.acl(number, input.acls()?);
    }

    let mut undefined = 0;
    let mut path = Vec::new();
    let mut data = Vec::new();
    loop {
        input.buffer(&mut path)?;
        if path == b"/" {
            break;
        }
        let path = String::from_utf8_lossy(&path);
        let data = input.buffer(&mut data)?.then_some(&*data);
        let acl = input.long()?;
        let stat: [u8; StatPersisted::ENCODED_BYTES] = input.array()?;
        let stat = StatPersisted::read(&mut jute::Reader::new(&stat))
            .or_else(|error| corruption_error(error.to_string()))?;
        match loader.node(&path, data, acl, stat) {
            // The znode and its ACL were created after ZooKeeper had written the snapshot's ACL table.
            // Replaying the transaction sets the ACL again. Until then, or if it is not in the log, deny all
            // access.
            Err(LoadError::NoAcl(..)) => {
                undefined += 1;
                loader.acl(acl, Acls::from([Acl { perms: 0, id: Id::new("world", "anyone") }]));
                loader.node(&path, data, acl, stat)?;
            }
            loaded => loaded?,
        }
    }

    if undefined > 0 {
        tracing::info!(undefined, "the snapshot has znodes whose ACLs are defined only in the log");
    }
    Ok((sessions, loader))
}

/// Reads the optional digest and the optional zxid after the tree. Each is followed by a seal (a checksum and
/// `/`).
fn read_trailer(input: &mut ChecksumReader<impl Read>) -> ParseResult<(Option<SnapshotDigest>, Option<i64>)> {
    let mut rest = Vec::new();
    (&mut input.stream).take(MAX_TRAILER_BYTES as u64 + 1).read_to_end(&mut rest)?;
    if rest.len() > MAX_TRAILER_BYTES {
        return corruption_error("too much data follows its end");
    }

    let mut input = ChecksumReader { stream: &*rest, sum: input.sum, offset: input.offset };
    let mut digest = None;
    if !rest.is_empty() && rest.len() != ZXID_TRAILER_BYTES {
        let zxid = input.long()?;
        let version = input.int()?;
        let value = match version {
            // The alpha releases of ZooKeeper 3.6 wrote the digest as hexadecimal text.
            ..2 => {
                let mut hex = Vec::new();
                input.buffer(&mut hex)?;
                i64::from_str_radix(&String::from_utf8_lossy(&hex), 16).unwrap_or_default()
            }
            _ => input.long()?,
        };
        input.verify_seal()?;
        digest = Some(SnapshotDigest { zxid, version, digest: value });
    }

    let mut last_zxid = None;
    if !input.stream.is_empty() {
        last_zxid = Some(input.long()?);
        input.verify_seal()?;
    }
    match input.stream.is_empty() {
        true => Ok((digest, last_zxid)),
        false => corruption_error("unexpected data follows its end"),
    }
}

/// A reader that computes the checksum of its input.
struct ChecksumReader<R> {
    stream: R,
    sum: Adler32,
    offset: u64,
}

impl<R: Read> ChecksumReader<R> {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut array = [0; N];
        self.stream.read_exact(&mut array).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => unexpected_eof(),
            _ => error,
        })?;
        self.sum.write_slice(&array);
        self.offset += N as u64;
        Ok(array)
    }

    fn int(&mut self) -> io::Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    fn long(&mut self) -> io::Result<i64> {
        self.array().map(i64::from_be_bytes)
    }

    fn read_count(&mut self, item_name: &str) -> ParseResult<u32> {
        let count = self.int()?;
        u32::try_from(count).or_else(|_| corruption_error(format!("it has {count} {item_name}")))
    }

    /// Reads a length-prefixed buffer into `out`. Returns false if the buffer is null.
    fn buffer(&mut self, out: &mut Vec<u8>) -> ParseResult<bool> {
        out.clear();
        let length = match self.int()? {
            -1 => return Ok(false),
            length => match u64::try_from(length) {
                // No field can be larger than the transaction that wrote it.
                Ok(length) if length <= MAX_TXN_BYTES as u64 => length,
                _ => return corruption_error(format!("invalid field length {length}")),
            },
        };
        if (&mut self.stream).take(length).read_to_end(out)? < length as usize {
            return Err(unexpected_eof().into());
        }
        self.sum.write_slice(out);
        self.offset += length;
        Ok(true)
    }

    fn text(&mut self) -> ParseResult<Box<str>> {
        let mut bytes = Vec::new();
        self.buffer(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into())
    }

    fn acls(&mut self) -> ParseResult<Acls> {
        let count = self.read_count("entries in an ACL")?;
        let mut acls = Vec::new();
        for _ in 0..count {
            acls.push(Acl { perms: self.int()?, id: Id { scheme: self.text()?, id: self.text()? } });
        }
        Ok(acls.into())
    }

    fn verify_seal(&mut self) -> ParseResult<()> {
        let sum = i64::from(self.sum.checksum());
        let stored_checksum = self.long()?;
        let mut end = Vec::new();
        self.buffer(&mut end)?;
        if stored_checksum != sum || end != b"/" {
            return corruption_error(format!(
                "its contents have the checksum {sum:x}, expected {stored_checksum:x}"
            ));
        }
        Ok(())
    }
}

fn unexpected_eof() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "it ends before its end marker")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::snapshot::write_stream;

    /// Snapshots recorded from ZooKeeper 3.9.4 leaders.
    const APACHE_SNAPSHOTS: [(i64, &[u8]); 2] = [
        (
            0x1_0000_0004,
            include_bytes!("../../../keeper/tests/data/apache-3.9-sync/snapshot.100000004.stream"),
        ),
        (
            0x3_0000_0002,
            include_bytes!("../../../keeper/tests/data/apache-3.9-sync/snapshot.300000002.stream"),
        ),
    ];

    #[test]
    fn apache_leader_snapshot_round_trips() {
        for (zxid, bytes) in APACHE_SNAPSHOTS {
            let mut stream = bytes.chain(&b"the next packet"[..]);
            let snapshot = read_stream(&mut stream, zxid, true).unwrap();
            let mut rest = String::new();
            stream.read_to_string(&mut rest).unwrap();
            assert_eq!(rest, "the next packet");
            let a = snapshot.tree.get("/a").unwrap();
            let (data, session): (&[u8], _) = match zxid >> 32 {
                1 => (b"2", 0x0300_0082_c8c7_0000),
                _ => (b"new", 0x0300_0083_0b03_0000),
            };
            assert_eq!((a.data(), a.stat().mzxid, snapshot.tree.last_zxid()), (Some(data), zxid, zxid));
            assert_eq!(snapshot.sessions, BTreeMap::from([(session, 10_000)]));

            let sessions: Vec<_> = snapshot.sessions.into_iter().collect();
            let mut written = Vec::new();
            write_stream(&snapshot.tree.freeze(), &sessions, &mut written).unwrap();
            let reread = read_stream(&*written, zxid, true).unwrap();
            assert_eq!(reread.tree.digest(), snapshot.tree.digest());
            let config = |tree: &Tree| tree.get("/zookeeper/config").unwrap().acls().clone();
            assert_eq!(config(&reread.tree), config(&snapshot.tree));
            assert_eq!(reread.sessions.into_iter().collect::<Vec<_>>(), sessions);
        }
    }

    #[test]
    fn malformed_snapshot_stream_is_rejected() {
        let (zxid, bytes) = APACHE_SNAPSHOTS[0];
        for end in 0..bytes.len() {
            assert!(read_stream(&bytes[..end], zxid, true).is_err(), "{end}");
        }
        // An impossible field length, and a wrong signature.
        let data = bytes.windows(2).position(|path| path == b"/a").unwrap() + 2;
        for (at, expected) in [(data, "invalid field length"), (bytes.len() - 1, "BenWasHer?")] {
            let mut wrong = bytes.to_vec();
            wrong[at] = b'?';
            let error = read_stream(&*wrong, zxid, true).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
