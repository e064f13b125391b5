//! A word that Flink does not reserve is an ordinary name in every position.
//!
//! `non_reserved_words.txt` lists Flink 2.3's non-reserved keywords, and the keywords of `sqlparser` and of our
//! grammar that are plain identifiers in Flink. Each replaces `@` in each line of `name_positions.sql`.

use std::collections::BTreeMap;

use streamkeeper_sql_parser::parser::parse_statement;
use streamkeeper_sql_parser::planning::bounded;

/// The start of a position, and the words that are keywords there.
const KEYWORD_POSITIONS: &[(&str, &[&str])] = &[
    ("DESCRIBE @", &["CATALOG", "CONNECTION", "DATABASE", "JOB", "MODEL"]),
    ("USE @", &["CATALOG"]),
    ("SELECT @[1]", &["MAP"]),
    // Flink accepts these as aliases. They are rejected on purpose, since they look like join types.
    ("SELECT a FROM t @ JOIN", &["ANTI", "ASOF", "SEMI"]),
];

fn syntax_tree(position: &str, name: &str) -> Result<String, String> {
    let parsed = parse_statement(&position.replace('@', name));
    parsed.map(|statement| format!("{:?}", statement.node)).map_err(|error| error.message)
}

fn failures_in(position: &str) -> Vec<String> {
    let mut failures = Vec::new();
    let mut trees_by_length = BTreeMap::new();
    for word in include_str!("non_reserved_words.txt").split_whitespace() {
        if KEYWORD_POSITIONS.iter().any(|(start, words)| position.starts_with(start) && words.contains(&word))
        {
            continue;
        }

        // An ordinary name of the same length gives the same source locations.
        let ordinary = "ж".repeat(word.len());
        let tree = trees_by_length
            .entry(word.len())
            .or_insert_with(|| syntax_tree(position, &ordinary).expect(position));

        let name = word.to_lowercase();
        match syntax_tree(position, &name) {
            Ok(found) if found == tree.replace(&ordinary, &name) => {}
            Ok(_) => failures.push(format!("{word} in {position}: it is not parsed as a name")),
            Err(reason) => failures.push(format!("{word} in {position}: {reason}")),
        }
    }
    failures
}

#[test]
fn non_reserved_words_parse_like_other_names() {
    let positions = include_str!("name_positions.sql").lines();
    let failures: Vec<String> = bounded(|| positions.flat_map(failures_in).collect()).unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
