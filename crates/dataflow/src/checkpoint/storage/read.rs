//! Reads the state entries of a checkpoint: small ones at once, and large ones on demand.
//!
//! Invariant: an entry that is read whole matches its checksum. The store that reads a shared file by range verifies
//! the file's blocks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use streamkeeper_files::explain;
use streamkeeper_files::path::is_absolute;

use super::{CheckpointStorage, RestoredCheckpoint};
use crate::base::error::{Error, OperatorError};
use crate::base::ids::CheckpointId;
use crate::base::shared_file::{ListedFile, SharedFile};
use crate::checkpoint::stored_file::{MIN_LARGE_FILE_BYTES, StoredFile};
use crate::snapshot::entry::{EntryContent, StateEntry, StateKind};
use crate::snapshot::frames::decode_frames;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::{LazyFrames, ReadParts, StateSegment};

/// Maximum state size for which all checksums are verified before a job starts. Verifying this much takes
/// about a second.
const MAX_VERIFIED_BYTES: u64 = 256 << 20;

/// Parts of keyed state of at least this size are read lazily, when an operator loads them. A restore then
/// needs little more memory than the state itself.
const MIN_LAZY_READ_BYTES: u64 = 1 << 20;

/// Chunk size for reading state lazily.
const LAZY_READ_CHUNK_BYTES: u64 = 16 << 20;

const MISSING_FILE: &str = "the file is missing, but the manifest refers to it";

/// The selected state in one object.
#[derive(Default)]
struct ObjectContents {
    segments: Vec<StateSegment>,
    /// The shared files, by offset and length. Entries that list the same file share it.
    files: BTreeMap<(u64, u64), SharedFile>,
}

impl CheckpointStorage {
    /// Reads a checkpoint back, checking every checksum.
    ///
    /// # Errors
    /// When any part of it is missing or corrupt.
    pub fn read(&self, checkpoint: CheckpointId) -> Result<RestoredCheckpoint, Error> {
        self.read_where(checkpoint, |_| true)
    }

    /// Like [`CheckpointStorage::read`], but reads only the entries that `wanted` selects.
    ///
    /// # Errors
    /// When a selected entry is missing or corrupt.
    pub(crate) fn read_where(
        &self,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
    ) -> Result<RestoredCheckpoint, Error> {
        self.read_parts(checkpoint, wanted, None)
    }

    /// Like [`CheckpointStorage::read_where`], but large keyed parts and files are read on demand.
    ///
    /// # Errors
    /// When a small entry is missing or corrupt.
    pub fn open_where(
        &self,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
    ) -> Result<RestoredCheckpoint, Error> {
        self.read_parts(checkpoint, wanted, Some(&Arc::new(self.with_own_runtime()?)))
    }

    /// Reads the selected entries. With `lazy_storage`, large keyed parts and files are read on demand instead.
    pub(in crate::checkpoint) fn read_parts(
        &self,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
        lazy_storage: Option<&Arc<Self>>,
    ) -> Result<RestoredCheckpoint, Error> {
        let manifest = self.manifest(checkpoint)?;
        let entries: Vec<&StateEntry> = manifest.states.iter().filter(|entry| wanted(entry)).collect();
        let mut objects: BTreeMap<&str, Vec<&StateEntry>> = BTreeMap::new();
        for entry in &entries {
            objects.entry(&entry.object).or_default().push(entry);
        }

        let objects: Vec<_> = objects.into_iter().collect();
        let contents =
            self.request_all(&objects, |(object, entries)| self.read_object(object, entries, lazy_storage))?;
        let mut segments = Vec::new();
        let mut files = BTreeMap::new();
        for ((object, _), contents) in objects.into_iter().zip(contents) {
            segments.extend(contents.segments);
            files.insert(object, contents.files);
        }

        // Files keep the manifest's order, in which later ones supersede earlier ones.
        for entry in entries {
            let EntryContent::File { attributes } = &entry.content else { continue };
            let file = files[entry.object.as_str()][&(entry.offset, entry.length)].clone();
            segments.push(file_segment(entry, attributes, file));
        }
        Ok(RestoredCheckpoint { manifest, segments: Arc::new(segments) })
    }

