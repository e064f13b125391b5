//! Fuzz targets for the keeper: its wire protocol, logs, snapshots, configuration, SASL and client certificates.
//!
//! `keeper/tests/it/hostile.rs` includes this file, so it may use only the keeper's crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use streamkeeper_keeper::authentication::{Authentication, SaslSettings};
use streamkeeper_keeper::config::Config;
use streamkeeper_keeper::core::{Core, CoreOptions, Now};
use streamkeeper_keeper::server::framing::{Input, Item};
use streamkeeper_keeper_database::storage::sim::SimDisk;
use streamkeeper_keeper_database::storage::snapshot::write_stream;
use streamkeeper_keeper_database::storage::{DataDirs, LogRange, LogReader, snapshot_reader};
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txn::LoggedTxn;
use streamkeeper_tls::Secret;
use streamkeeper_zk_client::config::properties;
use streamkeeper_zk_client::jute::{Reader, Write};
use streamkeeper_zk_client::proto::{ConnectRequest, Request};
use streamkeeper_zk_client::sasl::{SaslClient, SaslServer};

/// Creates an in-memory server with SASL and quotas enabled.
fn in_memory_server() -> Core {
    let users = BTreeMap::from([("bob".to_owned(), Secret("pw".to_owned()))]);
    let sasl = SaslSettings { users, super_users: vec!["bob".to_owned()], allow_failed: true };
    let mut options = CoreOptions {
        authentication: Authentication {
            sasl: Some(sasl),
            ensemble_names: Some(vec!["e".to_owned()]),
            ..Authentication::default()
        },
        ..CoreOptions::default()
    };
    options.prep.enforce_quota = true;
    options.prep.reconfig_enabled = true;
    Core::new(Tree::new(true), BTreeMap::new(), options, Now { monotonic_ms: 1, wall_ms: 1 })
}

/// Encodes a connect request for a new session.
pub(crate) fn connect_frame() -> Vec<u8> {
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: 10_000,
        session_id: 0,
        passwd: &[0; 16],
        read_only: Some(false),
    };
    let mut frame = Vec::new();
    request.write(&mut frame);
    frame
}

/// Sends packets from three clients to a server, then checks that no session state is left after expiry.
///
/// The first input byte selects the clients that start with a session. Each packet follows a control byte and
/// a two-byte length. The control byte selects the client and events such as a reconnect or a log failure.
pub(crate) fn requests(data: &[u8]) {
    let Some((no_session_mask, mut rest)) = data.split_first() else { return };
    let mut core = in_memory_server();
    let mut clients = [0; 3];
    for (index, client) in clients.iter_mut().enumerate() {
        *client = core.open([127, 0, 0, 1].into(), 1, false, &[]);
        if no_session_mask >> index & 1 == 0 {
            core.packet(*client, &connect_frame());
        }
    }

    let mut now = Now { monotonic_ms: 1, wall_ms: 1 };
    while let Some(([control, high, low], tail)) = rest.split_first_chunk() {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(tail.len());
        let (frame, tail) = tail.split_at(length);
        rest = tail;
        let client = &mut clients[usize::from(control & 3).min(2)];
        match control >> 2 & 7 {
            0 => core.oversized_packet(*client, &frame[..frame.len().min(8)]),
            1 => {
                core.closed(*client);
                *client = core.open([127, 0, 0, 1].into(), 1, false, &[]);
                core.packet(*client, frame);
            }
            _ => core.packet(*client, frame),
        }

        // Skipping the commit leaves several requests in flight.
        if control & 0x20 == 0 {
            commit(&mut core, control & 0x40 != 0);
        }
        if control & 0x80 != 0 {
            now.monotonic_ms += 20_000;
            now.wall_ms += 20_000;
            core.set_now(now);
            core.tick();
        }
    }

    commit(&mut core, false);
    core.close_session(1);
    for id in clients {
        core.closed(id);
    }
    now.monotonic_ms += 1_000_000;
    core.set_now(now);
    core.tick();
    commit(&mut core, false);

    assert_eq!(core.sessions().len(), 0, "all sessions have expired");
    assert!(core.watches().is_empty(), "no client is left to own a watch");
    assert_eq!(core.tree().ephemerals_count(), 0, "ephemerals outlived their sessions");
    assert_eq!(core.counters().digest_mismatches, 0);
    let opcodes: BTreeSet<&i32> = core.counters().requests_by_op.keys().collect();
    assert!(opcodes.len() < 50, "unknown opcodes must share one counter: {opcodes:?}");
}

