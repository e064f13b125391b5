//! Savepoints through the REST API: trigger, status, disposal, stop-with-savepoint and restore.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use streamkeeper_dataflow::checkpoint::savepoint::read_state;

use super::client::{HttpResponse, get, json as get_json, send};
use super::leader::{ServedJobManager, submit, wait_for_tasks};
use crate::jobs::numbers::TOTAL_NUMBERS;
use crate::jobs::{TestCluster, wait_for};

fn post(at: SocketAddr, path: &str, body: &Value) -> HttpResponse {
    send(at, "POST", path, body.to_string().as_bytes())
}

/// Triggers an asynchronous operation, and waits for its result.
fn run_operation(at: SocketAddr, path: &str, status_path: &str, body: &Value) -> Value {
    let begun = post(at, path, body);
    assert!(begun.status == 202 || path == status_path && begun.status == 200, "{begun:?}");
    let id = begun.json()["request-id"].as_str().unwrap().to_owned();
    let path = format!("{status_path}/{id}");
    wait_for("the operation to complete", || get_json(at, &path)["status"]["id"] == "COMPLETED");
    get_json(at, &path)["operation"].clone()
}

fn location(operation: &Value) -> PathBuf {
    let location = operation["location"].as_str().unwrap_or_else(|| panic!("{operation}"));
    PathBuf::from(location.strip_prefix("file:").unwrap())
}

fn submit_from_savepoint(
    at: SocketAddr,
    id: Option<&str>,
    savepoint: &Path,
    claim: &str,
    parallelism: u32,
) -> HttpResponse {
    let configuration = json!({
        "execution.checkpointing.interval": "100ms",
        "execution.state-recovery.path": savepoint,
        "execution.state-recovery.claim-mode": claim,
    });
    let spec = json!({ "name": "numbers", "kind": "program", "parallelism": parallelism, "configuration": configuration });
    post(
        at,
        "/v1/streamkeeper/jobs",
        &match id {
            Some(id) => json!({ "id": id, "spec": spec }),
            None => json!({ "spec": spec }),
        },
    )
}

#[test]
fn job_stops_with_a_savepoint_and_is_restored_at_another_parallelism() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::start(&cluster, "jm");
    let at = served.address();
    served.wait_for_leadership();
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let savepoints = cluster.directory.path().join("savepoints");
    // Limit the input, so that no subtask runs out of splits.
    cluster.numbers.allow(TOTAL_NUMBERS / 10);
    let mut job = submit(at, None, "numbers", 2).json()["jobid"].as_str().unwrap().to_owned();

    for (claim, parallelism) in [("NO_CLAIM", 3), ("CLAIM", 1), ("CLAIM", 4)] {
        wait_for_tasks(at, &job);
        let job_path = |what: &str| format!("/jobs/{job}/{what}");
        let body = json!({ "target-directory": format!("file://{}", savepoints.display()) });
        let savepoint = location(&run_operation(at, &job_path("savepoints"), &job_path("savepoints"), &body));
        assert!(savepoint.join("_metadata").is_file() && savepoint.parent() == Some(&savepoints));
        let name_prefix = format!("savepoint-{}-", &job[..6]);
        assert!(savepoint.file_name().unwrap().to_string_lossy().starts_with(&name_prefix));

        let checkpoint = run_operation(at, &job_path("checkpoints"), &job_path("checkpoints"), &json!({}));
        assert!(checkpoint["checkpointId"].as_u64().unwrap() > 0);
        let shown = get_json(at, &job_path("checkpoints"));
        assert_eq!(
            shown["latest"]["savepoint"]["external_path"],
            json!(format!("file:{}", savepoint.display()))
        );

        assert_eq!(
            run_operation(
                at,
                "/savepoint-disposal",
                "/savepoint-disposal",
                &json!({ "savepoint-path": savepoint })
            ),
            json!({})
        );
        assert!(!savepoint.exists());
        let again = run_operation(
            at,
            "/savepoint-disposal",
            "/savepoint-disposal",
            &json!({ "savepoint-path": savepoint }),
        );
        assert!(
            again["failure-cause"]["stack-trace"].as_str().unwrap().contains("not a savepoint"),
            "{again}"
        );

        let body = json!({ "targetDirectory": savepoints, "drain": false });
        let last = location(&run_operation(at, &job_path("stop"), &job_path("savepoints"), &body));
        wait_for("the job to end", || get_json(at, &format!("/jobs/{job}/status"))["status"] == "FINISHED");
        let moved = cluster.directory.path().join("moved");
        let _ = std::fs::remove_dir_all(&moved);
        std::fs::rename(&last, &moved).unwrap();
        let submitted = submit_from_savepoint(at, None, &moved, claim, parallelism);
        assert_eq!(submitted.status, 201, "{submitted:?}");
        job = submitted.json()["jobid"].as_str().unwrap().to_owned();
        wait_for_tasks(at, &job);
        cluster.numbers.allow(TOTAL_NUMBERS / 20);
        let checkpoints =
            || get_json(at, &format!("/jobs/{job}/checkpoints"))["counts"]["completed"].as_u64();
        wait_for("checkpoints", || checkpoints().is_some_and(|count| count > 1));
        assert_eq!(moved.exists(), claim == "NO_CLAIM", "only a claimed savepoint should be deleted");
        let again = submit_from_savepoint(at, Some(&job), &moved, claim, parallelism);
        assert_eq!((again.status, again.json()["already"].clone()), (201, json!(true)), "{again:?}");
    }

    cluster.numbers.allow(100 * TOTAL_NUMBERS);
    wait_for("the job to end", || get_json(at, &format!("/jobs/{job}/status"))["status"] == "FINISHED");
    cluster.numbers.assert_exactly_once();
}

