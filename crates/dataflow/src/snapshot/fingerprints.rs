//! Stores each fingerprint once in an acknowledgement or a manifest. That of a wide query has tens of kilobytes, and
//! each file of each subtask would repeat it.

use std::collections::HashMap;

use super::entry::StateEntry;

/// Followed by an index, this stands for the fingerprint of that earlier entry.
const REFERENCE_PREFIX: &str = "$same-as:";

/// Replaces repeated fingerprints by references.
pub(crate) fn deduplicate(entries: &mut [StateEntry]) {
    let mut first_indexes: HashMap<String, usize> = HashMap::new();
    for (index, entry) in entries.iter_mut().enumerate() {
        if let Some(first) = first_indexes.get(&entry.fingerprint) {
            entry.fingerprint = format!("{REFERENCE_PREFIX}{first}");
        } else if entry.fingerprint.len() > 2 * REFERENCE_PREFIX.len() {
            first_indexes.insert(entry.fingerprint.clone(), index);
        }
    }
}

/// The inverse of [`deduplicate`]. An invalid reference stays, and fails the restore as a mismatched fingerprint.
pub(crate) fn expand(entries: &mut [StateEntry]) {
    for index in 0..entries.len() {
        if let Some(reference) = entries[index].fingerprint.strip_prefix(REFERENCE_PREFIX)
            && let Ok(first) = reference.parse::<usize>()
            && first < index
        {
            entries[index].fingerprint = entries[first].fingerprint.clone();
        }
    }
}
