//! The ZooKeeper sink: changes are written exactly once after their checkpoint, by any committer.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, Int64Array, RecordBatch, StringArray};
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_connectors::table::create_sink;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_keeper::server::Keeper;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::server::{ExternalClient, quorum, start_server};
use crate::harness::context;

const CHAIN_ID: &str = "0123456789abcdef0123456789abcdef";

fn table(keeper: &Keeper, extra_options: &[(&str, &str)]) -> TableDescriptor {
    let quorum = quorum(keeper);
    let options = [
        ("connector", "zookeeper"),
        ("zookeeper.quorum", quorum.as_str()),
        ("path", "/out"),
        ("mode", "tree"),
        ("format", "json"),
    ];
    let options: BTreeMap<_, _> = options
        .iter()
        .chain(extra_options)
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    TableDescriptor {
        name: "t".into(),
        columns: vec![
            Field::new("name", DataType::string().not_null()),
            Field::new("n", TypeKind::BigInt.into()),
        ],
        primary_key: vec![0],
        options,
        ..TableDescriptor::default()
    }
}

fn sink(keeper: &Keeper, extra_options: &[(&str, &str)]) -> Arc<dyn Sink<RecordBatch>> {
    let request = SinkRequest { changelog: true, uid: "sink".into(), ..SinkRequest::default() };
    create_sink(&table(keeper, extra_options), &request).unwrap_or_else(|e| panic!("{e}")).sink
}

/// Builds a batch from `(kind, name, n)` rows.
fn batch(rows: &[(i8, &str, i64)]) -> RecordBatch {
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("name", Arc::new(StringArray::from_iter_values(rows.iter().map(|row| row.1)))),
        ("n", Arc::new(Int64Array::from_iter_values(rows.iter().map(|row| row.2)))),
        ("$row_kind", Arc::new(Int8Array::from_iter_values(rows.iter().map(|row| row.0)))),
    ];
    RecordBatch::try_from_iter(columns).unwrap()
}

