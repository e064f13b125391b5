//! Pings, timeouts, failover and pipelining on the connections of a session.

use std::time::Duration;

use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zookeeper::{CreateMode, Error, Multi, Options, State, ZooKeeper, block_on};

use crate::proxy::Proxy;
use crate::{address, connect, connect_through, eventually, is_connected, options, server, wait_for};

#[test]
fn pings_keep_an_idle_session_alive() {
    let keeper = server(None, None);
    let short = Options { session_timeout: Duration::from_secs(4), ..options(address(&keeper)) };
    let zookeeper = block_on(ZooKeeper::connect(short)).unwrap();
    std::thread::sleep(Duration::from_secs(5));
    let status = zookeeper.status();
    assert_eq!((status.state, status.generation, status.connections), (State::Connected, 1, 1));
}

#[test]
fn session_moves_from_a_silent_server_to_the_next() {
    let keeper = server(None, None);
    let proxies = [Proxy::new(address(&keeper)), Proxy::new(address(&keeper))];
    let options = Options {
        quorum: format!("{},localhost:{}", proxies[0].address, proxies[1].address.port()),
        connection_timeout: Duration::from_secs(2),
        ..options(address(&keeper))
    };
    let zookeeper = block_on(ZooKeeper::connect(options)).unwrap();
    let (_, created) = block_on(zookeeper.create("/e", "", CreateMode::Ephemeral)).unwrap();
    let (used, unused): (Vec<_>, Vec<_>) =
        proxies.iter().partition(|proxy| !proxy.state().requests.is_empty());

    used[0].state().is_silent = true;
    let error = block_on(zookeeper.set("/e", "x", None)).unwrap_err();
    assert!(
        error.is_outcome_unknown() && error.to_string().contains("no response within 2000 ms"),
        "{error}"
    );

    // The write is not resent, and the next server must know everything that the client has seen.
    assert_eq!(block_on(zookeeper.exists("/e")).unwrap(), Some(created));
    assert_eq!(zookeeper.status().generation, 1);
    assert_eq!(unused[0].state().connect_zxids, [created.czxid]);
    assert_eq!(used[0].state().connect_zxids, [0], "the silent server is tried last");
}

#[test]
fn read_only_server_is_not_used() {
    let keeper = server(None, None);
    let proxy = Proxy::new(address(&keeper));
    proxy.state().claims_read_only = true;
    let zookeeper = ZooKeeper::open(options(proxy.address)).unwrap();
    eventually("the client retries", || proxy.state().connect_zxids.len() > 1);
    assert_eq!(zookeeper.status().connections, 0);
    proxy.state().claims_read_only = false;
    wait_for(&zookeeper, is_connected);
}

#[test]
fn requests_are_sent_without_waiting_for_responses() {
    let keeper = server(None, None);
    let (proxy, zookeeper) = connect_through(&keeper);
    proxy.state().is_silent = true;
    let paths = (0..100).map(|number| format!("/{number}")).collect();
    let reader = std::thread::spawn(move || block_on(zookeeper.get_many(paths)));
    let reads = || proxy.state().requests.iter().filter(|request| request.op == op::GET_DATA).count();
    eventually("all requests have arrived", || reads() == 100);
    proxy.cut();
    assert!(reader.join().unwrap().unwrap_err().is_outcome_unknown());
}

#[test]
fn large_requests_and_responses_are_transferred_concurrently() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let data = vec![b'x'; 1_000_000];
    block_on(zookeeper.create("/large", data.clone(), CreateMode::Persistent)).unwrap();

    // Both directions carry more than the socket buffers hold.
    block_on(async {
        let reader = zookeeper.clone();
        let reads = tokio::spawn(async move { reader.get_many(vec!["/large".to_owned(); 20]).await });
        let mut writes = tokio::task::JoinSet::new();
        for _ in 0..20 {
            let writer = zookeeper.clone();
            let data = data.clone();
            writes.spawn(async move { writer.set("/large", data, None).await.unwrap() });
        }
        assert_eq!(writes.join_all().await.iter().map(|stat| stat.version).max(), Some(20));
        assert!(reads.await.unwrap().unwrap().into_iter().all(|found| found.unwrap().0 == data));
    });

    // A response may exceed the limit for requests.
    let prefix = format!("/large/{}", "n".repeat(100_000));
    for _ in 0..30 {
        block_on(zookeeper.multi(Multi::new().create(&prefix, "", CreateMode::PersistentSequential)))
            .unwrap();
    }
    assert_eq!(block_on(zookeeper.children("/large")).unwrap().0.len(), 30);
    assert_eq!(zookeeper.status().connections, 1);
}

#[test]
fn timed_out_request_does_not_disturb_later_requests() {
    let keeper = server(None, None);
    let proxy = Proxy::new(address(&keeper));
    let short = Options { operation_timeout: Duration::from_millis(200), ..options(proxy.address) };
    let zookeeper = ZooKeeper::open(short).unwrap();
    wait_for(&zookeeper, is_connected);

    // The proxy forwards nothing while its state is locked.
    let stalled = proxy.state();
    let error = block_on(zookeeper.create("/late", "late", CreateMode::Persistent)).unwrap_err();
    assert!(matches!(error, Error::ConnectionLost { .. }), "{error}");
    drop(stalled);

    eventually("the write is visible", || {
        block_on(zookeeper.get("/late")).is_ok_and(|found| found.0 == b"late")
    });
    assert_eq!(zookeeper.status().connections, 1);
}

#[test]
fn closing_a_suspended_handle_reconnects_to_close_the_session() {
    let keeper = server(None, None);
    let (proxy, zookeeper) = connect_through(&keeper);
    block_on(zookeeper.create("/e", "", CreateMode::Ephemeral)).unwrap();
    proxy.state().refuses = true;
    proxy.cut();
    wait_for(&zookeeper, |status| status.state == State::Suspended);

    proxy.state().refuses = false;
    block_on(zookeeper.close());
    assert_eq!(zookeeper.status().state, State::Closed);
    assert_eq!(block_on(connect(&keeper).exists("/e")).unwrap(), None);
}

#[test]
fn closing_gives_up_when_no_server_is_reachable() {
    let keeper = server(None, None);
    let (proxy, zookeeper) = connect_through(&keeper);
    proxy.state().refuses = true;
    proxy.cut();
    block_on(zookeeper.close());
    assert_eq!(zookeeper.status().state, State::Closed);
}
