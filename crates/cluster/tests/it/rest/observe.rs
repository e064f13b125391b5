//! The event journal and log endpoints.

use std::fs;

use serde_json::{Value, json};
use streamkeeper_cluster::RestOptions;
use streamkeeper_cluster_common::journal::JournalOptions;
use streamkeeper_cluster_common::logs::LogFiles;

use super::client::{get, json as get_json, send, send_with};
use super::leader::{ServedJobManager, wait_for_tasks};
use crate::jobs::numbers::TOTAL_NUMBERS;
use crate::jobs::{TestCluster, wait_for};

const EVENTS: &str = "/v1/streamkeeper/events";

fn kinds(events: &Value) -> Vec<&str> {
    events["events"].as_array().unwrap().iter().map(|event| event["kind"].as_str().unwrap()).collect()
}

#[test]
fn any_job_manager_returns_the_merged_journals_in_order() {
    let cluster = TestCluster::start();
    let first = ServedJobManager::start(&cluster, "first");
    first.wait_for_leadership();
    let second = ServedJobManager::start(&cluster, "second");
    let lost = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 3);

    let configuration = json!({ "execution.checkpointing.interval": "100ms" });
    let spec =
        json!({ "name": "numbers", "kind": "program", "parallelism": 2, "configuration": configuration });
    let body = json!({ "spec": spec }).to_string();
    wait_for("the standby is ready", || get(second.address(), "/readyz").status == 200);
    let submitted = send_with(
        second.address(),
        "POST",
        "/v1/streamkeeper/jobs",
        "User-Agent: tester\r\n",
        body.as_bytes(),
    );
    let job = submitted.json()["jobid"].as_str().unwrap().to_owned();
    wait_for_tasks(first.address(), &job);

    let worker = lost.id().to_owned();
    drop(lost);
    let events = |query: &str| get_json(second.address(), &format!("{EVENTS}?{query}"));
    let fetch_job_events = || events(&format!("job={job}"));
    wait_for("the job to restart and wait for slots", || {
        let job_events = fetch_job_events();
        let kinds = kinds(&job_events);
        kinds.contains(&"job-restarting") && kinds.last() == Some(&"job-waiting")
    });

    let job_events = fetch_job_events();
    let all = events("limit=1000");
    assert_eq!((&job_events["missing"], all["jobmanagers"].as_array().unwrap().len()), (&json!([]), 2));

    let lifecycle =
        ["request", "job-submitted", "assignment-changed", "job-running", "job-restarting", "job-waiting"];
    let mut seen = kinds(&job_events).into_iter();
    for kind in lifecycle {
        assert!(seen.any(|seen| seen == kind), "{kind} in {:?}", kinds(&job_events));
    }

    let find = |kind: &str| {
        let events = all["events"].as_array().unwrap();
        events.iter().find(|event| event["kind"] == kind).unwrap_or_else(|| panic!("{kind} in {all}")).clone()
    };
    let actor = find("request")["actor"].as_str().unwrap().to_owned();
    assert!(actor.starts_with("client 127.0.0.1:") && actor.ends_with(" (tester)"), "{actor}");
    assert!(find("job-restarting")["reason"].as_str().unwrap().contains(&worker));
    assert_eq!(find("taskmanager-lost")["subject"], json!(worker));

    let times: Vec<i64> =
        all["events"].as_array().unwrap().iter().map(|event| event["time_ms"].as_i64().unwrap()).collect();
    assert!(times.is_sorted());

    assert_eq!(events("limit=3")["events"].as_array().unwrap().len(), 3);
    assert_eq!(events(&format!("since={}", i64::MAX))["events"], json!([]));
    assert_eq!(
        kinds(&events("local=true")),
        ["jobmanager-started"],
        "only the standby's own events should be listed"
    );

    // The leader's journal is lost when it stops. The next leader's journal holds only its own events.
    let ServedJobManager { manager, rest } = first;
    manager.stop();
    drop(rest);
    wait_for("the standby to lead", || kinds(&events("")).contains(&"leadership-granted"));
    assert!(!kinds(&events("")).contains(&"job-submitted"));
    for wrong in ["limit=0", "limit=x", "limit=99999", "since=soon", "job=xyz"] {
        assert_eq!(get(second.address(), &format!("{EVENTS}?{wrong}")).status, 400, "{wrong}");
    }
    assert_eq!(send(second.address(), "POST", EVENTS, b"").status, 405);
}

