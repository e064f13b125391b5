//! What a restore must know about buffered rows without reading them. It ends the attributes of each file.

use streamkeeper_dataflow::base::shared_file::ListedFile;

/// The last attribute of a file with a summary. The attributes of the store itself never end with it.
const TAG: u64 = u64::MAX;

const NO_WINDOW: i64 = i64::MAX;

#[derive(Clone, Copy, Default)]
pub(super) struct Summary {
    /// The number of the last write to the log.
    pub(super) sequence: u64,
    pub(super) first_window_end: Option<i64>,
}

impl Summary {
    pub(super) fn append_to(self, file: &mut ListedFile) {
        file.attributes.extend([
            self.sequence,
            self.first_window_end.unwrap_or(NO_WINDOW).cast_unsigned(),
            TAG,
        ]);
    }

    pub(super) fn take_from(file: &mut ListedFile) -> Option<Self> {
        let (rest, &[sequence, end, TAG]) = file.attributes.split_last_chunk()? else { return None };
        file.attributes.truncate(rest.len());
        let end = end.cast_signed();
        Some(Self { sequence, first_window_end: (end != NO_WINDOW).then_some(end) })
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.sequence = self.sequence.max(other.sequence);
        self.first_window_end = self.first_window_end.into_iter().chain(other.first_window_end).min();
    }
}
