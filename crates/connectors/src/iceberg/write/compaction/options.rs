//! Compaction settings, under the names of Iceberg's Flink maintenance and of `rewrite_data_files`.

use std::str::FromStr;
use std::time::Duration;

use streamkeeper_connector_api::connector::OptionMap;

use crate::iceberg::write::writer::MAX_FILE_BYTES;

pub(in crate::iceberg::write) const PREFIX: &str = "flink-maintenance.rewrite.";
pub(in crate::iceberg::write) const ENABLED: &str = "flink-maintenance.rewrite.enabled";
pub(in crate::iceberg::write) const ENABLED_ALIAS: &str = "compaction-enabled";

/// Whether these options or table properties enable background compaction.
pub(in crate::iceberg::write) fn is_enabled(options: &OptionMap) -> bool {
    // Either name can switch it off, because a table may have the other one by default.
    let values: Vec<&String> =
        [ENABLED, ENABLED_ALIAS].into_iter().filter_map(|name| options.get(name)).collect();
    !values.is_empty() && values.iter().all(|value| value.eq_ignore_ascii_case("true"))
}

#[derive(Debug, Clone)]
pub(in crate::iceberg::write) struct CompactionOptions {
    pub(super) target_file_bytes: i64,
    min_file_bytes: Option<i64>,
    pub(super) min_input_files: usize,
    pub(super) delete_file_threshold: usize,
    pub(super) delete_ratio_threshold: f64,
    pub(super) rewrites_all: bool,
    /// A pass starts no further rewrite of data files after this many bytes.
    pub(super) max_bytes: i64,
    pub(super) codec: String,
    /// Whether a procedure call started the compaction. It then also merges files of dissimilar size, and
    /// rewrites files of earlier partition specs.
    pub(in crate::iceberg::write) is_on_demand: bool,
    pub(super) schedule: Schedule,
}

/// The thresholds of background compaction. A pass starts when any of them is reached.
#[derive(Debug, Clone)]
pub(super) struct Schedule {
    pub(super) commits: i64,
    pub(super) data_files: i64,
    pub(super) data_bytes: i64,
    pub(super) interval: Duration,
}

fn parse_positive<T: FromStr + PartialOrd + Default>(value: &str) -> Result<T, &'static str> {
    value.trim().parse().ok().filter(|number| *number > T::default()).ok_or("it must be a positive number")
}

impl CompactionOptions {
    /// Reads table properties and sink options. An invalid value falls back to its default, and the planner
    /// warns of it.
    pub(in crate::iceberg::write) fn of(options: &OptionMap) -> Self {
        let first_set = |names: [&str; 2]| names.into_iter().find_map(|name| options.get(name));
        let mut parsed = Self {
            target_file_bytes: MAX_FILE_BYTES as i64,
            min_file_bytes: None,
            min_input_files: 5,
            delete_file_threshold: usize::MAX,
            // At Iceberg's default of 0.3, the position deletes triple the CPU time of its Java reader.
            delete_ratio_threshold: 0.15,
            rewrites_all: false,
            max_bytes: 1 << 30,
            codec: first_set(["compression-codec", "write.parquet.compression-codec"])
                .cloned()
                .unwrap_or_default(),
            is_on_demand: false,
            schedule: Schedule {
                commits: 10,
                data_files: 1_000,
                data_bytes: 100 << 30,
                interval: Duration::from_secs(600),
            },
        };

        let file_size = first_set(["target-file-size-bytes", "write.target-file-size-bytes"]);
        let inherited = file_size.map(|value| ("target-file-size-bytes", value));
        let prefixed = options.iter().filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value)));
        for (name, value) in inherited.into_iter().chain(prefixed) {
            let _ = parsed.set(name, value);
        }
        parsed
    }

    /// Sets an option by its name without [`PREFIX`]. Returns false if there is no such option.
    pub(in crate::iceberg::write) fn set(&mut self, name: &str, value: &str) -> Result<bool, &'static str> {
        let flag = || value.to_ascii_lowercase().parse::<bool>().map_err(|_| "it must be true or false");
        match name {
            "target-file-size-bytes" => {
                self.target_file_bytes = parse_positive::<i64>(value)?.min(MAX_FILE_BYTES as i64)
            }
            "min-file-size-bytes" if value == "0" => self.min_file_bytes = Some(0),
            "min-file-size-bytes" => self.min_file_bytes = Some(parse_positive(value)?),
            "min-input-files" => self.min_input_files = parse_positive(value)?,
            "delete-file-threshold" => {
                self.delete_file_threshold = value.parse().map_err(|_| "it must be a count")?
            }
            "delete-ratio-threshold" => {
                let ratio = parse_positive(value).ok().filter(|ratio| *ratio <= 1.0);
                self.delete_ratio_threshold = ratio.ok_or("it must be above 0, and at most 1")?;
            }
            "rewrite-all" => self.rewrites_all = flag()?,
            "max-bytes" => self.max_bytes = parse_positive(value)?,
            "schedule.commit-count" => self.schedule.commits = parse_positive(value)?,
            "schedule.data-file-count" => self.schedule.data_files = parse_positive(value)?,
            "schedule.data-file-size" => self.schedule.data_bytes = parse_positive(value)?,
            "schedule.interval-second" => {
                self.schedule.interval = Duration::from_secs(parse_positive(value)?)
            }
            "enabled" => return flag().map(|_| true),
            // Every compaction behaves as if these were true.
            "partial-progress.enabled" | "remove-dangling-deletes" | "use-starting-sequence-number" => {
                return flag();
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The size below which data files are merged.
    pub(super) fn min_file_bytes(&self) -> i64 {
        self.min_file_bytes.unwrap_or(self.target_file_bytes * 3 / 4).min(self.target_file_bytes)
    }
}
