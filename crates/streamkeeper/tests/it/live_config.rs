//! Live configuration under faults: a threshold changes every 100 ms while the process is killed at random
//! moments. Each committed row names the revision that it was computed with, and has that revision's values.
//! Revisions never decrease from one checkpoint to the next, and no row is lost or duplicated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::json;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::edit::{Edit, SchemaEdit};
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_test_rounds::Xorshift;
use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

use crate::support::command;

/// The number of source files, each of which is one split.
const SOURCE_FILE_COUNT: u64 = 4;

/// The read rate of each source subtask.
const ROWS_PER_SECOND: u64 = 2_500;

/// The threshold that was written in each revision, by revision number.
type WrittenRevisions = Arc<Mutex<BTreeMap<u64, i64>>>;

fn rules_scope() -> Scope {
    Scope::Shared("rules".into())
}

fn connect_store(quorum: &str) -> ConfigStore {
    let zookeeper =
        block_on(ZooKeeper::connect(Options::new(quorum))).expect("ZooKeeper client should connect");
    ConfigStore::new(zookeeper, Layout::default())
}

/// Writes `threshold`, and records its revision in `written`.
fn write_threshold(store: &ConfigStore, threshold: i64, written: &WrittenRevisions) {
    let edit = Edit {
        author: "test".into(),
        time: String::new(),
        comment: String::new(),
        data: json!({"limits": {"threshold": threshold}}),
        schema: SchemaEdit::Keep,
        expected: None,
    };
    let plan =
        block_on(store.write(&rules_scope(), edit, &BTreeSet::new())).expect("document should be written");
    written.lock().expect("lock should not be poisoned").insert(plan.document.revision, threshold);
}

/// The job's script. `copied` reads the configuration in the source's chain, and `joined` after a shuffle.
fn job_script(directory: &Path, quorum: &str) -> String {
    let config = "CAST(CONFIG('rules', 'limits.threshold') AS BIGINT)";
    format!(
        "SET 'execution.checkpointing.interval' = '150ms';
         SET 'execution.checkpointing.dir' = 'file://{0}/checkpoints';
         SET 'high-availability.zookeeper.quorum' = '{quorum}';
         CREATE TABLE numbers (n BIGINT)
           WITH ('connector' = 'filesystem', 'path' = 'file://{0}/numbers', 'format' = 'csv',
                 'source.max-rows-per-second' = '{ROWS_PER_SECOND}');
         CREATE TABLE copied (n BIGINT, revision BIGINT, threshold BIGINT, above BOOLEAN)
           WITH ('connector' = 'filesystem', 'path' = 'file://{0}/out/copied', 'format' = 'csv');
         CREATE TABLE joined (n BIGINT, revision BIGINT, threshold BIGINT, above BOOLEAN)
           WITH ('connector' = 'filesystem', 'path' = 'file://{0}/out/joined', 'format' = 'csv');
         EXECUTE STATEMENT SET BEGIN
           INSERT INTO copied SELECT n, CONFIG_REVISION('rules'), {config}, MOD(n, 1000) > {config} FROM numbers;
           INSERT INTO joined SELECT n, CONFIG_REVISION('rules'), {config}, MOD(n, 1000) > {config}
             FROM (SELECT n, MOD(n, 5) AS k FROM numbers)
             JOIN (VALUES (0, 'a'), (1, 'b'), (2, 'c'), (3, 'd'), (4, 'e')) AS names(key, name) ON k = key;
         END;",
        directory.display(),
    )
}

fn start_job(sql: &str, directory: &Path, parallelism: &str) -> Child {
    let checkpoints = directory.join("checkpoints");
    let path = checkpoints.display().to_string();
    let entries = std::fs::read_dir(&checkpoints).into_iter().flatten().flatten();
    let mut arguments = vec!["--quiet", "--parallelism", parallelism];
    if entries.map(|entry| entry.path()).any(|chain| chain.join("_latest").exists()) {
        arguments.extend(["--from-checkpoint", &path]);
    } else {
        // No checkpoint completed, so delete the killed run's checkpoint chain, which a fresh start would
        // leave behind.
        let _ = std::fs::remove_dir_all(&checkpoints);
    }
    let mut child = command(&arguments).spawn().expect("process should start");
    std::io::Write::write_all(&mut child.stdin.take().expect("stream should be piped"), sql.as_bytes())
        .expect("stdin should accept the script");
    child
}

/// The committed rows in a table's directory, by checkpoint id.
fn committed_rows(directory: &Path) -> BTreeMap<u64, Vec<Vec<String>>> {
    let mut rows: BTreeMap<u64, Vec<Vec<String>>> = BTreeMap::new();
    for path in std::fs::read_dir(directory)
        .expect("directory should be readable")
        .map(|entry| entry.expect("directory entry should be readable").path())
    {
        let name = path.file_name().expect("path should have a file name").to_string_lossy().into_owned();
        if !name.starts_with("part-") {
            continue;
        }
        let checkpoint = name
            .rsplit('-')
            .nth(1)
            .and_then(|n| n.parse().ok())
            .expect("file name should be part-…-<checkpoint>-<i>");
        let text = std::fs::read_to_string(&path).expect("file should be readable");
        let lines = text.lines().map(|line| line.split(',').map(str::to_owned).collect());
        rows.entry(checkpoint).or_default().extend(lines);
    }
    rows
}

