//! The text file source of the typed API: a `filesystem` table with format `raw`, whose rows become
//! `String`s.

use std::path::PathBuf;

use arrow::array::{Array, AsArray, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_formats::codec::ReportedWarnings;
use streamkeeper_formats::format::{FileFormat, Format};
use streamkeeper_formats::raw::RawOptions;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{DataType, Field};

use super::file_columns::FileColumns;
use super::source::{FileSource as TableSource, Selection};

/// A source that reads files.
///
/// It behaves like SQL's `filesystem` connector. A path is a file, a directory (read recursively), or a glob
/// with `*` and `?`. Files that end in `.gz`, `.zst` or `.bz2` are decompressed, a large uncompressed file is
/// read by several subtasks, and read positions are checkpointed.
#[derive(Debug, Clone)]
pub struct FileSource {
    path: PathBuf,
}

impl FileSource {
    /// Creates a source that emits each line of UTF-8 text, without its line terminator.
    pub fn text_lines(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    fn table(&self) -> TableSource {
        TableSource {
            path: self.path.clone(),
            format: FileFormat::Records(Format::Raw(RawOptions::of_lines())),
            columns: vec![Field::new("line", DataType::string())],
            projection: vec![0],
            output: Vec::new(),
            file_columns: FileColumns::default(),
            inferred: None,
            max_rows_per_second: None,
            split_bytes: TableSource::DEFAULT_SPLIT_BYTES,
            pushdown: Pushdown::default(),
            reported_warnings: ReportedWarnings::default(),
            unmatched_columns: Default::default(),
            dead_letters: None,
            depends_on_arrival_order: false,
            selection: Selection::default(),
        }
    }
}

impl Source<Records<String>> for FileSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        self.table().enumerator(parallelism, restored)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<String>>>> {
        Ok(Box::new(LineReader(self.table().reader(context)?)))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

struct LineReader(Box<dyn SourceReader<RecordBatch>>);

impl SourceReader<Records<String>> for LineReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.0.add_split(split)
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Records<String>>> {
        Ok(match self.0.poll(now_ms)? {
            Poll::Batch { split, batch } => Poll::Batch { split, batch: batch_to_lines(&batch) },
            Poll::SplitEnd(split) => Poll::SplitEnd(split),
            Poll::WaitUntil(time) => Poll::WaitUntil(time),
            Poll::NeedSplit => Poll::NeedSplit,
        })
    }

    fn has_unread(&self, split: &str) -> bool {
        self.0.has_unread(split)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.0.snapshot()
    }
}

fn batch_to_lines(batch: &RecordBatch) -> Records<String> {
    let column = batch.column(0).as_string::<i32>();
    let values = column.iter().map(|line| line.unwrap_or_default().to_owned()).collect();
    Records::new(values, vec![Timestamp::MIN; column.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(reader: &mut dyn SourceReader<Records<String>>) -> Vec<String> {
        let mut read = Vec::new();
        while let Poll::Batch { batch, .. } = reader.poll(0).expect("the file is readable") {
            read.extend(batch.values);
        }
        read
    }

    #[test]
    fn lines_are_read_in_order_and_resume_from_a_snapshot() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("text");
        let text: Vec<String> =
            (0..20_000).map(|n| if n == 7 { String::new() } else { n.to_string() }).collect();
        std::fs::write(&path, text.join("\r\n")).expect("the file is written");

        let source = FileSource::text_lines(&path);
        let context = OperatorContext::detached("lines", 0, 1);
        let mut enumerator = source.enumerator(1, None).expect("a file");
        let streamkeeper_dataflow::api::source::Assignment::Split(split) = enumerator.next_split(0) else {
            panic!("expected a split")
        };

        let mut reader = source.reader(&context).expect("a reader");
        reader.add_split(split).expect("the split opens");
        let Poll::Batch { batch, .. } = reader.poll(0).expect("the file is readable") else {
            panic!("expected a batch")
        };
        let mut lines = batch.values;
        assert!(lines.len() < text.len());

        let mut resumed = source.reader(&context).expect("a reader");
        for split in reader.snapshot().expect("positions") {
            resumed.add_split(split).expect("the split opens");
        }
        lines.extend(read(resumed.as_mut()));
        assert!(lines == text, "{} lines, expected {}", lines.len(), text.len());
    }
}
