//! A seeded test of a session whose connections are cut at random bytes.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_test_rounds::{Random, seeds};
use streamkeeper_zookeeper::{
    Access, CreateMode, Error, Multi, Options, Watch, WatchEvent, WatchMode, ZooKeeper, block_on,
};

use crate::proxy::Proxy;
use crate::{address, options, server};

const WRITERS: usize = 4;
const WRITES: usize = 40;

#[test]
fn session_keeps_its_guarantees_while_connections_are_cut() {
    let keeper = server(None, None);
    for seed in seeds(4, 200) {
        println!("seed {seed}");
        block_on(run(&Proxy::new(address(&keeper)), seed));
    }
}

async fn run(proxy: &Proxy, seed: u64) {
    // The znodes are private, so a connection that is used before it is authenticated gets `NoAuth`.
    let options = Options {
        quorum: format!("{}/seed-{seed}", proxy.address),
        digest: Some(("ann".to_owned(), "secret".to_owned())),
        access: Access::Creator,
        ..options(proxy.address)
    };
    let zookeeper = ZooKeeper::connect(options).await.unwrap();
    zookeeper.create_all("/log").await.unwrap();
    zookeeper.create("/alive", "", CreateMode::Ephemeral).await.unwrap();
    for writer in 0..WRITERS {
        zookeeper.create(&format!("/last-{writer}"), "", CreateMode::Persistent).await.unwrap();
    }

    proxy.state().random_cuts = Some(Random::for_stream(seed, 0));
    let watch = zookeeper.watch("/log", WatchMode::Recursive).unwrap();
    let follower = tokio::spawn(follow(zookeeper.clone(), watch));
    let writers: Vec<_> = (0..WRITERS).map(|writer| tokio::spawn(write(zookeeper.clone(), writer))).collect();
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    proxy.state().random_cuts = None;

    // Each write took effect at most once, and each acknowledged write did.
    let (names, _) = retry(|| zookeeper.children("/log")).await;
    let mut counts = BTreeMap::new();
    for name in &names {
        *counts.entry(name.rsplit_once('-').unwrap().0.to_owned()).or_insert(0) += 1;
    }
    assert!(counts.values().all(|count| *count == 1), "{counts:?}");
    assert!(acknowledged.iter().all(|write| counts.contains_key(write)), "{acknowledged:?} {counts:?}");

    // The follower has missed no change.
    retry(|| zookeeper.create_all("/log/end")).await;
    assert_eq!(follower.await.unwrap(), BTreeSet::from_iter(names));

    let status = zookeeper.status();
    assert!(status.generation == 1 && status.connections > 1, "{status:?}");
    assert_eq!(retry(|| zookeeper.get("/alive")).await.1.ephemeral_owner, status.session_id);
    zookeeper.close().await;

    let state = proxy.state();
    assert!(state.connect_zxids.is_sorted(), "{:?}", state.connect_zxids);
    let xids: Vec<_> = state.requests.iter().map(|request| request.xid).filter(|xid| *xid > 0).collect();
    assert_eq!(xids.iter().collect::<BTreeSet<_>>().len(), xids.len(), "an xid was reused");
}

/// Sends each write once, and returns the names of those that were acknowledged.
async fn write(zookeeper: ZooKeeper, writer: usize) -> Vec<String> {
    let last_path = format!("/last-{writer}");
    let mut acknowledged = Vec::new();
    for number in 0..WRITES {
        let name = format!("{writer}.{number}");
        let multi = Multi::new().create(&format!("/log/{name}-"), "", CreateMode::PersistentSequential).set(
            &last_path,
            name.clone(),
            None,
        );
        match zookeeper.multi(multi).await {
            Ok(_) => {
                // A response belongs to its own request, and shows the client's earlier writes.
                assert_eq!(retry(|| zookeeper.get(&last_path)).await.0, name.as_bytes());
                acknowledged.push(name);
            }
            Err(error) => assert!(error.is_outcome_unknown(), "{error}"),
        }
    }
    acknowledged
}

/// Collects the children of `/log` by following `watch`, until `end` appears.
async fn follow(zookeeper: ZooKeeper, mut watch: Watch) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    while !names.remove("end") {
        match watch.next().await.unwrap().unwrap() {
            WatchEvent::Watching => names.extend(retry(|| zookeeper.children("/log")).await.0),
            WatchEvent::Changed { path, .. } => names.extend(path.strip_prefix("/log/").map(str::to_owned)),
        }
    }
    names
}

async fn retry<T, F: Future<Output = Result<T, Error>>>(operation: impl Fn() -> F) -> T {
    loop {
        match operation().await {
            Ok(value) => return value,
            Err(error) => assert!(error.is_outcome_unknown(), "{error}"),
        }
    }
}