    fn read_object(
        &self,
        object: &str,
        entries: &[&StateEntry],
        lazy_storage: Option<&Arc<Self>>,
    ) -> Result<ObjectContents, Error> {
        let is_large = |entry: &StateEntry| match entry.is_file() {
            // A file in in-memory storage is read without a copy.
            true => is_large_file(entry) && (self.durable || is_absolute(Path::new(object))),
            false => entry.kind == StateKind::Keyed && entry.length >= MIN_LAZY_READ_BYTES,
        };
        let (lazy, eager): (Vec<&StateEntry>, Vec<_>) =
            entries.iter().partition(|entry| lazy_storage.is_some() && is_large(entry));
        let (lazy_files, lazy_frames): (Vec<_>, Vec<_>) = lazy.into_iter().partition(|entry| entry.is_file());

        let mut contents = ObjectContents::default();
        if lazy_files.len() < entries.len() {
            let parts =
                self.get_parts(object, &eager)?.ok_or_else(|| self.read_error(object, MISSING_FILE))?;
            for (entry, bytes) in eager.into_iter().zip(parts) {
                let mut segment = self.decode_part(entry, bytes)?;
                if let Some(listed) = segment.files.pop() {
                    contents.files.insert((entry.offset, entry.length), listed.file);
                } else {
                    contents.segments.push(segment);
                }
            }
        }

        let Some(lazy_storage) = lazy_storage else { return Ok(contents) };
        for entry in lazy_files {
            let stored = StoredFile::new(lazy_storage.clone(), object.to_owned(), entry.length);
            let file = SharedFile::restored(Arc::new(stored), self.full_path(object));
            contents.files.insert((entry.offset, entry.length), file);
        }
        for entries in group_reads(&lazy_frames) {
            let part = |entry: &StateEntry| (entry.key_groups.0..=entry.key_groups.1, entry.length);
            let parts = entries.iter().map(part).collect();
            let segment = empty_segment(&entries[0]);
            let stored =
                Some(LazyFrames { parts, read: lazy_storage.clone().lazy_reader(entries), on_frame: None });
            contents.segments.push(StateSegment { stored, ..segment });
        }
        Ok(contents)
    }

    /// Iterates over the selected state of a manifest, reading and verifying one part at a time.
    pub fn parts<'a, F: Fn(&StateEntry) -> bool>(
        &'a self,
        manifest: &'a Manifest,
        wanted: F,
    ) -> impl Iterator<Item = Result<StateSegment, Error>> + use<'a, F> {
        let mut entries: Vec<&StateEntry> = manifest.states.iter().filter(|entry| wanted(entry)).collect();
        // Files keep the manifest's order.
        entries.sort_by_key(|entry| if entry.is_file() { None } else { Some(&entry.object) });
        entries.into_iter().map(|entry| self.read_part(entry))
    }

    fn read_part(&self, entry: &StateEntry) -> Result<StateSegment, Error> {
        let bytes = self.get_parts(&entry.object, &[entry])?.and_then(|mut parts| parts.pop());
        self.decode_part(entry, bytes.ok_or_else(|| self.read_error(&entry.object, MISSING_FILE))?)
    }

    /// Verifies the state of a manifest. Of large shared files, and of frames beyond [`MAX_VERIFIED_BYTES`], only
    /// the file lengths are checked, and the restore verifies the checksums.
    ///
    /// # Errors
    /// When any part of it is missing or corrupt.
    pub fn verify(&self, manifest: &Manifest) -> Result<(), Error> {
        self.verify_where(manifest, |entry| !is_large_file(entry))
    }

    /// Verifies the checksums of the selected entries, unless they are too large, and the lengths of all others.
    pub(in crate::checkpoint) fn verify_where(
        &self,
        manifest: &Manifest,
        is_selected: impl Fn(&StateEntry) -> bool,
    ) -> Result<(), Error> {
        let (mut selected, mut others): (Vec<_>, Vec<_>) =
            manifest.states.iter().partition(|entry| is_selected(entry));
        if selected.iter().map(|entry| entry.length).sum::<u64>() > MAX_VERIFIED_BYTES {
            others.append(&mut selected);
        }
        self.request_all(&selected, |entry| self.read_part(entry).map(drop))?;
        self.check_references(others)?.into_result()
    }

    /// Reads only the byte ranges of `entries` from an object. Returns `None` if the object does not exist.
    fn get_parts(&self, object: &str, entries: &[&StateEntry]) -> Result<Option<Vec<Bytes>>, Error> {
        if let Some(parts) = self.local.as_ref().and_then(|local| local.read(object, entries)) {
            return Ok(Some(parts));
        }
        let Some(size) = self.object_size(object)? else { return Ok(None) };
        let mut ranges = Vec::with_capacity(entries.len());
        for entry in entries {
            let end = entry.offset.checked_add(entry.length).filter(|end| *end <= size);
            let Some(end) = end else {
                let reason = format!(
                    "the file is truncated: it has {size} bytes, but the state is at offset {} with \
                     {} bytes",
                    entry.offset, entry.length
                );
                return Err(self.state_error(entry, reason));
            };
            ranges.push(entry.offset..end);
        }
        let (store, path) = self.resolve_object(object)?;
        let parts = self.runtime.block_on(store.get_ranges(&path, &ranges));
        parts.map(Some).map_err(|e| self.read_error(object, explain(&e)))
    }

    fn state_error(&self, entry: &StateEntry, reason: String) -> Error {
        let what = format!("state `{}` of operator {}", entry.name, entry.uid);
        let advice =
            "restore another checkpoint by its path, if duplicate output since that checkpoint is acceptable";
        self.read_error(&entry.object, format!("{what}: {reason}; {advice}"))
    }

    /// Returns a function that reads parts of one object on demand.
    fn lazy_reader(self: Arc<Self>, entries: Vec<StateEntry>) -> ReadParts {
        Arc::new(move |wanted: &[usize]| {
            let wanted: Vec<&StateEntry> = wanted.iter().map(|index| &entries[*index]).collect();
            let missing_file = || self.state_error(&entries[0], "the file no longer exists".into());
            let parts =
                self.get_parts(&entries[0].object, &wanted).and_then(|parts| parts.ok_or_else(missing_file));
            let mut frames = Vec::new();
            for (entry, bytes) in wanted.into_iter().zip(parts.map_err(OperatorError::recoverable)?) {
                // Report corruption as fatal, because a restart would read the same data.
                frames.extend(self.decode_part(entry, bytes).map_err(OperatorError::fatal)?.frames);
            }
            Ok(frames)
        })
    }

    /// Returns the bytes of a part if its checksum matches.
    fn verify_checksum(&self, entry: &StateEntry, bytes: Bytes) -> Result<Bytes, Error> {
        let crc = crc32fast::hash(&bytes);
        if crc == entry.crc32 {
            return Ok(bytes);
        }
        let reason = format!("its checksum is {crc:08x}, but the manifest expects {:08x}", entry.crc32);
        Err(self.state_error(entry, reason))
    }

    /// Verifies and decodes the bytes of an entry.
    fn decode_part(&self, entry: &StateEntry, bytes: Bytes) -> Result<StateSegment, Error> {
        let bytes = self.verify_checksum(entry, bytes)?;
        if let EntryContent::File { attributes } = &entry.content {
            let content = Arc::new(bytes);
            let file = SharedFile::restored(content.clone(), self.full_path(&entry.object));
            file.set_local(content);
            return Ok(file_segment(entry, attributes, file));
        }
        let frames = decode_frames(&bytes).map_err(|error| self.state_error(entry, error.into()))?;
        Ok(StateSegment { frames, ..empty_segment(entry) })
    }
}

