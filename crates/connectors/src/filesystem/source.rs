//! The file source and its splits.
//!
//! A compressed file is one split. So is a file whose row order matters, because the order determines which
//! rows are late. Other files are cut into ranges of at most 16 MiB when there are several readers. A record
//! belongs to the range in which its first byte lies, so a reader skips a partial first line, and may read
//! past its range's end. A file that contains a quote or escape character is never cut, because a line end
//! may be part of a value. Nor is a file in another charset than UTF-8.
//!
//! The source reads the files that existed when the job started, unless it [monitors](super::watch) the path.
//! If the table's path has changed after a restore, each file is resumed at the new path
//! ([`relocation`](super::relocation)), and files that exist only there are read as well.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use regex::Regex;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{
    Assignment, ReplayFn, Source, SourceReader, Split, SplitEnumerator,
};
use streamkeeper_dataflow::base::error::is_transient;
use streamkeeper_dataflow::base::time::MIN_WATERMARK;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::object;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::codec::ReportedWarnings;
use streamkeeper_formats::file::files::{self, InputFile};
use streamkeeper_formats::file::input::Compression;
use streamkeeper_formats::file::workbook::is_workbook;
use streamkeeper_formats::format::{FileFormat, Format};
use streamkeeper_formats::parquet::{ParquetFile, ParquetOptions, ParquetScanConfig};
use streamkeeper_formats::unmatched::UnmatchedColumns;
use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::Field;

use super::file_columns::FileColumns;
use super::reader::FileReader;
use super::relocation::FileFingerprints;
use super::shares::{FileShare, ShareEnumerator};
use super::version::Version;
use super::watch::WatchingReader;
use super::{change_order, replay};

/// Maximum size of a split when an uncompressed file is divided among readers.
const SPLIT_BYTES: u64 = 16 << 20;

/// A byte range of a file, and the read position in it. In a columnar file, the range counts row groups, and
/// the position is the number of the file's rows that were read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRange {
    pub(crate) path: PathBuf,
    /// First byte of the range.
    pub(crate) start: u64,
    /// End of the range; `None`: the end of the file.
    pub(crate) end: Option<u64>,
    /// The offset of the next record in the uncompressed file. `None` until the first record has been
    /// located.
    pub(crate) position: Option<u64>,
    /// The version of the file being read. `None` before the first read, and in the state of earlier
    /// releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<Version>,
    /// Whether `position` is known to count text that was converted from a declared charset.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_transcoded: bool,
}

impl FileRange {
    /// The range of a whole file that has not been opened yet.
    pub(super) fn whole(path: PathBuf) -> Self {
        Self { path, start: 0, end: None, position: None, version: None, is_transcoded: false }
    }
}

/// The source of a `filesystem` table.
#[derive(Clone)]
pub(crate) struct FileSource {
    pub(crate) path: PathBuf,
    pub(crate) format: FileFormat,
    /// The columns stored in the files, which exclude partition columns.
    pub(crate) columns: Vec<Field>,
    /// The indices into `columns` that the decoder returns.
    pub(crate) projection: Vec<usize>,
    /// The columns of the batches.
    pub(crate) output: Vec<Field>,
    pub(crate) file_columns: FileColumns,
    pub(crate) inferred: Option<InferredSchema>,
    /// The rate limit of all readers together.
    pub(crate) max_rows_per_second: Option<f64>,
    pub(crate) split_bytes: u64,
    /// The filter and the nested fields that the query needs. Its column indices refer to `output`.
    pub(crate) pushdown: Pushdown,
    pub(crate) reported_warnings: ReportedWarnings,
    pub(crate) unmatched_columns: UnmatchedColumns,
    /// The directory for records that cannot be read; `None`: such a record is an error.
    pub(crate) dead_letters: Option<PathBuf>,
    pub(crate) selection: Selection,
    /// Whether a backfill must read one file after the other, in their [original order](super::replay).
    pub(crate) depends_on_arrival_order: bool,
}

