//! The commands that operate on a running job, and their errors, after which the job keeps running. Exit
//! codes: 0 for success, 1 for a failure, 2 for a usage error.

use std::path::Path;

use serde_json::Value;

use crate::standalone::Standalone;
use crate::support::rows;

const UNKNOWN_JOB_ID: &str = "0123456789abcdef0123456789abcdef";

/// The script of a long-running job that writes each sequence number and the expression `result` to `out`.
fn job_script(result: &str, out: &str) -> String {
    format!(
        "SET 'pipeline.name' = 'counts';
         SET 'execution.checkpointing.interval' = '100 ms';
         SET 'restart-strategy.fixed-delay.delay' = '50 ms';
         CREATE TEMPORARY TABLE numbers (n BIGINT) WITH
           ('connector' = 'datagen', 'rows-per-second' = '100', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '1000000');
         CREATE TEMPORARY TABLE counts (n BIGINT, c BIGINT) WITH ('connector' = 'filesystem', 'path' = '{out}', 'format' = 'csv');
         INSERT INTO counts SELECT n, {result} FROM numbers;"
    )
}

/// Runs a client command, and returns its exit code, standard output and standard error.
fn run_client(cluster: &Standalone, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = cluster.run_client(arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn submit(cluster: &Standalone, script: &str) -> String {
    let shown = cluster.succeed_with(script, &["--detached", "--json"]);
    let id = serde_json::from_str::<Value>(&shown).expect("JSON")["jobid"]
        .as_str()
        .expect("id should be present")
        .to_owned();
    cluster.wait_until(|| cluster.jobs()[0]["state"] == "RUNNING");
    id
}

/// Returns the sorted sequence numbers of the rows in `out` whose second column satisfies `predicate`.
fn written_numbers(out: &Path, predicate: impl Fn(i64) -> bool) -> Vec<i64> {
    let pairs = rows(out).into_iter().map(|row| {
        let (n, c) = row.split_once(',').expect("row should have two columns");
        (
            n.parse::<i64>().expect("value should be a number"),
            c.trim().parse::<i64>().expect("value should be a number"),
        )
    });
    let mut numbers: Vec<i64> = pairs.filter(|(_, c)| predicate(*c)).map(|(n, _)| n).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn rerun_resumes_a_failed_job_from_its_last_checkpoint() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());

    let input = directory.path().join("in");
    let out = directory.path().join("out");
    std::fs::create_dir(&input).expect("directory should be created");
    std::fs::write(input.join("a.txt"), "1\n2\n3\n").expect("file should be written");

    let script = "SET 'execution.checkpointing.interval' = '50 ms';
        CREATE TEMPORARY TABLE lines (line STRING) WITH
          ('connector' = 'filesystem', 'path' = 'in', 'format' = 'raw', 'source.monitor-interval' = '50 ms');
        CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
        INSERT INTO numbers SELECT CAST(line AS INT) FROM lines";

    let id = submit(&cluster, script);
    cluster.wait_until(|| rows(&out).len() == 3);
    let (code, _, error) = run_client(&cluster, &["rerun", &id]);
    assert!(code == Some(2) && error.contains("has not ended"), "{error}");

    // The source identifies a file by its leading bytes, so put the malformed row after a long prefix.
    let prefix = "4\n".repeat(1_000);
    std::fs::write(input.join("b.txt"), format!("{prefix}five\n")).expect("file should be written");
    cluster.wait_until(|| cluster.jobs()[0]["state"] == "FAILED");

    std::fs::write(input.join("b.txt"), format!("{prefix}5\n")).expect("file should be written");
    let (code, stdout, error) = run_client(&cluster, &["rerun", &id]);
    assert!(
        code == Some(0) && stdout.contains(&format!("It resumes from {}", directory.path().display())),
        "{stdout}{error}"
    );

    cluster.wait_until(|| rows(&out).len() >= 1_004);
    let found = rows(&out);
    assert_eq!(
        (found.len(), &found[..4], found.last()),
        (1_004, &["1", "2", "3", "4"].map(str::to_owned)[..], Some(&"5".to_owned()))
    );

    let shown = run_client(&cluster, &["info", &id, "--json"]).1;
    assert_eq!(serde_json::from_str::<Value>(&shown).expect("JSON")["can_rerun"], true);
}

#[test]
fn upgrade_and_rollback_write_each_row_exactly_once() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let out = directory.path().join("out");
    let id = submit(&cluster, &job_script("0", "out"));
    cluster.wait_until(|| !written_numbers(&out, |_| true).is_empty());

    let upgrade = |script: &str, extra: &[&str]| {
        run_client(&cluster, &[&["upgrade", &id, "-e", script, "--savepoint-dir", "kept"], extra].concat())
    };

    let (code, stdout, error) = upgrade(&job_script("n * 0 + 1", "out"), &[]);
    assert_eq!(
        (code, stdout.contains("runs the new version. Savepoint of the old one: ")),
        (Some(0), true),
        "{error}"
    );
    let savepoint =
        stdout.split("one: ").nth(1).expect("output should contain the savepoint path").trim().to_owned();
    assert!(Path::new(&savepoint).join("_metadata").is_file());
    cluster.wait_until(|| !written_numbers(&out, |c| c == 1).is_empty());

    let (code, stdout, _) = upgrade(&job_script("n * 0 + 1", "out"), &["--json"]);
    let shown: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!((code, &shown["already"]), (Some(0), &Value::Bool(true)));
    let (code, _, error) = upgrade(&job_script("n * 0 + 2", "/proc/nowhere"), &[]);
    assert_eq!((code, error.contains("rolled back to the old one: ")), (Some(1), true), "{error}");
    assert!(error.contains("/proc/nowhere"), "{error}");
    let before = written_numbers(&out, |c| c == 1).len();
    cluster.wait_until(|| written_numbers(&out, |c| c == 1).len() > before);
    let (code, stdout, error) = upgrade(&job_script("0", "out"), &["--json"]);
    let shown: Value = serde_json::from_str(&stdout).unwrap_or_else(|_| panic!("{error}"));
    assert_eq!((code, &shown["state"]), (Some(0), &Value::from("COMPLETED")));

    let (code, _, error) = run_client(&cluster, &["stop", &id, "-p", "kept"]);
    assert_eq!(code, Some(0), "{error}");
    let written = written_numbers(&out, |_| true);
    assert_eq!(
        written,
        (1..=written.len() as i64).collect::<Vec<_>>(),
        "each number should be written exactly once"
    );
    let (code, _, error) = upgrade(&job_script("n * 0 + 3", "out"), &[]);
    assert_eq!((code, error.contains("has ended: FINISHED")), (Some(2), true), "{error}");
}

