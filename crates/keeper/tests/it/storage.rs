//! Tests that logs and snapshots round-trip, and survive disk faults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_keeper_database::storage::sim::SimDisk;
use streamkeeper_keeper_database::storage::snapshot::{self, Compression};
use streamkeeper_keeper_database::storage::*;
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txn::{CreateKind, CreateTxn, LoggedTxn, Txn, TxnDigest, TxnHeader};
use streamkeeper_zk_client::acl::{Acl, Id, OPEN_ACL_UNSAFE};

const DIR: &str = "/data/version-2";

/// A server's tree, sessions and log, without the core.
struct Store {
    tree: Tree,
    sessions: BTreeMap<i64, i32>,
    log: TxnLog,
    disk: Arc<dyn Disk>,
    dirs: DataDirs,
}

fn options() -> RecoverOptions {
    let log = LogOptions { preallocate_bytes: 16 << 10, ..LogOptions::default() };
    RecoverOptions { log, ..RecoverOptions::default() }
}

/// Each znode's data, and its stat and ACL as text.
type Contents = BTreeMap<String, (Option<Vec<u8>>, String)>;

/// Extracts a tree's znodes in a comparable form.
fn contents(tree: &Tree) -> Contents {
    let nodes = tree.get("/").into_iter().flat_map(|root| root.subtree());
    nodes
        .map(|node| {
            let rest = format!("{:?} {:?}", node.stat(), node.acls());
            (node.path().to_string(), (node.data().map(Vec::from), rest))
        })
        .collect()
}

impl Store {
    fn open(disk: &SimDisk) -> Result<Store> {
        Store::open_with(disk, &options())
    }

    fn open_with(disk: &SimDisk, options: &RecoverOptions) -> Result<Store> {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let dirs = DataDirs::unlocked(Path::new(DIR), Path::new(DIR));
        let recovered = recover(disk.clone(), &dirs, options)?;
        assert_eq!(recovered.digest_mismatches, 0);
        let RecoveredState { tree, sessions, log, .. } = recovered;
        Ok(Store { tree, sessions, log, disk, dirs })
    }

    fn append(&mut self, client_id: i64, txn: Txn) {
        let zxid = self.tree.last_zxid() + 1;
        let header = TxnHeader { client_id, cxid: zxid as i32, zxid, time_ms: 1_700_000_000_000 + zxid };
        match &txn {
            Txn::CreateSession { timeout_ms } => drop(self.sessions.insert(client_id, *timeout_ms)),
            Txn::CloseSession { .. } => drop(self.sessions.remove(&client_id)),
            _ => {}
        }
        self.tree.apply(&header, txn.clone(), |_| {});
        let digest = Some(TxnDigest { version: 2, tree_digest: self.tree.digest() });
        let mut bytes = Vec::new();
        LoggedTxn { header, txn, digest }.write(&mut bytes);
        self.log.append(zxid, &bytes).unwrap();
    }

    /// Appends a transaction whose kind depends only on its zxid. Transaction 37 spans several pages.
    fn append_next(&mut self) {
        let n = self.tree.last_zxid() + 1;
        let session = 0x100 + n / 10;
        let txn = match n % 10 {
            0 => Txn::CreateSession { timeout_ms: 4000 + n as i32 },
            1 => create(&format!("/n{n}"), &[n as u8; 40], false),
            2 => create(&format!("/n{}/child", n - 1), b"", false),
            3 => Txn::SetData {
                path: format!("/n{}", n - 2).into(),
                data: Some(Box::from(&b"set"[..])),
                version: 1,
            },
            4 => create(&format!("/e{n}"), b"e", true),
            5 => Txn::SetAcl {
                path: format!("/n{}", n - 4).into(),
                acl: Arc::new([Acl { perms: (n % 31) as i32, id: Id::new("digest", "a:b") }]),
                version: 1,
            },
            6 => Txn::Error(-101),
            7 => Txn::Multi(vec![
                create(&format!("/m{n}"), &vec![7; if n == 37 { 9000 } else { 300 }], false),
                create(&format!("/m{n}/x"), b"", false),
            ]),
            8 => Txn::Delete { path: format!("/n{}/child", n - 7).into(), container: false },
            _ if n % 20 == 9 => Txn::CloseSession { paths: Some(vec![format!("/e{}", n - 5).into()]) },
            _ => Txn::SetData { path: "/zookeeper/config".into(), data: None, version: 3 },
        };
        self.append(session, txn);
    }

