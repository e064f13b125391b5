//! Tests that files cut into small splits yield the same rows, in whatever order the splits are read.

use std::path::Path;

use arrow::array::AsArray;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, SplitEnumerator};
use streamkeeper_formats::codec::ReportedWarnings;
use streamkeeper_formats::csv::CsvOptions;
use streamkeeper_formats::format::{FileFormat, Format};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{DataType, Field};

use super::file_columns::FileColumns;
use super::source::{FileSource, Selection};

pub(super) fn source(path: &Path, options: CsvOptions) -> FileSource {
    FileSource {
        path: path.to_owned(),
        format: FileFormat::Records(Format::Csv(options)),
        columns: vec![Field::new("a", DataType::string()), Field::new("b", DataType::string())],
        projection: vec![1],
        output: Vec::new(),
        file_columns: FileColumns::default(),
        inferred: None,
        max_rows_per_second: None,
        split_bytes: 50,
        pushdown: Pushdown::default(),
        reported_warnings: ReportedWarnings::default(),
        unmatched_columns: Default::default(),
        dead_letters: None,
        selection: Selection::default(),
        depends_on_arrival_order: true,
    }
}

/// Reads all rows that are currently available.
pub(super) fn read_available(
    reader: &mut dyn SourceReader<arrow::array::RecordBatch>,
    splits: &mut dyn SplitEnumerator,
    subtask: usize,
    now_ms: i64,
) -> Vec<String> {
    let mut rows = Vec::new();
    loop {
        while let Some(split) = reader.found() {
            reader.add_split(split).unwrap();
        }
        match reader.poll(now_ms).unwrap() {
            Poll::Batch { batch, .. } => {
                rows.extend(batch.column(0).as_string::<i32>().iter().flatten().map(str::to_owned));
            }
            Poll::SplitEnd(_) => {}
            Poll::NeedSplit => match splits.next_split(subtask) {
                Assignment::Split(split) => reader.add_split(split).unwrap(),
                Assignment::NoMoreSplits => return rows,
            },
            Poll::WaitUntil(_) => return rows,
        }
    }
}

/// Reads at most `max_splits` splits.
fn read(
    reader: &mut dyn SourceReader<arrow::array::RecordBatch>,
    splits: &mut dyn SplitEnumerator,
    max_splits: usize,
) -> Vec<String> {
    let mut rows = Vec::new();
    let mut taken = 0;
    loop {
        match reader.poll(0).unwrap() {
            Poll::Batch { batch, .. } => {
                rows.extend(batch.column(0).as_string::<i32>().iter().flatten().map(str::to_owned));
            }
            Poll::NeedSplit if taken == max_splits => return rows,
            Poll::NeedSplit => match splits.next_split(0) {
                Assignment::Split(split) => {
                    taken += 1;
                    reader.add_split(split).unwrap();
                }
                Assignment::NoMoreSplits => return rows,
            },
            _ => {}
        }
    }
}

/// The rows of a table that two subtasks read, the second after a restore.
fn read_with_restore(source: &FileSource) -> Vec<Vec<String>> {
    let part = |max_splits: usize| {
        let mut splits = source.enumerator(2, None).unwrap();
        let mut reader = source.reader(&OperatorContext::detached("t", 0, 2)).unwrap();
        let mut rows = read(reader.as_mut(), splits.as_mut(), max_splits);
        let mut rest = source.enumerator(2, Some(&splits.snapshot().unwrap())).unwrap();
        let mut reader = source.reader(&OperatorContext::detached("t", 1, 2)).unwrap();
        rows.extend(read(reader.as_mut(), rest.as_mut(), usize::MAX));
        rows
    };
    (0..3).map(part).collect()
}

#[test]
fn header_is_skipped_once_however_the_file_is_split() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.csv");
    let expected: Vec<String> = (0..200).map(|i| format!("ö{i}")).collect();
    let text = format!("\u{feff}id,name\n{}", (0..200).map(|i| format!("{i},ö{i}\n")).collect::<String>());
    let source = source(&path, CsvOptions { ignore_first_line: true, ..CsvOptions::default() });
    for bytes in [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_be_bytes).collect()] {
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(read_with_restore(&source), [(); 3].map(|()| expected.clone()));
    }
}

