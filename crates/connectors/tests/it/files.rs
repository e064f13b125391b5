//! The filesystem source: splits, positions, compressed files, rate limits, and errors for bad input.

use std::io::Write;
use std::path::Path;

use streamkeeper_dataflow::api::source::Poll;

use crate::harness::{context, read, read_all, source, table};

fn lines(count: usize) -> Vec<String> {
    (0..count).map(|i| format!("{i},name{}", "x".repeat(i % 37))).collect()
}

fn gzip(path: &Path, text: &str) {
    let mut out =
        flate2::write::GzEncoder::new(std::fs::File::create(path).unwrap(), flate2::Compression::fast());
    out.write_all(text.as_bytes()).unwrap();
    out.finish().unwrap();
}

#[test]
fn restored_reader_resumes_at_its_checkpointed_position() {
    let dir = tempfile::tempdir().unwrap();
    let expected = lines(30_000);
    std::fs::write(dir.path().join("a.csv"), expected[..20_000].join("\n") + "\n").unwrap();
    gzip(&dir.path().join("b.csv.gz"), &expected[20_000..].join("\r\n"));
    let table = table(dir.path(), &[]);
    for stop_after_rows in [0, 1, 8192, 9000, 20_000, 20_001, 29_999] {
        let source = source(&table);
        let mut enumerator = source.enumerator(1, None).unwrap();
        let mut reader = source.reader(&context(0, 1)).unwrap();
        let mut all = read(reader.as_mut(), enumerator.as_mut(), stop_after_rows).unwrap();
        let splits = reader.snapshot().unwrap();
        let enumerator_state = enumerator.snapshot().unwrap();
        let mut enumerator = source.enumerator(2, Some(&enumerator_state)).unwrap();
        enumerator.add_splits_back(splits);
        let mut reader = source.reader(&context(0, 1)).unwrap();
        all.extend(read(reader.as_mut(), enumerator.as_mut(), usize::MAX).unwrap());
        assert!(all == expected, "stopped after {stop_after_rows}");
    }
}

#[test]
fn large_file_is_split_among_readers_unless_it_contains_quotes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.csv");
    let name = "n".repeat(1000);
    let mut expected: Vec<String> = (0..40_000).map(|i| format!("{i},{name}")).collect();
    let text = expected.join("\n");
    std::fs::write(&path, &text).unwrap();

    let table = table(&path, &[]);
    let file_source = source(&table);
    let mut enumerator = file_source.enumerator(2, None).unwrap();
    let mut readers = [0, 1].map(|i| file_source.reader(&context(i, 2)).unwrap());

    let mut rows_per_reader = [0, 0];
    let mut all = Vec::new();
    for turn in 0.. {
        let reader = turn % 2;
        let rows = read(readers[reader].as_mut(), enumerator.as_mut(), 8000).unwrap();
        if rows.is_empty() && turn % 2 == 1 {
            break;
        }
        rows_per_reader[reader] += rows.len();
        all.extend(rows);
    }

    all.sort();
    expected.sort();
    assert!(all == expected, "{} rows", all.len());
    assert!(rows_per_reader.iter().all(|share| *share > 0), "{rows_per_reader:?}");

    std::fs::write(&path, text + "\n7,\"a\nb\"").unwrap();
    let mut enumerator = file_source.enumerator(2, None).unwrap();
    let mut reader = file_source.reader(&context(0, 2)).unwrap();
    let all = read(reader.as_mut(), enumerator.as_mut(), usize::MAX).unwrap();
    assert_eq!((all.len(), all.last().unwrap().as_str()), (40_001, "7,a\nb"));
}

#[test]
fn rate_limited_source_emits_small_batches_and_waits_between_them() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a.csv"), lines(3000).join("\n")).unwrap();
    let source = source(&table(dir.path(), &[("source.max-rows-per-second", "2000")]));
    let mut enumerator = source.enumerator(2, None).unwrap();
    let mut reader = source.reader(&context(0, 2)).unwrap();

    let mut now = 0;
    let mut rows = 0;
    let mut batches = 0;
    loop {
        match reader.poll(now).unwrap() {
            Poll::Batch { batch, .. } => {
                rows += batch.num_rows();
                batches += 1;
            }
            Poll::WaitUntil(until) => now = until,
            Poll::SplitEnd(_) => break,
            Poll::NeedSplit => {
                let streamkeeper_dataflow::api::source::Assignment::Split(split) = enumerator.next_split(0)
                else {
                    panic!("expected a split")
                };
                reader.add_split(split).unwrap();
            }
        }
    }

    assert_eq!(rows, 3000);
    assert!((2800..=3200).contains(&now), "each of two readers gets 1000 rows/s: {now} ms");
    assert!(batches >= 30, "{batches}");
}

#[test]
fn bad_input_is_reported_with_its_location() {
    let dir = tempfile::tempdir().unwrap();
    let error = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        read_all(&table(&path, &[])).unwrap_err().replace(&dir.path().display().to_string(), "DIR")
    };

    let mut text = lines(20_000).join("\n");
    text += "\nx1,y\n2,z\n";
    assert_eq!(
        error("a.csv", text.as_bytes()),
        "DIR/a.csv, line 20001: column `id`: 'x1' is not a BIGINT in the record: x1,y"
    );

    let path = dir.path().join("b.csv.gz");
    gzip(&path, &text);
    let gz = read_all(&table(&path, &[])).unwrap_err();
    assert!(gz.contains("b.csv.gz, line 20001: column `id`: 'x1'"), "{gz}");

    let whole = std::fs::read(&path).unwrap();
    let truncated = error("c.csv.gz", &whole[..whole.len() / 2]);
    assert!(truncated.starts_with("cannot read DIR/c.csv.gz at byte "), "{truncated}");

    let utf8 = error("d.csv", b"1,a\n2,\xff\n");
    assert!(utf8.starts_with("DIR/d.csv: the text is not UTF-8: byte 6, in line 2, is 0xFF"), "{utf8}");

    let long = [b"1,\"".as_slice(), &vec![b'x'; 17 << 20]].concat();
    let long = error("e.csv", &long);
    assert!(long.starts_with("DIR/e.csv, line 1: a record is longer than 16 MiB"), "{long}");

    let xz = error("f.csv.xz", b"");
    assert!(xz.contains(".xz are not supported"), "{xz}");

    let missing = read_all(&table(&dir.path().join("none"), &[])).unwrap_err();
    assert!(missing.starts_with("cannot read ") && missing.contains("none: No such file"), "{missing}");
    let option = read_all(&table(dir.path(), &[("csv.fieldd", ";")])).unwrap_err();
    assert!(option.starts_with("Unsupported options found for 'filesystem'"), "{option}");
    let format = read_all(&table(dir.path(), &[("format", "xml")])).unwrap_err();
    assert!(format.contains("'xml'") && format.contains("debezium-json, json"), "{format}");
}

#[test]
fn file_that_shrank_since_the_checkpoint_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.csv");
    std::fs::write(&path, lines(20_000).join("\n")).unwrap();
    let source = source(&table(&path, &[]));
    let mut enumerator = source.enumerator(1, None).unwrap();
    let mut reader = source.reader(&context(0, 1)).unwrap();
    read(reader.as_mut(), enumerator.as_mut(), 9000).unwrap();
    let split = reader.snapshot().unwrap().pop().unwrap();
    std::fs::write(&path, "1,a\n").unwrap();
    let mut reader = source.reader(&context(0, 1)).unwrap();
    let error = reader.add_split(split).unwrap_err().to_string();
    assert!(error.contains("a.csv is shorter than the "), "{error}");
}
