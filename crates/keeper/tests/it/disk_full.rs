//! A server whose disk is full.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_keeper::core::CoreOptions;
use streamkeeper_keeper::server::{AnyDisk, Keeper, ServerOptions, StorageOptions};
use streamkeeper_keeper_database::storage::sim::SimDisk;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create, Options};
use streamkeeper_zk_client::proto::Code;

#[test]
fn full_disk_rejects_writes_but_serves_reads_and_expires_no_session() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SimDisk::new();
    let options = || ServerOptions {
        storage: Some(StorageOptions {
            disk: AnyDisk(Arc::new(disk.clone())),
            ..StorageOptions::new(dir.path())
        }),
        core: CoreOptions {
            tick_ms: 50,
            min_session_timeout_ms: 100,
            max_session_timeout_ms: 10_000,
            ..CoreOptions::default()
        },
        ..ServerOptions::default()
    };

    let keeper = Keeper::start(options()).unwrap();
    let address = keeper.client_address().unwrap().to_string();
    let mut client = Client::connect(&address, Duration::from_secs(10)).unwrap();
    let short_session = Options { timeout: Duration::from_secs(2), keep_alive: false, ..Options::default() };
    let mut silent = Client::connect_with(&address, short_session).unwrap();
    silent.create("/mine", None, OPEN_ACL_UNSAFE.clone(), Create::Ephemeral).unwrap();
    client.create("/a", Some(b"before"), OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();

    disk.set_room(Some(100));
    let first_failure =
        (0..).find_map(|index| client.set_data("/a", Some(&[index; 60]), -1).err().map(|err| (index, err)));
    let (count, error) = first_failure.unwrap();
    assert_eq!(error.code(), Some(Code::NotReadOnly));

    // Run for much longer than the silent client's session timeout.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(5) {
        let rejected = client.create("/b", None, OPEN_ACL_UNSAFE.clone(), Create::Persistent);
        assert_eq!(rejected.unwrap_err().code(), Some(Code::NotReadOnly));
        let (data, stat) = client.get_data("/a", false).unwrap();
        assert_eq!(stat.version, i32::from(count));
        assert_ne!(data.as_deref(), Some(&[count; 60][..]), "a rejected write must not be visible");
        assert!(client.exists("/mine", false).unwrap().is_some());
    }
    assert_eq!(keeper.core().ask(|core| core.read_only()), Some(true));
    assert!(Client::connect_with(&address, Options { keep_alive: false, ..Options::default() }).is_err());

    disk.set_room(Some(64 << 20));
    let started = Instant::now();
    while let Err(error) = client.create("/c", None, OPEN_ACL_UNSAFE.clone(), Create::Persistent) {
        assert_eq!(error.code(), Some(Code::NotReadOnly));
        assert!(started.elapsed() < Duration::from_secs(20));
        std::thread::sleep(Duration::from_millis(20));
    }

    // From now on sessions expire again.
    let started = Instant::now();
    while client.exists("/mine", false).unwrap().is_some() {
        assert!(started.elapsed() < Duration::from_secs(20));
        std::thread::sleep(Duration::from_millis(20));
    }
    keeper.stop().unwrap();

    // Exactly the acknowledged writes have survived.
    let keeper = Keeper::start(options()).unwrap();
    let found = keeper.core().ask(|core| {
        let version = core.tree().get("/a").map(|node| node.stat().version);
        (version, core.tree().get("/b").is_some(), core.tree().get("/c").is_some())
    });
    assert_eq!(found, Some((Some(count.into()), false, true)));
}