#[test]
fn restoring_from_a_running_jobs_checkpoint_does_not_affect_that_job() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::start(&cluster, "jm");
    let at = served.address();
    served.wait_for_leadership();
    let _worker = cluster.task_manager("a", 2);

    // Each checkpoint is retained for a second.
    let configuration = json!({
        "execution.checkpointing.interval": "200ms",
        "execution.checkpointing.num-retained": "5",
    });
    let spec =
        json!({ "name": "numbers", "kind": "program", "parallelism": 1, "configuration": configuration });
    let id = |submitted: &HttpResponse| submitted.json()["jobid"].as_str().unwrap().to_owned();
    let original = id(&post(at, "/v1/streamkeeper/jobs", &json!({ "spec": spec })));
    wait_for_tasks(at, &original);

    let directory_of = |job: &str| cluster.directory.path().join("checkpoints").join(job);
    let latest = |job: &str| {
        let shown = get_json(at, &format!("/v1/streamkeeper/jobs/{job}"));
        shown["checkpoints"]["retained"].as_array().unwrap().last().and_then(Value::as_u64)
    };
    wait_for("a checkpoint", || latest(&original).is_some());

    let submit_fork = |claim| {
        submit_from_savepoint(
            at,
            None,
            &directory_of(&original).join(format!("chk-{}", latest(&original).unwrap())),
            claim,
            1,
        )
    };
    let refused = submit_fork("CLAIM");
    assert_eq!((refused.status, refused.error().contains("has not ended")), (400, true), "{refused:?}");

    let submitted = submit_fork("NO_CLAIM");
    assert_eq!(submitted.status, 201, "{submitted:?}");
    let fork = id(&submitted);
    wait_for_tasks(at, &fork);

    for job in [&original, &fork] {
        let begun = latest(job).unwrap_or(0);
        wait_for("more checkpoints", || latest(job) > Some(begun + 5));
        let counts = get_json(at, &format!("/jobs/{job}/checkpoints"))["counts"].clone();
        assert_eq!((&counts["failed"], directory_of(job).is_dir()), (&json!(0), true), "{counts}");
        assert_eq!(get_json(at, &format!("/jobs/{job}/status"))["status"], "RUNNING");
    }
}