/// Checks one table's rows, and returns the revisions that they contain.
fn check_revisions(rows: &BTreeMap<u64, Vec<Vec<String>>>, written: &BTreeMap<u64, i64>) -> BTreeSet<u64> {
    let mut seen = BTreeSet::new();
    let mut last = 0;
    for (checkpoint, rows) in rows {
        let mut revisions = BTreeSet::new();
        for row in rows {
            let number = |i: usize| row[i].parse::<i64>().unwrap_or_else(|_| panic!("column {i} of {row:?}"));
            let revision = number(1).unsigned_abs();
            let threshold = number(2);
            assert_eq!(written.get(&revision), Some(&threshold), "checkpoint {checkpoint}: {row:?}");
            assert_eq!(
                row[3],
                (number(0) % 1000 > threshold).to_string(),
                "checkpoint {checkpoint}: {row:?}"
            );
            revisions.insert(revision);
        }
        let first = *revisions.first().expect("file should have rows");
        assert!(first >= last, "checkpoint {checkpoint}: revision {first} after {last}");
        // The configuration changes only at barriers, and no checkpoint is aborted here. So the rows of each
        // checkpoint have a single revision.
        assert_eq!(revisions.len(), 1, "checkpoint {checkpoint}: {revisions:?}");
        last = first;
        seen.extend(revisions);
    }
    seen
}

fn run_with_kills(rows_per_file: u64, kills: usize, mut seed: u64) {
    let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
    let quorum = keeper.client_address().expect("keeper should have a client address").to_string();
    let directory = tempfile::tempdir().expect("temp dir");
    std::fs::create_dir(directory.path().join("numbers")).expect("directory should be created");
    for file in 0..SOURCE_FILE_COUNT {
        let numbers = file * rows_per_file..(file + 1) * rows_per_file;
        let text: String = numbers.map(|n| format!("{n}\n")).collect();
        std::fs::write(directory.path().join(format!("numbers/{file}.csv")), text)
            .expect("file should be written");
    }

    let written = WrittenRevisions::default();
    write_threshold(&connect_store(&quorum), 0, &written);
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let quorum = quorum.clone();
        let written = written.clone();
        let stop = stop.clone();
        std::thread::spawn(move || {
            let store = connect_store(&quorum);
            let mut n = 1_i64;
            while !stop.load(Ordering::Relaxed) {
                write_threshold(&store, n * 37 % 1000, &written);
                n += 1;
                std::thread::sleep(Duration::from_millis(100));
            }
        })
    };

    let sql = job_script(directory.path(), &quorum);
    let mut kills_done = 0;
    for round in 0.. {
        seed = Xorshift(seed).bits();
        let mut child = start_job(&sql, directory.path(), ["2", "1", "3"][round % 3]);
        let deadline = Instant::now() + Duration::from_millis(500 + seed % 900);
        while kills_done < kills
            && Instant::now() < deadline
            && child.try_wait().expect("process status should be available").is_none()
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        if kills_done < kills && child.try_wait().expect("process status should be available").is_none() {
            child.kill().expect("process should be killed");
            child.wait().expect("killed process should exit");
            kills_done += 1;
            continue;
        }
        let output = child.wait_with_output().expect("process should exit");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        break;
    }

    stop.store(true, Ordering::Relaxed);
    writer.join().expect("writer thread should not panic");

    let written = written.lock().expect("lock should not be poisoned").clone();
    let total = SOURCE_FILE_COUNT * rows_per_file;
    let mut seen = BTreeSet::new();
    for table in ["copied", "joined"] {
        let rows = committed_rows(&directory.path().join("out").join(table));
        seen = check_revisions(&rows, &written);
        let mut numbers: Vec<u64> =
            rows.values().flatten().map(|row| row[0].parse().expect("value should be a number")).collect();
        numbers.sort_unstable();
        assert!(numbers == (0..total).collect::<Vec<u64>>(), "{table}: {} rows of {total}", numbers.len());
    }

    // The retained history matches the writes.
    for document in
        block_on(connect_store(&quorum).history(&rules_scope(), 1000)).expect("history should be read")
    {
        assert_eq!(
            written[&document.revision],
            document.data["limits"]["threshold"].as_i64().expect("value should be a number")
        );
    }

    println!(
        "{kills_done} kills, {} revisions written, {} of them in committed rows",
        written.len(),
        seen.len()
    );
    assert_eq!(kills_done, kills, "the job must run long enough to be killed");
    assert!(seen.len() > 2 * kills, "only {} revisions took effect", seen.len());
}

#[test]
fn each_checkpoint_uses_one_revision_despite_kills() {
    run_with_kills(9_000, 3, 0x2545_F491_4F6C_DD1D);
}

/// Run this test with `cargo test -p streamkeeper --test it live_config -- --ignored --nocapture`.
#[test]
#[ignore = "takes minutes"]
fn each_checkpoint_uses_one_revision_despite_many_kills() {
    let seed = std::env::var("STREAMKEEPER_SEED").ok().and_then(|seed| seed.parse().ok());
    run_with_kills(40_000, 40, seed.unwrap_or(0x9E37_79B9_7F4A_7C15));
}
