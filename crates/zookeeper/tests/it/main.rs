//! Sessions and watches against the embedded keeper.

mod connections;
mod cuts;
mod operations;
mod proxy;
mod secured;
mod sessions;
mod watches;

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use streamkeeper_keeper::server::StorageOptions;
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_zookeeper::{Options, State, Status, ZooKeeper, block_on};

use self::proxy::Proxy;

/// Starts a server at `address`, with its data in `directory`.
fn server(address: Option<SocketAddr>, directory: Option<&Path>) -> Keeper {
    let mut options = ServerOptions::default();
    options.client_addresses = address.map_or(options.client_addresses, |address| vec![address]);
    options.commands.push("wchp".to_owned());
    options.core.tick_ms = 200;
    options.core.min_session_timeout_ms = 400;
    options.storage = directory.map(StorageOptions::new);
    Keeper::start(options).unwrap()
}

fn address(keeper: &Keeper) -> SocketAddr {
    keeper.client_address().unwrap()
}

/// Options with timeouts that are long enough for a stalled machine.
fn options(address: SocketAddr) -> Options {
    Options {
        session_timeout: Duration::from_secs(20),
        connection_timeout: Duration::from_secs(8),
        operation_timeout: Duration::from_secs(30),
        max_backoff: Duration::from_millis(500),
        ..Options::new(address.to_string())
    }
}

fn connect(keeper: &Keeper) -> ZooKeeper {
    block_on(ZooKeeper::connect(options(address(keeper)))).unwrap()
}

/// Connects through a new proxy.
fn connect_through(keeper: &Keeper) -> (Proxy, ZooKeeper) {
    let proxy = Proxy::new(address(keeper));
    let zookeeper = block_on(ZooKeeper::connect(options(proxy.address))).unwrap();
    (proxy, zookeeper)
}

/// Polls until `condition` holds.
fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Waits for a status without a timeout. The test's time limit catches a hang.
fn wait_for(zookeeper: &ZooKeeper, wanted: impl FnMut(&Status) -> bool) -> Status {
    let mut status = zookeeper.watch_status();
    block_on(async { *status.wait_for(wanted).await.unwrap() })
}

fn is_connected(status: &Status) -> bool {
    status.state == State::Connected
}
