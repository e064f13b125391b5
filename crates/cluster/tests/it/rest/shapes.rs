//! Responses must have the same field names and JSON types as Flink's, at every depth.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};
use streamkeeper_cluster::RestOptions;
use streamkeeper_cluster_common::logs::LogFiles;

use super::client::json as get_json;
use super::leader::{ServedJobManager, submit, wait_for_tasks};
use crate::jobs::numbers::TOTAL_NUMBERS;
use crate::jobs::{TestCluster, wait_for};

/// Objects with arbitrary keys, whose values all have the same shape.
const OBJECTS_WITH_ARBITRARY_KEYS: [&str; 4] = ["user-config", "failureLabels", "checkpoint tasks", "jobs"];

fn recordings_directory() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/flink-rest"))
}

fn read_recording(file: &str) -> String {
    std::fs::read_to_string(recordings_directory().join(file)).unwrap()
}

fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn is_map(json_path: &str, value: &Value) -> bool {
    let name = json_path.rsplit('.').next().unwrap_or_default();
    let ids = value.as_object().is_some_and(|fields| fields.keys().any(|key| key.len() == 32));
    OBJECTS_WITH_ARBITRARY_KEYS.contains(&name) || (name == "tasks" && ids)
}

/// Collects the paths at which `ours` differs from `flink`, each with the difference.
fn compare(json_path: &str, flink: &Value, ours: &Value, differences: &mut Vec<(String, String)>) {
    let mut differ = |json_path: &str, what: String| differences.push((json_path.to_owned(), what));
    match (flink, ours) {
        // A null in Flink's response has no shape to compare.
        (Value::Null, _) => {}
        (Value::Object(flink), Value::Object(ours)) if is_map(json_path, &json!(flink)) => {
            match (flink.values().next(), ours.values().next()) {
                (Some(flink), Some(ours)) => compare(&format!("{json_path}.*"), flink, ours, differences),
                (Some(_), None) => differ(&format!("{json_path}.*"), "nothing".into()),
                (None, _) => {}
            }
        }
        (Value::Object(flink), Value::Object(ours)) => {
            let at = |name: &str| {
                if json_path.is_empty() { name.to_owned() } else { format!("{json_path}.{name}") }
            };
            for name in ours.keys().filter(|name| !flink.contains_key(*name)) {
                differ(&at(name), "only ours".into());
            }
            for (name, flink) in flink {
                match ours.get(name) {
                    Some(ours) => compare(&at(name), flink, ours, differences),
                    None => differences.push((at(name), "missing".into())),
                }
            }
        }
        (Value::Array(flink), Value::Array(ours)) => {
            let json_path = format!("{json_path}[]");
            let with_same_class =
                |flink: &&Value| ours.iter().find(|ours| ours["className"] == flink["className"]);
            match (flink.first(), ours.first()) {
                (Some(first), Some(_)) if first.get("className").is_some() => {
                    for (flink, ours) in
                        flink.iter().filter_map(|flink| Some((flink, with_same_class(&flink)?)))
                    {
                        compare(&json_path, flink, ours, differences);
                    }
                }
                (Some(flink), Some(ours)) => compare(&json_path, flink, ours, differences),
                (Some(_), None) => differ(&json_path, "empty".into()),
                (None, _) => {}
            }
        }
        _ if json_type(flink) == json_type(ours) => {}
        _ => differ(json_path, format!("{} instead of {}", json_type(ours), json_type(flink))),
    }
}

