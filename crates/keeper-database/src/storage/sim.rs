//! An in-memory disk for tests, which retains synced data and loses the rest on a simulated power loss.
//!
//! After [`SimDisk::stop_at`] or [`SimDisk::power_loss`], a seed decides which unsynced changes survive: file
//! contents up to any byte or any subset of pages, and directory entries individually.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::disk::{Disk, DiskFile};

const PAGE_BYTES: usize = 4096;

/// An in-memory disk that can simulate power loss. Clones share the same disk.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    files: HashMap<u64, Contents>,
    next_file: u64,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    /// Directory changes that are not synced yet, in order.
    unsynced_name_changes: Vec<NameChange>,
    operations: u64,
    bytes_read: u64,
    stop_at_operation: Option<u64>,
    free_bytes: Option<u64>,
}

#[derive(Clone)]
struct NameChange {
    removed: Option<PathBuf>,
    added: Option<(PathBuf, u64)>,
}

impl NameChange {
    fn is_in(&self, dir: &Path) -> bool {
        let within = |path: &PathBuf| path.parent() == Some(dir);
        self.removed.as_ref().is_some_and(within) || self.added.as_ref().is_some_and(|(path, _)| within(path))
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        let source_existed = self.removed.as_ref().map(|path| names.remove(path).is_some());
        // If a file's creation was lost, its rename is lost too.
        if let (Some((path, file)), Some(true) | None) = (&self.added, source_existed) {
            names.insert(path.clone(), *file);
        }
    }
}

#[derive(Default, Clone)]
struct Contents {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// The changes since the last sync.
    pending: Vec<UnsyncedChange>,
}

#[derive(Clone)]
enum UnsyncedChange {
    Write(usize, Vec<u8>),
    SetLen(usize),
}

impl UnsyncedChange {
    fn apply(&self, bytes: &mut Vec<u8>, max_bytes: usize) {
        match self {
            UnsyncedChange::Write(offset, written) => {
                let written = &written[..written.len().min(max_bytes)];
                let end = offset + written.len();
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*offset..end].copy_from_slice(written);
            }
            UnsyncedChange::SetLen(length) => bytes.resize(*length, 0),
        }
    }
}

/// A small random number generator (SplitMix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimDisk").field("names", &self.state.lock().names.keys()).finish_non_exhaustive()
    }
}

impl SimDisk {
    /// An empty disk.
    pub fn new() -> Self {
        SimDisk::default()
    }

    /// Number of changes so far: writes, syncs, creations, renames, removals.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Number of bytes read so far.
    #[cfg(test)]
    pub(crate) fn bytes_read(&self) -> u64 {
        self.state.lock().bytes_read
    }

    /// Cuts the power just before change number `operation`, so that it and all later changes fail.
    pub fn stop_at(&self, operation: u64) {
        self.state.lock().stop_at_operation = Some(operation);
    }

    /// Sets the free space in bytes. `None` means unlimited.
    pub fn set_room(&self, free_bytes: Option<u64>) {
        self.state.lock().free_bytes = free_bytes;
    }

    /// Returns a disk with the contents that survive a power loss.
    pub fn power_loss(&self, seed: u64) -> SimDisk {
        let state = self.state.lock();
        let random = &mut Random(seed);

        let mut names = state.durable_names.clone();
        let in_order = random.below(2) == 0;
        let first_lost = random.below(state.unsynced_name_changes.len() + 1);
        for (index, change) in state.unsynced_name_changes.iter().enumerate() {
            let survives = if in_order { index < first_lost } else { random.below(2) == 0 };
            if survives {
                change.apply(&mut names);
            }
        }

        let mut files: Vec<_> = state.files.iter().collect();
        files.sort_by_key(|(file, _)| **file);
        let files = files
            .into_iter()
            .map(|(file, contents)| {
                let surviving = contents.after_power_loss(random);
                (*file, Contents { current: surviving.clone(), durable: surviving, pending: Vec::new() })
            })
            .collect();

        let state = State {
            files,
            next_file: state.next_file,
            durable_names: names.clone(),
            names,
            ..State::default()
        };
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    /// A file's bytes.
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        state.files.get(state.names.get(path)?).map(|file| file.current.clone())
    }

    /// Creates a file durably.
    pub fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state.lock();
        let file = state.next_file;
        state.next_file += 1;
        let contents = Contents { current: bytes.into(), durable: bytes.into(), pending: Vec::new() };
        state.files.insert(file, contents);
        state.names.insert(path.into(), file);
        state.durable_names.insert(path.into(), file);
    }

    /// Counts a change and locks the state, or fails if the power is cut.
    fn begin_change(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        if state.stop_at_operation.is_some_and(|stop_at| state.operations >= stop_at) {
            return Err(io::Error::other("simulated power loss"));
        }
        state.operations += 1;
        Ok(state)
    }
}

