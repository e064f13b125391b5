//! The rows of queries, fetched through whichever JobManager.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use streamkeeper_dataflow::batch::{Batch, Records};

use super::client::{Answer, get, json as get_json, send};
use super::leader::{Served, wait_for_tasks};
use crate::jobs::numbers::ALL;
use crate::jobs::{TestCluster, wait_for};

/// Submits a query with the client timeout `silent`, and returns its id.
fn submit(at: SocketAddr, silent: &str) -> String {
    let configuration = json!({ "client.heartbeat.timeout": silent });
    let spec =
        json!({ "name": "query", "kind": "program", "parallelism": 2, "configuration": configuration });
    let answer = send(at, "POST", "/v1/streamkeeper/jobs", json!({ "spec": spec }).to_string().as_bytes());
    answer.json()["jobid"].as_str().unwrap().to_owned()
}

/// A client with the rows that it has fetched.
struct Client {
    job: String,
    next: u64,
    attempt: Option<u64>,
    numbers: Vec<i64>,
}

impl Client {
    fn of(job: String) -> Self {
        Self { job, next: 0, attempt: None, numbers: Vec::new() }
    }

    fn ask(&self, at: SocketAddr) -> Answer {
        let attempt = self.attempt.map(|attempt| format!("&attempt={attempt}")).unwrap_or_default();
        let path = format!("/v1/streamkeeper/jobs/{}/results?from={}{attempt}", self.job, self.next);
        get(at, &path)
    }

    /// Fetches the available rows twice, as if a response had been lost. Returns `None` while there is no
    /// leader.
    fn fetch(&mut self, at: SocketAddr) -> Option<Value> {
        let (lost, answer) = (self.ask(at), self.ask(at));
        assert!(
            [&lost, &answer].iter().all(|answer| [200, 503].contains(&answer.status)),
            "{lost:?} {answer:?}"
        );
        if lost.status == 503 || answer.status == 503 {
            return None;
        }
        let (lost, answer) = (lost.json(), answer.json());
        for (index, batch) in answer["batches"].as_array().unwrap().iter().enumerate() {
            assert!(lost["batches"].get(index).is_none_or(|known| known == batch), "another batch");
            let rows = Records::<(i64, i64)>::decode(&STANDARD.decode(batch.as_str().unwrap()).unwrap());
            self.numbers.extend(rows.unwrap().values.iter().map(|(number, _)| *number));
        }
        self.next = answer["next"].as_u64().unwrap();
        self.attempt = answer["attempt"].as_u64();
        Some(answer)
    }
}

#[test]
fn query_delivers_each_row_once_across_leader_changes_and_then_ends() {
    let cluster = TestCluster::start();
    let first = Served::start(&cluster, "first");
    first.wait_to_lead();
    let second = Served::start(&cluster, "second");
    let _worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(ALL / 3);
    let mut client = Client::of(submit(first.address(), "1 min"));
    let at = second.address();
    wait_for("rows through a standby", || {
        client.fetch(at);
        client.numbers.len() as u64 > ALL / 4
    });
    drop(first);
    cluster.numbers.allow(100 * ALL);
    wait_for("the end", || client.fetch(at).is_some_and(|answer| answer["ended"] == true));
    client.numbers.sort_unstable();
    assert_eq!(client.numbers, (0..ALL as i64).collect::<Vec<_>>(), "each row once");
    let path = format!("/jobs/{}/status", client.job);
    assert_eq!(get_json(at, &path)["status"], "RUNNING", "the answer may have been lost");
    wait_for("the job's end", || {
        client.ask(at);
        get_json(at, &path)["status"] == "FINISHED"
    });
    assert_eq!(get_json(at, "/taskmanagers")["taskmanagers"][0]["assignedTasks"], 0, "the job has ended");
}

#[test]
fn query_that_loses_its_client_or_tasks_ends_with_a_reason() {
    let cluster = TestCluster::start();
    let served = Served::start(&cluster, "jm");
    served.wait_to_lead();
    let at = served.address();
    let worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(ALL / 3);
    let state = |job: &str| get_json(at, &format!("/jobs/{job}/status"))["status"].clone();
    let forsaken = submit(at, "100 ms");
    wait_for("its cancellation", || state(&forsaken) == "CANCELED");
    cluster.numbers.allow(ALL / 3);

    let mut client = Client::of(submit(at, "1 min"));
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
    wait_for("its failure", || client.fetch(at).is_some_and(|answer| answer["state"] == "FAILED"));
    let answer = client.fetch(at).unwrap();
    assert!(answer["error"].as_str().is_some_and(|why| why.contains("lost")), "{answer}");
    assert_eq!(answer["ended"], false);
}