/// The details of a schema that was inferred from the files instead of declared.
#[derive(Debug, Clone)]
pub(crate) struct InferredSchema {
    /// The path as the query spells it.
    pub(crate) path: String,
    /// Whether the query names the path instead of a declared table.
    pub(crate) is_named_by_path: bool,
    /// Whether timestamps are truncated to milliseconds, because a column is a time attribute.
    pub(crate) truncates_timestamps: bool,
}

/// Which files below the path are read, and whether new ones are monitored.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    /// The pattern that a file's whole absolute path must match.
    pub(crate) pattern: Option<Regex>,
    /// The monitoring interval, or `None` for a bounded read.
    pub(crate) interval: Option<Duration>,
    /// Whether the files hold a changelog, so that [their order](super::change_order) matters.
    pub(crate) is_changelog: bool,
}

impl Selection {
    /// Lists the selected files with [`files::list`]. A monitored path may have none yet.
    pub(crate) fn list(&self, path: &Path) -> Result<Vec<InputFile>, ConnectorError> {
        let mut found = match files::list(path) {
            Err(ConnectorError::InvalidTable(_)) if self.interval.is_some() => Vec::new(),
            // Treat a missing S3 directory as empty, because it exists only once it contains an object.
            Err(ConnectorError::Io { reason, .. })
                if self.interval.is_some() && is_remote(path) && reason.kind() == ErrorKind::NotFound =>
            {
                Vec::new()
            }
            found => found?,
        };
        if let Some(pattern) = &self.pattern {
            found.retain(|file| {
                let path =
                    streamkeeper_files::path::absolute(&file.path).unwrap_or_else(|_| file.path.clone());
                pattern.is_match(&path.to_string_lossy())
            });
        }

        if self.is_changelog {
            change_order::sort(&mut found, |file| &file.path);
        }
        Ok(found)
    }
}

impl FileSource {
    pub(crate) const DEFAULT_SPLIT_BYTES: u64 = SPLIT_BYTES;

    /// Creates the enumerator of a monitored table.
    fn share_enumerator(
        &self,
        readers: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let stored: Option<FileEnumeratorState> =
            restored.map(serde_json::from_slice).transpose().map_err(invalid_state)?;
        let splits = match stored {
            None => FileShare::initial_splits(&self.path, readers, &[])?,
            Some(FileEnumeratorState::Splits(splits)) => splits.into(),
            // The table was not monitored when the checkpoint was taken, so create the shares now.
            Some(FileEnumeratorState::Files { known, splits }) => {
                let mut all = FileShare::initial_splits(&self.path, readers, &known.digests())?;
                all.extend(splits);
                all
            }
        };
        Ok(Box::new(ShareEnumerator::new(readers, splits)))
    }

    /// The scan settings for Parquet, Arrow and Avro files. `None` for record formats.
    pub(super) fn scan_config(&self) -> Option<ParquetScanConfig> {
        let options = match &self.format {
            FileFormat::Records(_) => return None,
            FileFormat::Parquet(options) => options.clone(),
            // No Parquet option applies to these formats.
            FileFormat::Arrow | FileFormat::Avro => ParquetOptions::default(),
        };
        Some(ParquetScanConfig {
            columns: self.projection.iter().map(|column| self.columns[*column].clone()).collect(),
            options,
            filters: Vec::new(),
        })
    }

    pub(super) fn list(&self) -> OperatorResult<Vec<InputFile>> {
        self.selection.list(&self.path).map_err(|error| match &error {
            // A missing path is a configuration error, so it is not retried.
            ConnectorError::Io { reason, .. }
                if reason.kind() != ErrorKind::NotFound && is_transient(reason) =>
            {
                OperatorError::recoverable(error)
            }
            _ => OperatorError::fatal(error),
        })
    }

    fn splits(&self, files: &[InputFile], parallelism: usize) -> OperatorResult<VecDeque<Split>> {
        let mut splits = VecDeque::new();
        for file in files {
            for range in self.ranges(file, parallelism)? {
                splits.push_back(encode_split(&range)?);
            }
        }
        Ok(splits)
    }

