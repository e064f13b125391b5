//! After `kill -9` and a restart with `--from-checkpoint`, the committed rows and the late rows are the same
//! as in a fault-free run.

use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use streamkeeper_test_rounds::Xorshift;

use crate::support::{assert_rows, command, repository_root, rows, succeed};

/// Rows per second of the paced replay: 27,004 flights take about 3 s.
const ROWS_PER_SECOND: u32 = 9_000;

fn job_script(directory: &Path, rate: Option<u32>) -> String {
    let out = directory.join("out");
    let pace = rate.map(|rate| format!(", 'source.max-rows-per-second' = '{rate}'")).unwrap_or_default();
    format!(
        "SET 'execution.checkpointing.interval' = '100ms';
         SET 'execution.checkpointing.dir' = 'file://{}';
         CREATE TABLE flights (
           sched_dep TIMESTAMP(3), actual_dep TIMESTAMP(3), carrier STRING, flight INT, tailnum STRING,
           origin STRING, dest STRING, dep_delay_min INT, arr_delay_min INT, air_time_min INT, distance_mi INT,
           WATERMARK FOR sched_dep AS sched_dep - INTERVAL '3' HOUR
         ) WITH ('connector' = 'filesystem', 'path' = '{}/examples/flights/data/flights', 'format' = 'csv',
                 'csv.null-literal' = ''{pace});
         CREATE TABLE hourly (origin STRING, window_start TIMESTAMP(3), flights BIGINT, worst INT)
           WITH ('connector' = 'filesystem', 'path' = 'file://{}/hourly', 'format' = 'csv');
         CREATE TABLE copy (tailnum STRING, sched_dep TIMESTAMP(3), delay INT)
           WITH ('connector' = 'filesystem', 'path' = 'file://{}/copy', 'format' = 'csv');
         EXECUTE STATEMENT SET BEGIN
           INSERT INTO hourly SELECT origin, window_start, COUNT(*), MAX(dep_delay_min)
             FROM TABLE(TUMBLE(TABLE flights, DESCRIPTOR(sched_dep), INTERVAL '1' HOUR))
             GROUP BY origin, window_start, window_end;
           INSERT INTO copy SELECT tailnum, sched_dep, dep_delay_min FROM flights;
         END;",
        directory.join("checkpoints").display(),
        repository_root().display(),
        out.display(),
        out.display(),
    )
}

fn start_job(sql: &str, directory: &Path, parallelism: &str, fault: Option<&str>) -> Child {
    let checkpoints = directory.join("checkpoints");
    let mut arguments = vec!["--quiet", "--parallelism", parallelism];
    let path = checkpoints.display().to_string();
    if has_checkpoint(&checkpoints) {
        arguments.extend(["--from-checkpoint", &path]);
    } else {
        // No checkpoint completed, so delete the killed run's checkpoint directory, which a fresh start would
        // leave behind.
        let _ = std::fs::remove_dir_all(&checkpoints);
    }

    let mut command: Command = command(&arguments);
    if let Some(fault) = fault {
        command.env("STREAMKEEPER_FAULT", fault);
    }

    let mut child = command.spawn().expect("process should start");
    std::io::Write::write_all(&mut child.stdin.take().expect("stream should be piped"), sql.as_bytes())
        .expect("stdin should accept the script");
    child
}

fn has_checkpoint(checkpoints: &Path) -> bool {
    let Ok(chain_ids) = std::fs::read_dir(checkpoints) else { return false };
    chain_ids.flatten().any(|chain_id| chain_id.path().join("_latest").exists())
}

fn fault_free_output() -> [Vec<String>; 2] {
    let directory = tempfile::tempdir().expect("temp dir");
    succeed(&job_script(directory.path(), None), &["--quiet"]);
    ["hourly", "copy"].map(|table| rows(&directory.path().join("out").join(table)))
}

fn assert_output(directory: &Path, expected: &[Vec<String>; 2], what: &str) {
    for (table, expected) in ["hourly", "copy"].into_iter().zip(expected) {
        assert_rows(&format!("{what}, {table}"), &rows(&directory.join("out").join(table)), expected);
    }
}

