//! Tests monitored tables whose files are added, appended to, rotated and replaced.

use std::io::Read;
use std::sync::Arc;

use streamkeeper_dataflow::api::source::{Assignment, Source, SplitEnumerator};
use streamkeeper_formats::codec::BATCH_ROWS;
use streamkeeper_formats::csv::CsvOptions;

use super::super::tests::{read_available, source};
use super::*;

#[test]
fn new_files_are_read_once_across_a_rescale() {
    let directory = tempfile::tempdir().unwrap();
    let add = |name: &str| {
        std::fs::write(directory.path().join(name), format!("x,{name}\n")).unwrap();
    };

    let mut table = source(directory.path(), CsvOptions::default());
    table.selection.interval = Some(Duration::from_secs(1));
    let table = Arc::new(table);
    assert!(!table.is_bounded());
    let reader =
        |subtask, readers| table.reader(&OperatorContext::detached("watched", subtask, readers)).unwrap();

    ["a", "b", "c", "d"].into_iter().for_each(add);
    let mut splits = table.enumerator(2, None).unwrap();
    let mut readers = [reader(0, 2), reader(1, 2)];
    let mut read_all = |splits: &mut dyn SplitEnumerator, now_ms| {
        let rows = readers
            .iter_mut()
            .enumerate()
            .flat_map(|(i, reader)| read_available(&mut **reader, splits, i, now_ms));
        let mut rows: Vec<String> = rows.collect();
        rows.sort_unstable();
        rows
    };
    assert_eq!(read_all(&mut *splits, 0), ["a", "b", "c", "d"]);

    add("e");
    assert_eq!(read_all(&mut *splits, 999), Vec::<String>::new(), "the next discovery is not due yet");
    assert_eq!(read_all(&mut *splits, 1_000), ["e"]);

    // Rescale from two readers to one. Unassigned splits are in the enumerator's state.
    let held: Vec<Split> = readers.iter_mut().flat_map(|reader| reader.snapshot().unwrap()).collect();
    add("f");
    let mut splits = table.enumerator(1, Some(&splits.snapshot().unwrap())).unwrap();
    splits.add_splits_back(held.clone());
    assert_eq!(read_available(&mut *reader(0, 1), &mut *splits, 0, 0), ["f"]);

    // With more readers than shares, some readers finish immediately.
    let mut splits =
        table.enumerator(3, Some(&table.enumerator(1, None).unwrap().snapshot().unwrap())).unwrap();
    splits.next_split(0);
    assert_eq!(splits.next_split(1), Assignment::NoMoreSplits);
}

#[test]
fn lines_appended_to_an_open_changelog_file_precede_the_next_file() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    let mut table = source(directory.path(), CsvOptions::default());
    table.selection.interval = Some(Duration::from_secs(1));
    table.selection.is_changelog = true;
    let mut splits = table.enumerator(1, None).unwrap();
    let mut reader = table.reader(&OperatorContext::detached("watched", 0, 1)).unwrap();
    assert!(read_available(&mut *reader, &mut *splits, 0, 0).is_empty());

    write("a", "x,1\n");
    assert!(matches!(reader.poll(1_000).unwrap(), Poll::Batch { .. }));
    write("a", "x,1\nx,2\n");
    write("b", "x,3\n");

    let rows = [2_000, 3_000].map(|now_ms| read_available(&mut *reader, &mut *splits, 0, now_ms));
    assert_eq!(rows.concat(), ["2", "3"]);
}

#[test]
fn appended_lines_are_read_once_across_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let write = |text: &str| std::fs::write(&path, text).unwrap();
    let mut table = source(directory.path(), CsvOptions::default());
    table.selection.interval = Some(Duration::from_secs(1));

    write("x,1\nx,2");
    let mut splits = table.enumerator(1, None).unwrap();
    let context = OperatorContext::detached("watched", 0, 1);
    let mut reader = table.reader(&context).unwrap();
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 0), ["1"], "an unterminated line is held back");
    assert!(read_available(&mut *reader, &mut *splits, 0, 1_000).is_empty());

    write("x,1\nx,20\nx,3\n");
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 2_000), ["20", "3"]);

    write("x,1\nx,20\nx,3\nx,4\nx,5");
    let mut splits = table.enumerator(1, Some(&splits.snapshot().unwrap())).unwrap();
    splits.add_splits_back(reader.snapshot().unwrap());
    let mut reader = table.reader(&context).unwrap();
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 0), ["4"]);
    assert!(read_available(&mut *reader, &mut *splits, 0, 59_000).is_empty());
    assert_eq!(
        read_available(&mut *reader, &mut *splits, 0, 70_000),
        ["5"],
        "the unterminated line has timed out"
    );

    write("x,1\nx,20\nx,3\nx,4\nx,56\nx,7\n");
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 71_000), ["7"]);

    // The file is replaced.
    write("y,8\n");
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 72_000), ["8"]);
    assert!(read_available(&mut *reader, &mut *splits, 0, 73_000).is_empty());
}

