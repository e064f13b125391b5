//! Checks that the planner knows connectors and functions only by their capabilities.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use streamkeeper_connectors::registry::all_names;
use streamkeeper_sql_expr::expr::functions::lookup;

const PLANNER_DIRECTORIES: [&str; 4] =
    ["sql-planner/src", "sql/src/analysis", "sql/src/optimizer", "sql/src/physical"];

/// Function names that are also SQL syntax: the constructs from which rewrites build expressions, as they do
/// from operators, and the join kinds.
const SYNTAX: [&str; 7] = ["ARRAY", "CASE", "COALESCE", "FIELD", "ROW", "LEFT", "RIGHT"];

fn crates_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| rust_files(&entry.unwrap().path())).collect(),
        Err(_) => Vec::from_iter((path.extension() == Some("rs".as_ref())).then(|| path.to_owned())),
    }
}

/// The texts between adjacent double quotes, outside of comments and inline tests. They include all string
/// literals that are a single word.
fn quoted_texts(source: &str) -> Vec<&str> {
    let lines = source.lines().take_while(|line| *line != "mod tests {");
    let code = lines.filter(|line| !line.trim_start().starts_with("//"));
    code.flat_map(|line| line.split('"').skip(1)).collect()
}

/// Lists the planner's string literals that match a predicate, each after its file.
fn literals_in_planner(predicate: impl Fn(&str) -> bool) -> Vec<String> {
    let root = crates_directory();
    let mut found = Vec::new();
    for directory in PLANNER_DIRECTORIES {
        let files = rust_files(&root.join(directory));
        assert!(!files.is_empty(), "{directory} has moved");

        for file in files {
            let source = fs::read_to_string(&file).unwrap();
            let path = file.strip_prefix(&root).unwrap().display();
            for text in quoted_texts(&source).into_iter().filter(|text| predicate(text)) {
                found.push(format!("{path}: {text}"));
            }
        }
    }
    found
}

#[test]
fn planner_names_no_connector() {
    // Also match the parts of names, such as `elasticsearch` and `-cdc`. Two of them have other meanings.
    let (names, _) = all_names();
    let mut words: BTreeSet<&str> = names.iter().flat_map(|name| name.split('-')).collect();
    words.retain(|word| word.len() > 1 && !["upsert", "postgres"].contains(word));
    words.extend(names);

    let found = literals_in_planner(|text| words.contains(text.trim_matches('-')));
    assert!(found.is_empty(), "declare a field of `Capabilities` instead: {found:#?}");
}

#[test]
fn planner_names_no_function_after_binding() {
    let mut found = literals_in_planner(|text| lookup(text).is_some() && !SYNTAX.contains(&text));
    // The binder translates syntax into calls, so it needs their names.
    found.retain(|literal| !literal.starts_with("sql-planner/src/binder/"));
    assert!(found.is_empty(), "declare a capability in the function's table entry instead: {found:#?}");
}

#[test]
fn literal_scan_skips_comments_and_tests() {
    let texts = quoted_texts("f('\"', \"a\") // \n  // \"b\"\nmod tests {\n\"c\"");
    assert_eq!(["a", "b", "c"].map(|text| texts.contains(&text)), [true, false, false]);
}
