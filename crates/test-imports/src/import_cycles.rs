//! Checks that no crate has an import cycle among files of different directories.
//!
//! A file may use the items that its ancestor modules define, as the parts of one large type do. To break a
//! cycle, move the items that both sides need into a file of their own.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::import_graph::{ImportGraph, import_graph, read_crate};

/// The cycles that remain, each as its crate and a file that it passes through. Do not add to this list.
const KNOWN_CYCLES: &[(&str, &str)] = &[
    // The function tables, type inference and evaluation are mutually recursive: a call is typed and compiled
    // through its table entry, and an entry may coerce or fold its arguments, or expand to other calls.
    ("sql-expr", "expr/infer.rs"),
];

#[test]
fn no_import_cycle_spans_directories() {
    let mut report = String::new();
    let mut unmatched = KNOWN_CYCLES.to_vec();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap() {
        let directory = entry.unwrap().path();
        if !directory.join("Cargo.toml").exists() {
            continue;
        }

        let name = directory.file_name().unwrap().to_str().unwrap();
        let graph = read_crate(&directory.join("src"));
        for cycle in cycles_across_directories(&graph) {
            let known = unmatched.iter().position(|(owner, file)| *owner == name && cycle.contains(file));
            if let Some(index) = known {
                unmatched.remove(index);
            } else {
                report += &format!("\nan import cycle in `{name}`:\n{}", describe(&graph, &cycle));
            }
        }
    }
    assert!(report.is_empty(), "{report}");
    assert!(
        unmatched.is_empty(),
        "these cycles no longer exist; remove them from KNOWN_CYCLES: {unmatched:?}"
    );
}

#[test]
fn cycle_is_found_through_every_form_of_path_but_only_in_product_code() {
    let cases = [
        ("use crate::top::Top;", true),
        ("use crate::{dir::Parent, top::{self, Top as Other}};", true),
        ("use super::super::top::*;", true),
        ("use crate::Top;", true),
        ("use crate::top as up; fn f(_: up::Top) {}", true),
        ("pub use crate::Top; fn f(_: Top) {}", true),
        ("mod inline { fn f<'a>(_: &'a crate::Top) {} }", true),
        (r#"fn f() { g('"', '\'', "\\", 0..crate::top::MAX); }"#, true),
        ("#[cfg(test)] mod tests; use crate::Top;", true),
        ("#[cfg(test)] mod tests { use crate::Top; }", false),
        ("pub use crate::Top;", false),
        ("use super::Parent;", false),
        ("use super::sibling::Sibling;", false),
        ("/// [`crate::Top`]\n/* crate::Top */", false),
        (r##"fn f() { g("\" crate::Top", r#"" crate::Top"#); }"##, false),
    ];
    for (leaf, has_cycle) in cases {
        let graph = import_graph(&|file| {
            let source = match file {
                "lib.rs" => "mod dir; mod top; pub use top::Top;",
                "top.rs" => "use crate::dir::Leaf;",
                "dir.rs" => "mod leaf; mod sibling; pub use self::leaf::Leaf; struct Parent(Leaf);",
                "dir/sibling.rs" => "use super::Leaf;",
                "dir/leaf.rs" => leaf,
                _ => return None,
            };
            Some(source.to_owned())
        });
        assert_eq!(cycles_across_directories(&graph).len(), usize::from(has_cycle), "{leaf}");
    }
}

/// The groups of files that all use each other, directly or not, and are not in one directory.
fn cycles_across_directories(graph: &ImportGraph) -> BTreeSet<BTreeSet<&str>> {
    let closures: Vec<_> = graph.keys().map(|file| (file.as_str(), reachable_files(graph, file))).collect();

    let mut cycles = BTreeSet::new();
    for (file, reachable) in &closures {
        let members =
            closures.iter().filter(|(other, back)| reachable.contains(other) && back.contains(file));
        let cycle: BTreeSet<&str> = members.map(|(other, _)| *other).collect();
        if cycle.iter().any(|other| Path::new(other).parent() != Path::new(file).parent()) {
            cycles.insert(cycle);
        }
    }
    cycles
}

fn reachable_files<'a>(graph: &'a ImportGraph, start: &'a str) -> BTreeSet<&'a str> {
    let mut reachable = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(file) = pending.pop() {
        for used in graph[file].keys() {
            if !is_ancestor(used, file) && reachable.insert(used.as_str()) {
                pending.push(used);
            }
        }
    }
    reachable
}

fn is_ancestor(ancestor: &str, file: &str) -> bool {
    let module = ancestor.trim_end_matches(".rs").trim_end_matches("/mod");
    matches!(module, "lib" | "main") || Path::new(file).starts_with(module)
}

/// Lists the imports that form a cycle, one line for each pair of files.
fn describe(graph: &ImportGraph, cycle: &BTreeSet<&str>) -> String {
    let mut lines = String::new();
    for file in cycle {
        for (used, names) in &graph[*file] {
            if cycle.contains(used.as_str()) && !is_ancestor(used, file) {
                lines += &format!("  {file} uses {names:?} from {used}\n");
            }
        }
    }
    lines
}
