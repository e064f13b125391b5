//! `streamkeeper config` behaves the same through a JobManager as with direct access to ZooKeeper.

use std::process::{Command, Output, Stdio};

use streamkeeper_keeper::server::{Keeper, ServerOptions};

use crate::standalone::Standalone;

const STEPS: &[&[&str]] = &[
    &["list"],
    &["get", "shared/rules"],
    &["set", "shared/rules", r#"{"threshold": 5}"#, "--schema", "schema.json", "--comment", "first guess"],
    &["set", "shared/rules", r#"{"threshold": 7, "token": {"$secret": {"env": "TOKEN"}}}"#],
    &["set", "shared/rules", r#"{"treshold": 7}"#],
    &["set", "shared/rules", r#"{"threshold": 9}"#, "--expect", "1"],
    &["set", "shared/rules", r#"{"threshold": 9}"#, "--expect", "2", "--json"],
    &["set", "shared/rules", "{"],
    &["diff", "shared/rules"],
    &["diff", "shared/rules", "1", "2", "--json"],
    &["rollback", "shared/rules", "1"],
    &["rollback", "shared/rules", "77"],
    &["get", "shared/rules"],
    &["get", "shared/rules", "--revision", "2", "--json"],
    &["get", "shared/rules", "--revision", "77"],
    &["set", "shared/rules", "--no-schema", "--comment", "no schema"],
    &["set", "shared/none", "--no-schema"],
    &["set", "job/a b%c", "{}", "--comment", "\u{1b}]0;a\u{7}"],
    &["set", "alerts", r#"{"rules": 1}"#],
    &["set", "alerts", r#"{"repeat": "1h"}"#],
    &["history", "shared/rules", "--limit", "3"],
    &["history", "shared/none"],
    &["list"],
    &["list", "--json"],
    &["set", "limits", "max: 5\nhosts: [a]"],
    &["set", "limits", "deep.rate=0.5", "hosts.1=b"],
    &["delete", "shared/limits", "max"],
    &["delete", "limits", "max"],
    &["get", "limits", "--json"],
    &["delete", "limits", "--expect", "1"],
    &["delete", "limits"],
    &["get", "limits"],
    &["list"],
    &["set", "limits", "n=1", "--expect", "0"],
    &["rollback", "limits", "3"],
];

/// Runs all steps, and returns their output and exit codes with timestamps replaced by `T`.
fn run_steps(run: impl Fn(&[&str]) -> Output) -> Vec<String> {
    let run_step = |step: &&[&str]| {
        let mut arguments = [&["config"], *step].concat();
        if ["set", "delete", "rollback"].contains(&step[0]) {
            arguments.extend(["--author", "ada"]);
        }

        let output = run(&arguments);
        let streams = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8(bytes).expect("output should be UTF-8"));
        let mut text = format!("{step:?}: {:?}\n{}", output.status.code(), streams.concat());

        while let Some(at) = (0..text.len()).find(|at| {
            text.get(*at..at + 20).is_some_and(|time| chrono::DateTime::parse_from_rfc3339(time).is_ok())
        }) {
            text.replace_range(at..at + 20, "T");
        }
        text
    };
    STEPS.iter().map(run_step).collect()
}

#[test]
fn config_commands_give_the_same_output_via_zookeeper_and_via_a_job_manager() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let schema = r#"{"additionalProperties": false, "required": ["threshold"], "properties": {"threshold": {"type": "integer"}, "token": {"secret": true}}}"#;
    std::fs::write(directory.path().join("schema.json"), schema).expect("file should be written");

    let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
    let quorum = format!(
        "high-availability.zookeeper.quorum={}",
        keeper.client_address().expect("keeper should have a client address")
    );
    let in_zookeeper = run_steps(|arguments| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
        command.args(arguments).args(["--set", &quorum]).current_dir(directory.path()).stdin(Stdio::null());
        command.output().expect("process should run")
    });

    let cluster = Standalone::start(directory.path());
    let through_a_job_manager =
        run_steps(|arguments| cluster.run_command(&[arguments, &["-m", &cluster.rest]].concat()));

    for (one, other) in in_zookeeper.iter().zip(&through_a_job_manager) {
        assert_eq!(one, other);
        assert!(!one.contains(|c: char| c.is_control() && c != '\n'), "{one}");
    }

    let assert_step_contains = |step: usize, expected: &str| {
        assert!(in_zookeeper[step].contains(expected), "{}", in_zookeeper[step])
    };
    assert_step_contains(1, "Some(1)\nerror: there is no shared/rules");
    assert_step_contains(2, "Some(0)\nshared/rules: revision 1\n");
    assert_step_contains(4, "Some(2)\nerror: cannot write shared/rules: /: `threshold` is missing");
    assert_step_contains(
        5,
        "Some(1)\nerror: shared/rules was modified concurrently: it is at revision 2, not 1",
    );
    assert_step_contains(12, "{\n  \"threshold\": 5\n}\nrevision 4 by ada at T: rollback to revision 1\n");
    assert_step_contains(18, "Some(2)\nerror: cannot write alerts: ");
    assert_step_contains(
        20,
        "revision 5 by ada at T: no schema\nrevision 4 by ada at T: rollback to revision 1\nrevision 3",
    );
    assert_step_contains(22, "job/a b%c: revision 1 by ada at T: \\u001b]0;a\\u0007\n");
    assert_step_contains(27, "Some(2)\nerror: cannot write shared/limits: it has no key `max`");
    assert_step_contains(28, r#""deep":{"rate":0.5}"#);
    assert_step_contains(28, r#""hosts":["a","b"]"#);
    assert_step_contains(29, "Some(1)\nerror: shared/limits was modified concurrently");
    assert_step_contains(31, "Some(1)\nerror: there is no shared/limits");
    assert!(!in_zookeeper[32].contains("limits"), "{}", in_zookeeper[32]);
    assert_step_contains(34, "Some(0)\nshared/limits: revision 6\n");
}
