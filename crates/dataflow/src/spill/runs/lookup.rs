//! Looks up many keys in one pass over each run. Nearby blocks share a read, and remote reads are concurrent.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use super::file::resize_buffer;
use super::key::{Entry, Key};
use super::run::{Run, Slice, prefetch_trailers};
use crate::base::error::OperatorResult;
use crate::spill::pool::fetch_all;

/// Two blocks share a read if at most this many bytes lie between them.
const MAX_LOCAL_GAP_BYTES: u64 = 2 << 10;
const MAX_REMOTE_GAP_BYTES: u64 = 32 << 10;

/// No block is added to a read of this size.
const MAX_READ_BYTES: u64 = 256 << 10;

/// The bytes that concurrent remote reads buffer.
const MAX_FETCHED_BYTES: u64 = 8 << 20;

/// Only one disk read in this many checks whether it would block. The others use a cheaper system call.
const READS_PER_CACHE_CHECK: usize = 8;

/// The keys to look up, in order.
struct Targets<'a> {
    positions: &'a [u64],
    /// The suffix at each position.
    suffixes: &'a [&'a [u8]],
}

impl Targets<'_> {
    fn key(&self, target: usize) -> Key<'_> {
        Key { position: self.positions[target], suffix: self.suffixes[target] }
    }
}

/// A block, or a span of the sparse index, that may hold a target.
struct Probe {
    block: Range<u64>,
    target: usize,
}

/// A contiguous read, and the probes that it serves.
struct Read<'a> {
    slice: &'a Slice,
    bytes: Range<u64>,
    probes: Range<usize>,
}