#[test]
fn info_lists_checkpoints_of_a_failed_job_and_savepoint_has_a_location() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let id = submit(&cluster, &job_script("0", "out"));
    let (code, stdout, error) = run_client(&cluster, &["savepoint", &id]);
    let path = stdout.split("Path: ").nth(1).unwrap_or_else(|| panic!("{error}")).trim();
    assert!(
        path.contains("/data/savepoints/savepoint-") && Path::new(path).join("_metadata").is_file(),
        "{path}"
    );
    assert_eq!((code, run_client(&cluster, &["cancel", &id]).0), (Some(0), Some(0)));

    // The hundredth row divides by zero.
    let (_, stdout, _) =
        run_client(&cluster, &["run", "-e", &job_script("1 / (100 - n)", "failing"), "--detached", "--json"]);
    let id = serde_json::from_str::<Value>(&stdout).expect("JSON")["jobid"]
        .as_str()
        .expect("id should be present")
        .to_owned();
    cluster.wait_until(|| cluster.jobs().iter().any(|job| job["jid"] == *id && job["state"] == "FAILED"));

    let shown: Value = serde_json::from_str(&run_client(&cluster, &["info", &id, "--json"]).1).expect("JSON");
    let path = shown["checkpoints"]["paths"][0].as_str().unwrap_or_else(|| panic!("no path: {shown}"));
    assert!(Path::new(path).join("_metadata").is_file(), "{path}");
    let (_, text, _) = run_client(&cluster, &["info", &id]);
    assert!(text.lines().any(|line| line.trim() == path), "{text}");

    // No hidden in-progress files remain.
    let hidden = std::fs::read_dir(directory.path().join("failing")).expect("directory should be readable");
    let names = hidden.map(|entry| {
        entry.expect("directory entry should be readable").file_name().to_string_lossy().into_owned()
    });
    assert_eq!(names.filter(|name| name.starts_with(".part-")).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn invalid_requests_are_rejected_and_the_job_keeps_running() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let id = submit(&cluster, &job_script("0", "out"));
    std::fs::write(directory.path().join("huge.sql"), vec![b' '; 5 << 20]).expect("file should be written");
    std::fs::write(directory.path().join("binary.sql"), [0xff, 0xfe, 0]).expect("file should be written");

    let assert_rejected = |arguments: &[&str], code: i32, reason: &str| {
        let (found, _, error) = run_client(&cluster, arguments);
        assert_eq!((found, error.contains(reason)), (Some(code), true), "{arguments:?}: {error}");
        assert!(!error.contains("panicked"), "{error}");
    };

    for verb in
        [&["info"][..], &["cancel"], &["savepoint"], &["stop"], &["checkpoint"], &["rescale", "-p", "2"]]
    {
        assert_rejected(&[verb, &["xyz"]].concat(), 2, "no job has the name or id `xyz`");
        assert_rejected(&[verb, &[UNKNOWN_JOB_ID]].concat(), 2, "ound");
    }

    assert_rejected(&["rescale", &id, "-p", "0"], 2, "1..=32768");
    assert_rejected(&["rescale", &id, "-p", "129"], 2, "at most 128 (pipeline.max-parallelism)");
    assert_rejected(&["savepoint", &id, "/proc/nowhere"], 1, "/proc/nowhere");
    assert_rejected(
        &["savepoint", "dispose", "/nowhere"],
        1,
        "cannot delete savepoint /nowhere: it is not a savepoint",
    );

    let inspected = cluster.run_command(&["savepoint", "inspect", "/nowhere"]);
    assert_eq!(inspected.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&inspected.stderr).contains("the directory does not exist"));
    assert_rejected(&["stop", &id, "-p", "/proc/nowhere"], 1, "/proc/nowhere");

    let upgrade = |extra: &[&str], code, reason: &str| {
        assert_rejected(&[&["upgrade", &id, "--savepoint-dir", "kept"], extra].concat(), code, reason);
    };

    assert_rejected(&["upgrade", "xyz", "-e", "SELECT 1"], 2, "no job has the name or id `xyz`");
    assert_rejected(
        &["upgrade", UNKNOWN_JOB_ID, "-e", &job_script("1", "out"), "--savepoint-dir", "kept"],
        2,
        "not found",
    );

    upgrade(&["-f", "nowhere.sql"], 2, "nowhere.sql");
    upgrade(&["-f", "huge.sql"], 2, "larger than 4 MiB");
    upgrade(&["-f", "binary.sql"], 2, "UTF-8");
    upgrade(
        &[
            "-e",
            "CREATE TEMPORARY TABLE t (a INT) WITH ('connector' = 'print');\n INSERT INTO t\nSELECT m FROM t",
        ],
        2,
        "3:8: ",
    );
    upgrade(&["-e", "SHOW TABLES"], 2, "a script with one job");
    upgrade(
        &["-e", &format!("{0} INSERT INTO counts SELECT n, n FROM numbers;", job_script("1", "out"))],
        2,
        "a script with one job",
    );
    upgrade(&["-e", &job_script("nothing", "out")], 2, "'nothing'");
    let other_source = job_script("1", "out").replace("numbers", "others").replace("'1000000'", "'2000000'");
    upgrade(&["-e", &other_source], 2, "--allow-non-restored-state");

    let faster = job_script("1", "elsewhere").replace("'100'", "'200'");
    let (code, state, error) =
        run_client(&cluster, &["upgrade", &id, "-e", &faster, "--savepoint-dir", "kept", "--dry-run"]);
    assert_eq!((code, error.as_str()), (Some(0), ""));
    assert!(state.starts_with("kept: Source(table=[default_catalog.default_database.numbers]) ("), "{state}");
    assert!(!state.contains("lost: "), "{state}");

    upgrade(&["-e", &job_script("1", "out"), "-p", "9"], 1, "needs 9 slots, which are not available");
    upgrade(&["-e", &job_script("1", "out"), "-p", "129"], 2, "not in 1..=128");
    upgrade(
        &["-e", &job_script("1", "out"), "--set", "pipeline.max-parallelism=64"],
        2,
        "128 key groups, but the job has 64",
    );

    assert_eq!(cluster.jobs().len(), 1);
    let shown: Value = serde_json::from_str(&run_client(&cluster, &["info", &id, "--json"]).1).expect("JSON");
    assert_eq!(
        (&shown["state"], &shown["restarts"]),
        (&Value::from("RUNNING"), &Value::from(0)),
        "the job should keep running without a restart"
    );
}
