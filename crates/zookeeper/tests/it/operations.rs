//! Tests of the operations and their errors.

use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use streamkeeper_zookeeper::{Access, CreateMode, Error, Multi, Options, Outcome, ZooKeeper, block_on};

use crate::{address, connect, options, server};

#[test]
fn znodes_are_written_and_read() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    block_on(async {
        let (path, created) = zookeeper.create("/a", "one", CreateMode::Persistent).await.unwrap();
        assert_eq!((path.as_str(), created.version), ("/a", 0));
        let again = zookeeper.create("/a", "", CreateMode::Persistent).await;
        assert_eq!(again.unwrap_err(), Error::NodeExists { path: "/a".into() });
        assert_eq!(zookeeper.set("/a", "two", Some(0)).await.unwrap().version, 1);
        let stale = zookeeper.set("/a", "three", Some(0)).await;
        assert_eq!(stale.unwrap_err(), Error::BadVersion { path: "/a".into() });
        assert_eq!(zookeeper.get("/a").await.unwrap().0, b"two");
        assert_eq!(zookeeper.get("/no").await.unwrap_err(), Error::NoNode { path: "/no".into() });
        let (numbered, _) = zookeeper.create("/a/n-", "", CreateMode::PersistentSequential).await.unwrap();
        assert_eq!(numbered, "/a/n-0000000000");
        assert_eq!(zookeeper.delete("/a", None).await.unwrap_err(), Error::NotEmpty { path: "/a".into() });
        zookeeper.create_all("/x/y/z").await.unwrap();
        zookeeper.create_all("/x/y/z").await.unwrap();
        assert_eq!(zookeeper.children("/x").await.unwrap().0, ["y"]);
        assert!(zookeeper.exists("/x/y/z").await.unwrap().is_some());
        zookeeper.sync("/").await.unwrap();
        zookeeper.delete(&numbered, Some(0)).await.unwrap();
        assert_eq!(zookeeper.exists(&numbered).await.unwrap(), None);
    });
}

#[test]
fn multi_is_atomic() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    block_on(async {
        let multi = Multi::new()
            .create("/m", "0", CreateMode::Persistent)
            .set("/m", "1", Some(0))
            .check("/m", 1)
            .create("/m/a", "", CreateMode::Persistent)
            .delete("/m/a", None);
        let outcomes = zookeeper.multi(multi).await.unwrap();
        assert!(matches!(outcomes[0], Outcome::Created(ref path) if path == "/m"), "{outcomes:?}");
        assert!(matches!(outcomes[1], Outcome::Set(stat) if stat.version == 1), "{outcomes:?}");
        assert_eq!((&outcomes[2], &outcomes[4]), (&Outcome::Checked, &Outcome::Deleted));
        let failing = Multi::new().set("/m", "2", None).check("/m", 7);
        let error = zookeeper.multi(failing).await.unwrap_err();
        let source = Box::new(Error::BadVersion { path: "/m".into() });
        assert_eq!(error, Error::Multi { index: 1, source });
        assert_eq!(zookeeper.get("/m").await.unwrap().0, b"1");
    });
}

#[test]
fn oversized_request_is_rejected_before_it_is_sent() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    block_on(async {
        let longest = vec![b'x'; zookeeper.options().max_request_bytes - 2 - 128];
        zookeeper.create("/l", longest, CreateMode::Persistent).await.unwrap();
        let error = zookeeper.set("/l", vec![0; 1 << 20], None).await.unwrap_err();
        assert!(matches!(error, Error::TooLarge { limit: 0xf_ffff, .. }), "{error}");
        let half = vec![0; 1 << 19];
        let both = Multi::new().set("/l", half.clone(), None).set("/l", half, None);
        assert!(matches!(zookeeper.multi(both).await.unwrap_err(), Error::TooLarge { .. }));
        // The connection is intact. A server would have closed it after an oversized request.
        assert_eq!(zookeeper.status().connections, 1);
    });
}

#[test]
fn creator_acl_denies_other_clients() {
    let keeper = server(None, None);
    let quorum = address(&keeper).to_string();
    let digest = Some(("ann".to_owned(), "secret".to_owned()));
    let ann = block_on(ZooKeeper::connect(Options { digest, ..Options::new(quorum) })).unwrap();
    let stranger = connect(&keeper);
    block_on(async {
        ann.with_access(Access::Creator).create("/s", "x", CreateMode::Persistent).await.unwrap();
        assert_eq!(stranger.get("/s").await.unwrap_err(), Error::NoAuth { path: "/s".into() });
        assert_eq!(ann.get("/s").await.unwrap().0, b"x");
        assert_eq!(&*ann.acl("/s").await.unwrap().0[0].id.scheme, "digest");
    });
}

#[test]
fn paths_are_below_the_chroot() {
    let keeper = server(None, None);
    block_on(async {
        let root = ZooKeeper::connect(options(address(&keeper))).await.unwrap();
        let quorum = format!("{}/of/tenant", address(&keeper));
        let tenant = ZooKeeper::connect(Options::new(quorum)).await.unwrap();
        assert_eq!(tenant.exists("/").await.unwrap(), None);
        // `create_all` creates the chroot too.
        tenant.create_all("/a/b").await.unwrap();
        tenant.create_all("/").await.unwrap();
        assert!(root.exists("/of/tenant/a/b").await.unwrap().is_some());
    });
}

#[test]
fn no_path_escapes_the_chroot() {
    let keeper = server(None, None);
    let root = connect(&keeper);
    block_on(async {
        let tenant = ZooKeeper::connect(Options::new(format!("{}/t", address(&keeper)))).await.unwrap();
        tenant.create_all("/zookeeper/config").await.unwrap();
        tenant.set("/zookeeper/config", "own", None).await.unwrap();
        assert_eq!(root.get("/t/zookeeper/config").await.unwrap().0, b"own");

        for path in ["", "x", "/", "/../x", "/a//b"] {
            let error = tenant.create(path, "", CreateMode::PersistentSequential).await.unwrap_err();
            assert!(matches!(error, Error::Refused { .. }), "{path}: {error}");
            let multi = Multi::new().check("/", 0).create(path, "", CreateMode::Persistent);
            assert!(matches!(tenant.multi(multi).await, Err(Error::Multi { index: 1, .. })), "{path}");
        }
        assert!(matches!(tenant.get("x").await, Err(Error::Refused { .. })));
        assert_eq!(root.children("/").await.unwrap().0.len(), 2);

        // Created paths are relative to the chroot too.
        let multi = Multi::new().create("/zookeeper/", "", CreateMode::PersistentSequential);
        assert_eq!(
            tenant.multi(multi).await.unwrap(),
            [Outcome::Created("/zookeeper/0000000001".to_owned())]
        );
    });
}

#[test]
fn abandoned_request_is_counted_when_it_completes() {
    let keeper = server(None, None);
    let zookeeper = connect(&keeper);
    let before = zookeeper.metrics().requests;

    let mut request = Box::pin(zookeeper.create("/a", "", CreateMode::Persistent));
    let _ = request.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    drop(request);

    let deadline = Instant::now() + Duration::from_secs(30);
    while zookeeper.metrics().requests == before {
        assert!(Instant::now() < deadline, "the request was never counted");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(zookeeper.metrics().outstanding, 0);
}