    fn ranges(&self, file: &InputFile, parallelism: usize) -> OperatorResult<Vec<FileRange>> {
        let range = |start, end| FileRange { start, end, ..FileRange::whole(file.path.clone()) };
        let is_small = parallelism == 1 || file.length <= self.split_bytes;
        let format = match &self.format {
            FileFormat::Arrow | FileFormat::Avro => return Ok(vec![range(0, None)]),
            FileFormat::Parquet(_) if is_small => return Ok(vec![range(0, None)]),
            FileFormat::Parquet(_) => {
                let ranges = self.row_groups(&file.path)?;
                return Ok(ranges.into_iter().map(|(start, end)| range(start, Some(end))).collect());
            }
            FileFormat::Records(format) => format,
        };
        let is_single_split = Compression::of(&file.path)? != Compression::None
            || is_small
            || !self.is_splittable(format, &file.path)?;
        if is_single_split {
            return Ok(vec![range(0, None)]);
        }

        let count = file.length.div_ceil(self.split_bytes);
        // The last range is open-ended, in case the file has grown.
        Ok((0..count)
            .map(|i| range(i * self.split_bytes, (i + 1 < count).then_some((i + 1) * self.split_bytes)))
            .collect())
    }

    /// Combines consecutive row groups into ranges of about the split size.
    fn row_groups(&self, path: &Path) -> OperatorResult<Vec<(u64, u64)>> {
        let mut ranges = Vec::new();
        let mut start = 0;
        let mut range_bytes = 0;
        let mut count = 0;
        for bytes in ParquetFile::open(path)?.row_group_bytes() {
            (count, range_bytes) = (count + 1, range_bytes + bytes);
            if range_bytes >= self.split_bytes {
                ranges.push((start, count));
                (start, range_bytes) = (count, 0);
            }
        }
        if start < count {
            ranges.push((start, count));
        }
        Ok(ranges)
    }

    /// Whether a reader can start at any line end of this file. This requires that no line end is inside a
    /// value or a multi-byte character.
    fn is_splittable(&self, format: &Format, path: &Path) -> OperatorResult<bool> {
        let failed = |e| OperatorError::io(format!("cannot read {}", path.display()), &e);
        if is_workbook(path) {
            return Ok(false);
        }

        let quoting_bytes: Vec<u8> = format.hides_line_ends().into_iter().flatten().collect();
        // Do not split a remote object that may contain quotes: scanning it for them would take as long as
        // reading it.
        if is_remote(path) && !quoting_bytes.is_empty() {
            return Ok(false);
        }

        let (mut file, _) = object::open(path).map_err(failed)?;
        let mut buffer = vec![0; 256 << 10];
        let mut read = file.read(&mut buffer).map_err(failed)?;
        let bom_charset = Charset::for_bom(&buffer[..read]).map(|(charset, _)| charset);
        if let Some(declared) = format.content(&self.columns).charset()
            && bom_charset.unwrap_or(declared) != Charset::UTF_8
        {
            return Ok(false);
        }

        while read > 0 && !quoting_bytes.is_empty() {
            if quoting_bytes.iter().any(|byte| memchr::memchr(*byte, &buffer[..read]).is_some()) {
                return Ok(false);
            }
            read = file.read(&mut buffer).map_err(failed)?;
        }
        Ok(true)
    }
}

/// Encodes a range as a split, with a human-readable id of its path and start offset.
pub(crate) fn encode_split(range: &FileRange) -> OperatorResult<Split> {
    let payload = serde_json::to_vec(range)
        .map_err(|e| OperatorError::fatal(format!("cannot serialize a file position: {e}")))?;
    let id = format!("{}@{}", range.path.display(), range.start);
    Ok(Split { id, payload, watermark: MIN_WATERMARK })
}