    fn snapshot(&mut self, compression: Compression) -> Result<PathBuf> {
        self.log.roll()?;
        let sessions: Vec<_> = self.sessions.iter().map(|(id, timeout_ms)| (*id, *timeout_ms)).collect();
        snapshot::write(&*self.disk, Path::new(DIR), &self.tree.freeze(), &sessions, compression)
    }
}

fn create(path: &str, data: &[u8], ephemeral: bool) -> Txn {
    Txn::Create(CreateTxn {
        kind: CreateKind::Plain2,
        path: path.into(),
        data: Some(data.into()),
        acl: OPEN_ACL_UNSAFE.clone(),
        ephemeral,
        parent_cversion: -1,
    })
}

/// The expected tree and sessions after `upto` transactions.
fn expected_state(upto: i64) -> (Contents, BTreeMap<i64, i32>) {
    let mut store = Store::open(&SimDisk::new()).unwrap();
    for _ in 0..upto {
        store.append_next();
    }
    (contents(&store.tree), store.sessions)
}

#[test]
fn empty_directory_is_initialized_as_a_new_database() {
    let disk = SimDisk::new();
    let no_autocreate = RecoverOptions { autocreate: false, ..options() };
    assert!(matches!(Store::open_with(&disk, &no_autocreate), Err(StorageError::Empty(_))));
    disk.put(Path::new("/data/initialize"), b"");
    let store = Store::open_with(&disk, &no_autocreate).unwrap();
    assert_eq!(contents(&store.tree), contents(&Tree::new(true)));
    assert!(disk.bytes(Path::new("/data/initialize")).is_none());
    assert!(disk.bytes(Path::new("/data/version-2/snapshot.0")).is_some());
    Store::open_with(&disk, &no_autocreate).unwrap();
}

#[test]
fn committed_state_is_recovered_from_log_and_snapshot() {
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk).unwrap();
        for n in 1..=100 {
            store.append_next();
            if n % 7 == 0 {
                store.log.commit().unwrap();
            }
            if n == 60 {
                let path = store.snapshot(compression).unwrap();
                assert_eq!(path, Path::new(DIR).join(format!("snapshot.3c{}", compression.suffix())));
            }
        }
        store.log.commit().unwrap();
        let reopened = Store::open(&disk).unwrap();
        assert_eq!((contents(&reopened.tree), reopened.sessions), expected_state(100));
        assert_eq!(reopened.tree.digest(), store.tree.digest());
        assert_eq!(reopened.tree.last_zxid(), 100);
    }
}

#[test]
fn recovery_works_on_the_real_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = RecoverOptions::default();
    let open = || {
        let dirs = DataDirs::open(dir.path(), None, true).unwrap();
        let RecoveredState { tree, sessions, log, .. } = recover(disk.clone(), &dirs, &options).unwrap();
        Store { tree, sessions, log, disk: disk.clone(), dirs }
    };

    let mut store = open();
    for _ in 0..50 {
        store.append_next();
        store.log.commit().unwrap();
    }
    let log = store.dirs.logs.join("log.1");
    assert_eq!(std::fs::metadata(&log).unwrap().len(), 64 << 20);
    assert!(store.log.free_space().unwrap() > 0);
    drop(store);

    let mut store = open();
    assert_eq!((contents(&store.tree), store.sessions.clone()), expected_state(50));
    store.append_next();
    store.log.roll().unwrap();
    assert!(std::fs::metadata(store.dirs.logs.join("log.33")).unwrap().len() < 4096);
    drop(store);

    assert_eq!(open().tree.last_zxid(), 51);
}

