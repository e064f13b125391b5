//! Converts runs to the list of files that a checkpoint stores, and back.
//!
//! ```text
//! attributes  version | level | trailer offset | bytes | entry count | start key | end key
//!             | offset of the sparse index, in version 2
//! key         position | suffix length | suffix, in little-endian words
//! ```
//!
//! A *level* is a run's index, from the oldest. Subtasks own disjoint key groups, so their runs of one level
//! concatenate to a run again, and no rescale adds runs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::file::StateFile;
use super::index::{FORMAT_VERSION, SPARSE_INDEX_VERSION};
use super::key::{KeyRange, OwnedKey};
use super::resources::Resources;
use super::run::{Run, Slice};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::shared_file::{ListedFile, SharedFile};

pub(super) fn list(runs: &[Run]) -> Vec<ListedFile> {
    let mut files = Vec::new();
    for (level, run) in (0..).zip(runs) {
        for Slice { file, range, bytes, entry_count } in run.slices() {
            let version = if file.has_sparse_index() { SPARSE_INDEX_VERSION } else { FORMAT_VERSION };
            let mut attributes = vec![version.into(), level, file.trailer_offset, *bytes, *entry_count];
            push_key(&range.start, &mut attributes);
            push_key(&range.end, &mut attributes);
            if file.has_sparse_index() {
                attributes.push(file.trailer_end);
            }
            files.push(ListedFile {
                file: file.shared.clone(),
                key_groups: range.overlapped_key_groups(),
                rows: *entry_count,
                attributes,
            });
        }
    }
    files
}

/// Returns `runs` together with the listed files, which must belong to other key groups.
pub(super) fn adopt(
    resources: &Arc<Resources>,
    runs: &[Run],
    files: &[ListedFile],
) -> OperatorResult<Vec<Run>> {
    let mut levels: BTreeMap<u64, Vec<Slice>> =
        (0..).zip(runs.iter().map(|run| run.slices().to_vec())).collect();
    let mut files_by_id = HashMap::new();
    for listed in files {
        if listed.attributes.first().is_some_and(|version| *version > SPARSE_INDEX_VERSION.into()) {
            return Err(OperatorError::fatal(format!(
                "cannot restore the state file {}: it has format version {}, but this release reads only \
                 versions up to {SPARSE_INDEX_VERSION}. Restore it with the release that wrote it",
                listed.file.name(),
                listed.attributes[0]
            )));
        }
        let (level, mut slice) = parse(resources, listed).ok_or_else(|| corrupt_listing(&listed.file))?;
        slice.file = files_by_id.entry(listed.file.id()).or_insert(slice.file).clone();
        if let Some(slice) = slice.clipped(&KeyRange::key_groups(&listed.key_groups)) {
            levels.entry(level).or_default().push(slice);
        }
    }

    let mut runs = Vec::new();
    for mut slices in levels.into_values() {
        slices.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        if let Some(overlap) = slices.windows(2).find(|pair| pair[0].range.end > pair[1].range.start) {
            return Err(corrupt_listing(&overlap[1].file.shared));
        }
        runs.push(Run::from_iter(slices));
    }
    Ok(runs)
}

/// Returns the level and the slice, or `None` if the attributes are corrupt.
fn parse(resources: &Arc<Resources>, listed: &ListedFile) -> Option<(u64, Slice)> {
    let (&[version, level, trailer_offset, bytes, entry_count], mut keys) =
        listed.attributes.split_first_chunk()?;
    let range = KeyRange { start: take_key(&mut keys)?, end: take_key(&mut keys)? };
    let size = listed.file.size();
    let trailer_end = if version == u64::from(SPARSE_INDEX_VERSION) { *keys.first()? } else { size };
    if range.is_empty() || trailer_end > size || trailer_offset.max(bytes).max(entry_count) >= trailer_end {
        return None;
    }
    let file = Arc::new(StateFile::restored(resources, listed.file.clone(), trailer_offset..trailer_end));
    Some((level, Slice { file, range, bytes, entry_count }))
}

fn corrupt_listing(file: &SharedFile) -> OperatorError {
    OperatorError::fatal(format!(
        "the checkpoint's entry for the state file {} is corrupt. Restore another checkpoint or savepoint",
        file.name()
    ))
}

fn push_key(key: &OwnedKey, attributes: &mut Vec<u64>) {
    attributes.extend([key.position, key.suffix.len() as u64]);
    for chunk in key.suffix.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        attributes.push(u64::from_le_bytes(word));
    }
}

fn take_key(attributes: &mut &[u64]) -> Option<OwnedKey> {
    let position = *attributes.split_off_first()?;
    let length = usize::try_from(*attributes.split_off_first()?).ok()?;
    let words = attributes.split_off(..length.div_ceil(8))?;
    Some(OwnedKey {
        position,
        suffix: words.iter().flat_map(|word| word.to_le_bytes()).take(length).collect(),
    })
}
