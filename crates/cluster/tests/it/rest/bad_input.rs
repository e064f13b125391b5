//! Every invalid request gets a JSON response with the right status, and the server keeps running.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::json;
use streamkeeper_cluster::RestOptions;
use streamkeeper_cluster_common::logs::LogFiles;

use super::client::{get, json as get_json, read, send, try_read};
use super::leader::{ServedJobManager, submit};
use crate::jobs::{TestCluster, wait_for};

const UNKNOWN: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn unknown_resources_and_malformed_requests_are_rejected() {
    let cluster = TestCluster::start();
    let logs = cluster.directory.path().join("log");
    std::fs::create_dir(&logs).unwrap();
    std::fs::write(logs.join("jobmanager-0.log"), "a line\n").unwrap();
    std::fs::write(cluster.directory.path().join("hidden"), "a secret\n").unwrap();
    std::fs::write(logs.join("hidden.log"), "a secret\n").unwrap();

    let log_files = Some(LogFiles::new(&logs, "jobmanager-0"));
    let options = RestOptions { log_files, ..RestOptions::default() };
    let served = ServedJobManager::with_rest_options(&cluster, "jm", options);
    let at = served.address();
    served.wait_for_leadership();
    let standby = ServedJobManager::start(&cluster, "standby");
    wait_for("a standby that knows who leads", || get(standby.address(), "/overview").status == 200);

    let send_invalid = |method: &str, path: &str, body: &[u8]| {
        let responses = [at, standby.address()].map(|at| {
            let response = send(at, method, path, body);
            let head = response.head.to_ascii_lowercase();
            assert!(head.contains("content-type: application/json; charset=utf-8"), "{path}: {response:?}");
            (response.status, response.error())
        });
        // Ignore digits: submission times differ, and so do the compressed sizes.
        let without_digits = |text: &str| text.chars().filter(|c| !c.is_ascii_digit()).collect::<String>();
        let [(status, error), (other_status, other)] = &responses;
        assert_eq!(
            (status, without_digits(error)),
            (other_status, without_digits(other)),
            "{method} {path}: both JobManagers should return the same error"
        );
        responses[0].clone()
    };

    // Malformed ids.
    for id in ["xyz", "0123", &"g".repeat(32), "%ff", "..%2f..", &"a".repeat(5000)] {
        let (status, error) = send_invalid("GET", &format!("/jobs/{id}"), b"");
        assert_eq!((status, error.contains("parse") || error.contains("UTF-8")), (400, true), "{error}");
    }
    let quoted = send_invalid("GET", "/jobs/xyz", b"").1;
    assert_eq!(
        quoted,
        "Bad request, could not parse parameters: Cannot resolve path parameter (jobid) from value \"xyz\"."
    );

    for rest in
        ["", "/status", "/plan", "/exceptions", "/checkpoints", "/metrics", "/vertices/x", "/savepoints/x"]
    {
        let (status, error) = send_invalid("GET", &format!("/jobs/{UNKNOWN}{rest}"), b"");
        assert_eq!((status, error), (404, format!("Job {UNKNOWN} not found")), "{rest}");
    }

    assert_eq!(send_invalid("GET", "/taskmanagers/nobody", b"").0, 404);
    assert_eq!(send_invalid("GET", "/taskmanagers/nobody/metrics", b"").0, 404);

    assert_eq!(get(at, "/jobmanager/logs/jobmanager-0.log").text, "a line\n");
    assert_eq!(get(at, "/jobmanager/log").text, "a line\n");
    for name in ["..%2fhidden", "hidden.log", "jobmanager-0.%2f..%2fhidden.log", "%2fetc%2fpasswd", "%00"] {
        assert_eq!(send_invalid("GET", &format!("/jobmanager/logs/{name}"), b"").0, 404, "{name}");
    }

    assert_eq!(send_invalid("GET", "/jobmanager/stdout", b"").0, 404);
    assert_eq!(send_invalid("GET", "/jobmanager/log?from=-1", b"").0, 400);
    assert_eq!(send_invalid("GET", "/taskmanagers/nobody/log", b"").0, 404);
    assert_eq!(send_invalid("GET", &format!("/v1/streamkeeper/jobs/{UNKNOWN}"), b"").0, 404);

    // Invalid paths, methods and parameters.
    let nowhere = send_invalid("GET", "/nonexistent", b"");
    assert_eq!(nowhere, (404, "Unable to load requested file /nonexistent.".into()));
    assert_eq!(send_invalid("POST", "/v1/nonexistent/x", b"{}").0, 404);
    assert_eq!(send_invalid("DELETE", "/jobs/overview", b"").0, 405);
    assert_eq!(send_invalid("PUT", "/v1/streamkeeper/jobs", b"{}").0, 405);
    assert_eq!(send_invalid("PATCH", &format!("/jobs/{UNKNOWN}?mode=cancel"), b"").0, 404);
    assert_eq!(send_invalid("PATCH", &format!("/jobs/{UNKNOWN}?mode=burn"), b"").0, 400);
    assert_eq!(send_invalid("PATCH", &format!("/jobs/{UNKNOWN}?mode=stop"), b"").0, 400);
    assert_eq!(send_invalid("GET", "/jobs/metrics?agg=median", b"").0, 400);
    assert_eq!(send_invalid("DELETE", "/cluster", b"").0, 501);
    assert_eq!(send_invalid("GET", "/cluster", b""), (404, "Unable to load requested file /cluster.".into()));

    // Malformed bodies.
    let jobs = "/v1/streamkeeper/jobs";
    for body in ["", "{", "[]", "null", "{}", "{\"spec\": 1}", "{\"spec\": {\"name\": 1}}", "\u{fffd}"] {
        let (status, error) = send_invalid("POST", jobs, body.as_bytes());
        assert_eq!((status, error.contains("submission")), (400, true), "{body}: {error}");
    }

    let other = json!({ "id": "xyz", "spec": { "name": "numbers", "kind": "program" } }).to_string();
    assert_eq!(send_invalid("POST", jobs, other.as_bytes()).0, 400);
    let unknown = json!({ "ids": UNKNOWN, "spec": { "name": "numbers", "kind": "program" } }).to_string();
    assert_eq!(send_invalid("POST", jobs, unknown.as_bytes()).0, 400);

    let (status, error) = send_invalid("POST", jobs, &vec![b' '; (4 << 20) + 1]);
    assert_eq!((status, error.as_str()), (413, "The request body is too long: the limit is 4194304 bytes."));
    let wrong = submit(at, None, "wrong", 1);
    assert_eq!((wrong.status, wrong.error().contains("there is no such table")), (400, true), "{wrong:?}");

    let mut random = 7u64;
    let noise = std::iter::repeat_with(|| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        format!("{:08x}", random >> 32)
    });
    let noise: String = noise.take(400_000).collect();
    let large = json!({ "id": UNKNOWN, "spec": { "name": "numbers", "kind": "program", "parallelism": 1, "statements": [noise] } });
    assert_eq!(
        send_invalid("POST", jobs, large.to_string().as_bytes()).0,
        400,
        "an oversized spec should be rejected"
    );
    assert_eq!(get_json(at, "/jobs"), json!({ "jobs": [] }), "no invalid request should create a job");

    // Input that is not HTTP, and empty input.
    let mut stream = TcpStream::connect(at).unwrap();
    stream.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n").unwrap();
    assert_eq!(read(stream).status, 400);
    // Silent connections do not block other clients.
    let _silent: Vec<TcpStream> = (0..50).map(|_| TcpStream::connect(at).unwrap()).collect();
    assert_eq!(get(at, "/overview").status, 200);
}

#[test]
fn idle_connections_are_closed() {
    let cluster = TestCluster::start();
    let options = RestOptions { idleness_timeout: Duration::from_millis(50), ..RestOptions::default() };
    let served = ServedJobManager::with_rest_options(&cluster, "jm", options);
    served.wait_for_leadership();

    // Exceed the connection limit.
    let silent: Vec<TcpStream> = (0..300).map(|_| TcpStream::connect(served.address()).unwrap()).collect();
    // Retry the request, because the server also evicts this connection if the client is slow.
    wait_for("a response", || {
        let mut stream = TcpStream::connect(served.address()).unwrap();
        let sent = stream.write_all(b"GET /overview HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        sent.is_ok() && try_read(stream).is_some_and(|response| response.status == 200)
    });

    let mut incomplete_request = TcpStream::connect(served.address()).unwrap();
    incomplete_request
        .write_all(b"POST /v1/streamkeeper/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n{")
        .unwrap();
    for mut stream in silent.into_iter().chain([incomplete_request]) {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        // The server closes the connection, possibly after an error response.
        let end = stream.read_to_end(&mut Vec::new());
        assert!(end.as_ref().map_or_else(|e| e.kind() == ErrorKind::ConnectionReset, |_| true), "{end:?}");
    }
}
