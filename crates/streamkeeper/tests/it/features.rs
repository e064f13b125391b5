//! Each Cargo feature builds only the crates that it needs.

use std::process::Command;

/// The workspace crates that are built when only `features` of the `streamkeeper` crate are enabled.
fn crates_built_with(features: &str) -> Vec<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "-p", "streamkeeper", "-e", "normal", "--prefix", "none"])
        .args(["--no-default-features", "--features", features])
        .env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("process should run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let listed = String::from_utf8_lossy(&output.stdout);
    let crates = listed.lines().filter_map(|line| line.split(' ').next()?.strip_prefix("streamkeeper-"));
    let mut crates: Vec<String> = crates.map(str::to_owned).collect();
    crates.sort();
    crates.dedup();
    crates
}

#[test]
fn datastream_build_excludes_sql_connectors_and_the_keeper() {
    assert_eq!(
        crates_built_with(""),
        [
            "arrow",
            "dataflow",
            "datastream",
            "derive",
            "diagnostics",
            "files",
            "flink-savepoint",
            "kerberos",
            "net",
            "node",
            "start",
            "text"
        ]
    );
    let cluster = crates_built_with("cluster");
    assert!(cluster.iter().any(|name| name == "keeper") && !cluster.iter().any(|name| name == "sql"));
}

#[test]
fn every_build_includes_s3() {
    for feature in ["", "connectors", "sql", "cluster", "cli"] {
        assert!(crates_built_with(feature).iter().any(|name| name == "net"), "{feature}");
    }
}

#[test]
fn sql_does_not_build_the_keeper() {
    let sql = crates_built_with("sql");
    assert!(
        sql.iter().any(|name| name == "zk-client") && !sql.iter().any(|name| name == "keeper"),
        "{sql:?}"
    );
}
