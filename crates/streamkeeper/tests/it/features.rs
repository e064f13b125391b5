//! A program builds no more than its features ask for.

use std::process::Command;

/// The crates of this workspace that are built with some features of the facade.
fn built(features: &str) -> Vec<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "-p", "streamkeeper", "-e", "normal", "--prefix", "none"])
        .args(["--no-default-features", "--features", features])
        .env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let listed = String::from_utf8_lossy(&output.stdout);
    let ours = listed.lines().filter_map(|line| line.split(' ').next()?.strip_prefix("streamkeeper-"));
    let mut ours: Vec<String> = ours.map(str::to_owned).collect();
    ours.sort();
    ours.dedup();
    ours
}

#[test]
fn streams_need_neither_sql_nor_connectors_nor_the_keeper() {
    assert_eq!(
        built(""),
        ["arrow", "dataflow", "datastream", "derive", "files", "flink-savepoint", "net", "node", "text"]
    );
    let cluster = built("cluster");
    assert!(cluster.iter().any(|name| name == "keeper") && !cluster.iter().any(|name| name == "sql"));
}

#[test]
fn every_build_includes_s3() {
    for feature in ["", "s3", "connectors", "sql", "cluster", "cli"] {
        assert!(built(feature).iter().any(|name| name == "net"), "{feature}");
    }
}

#[test]
fn sql_does_not_build_the_keeper() {
    let sql = built("sql");
    assert!(
        sql.iter().any(|name| name == "zk-client") && !sql.iter().any(|name| name == "keeper"),
        "{sql:?}"
    );
}