/// A reader of a monitored table, which lists its files at each call.
struct Monitor {
    splits: Box<dyn SplitEnumerator>,
    reader: Box<dyn SourceReader<RecordBatch>>,
    table: FileSource,
    now_ms: Timestamp,
}

impl Monitor {
    fn new(path: &Path) -> Self {
        let mut table = source(path, CsvOptions::default());
        table.selection.interval = Some(Duration::from_secs(1));
        let reader = table.reader(&OperatorContext::detached("watched", 0, 1)).unwrap();
        Self { splits: table.enumerator(1, None).unwrap(), reader, table, now_ms: 0 }
    }

    fn read(&mut self) -> Vec<String> {
        self.now_ms += 1_000;
        read_available(&mut *self.reader, &mut *self.splits, 0, self.now_ms)
    }

    /// Returns the error of the next listing, and restores the state from before it.
    fn fail_and_restore(&mut self) -> String {
        self.splits.add_splits_back(self.reader.snapshot().unwrap());
        let error = self.reader.poll(self.now_ms + 1_000).unwrap_err().to_string();
        self.reader = self.table.reader(&OperatorContext::detached("watched", 0, 1)).unwrap();
        error
    }
}

const ROTATIONS: [(&str, &str); 3] =
    [("app.log", "app.log.1"), ("app.log", "app-2026-01-01.log"), ("app.csv", "app-1.csv")];

#[test]
fn rotated_log_is_read_to_its_end_and_not_again() {
    for (log, rotated) in ROTATIONS {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        write(log, "x,1\n");
        let mut monitor = Monitor::new(&directory.path().join("app.???"));
        assert_eq!(monitor.read(), ["1"]);

        write(rotated, "x,1\nx,2\n");
        write(log, "");
        assert!(monitor.read().is_empty());

        write(rotated, "x,1\nx,2\nx,3\n");
        write(log, "x,4\n");
        assert_eq!(monitor.read(), ["2", "3", "4"], "{rotated}");
        assert!(monitor.read().is_empty());
    }
}

#[test]
fn table_that_matches_a_rotated_log_fails_before_it_repeats_a_line() {
    for (log, rotated) in ROTATIONS {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join(log);
        std::fs::write(&log, "x,1\n").unwrap();
        let mut monitor = Monitor::new(directory.path());
        assert_eq!(monitor.read(), ["1"]);

        std::fs::rename(&log, directory.path().join(rotated)).unwrap();
        std::fs::write(&log, "").unwrap();
        let error = monitor.fail_and_restore();
        assert!(error.contains("match only the current logs"), "{error}");
    }
}

#[test]
fn change_that_would_lose_rows_fails_until_the_file_is_renamed() {
    let compressed = |text: &str| {
        let mut bytes = Vec::new();
        flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::fast())
            .read_to_end(&mut bytes)
            .unwrap();
        bytes
    };
    for (name, old, new, expected) in [
        ("a.gz", compressed("x,1\n"), compressed("y,22\n"), "has changed since it was read"),
        ("a", b"x,1\nx,2".to_vec(), b"y,22\n".to_vec(), "before its unterminated last line was read"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(name);
        std::fs::write(&path, old).unwrap();
        let mut monitor = Monitor::new(directory.path());
        assert_eq!(monitor.read(), ["1"]);

        std::fs::write(&path, new).unwrap();
        let error = monitor.fail_and_restore();
        assert!(error.contains(expected), "{error}");

        std::fs::rename(&path, directory.path().join(format!("new-{name}"))).unwrap();
        assert_eq!(monitor.read(), ["22"]);
    }
}

#[test]
fn unterminated_last_line_of_an_old_file_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("old");
    std::fs::write(&path, "x,1\nx,2").unwrap();
    let before = std::time::SystemTime::now() - Duration::from_secs(90);
    std::fs::File::options().append(true).open(&path).unwrap().set_modified(before).unwrap();
    let mut table = source(directory.path(), CsvOptions::default());
    table.selection.interval = Some(Duration::from_secs(1));
    let mut splits = table.enumerator(1, None).unwrap();
    let mut reader = table.reader(&OperatorContext::detached("watched", 0, 1)).unwrap();
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 0), ["1", "2"]);
    std::fs::write(&path, "x,1\nx,2\nx,3\n").unwrap();
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 1_000), ["3"]);
}