fn commit(core: &mut Core, log_write_fails: bool) {
    if let Some(proposals) = core.take_proposals() {
        if log_write_fails {
            core.log_failed();
            return core.set_read_only(false);
        }
        for (zxid, bytes) in proposals.iter() {
            LoggedTxn::read(bytes).expect("a logged transaction can be decoded");
            core.committed(zxid);
        }
    }

    for id in core.take_dirty() {
        if let Some(out) = core.output(id) {
            // Split the output into length-prefixed frames, as a client does.
            let mut rest = &out[..];
            while let Some((length, tail)) = rest.split_first_chunk() {
                rest = &tail[i32::from_be_bytes(*length) as usize..];
            }
            assert!(rest.is_empty(), "the output ends with a partial frame");
            out.clear();
        }
        if core.connection(id).is_some_and(|client| client.phase == streamkeeper_keeper::core::Phase::Closing)
        {
            core.closed(id);
        }
    }
}

/// Decodes the input as a request body and as a logged transaction. The first byte is the request's opcode.
pub(crate) fn transactions(data: &[u8]) {
    let Some((op, body)) = data.split_first() else { return };
    if let Ok(Some(request)) = Request::read(i32::from(*op as i8), &mut Reader::new(body)) {
        let mut bytes = Vec::new();
        request.write(&mut bytes);
        let round_tripped = Request::read(request.op(), &mut Reader::new(&bytes));
        // Exempt a multi from the round trip check: in a multi, the flags determine the kind of a create.
        assert!(matches!(request, Request::Multi(_)) || matches!(round_tripped, Ok(Some(_))), "{request:?}");
    }

    if let Ok(logged) = LoggedTxn::read(body) {
        let mut bytes = Vec::new();
        logged.write(&mut bytes);
        // Ignore the result: the trailing bytes of a closeSession can decode as a digest or as paths.
        let _ = LoggedTxn::read(&bytes);
        let mut tree = Tree::new(true);
        tree.apply(&logged.header, logged.txn.clone(), |_| {});
        tree.apply(&logged.header, logged.txn, |_| {});
        let _ = tree.removable(i64::MAX, 1);
    }
}

/// The checksum of a transaction's bytes in a log (Adler-32).
fn adler32(bytes: &[u8]) -> i64 {
    let step = |(low, high): (u32, u32), byte: &u8| {
        let low = (low + u32::from(*byte)) % 65_521;
        (low, (high + low) % 65_521)
    };
    let (low, high) = bytes.iter().fold((1, 0), step);
    i64::from(high << 16 | low)
}

/// Reads the input as a transaction log. Then splits it into length-prefixed entries, and reads a log of
/// these entries with valid checksums.
pub(crate) fn log_file(data: &[u8]) {
    check_log(data);

    let mut valid_log = b"ZKLG\0\0\0\x02\0\0\0\0\0\0\0\0".to_vec();
    let mut rest = data;
    let mut zxid = 0;
    while let Some(([control, length], tail)) = rest.split_first_chunk() {
        let (body, tail) = tail.split_at(usize::from(*length).min(tail.len()));
        rest = tail;
        zxid += i64::from(control & 3);
        let mut txn = Vec::new();
        txn.long(i64::from(control >> 6));
        txn.int(0);
        txn.long(zxid);
        txn.long(0);
        txn.extend_from_slice(body);
        valid_log.long(adler32(&txn));
        valid_log.buffer(Some(&txn));
        valid_log.push(b'B');
    }
    check_log(&valid_log);
}

/// Replays `bytes` as a transaction log, repairs the log, and reads it again as a range.
fn check_log(bytes: &[u8]) {
    let disk = SimDisk::new();
    disk.put(Path::new("/log.1"), bytes);
    let disk = Arc::new(disk);
    let mut tree = Tree::new(true);
    let Ok(mut log) = LogReader::open(disk.clone(), Path::new("/"), 0) else { return };

    let mut zxids = Vec::new();
    while let Ok(Some(logged)) = log.next() {
        zxids.push(logged.header.zxid);
        tree.apply(&logged.header, logged.txn, |_| {});
    }
    let _ = log.repair();

    // `LogRange`, which a leader uses to synchronize learners, must return the same transactions or fail.
    let Some(last) = zxids.last().copied() else { return };
    let dirs = DataDirs::unlocked(Path::new("/"), Path::new("/"));
    let range = LogRange::open(disk, &dirs, 0, last).expect("the in-memory log can be opened");
    if let Ok(batches) = range.collect::<Result<Vec<_>, _>>() {
        let range_zxids: Vec<i64> =
            batches.iter().flat_map(|batch| batch.iter().map(|(zxid, _)| zxid)).collect();
        assert_eq!(range_zxids, zxids);
    }
}

