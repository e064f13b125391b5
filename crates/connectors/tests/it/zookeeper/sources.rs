//! Tests that the typed ZooKeeper source always delivers the latest state of each znode.

use streamkeeper_connectors::zookeeper::{ZNode, ZooKeeperSource};
use streamkeeper_dataflow::api::source::{Assignment, Source};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_zookeeper::{CreateMode, Options, ZooKeeper, block_on};

use super::server::{ExternalClient, ReaderDriver, quorum, start_server};

fn start_reader(source: &ZooKeeperSource) -> ReaderDriver<Records<ZNode>> {
    ReaderDriver::start(source as &dyn Source<Records<ZNode>>, None)
}

#[test]
fn rapid_updates_arrive_in_order_and_end_with_the_latest_value() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/flink-demo", "0");
    let mut reader = start_reader(&ZooKeeperSource::node(quorum(&keeper), "/flink-demo"));
    assert_eq!(reader.read_until("/flink-demo=0"), ["/flink-demo=0"]);
    for value in 1..=1000 {
        client.set("/flink-demo", &value.to_string());
    }
    let seen = reader.read_until("/flink-demo=1000");
    let values: Vec<u32> = seen.iter().map(|s| s.rsplit_once('=').unwrap().1.parse().unwrap()).collect();
    assert!(values.is_sorted(), "{values:?}");
}

/// Rapid changes stay in order across a server restart, a session expiry and a restore.
#[test]
fn changes_stay_in_order_across_restart_expiry_and_restore() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = start_server(None, Some(directory.path()));
    let address = keeper.client_address();
    let client = ExternalClient::connect(&keeper);
    client.create("/n", "0");

    let source = ZooKeeperSource::node(quorum(&keeper), "/n");
    let mut reader = start_reader(&source);
    reader.read_until("/n=0");

    let write =
        |values: std::ops::RangeInclusive<u32>| values.for_each(|value| client.set("/n", &value.to_string()));
    write(1..=300);

    keeper.stop().unwrap();
    let keeper = start_server(address, Some(directory.path()));
    write(301..=600);
    let seen = reader.read_until("/n=600");
    let checkpoint = reader.checkpoint();

    let own_session = client.0.status().session_id;
    let ended = keeper.core().ask(move |core| {
        let other_sessions: Vec<i64> =
            core.sessions().iter().map(|(id, _)| id).filter(|id| *id != own_session).collect();
        other_sessions.iter().for_each(|id| core.close_session(*id));
    });
    assert!(ended.is_some());
    write(601..=999);
    let after_expiry = reader.read_until("/n=999");

    let mut restored = ReaderDriver::start(&source as &dyn Source<Records<ZNode>>, Some(checkpoint));
    write(1000..=1000);
    reader.read_until("/n=1000");
    let after_restore = restored.read_until("/n=1000");

    for values in [seen, after_expiry, after_restore] {
        let values: Vec<u32> =
            values.iter().map(|s| s.rsplit_once('=').unwrap().1.parse().unwrap()).collect();
        assert!(values.is_sorted_by(|a, b| a < b), "{values:?}");
    }
}

#[test]
fn missing_znode_is_awaited_and_its_creations_and_deletions_are_emitted() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let mut reader = start_reader(&ZooKeeperSource::node(quorum(&keeper), "/a"));
    client.create("/a", "1");
    assert_eq!(reader.read_until("/a=1"), ["/a=1"]);
    client.delete("/a");
    assert_eq!(reader.read_until("-/a"), ["-/a"]);
    client.create("/a", "2");
    assert_eq!(reader.read_until("/a=2"), ["/a=2"]);
    // A quick delete and create may be coalesced into one read, but are still emitted as two changes.
    client.delete("/a");
    client.create("/a", "3");
    assert_eq!(reader.read_until("/a=3"), ["-/a", "/a=3"]);
}

#[test]
fn children_mode_sees_direct_children_and_tree_mode_all_descendants() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    for (path, data) in [("/t", "root"), ("/t/a", "1"), ("/t/a/x", "2"), ("/t/b", "3")] {
        client.create(path, data);
    }

    let mut children = start_reader(&ZooKeeperSource::children(quorum(&keeper), "/t"));
    let mut tree = start_reader(&ZooKeeperSource::tree(quorum(&keeper), "/t"));
    assert_eq!(children.read_until("/t/b=3"), ["/t/a=1", "/t/b=3"]);
    assert_eq!(tree.read_until("/t/b=3"), ["/t/a=1", "/t/a/x=2", "/t/b=3"]);

    client.set("/t/a/x", "4");
    // Wait for this update first. A deletion has no zxid, so the next deletion could overtake it.
    assert_eq!(tree.read_until("/t/a/x=4"), ["/t/a/x=4"]);

    client.delete("/t/b");
    assert_eq!(children.read_until("-/t/b"), ["-/t/b"]);
    assert_eq!(tree.read_until("-/t/b"), ["-/t/b"]);

    client.create("/t/c", "5");
    assert_eq!(children.read_until("/t/c=5"), ["/t/c=5"]);
    assert_eq!(tree.read_until("/t/c=5"), ["/t/c=5"]);
}

