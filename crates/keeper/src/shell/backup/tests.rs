//! Tests `backup` and `restore` against a running server.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_keeper_database::storage::backup::{Backup, RestorePoint};
use streamkeeper_keeper_database::storage::{Compression, LogOptions, RecoverOptions};
use streamkeeper_net::http::ListenerTls;
use streamkeeper_tls::{ClientAuth, Settings as TlsSettings, Store};
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create, Options};

use super::super::CommandError;
use super::super::commands::Command;
use super::super::link::Link;
use super::super::{Context, words};
use crate::admin::AdminOptions;
use crate::server::{Keeper, ServerOptions, StorageOptions};
use crate::tls::ServerTls;

/// Runs a command, and returns its output or its error message.
fn run(line: &str) -> Result<String, String> {
    run_trusting(&TlsSettings::default(), line)
}

fn run_trusting(tls: &TlsSettings, line: &str) -> Result<String, String> {
    let words = words::split(line);
    let command = Command::named(&words[0]).unwrap();
    let mut out = Vec::new();
    let mut err = Vec::new();
    let mut context = Context {
        link: &mut Link::new("nowhere.invalid", Options::default()),
        tls,
        out: &mut out,
        err: &mut err,
        should_stop: &mut || false,
        stops_on_enter: false,
    };
    let result =
        command.parse(&words[1..]).and_then(|arguments| command.run.unwrap()(&mut context, &arguments));
    assert!(err.is_empty(), "{}", String::from_utf8_lossy(&err));
    result.map(|()| String::from_utf8(out).unwrap()).map_err(|problem: CommandError| problem.to_string())
}

fn keeper(data_dir: &Path, compression: Compression) -> (Keeper, Client) {
    keeper_with(data_dir, compression, None)
}

fn keeper_with(data_dir: &Path, compression: Compression, secured: Option<ListenerTls>) -> (Keeper, Client) {
    let admin = AdminOptions {
        addresses: vec![([127, 0, 0, 1], 0).into()],
        command_url: "/commands".into(),
        snapshot: true,
        restore: true,
        restore_interval: Duration::ZERO,
        max_restore_bytes: AdminOptions::MAX_RESTORE_BYTES,
        compression,
        secured,
    };
    let log = LogOptions { preallocate_bytes: 64 << 10, ..LogOptions::default() };
    let storage = StorageOptions {
        recover: RecoverOptions { log, ..RecoverOptions::default() },
        ..StorageOptions::new(data_dir)
    };
    let options = ServerOptions { admin: Some(admin), storage: Some(storage), ..ServerOptions::default() };
    let keeper = Keeper::start(options).unwrap();
    let address = keeper.client_address().unwrap().to_string();
    let client = Client::connect(&address, Duration::from_secs(10)).unwrap();
    (keeper, client)
}

fn create(client: &mut Client, path: &str) {
    client.create(path, Some(path.as_bytes()), OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();
}

/// The root's children, except `zookeeper`.
fn root_children(client: &mut Client) -> Vec<String> {
    let mut root_children = client.get_children("/", false).unwrap();
    root_children.retain(|name| name != "zookeeper");
    root_children.sort();
    root_children
}

#[test]
fn running_server_is_restored_from_its_backup() {
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
        let dir = tempfile::tempdir().unwrap();
        let (keeper, mut client) = keeper(&dir.path().join("data"), compression);
        let admin = keeper.admin_address().unwrap();
        let backup = dir.path().join("backup");
        let backup = backup.display();
        create(&mut client, "/a");
        create(&mut client, "/b");
        let output = run(&format!("backup --admin {admin} {backup}")).unwrap();
        assert_eq!(
            output,
            format!("{backup} has all znodes of http://{admin}/commands as of transaction 0x3\n")
        );
        client.delete("/a", -1).unwrap();
        create(&mut client, "/c");
        let output = run(&format!("restore --admin {admin} {backup}")).unwrap();
        assert_eq!(output, format!("http://{admin}/commands has the 6 znodes as of transaction 0x3\n"));
        // Reconnect, because the restore has closed the existing connections.
        let address = keeper.client_address().unwrap().to_string();
        let mut client = Client::connect(&address, Duration::from_secs(10)).unwrap();
        assert_eq!(root_children(&mut client), ["a", "b"]);

        // An authentication error explains how to authenticate.
        let error = run(&format!("restore --admin {admin} --auth digest {backup}")).unwrap_err();
        assert!(error.contains("scheme:credentials"), "{error}");
        let error = run(&format!("restore --admin {admin} --auth none:x {backup}")).unwrap_err();
        assert!(error.contains("status 401") && error.contains("--auth"), "{error}");
        assert_eq!(root_children(&mut client), ["a", "b"]);
        keeper.stop().unwrap();
    }
}