/// A copy of a directory that Apache ZooKeeper wrote, on a simulated disk.
fn load_apache_directory(name: &str) -> SimDisk {
    let disk = SimDisk::new();
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name).join("version-2");
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        disk.put(&Path::new(DIR).join(path.file_name().unwrap()), &bytes);
    }
    disk
}

/// The state that kazoo read from the server before it was killed: a line with the open session, then each
/// znode's path, hexadecimal data and stat.
fn read_expected_state(name: &str) -> (String, BTreeMap<String, String>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name).join("expected");
    let text = std::fs::read_to_string(path).unwrap();
    let (session, nodes) = text.split_once('\n').unwrap();
    let nodes = nodes.lines().map(|line| line.split_once('\t').unwrap());
    (session.into(), nodes.map(|(path, rest)| (path.into(), rest.into())).collect())
}

#[test]
fn apache_zookeeper_directories_are_recovered() {
    for name in ["apache-3.8", "apache-3.9", "apache-3.9-gz", "apache-3.9-snappy"] {
        let disk = load_apache_directory(name);
        let mut oldest_first = disk.list(Path::new(DIR)).unwrap();
        oldest_first.retain(|file| file.starts_with("snapshot."));
        oldest_first.sort_by_key(|file| file.len());
        // Recover from each snapshot, including the fuzzy ones.
        while !oldest_first.is_empty() {
            let Store { tree, sessions, .. } = Store::open(&disk).unwrap();
            let mut found = BTreeMap::new();
            for node in tree.get("/").unwrap().subtree() {
                let data = node.data().map_or("null".to_string(), hex::encode);
                let stat = node.stat();
                let stat = [
                    stat.czxid,
                    stat.mzxid,
                    stat.ctime,
                    stat.mtime,
                    stat.version.into(),
                    stat.cversion.into(),
                    stat.aversion.into(),
                    stat.ephemeral_owner,
                    stat.data_length.into(),
                    stat.num_children.into(),
                    stat.pzxid,
                ]
                .map(|field| field.to_string());
                found.insert(node.path().to_string(), format!("{data}\t{}", stat.join(" ")));
            }
            let (session, nodes) = read_expected_state(name);
            assert_eq!(found, nodes, "{name}, from {oldest_first:?}");
            assert!(
                sessions.iter().any(|(id, timeout_ms)| session == format!("session {id:x} {timeout_ms}"))
            );
            assert_eq!(tree.get("/acl").unwrap().acls().len(), 2);
            let newest = oldest_first.pop().unwrap();
            if oldest_first.is_empty() {
                break;
            }
            disk.remove(&Path::new(DIR).join(newest)).unwrap();
        }
    }
}

#[test]
fn flipped_byte_in_the_log_is_detected_or_loses_only_the_tail() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk).unwrap();
    let mut entry_ends = vec![16];
    for _ in 0..22 {
        store.append_next();
        store.log.commit().unwrap();
        entry_ends.push(store.log.file_bytes());
    }

    let prefixes: Vec<_> = (0..=22).map(expected_state).collect();
    let path = Path::new(DIR).join("log.1");
    let original = disk.bytes(&path).unwrap();
    let last = *entry_ends.last().unwrap() as usize;

    let mut rejected_count = 0;
    for at in (0..last + 30).step_by(if cfg!(debug_assertions) { 7 } else { 1 }) {
        for flip in [0x01, 0x80, 0xff] {
            let mut bytes = original.clone();
            bytes[at] ^= flip;
            disk.put(&path, &bytes);
            match Store::open(&disk) {
                Ok(store) => {
                    let read = store.tree.last_zxid() as usize;
                    assert_eq!((contents(&store.tree), store.sessions), prefixes[read]);
                    // The database id is ignored, and a corrupt last entry is indistinguishable from a torn
                    // one.
                    assert!(
                        (8..16).contains(&at) || read >= 21 && at as u64 >= entry_ends[21],
                        "offset {at}"
                    );
                    assert!(read == 22 || disk.bytes(&path).unwrap().len() as u64 == entry_ends[21]);
                }
                Err(StorageError::DamagedLog { path: reported_path, offset, .. }) => {
                    rejected_count += 1;
                    assert_eq!(reported_path, path);
                    let entry = entry_ends.iter().rev().find(|end| **end <= at as u64).copied().unwrap_or(0);
                    assert!(offset == entry || at < 16 && offset <= at as u64, "offset {at}: {offset}");
                }
                Err(error) => panic!("offset {at}: {error}"),
            }
        }
    }

    assert!(rejected_count > 100);
}

