//! Tests that a reader that rereads on every watch event sees the latest state.

use std::time::Duration;

use streamkeeper_zookeeper::{
    CreateMode, Error, EventType, Options, Watch, WatchEvent, WatchMode, ZooKeeper, block_on,
    four_letter_word,
};

use crate::{address, connect, connect_through, eventually, is_connected, options, server, wait_for};

fn next_event(watch: &mut Watch) -> WatchEvent {
    block_on(watch.next()).unwrap().unwrap()
}

fn changed(path: &str, event: EventType) -> WatchEvent {
    WatchEvent::Changed { path: path.to_owned(), event }
}

fn create(zookeeper: &ZooKeeper, path: &str) {
    block_on(zookeeper.create(path, "", CreateMode::Persistent)).unwrap();
}

#[test]
fn node_watch_reports_data_and_child_changes() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let mut watch = zookeeper.watch("/a", WatchMode::Node).unwrap();
    assert_eq!(next_event(&mut watch), WatchEvent::Watching);
    create(&zookeeper, "/a");
    assert_eq!(next_event(&mut watch), changed("/a", EventType::NodeCreated));
    block_on(zookeeper.set("/a", "x", None)).unwrap();
    assert_eq!(next_event(&mut watch), changed("/a", EventType::NodeDataChanged));
    create(&zookeeper, "/a/b");
    assert_eq!(next_event(&mut watch), changed("/a", EventType::NodeChildrenChanged));
    block_on(zookeeper.delete("/a/b", None)).unwrap();
    assert_eq!(next_event(&mut watch), changed("/a", EventType::NodeChildrenChanged));
    block_on(zookeeper.delete("/a", None)).unwrap();
    assert_eq!(next_event(&mut watch), changed("/a", EventType::NodeDeleted));
}

#[test]
fn recursive_watch_reports_changes_in_the_subtree() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let mut watch = zookeeper.watch("/t", WatchMode::Recursive).unwrap();
    assert_eq!(next_event(&mut watch), WatchEvent::Watching);
    for path in ["/t", "/t/a", "/t/a/b"] {
        create(&zookeeper, path);
        assert_eq!(next_event(&mut watch), changed(path, EventType::NodeCreated));
    }
    block_on(zookeeper.delete("/t/a/b", None)).unwrap();
    assert_eq!(next_event(&mut watch), changed("/t/a/b", EventType::NodeDeleted));
}

#[test]
fn watch_is_restored_after_a_server_restart() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = server(None, Some(directory.path()));
    let at = address(&keeper);
    let zookeeper = connect(&keeper);
    let mut node = zookeeper.watch("/n", WatchMode::Node).unwrap();
    let mut tree = zookeeper.watch("/n", WatchMode::Recursive).unwrap();
    assert_eq!((next_event(&mut node), next_event(&mut tree)), (WatchEvent::Watching, WatchEvent::Watching));
    keeper.stop().unwrap();
    let _keeper = server(Some(at), Some(directory.path()));
    wait_for(&zookeeper, |status| is_connected(status) && status.connections > 1);
    assert_eq!((next_event(&mut node), next_event(&mut tree)), (WatchEvent::Watching, WatchEvent::Watching));
    create(&zookeeper, "/n");
    let created = changed("/n", EventType::NodeCreated);
    assert_eq!((next_event(&mut node), next_event(&mut tree)), (created.clone(), created));
}

#[test]
fn a_watch_is_set_again_in_a_new_session() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let mut watch = zookeeper.watch("/n", WatchMode::Node).unwrap();
    assert_eq!(next_event(&mut watch), WatchEvent::Watching);
    block_on(zookeeper.expire_session()).unwrap();
    assert_eq!(next_event(&mut watch), WatchEvent::Watching);
    wait_for(&zookeeper, |status| is_connected(status) && status.generation == 2);
    create(&zookeeper, "/n");
    loop {
        match next_event(&mut watch) {
            WatchEvent::Watching => {}
            event => break assert_eq!(event, changed("/n", EventType::NodeCreated)),
        }
    }
}

#[test]
fn queue_overflow_triggers_a_full_reread() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let mut watch = zookeeper.watch("/", WatchMode::Recursive).unwrap();
    assert_eq!(next_event(&mut watch), WatchEvent::Watching);

    create(&zookeeper, "/n");
    block_on(async {
        for _ in 0..60 {
            let writes: Vec<_> = (0..100).map(|_| zookeeper.set("/n", "x", None)).collect();
            for write in writes {
                write.await.unwrap();
            }
        }
    });
    create(&zookeeper, "/last");

    let mut events = 0;
    loop {
        events += 1;
        match next_event(&mut watch) {
            WatchEvent::Watching => break,
            WatchEvent::Changed { .. } => {
                assert!(events <= 4096, "nothing was dropped, the queue has no bound")
            }
        }
    }
}