#[test]
fn https_backup_requires_a_trusted_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().join("server.pem");
    let self_signed = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    fs::write(&location, self_signed.signing_key.serialize_pem() + &self_signed.cert.pem()).unwrap();
    let store = Some(Store { location, ..Store::default() });
    let server_tls =
        TlsSettings { key_store: store.clone(), client_auth: ClientAuth::None, ..TlsSettings::default() };
    let secured = ServerTls::of_admin(&server_tls).unwrap().secured(false);
    let (keeper, _client) = keeper_with(&dir.path().join("data"), Compression::None, Some(secured));
    let admin = keeper.admin_address().unwrap();
    let backup = dir.path().join("backup");
    let backup = backup.display();

    let error = run(&format!("backup --admin {admin} {backup}")).unwrap_err();
    assert!(error.contains("--admin https://"), "{error}");
    let error = run(&format!("backup --admin https://{admin} {backup}")).unwrap_err();
    assert!(error.contains("zookeeper.ssl.trustStore.location"), "{error}");
    let trusting = TlsSettings { trust_store: store, ..TlsSettings::default() };
    let output = run_trusting(&trusting, &format!("backup --admin https://{admin} {backup}")).unwrap();
    assert!(output.contains(&format!("has all znodes of https://{admin}/commands")), "{output}");
    keeper.stop().unwrap();
}

#[test]
fn directory_backup_supports_point_in_time_restore() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);

    let (running, mut client) = keeper(&path("data"), Compression::None);
    create(&mut client, "/a");
    create(&mut client, "/b");

    // An online backup makes the server take a snapshot between the writes.
    run(&format!("backup --admin {} {}", running.admin_address().unwrap(), path("first").display())).unwrap();
    std::thread::sleep(Duration::from_millis(5));
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as i64;
    std::thread::sleep(Duration::from_millis(5));
    create(&mut client, "/c");

    let backup = path("backup");
    let output = run(&format!("backup --data-dir {} {}", path("data").display(), backup.display())).unwrap();
    assert!(output.contains("as of transaction 0x4\nand its log since transaction 0x0, "), "{output}");

    drop(client);
    running.stop().unwrap();

    let state = Backup::open(&backup).unwrap().state(RestorePoint::TimeMs(now)).unwrap();
    assert_eq!(state.tree.last_zxid(), 3);
    for (to, expected) in [("", vec!["a", "b", "c"]), ("--to 0x2", vec!["a"]), ("--to 0x0", vec![])] {
        let restored = dir.path().join(format!("restored{}", expected.len()));
        run(&format!("restore {to} --data-dir {} {}", restored.display(), backup.display())).unwrap();
        let (keeper, mut client) = keeper(&restored, Compression::None);
        assert_eq!(root_children(&mut client), expected);
        drop(client);
        keeper.stop().unwrap();
        // The directory now contains data, so a second restore fails.
        let error =
            run(&format!("restore --data-dir {} {}", restored.display(), backup.display())).unwrap_err();
        assert!(error.contains("is not empty"), "{error}");
    }
    for (to, expected) in [
        ("0x5", "covers transactions 0x0 to 0x4"),
        ("2001-01-01T00:00", "it covers the time from 20"),
        ("now", "2026-"),
    ] {
        let error =
            run(&format!("restore --to {to} --data-dir {} {}", path("new").display(), backup.display()));
        assert!(error.as_ref().unwrap_err().contains(expected), "{error:?}");
        assert!(!path("new").exists());
    }
}