#[test]
fn flipped_byte_in_a_snapshot_is_detected() {
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk).unwrap();
        for _ in 0..15 {
            store.append_next();
        }
        let path = store.snapshot(compression).unwrap();
        let original = disk.bytes(&path).unwrap();
        let expected = contents(&store.tree);
        for at in (0..original.len()).step_by(if cfg!(debug_assertions) { 5 } else { 1 }) {
            let mut bytes = original.clone();
            bytes[at] ^= 1 << (at % 8);
            disk.put(&path, &bytes);
            match snapshot::read(&disk, &path, true) {
                Err(StorageError::DamagedSnapshot { path: reported_path, .. }) => {
                    assert_eq!(reported_path, path)
                }
                Err(error) => panic!("{compression:?}, offset {at}: {error}"),
                // The read may succeed if the change is in the database id, or in unused bits of a compressed
                // stream.
                Ok(read) => {
                    assert!(compression != Compression::None || (8..16).contains(&at));
                    assert_eq!(contents(&read.tree), expected);
                }
            }
            // Recovery still restores the full state from the log.
            assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected);
        }
        disk.put(&path, b"");
        disk.remove(&Path::new(DIR).join("log.1")).unwrap();
        assert!(matches!(Store::open(&disk), Err(StorageError::NoWayAround { .. })));
        for cut in [original.len() - 1, original.len() / 2, 3, 0] {
            disk.put(&path, &original[..cut]);
            let read = snapshot::read(&disk, &path, true);
            assert!(matches!(read, Err(StorageError::DamagedSnapshot { .. })), "{compression:?} {cut}");
        }
    }
}

/// Runs a fixed workload of commits, rolls, snapshots and purges. Sets `acknowledged` to the last durable
/// zxid.
fn run_workload(disk: &SimDisk, acknowledged: &mut i64) -> Result<()> {
    let mut store = Store::open(disk)?;
    for n in 1..=60 {
        store.append_next();
        if n % 3 == 0 || n > 50 {
            store.log.commit()?;
            *acknowledged = n;
        }
        match n {
            7 => store.log.roll()?,
            12 | 24 | 34 | 40 | 46 => {
                store.snapshot(if n == 24 { Compression::Gzip } else { Compression::None })?;
                *acknowledged = n;
                drop(purge(&*store.disk, &store.dirs, 3)?);
            }
            _ => {}
        }
    }
    Ok(())
}

#[test]
fn acknowledged_transactions_survive_a_power_loss() {
    let uninterrupted = SimDisk::new();
    let mut acknowledged = 0;
    run_workload(&uninterrupted, &mut acknowledged).unwrap();
    assert_eq!(acknowledged, 60);
    assert!(uninterrupted.bytes(&Path::new(DIR).join("snapshot.c")).is_none());

    let expected_states: Vec<_> = (0..=60).map(expected_state).collect();
    let seeds = if cfg!(debug_assertions) { 12 } else { 200 };
    let mut unacknowledged_recoveries = 0;

    for stop_at in 0..uninterrupted.operations() {
        let disk = SimDisk::new();
        disk.stop_at(stop_at);
        let mut acknowledged = 0;
        run_workload(&disk, &mut acknowledged).unwrap_err();
        for seed in 0..seeds {
            let surviving_disk = disk.power_loss(seed * 1000 + stop_at);
            let what = format!("stopped at operation {stop_at}, seed {seed}");
            let store = Store::open(&surviving_disk).unwrap_or_else(|error| panic!("{what}: {error}"));
            let found = store.tree.last_zxid();
            assert!(
                found >= acknowledged,
                "{what}: {acknowledged} were acknowledged, {found} were recovered"
            );
            assert!(
                (contents(&store.tree), store.sessions.clone()) == expected_states[found as usize],
                "{what}"
            );
            unacknowledged_recoveries += usize::from(found > acknowledged);
            if seed % 4 == 0 {
                // A second power loss checks that the first recovery has synced enough.
                let mut store = store;
                store.append_next();
                store.log.commit().unwrap();
                let reopened = Store::open(&surviving_disk.power_loss(seed))
                    .unwrap_or_else(|error| panic!("{what}: {error}"));
                assert!(contents(&reopened.tree) == contents(&store.tree), "{what}, twice");
            }
        }
    }

    assert!(unacknowledged_recoveries > 0);
}