/// Decodes the file range of a split.
pub(crate) fn decode_split(split: &Split) -> OperatorResult<FileRange> {
    serde_json::from_slice(&split.payload)
        .map_err(|e| OperatorError::fatal(format!("split {} is not a file split: {e}", split.id)))
}

/// The checkpointed state of the enumerator.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum FileEnumeratorState {
    /// The legacy form without fingerprints. The table is assumed not to have moved.
    Splits(VecDeque<Split>),
    Files {
        known: FileFingerprints,
        splits: VecDeque<Split>,
    },
}

fn invalid_state(error: serde_json::Error) -> OperatorError {
    OperatorError::fatal(format!("cannot deserialize the file source's splits in the checkpoint: {error}"))
}

struct FileEnumerator {
    returned_splits: VecDeque<Split>,
    pending: VecDeque<Split>,
    known: FileFingerprints,
    /// The fingerprints from the checkpoint, if the table has moved since.
    before: Option<FileFingerprints>,
}

impl FileEnumerator {
    /// Points a returned split to its file's current location. If the file is missing, the split is
    /// unchanged, and its reader reports the error.
    fn relocate(&self, split: Split) -> Option<Split> {
        match &self.before {
            Some(before) => before.relocate_split(&self.known, split.clone()).unwrap_or(Some(split)),
            None => Some(split),
        }
    }
}

impl SplitEnumerator for FileEnumerator {
    fn next_split(&mut self, _subtask: usize) -> Assignment {
        match self.returned_splits.pop_front().or_else(|| self.pending.pop_front()) {
            Some(split) => Assignment::Split(split),
            None => Assignment::NoMoreSplits,
        }
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        let found: Vec<Split> = splits.into_iter().filter_map(|split| self.relocate(split)).collect();
        self.returned_splits.extend(found);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        let splits = self.returned_splits.iter().chain(&self.pending).cloned().collect();
        serde_json::to_vec(&FileEnumeratorState::Files { known: self.known.clone(), splits })
            .map_err(|e| OperatorError::fatal(format!("cannot serialize the splits: {e}")))
    }
}

impl Source<RecordBatch> for FileSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if self.selection.interval.is_some() {
            return self.share_enumerator(parallelism, restored);
        }
        let stored: Option<FileEnumeratorState> =
            restored.map(serde_json::from_slice).transpose().map_err(invalid_state)?;
        let (pending, known, before) = match stored {
            None => {
                let files = self.list()?;
                (self.splits(&files, parallelism)?, FileFingerprints::compute(&self.path, &files)?, None)
            }
            // Ignore listing errors, because files that were already read may have been deleted.
            Some(FileEnumeratorState::Splits(splits)) => {
                (splits, FileFingerprints::compute(&self.path, &self.list().unwrap_or_default())?, None)
            }
            Some(FileEnumeratorState::Files { known, splits }) if known.is_for_path(&self.path) => {
                (splits, known, None)
            }
            Some(FileEnumeratorState::Files { known: before, splits }) => {
                let mut known = before.clone();
                let new = known.move_to(&self.path, self.list()?)?;
                let moved =
                    splits.into_iter().filter_map(|split| before.relocate_split(&known, split).transpose());
                let mut pending = moved.collect::<OperatorResult<VecDeque<Split>>>()?;
                pending.extend(self.splits(&new, parallelism)?);
                (pending, known, Some(before))
            }
        };
        Ok(Box::new(FileEnumerator { returned_splits: VecDeque::new(), pending, known, before }))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        match self.selection.interval {
            Some(interval) => Ok(Box::new(WatchingReader::new(self, interval, context))),
            None => Ok(Box::new(FileReader::new(self, context))),
        }
    }

    fn is_bounded(&self) -> bool {
        self.selection.interval.is_none()
    }

    fn replay(&self) -> Option<ReplayFn> {
        if !replay::has_arrival_order(&self.selection) {
            return None;
        }
        let source = self.clone();
        Some(Arc::new(move |progress| replay::enumerator_state(&source, progress)))
    }
}