/// Reads the input as a snapshot file. The first byte selects no compression, gzip or Snappy.
pub(crate) fn snapshot(data: &[u8]) {
    let Some((selector, data)) = data.split_first() else { return };
    let path = Path::new(["/snapshot.1", "/snapshot.1.gz", "/snapshot.1.snappy"][usize::from(selector % 3)]);
    let disk = SimDisk::new();
    disk.put(path, data);
    if let Ok(snapshot) = snapshot_reader::read(&disk, path, selector & 0x10 == 0) {
        let _ = snapshot.tree.removable(i64::MAX, 1);
        let sessions: Vec<_> = snapshot.sessions.into_iter().collect();
        let frozen = snapshot.tree.freeze();
        let dir = Path::new("/");
        streamkeeper_keeper_database::storage::snapshot::write(
            &disk,
            dir,
            &frozen,
            &sessions,
            Default::default(),
        )
        .expect("a decoded snapshot can be encoded");
    }
}

/// Reads the input as a snapshot stream from a leader. The tree's digest must survive a round trip.
pub(crate) fn snapshot_stream(data: &[u8]) {
    let Ok(snapshot) = snapshot_reader::read_stream(data, 1, true) else { return };
    let sessions: Vec<_> = snapshot.sessions.into_iter().collect();
    let mut written = Vec::new();
    write_stream(&snapshot.tree.freeze(), &sessions, &mut written)
        .expect("a decoded snapshot can be encoded");
    let round_tripped =
        snapshot_reader::read_stream(&*written, 1, true).expect("an encoded snapshot can be decoded");
    assert_eq!(round_tripped.tree.digest(), snapshot.tree.digest());
}

/// Parses the input as a `zoo.cfg`. Keys that name files are skipped, because those files would be read.
pub(crate) fn zoo_cfg(data: &[u8]) {
    let Ok(entries) = properties::parse(data) else { return };
    let pairs = entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str()));
    let is_not_file_key = |key: &str| {
        let key = key.to_ascii_lowercase();
        !["dir", "file", "location", "path", "jaas", "config"].iter().any(|part| key.contains(part))
    };
    let pairs = pairs.filter(|(key, _)| is_not_file_key(key));
    if let Ok((config, warnings)) = Config::from_pairs(pairs.chain([("dataDir", "/nonexistent")])) {
        let _ = config.core_options();
        warnings.iter().for_each(|warning| drop(warning.to_string()));
    }
}

/// Feeds the input in chunks to a connection's frame decoder. The first byte is the chunk size.
pub(crate) fn first_bytes(data: &[u8]) {
    const LIMIT_BYTES: usize = 64;
    let Some((chunk_size, data)) = data.split_first() else { return };
    let chunk_size = usize::from(*chunk_size).max(1);
    let mut input = Input::default();
    for chunk in data.chunks(chunk_size) {
        input.feed(chunk, LIMIT_BYTES, streamkeeper_keeper::four_letter::is_command, |item| match item {
            Item::Packet(packet) => assert!(packet.len() <= LIMIT_BYTES),
            Item::Oversized(header, length) => assert!(header.len() <= 8 && length > header.len()),
            Item::Command(..) | Item::Garbage => {}
        });
        assert!(input.held_bytes() < LIMIT_BYTES + 4);
    }
    let _ = streamkeeper_keeper::tls::is_tls_client_hello(data);
}

/// Passes the input to a SASL server as a client's token, and to a SASL client as a server's challenge.
pub(crate) fn sasl(data: &[u8]) {
    let users = BTreeMap::from([("bob".to_owned(), Secret("pw".to_owned()))]);
    let mut server = SaslServer::default();
    let challenge = server.step(b"", &users, || "nonce".to_owned()).expect("the server sends a challenge");
    let _ = server.step(data, &users, String::new);
    let mut client = SaslClient::new("bob", "pw");
    let _ = client.respond(data, "cnonce");
    client.respond(&challenge.token, "cnonce").expect("the client accepts the server's challenge");
    assert!(client.finish(data).is_err(), "a forged server proof was accepted");
}

/// Parses the input as a client certificate and as a distinguished name.
pub(crate) fn certificate(data: &[u8]) {
    let _ = streamkeeper_keeper::tls::identities(Some(&[data.to_vec().into()]), Some("CN=super"));
    let _ = streamkeeper_tls::subject::is_name(&String::from_utf8_lossy(data));
}
