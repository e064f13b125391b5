//! Checks that crates do not depend on the implementations that they abstract.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The workspace crates that a crate needs to build, directly or not.
fn dependencies(name: &str) -> BTreeSet<String> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut found = BTreeSet::new();
    let mut pending = vec![name.to_owned()];
    while let Some(name) = pending.pop() {
        let manifest = fs::read_to_string(crates.join(name).join("Cargo.toml")).unwrap();
        let sections = manifest.split("\n[").filter(|section| section.starts_with("dependencies]"));
        for line in sections.flat_map(str::lines) {
            let Some(entry) = line.strip_prefix("streamkeeper-") else { continue };
            let dependency = entry.split(['.', ' ']).next().unwrap();
            if found.insert(dependency.to_owned()) {
                pending.push(dependency.to_owned());
            }
        }
    }
    found
}

#[test]
fn crates_do_not_depend_on_implementations() {
    for (name, forbidden) in [
        ("cluster", "sql-parser"),
        ("dataflow", "queryable"),
        ("dataflow", "start"),
        ("sql-parser", "dataflow"),
        ("sql-planner", "connectors"),
        ("sql-planner", "flink-connectors"),
        ("sql-planner", "sql-operators"),
        ("sql-operators", "connectors"),
        ("sql-operators", "sql-planner"),
    ] {
        assert!(!dependencies(name).contains(forbidden), "`{name}` depends on `{forbidden}`");
        assert!(dependencies("postgres").contains(forbidden), "the scan misses `{forbidden}`");
    }
}
