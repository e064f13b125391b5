//! The filesystem sink: rows are invisible before their checkpoint, and appear exactly once after it.

use std::path::Path;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use streamkeeper_connector_api::table::{ChangelogSupport, SinkRequest};
use streamkeeper_connectors::table::{create_sink, create_source, sink_accepts};
use streamkeeper_dataflow::api::sink::Sink;

use crate::harness::{context, table};

fn batch(ids: std::ops::Range<i64>) -> RecordBatch {
    let names: Vec<String> = ids.clone().map(|i| format!("n{i}")).collect();
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("id", Arc::new(Int64Array::from_iter_values(ids))),
        ("name", Arc::new(StringArray::from(names))),
    ];
    RecordBatch::try_from_iter(columns).unwrap()
}

fn sink(path: &Path, uid: &str, extra_options: &[(&str, &str)]) -> Arc<dyn Sink<RecordBatch>> {
    let request = SinkRequest { uid: uid.into(), ..SinkRequest::default() };
    create_sink(&table(path, extra_options), &request).unwrap_or_else(|e| panic!("{e}")).sink
}

/// The names of the visible and of the hidden files, excluding commit markers.
fn list_files(path: &Path) -> (Vec<String>, Vec<String>) {
    let mut names: Vec<String> =
        std::fs::read_dir(path).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| !name.starts_with(".committed-"));
    names.sort();
    names.into_iter().partition(|name| !name.starts_with('.'))
}

fn visible_row_count(path: &Path) -> usize {
    let (visible, _) = list_files(path);
    visible.iter().map(|name| std::fs::read_to_string(path.join(name)).unwrap().lines().count()).sum()
}

const CHAIN_ID: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn files_become_visible_only_on_commit() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("new/out");
    let sink = sink(&out, "s", &[]);
    let committer = sink.committer().unwrap();
    let mut writer = sink.writer(&context(1, 2)).unwrap();

    writer.write(batch(0..10)).unwrap();
    let first = writer.prepare_commit(1).unwrap();
    writer.write(batch(10..15)).unwrap();
    let second = writer.prepare_commit(2).unwrap();
    assert!(writer.prepare_commit(3).unwrap().is_empty(), "nothing was written");
    assert_eq!((visible_row_count(&out), list_files(&out).1.len()), (0, 2));

    committer.commit(&first).unwrap();
    assert_eq!(visible_row_count(&out), 10);

    committer.commit(&first).unwrap();
    committer.commit(&second).unwrap();
    let (visible, hidden) = list_files(&out);
    assert_eq!((visible.len(), hidden.len(), visible_row_count(&out)), (2, 0, 15));
    assert!(
        visible[0].starts_with("part-0123456789abcdef-") && visible[0].ends_with("-1-1-0"),
        "{visible:?}"
    );
}

#[test]
fn recovery_distinguishes_a_consumed_file_from_a_lost_one() {
    let dir = tempfile::tempdir().unwrap();
    let sink = sink(dir.path(), "s", &[]);
    let committer = sink.committer().unwrap();
    let mut writer = sink.writer(&context(0, 1)).unwrap();

    let mut checkpoint = |number: u64| {
        writer.write(batch(0..10)).unwrap();
        writer.prepare_commit(number).unwrap()
    };
    let remove_files = || {
        let (visible, hidden) = list_files(dir.path());
        visible.iter().chain(&hidden).for_each(|name| std::fs::remove_file(dir.path().join(name)).unwrap());
    };

    let first = checkpoint(1);
    let second = checkpoint(2);
    committer.commit(&first).unwrap();

    // A consumer removes the first file. The second is deleted before it is committed.
    remove_files();
    committer.recover(CHAIN_ID, Some(1), &first).unwrap();
    let lost = committer.recover(CHAIN_ID, Some(1), &second).unwrap_err();
    assert!(!lost.is_recoverable() && lost.to_string().starts_with("neither "), "{lost}");
    assert!(lost.to_string().contains("-2-0 exists: rows of the completed checkpoint 2 "), "{lost}");

    // A checkpoint from a release without commit markers cannot distinguish a consumed file from a lost one.
    let mut old: serde_json::Value = serde_json::from_slice(&second[0]).unwrap();
    old.as_object_mut().unwrap().retain(|key, _| key == "pending" || key == "visible");
    let unmarked = [old.to_string().into_bytes()];
    let unknown = committer.recover(CHAIN_ID, Some(1), &unmarked).unwrap_err();
    assert!(unknown.to_string().contains("create the latter as an empty file"), "{unknown}");
    std::fs::write(old["visible"].as_str().unwrap(), "").unwrap();
    committer.recover(CHAIN_ID, Some(1), &unmarked).unwrap();

    let third = checkpoint(3);
    committer.commit(&third).unwrap();
    remove_files();
    let moved_directory = dir.path().with_extension("away");
    std::fs::rename(dir.path(), &moved_directory).unwrap();
    let error = committer.recover(CHAIN_ID, Some(1), &third).unwrap_err();
    assert!(error.is_recoverable() && error.to_string().ends_with(" is missing"), "{error}");
    std::fs::rename(&moved_directory, dir.path()).unwrap();
    committer.recover(CHAIN_ID, Some(1), &third).unwrap();
}

#[test]
fn last_commit_removes_the_commit_marker() {
    let dir = tempfile::tempdir().unwrap();
    let sink = sink(dir.path(), "s", &[]);
    let mut writer = sink.writer(&context(0, 1)).unwrap();
    writer.write(batch(0..10)).unwrap();
    writer.finish();
    let last = writer.prepare_commit(1).unwrap();
    let names = || std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names().count(), 2, "a data file and its commit marker");
    sink.committer().unwrap().commit(&last).unwrap();
    assert_eq!((names().count(), visible_row_count(dir.path())), (1, 10));
    // A new leader repeats the commit.
    std::fs::remove_file(dir.path().join(names().next().unwrap())).unwrap();
    sink.committer().unwrap().recover(CHAIN_ID, Some(0), &last).unwrap();
}

