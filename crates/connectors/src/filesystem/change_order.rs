//! Sorts the files of a changelog into write order, based on their names.
//!
//! Alphabetical order would apply the changes in `events-10` before those in `events-9`.

use std::path::Path;

/// The width to which numbers are padded: the digit count of the largest `u64`.
const NUMBER_WIDTH: usize = 20;

/// Sorts alphabetically listed files into the order in which they were written.
pub(super) fn sort<T>(files: &mut [T], path_of: fn(&T) -> &Path) {
    // Do not pad if all names have the same length: their numbers are already padded, and may be hexadecimal.
    let length = |file: &T| path_of(file).as_os_str().len();
    let is_padded = files.windows(2).all(|pair| length(&pair[0]) == length(&pair[1]));
    files.sort_by_cached_key(|file| {
        let path = path_of(file).to_string_lossy();
        let key = sink_file_key(path_of(file)).unwrap_or_else(|| path.into_owned());
        if is_padded { key } else { with_padded_numbers(&key) }
    });
}

/// The sort key of a file named `part-CHAIN-SINK-SUBTASK-CHECKPOINT-NUMBER`, as the file sink writes it.
/// The key omits the subtask and the partition, because a rescale or an update moves a row between them.
fn sink_file_key(path: &Path) -> Option<String> {
    let parts: Vec<&str> = path.file_name()?.to_str()?.split('-').collect();
    let ["part", chain_id, _, _, checkpoint, number] = parts.as_slice() else { return None };
    Some(format!("part-{chain_id}-{checkpoint}-{number}"))
}

fn with_padded_numbers(text: &str) -> String {
    let mut padded = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        padded.push_str(&rest[..start]);
        rest = &rest[start..];

        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        padded.extend(std::iter::repeat_n('0', NUMBER_WIDTH.saturating_sub(digits)));
        padded.push_str(&rest[..digits]);
        rest = &rest[digits..];
    }
    padded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changelog_files_are_sorted_in_write_order() {
        for written in [
            ["events-2.json", "events-9.json", "events-10.json"],
            ["day=9/1", "day=9/11", "day=10/0"],
            ["09", "0a", "10"],
            ["part-ab-cd-3-9-0", "part-ab-cd-0-10-0", "part-ab-cd-0-10-1"],
        ] {
            let mut listed = written;
            listed.sort_unstable();
            sort(&mut listed, |name| Path::new(name));
            assert_eq!(listed, written);
        }
    }
}
