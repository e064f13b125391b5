//! Authentication, roles and the audit log.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use streamkeeper_cluster::RestOptions;
use streamkeeper_cluster_access::audit::AuditOptions;
use streamkeeper_cluster_access::{AccessSettings, Authenticator};

use super::client::{HttpResponse, send_with};
use super::leader::ServedJobManager;
use crate::jobs::{TestCluster, wait_for};

/// The hash of the password `open sesame`, with a low iteration count.
const PASSWORD_HASH: &str = "$pbkdf2-sha256$1000$c2FsdCtzYWx0$SoqmdMTLvsmM9wUU9DXdbzV85NZuqE3dykxvpqL6bpQ";

const ROLES: [&str; 3] = ["see", "operate", "administer"];

fn options(directory: &Path, name: &str) -> RestOptions {
    let users = directory.join("users");
    std::fs::write(&users, ROLES.map(|role| format!("{role}:{role}:{PASSWORD_HASH}\n")).concat()).unwrap();
    let access = Authenticator::new(AccessSettings { users: Some(users), tokens: None }).unwrap().unwrap();
    let audit = AuditOptions { path: directory.join(name), max_bytes: 1 << 20, kept: 1 };
    RestOptions { access: Some(Arc::new(access)), audit: Some(audit), ..RestOptions::default() }
}

/// Sends a request with these credentials, if any.
fn send_as(at: SocketAddr, method: &str, path: &str, login: Option<&str>) -> HttpResponse {
    use base64::Engine;
    let basic = |login| base64::engine::general_purpose::STANDARD.encode(login);
    let header = login.map_or_else(String::new, |login| format!("Authorization: Basic {}\r\n", basic(login)));
    send_with(at, method, path, &header, b"{}")
}

#[test]
fn each_path_needs_its_role_at_the_leader_and_at_a_standby() {
    let cluster = TestCluster::start();
    let directory = tempfile::tempdir().unwrap();
    let leader =
        ServedJobManager::with_rest_options(&cluster, "first", options(directory.path(), "first.audit"));
    leader.wait_for_leadership();
    let standby =
        ServedJobManager::with_rest_options(&cluster, "second", options(directory.path(), "second.audit"));
    let as_role = |role: &str| format!("{role}:open sesame");
    wait_for("the standby knows the leader", || {
        send_as(standby.address(), "GET", "/overview", Some(&as_role("see"))).status == 200
    });

    let document =
        send_as(leader.address(), "GET", "/v1/streamkeeper/openapi.json", Some(&as_role("see"))).json();
    let mut paths: Vec<(String, String)> = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let path = path.replace("{jobid}", &"0".repeat(32)).replace("{scope}", "shared/rules");
        // `parameters` is not a method: it holds the parameters that all methods share.
        let methods = methods.as_object().unwrap().keys().filter(|method| *method != "parameters");
        paths.extend(methods.map(|method| (method.to_uppercase(), path.clone())));
    }

    let undocumented = [
        ("GET", "/jobs"),
        ("GET", "/"),
        ("GET", "/nowhere"),
        ("PATCH", "/v1/jobs/0"),
        ("DELETE", "/cluster"),
    ];
    paths.extend(undocumented.map(|(method, path)| (method.to_owned(), path.to_owned())));

    for at in [leader.address(), standby.address()] {
        for (method, path) in &paths {
            let status = |login: Option<&str>| send_as(at, method, path, login).status;
            if ["/healthz", "/readyz"].contains(&path.as_str()) {
                assert_eq!(status(None), 200, "{path}");
                continue;
            }
            assert_eq!((status(None), status(Some("see:wrong"))), (401, 401), "{method} {path}");
            let allowed = ROLES.map(|role| status(Some(&as_role(role))) != 403);
            let expected = match (method.as_str(), path.as_str()) {
                ("DELETE", "/cluster") => [false, false, true],
                ("POST", path) if path.ends_with("drain") || path.ends_with("/accept") => {
                    [false, false, true]
                }
                ("POST", "/v1/streamkeeper/backup" | "/v1/streamkeeper/restore") => [false, false, true],
                ("PUT" | "PATCH" | "DELETE", path) if path.contains("/config/") => [false, false, true],
                (_, path) if ["/writes", "/scripts", "/lineage"].iter().any(|part| path.contains(part)) => {
                    [false, true, true]
                }
                ("GET", path) if !path.ends_with("/results") && !path.ends_with("/catalog") => [true; 3],
                _ => [false, true, true],
            };
            assert_eq!(allowed, expected, "{method} {path}");
        }
    }

    let refused = send_as(leader.address(), "GET", "/jobs", None);
    assert!(refused.head.to_ascii_lowercase().contains("www-authenticate: basic"), "{refused:?}");
    assert!(refused.error().contains("Authentication required"), "{refused:?}");

    // A request for events returns the events of all JobManagers.
    let events = send_as(standby.address(), "GET", "/v1/streamkeeper/events", Some(&as_role("see"))).json();
    assert_eq!((events["jobmanagers"].as_array().unwrap().len(), &events["missing"]), (2, &json!([])));
    let actors = events["events"].as_array().unwrap().iter().filter_map(|event| event["actor"].as_str());
    assert!(actors.into_iter().any(|actor| actor.starts_with("client operate at 127.0.0.1:")), "{events}");

    let lines = |name: &str| {
        let text = std::fs::read_to_string(directory.path().join(name)).unwrap();
        assert!(!text.contains("sesame") && !text.contains("Basic"), "{text}");
        text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).collect::<Vec<_>>()
    };
    let forwarded = lines("first.audit").into_iter().find(|line| line["forwarded_for"].is_string()).unwrap();
    assert!(forwarded["user"].is_string() && forwarded["status"].is_u64(), "{forwarded}");

    let refused = |line: &Value| line["user"] == "see" && line["role"] == "see" && line["status"] == 403;
    // Rejected requests, including those with a wrong password, go to a separate file.
    let rejected_at_standby = lines("second.refused.audit");
    assert!(rejected_at_standby.iter().any(refused));
    assert!(rejected_at_standby.iter().any(|line| line["user"] == "see" && line["status"] == 401));
    assert!(rejected_at_standby.iter().all(|line| line["status"].as_u64() >= Some(400)));
    assert!(lines("second.audit").iter().all(|line| line["method"] != "GET" && line["status"] != 401));
}

#[test]
fn users_file_is_reloaded_while_the_api_is_served() {
    let cluster = TestCluster::start();
    let directory = tempfile::tempdir().unwrap();
    let served = ServedJobManager::with_rest_options(&cluster, "jm", options(directory.path(), "audit"));
    served.wait_for_leadership();
    let status = |login: &str| send_as(served.address(), "GET", "/jobs", Some(login)).status;
    assert_eq!((status("see:open sesame"), status("ann:open sesame")), (200, 401));
    let users = directory.path().join("users");
    std::fs::write(&users, format!("ann:see:{PASSWORD_HASH}\n")).unwrap();
    wait_for("the new user", || status("ann:open sesame") == 200);
    assert_eq!(status("see:open sesame"), 401);
    std::fs::write(&users, "broken").unwrap();
    std::thread::sleep(std::time::Duration::from_millis(150));
    assert_eq!(status("ann:open sesame"), 200);
}
