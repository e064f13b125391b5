//! Checks the module layering of `dataflow`, `connectors` and the SQL crates: no module imports from a higher
//! layer.
//!
//! Each list names all top-level modules of a crate, from the lowest layer up. A module may use the modules of
//! earlier entries. Modules that share an entry may use each other. Comments and inline unit tests are
//! not checked.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::import_graph::crate_paths;

const PARSER: &[&str] = &["error", "planning", "parser"];

const EXPR: &[&str] = &[
    "work",
    "batch_size",
    "gather",
    "integer_columns",
    "models",
    // An expression can call a UDF, and a UDF types and casts its argument expressions.
    "expr udf",
    "spec",
    "aggregate_capabilities",
    "pattern",
    "shape",
];

const PLANNER: &[&str] = &["catalog", "plan", "optimizer", "binder"];

const SQL: &[&str] = &[
    "local_tables",
    "session_rows",
    "planner_config",
    "analysis",
    "optimizer",
    "physical",
    "explain",
    "config",
    "session",
];

const CONNECTORS: &[&str] = &[
    // Shared by several connectors.
    "at_least_once",
    "buffered_rows",
    "column_types",
    "flush_size",
    "rate_limit",
    "spool",
    "full_cache",
    "sigv4",
    "slot_names",
    "split_queue",
    "statistics",
    "upsert",
    // The connectors.
    "blackhole",
    "datagen",
    "db",
    "elasticsearch",
    "faker",
    "filesystem",
    "http",
    "iceberg",
    "kafka",
    "print",
    "zookeeper",
    // The list of connectors, and its public entry points.
    "registry",
    "secrets",
    "catalog",
    "change_logs",
    "table",
    "connections",
    "probe",
    "resnapshot",
    "resolution",
];

const DATAFLOW: &[&str] = &[
    "base",
    "data",
    "spill",
    "transport",
    "monitoring",
    "snapshot",
    "api",
    "backend",
    "processing",
    "task",
    "graph",
    "checkpoint",
    "executor",
    "restart",
    "config",
    "job",
];

#[test]
fn dataflow_has_no_backward_imports() {
    assert_eq!(violations("dataflow", DATAFLOW), BTreeSet::new());
}

#[test]
fn sql_has_no_backward_imports() {
    assert_eq!(violations("sql-parser", PARSER), BTreeSet::new());
    assert_eq!(violations("sql-expr", EXPR), BTreeSet::new());
    assert_eq!(violations("sql-planner", PLANNER), BTreeSet::new());
    assert_eq!(violations("sql", SQL), BTreeSet::new());
}

#[test]
fn connectors_have_no_backward_imports() {
    assert_eq!(violations("connectors", CONNECTORS), BTreeSet::new());
}

#[test]
fn a_backward_import_is_reported() {
    let reversed: Vec<&str> = SQL.iter().rev().copied().collect();
    assert!(violations("sql", &reversed).contains("session/mod.rs uses `config`"));
}

#[test]
fn import_scan_reads_paths_and_use_groups_but_skips_comments() {
    let source = "use crate::{a::{self, X}, b,\n c::Y};\n/// See [`crate::d`].\nfn f() { crate::e::g() }";
    let paths: Vec<String> = crate_paths(source).iter().map(|path| path.join("::")).collect();
    assert_eq!(paths, ["a", "a::X", "b", "c::Y", "e::g"]);
}

/// Lists the imports from a higher layer, and the modules that are assigned to no layer.
fn violations(name: &str, layers: &[&str]) -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name).join("src");
    let mut violations = BTreeSet::new();
    for file in rust_files(&root) {
        let path = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let module = path.split(['/', '.']).next().unwrap();
        if module == "lib" {
            continue;
        }
        let Some(own_layer) = layer_of(path.trim_end_matches(".rs"), layers) else {
            violations.insert(format!("`{module}` has no layer: add it to the list in this test"));
            continue;
        };
        for used in crate_paths(&fs::read_to_string(&file).unwrap()) {
            // A name without a layer is a re-export of `lib.rs`, which is above all modules.
            if layer_of(&used.join("/"), layers).is_none_or(|used_layer| used_layer > own_layer) {
                violations.insert(format!("{path} uses `{}`", used[0]));
            }
        }
    }
    violations
}

/// The first layer that names the module at `path`, or one of its ancestors.
fn layer_of(path: &str, layers: &[&str]) -> Option<usize> {
    layers.iter().position(|entry| entry.split(' ').any(|name| Path::new(path).starts_with(name)))
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        fs::read_dir(path).unwrap().flat_map(|entry| rust_files(&entry.unwrap().path())).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        vec![path.to_owned()]
    } else {
        Vec::new()
    }
}