/// Passes the combined entry of each key to `each`, with the key's index. This includes tombstones, but not
/// appends to a value that is older than `runs`.
pub(super) fn get(
    runs: &[Run],
    keys: &[Key<'_>],
    each: &mut dyn FnMut(usize, Entry<'_>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    if runs.is_empty() {
        return Ok(());
    }
    let mut indexes: Vec<usize> = (0..keys.len()).collect();
    indexes.sort_unstable_by(|a, b| keys[*a].cmp(&keys[*b]).then(a.cmp(b)));
    indexes.dedup_by_key(|index| keys[*index]);
    let mut positions: Vec<u64> = indexes.iter().map(|index| keys[*index].position).collect();
    let mut suffixes: Vec<&[u8]> = indexes.iter().map(|index| keys[*index].suffix).collect();
    prefetch_indexes(runs, &positions)?;

    // The bytes that the newer runs append to each key, by its index.
    let mut appends: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
    let mut found = Vec::new();
    for run in runs.iter().rev() {
        search(run, &Targets { positions: &positions, suffixes: &suffixes }, &mut |target, entry| {
            // Only a malformed file has keys twice or out of order.
            if found.last().is_some_and(|last| *last >= target) {
                return Ok(());
            }

            let index = indexes[target];
            let value = match appends.remove(&index) {
                Some(appended) => Cow::Owned([entry.value, &appended].concat()),
                None => Cow::Borrowed(entry.value),
            };
            if entry.is_append {
                appends.insert(index, value.into_owned());
                return Ok(());
            }
            found.push(target);
            each(index, Entry { value: &value, ..entry })
        })?;
        remove_all(&mut indexes, &found);
        remove_all(&mut positions, &found);
        remove_all(&mut suffixes, &found);
        found.clear();
    }
    Ok(())
}

/// Removes the items at increasing indexes.
fn remove_all<T: Copy>(items: &mut Vec<T>, indexes: &[usize]) {
    for (removed_count, index) in indexes.iter().enumerate() {
        let end = indexes.get(removed_count + 1).copied().unwrap_or(items.len());
        items.copy_within(index + 1..end, index - removed_count);
    }
    items.truncate(items.len() - indexes.len());
}

fn prefetch_indexes(runs: &[Run], positions: &[u64]) -> OperatorResult<()> {
    let mut needs_trailer = Vec::new();
    let mut needs_sparse_index = Vec::new();
    for slice in runs.iter().flat_map(Run::slices) {
        let file = &slice.file;
        if file.loaded_trailer().is_some() || !file.is_remote() {
            continue;
        }
        let key_count = targets_in(slice, positions).len() as u64;
        if key_count == 0 {
            continue;
        }

        if !file.count_early_lookup(key_count) {
            needs_trailer.push(slice);
        } else if !file.has_loaded_sparse_index() {
            needs_sparse_index.push(file);
        }
    }

    fetch_all(&needs_sparse_index, |file| file.fetch_sparse_index())?;
    prefetch_trailers(needs_trailer.into_iter())
}

fn targets_in(slice: &Slice, positions: &[u64]) -> Range<usize> {
    let last_position = slice.range.last_position();
    let start = positions.partition_point(|position| *position < slice.range.start.position);
    start..positions.partition_point(|position| *position <= last_position)
}

/// Passes a run's entries for the targets to `each`, in key order and with the target's index.
fn search(
    run: &Run,
    targets: &Targets<'_>,
    each: &mut dyn FnMut(usize, Entry<'_>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut probes = Vec::new();
    let mut reads = Vec::new();
    for slice in run.slices() {
        let first_probe = probes.len();
        add_probes(slice, targets, &mut probes)?;
        add_reads(slice, &probes, first_probe, &mut reads);
    }

    execute(&reads, &mut |read, bytes| {
        for probes in probes[read.probes.clone()].chunk_by(|a, b| a.block == b.block) {
            let Range { start, end } = probes[0].block;
            let bytes = &bytes[(start - read.bytes.start) as usize..(end - read.bytes.start) as usize];
            read.slice.file.parse_blocks(bytes, start, |block| {
                for probe in probes {
                    let key = targets.key(probe.target);
                    let index = block.count_before(key)?;
                    if !block.has_position_at(index, key.position) {
                        continue;
                    }
                    let entry = block.entry(index)?;
                    if entry.key == key
                        && read.slice.range.contains(key)
                        && let Err(error) = each(probe.target, entry)
                    {
                        return Some(Err(error));
                    }
                }
                Some(Ok(()))
            })?;
        }
        Ok(())
    })
}

fn add_probes(slice: &Slice, targets: &Targets<'_>, probes: &mut Vec<Probe>) -> OperatorResult<()> {
    let candidates = targets_in(slice, targets.positions);
    if candidates.is_empty() {
        return Ok(());
    }

    let trailer = slice.file.lookup_index()?;
    let matches = trailer.filter.lock().matching_indexes(&targets.positions[candidates.clone()]);
    for target in matches.into_iter().map(|index| candidates.start + index) {
        let block = trailer.index.block_of(targets.key(target));
        probes.push(Probe { block: trailer.index.byte_range(block..block + 1), target });
    }
    Ok(())
}

/// Groups the probes from `first_probe` on, which belong to `slice`, into reads.
fn add_reads<'a>(slice: &'a Slice, probes: &[Probe], first_probe: usize, reads: &mut Vec<Read<'a>>) {
    let max_gap = if slice.file.is_remote() { MAX_REMOTE_GAP_BYTES } else { MAX_LOCAL_GAP_BYTES };
    for (index, Probe { block, .. }) in probes.iter().enumerate().skip(first_probe) {
        if index > first_probe
            && let Some(read) = reads.last_mut()
            && block.start <= read.bytes.end + max_gap
            && block.start < read.bytes.start + MAX_READ_BYTES
        {
            read.bytes.end = block.end;
            read.probes.end = index + 1;
        } else {
            reads.push(Read { slice, bytes: block.clone(), probes: index..index + 1 });
        }
    }
}

/// Passes the bytes of each read to `each`, in order.
fn execute(
    mut reads: &[Read<'_>],
    each: &mut dyn FnMut(&Read<'_>, &[u8]) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut buffer = Vec::new();
    let mut has_prefetched = false;
    while let Some(read) = reads.first() {
        let file = &read.slice.file;
        if file.disk_file().is_none() && file.is_remote() {
            let fetched = fetch_some(reads)?;
            reads.iter().zip(&fetched).try_for_each(|(read, bytes)| each(read, bytes))?;
            reads = &reads[fetched.len()..];
            continue;
        }

        let mut is_read = false;
        if !has_prefetched
            && reads.len().is_multiple_of(READS_PER_CACHE_CHECK)
            && let Some(disk) = file.disk_file()
        {
            resize_buffer(&mut buffer, &read.bytes);
            is_read = disk.read_cached(&mut buffer, read.bytes.start);
            if !is_read {
                prefetch(reads);
                has_prefetched = true;
            }
        }
        if !is_read {
            file.read(read.bytes.clone(), &mut buffer)?;
        }
        each(read, &buffer)?;
        reads = &reads[1..];
    }
    Ok(())
}

/// Starts loading disk reads into the page cache, because concurrent reads take little longer than one.
fn prefetch(reads: &[Read<'_>]) {
    for read in reads {
        if let Some(disk) = read.slice.file.disk_file() {
            disk.prefetch(read.bytes.clone());
        }
    }
}

/// Executes the first reads concurrently, up to [`MAX_FETCHED_BYTES`].
fn fetch_some(reads: &[Read<'_>]) -> OperatorResult<Vec<Vec<u8>>> {
    let mut count = 0;
    let mut total_bytes = 0;
    while count < reads.len() && total_bytes < MAX_FETCHED_BYTES {
        total_bytes += reads[count].bytes.end - reads[count].bytes.start;
        count += 1;
    }
    fetch_all(&reads[..count], |read| {
        let mut bytes = Vec::new();
        read.slice.file.read(read.bytes.clone(), &mut bytes)?;
        Ok(bytes)
    })
}
