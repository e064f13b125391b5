//! Tests `streamkeeper gc` with the checkpoints of a running job, a finished job and an unknown run.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde_json::Value;

use crate::standalone::Standalone;

const UNBOUNDED_JOB: &str = "
    SET 'execution.checkpointing.interval' = '50 ms';
    CREATE TEMPORARY TABLE g (a INT) WITH ('connector' = 'datagen', 'rows-per-second' = '100');
    CREATE TEMPORARY TABLE b (a INT) WITH ('connector' = 'blackhole'); INSERT INTO b SELECT a FROM g";

const BOUNDED_JOB: &str = "
    CREATE TEMPORARY TABLE g (a INT) WITH ('connector' = 'datagen', 'number-of-rows' = '10');
    CREATE TEMPORARY TABLE b (a INT) WITH ('connector' = 'blackhole'); INSERT INTO b SELECT a FROM g";

const UNKNOWN_CHAIN_ID: &str = "00112233445566778899aabbccddeeff";

fn write_checkpoint_file(directory: &Path, checkpoint: u64, name: &str) {
    let path = directory.join(format!("chk-{checkpoint}"));
    std::fs::create_dir_all(&path).expect("directory should be created");
    std::fs::write(path.join(name), "0123456789").expect("file should be written");
}

/// Backdates a directory and its contents by `age`.
fn backdate(path: &Path, age: Duration) {
    let modified_at = SystemTime::now() - age;
    for entry in std::fs::read_dir(path).expect("directory should be readable") {
        let file = std::fs::File::open(entry.expect("directory entry should be readable").path())
            .expect("file should be readable");
        file.set_modified(modified_at).expect("mtime should be set");
    }
    std::fs::File::open(path)
        .expect("file should be readable")
        .set_modified(modified_at)
        .expect("mtime should be set");
}

/// Runs `gc`, and returns its verdicts by checkpoint chain suffix and checkpoint id.
fn gc(cluster: &Standalone, arguments: &[&str]) -> BTreeMap<(String, u64), String> {
    let quorum = format!("high-availability.zookeeper.quorum={}", cluster.zookeeper);
    let output = cluster.run_command(&[&["gc", "--json", "--set", &quorum], arguments].concat());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let findings = shown["findings"].as_array().expect("output should have a findings array").iter();
    findings
        .map(|finding| {
            let text = |key: &str| finding[key].as_str().expect("value should be text").to_owned();
            (
                (text("lineage"), finding["checkpoint"].as_u64().expect("value should be a number")),
                text("verdict"),
            )
        })
        .collect()
}

#[test]
fn gc_deletes_only_orphaned_checkpoints() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());

    let job_id_of = |output: String| {
        output
            .split("JobID ")
            .nth(1)
            .and_then(|rest| rest.split(':').next())
            .expect("id should be present")
            .to_owned()
    };
    let ended = job_id_of(cluster.succeed(BOUNDED_JOB));
    let live = job_id_of(cluster.succeed_with(UNBOUNDED_JOB, &["--detached"]));

    let checkpoints = directory.path().join("data/checkpoints");
    let chain_dir = |chain_id: &str| checkpoints.join(chain_id);
    let has_completed_checkpoint = |at_least: u64| {
        let output = cluster.run_client(&["info", &live, "--json"]);
        let shown: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let retained = shown["checkpoints"]["retained"].as_array().cloned().unwrap_or_default();
        retained
            .iter()
            .filter_map(Value::as_u64)
            .max()
            .is_some_and(|completed_count| completed_count >= at_least)
    };
    cluster.wait_until(|| has_completed_checkpoint(3));

    // Simulate leftovers of a killed process: a past checkpoint, one far ahead, and one that may be in
    // flight.
    write_checkpoint_file(&chain_dir(&live), 1, "state-dead#1");
    write_checkpoint_file(&chain_dir(&live), 2_000_000, "state-dead");
    write_checkpoint_file(&chain_dir(&live), 3_000_000, "state-slow");
    backdate(&chain_dir(&live).join("chk-2000000"), Duration::from_secs(3_700));
    write_checkpoint_file(&chain_dir(&ended), 900, "_metadata");
    write_checkpoint_file(&chain_dir(UNKNOWN_CHAIN_ID), 4, "_metadata");
    std::fs::write(checkpoints.join("notes"), "mine").expect("file should be written");

    let found = gc(&cluster, &[]);
    let verdict =
        |chain_id: &str, checkpoint| found.get(&(chain_id.to_owned(), checkpoint)).map(String::as_str);
    for (chain_id, checkpoint, expected) in [
        (live.as_str(), 1, Some("orphan")),
        (&live, 2_000_000, Some("orphan")),
        (&live, 3_000_000, None),
        (&ended, 900, Some("orphan")),
        (UNKNOWN_CHAIN_ID, 4, Some("unknown")),
    ] {
        assert_eq!(verdict(chain_id, checkpoint), expected, "{chain_id} {checkpoint}: {found:?}");
    }
    assert!(chain_dir(&live).join("chk-1/state-dead#1").exists(), "a dry run should delete nothing");

    gc(&cluster, &["--yes"]);
    assert!(
        !chain_dir(&live).join("chk-1/state-dead#1").exists()
            && !chain_dir(&live).join("chk-2000000").exists()
    );
    assert!(!chain_dir(&ended).join("chk-900").exists());
    assert!(
        chain_dir(&live).join("chk-3000000/state-slow").exists(),
        "a possibly in-flight checkpoint should be retained"
    );
    assert!(
        chain_dir(UNKNOWN_CHAIN_ID).join("chk-4/_metadata").exists() && checkpoints.join("notes").exists()
    );
    gc(&cluster, &["--yes", "--lineage", UNKNOWN_CHAIN_ID]);
    assert!(!chain_dir(UNKNOWN_CHAIN_ID).exists());

    // The job recovers from the remaining files.
    drop(cluster);
    let cluster = Standalone::start(directory.path());
    cluster.wait_until(|| {
        cluster.jobs().iter().any(|job| job["jid"] == live.as_str() && job["state"] == "RUNNING")
    });
    let completed_count = || {
        let output = cluster.run_client(&["info", &live, "--json"]);
        let shown: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        shown["checkpoints"]["completed"].as_u64().unwrap_or_default()
    };
    cluster.wait_until(|| completed_count() > 0);
}