fn is_large_file(entry: &StateEntry) -> bool {
    entry.is_file() && entry.offset == 0 && entry.length >= MIN_LARGE_FILE_BYTES
}

fn empty_segment(entry: &StateEntry) -> StateSegment {
    StateSegment {
        uid: entry.uid.clone(),
        name: entry.name.clone(),
        kind: entry.kind,
        fingerprint: entry.fingerprint.clone(),
        frames: Vec::new(),
        rows: BTreeMap::new(),
        layer: entry.legacy_layer(),
        stored: None,
        files: Vec::new(),
        file_entry: None,
    }
}

fn file_segment(entry: &StateEntry, attributes: &[u64], file: SharedFile) -> StateSegment {
    let listed = ListedFile {
        file,
        key_groups: entry.key_groups.0..entry.key_groups.1.saturating_add(1),
        rows: entry.rows.unwrap_or(0),
        attributes: attributes.to_vec(),
    };
    StateSegment { files: vec![listed], file_entry: Some(entry.clone()), ..empty_segment(entry) }
}

/// Groups adjacent parts of the same state into reads of up to [`LAZY_READ_CHUNK_BYTES`].
fn group_reads(entries: &[&StateEntry]) -> Vec<Vec<StateEntry>> {
    let mut reads: Vec<Vec<StateEntry>> = Vec::new();
    for entry in entries {
        let fits = |read: &Vec<StateEntry>| {
            let bytes: u64 = read.iter().map(|entry| entry.length).sum();
            let state_id = |entry: &StateEntry| {
                (entry.uid.clone(), entry.name.clone(), entry.fingerprint.clone(), entry.legacy_layer())
            };
            state_id(&read[0]) == state_id(entry) && bytes + entry.length <= LAZY_READ_CHUNK_BYTES
        };
        match reads.last_mut().filter(|read| fits(read)) {
            Some(read) => read.push((*entry).clone()),
            None => reads.push(vec![(*entry).clone()]),
        }
    }
    reads
}
