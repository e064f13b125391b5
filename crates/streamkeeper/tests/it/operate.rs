//! The diagnostic commands `savepoint inspect`, `logs` and `model`, and `completion`.

use serde_json::Value;

use crate::standalone::Standalone;

const GROUP_BY_JOB: &str = "
    CREATE TEMPORARY TABLE g (k INT) WITH ('connector' = 'datagen', 'rows-per-second' = '2000', 'fields.k.min' = '1',
      'fields.k.max' = '9');
    CREATE TEMPORARY TABLE b (k INT, n BIGINT) WITH ('connector' = 'blackhole');
    INSERT INTO b SELECT k, COUNT(*) FROM g GROUP BY k";

#[test]
fn printed_output_reaches_only_the_submitting_client() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let print = |rows: &str| {
        let into = "CREATE TEMPORARY TABLE o (n INT, t STRING) WITH ('connector' = 'print'); INSERT INTO o SELECT * FROM";
        let shown = cluster.succeed(&format!("{into} (VALUES {rows}) AS v (n, t)"));
        shown.lines().filter(|line| line.contains("+I[")).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(print("(1, 'a'), (2, 'ä')"), ["+I[1, a]", "+I[2, ä]"]);
    assert_eq!(print("(3, 'b')"), ["+I[3, b]"]);
    let quiet = cluster.succeed_with(GROUP_BY_JOB, &["--detached", "--json"]);
    assert!(quiet.starts_with('{') && quiet.lines().count() == 1, "{quiet}");
}

#[test]
fn savepoint_inspect_shows_rows_and_logs_show_task_epochs() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let submitted = cluster.succeed_with(GROUP_BY_JOB, &["--detached", "-p", "2"]);
    let job = submitted
        .split("JobID ")
        .nth(1)
        .and_then(|rest| rest.split(':').next())
        .expect("id should be present");

    let mut path = String::new();
    let mut rows = String::new();
    cluster.wait_until(|| {
        let savepoint_output = cluster.run_client(&["savepoint", job, "kept"]);
        let savepoint_output = String::from_utf8_lossy(&savepoint_output.stdout).into_owned();
        let Some(saved) = savepoint_output.split("Path: ").nth(1) else { return false };
        path = saved.trim().to_owned();
        let exported =
            cluster.run_command(&["savepoint", "inspect", path.as_str(), "--rows", "GroupAggregate"]);
        rows = String::from_utf8_lossy(&exported.stdout).into_owned();
        rows.lines().count() > 9
    });
    let path = path.as_str();

    // The count of rows in runs includes superseded ones.
    let summary = cluster.run_command(&["savepoint", "inspect", path, "--json"]);
    let summary: Value = serde_json::from_slice(&summary.stdout).expect("output should be JSON");
    let states = summary["states"].as_array().expect("output should list the states").iter();
    let keyed = states.filter(|state| state["kind"] == "keyed");
    let row_count: u64 = keyed.filter_map(|state| state["rows"].as_u64()).sum();
    let shown = cluster.run_command(&["savepoint", "inspect", path]);
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(row_count >= 9 && shown.contains(&format!("  {row_count} rows, ")), "{shown}");
    assert_eq!(shown.matches(" accState |").count(), 1, "the parts of both subtasks are summed: {shown}");

    let mut keys: Vec<&str> = rows.lines().filter_map(|line| line.split(',').next()).collect();
    keys.sort_unstable();
    assert_eq!(keys, ["\"$key0\"", "1", "2", "3", "4", "5", "6", "7", "8", "9"], "{rows}");

    let unknown = cluster.run_command(&["savepoint", "inspect", path, "--rows", "Join"]);
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("GroupAggregate"), "{unknown:?}");

    let logged = cluster.run_client(&["logs", job]);
    let logged = String::from_utf8_lossy(&logged.stdout).into_owned();
    let task_starts = logged.lines().filter(|line| line.contains("task started"));
    let task_starts: Vec<_> = task_starts.collect();
    assert!(!task_starts.is_empty() && task_starts.iter().all(|line| line.contains(" epoch=1")), "{logged}");
}

#[test]
fn model_command_includes_measurements_of_the_given_server() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    for model in ["zab", "election", "znode"] {
        let output = cluster.run_command(&["model", model, "--zookeeper", &cluster.zookeeper, "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let sheet: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(sheet["model"], model);
        assert!(
            !sheet["measured"]["lines"].as_array().expect("output should have measured lines").is_empty(),
            "{sheet}"
        );
    }
    let root = cluster.run_command(&["zk", "-server", &cluster.zookeeper, "ls", "/"]);
    assert!(!String::from_utf8_lossy(&root.stdout).contains("probe"), "the probe znodes should be deleted");

    let single_server = cluster.run_command(&["model", "zab", "--servers", "1"]);
    assert!(String::from_utf8_lossy(&single_server.stdout).contains("T = 2n/(n-1)*R: undefined"));
    let unreachable_server = cluster.run_command(&["model", "zab", "--zookeeper", "localhost:1"]);
    assert_eq!(unreachable_server.status.code(), Some(1));
    assert!(!unreachable_server.stdout.is_empty(), "the model needs no server");
    for invalid in [&["--servers", "0"][..], &["--servers", "256"], &["--rtt", "1,2,3"], &["--fsync", "inf"]]
    {
        assert_eq!(
            cluster.run_command(&[&["model", "zab"], invalid].concat()).status.code(),
            Some(2),
            "{invalid:?}"
        );
    }
}

#[test]
fn completion_scripts_include_the_commands() {
    for (shell, mark) in
        [("bash", "complete -F"), ("zsh", "#compdef streamkeeper"), ("fish", "complete -c streamkeeper")]
    {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_streamkeeper"))
            .args(["completion", shell])
            .output()
            .expect("process should start");
        let script = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && script.contains(mark) && script.contains("savepoint"), "{shell}");
    }
}
