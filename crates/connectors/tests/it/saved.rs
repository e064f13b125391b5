//! Real-world input files: spreadsheet exports, Windows encodings, archives and pipes.

use std::io::Write;
use std::path::Path;

use crate::harness::{context, read_all, source, table};

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    out.write_all(bytes).unwrap();
    out.finish().unwrap()
}

/// Builds a ZIP archive as a streaming writer does, with each entry's sizes after its data.
fn zip(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut directory = Vec::new();
    for (name, bytes) in files {
        let mut deflated = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
        deflated.write_all(bytes).unwrap();
        let stored = deflated.finish().unwrap();
        let mut crc = flate2::Crc::new();
        crc.update(bytes);
        let sizes = [crc.sum(), stored.len() as u32, bytes.len() as u32].map(u32::to_le_bytes).concat();
        let length = (name.len() as u16).to_le_bytes();
        let offset = (out.len() as u32).to_le_bytes();
        out.extend(
            [b"PK\x03\x04\x14\0\x08\0\x08\0\0\0\0\0", &[0; 12][..], &length, &[0; 2], name.as_bytes()]
                .concat(),
        );
        out.extend([&stored, b"PK\x07\x08".as_slice(), &sizes].concat());
        directory.extend(
            [b"PK\x01\x02\x14\0\x14\0\x08\0\x08\0\0\0\0\0".as_slice(), &sizes, &length, &[0; 12], &offset]
                .concat(),
        );
        directory.extend(name.as_bytes());
    }
    let start = (out.len() as u32).to_le_bytes();
    let length = (directory.len() as u32).to_le_bytes();
    let count = (files.len() as u16).to_le_bytes();
    out.extend(
        [directory.as_slice(), b"PK\x05\x06\0\0\0\0", &count, &count, &length, &start, &[0; 2]].concat(),
    );
    out
}

#[test]
fn rows_are_independent_of_encoding_line_ends_and_compression() {
    let dir = tempfile::tempdir().unwrap();
    let text = "1,Zoë\r\n2,\"a\r\nb\"\r\n3,€\r\n";
    let with_bom = format!("\u{feff}{text}");
    let second_row_offset = text.find('2').unwrap();
    let members = [
        gzip(&with_bom.as_bytes()[..second_row_offset + 3]),
        vec![0; 700],
        gzip(&text.as_bytes()[second_row_offset..]),
        vec![0; 512],
    ];

    for (name, bytes) in [
        ("plain.csv", text.into()),
        ("marked.csv", with_bom.clone().into_bytes()),
        ("utf16.csv", utf16(text)),
        ("no-end.csv", text.trim_end().into()),
        ("members.csv.gz", members.concat()),
        ("UTF16.CSV.GZ", gzip(&utf16(text))),
        ("a.zip", zip(&[("__MACOSX/._a.csv", b"x"), ("a.csv", with_bom.as_bytes())])),
    ] {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        let rows = read_all(&table(&path, &[]));
        assert_eq!(rows, Ok(vec!["1,Zoë".into(), "2,a\r\nb".into(), "3,€".into()]), "{name}");
    }

    let mac = dir.path().join("mac.csv");
    std::fs::write(&mac, "1,a\r2,b\r").unwrap();
    assert_eq!(read_all(&table(&mac, &[])), Ok(vec!["1,a".into(), "2,b".into()]));
}

#[test]
fn zip_archive_is_read_like_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("two.zip");
    std::fs::write(&path, zip(&[("a.csv", b"1,a\n"), ("in/b.csv", b"2,b\n"), ("../c.csv", b"3,c\n")]))
        .unwrap();
    assert_eq!(read_all(&table(&path, &[])), Ok(vec!["1,a".into(), "2,b".into()]));
    assert_eq!(read_all(&table(dir.path(), &[])), Ok(vec!["1,a".into(), "2,b".into()]));
    assert_eq!(read_all(&table(&path.join("in/b.csv"), &[])), Ok(vec!["2,b".into()]));
    assert!(read_all(&table(&path.join("x.csv"), &[])).unwrap_err().contains("holds no such file"));
}

#[test]
fn archives_with_duplicate_names_or_a_huge_directory_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let error = |files: &[(&str, &[u8])]| {
        let path = dir.path().join("rows.zip");
        std::fs::write(&path, zip(files)).unwrap();
        read_all(&table(&path, &[])).unwrap_err()
    };
    let duplicates = error(&[("a.csv", b"1,a\n"), ("a.csv", b"2,b\n")]);
    assert!(duplicates.contains("several files with the same name"), "{duplicates}");
    let names: Vec<String> = (0..30).map(|number| format!("{number:050000}")).collect();
    let huge = error(&names.iter().map(|name| (name.as_str(), &b""[..])).collect::<Vec<_>>());
    assert!(huge.contains("thousands of files"), "{huge}");
}

