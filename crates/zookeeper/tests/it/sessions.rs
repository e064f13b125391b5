//! What a session survives, and what ends it.

#[path = "../../../keeper/tests/it/port.rs"]
mod port;

use std::time::Duration;

use streamkeeper_zookeeper::{CreateMode, Error, Options, State, ZooKeeper, block_on};

use self::port::free_address;
use crate::{address, connect, is_connected, options, server, wait_for};

#[test]
fn session_survives_a_server_restart() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = server(None, Some(directory.path()));
    let at = address(&keeper);
    let zookeeper = connect(&keeper);
    block_on(zookeeper.create("/e", "", CreateMode::Ephemeral)).unwrap();
    let before = zookeeper.status();

    keeper.stop().unwrap();
    wait_for(&zookeeper, |status| status.state == State::Suspended);

    let keeper = server(Some(at), Some(directory.path()));
    let after = wait_for(&zookeeper, is_connected);
    assert_eq!((after.session_id, after.generation), (before.session_id, 1));
    assert!(after.connections > before.connections);
    let stat = block_on(zookeeper.exists("/e")).unwrap().unwrap();
    assert_eq!(stat.ephemeral_owner, before.session_id);

    keeper.stop().unwrap();
}

#[test]
fn server_outage_longer_than_the_timeout_does_not_expire_the_session() {
    let directory = tempfile::tempdir().unwrap();
    let at = free_address();
    let keeper = server(Some(at), Some(directory.path()));
    let short = Options { session_timeout: Duration::from_secs(4), ..options(at) };
    let zookeeper = block_on(ZooKeeper::connect(short)).unwrap();
    block_on(zookeeper.create("/e", "", CreateMode::Ephemeral)).unwrap();
    let before = zookeeper.status();

    keeper.stop().unwrap();
    std::thread::sleep(Duration::from_secs(7));
    assert_eq!(zookeeper.status().state, State::Suspended);

    let _keeper = server(Some(at), Some(directory.path()));
    let after = wait_for(&zookeeper, is_connected);
    assert_eq!((after.session_id, after.generation), (before.session_id, 1));
    assert!(block_on(zookeeper.exists("/e")).unwrap().is_some());
}

#[test]
fn session_ended_by_the_server_is_reported_lost_and_replaced() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    block_on(zookeeper.create("/e", "", CreateMode::Ephemeral)).unwrap();
    let before = zookeeper.status();
    block_on(zookeeper.expire_session()).unwrap();
    let after = wait_for(&zookeeper, |status| is_connected(status) && status.generation == 2);
    assert_ne!(after.session_id, before.session_id);
    assert_eq!(block_on(zookeeper.exists("/e")).unwrap(), None);
}

#[test]
fn lost_session_is_not_replaced_when_renewal_is_off() {
    let keeper = server(None, None);
    let zookeeper =
        block_on(ZooKeeper::connect(Options { renew: false, ..options(address(&keeper)) })).unwrap();
    block_on(zookeeper.expire_session()).unwrap();
    wait_for(&zookeeper, |status| status.state == State::Lost);
    assert_eq!(block_on(zookeeper.exists("/")).unwrap_err(), Error::SessionExpired);
}

#[test]
fn closing_or_dropping_the_handle_deletes_its_ephemerals() {
    let keeper = server(None, None);
    let observer = connect(&keeper);
    let closed = connect(&keeper);
    block_on(closed.create("/closed", "", CreateMode::Ephemeral)).unwrap();
    block_on(closed.close());
    assert_eq!(block_on(observer.exists("/closed")).unwrap(), None);
    assert_eq!(block_on(closed.exists("/")).unwrap_err(), Error::Closed);

    let dropped = connect(&keeper);
    block_on(dropped.create("/dropped", "", CreateMode::Ephemeral)).unwrap();
    drop(dropped);
    while block_on(observer.exists("/dropped")).unwrap().is_some() {
        std::thread::yield_now();
    }
}

#[test]
fn request_without_a_server_fails_as_not_sent() {
    let at = free_address();
    let short = Options { operation_timeout: Duration::from_millis(300), ..options(at) };
    let refused = block_on(ZooKeeper::connect(short.clone())).err().unwrap();
    assert!(matches!(refused, Error::NoServer { .. }), "{refused}");
    let zookeeper = ZooKeeper::open(short).unwrap();
    let suspended = block_on(zookeeper.get("/a")).unwrap_err();
    assert!(matches!(suspended, Error::Suspended { .. }) && suspended.is_transient(), "{suspended}");
    // The handle connects once a server starts at that address.
    let _keeper = server(Some(at), None);
    wait_for(&zookeeper, is_connected);
}

#[test]
fn server_restored_from_a_backup_is_accepted_after_a_long_outage() {
    let at = free_address();
    let keeper = server(Some(at), None);
    let short = Options { session_timeout: Duration::from_secs(3), ..options(at) };
    let zookeeper = block_on(ZooKeeper::connect(short)).unwrap();
    for _ in 0..20 {
        block_on(zookeeper.create("/a", "", CreateMode::PersistentSequential)).unwrap();
    }
    keeper.stop().unwrap();
    let empty = server(Some(at), None);
    wait_for(&zookeeper, |status| is_connected(status) && status.generation == 2);
    assert_eq!(zookeeper.behind(), None);
    empty.stop().unwrap();
}

#[test]
fn server_that_lost_its_data_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let at = free_address();
    let keeper = server(Some(at), Some(directory.path()));
    let short = Options { operation_timeout: Duration::from_millis(300), ..options(at) };
    let zookeeper = block_on(ZooKeeper::connect(short)).unwrap();
    for _ in 0..20 {
        block_on(zookeeper.create("/a", "", CreateMode::PersistentSequential)).unwrap();
    }

    keeper.stop().unwrap();
    let empty = server(Some(at), None);
    let behind = loop {
        match zookeeper.behind() {
            Some(behind) => break behind,
            None => std::thread::sleep(Duration::from_millis(20)),
        }
    };
    assert!(behind.server == at.to_string() && behind.zxid < behind.seen, "{behind}");
    let error = block_on(zookeeper.get("/a")).unwrap_err();
    assert!(error.to_string().contains("it has lost its data") && error.is_transient(), "{error}");

    empty.stop().unwrap();
    let _keeper = server(Some(at), Some(directory.path()));
    wait_for(&zookeeper, is_connected);
    assert_eq!(zookeeper.behind(), None);
}