#[test]
fn incomplete_checkpoint_is_deleted_with_a_job_that_has_completed_none() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::start(&cluster, "jm");
    let at = served.address();
    served.wait_for_leadership();
    let _worker = cluster.task_manager("a", 1);

    let configuration = json!({
        "execution.checkpointing.interval": "1h",
        "execution.checkpointing.externalized-checkpoint-retention": "NO_EXTERNALIZED_CHECKPOINTS",
    });
    let spec =
        json!({ "name": "numbers", "kind": "program", "parallelism": 1, "configuration": configuration });
    let submitted = post(at, "/v1/streamkeeper/jobs", &json!({ "spec": spec }));
    let job = submitted.json()["jobid"].as_str().unwrap().to_owned();
    wait_for("the job to run", || get_json(at, &format!("/jobs/{job}/status"))["status"] == "RUNNING");

    let checkpoints = cluster.directory.path().join("checkpoints").join(&job);
    std::fs::create_dir_all(checkpoints.join("chk-7")).unwrap();
    std::fs::write(checkpoints.join("chk-7/state-master"), "written by a killed leader").unwrap();

    assert_eq!(send(at, "PATCH", &format!("/jobs/{job}?mode=cancel"), b"").status, 202);
    wait_for("the files to be deleted", || !checkpoints.exists());
}

#[test]
fn checkpoints_are_deleted_with_their_job_unless_retained() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::start(&cluster, "jm");
    let at = served.address();
    served.wait_for_leadership();
    let _worker = cluster.task_manager("a", 1);
    for (retention, stop, is_retained) in [
        ("NO_EXTERNALIZED_CHECKPOINTS", false, false),
        ("RETAIN_ON_CANCELLATION", false, true),
        ("RETAIN_ON_CANCELLATION", true, false),
    ] {
        let configuration = json!({
            "execution.checkpointing.interval": "20ms",
            "execution.checkpointing.externalized-checkpoint-retention": retention,
        });
        let spec =
            json!({ "name": "numbers", "kind": "program", "parallelism": 1, "configuration": configuration });
        let submitted = post(at, "/v1/streamkeeper/jobs", &json!({ "spec": spec }));
        let job = submitted.json()["jobid"].as_str().unwrap().to_owned();
        let retained = || {
            let shown = get_json(at, &format!("/v1/streamkeeper/jobs/{job}"));
            let retained = shown["checkpoints"]["retained"].as_array().unwrap().clone();
            retained.iter().map(|id| id.as_u64().unwrap()).collect::<Vec<_>>()
        };
        wait_for("a checkpoint", || !retained().is_empty());
        let job_path = |what: &str| format!("/jobs/{job}/{what}");
        let savepoint = match stop {
            true => {
                let body = json!({ "targetDirectory": cluster.directory.path().join("savepoints") });
                Some(location(&run_operation(at, &job_path("stop"), &job_path("savepoints"), &body)))
            }
            false => {
                assert_eq!(send(at, "PATCH", &format!("/jobs/{job}?mode=cancel"), b"").status, 202);
                None
            }
        };
        let end = if stop { "FINISHED" } else { "CANCELED" };
        wait_for("the job to end", || get_json(at, &job_path("status"))["status"] == end);
        let tasks = get_json(at, &format!("/jobs/{job}"))["vertices"][0]["tasks"].clone();
        assert_eq!(tasks[end], 1, "{tasks}");
        let checkpoints = cluster.directory.path().join("checkpoints").join(&job);
        assert_eq!(retained().is_empty(), !is_retained, "{retention}, {end}");
        match retained().last() {
            Some(last) => assert!(checkpoints.join(format!("chk-{last}/_metadata")).is_file()),
            None => wait_for("the checkpoints to be deleted", || !checkpoints.exists()),
        }
        assert!(
            savepoint.is_none_or(|path| read_state(&path).is_ok()),
            "the savepoint should outlive the job"
        );
    }
}