/// Whether a path matches a pattern, in which `*` is a wildcard.
fn matches_pattern(pattern: &str, json_path: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = json_path.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let parts: Vec<&str> = parts.collect();
    for (index, part) in parts.iter().enumerate() {
        if index + 1 == parts.len() {
            return rest.ends_with(part);
        }
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.is_empty()
}

#[test]
fn responses_have_the_same_shape_as_flinks() {
    let cluster = TestCluster::start();
    let logs = cluster.directory.path().join("log");
    std::fs::create_dir(&logs).unwrap();
    std::fs::write(logs.join("jobmanager-0.log"), "a line\n").unwrap();
    let options = RestOptions {
        configuration: [("parallelism.default".to_owned(), "1".to_owned())].into(),
        log_files: Some(LogFiles::new(&logs, "jobmanager-0")),
        ..RestOptions::default()
    };

    let served = ServedJobManager::with_rest_options(&cluster, "jm", options);
    let at = served.address();
    served.wait_for_leadership();
    let worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 3);

    let job = submit(at, None, "numbers", 2).json()["jobid"].as_str().unwrap().to_owned();
    let details = wait_for_tasks(at, &job);

    let checkpoint =
        || get_json(at, &format!("/jobs/{job}/checkpoints"))["latest"]["completed"]["id"].as_u64();
    wait_for("checkpoints", || checkpoint().is_some_and(|id| id > 1));
    // Use the last vertex, because the source has no input metrics.
    let vertex = details["vertices"].as_array().unwrap().last().unwrap()["id"].as_str().unwrap().to_owned();
    wait_for("metrics", || {
        let process = &get_json(at, &format!("/taskmanagers/{}", worker.id()))["hardware"]["cpuCores"];
        let records = get_json(at, &format!("/jobs/{job}/vertices/{vertex}/metrics?get=0.numRecordsIn"));
        *process != json!(0) && records[0]["value"].is_string()
    });

    let path = |path: &str| {
        let path = path.replace("{JOBID}", &job).replace("{VERTEX1}", &vertex).replace("{TMID}", worker.id());
        path.replace("{CKPTID}", &checkpoint().unwrap().to_string())
    };
    let mut differences: BTreeSet<(String, String, String)> = BTreeSet::new();
    let mut compare_with_flink = |file: &str, ours: &Value| {
        let flink: Value = serde_json::from_str(&read_recording(file)).unwrap();
        let mut found = Vec::new();
        compare("", &flink, ours, &mut found);
        differences.extend(found.into_iter().map(|(json_path, what)| (file.to_owned(), json_path, what)));
    };
    for line in read_recording("requests.txt").lines() {
        let (file, request) = line.split_once(' ').unwrap();
        if !file.contains("__finished") {
            compare_with_flink(file, &get_json(at, &path(request)));
        }
    }
    cluster.numbers.allow(100 * TOTAL_NUMBERS);
    wait_for("the job to finish", || get_json(at, &format!("/jobs/{job}/status"))["status"] == "FINISHED");
    compare_with_flink("get_jobs_JOBID__finished.json", &get_json(at, &format!("/jobs/{job}")));

    let listed = read_recording("differences.txt");
    let listed: Vec<(&str, &str)> = listed
        .lines()
        .map(|line| line.split_once(' ').unwrap())
        .map(|(file, rest)| (file, rest.split(' ').next().unwrap()))
        .collect();
    let mut used: BTreeSet<(&str, &str)> = BTreeSet::new();
    differences.retain(|(differing_file, json_path, _)| {
        let expected_difference = listed
            .iter()
            .find(|(file, pattern)| file == differing_file && matches_pattern(pattern, json_path));
        used.extend(expected_difference);
        expected_difference.is_none()
    });
    assert!(differences.is_empty(), "not listed: {differences:#?}");
    let gone: Vec<_> = listed.iter().filter(|line| !used.contains(*line)).collect();
    assert!(gone.is_empty(), "listed, but not there: {gone:?}");
}

#[test]
fn shapes_are_compared_recursively() {
    let flink = json!({ "a": [{ "b": 1, "c": "x" }], "d": null, "user-config": { "k": "v" }, "e": {} });
    let mut found = Vec::new();
    compare(
        "",
        &flink,
        &json!({ "a": [{ "b": "1", "f": 2 }], "d": 3, "user-config": {}, "e": [] }),
        &mut found,
    );
    let differing_paths: Vec<&str> = found.iter().map(|(json_path, _)| json_path.as_str()).collect();
    assert_eq!(differing_paths, ["a[].f", "a[].b", "a[].c", "user-config.*", "e"]);
    assert!(
        matches_pattern("s.*.p*", "s.a.b.p99")
            && !matches_pattern("s.*.p*", "s.a.min")
            && matches_pattern("a.b", "a.b")
            && !matches_pattern("a", "a.b")
    );
}
