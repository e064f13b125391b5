//! Warns of the metadata and the files that accumulate in a table without maintenance.

use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::WarningKind;

use super::snapshot::PendingSnapshot;
use super::{DELETE_OLD_METADATA, compaction, expire};
use crate::iceberg::table::Table;

/// The metadata size at which the first warning is raised: about 10,000 snapshots.
const METADATA_WARNING_BYTES: usize = 8 << 20;
/// The number of delete files, small data files or old metadata files at which a warning is raised.
const FILE_WARNING_COUNT: i64 = 1_000;
/// Data files are small if their average size is below this.
const SMALL_FILE_BYTES: i64 = 1 << 20;

#[derive(Default)]
pub(super) struct GrowthWarnings {
    /// The metadata size that the last warning reported.
    warned_bytes: usize,
    /// The number of delete files that the last warning reported.
    warned_delete_files: i64,
    has_warned_of_metadata_files: bool,
    has_warned_of_small_files: bool,
}

impl GrowthWarnings {
    /// Warns of the files that accumulate even if snapshots expire.
    pub(super) fn warn_of_file_growth(&mut self, table: &Table, draft: &PendingSnapshot, compacts: bool) {
        let name = &table.name;
        let total = |key: &str| {
            draft.snapshot.summary.get(key).and_then(|count| count.parse::<i64>().ok()).unwrap_or(0)
        };
        let data_files = total("total-data-files");
        let delete_files = total("total-delete-files");
        let remedy = format!("To compact it in the background, set '{}' = 'true'", compaction::ENABLED);

        if !compacts && delete_files >= FILE_WARNING_COUNT.max(self.warned_delete_files.saturating_mul(2)) {
            self.warned_delete_files = delete_files;
            notice::warn(
                WarningKind::Growth,
                format_args!(
                    "Iceberg table `{name}` has {delete_files} delete files, which accumulate and slow every query \
                 down. {remedy}"
                ),
            );
        }

        let has_small_files = draft.snapshot.sequence.min(data_files) >= FILE_WARNING_COUNT
            && total("total-files-size") / data_files < SMALL_FILE_BYTES;
        if !compacts && has_small_files && self.warned_delete_files == 0 && !self.has_warned_of_small_files {
            self.has_warned_of_small_files = true;
            notice::warn(
                WarningKind::Growth,
                format_args!(
                    "Iceberg table `{name}` has {data_files} small data files, which accumulate and slow every query \
                 down. {remedy}"
                ),
            );
        }

        let deletes_metadata = table
            .metadata
            .property(DELETE_OLD_METADATA)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        if draft.snapshot.sequence >= FILE_WARNING_COUNT
            && !deletes_metadata
            && !self.has_warned_of_metadata_files
        {
            self.has_warned_of_metadata_files = true;
            notice::warn(
                WarningKind::Growth,
                format_args!(
                    "Iceberg table `{name}` retains the metadata file of every commit. To delete old ones, set \
                 '{DELETE_OLD_METADATA}' = 'true'"
                ),
            );
        }
    }

    pub(super) fn warn_of_metadata_size(&mut self, name: &str, metadata_bytes: usize, expires: bool) {
        if metadata_bytes >= METADATA_WARNING_BYTES.max(self.warned_bytes * 2) {
            self.warned_bytes = metadata_bytes;
            let remedy = match expires {
                true => {
                    "shorten 'history.expire.max-snapshot-age-ms', set 'history.expire.max-history-bytes'"
                        .to_owned()
                }
                false => format!("set '{}' = 'true'", expire::ENABLED),
            };
            notice::warn(
                WarningKind::Growth,
                format_args!(
                    "Iceberg table `{name}` has {} MiB of metadata, which every commit rewrites and every query \
                 reads. To retain fewer snapshots, {remedy}, or checkpoint less often",
                    metadata_bytes >> 20
                ),
            );
        }
    }
}