#[test]
fn server_restart_loses_no_changes() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = start_server(None, Some(directory.path()));
    let address = keeper.client_address();
    let client = ExternalClient::connect(&keeper);
    client.create("/n", "1");
    let mut reader = start_reader(&ZooKeeperSource::node(quorum(&keeper), "/n"));
    reader.read_until("/n=1");
    client.set("/n", "unseen or not");
    keeper.stop().unwrap();
    let keeper = start_server(address, Some(directory.path()));
    // The first client may not have noticed yet that its connection is closed.
    ExternalClient::connect(&keeper).set("/n", "after");
    assert_eq!(reader.read_until("/n=after").last().unwrap(), "/n=after");
    keeper.stop().unwrap();
}

#[test]
fn expired_session_is_replaced_without_losing_changes() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/n", "1");
    let mut reader = start_reader(&ZooKeeperSource::node(quorum(&keeper), "/n"));
    reader.read_until("/n=1");
    let own_session = client.0.status().session_id;
    let ended = keeper.core().ask(move |core| {
        let other_sessions: Vec<i64> =
            core.sessions().iter().map(|(id, _)| id).filter(|id| *id != own_session).collect();
        other_sessions.iter().for_each(|id| core.close_session(*id));
        other_sessions.len()
    });
    assert_eq!(ended, Some(1));
    client.set("/n", "2");
    assert_eq!(reader.read_until("/n=2").last().unwrap(), "/n=2");
}

#[test]
fn restore_emits_changes_and_deletions_since_the_checkpoint() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/c", "");
    for name in ["a", "b", "same"] {
        client.create(&format!("/c/{name}"), "1");
    }

    let source = ZooKeeperSource::children(quorum(&keeper), "/c");
    let mut reader = start_reader(&source);
    reader.read_until("/c/same=1");
    let checkpoint = reader.checkpoint();
    drop(reader);

    client.delete("/c/a");
    client.set("/c/b", "2");
    client.create("/c/new", "3");

    let mut restored = ReaderDriver::start(&source as &dyn Source<Records<ZNode>>, Some(checkpoint));
    assert_eq!(restored.read_until("/c/new=3"), ["-/c/a", "/c/b=2", "/c/new=3"]);
}

#[test]
fn only_one_subtask_is_assigned_the_split() {
    let source = ZooKeeperSource::node("127.0.0.1:1", "/a");
    let source: &dyn Source<Records<ZNode>> = &source;
    let mut enumerator = source.enumerator(2, None).unwrap();

    assert_eq!(enumerator.next_split(1), Assignment::NoMoreSplits);
    let before_assignment = enumerator.snapshot().unwrap();
    let Assignment::Split(split) = enumerator.next_split(0) else {
        panic!("expected the split for subtask 0")
    };
    assert_eq!(enumerator.next_split(0), Assignment::NoMoreSplits);
    let after_assignment = enumerator.snapshot().unwrap();

    // The split is in the enumerator's snapshot or in a reader's, never in both.
    let mut restored = source.enumerator(2, Some(&before_assignment)).unwrap();
    assert_eq!(restored.next_split(0), Assignment::Split(split.clone()));

    let mut restored = source.enumerator(2, Some(&after_assignment)).unwrap();
    assert_eq!(restored.next_split(0), Assignment::NoMoreSplits);
    restored.add_splits_back(vec![split.clone()]);
    assert_eq!(restored.next_split(0), Assignment::Split(split));
}

#[test]
fn exceeding_max_znodes_fails_and_names_the_option() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/c", "");
    client.create("/c/a", "");
    client.create("/c/b", "");
    let mut reader = start_reader(&ZooKeeperSource::children(quorum(&keeper), "/c").max_znodes(1));
    let error = reader.next().unwrap_err();
    assert!(error.to_string().contains("'scan.max-znodes'") && !error.is_recoverable(), "{error}");
}

#[test]
fn ephemeral_znode_is_emitted_as_deleted_when_its_session_closes() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/e", "");
    let owner = block_on(ZooKeeper::connect(Options::new(quorum(&keeper)))).unwrap();
    block_on(owner.create("/e/x", "here", CreateMode::Ephemeral)).unwrap();
    let mut reader = start_reader(&ZooKeeperSource::children(quorum(&keeper), "/e"));
    let first = reader.next().unwrap();
    assert_eq!(first.values[0].ephemeral_owner, owner.status().session_id);
    assert_eq!(first.timestamps[0], first.values[0].mtime_ms);
    block_on(owner.close());
    assert_eq!(reader.read_until("-/e/x"), ["-/e/x"]);
}