#[test]
fn znodes_are_written_only_on_commit() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let sink = sink(&keeper, &[]);
    let committer = sink.committer().unwrap();
    let mut writer = sink.writer(&context(0, 1)).unwrap();

    writer.write(batch(&[(0, "a", 1), (0, "b/c", 2), (0, "gone", 3)])).unwrap();
    writer.write(batch(&[(1, "a", 1), (2, "a", 4), (3, "gone", 3)])).unwrap();
    let first = writer.prepare_commit(1).unwrap();
    assert!(writer.prepare_commit(2).unwrap().is_empty(), "nothing was written");
    assert_eq!(client.get("/out"), None);

    committer.commit(&first).unwrap();
    let read = |path| client.get(path);
    assert_eq!(read("/out/a").as_deref(), Some(r#"{"n":4}"#));
    assert_eq!(read("/out/b/c").as_deref(), Some(r#"{"n":2}"#));
    assert_eq!(read("/out/gone"), None);

    writer.write(batch(&[(3, "a", 4)])).unwrap();
    committer.commit(&writer.prepare_commit(3).unwrap()).unwrap();
    assert_eq!(read("/out/a"), None);
}

#[test]
fn repeated_commits_are_idempotent() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let sink = sink(&keeper, &[]);
    let committer = sink.committer().unwrap();
    let mut writer = sink.writer(&context(0, 1)).unwrap();

    writer.write(batch(&[(0, "a", 1)])).unwrap();
    let first = writer.prepare_commit(1).unwrap();
    writer.write(batch(&[(2, "a", 2)])).unwrap();
    let second = writer.prepare_commit(2).unwrap();

    committer.commit(&first).unwrap();
    committer.commit(&second).unwrap();

    // Late commits by a zombie committer.
    committer.commit(&first).unwrap();
    committer.commit(&second).unwrap();
    assert_eq!(client.get("/out/a").as_deref(), Some(r#"{"n":2}"#));
    let version = streamkeeper_zookeeper::block_on(client.0.get("/out/a")).unwrap().1.version;
    assert_eq!(version, 1, "created once, written once");
}

#[test]
fn restore_commits_the_checkpoint_and_fences_the_previous_attempt() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let killed_sink = sink(&keeper, &[]);
    let mut writer = killed_sink.writer(&context(0, 1)).unwrap();

    writer.write(batch(&[(0, "a", 1)])).unwrap();
    let checkpointed = writer.prepare_commit(1).unwrap();
    writer.write(batch(&[(2, "a", 2)])).unwrap();
    let aborted = writer.prepare_commit(2).unwrap();

    // Killed between prepare and commit; the next attempt restores checkpoint 1.
    let restored_sink = sink(&keeper, &[]);
    let committer = restored_sink.committer().unwrap();
    committer.recover(CHAIN_ID, None, &checkpointed).unwrap();
    assert_eq!(client.get("/out/a").as_deref(), Some(r#"{"n":1}"#));
    let mut writer = restored_sink.writer(&context(0, 1)).unwrap();

    // A commit by the fenced attempt has no effect.
    killed_sink.committer().unwrap().commit(&aborted).unwrap();
    assert_eq!(client.get("/out/a").as_deref(), Some(r#"{"n":1}"#));

    // The new attempt reuses checkpoint ids.
    writer.write(batch(&[(2, "a", 3)])).unwrap();
    let second = writer.prepare_commit(2).unwrap();
    committer.commit(&second).unwrap();
    assert_eq!(client.get("/out/a").as_deref(), Some(r#"{"n":3}"#));

    // A second restore repeats a commit that has already succeeded.
    committer.recover(CHAIN_ID, None, &second).unwrap();
    let version = streamkeeper_zookeeper::block_on(client.0.get("/out/a")).unwrap().1.version;
    assert_eq!(version, 1);

    // A consumer has deleted the znode in the meantime.
    streamkeeper_zookeeper::block_on(client.0.delete("/out/a", None)).unwrap();
    sink(&keeper, &[]).committer().unwrap().recover(CHAIN_ID, None, &second).unwrap();
    assert_eq!(client.get("/out/a"), None);
}

#[test]
fn large_checkpoint_is_committed_in_several_chunks() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let sink = sink(&keeper, &[]);
    let names: Vec<String> = (0..1200).map(|n| format!("{n:05}")).collect();
    let rows: Vec<_> = names.iter().enumerate().map(|(n, name)| (0, name.as_str(), n as i64)).collect();
    let mut writer = sink.writer(&context(0, 1)).unwrap();
    writer.write(batch(&rows)).unwrap();
    let chunks = writer.prepare_commit(1).unwrap();
    assert_eq!(chunks.len(), 3);
    let committer = sink.committer().unwrap();
    committer.commit(&chunks[..1]).unwrap();
    committer.commit(&chunks).unwrap();
    let children = streamkeeper_zookeeper::block_on(client.0.children("/out")).unwrap().0;
    assert_eq!(children.len(), 1200);
}

#[test]
fn oversized_documents_and_invalid_names_are_rejected() {
    let keeper = start_server(None, None);
    let sink = sink(&keeper, &[("sink.max-document-size", "4 b")]);
    let mut writer = sink.writer(&context(0, 1)).unwrap();
    let large = writer.write(batch(&[(0, "a", 1)])).unwrap_err().to_string();
    assert!(large.contains("'sink.max-document-size'") && large.contains("/out/a"), "{large}");
    for name in ["", "/a", "a/", "a//b", "../x", "pizza🍕", "a\tb"] {
        let error = writer.write(batch(&[(3, name, 1)])).unwrap_err().to_string();
        assert!(error.contains("is not a valid name for a znode"), "{error}");
    }
}

#[test]
fn znode_that_no_request_can_hold_and_reserved_names_are_bad_rows() {
    let keeper = start_server(None, None);
    let mut writer = sink(&keeper, &[("path", "/")]).writer(&context(0, 1)).unwrap();
    let long_name = "x".repeat(1 << 20);
    for (kind, name) in
        [(0, long_name.as_str()), (3, &long_name), (3, "zookeeper"), (0, "streamkeeper-sinks/a")]
    {
        assert!(writer.write(batch(&[(kind, name, 1)])).unwrap_err().is_bad_row(), "{name:.30}");
    }
    assert!(writer.prepare_commit(1).unwrap().is_empty());
}

#[test]
fn chunks_leave_room_for_a_chroot() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let chroot = format!("/{}", "c".repeat(500));
    let sink = sink(&keeper, &[("zookeeper.quorum", &format!("{}{chroot}", quorum(&keeper)))]);
    let names: Vec<String> = (0..500).map(|n| format!("{n:02000}")).collect();
    let mut writer = sink.writer(&context(0, 1)).unwrap();
    writer.write(batch(&Vec::from_iter(names.iter().map(|name| (0, name.as_str(), 1))))).unwrap();
    sink.committer().unwrap().commit(&writer.prepare_commit(1).unwrap()).unwrap();
    assert!(client.get(&format!("{chroot}/out/{}", names[499])).is_some());
}

#[test]
fn tree_commits_any_changes_of_parents_and_children() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    for policy in ["overwrite", "fail"] {
        let sink = sink(&keeper, &[("sink.on-conflict", policy), ("path", &format!("/{policy}"))]);
        let mut context = context(0, 1);
        context.lineage = policy.to_owned();
        let mut writer = sink.writer(&context).unwrap();
        let mut checkpoint = 0;
        let mut commit = |rows: &[(i8, &str, i64)]| {
            checkpoint += 1;
            writer.write(batch(rows)).unwrap();
            sink.committer().unwrap().commit(&writer.prepare_commit(checkpoint).unwrap()).unwrap();
        };
        let read = |name: &str| client.get(&format!("/{policy}/{name}"));
        let one = Some(r#"{"n":1}"#.to_owned());

        let names: Vec<String> = (0..50).map(|n| format!("p{n}/c")).collect();
        commit(&Vec::from_iter(names.iter().map(|name| (0, name.as_str(), 1))));
        assert!(names.iter().all(|name| read(name) == one));

        // The parent `a` keeps a child, `b` gets one, and `c` loses its last one.
        commit(&[(0, "a", 1), (0, "a/x", 1), (0, "b", 1), (0, "c", 1), (0, "c/x", 1)]);
        commit(&[(3, "a", 1), (3, "b", 1), (0, "b/x/y", 1), (3, "c", 1), (3, "c/x", 1)]);
        let empty = Some(String::new());
        assert_eq!(
            ["a", "a/x", "b", "b/x/y", "c"].map(read),
            [&empty, &one, &empty, &one, &None].map(Clone::clone)
        );

        commit(&[(0, "c/x", 1)]);
        commit(&[(0, "c", 1)]);
        assert_eq!([read("c"), read("c/x")], [one.clone(), one]);
    }
}

#[test]
fn external_edit_is_overwritten_or_fails_by_conflict_policy() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    for (policy, fails) in [("overwrite", false), ("fail", true)] {
        let path = format!("/{policy}");
        let sink = sink(&keeper, &[("sink.on-conflict", policy), ("path", &path)]);
        let committer = sink.committer().unwrap();
        let mut context = context(0, 1);
        context.lineage = policy.to_owned();
        let mut writer = sink.writer(&context).unwrap();
        writer.write(batch(&[(0, "a", 1)])).unwrap();
        committer.commit(&writer.prepare_commit(1).unwrap()).unwrap();
        writer.write(batch(&[(2, "a", 2)])).unwrap();
        committer.commit(&writer.prepare_commit(2).unwrap()).unwrap();
        client.set(&format!("{path}/a"), "foreign");
        writer.write(batch(&[(2, "a", 3)])).unwrap();
        let committed = committer.commit(&writer.prepare_commit(3).unwrap());
        let stored = client.get(&format!("{path}/a")).unwrap();
        match committed {
            Ok(()) => assert!(!fails && stored == r#"{"n":3}"#, "{policy} {stored}"),
            Err(error) => {
                assert!(
                    fails && stored == "foreign" && error.to_string().contains("another client"),
                    "{error}"
                )
            }
        }
    }
}