#[test]
fn event_is_queued_before_the_response_that_shows_its_change() {
    let keeper = server(None, None);
    let (proxy, zookeeper) = connect_through(&keeper);
    create(&zookeeper, "/n");
    let mut watch = zookeeper.watch("/n", WatchMode::Node).unwrap();
    for _ in 0..20 {
        // The first response on each connection follows `Watching`.
        while block_on(zookeeper.exists("/n")).is_err() {}
        assert_eq!(watch.try_next(), Some(Ok(WatchEvent::Watching)));
        block_on(zookeeper.set("/n", "x", None)).unwrap();
        assert_eq!(watch.try_next(), Some(Ok(changed("/n", EventType::NodeDataChanged))));
        proxy.cut();
    }
}

#[test]
fn watches_of_one_path_share_the_servers_watch_until_the_last_is_dropped() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let is_watched = || {
        let watches = four_letter_word(&address(&keeper).to_string(), "wchp", Duration::from_secs(30), None);
        watches.unwrap().contains("/shared")
    };
    create(&zookeeper, "/shared");
    let mut tree = zookeeper.watch("/shared", WatchMode::Recursive).unwrap();
    let mut node = zookeeper.watch("/shared", WatchMode::Node).unwrap();
    assert_eq!((next_event(&mut node), next_event(&mut tree)), (WatchEvent::Watching, WatchEvent::Watching));

    for path in ["/shared/a", "/shared/a/b"] {
        create(&zookeeper, path);
        assert_eq!(tree.try_next(), Some(Ok(changed(path, EventType::NodeCreated))));
    }
    let children_changed = Some(Ok(changed("/shared", EventType::NodeChildrenChanged)));
    assert_eq!((node.try_next(), node.try_next()), (children_changed.clone(), None));

    drop(tree);
    create(&zookeeper, "/shared/c");
    assert_eq!(node.try_next(), children_changed);
    assert!(is_watched());
    drop(node);
    eventually("the server's watch is removed", || !is_watched());
}

#[test]
fn one_shot_watches_emit_the_same_events_as_persistent_watches() {
    let keeper = server(None, None);
    let (proxy, zookeeper) = connect_through(&keeper);
    proxy.state().lacks_add_watch = true;
    let mut node = zookeeper.watch("/a", WatchMode::Node).unwrap();
    let mut tree = zookeeper.watch("/a", WatchMode::Recursive).unwrap();
    assert_eq!((next_event(&mut node), next_event(&mut tree)), (WatchEvent::Watching, WatchEvent::Watching));

    for (path, at_node) in [
        ("/a", Some(EventType::NodeCreated)),
        ("/a/b", Some(EventType::NodeChildrenChanged)),
        ("/a/b/c", None),
    ] {
        create(&zookeeper, path);
        assert_eq!(next_event(&mut tree), changed(path, EventType::NodeCreated));
        if let Some(event) = at_node {
            assert_eq!(next_event(&mut node), changed("/a", event));
        }
    }

    // A new connection sets all watches again.
    proxy.cut();
    assert_eq!((next_event(&mut node), next_event(&mut tree)), (WatchEvent::Watching, WatchEvent::Watching));

    // Each path comes twice, to check that a fired watch is set again.
    for path in ["/a/b/c", "/a/b/c", "/a", "/a"] {
        block_on(zookeeper.set(path, "x", None)).unwrap();
        assert_eq!(next_event(&mut tree), changed(path, EventType::NodeDataChanged));
    }
    for path in ["/a/b/c", "/a/b", "/a"] {
        block_on(zookeeper.delete(path, None)).unwrap();
        assert_eq!(next_event(&mut tree), changed(path, EventType::NodeDeleted));
    }
    // The root is watched also while it does not exist.
    create(&zookeeper, "/a");
    assert_eq!(next_event(&mut tree), changed("/a", EventType::NodeCreated));
}

#[test]
fn watches_fail_when_the_session_expires_without_renewal() {
    let keeper = server(None, None);
    let zookeeper =
        block_on(ZooKeeper::connect(Options { renew: false, ..options(address(&keeper)) })).unwrap();
    let mut earlier = zookeeper.watch("/n", WatchMode::Node).unwrap();
    assert_eq!(next_event(&mut earlier), WatchEvent::Watching);
    block_on(zookeeper.expire_session()).unwrap();
    let later = zookeeper.watch("/n", WatchMode::Node).unwrap();
    for mut watch in [earlier, later] {
        let mut events = std::iter::from_fn(|| block_on(watch.next()));
        assert_eq!(events.find_map(Result::err), Some(Error::SessionExpired));
        assert_eq!(events.next(), None);
    }
}

#[test]
fn watch_ends_when_its_zookeeper_handle_is_closed() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let mut watch = zookeeper.watch("/n", WatchMode::Node).unwrap();
    assert_eq!(next_event(&mut watch), WatchEvent::Watching);
    block_on(zookeeper.close());
    drop(zookeeper);
    assert_eq!(block_on(watch.next()), None);
}