#[test]
fn invalid_savepoint_requests_are_rejected() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::start(&cluster, "jm");
    let at = served.address();
    served.wait_for_leadership();
    let _worker = cluster.task_manager("a", 2);
    let job = submit(at, None, "numbers", 1).json()["jobid"].as_str().unwrap().to_owned();
    wait_for_tasks(at, &job);

    let unknown = "0123456789abcdef0123456789abcdef";
    let savepoints = format!("/jobs/{job}/savepoints");
    let refused = |path: &str, body: Value| {
        let response = post(at, path, &body);
        (response.status, response.error())
    };

    let (status, error) = refused(&savepoints, json!({}));
    assert_eq!((status, error.contains("savepoint-dir] is not set")), (400, true), "{error}");
    let (status, error) = refused(&savepoints, json!({ "target-directory": "relative" }));
    assert_eq!((status, error.contains("absolute")), (400, true), "{error}");
    let (status, error) = refused(&savepoints, json!({ "target-directory": "oss://host/x" }));
    assert_eq!((status, error.contains("local")), (400, true), "{error}");
    assert_eq!(refused(&savepoints, json!({ "target-directory": 3 })).0, 400);
    assert_eq!(refused(&savepoints, json!({ "target-directory": "/x", "triggerId": "y" })).0, 400);
    assert_eq!(refused(&format!("/jobs/{unknown}/stop"), json!({ "targetDirectory": "/x" })).0, 404);
    assert_eq!(refused("/savepoint-disposal", json!({})).0, 400);

    for path in [format!("{savepoints}/{unknown}"), format!("/jobs/{job}/checkpoints/{unknown}")] {
        assert_eq!(get(at, &path).status, 404);
    }
    assert_eq!(get(at, &format!("/savepoint-disposal/{unknown}")).status, 404);
    for path in
        ["/savepoint-disposal/x".into(), format!("{savepoints}/x"), format!("/jobs/{job}/checkpoints/x")]
    {
        let response = get(at, &path);
        assert_eq!((response.status, response.error().contains("(triggerid)")), (400, true), "{response:?}");
    }

    assert_eq!(refused(&savepoints, json!({ "target-directory": "/x", "formatType": "ODD" })).0, 400);
    assert_eq!(refused(&format!("/jobs/{job}/checkpoints"), json!({ "checkpointType": "ODD" })).0, 400);

    // A savepoint to an unwritable directory fails, and the job keeps running.
    let file = cluster.directory.path().join("file");
    std::fs::write(&file, "").unwrap();
    let failed = run_operation(at, &savepoints, &savepoints, &json!({ "target-directory": file }));
    assert!(failed["failure-cause"]["stack-trace"].as_str().unwrap().contains("file"), "{failed}");
    assert_eq!(get_json(at, &format!("/jobs/{job}/status"))["status"], "RUNNING");

    // No job starts from a corrupt or incomplete savepoint.
    let savepoint = location(&run_operation(
        at,
        &savepoints,
        &savepoints,
        &json!({ "target-directory": cluster.directory.path() }),
    ));
    let is_state = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with("state-");
    let files = || std::fs::read_dir(&savepoint).unwrap().map(|entry| entry.unwrap().path());
    let state = files().filter(is_state).max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let manifest = savepoint.join("_metadata");

    let refused = |file: &Path, corrupt: &dyn Fn(&mut Vec<u8>), reason: &str| {
        let good = std::fs::read(file).unwrap();
        let mut bad = good.clone();
        corrupt(&mut bad);
        match bad.is_empty() {
            true => std::fs::remove_file(file).unwrap(),
            false => std::fs::write(file, &bad).unwrap(),
        }
        let response = submit_from_savepoint(at, None, &savepoint, "NO_CLAIM", 1);
        assert_eq!(
            (response.status, response.error().contains(reason)),
            (400, true),
            "{reason}: {response:?}"
        );
        std::fs::write(file, good).unwrap();
    };

    let flip = |bytes: &mut Vec<u8>| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    };

    refused(&state, &flip, "checksum");
    refused(&state, &|bytes| bytes.truncate(bytes.len() - 1), "truncated");
    refused(&state, &Vec::clear, "the file is missing");
    refused(&manifest, &flip, "corrupt");
    refused(&manifest, &|bytes| bytes.truncate(bytes.len() - 9), "the manifest");
    refused(&manifest, &Vec::clear, "no completed checkpoint");

    assert_eq!(
        get_json(at, "/jobs")["jobs"].as_array().unwrap().len(),
        1,
        "no job should start from a corrupt savepoint"
    );
    assert_eq!(get_json(at, &format!("/jobs/{job}/status"))["status"], "RUNNING");

    let nowhere = submit_from_savepoint(at, None, Path::new("/nowhere/at/all"), "NO_CLAIM", 1);
    assert_eq!(
        (nowhere.status, nowhere.error().contains("the directory does not exist")),
        (400, true),
        "{nowhere:?}"
    );
}