#[test]
fn full_disk_leaves_no_partial_transaction() {
    let expected_states: Vec<_> = (0..=40).map(expected_state).collect();
    for room in (0..4000).step_by(if cfg!(debug_assertions) { 61 } else { 7 }) {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk).unwrap();
        disk.set_room(Some(room));
        for n in 1..=40 {
            store.append_next();
            match store.log.commit() {
                Ok(()) => {}
                Err(error) => {
                    assert!(error.is_disk_full(), "{error}");
                    let reopened = Store::open(&disk.power_loss(room)).unwrap();
                    assert!(contents(&reopened.tree) == expected_states[n - 1].0, "{room} free bytes");
                    // The server rolls back the failed transaction, and the disk has space again.
                    disk.set_room(Some(1 << 20));
                    let dirs = DataDirs::unlocked(Path::new(DIR), Path::new(DIR));
                    let recovered = recover(store.disk.clone(), &dirs, &options()).unwrap();
                    (store.tree, store.sessions) = (recovered.tree, recovered.sessions);
                    assert_eq!(store.log.committed_zxid(), n as i64 - 1);
                    store.append_next();
                    store.log.commit().unwrap();
                }
            }
        }
        let reopened = Store::open(&disk.power_loss(room)).unwrap();
        assert!(contents(&reopened.tree) == expected_states[40].0, "{room} free bytes");
    }
}

/// A disk with three logs of 10 transactions each, none purged, and a snapshot after each.
fn three_logs() -> SimDisk {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk).unwrap();
    for n in 1..=30 {
        store.append_next();
        store.log.commit().unwrap();
        if n % 10 == 0 {
            store.snapshot(Compression::None).unwrap();
        }
    }
    disk
}

fn data_path(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

#[test]
fn torn_tail_of_an_earlier_log_is_dropped_only_if_its_zxid_was_reused() {
    let torn = b"\0\0\0\0\x12\x34\x56\x78\0\0\0\x20partly written";
    let disk = three_logs();
    for name in ["snapshot.a", "snapshot.14", "snapshot.1e"] {
        disk.remove(&data_path(name)).unwrap();
    }
    let log = disk.bytes(&data_path("log.1")).unwrap();
    disk.put(&data_path("log.1"), &[&log, &torn[..], &[0; 5000]].concat());
    assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected_state(30).0);
    assert_eq!(disk.bytes(&data_path("log.1")).unwrap(), log);

    // Without this log's last transaction, there is a gap before the next log.
    let cut = log.len() - 40;
    disk.put(&data_path("log.1"), &log[..cut]);
    match Store::open(&disk) {
        Err(StorageError::DamagedLog { path, offset, what }) => {
            assert_eq!(path, data_path("log.1"));
            assert!((offset as usize) < cut && what.contains("0xb"), "{offset} {what}");
        }
        other => panic!("{:?}", other.map(|store| store.tree.last_zxid())),
    }
}

#[test]
fn recovery_removes_the_last_log_if_it_has_no_header() {
    for header in [&b""[..], b"ZKLG\0\0", &[0; 70_000]] {
        let disk = three_logs();
        disk.put(&data_path("log.1f"), header);
        assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected_state(30).0);
        assert!(disk.bytes(&data_path("log.1f")).is_none());
    }
}