#[test]
fn file_is_not_split_at_an_escaped_line_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.csv");
    std::fs::write(&path, "x,a\\\nb;\\\nc\n".repeat(50)).unwrap();
    let source = source(&path, CsvOptions { escape: Some(b'\\'), ..CsvOptions::default() });
    assert_eq!(read_with_restore(&source), [(); 3].map(|()| vec!["a\nb;\nc".to_owned(); 50]));
}

#[test]
fn utf_16_file_resumes_at_its_decoded_offset() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.csv");
    // This text is longer in UTF-8 than in the UTF-16 file.
    let text: String = (0..10_000).map(|i| format!("x,日本語{i}\n")).collect();
    std::fs::write(
        &path,
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    )
    .unwrap();

    let source = source(&path, CsvOptions::default());
    let mut splits = source.enumerator(1, None).unwrap();
    let Assignment::Split(split) = splits.next_split(0) else { panic!("expected a split") };
    let mut reader = source.reader(&OperatorContext::detached("t", 0, 1)).unwrap();
    reader.add_split(split).unwrap();
    let Poll::Batch { batch, .. } = reader.poll(0).unwrap() else { panic!("expected a batch") };

    let mut resumed = source.reader(&OperatorContext::detached("t", 0, 1)).unwrap();
    reader.snapshot().unwrap().into_iter().for_each(|split| resumed.add_split(split).unwrap());
    let rest = read(resumed.as_mut(), splits.as_mut(), 0);
    assert_eq!(
        (batch.num_rows() + rest.len(), rest.last().map(String::as_str)),
        (10_000, Some("日本語9999"))
    );
}

#[test]
fn malformed_records_go_to_dead_letters_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in.csv");
    let letters = directory.path().join("letters");
    let text =
        b"gr\xf6\xdfe,b\nx,1\nx,2,3,4\ny,2\r\nM\xfcnchen,3\r\n\"a\nb\",4\n\"a\nb\",5,5\nz,6".as_slice();
    std::fs::write(&path, text).unwrap();

    let options = CsvOptions { ignore_first_line: true, ..CsvOptions::default() };
    let mut table = source(&path, options);
    table.split_bytes = u64::MAX;

    let failing = || {
        let mut splits = table.enumerator(1, None).unwrap();
        let mut reader = table.reader(&OperatorContext::detached("files", 0, 1)).unwrap();
        let Assignment::Split(split) = splits.next_split(0) else { panic!("expected a split") };
        reader.add_split(split).unwrap();
        reader.poll(0).map(|_| ()).unwrap_err().to_string()
    };
    assert!(failing().contains("in.csv, line 3: too many fields"), "{}", failing());

    table.dead_letters = Some(letters.clone());
    let context = OperatorContext::detached("files", 0, 1);
    let mut reader = table.reader(&context).unwrap();
    let rows = read(&mut *reader, &mut *table.enumerator(1, None).unwrap(), usize::MAX);
    assert_eq!(rows, ["1", "2", "4", "6"]);

    let files: Vec<_> = std::fs::read_dir(&letters).unwrap().map(|file| file.unwrap().path()).collect();
    let [file] = files.as_slice() else { panic!("{files:?}") };
    let written: Vec<serde_json::Value> = std::fs::read_to_string(file)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let field = |name: &str| written.iter().map(|letter| letter[name].clone()).collect::<Vec<_>>();
    assert_eq!(field("line"), [3, 5, 8]);
    assert_eq!(field("record"), [Some("x,2,3,4"), None, Some("\"a\nb\",5,5")].map(serde_json::Value::from));
    assert_eq!(field("bytes")[1], "TfxuY2hlbiwz", "a non-UTF-8 record is stored as Base64");
    assert_eq!(field("reason")[1], "it is not UTF-8");
    assert!(field("path").iter().all(|found| *found == path.to_string_lossy().as_ref()));
    assert_eq!(context.metrics.num_records_in_errors.get(), 3);
}