/// Runs to the end, restarting from the latest checkpoint.
fn run_to_completion(sql: &str, directory: &Path) {
    let output = start_job(sql, directory, "2", None).wait_with_output().expect("process should exit");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn output_is_exactly_once_after_kills_at_random_moments() {
    let expected = fault_free_output();
    assert_eq!(expected[1].len(), 27_004);

    let directory = tempfile::tempdir().expect("temp dir");
    let sql = job_script(directory.path(), Some(ROWS_PER_SECOND));
    let mut seed = 0x2545_F491_4F6C_DD1D_u64;
    let mut kills = 0;
    for round in 0.. {
        seed = Xorshift(seed).bits();
        let mut child = start_job(&sql, directory.path(), ["1", "2", "3"][round % 3], None);
        let deadline = Instant::now() + Duration::from_millis(300 + seed % 500);
        while Instant::now() < deadline
            && child.try_wait().expect("process status should be available").is_none()
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        if child.try_wait().expect("process status should be available").is_some() || kills == 6 {
            let _ = child.kill();
            let _ = child.wait();
            break;
        }
        child.kill().expect("process should be killed");
        child.wait().expect("killed process should exit");
        kills += 1;
    }

    assert!(kills >= 3, "only {kills} kills hit a running job");
    run_to_completion(&sql, directory.path());
    assert_output(directory.path(), &expected, "after kills");
}

/// This test needs fault injection points, which exist in the debug builds that `cargo test` runs.
#[cfg(debug_assertions)]
#[test]
fn output_is_exactly_once_after_a_kill_in_each_checkpoint_phase() {
    let expected = fault_free_output();
    let points =
        ["aligning", "state-written", "manifest-written", "pointer-written", "before-commit", "after-commit"];
    let cases = streamkeeper_test_rounds::pairs(&points, &[3, 1]);
    for (point, nth) in streamkeeper_test_rounds::sample(cases, 2) {
        let directory = tempfile::tempdir().expect("temp dir");
        let sql = job_script(directory.path(), Some(ROWS_PER_SECOND));
        let output = start_job(&sql, directory.path(), "2", Some(&format!("{point}:{nth}")))
            .wait_with_output()
            .expect("process should exit");
        assert!(!output.status.success(), "the process should have died at {point}");
        run_to_completion(&sql, directory.path());
        assert_output(directory.path(), &expected, &format!("died at {point}, {nth}"));
    }
}

/// Uses ARRAY, ROW and MAP keys in each keyed operator, across a crash and a rescale.
#[cfg(debug_assertions)]
#[test]
fn nested_keys_survive_a_crash() {
    let job = |directory: &Path, rate: &str| {
        let lines = (0..600).map(|i| {
            let a = i % 7;
            let b = i % 3;
            let map =
                if i % 2 == 0 { format!("\"x\":{a},\"y\":{b}") } else { format!("\"y\":{b},\"x\":{a}") };
            format!("{{\"id\":{i},\"a\":[{a},null],\"r\":{{\"n\":{b},\"s\":[\"{a}\"]}},\"m\":{{{map}}}}}\n")
        });
        std::fs::write(directory.join("in.json"), lines.collect::<String>()).expect("file should be written");
        format!(
            "SET 'execution.checkpointing.interval' = '50ms';
             SET 'execution.checkpointing.dir' = '{0}/checkpoints';
             CREATE TABLE t (id INT, a ARRAY<INT>, r ROW<n INT, s ARRAY<STRING>>, m MAP<STRING, INT>)
               WITH ('connector' = 'filesystem', 'path' = '{0}/in.json', 'format' = 'json'{rate});
             CREATE TABLE o (k STRING, v STRING, n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{0}/out', 'format' = 'json');
             EXECUTE STATEMENT SET BEGIN
               INSERT INTO o SELECT 'distinct', CAST(a AS STRING), 0 FROM (SELECT DISTINCT a FROM t);
               INSERT INTO o SELECT 'map', '', 0 FROM (SELECT DISTINCT m FROM t);
               INSERT INTO o SELECT 'join', CAST(x.r AS STRING), x.id FROM t x JOIN t y ON x.r = y.r AND x.m = y.m AND x.a = y.a
                 WHERE x.id < 100;
             END;",
            directory.display()
        )
    };
    let directory = tempfile::tempdir().expect("temp dir");
    succeed(&job(directory.path(), ""), &["--quiet"]);
    let expected = rows(&directory.path().join("out"));
    let count = |key: &str| expected.iter().filter(|row| row.contains(key)).count();
    // Each of 100 rows joins the rows that are congruent to it modulo 7 and 3.
    let joined = (0..100).map(|x| (0..600).filter(|y| x % 21 == y % 21).count()).sum::<usize>();
    assert_eq!((count("distinct"), count("map"), count("join")), (7, 21, joined));

    let directory = tempfile::tempdir().expect("temp dir");
    let sql = job(directory.path(), ", 'source.max-rows-per-second' = '600'");
    let output = start_job(&sql, directory.path(), "1", Some("pointer-written:4"))
        .wait_with_output()
        .expect("process should exit");
    assert!(!output.status.success(), "the process should have died");
    run_to_completion(&sql, directory.path());
    assert_rows("after a crash", &rows(&directory.path().join("out")), &expected);
}