#[test]
fn decreasing_zxids_are_rejected() {
    let disk = three_logs();
    let first = disk.bytes(&data_path("log.1")).unwrap();
    let second = disk.bytes(&data_path("log.b")).unwrap();
    disk.put(&data_path("log.15"), &[&second, &first[16..]].concat());
    let read = Store::open(&disk);
    assert!(matches!(read, Err(StorageError::DamagedLog { offset, .. }) if offset == second.len() as u64));
}

#[test]
fn corrupt_snapshot_falls_back_to_an_older_one_only_with_complete_logs() {
    let disk = three_logs();
    disk.put(&data_path("snapshot.1e"), b"ZKSN");
    assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected_state(30).0);
    disk.put(&data_path("snapshot.14"), b"");
    assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected_state(30).0);

    // Remove a log from the middle, and one from the end.
    for missing in ["log.b", "log.15"] {
        let disk = disk.power_loss(0);
        disk.remove(&data_path(missing)).unwrap();
        let refused = Store::open(&disk).err().unwrap().to_string();
        assert!(
            refused.contains("snapshot.1e is corrupt") && refused.contains("snapshot.a cannot replace"),
            "{refused}"
        );
    }
}

#[test]
fn logs_without_a_snapshot_are_recovered_only_if_trust_empty_is_set() {
    let disk = three_logs();
    for name in ["snapshot.0", "snapshot.a", "snapshot.14", "snapshot.1e"] {
        disk.remove(&data_path(name)).unwrap();
    }
    assert!(matches!(Store::open(&disk), Err(StorageError::NoSnapshot { .. })));
    let trusting = RecoverOptions { trust_empty_snapshot: true, ..options() };
    assert_eq!(contents(&Store::open_with(&disk, &trusting).unwrap().tree), expected_state(30).0);
}

#[test]
fn purge_retains_the_logs_that_retained_snapshots_need() {
    let disk = three_logs();
    let dirs = DataDirs::unlocked(Path::new(DIR), Path::new(DIR));
    disk.put(&data_path("snapshot.1f"), b"");
    disk.put(&data_path("myid"), b"1");
    assert_eq!(purge(&disk, &dirs, 1).unwrap(), [data_path("snapshot.0")]);
    disk.remove(&data_path("snapshot.1f")).unwrap();

    let mut store = Store::open(&disk).unwrap();
    for n in 31..=50 {
        store.append_next();
        if n == 45 {
            store.log.commit().unwrap();
            // ZooKeeper's followers take snapshots without beginning a new log.
            snapshot::write(&disk, Path::new(DIR), &store.tree.freeze(), &[], Compression::Snappy).unwrap();
        }
    }
    store.snapshot(Compression::Gzip).unwrap();

    assert_eq!(
        purge(&disk, &dirs, 3).unwrap(),
        [data_path("snapshot.a"), data_path("snapshot.14"), data_path("log.1"), data_path("log.b")]
    );
    let mut remaining = disk.list(Path::new(DIR)).unwrap();
    remaining.sort();
    assert_eq!(
        remaining,
        ["log.15", "log.1f", "myid", "snapshot.1e", "snapshot.2d.snappy", "snapshot.32.gz"]
    );

    disk.remove(&data_path("snapshot.2d.snappy")).unwrap();
    disk.remove(&data_path("snapshot.32.gz")).unwrap();
    assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected_state(50).0);
}

#[test]
fn log_is_rolled_at_its_size_limit() {
    let disk = SimDisk::new();
    let log = LogOptions { size_limit_bytes: Some(1000), preallocate_bytes: 4096, force_sync: false };
    let options = RecoverOptions { log, ..options() };
    let mut store = Store::open_with(&disk, &options).unwrap();
    for _ in 0..20 {
        store.append_next();
        store.log.commit().unwrap();
    }
    assert!(store.log.append(20, b"x").is_err());
    assert!(store.log.append(21, b"").is_err());
    let logs = disk.list(Path::new(DIR)).unwrap().iter().filter(|name| name.starts_with("log.")).count();
    assert!((3..15).contains(&logs), "{logs}");
    assert_eq!(contents(&Store::open(&disk).unwrap().tree), expected_state(20).0);
}
