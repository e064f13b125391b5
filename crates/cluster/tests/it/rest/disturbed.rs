//! Jobs under faults: the first alert names the root cause, and no other root cause fires.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::client::{json as get_json, send};
use super::leader::{ServedJobManager, wait_for_tasks};
use crate::jobs::numbers::{TOTAL_NUMBERS, spec};
use crate::jobs::{TestCluster, wait_for};

const ALERTS: &str = "/v1/streamkeeper/alerts";

fn post(at: SocketAddr, path: &str, body: &Value) -> Value {
    let response = send(at, "POST", path, body.to_string().as_bytes());
    assert!(response.status < 300, "{response:?}");
    response.json()
}

/// Makes alerts fire and resolve without delay.
fn disable_alert_delays(at: SocketAddr) {
    let no_delay = json!({ "for": "0 s" });
    let rules = json!({
        "task-hangs": { "threshold": 1 }, "slots": no_delay, "back-pressure": no_delay, "taskmanager-lost": no_delay,
        // The threshold is a multiple of the job's checkpoint interval of 20 ms.
        "no-checkpoint": { "threshold": 50, "for": "0 s" },
    });
    post(at, ALERTS, &json!({ "change": { "rules": rules, "settle": "0 s" } }));
    wait_for("the settings to take effect", || get_json(at, ALERTS)["revision"] == 1);
}

fn submit_job(at: SocketAddr, name: &str, parallelism: u32, details: Value) -> String {
    let mut spec = spec(name, parallelism);
    spec.details = details.try_into().unwrap();
    let submitted = post(at, "/v1/streamkeeper/jobs", &json!({ "spec": spec }));
    submitted["jobid"].as_str().unwrap().to_owned()
}

/// Waits until `rule` is the only root-cause alert, and returns that alert.
fn wait_for_root_cause(at: SocketAddr, rule: &str) -> Value {
    let mut causes = Value::Null;
    wait_for(rule, || {
        causes = get_json(at, ALERTS)["causes"].clone();
        causes[0]["rule"] == rule && causes.as_array().is_some_and(|causes| causes.len() == 1)
    });
    causes[0].clone()
}

fn wait_for_no_alerts(at: SocketAddr) {
    wait_for("all alerts to resolve", || get_json(at, ALERTS)["causes"] == json!([]));
}

#[test]
fn hung_database_and_lost_task_manager_each_raise_one_root_cause_alert() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::with_alerting(&cluster, "jm");
    let at = served.address();
    served.wait_for_leadership();
    let mut workers = vec![cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    disable_alert_delays(at);

    let job = submit_job(at, "numbers", 4, Value::Null);
    wait_for_tasks(at, &job);

    let sink_lock = cluster.numbers.sink_lock.clone();
    let blocked_sink = sink_lock.lock().unwrap();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    let root_cause = wait_for_root_cause(at, "task-hangs");
    assert!(root_cause["text"].as_str().unwrap().contains("has been writing to sink for "), "{root_cause}");
    wait_for("the dependent alerts to be listed with their root cause", || {
        wait_for_root_cause(at, "task-hangs")["brings"]["no-checkpoint"] == 1
    });

    let vertices = get_json(at, &format!("/v1/streamkeeper/jobs/{job}"))["vertices"].clone();
    let is_writing_to_sink = |subtask: &Value| subtask["doing"]["what"] == "writing to sink";
    assert!(vertices[2]["subtasks"].as_array().unwrap().iter().any(is_writing_to_sink), "{vertices}");

    let acknowledgement =
        json!({ "rule": "task-hangs", "author": "ann", "comment": "the database restarts" });
    assert_eq!(
        post(at, &format!("{ALERTS}/acknowledge"), &acknowledgement)["alerts"][0]["rule"],
        "task-hangs"
    );
    assert_eq!(wait_for_root_cause(at, "task-hangs")["acknowledged"]["by"], "ann");

    drop(blocked_sink);
    wait_for_no_alerts(at);

    // A failed interactive query must not raise an alert.
    let query = submit_job(at, "fails", 1, json!({ "query": true }));
    drop(workers.remove(0));
    wait_for("the job that has lost its slots", || {
        wait_for_root_cause(at, "taskmanager-lost")["brings"]["slots"] == 1
    });
    assert_eq!(
        wait_for_root_cause(at, "taskmanager-lost")["severity"],
        "error",
        "the root cause should take the severity of its dependent alert"
    );
    assert!(get_json(at, ALERTS)["firing"].as_array().unwrap().iter().all(|alert| alert["subject"] != query));
    workers.push(cluster.task_manager("c", 4));
    wait_for_no_alerts(at);
}