#[test]
fn incomplete_backup_never_restores_a_wrong_state() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let (running, mut client) = keeper(&path("data"), Compression::None);
    (0..20).for_each(|n| create(&mut client, &format!("/{n}")));

    let backup = path("backup");
    run(&format!("backup --data-dir {} {}", path("data").display(), backup.display())).unwrap();

    let restore = |from: &Path| {
        let restored = run(&format!("restore --data-dir {} {}", path("new").display(), from.display()));
        assert!(!path("new").exists());
        restored.unwrap_err()
    };

    // Try the server's own directory, a missing one, and a target that is not empty.
    for from in [path("data"), path("nothing")] {
        assert!(restore(&from).contains("it has no backup.json"));
    }

    let second_backup = run(&format!("backup --data-dir {} {}", path("data").display(), backup.display()));
    assert!(second_backup.unwrap_err().contains("is not empty"));
    let empty = run(&format!("backup --data-dir {} {}", path("nothing").display(), path("other").display()));
    assert!(empty.unwrap_err().contains("there is no such directory"));
    assert!(!path("other").exists());

    // Corrupt each file in turn.
    let files: Vec<PathBuf> =
        fs::read_dir(backup.join("version-2")).unwrap().map(|file| file.unwrap().path()).collect();
    assert_eq!(files.len(), 3, "{files:?}");
    for file in files {
        let bytes = fs::read(&file).unwrap();
        let mut wrong = bytes.clone();
        wrong[bytes.len() / 2] ^= 4;
        // One pair each for a truncated, corrupt and missing file: whether the last and the previous
        // transaction can be restored.
        let expected = match file.file_name().and_then(|name| name.to_str()) {
            Some("log.1") => [(true, true), (false, false), (true, false)],
            Some("snapshot.0") => [(true, false); 3],
            _ => [(true, true); 3],
        };
        for (corrupt, expected) in
            [Some(&bytes[..bytes.len() - 9]), Some(&wrong), None].into_iter().zip(expected)
        {
            match corrupt {
                Some(corrupt) => fs::write(&file, corrupt).unwrap(),
                None => fs::remove_file(&file).unwrap(),
            }
            let can_restore = |restore_point, zxid| match Backup::open(&backup).unwrap().state(restore_point)
            {
                Ok(state) => {
                    assert_eq!(state.tree.last_zxid(), zxid);
                    true
                }
                Err(_) => false,
            };
            let found = (can_restore(RestorePoint::End, 0x15), can_restore(RestorePoint::Zxid(0x14), 0x14));
            assert_eq!(found, expected, "{file:?}");
        }
        fs::write(&file, bytes).unwrap();
    }
    drop(client);
    running.stop().unwrap();
}

#[test]
fn restore_to_an_ensemble_member_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let (keeper, _) = keeper(&dir.path().join("data"), Compression::None);
    run(&format!("backup --admin {} {}", keeper.admin_address().unwrap(), backup.display())).unwrap();

    // An AdminServer that answers one request.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mock_server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = vec![0; 4096];
        let length = stream.read(&mut request).unwrap();
        let answer = r#"{"server_stats": {"server_state": "follower"}}"#;
        write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{answer}", answer.len()).unwrap();
        String::from_utf8_lossy(&request[..length]).into_owned()
    });

    let error = run(&format!("restore --admin {address} {}", backup.display())).unwrap_err();
    assert!(error.contains("is a follower in an ensemble"), "{error}");
    assert!(mock_server.join().unwrap().starts_with("GET /commands/server_stats "));
    keeper.stop().unwrap();
}
