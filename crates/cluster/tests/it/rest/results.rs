//! Tests fetching a query's result rows through the leader or a standby.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use streamkeeper_dataflow::data::batch::{Batch, Records};

use super::client::{HttpResponse, get, json as get_json, send};
use super::leader::{ServedJobManager, wait_for_tasks};
use crate::jobs::numbers::TOTAL_NUMBERS;
use crate::jobs::{TestCluster, wait_for};

/// Submits a query with the client timeout `heartbeat_timeout`, and returns its id.
fn submit(at: SocketAddr, heartbeat_timeout: &str) -> String {
    let configuration = json!({ "client.heartbeat.timeout": heartbeat_timeout });
    let spec =
        json!({ "name": "query", "kind": "program", "parallelism": 2, "configuration": configuration });
    let response = send(at, "POST", "/v1/streamkeeper/jobs", json!({ "spec": spec }).to_string().as_bytes());
    response.json()["jobid"].as_str().unwrap().to_owned()
}

/// A client with the rows that it has fetched.
struct Client {
    job: String,
    next: u64,
    attempt: Option<u64>,
    numbers: Vec<i64>,
}

impl Client {
    fn new(job: String) -> Self {
        Self { job, next: 0, attempt: None, numbers: Vec::new() }
    }

    fn request_rows(&self, at: SocketAddr) -> HttpResponse {
        let attempt = self.attempt.map(|attempt| format!("&attempt={attempt}")).unwrap_or_default();
        let path = format!("/v1/streamkeeper/jobs/{}/results?from={}{attempt}", self.job, self.next);
        get(at, &path)
    }

    /// Fetches the available rows twice, as if a response had been lost. Returns `None` while there is no
    /// leader.
    fn fetch(&mut self, at: SocketAddr) -> Option<Value> {
        let lost = self.request_rows(at);
        let response = self.request_rows(at);
        assert!(
            [&lost, &response].iter().all(|response| [200, 503].contains(&response.status)),
            "{lost:?} {response:?}"
        );

        if lost.status == 503 || response.status == 503 {
            return None;
        }

        let lost = lost.json();
        let response = response.json();
        for (index, batch) in response["batches"].as_array().unwrap().iter().enumerate() {
            assert!(
                lost["batches"].get(index).is_none_or(|lost_batch| lost_batch == batch),
                "a repeated fetch should return the same batch"
            );
            let rows = Records::<(i64, i64)>::decode(&STANDARD.decode(batch.as_str().unwrap()).unwrap());
            self.numbers.extend(rows.unwrap().values.iter().map(|(number, _)| *number));
        }

        self.next = response["next"].as_u64().unwrap();
        self.attempt = response["attempt"].as_u64();
        Some(response)
    }
}

#[test]
fn query_delivers_each_row_once_across_leader_changes_and_then_ends() {
    let cluster = TestCluster::start();
    let first = ServedJobManager::start(&cluster, "first");
    first.wait_for_leadership();
    let second = ServedJobManager::start(&cluster, "second");
    let _worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 3);

    let mut client = Client::new(submit(first.address(), "1 min"));
    let at = second.address();
    wait_for("rows through a standby", || {
        client.fetch(at);
        client.numbers.len() as u64 > TOTAL_NUMBERS / 4
    });

    drop(first);
    cluster.numbers.allow(100 * TOTAL_NUMBERS);
    wait_for("the end of the result", || client.fetch(at).is_some_and(|response| response["ended"] == true));
    client.numbers.sort_unstable();
    assert_eq!(client.numbers, (0..TOTAL_NUMBERS as i64).collect::<Vec<_>>(), "each row once");

    let path = format!("/jobs/{}/status", client.job);
    assert_eq!(
        get_json(at, &path)["status"],
        "RUNNING",
        "the job should run until its last rows are acknowledged"
    );
    wait_for("the job's end", || {
        client.request_rows(at);
        get_json(at, &path)["status"] == "FINISHED"
    });
    assert_eq!(get_json(at, "/taskmanagers")["taskmanagers"][0]["assignedTasks"], 0, "the job has ended");
}

#[test]
fn query_that_loses_its_client_or_tasks_ends_with_a_reason() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::start(&cluster, "jm");
    served.wait_for_leadership();
    let at = served.address();
    let worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    let state = |job: &str| get_json(at, &format!("/jobs/{job}/status"))["status"].clone();
    let abandoned_query = submit(at, "100 ms");
    wait_for("the query to be canceled", || state(&abandoned_query) == "CANCELED");
    cluster.numbers.allow(TOTAL_NUMBERS / 3);

    let mut client = Client::new(submit(at, "1 min"));
    let query = client.job.clone();
    wait_for_tasks(at, &query);
    wait_for("rows", || client.fetch(at).is_some_and(|_| !client.numbers.is_empty()));

    let requirements = format!("/jobs/{query}/resource-requirements");
    let wanted: BTreeMap<String, Value> = get_json(at, &requirements)
        .as_object()
        .unwrap()
        .keys()
        .map(|vertex| (vertex.clone(), json!({ "parallelism": { "lowerBound": 1, "upperBound": 1 } })))
        .collect();
    let rescaled = send(at, "PUT", &requirements, json!(wanted).to_string().as_bytes());
    assert!(rescaled.status == 400 && rescaled.error().contains("query"), "{rescaled:?}");

    let beyond = get(at, &format!("/v1/streamkeeper/jobs/{query}/results?from={}", 1_u64 << 40));
    assert!(beyond.status == 409 && beyond.error().contains("can be fetched"), "{beyond:?}");

    drop(worker);
    wait_for("the query to fail", || client.fetch(at).is_some_and(|response| response["state"] == "FAILED"));
    let response = client.fetch(at).unwrap();
    assert!(response["error"].as_str().is_some_and(|why| why.contains("lost")), "{response}");
    assert_eq!(response["ended"], false);
}