#[test]
fn recovery_commits_the_checkpoint_and_removes_later_files() {
    let dir = tempfile::tempdir().unwrap();
    let first_sink = sink(dir.path(), "one", &[]);
    let second_sink = sink(dir.path(), "two", &[]);
    let mut writer = first_sink.writer(&context(0, 1)).unwrap();
    writer.write(batch(0..10)).unwrap();
    let checkpointed = writer.prepare_commit(1).unwrap();
    writer.write(batch(10..30)).unwrap();
    writer.prepare_commit(2).unwrap();
    writer.write(batch(30..40_000)).unwrap();
    drop(writer);
    let mut second_writer = second_sink.writer(&context(0, 1)).unwrap();
    second_writer.write(batch(0..7)).unwrap();
    let second_committables = second_writer.prepare_commit(1).unwrap();

    first_sink.committer().unwrap().recover(CHAIN_ID, Some(0), &checkpointed).unwrap();
    assert_eq!(
        (visible_row_count(dir.path()), list_files(dir.path()).1.len()),
        (10, 3),
        "files of this attempt and of later attempts are retained"
    );
    first_sink.committer().unwrap().recover(CHAIN_ID, None, &checkpointed).unwrap();
    assert_eq!(
        (visible_row_count(dir.path()), list_files(dir.path()).1.len()),
        (10, 1),
        "the other sink's file stays"
    );
    first_sink.committer().unwrap().recover(CHAIN_ID, None, &checkpointed).unwrap();
    second_sink.committer().unwrap().recover("another checkpoint chain", None, &[]).unwrap();
    second_sink.committer().unwrap().recover(CHAIN_ID, None, &second_committables).unwrap();
    assert_eq!((visible_row_count(dir.path()), list_files(dir.path()).1.len()), (17, 0));

    let mut writer = first_sink.writer(&context(0, 1)).unwrap();
    writer.write(batch(10..30)).unwrap();
    first_sink.committer().unwrap().commit(&writer.prepare_commit(3).unwrap()).unwrap();
    assert_eq!(visible_row_count(dir.path()), 37);
}

#[test]
fn job_termination_removes_hidden_files_unless_a_savepoint_needs_them() {
    let dir = tempfile::tempdir().unwrap();
    let sink = sink(dir.path(), "s", &[]);
    let committer = sink.committer().unwrap();
    let mut writer = sink.writer(&context(0, 1)).unwrap();

    let mut checkpoint = |number: u64| {
        writer.write(batch(0..10)).unwrap();
        writer.prepare_commit(number).unwrap()
    };

    let last = checkpoint(1);
    let savepoint = checkpoint(2);
    checkpoint(3);

    committer.conclude(CHAIN_ID, 2, &last, &savepoint).unwrap();
    assert_eq!((visible_row_count(dir.path()), list_files(dir.path()).1.len()), (10, 1));

    committer.commit(&savepoint).unwrap();
    assert_eq!(
        (visible_row_count(dir.path()), list_files(dir.path()).1.len()),
        (20, 0),
        "a job restored from the savepoint can commit its file"
    );
}

#[test]
fn large_and_old_files_are_closed_before_the_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let sink = sink(
        dir.path(),
        "s",
        &[("sink.rolling-policy.file-size", "300kb"), ("sink.rolling-policy.rollover-interval", "1 min")],
    );
    let mut writer = sink.writer(&context(0, 1)).unwrap();

    for i in 0..10 {
        writer.write(batch(i * 30_000..(i + 1) * 30_000)).unwrap();
    }
    writer.write(batch(0..25_000)).unwrap();

    let due = writer.next_processing_time().unwrap();
    assert_eq!(due, 60_000);
    writer.on_processing_time(due).unwrap();
    assert_eq!(writer.next_processing_time(), None);

    let committables = writer.prepare_commit(1).unwrap();
    assert!(committables.len() >= 5, "{}", committables.len());
    sink.committer().unwrap().commit(&committables).unwrap();
    assert_eq!(visible_row_count(dir.path()), 325_000);
}

#[test]
fn unwritable_directory_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let Err(error) = sink(&dir.path().join("file/out"), "s", &[]).writer(&context(0, 1)) else {
        panic!("expected an error for a path below a file")
    };
    assert!(error.to_string().starts_with("cannot create directory "), "{error}");
}

#[test]
fn sink_capabilities_are_validated_during_planning() {
    let mut table = table(Path::new("/none"), &[]);
    assert_eq!(sink_accepts(&table).unwrap(), ChangelogSupport::InsertOnly);
    let changes = SinkRequest { changelog: true, uid: "s".into(), ..SinkRequest::default() };
    let error = create_sink(&table, &changes).err().unwrap().to_string();
    assert!(error.contains("doesn't support consuming update and delete changes"), "{error}");

    table.options = [("connector".to_owned(), "print".to_owned())].into();
    assert_eq!(
        create_sink(&table, &changes).unwrap_or_else(|e| panic!("{e}")).accepts,
        ChangelogSupport::All
    );
    let source = create_source(&table, &Default::default()).err().unwrap().to_string();
    assert!(source.contains("can only be used as a sink"), "{source}");

    table.options = [("connector".to_owned(), "pulsar".to_owned())].into();
    let unknown = create_sink(&table, &changes).err().unwrap().to_string();
    assert!(
        unknown.contains("'pulsar'") && unknown.contains("filesystem, http, iceberg, jdbc, kafka"),
        "{unknown}"
    );
}
