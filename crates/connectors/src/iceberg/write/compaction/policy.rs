//! Selects the files that a compaction pass rewrites. Performs no I/O.
//!
//! Invariant: a background merge at least doubles its largest file, counting a fixed cost for each file. So
//! the number of times that a row is merged is logarithmic in the target file size.

use super::options::CompactionOptions;

/// The cost of opening a file, expressed as an equivalent number of bytes read.
const FILE_COST_BYTES: i64 = 16 << 10;
/// Position delete files of up to this many rows are always merged with new deletes.
const SMALL_DELETE_ROWS: u64 = 4_096;
/// A position delete file above [`SMALL_DELETE_ROWS`] is merged only if its row count is at most this
/// multiple of the total in all smaller files.
const MAX_DELETE_RATIO: u64 = 4;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DataFileStats {
    pub(super) bytes: i64,
    /// The fraction of the file's rows that are deleted.
    pub(super) deleted_ratio: f64,
    pub(super) delete_files: usize,
    /// Whether the file is rewritten regardless of its size.
    pub(super) is_forced: bool,
}

impl DataFileStats {
    fn live_bytes(&self) -> i64 {
        (self.bytes as f64 * (1.0 - self.deleted_ratio).max(0.0)) as i64
    }

    fn needs_rewrite(&self, options: &CompactionOptions) -> bool {
        self.is_forced
            || self.deleted_ratio >= options.delete_ratio_threshold
            || self.delete_files >= options.delete_file_threshold.max(1)
    }
}

/// Groups the indices of a partition's files, which are sorted oldest first. Each group becomes one file.
pub(super) fn file_groups(files: &[DataFileStats], options: &CompactionOptions) -> Vec<Vec<usize>> {
    let is_small = |index: &usize| files[*index].bytes < options.min_file_bytes();

    // Only the newest small files are merged, which preserves the order of rows.
    let mut merge_from = files.len();
    let mut total_cost = 0_i64;
    let mut max_cost = 0;
    for (count, index) in (1..).zip((0..files.len()).rev().filter(is_small)) {
        let cost = files[index].live_bytes() + FILE_COST_BYTES;
        total_cost = total_cost.saturating_add(cost);
        max_cost = max_cost.max(cost);
        if count >= options.min_input_files && (options.is_on_demand || total_cost >= 2 * max_cost) {
            merge_from = index;
        }
    }

    let mut groups = Vec::new();
    let mut group = Vec::new();
    let mut group_bytes = 0_i64;
    for (index, file) in files.iter().enumerate() {
        if file.needs_rewrite(options) || index >= merge_from && is_small(&index) {
            group.push(index);
            group_bytes = group_bytes.saturating_add(file.live_bytes());
        }
        if group_bytes >= options.target_file_bytes {
            groups.push(std::mem::take(&mut group));
            group_bytes = 0;
        }
    }

    if group.len() > 1 || group.iter().any(|index| files[*index].needs_rewrite(options)) {
        groups.push(group);
    }
    groups
}

/// How many of a data file's position delete files to merge with its new deletes. `row_counts` is ascending.
pub(super) fn delete_merge_count(row_counts: &[u64], new_rows: u64) -> usize {
    let mut merged_rows = new_rows;
    let mut count = 0;
    for rows in row_counts {
        if merged_rows > 0 && *rows > SMALL_DELETE_ROWS.max(merged_rows.saturating_mul(MAX_DELETE_RATIO)) {
            break;
        }
        merged_rows = merged_rows.saturating_add(*rows);
        count += 1;
    }
    if count == 1 && new_rows == 0 { 0 } else { count }
}

#[cfg(test)]
mod tests {
    use streamkeeper_connector_api::connector::OptionMap;

    use super::*;

    #[test]
    fn merges_leave_few_small_files_and_rewrite_each_byte_few_times() {
        let options = CompactionOptions::of(&OptionMap::new());
        let file = |bytes| DataFileStats { bytes, ..DataFileStats::default() };
        for (max_bytes, files_per_pass) in [(10_000, 20), (1 << 20, 1), (1 << 20, 20), (90 << 20, 3)] {
            let mut sizes =
                (0_u64..).map(|draw| (xxhash_rust::xxh3::xxh3_64(&draw.to_le_bytes()) % max_bytes) as i64);
            let mut files = Vec::new();
            let mut written = 0_i64;
            let mut rewritten = 0_i64;
            for _ in 0..5_000 {
                files.extend(sizes.by_ref().take(files_per_pass).inspect(|bytes| written += bytes).map(file));
                for group in file_groups(&files, &options) {
                    let bytes = group.iter().map(|index| std::mem::take(&mut files[*index].bytes)).sum();
                    files.push(file(bytes));
                    rewritten += bytes;
                }
                files.retain(|file| (1..options.min_file_bytes()).contains(&file.bytes));
                assert!(files.len() <= 16, "{} small files", files.len());
            }
            assert!(rewritten <= 10 * written, "{max_bytes}: {rewritten} bytes rewritten for {written}");
        }
    }

    #[test]
    fn position_deletes_stay_in_few_files_and_are_rewritten_few_times() {
        let mut files = Vec::new();
        let mut written = 0_u64;
        for _ in 0..2_000 {
            let count = delete_merge_count(&files, 1_000);
            let rows = 1_000 + files.drain(..count).sum::<u64>();
            files.insert(0, rows);
            written += rows;
            assert!(files.len() <= 6 && delete_merge_count(&files, 0) == 0, "{files:?}");
        }
        assert!(written <= 20 * 2_000_000, "{written}");
    }
}