#[test]
fn journal_survives_a_job_manager_restart() {
    let cluster = TestCluster::start();
    let path = cluster.directory.path().join("jobmanager-0.events.jsonl");
    let start = |name: &str| {
        let mut options = cluster.job_manager_options(name);
        options.journal = Some(JournalOptions { path: path.clone(), max_bytes: 1 << 20, kept: 1 });
        ServedJobManager::with_options(&cluster, options)
    };

    let first = start("first");
    first.wait_for_leadership();
    first.manager.stop();
    wait_for("the journal to be written", || {
        fs::read_to_string(&path).is_ok_and(|text| text.contains("jobmanager-stopped"))
    });

    let torn = fs::read_to_string(&path).unwrap() + "{\"torn";
    fs::write(&path, torn).unwrap();

    let second = start("second");
    second.wait_for_leadership();

    let journal_response = get_json(second.address(), EVENTS);
    // Ignore `leader-dead`: it appears only if the second JobManager wins a race and detects the first one's
    // closed port before the first resigns.
    let mut event_kinds = kinds(&journal_response);
    event_kinds.retain(|kind| *kind != "leader-dead");
    let expected = [
        "jobmanager-started",
        "leadership-granted",
        "jobmanager-stopped",
        "journal-damaged",
        "jobmanager-started",
        "leadership-granted",
    ];
    assert_eq!(event_kinds, expected, "{journal_response}");
    assert_eq!(journal_response["events"].as_array().unwrap().last().unwrap()["epoch"], json!(2));
}

#[test]
fn task_manager_logs_are_fetched_over_rpc() {
    let cluster = TestCluster::start();
    let logs = cluster.directory.path().join("log");
    fs::create_dir(&logs).unwrap();
    let long = "0123456789abcde\n".repeat((2 << 20) / 16) + "the end\n";
    fs::write(logs.join("taskmanager-0.log"), &long).unwrap();
    fs::write(logs.join("taskmanager-0.out"), "+I[1]\n").unwrap();
    fs::write(logs.join("taskmanager-00.log"), "another's\n").unwrap();

    let served = ServedJobManager::with_rest_options(&cluster, "jm", RestOptions::default());
    let at = served.address();
    served.wait_for_leadership();
    let files = LogFiles::new(&logs, "taskmanager-0");
    let worker = cluster.customized_task_manager("a", |options| options.log_files = Some(files));
    let worker_without_logs = cluster.task_manager("b", 1);
    let path = |what: &str| format!("/taskmanagers/{}/{what}", worker.id());
    wait_for("the TaskManager to register", || get(at, &path("log")).status == 200);

    assert_eq!(get(at, &path("log")).text, long, "a log of several chunks should arrive whole");
    assert_eq!(get(at, &path(&format!("log?from={}", long.len() - 8))).text, "the end\n");
    assert_eq!(get(at, &path("stdout")).text, "+I[1]\n");
    assert_eq!(get(at, &path("logs/taskmanager-0.out")).text, "+I[1]\n");

    let listed = get_json(at, &path("logs"))["logs"].clone();
    let names: Vec<&str> =
        listed.as_array().unwrap().iter().map(|file| file["name"].as_str().unwrap()).collect();
    assert_eq!(
        (names, &listed[0]["size"]),
        (vec!["taskmanager-0.log", "taskmanager-0.out"], &json!(long.len()))
    );

    for name in ["taskmanager-00.log", "..%2f..%2fetc%2fpasswd", "%2fetc%2fpasswd", "."] {
        assert_eq!(get(at, &path(&format!("logs/{name}"))).status, 404, "{name}");
    }

    // A TaskManager without log files reports that it has none.
    let get_without_logs =
        |what: &str| get(at, &format!("/taskmanagers/{}/{what}", worker_without_logs.id()));
    wait_for("the TaskManager to register", || get_without_logs("log").status != 504);
    assert_eq!(
        (get_without_logs("log").status, get_without_logs("logs").json()),
        (404, json!({ "logs": [] }))
    );
    assert!(get_without_logs("log").error().contains("env.log.dir"));

    // A request for a departed TaskManager fails without waiting.
    let gone = path("log");
    drop(worker);
    wait_for("the TaskManager to be removed", || get(at, &gone).status != 200);
}