impl Contents {
    fn after_power_loss(&self, random: &mut Random) -> Vec<u8> {
        let mut surviving = self.durable.clone();
        match random.below(4) {
            0 => {}
            1 => surviving.clone_from(&self.current),
            2 => {
                let complete_changes = random.below(self.pending.len() + 1);
                for pending in &self.pending[..complete_changes] {
                    pending.apply(&mut surviving, usize::MAX);
                }
                if let Some(torn @ UnsyncedChange::Write(_, bytes)) = self.pending.get(complete_changes) {
                    torn.apply(&mut surviving, random.below(bytes.len()));
                }
            }
            _ => {
                let length = if random.below(2) == 0 { self.durable.len() } else { self.current.len() };
                surviving.resize(length, 0);
                for begin in (0..length).step_by(PAGE_BYTES) {
                    let end = length.min(begin + PAGE_BYTES).min(self.current.len());
                    if begin < end && random.below(2) == 0 {
                        surviving[begin..end].copy_from_slice(&self.current[begin..end]);
                    }
                }
            }
        }
        surviving
    }
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl Disk for SimDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        let names = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(names.filter_map(|path| Some(path.file_name()?.to_str()?.into())).collect())
    }

    fn len(&self, path: &Path) -> io::Result<u64> {
        self.bytes(path).map(|bytes| bytes.len() as u64).ok_or_else(not_found)
    }

    fn read(&self, path: &Path, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        let mut bytes = Cursor::new(self.bytes(path).ok_or_else(not_found)?);
        bytes.set_position(offset);
        Ok(Box::new(CountingReader { bytes, disk: self.clone() }))
    }

    fn next_data(&self, path: &Path, offset: u64) -> io::Result<Option<u64>> {
        let bytes = self.bytes(path).ok_or_else(not_found)?;
        // A page of zeros counts as never written.
        let page = offset as usize / PAGE_BYTES * PAGE_BYTES;
        let pages = bytes.get(page..).unwrap_or_default().chunks(PAGE_BYTES);
        let written = pages.into_iter().position(|page| page.iter().any(|byte| *byte != 0));
        Ok(written.map(|at| offset.max((page + at * PAGE_BYTES) as u64)))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.begin_change()?;
        let file = match state.names.get(path) {
            Some(file) => *file,
            None => {
                let file = state.next_file;
                state.next_file += 1;
                state.names.insert(path.into(), file);
                state
                    .unsynced_name_changes
                    .push(NameChange { removed: None, added: Some((path.into(), file)) });
                file
            }
        };
        let contents = state.files.entry(file).or_default();
        if !contents.current.is_empty() {
            contents.current.clear();
            contents.pending.push(UnsyncedChange::SetLen(0));
        }
        Ok(Box::new(SimFile { disk: self.clone(), file }))
    }

    fn modify(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = *self.state.lock().names.get(path).ok_or_else(not_found)?;
        Ok(Box::new(SimFile { disk: self.clone(), file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        let file = state.names.remove(from).ok_or_else(not_found)?;
        state.names.insert(to.into(), file);
        state
            .unsynced_name_changes
            .push(NameChange { removed: Some(from.into()), added: Some((to.into(), file)) });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if !self.state.lock().names.contains_key(path) {
            return Err(not_found());
        }
        let mut state = self.begin_change()?;
        state.names.remove(path).ok_or_else(not_found)?;
        state.unsynced_name_changes.push(NameChange { removed: Some(path.into()), added: None });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        let State { unsynced_name_changes, durable_names, .. } = &mut *state;
        unsynced_name_changes.retain(|change| {
            let is_in_dir = change.is_in(dir);
            if is_in_dir {
                change.apply(durable_names);
            }
            !is_in_dir
        });
        Ok(())
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Ok(self.state.lock().free_bytes.unwrap_or(u64::MAX))
    }
}

/// A reader that counts the bytes read.
struct CountingReader {
    bytes: Cursor<Vec<u8>>,
    disk: SimDisk,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.bytes.read(buffer)?;
        self.disk.state.lock().bytes_read += count as u64;
        Ok(count)
    }
}

struct SimFile {
    disk: SimDisk,
    file: u64,
}

impl SimFile {
    fn apply_unsynced(&self, state: &mut State, pending: UnsyncedChange) {
        let contents = state.files.entry(self.file).or_default();
        pending.apply(&mut contents.current, usize::MAX);
        contents.pending.push(pending);
    }
}

impl DiskFile for SimFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.begin_change()?;
        let free_bytes = state.free_bytes.unwrap_or(u64::MAX);
        let writable_bytes = bytes.len().min(usize::try_from(free_bytes).unwrap_or(usize::MAX));
        if state.free_bytes.is_some() {
            state.free_bytes = Some(free_bytes - writable_bytes as u64);
        }
        self.apply_unsynced(
            &mut state,
            UnsyncedChange::Write(offset as usize, bytes[..writable_bytes].into()),
        );
        if writable_bytes < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn sync_data(&mut self) -> io::Result<()> {
        let mut state = self.disk.begin_change()?;
        let contents = state.files.entry(self.file).or_default();
        contents.durable.clone_from(&contents.current);
        contents.pending.clear();
        Ok(())
    }

    fn set_len(&mut self, length: u64) -> io::Result<()> {
        let mut state = self.disk.begin_change()?;
        self.apply_unsynced(&mut state, UnsyncedChange::SetLen(length as usize));
        Ok(())
    }
}
