//! Job specs and catalogs store SQL text, so the SQL that a release accepted can still be planned.

use std::path::Path;

use streamkeeper_sql::config;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::{parse_script, parse_statement};

/// Returns the lines of the file `name` from every release's directory.
fn released_lines(name: &str) -> Vec<String> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let directories = std::fs::read_dir(releases)
        .expect("directory should be readable")
        .map(|entry| entry.expect("directory entry should be readable"));
    let lists = directories.map(|entry| entry.path().join(name)).filter(|path| path.is_file());
    let lines: Vec<String> = lists
        .flat_map(|path| {
            let text = std::fs::read_to_string(path).expect("file should be readable");
            text.lines().map(str::to_owned).collect::<Vec<_>>()
        })
        .collect();
    assert!(!lines.is_empty(), "no release has a {name}");
    lines
}

#[test]
fn released_expressions_and_statements_can_still_be_planned() {
    let plan = |expressions: &[String]| {
        let statement = parse_statement(&format!("SELECT {}", expressions.join(", ")))?;
        Session::new(config::new()).execute(&statement.node).map(drop)
    };
    let mut rejected = Vec::new();
    for chunk in released_lines("expressions.txt").chunks(50).filter(|chunk| plan(chunk).is_err()) {
        let errors = chunk.chunks(1).filter_map(|one| Some(format!("{}: {}", one[0], plan(one).err()?)));
        rejected.extend(errors);
    }
    assert!(rejected.is_empty(), "{}", rejected.join("\n"));
    let text = released_lines("program.sql").join("\n");
    let mut session = Session::new(config::new());
    for statement in parse_script(&text).unwrap_or_else(|error| panic!("{}", error.render(&text, None))) {
        if let Err(error) = session.execute(&statement.node) {
            panic!("{}", error.render(&text, None));
        }
    }
}