#[test]
fn replaced_file_is_not_resumed_at_the_old_position() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.log");
    let lines = |name: &str| (0..20_000).map(|i| format!("{name},{i}\n")).collect::<String>();
    std::fs::write(&path, lines("x")).unwrap();
    let mut table = source(&directory.path().join("*.log"), CsvOptions::default());
    table.split_bytes = u64::MAX;
    let context = OperatorContext::detached("files", 0, 1);

    let snapshot_after_first_batch = |table: &FileSource, splits: &mut dyn SplitEnumerator| {
        let mut reader = table.reader(&context).unwrap();
        loop {
            while let Some(split) = reader.found() {
                reader.add_split(split).unwrap();
            }
            match reader.poll(0).unwrap() {
                Poll::Batch { .. } => return reader.snapshot().unwrap(),
                Poll::NeedSplit => match splits.next_split(0) {
                    Assignment::Split(split) => reader.add_split(split).unwrap(),
                    Assignment::NoMoreSplits => panic!("expected a split"),
                },
                _ => {}
            }
        }
    };

    let held = snapshot_after_first_batch(&table, &mut *table.enumerator(1, None).unwrap());
    table.selection.interval = Some(Duration::from_secs(1));
    let mut splits = table.enumerator(1, None).unwrap();
    let watched = snapshot_after_first_batch(&table, &mut *splits);

    std::fs::write(&path, lines("y")).unwrap();
    let mut reader = table.reader(&context).unwrap();
    watched.iter().for_each(|split| reader.add_split(split.clone()).unwrap());
    let error = reader.poll(0).unwrap_err().to_string();
    assert!(error.contains("the rest of its rows would be lost"), "{error}");

    // The old file turns out to have been rotated.
    std::fs::write(directory.path().join("app.log.1"), lines("x")).unwrap();
    splits.add_splits_back(watched);
    let mut reader = table.reader(&context).unwrap();
    let expected = (BATCH_ROWS..20_000).chain(0..20_000).map(|number| number.to_string());
    assert!(read_available(&mut *reader, &mut *splits, 0, 0).into_iter().eq(expected));

    table.selection.interval = None;
    let mut reader = table.reader(&context).unwrap();
    held.into_iter().for_each(|split| reader.add_split(split).unwrap());
    let error = reader.poll(0).unwrap_err().to_string();
    assert!(error.contains("log is not the file that had been read up to "), "{error}");
}

#[test]
fn splits_checkpointed_by_earlier_builds_are_decoded() {
    let share = b"share1\x00\x01\x02/d\x01ABCDEFGHIJKLMNOP\x01\x04/d/a\x00\x00\x01\xac\x02";
    let split = Split { id: "files 1 of 1".into(), payload: share.to_vec(), watermark: 0 };
    let share = FileShare::of(&split).unwrap().expect("the split is a share");
    assert_eq!((share.of, share.known.as_slice()), (1, [*b"ABCDEFGHIJKLMNOP"].as_slice()));
    let file_split = Split { payload: share.open[0].clone(), ..split };
    let range = FileRange {
        path: "/d/a".into(),
        start: 0,
        end: None,
        position: Some(300),
        version: None,
        is_transcoded: false,
    };
    assert_eq!(decode_split(&file_split).unwrap(), range);
    let payload = br#"{"path":"/d/a","start":0,"end":null,"position":300}"#.to_vec();
    assert_eq!(decode_split(&Split { payload, ..file_split }).unwrap(), range);
}

#[test]
fn enabling_monitoring_resumes_without_rereading_files() {
    let directory = tempfile::tempdir().unwrap();
    let add = |name: &str| {
        std::fs::write(directory.path().join(name), format!("x,{name}\n")).unwrap();
    };
    ["a", "b"].into_iter().for_each(add);
    let mut table = source(directory.path(), CsvOptions::default());
    let mut before = table.enumerator(1, None).unwrap();
    // Only the first of the two files was read.
    before.next_split(0);
    table.selection.interval = Some(Duration::from_secs(1));
    add("c");
    let mut splits = table.enumerator(1, Some(&before.snapshot().unwrap())).unwrap();
    let mut reader = table.reader(&OperatorContext::detached("watched", 0, 1)).unwrap();
    assert_eq!(read_available(&mut *reader, &mut *splits, 0, 0), ["b", "c"]);
}