#[test]
fn header_is_skipped_in_each_file() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| std::fs::write(dir.path().join(name), bytes).unwrap();
    write("a.csv", b"id,\"name\nof it\"\n1,a\n");
    write("b.csv.gz", &gzip(b"id,name\n2,b\n"));
    write("c.csv", b"id,name");
    write("d.csv", b"");
    write("e.csv", b"# all\n\nid,name\r\n3,c\r\n");
    let skip = ("csv.ignore-first-line", "true");
    let rows = read_all(&table(dir.path(), &[skip, ("csv.allow-comments", "true")]));
    assert_eq!(rows, Ok(vec!["1,a".into(), "2,b".into(), "3,c".into()]));
}

#[test]
fn parse_errors_suggest_the_likely_cause() {
    let dir = tempfile::tempdir().unwrap();
    let error = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        read_all(&table(&path, &[])).unwrap_err()
    };
    for (name, bytes, expected) in [
        (
            "header.csv",
            b"ID,Name\n1,a\n".as_slice(),
            "line 1: column `id`: 'ID' is not a BIGINT: it looks like a header ('csv.ignore-first-line' = 'true' skips it)",
        ),
        ("other-header.csv", b"Nummer,Ort\n1,a\n", "it looks like a header"),
        (
            "semicolon.csv",
            b"x;a\n",
            "line 1: column `id`: 'x;a' is not a BIGINT: its fields seem to be separated by ';' (set 'csv.field-delimiter' = ';')",
        ),
        ("tab.csv", b"1\ta, b\n", "separated by '\\t'"),
        (
            "empty-line.csv",
            b"1,a\n\n2,b\n",
            "line 2: row length mismatch: 2 fields expected but was 1: the line is empty ('csv.allow-comments' = 'true'",
        ),
        (
            "null.csv",
            b"1,a\nNULL,b\n",
            "line 2: column `id`: 'NULL' is not a BIGINT ('csv.null-literal' = 'NULL' reads it as NULL)",
        ),
        ("comment.csv", b"# ours\n1,a\n", "looks like a comment ('csv.allow-comments' = 'true'"),
        (
            "second.csv",
            b"1,a\nid,name\n",
            "line 2: column `id`: 'id' is not a BIGINT: it looks like a header, and is not the first line",
        ),
        ("zero.csv", b"1\x002,a\n", "'1\\u{0}2' is not a BIGINT"),
        (
            "latin.csv",
            b"1,a\n2,Zo\xeb\n",
            "latin.csv: the text is not UTF-8: byte 8, in line 2, is 0xEB; declare the file's charset in the table's options, as in 'csv.charset' = 'windows-1252'",
        ),
        ("data.csv", &gzip(b"1,a\n"), "its name must end in .gz"),
        ("book.csv", b"PK\x03\x04\x14\0", "its name must end in .zip, or in .xlsx"),
        ("cut.zip", &zip(&[("a.csv", b"1,a\n")])[..40], "ZIP archive is incomplete"),
    ] {
        let error = error(name, bytes);
        assert!(error.contains(expected), "{error}");
    }
}

/// Creates a named pipe at `path`, and writes `text` to it from another thread.
#[cfg(unix)]
fn feed_named_pipe(path: &Path, text: &'static str) {
    assert!(std::process::Command::new("mkfifo").arg(path).status().unwrap().success());
    let path = path.to_owned();
    std::thread::spawn(move || std::fs::write(path, text).unwrap());
}

#[cfg(unix)]
#[test]
fn pipe_is_read_once_and_cannot_be_replayed() {
    use streamkeeper_dataflow::api::operator::OperatorContext;
    use streamkeeper_dataflow::api::source::{Assignment, Poll};

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("feed");
    feed_named_pipe(&path, "1,a\n2,b\n3,c");

    let source = source(&table(&path, &[]));
    let split = || match source.enumerator(1, None).unwrap().next_split(0) {
        Assignment::Split(split) => split,
        Assignment::NoMoreSplits => panic!("expected a split for the pipe"),
    };

    let context = context(0, 1);
    let mut reader = source.reader(&context).unwrap();
    reader.add_split(split()).unwrap();

    let mut rows = Vec::new();
    loop {
        match reader.poll(0).unwrap() {
            Poll::Batch { batch, .. } => rows.extend(crate::harness::rows(&batch)),
            Poll::WaitUntil(_) => context.waker.wait(None),
            _ => break,
        }
    }
    assert_eq!(rows, ["1,a", "2,b", "3,c"]);

    let mut second = source.reader(&OperatorContext { attempt: 1, ..context }).unwrap();
    second.add_split(split()).unwrap();
    let error = second.poll(0).unwrap_err().to_string();
    assert!(error.contains("a pipe, not a regular file"), "{error}");
}
