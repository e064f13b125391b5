//! Parses the writes that the binlog has as statements instead of rows. Does no I/O.

use std::collections::BTreeSet;

use super::harmless::{is_known_definition, leading_keywords};
use super::progress::Name;
use super::statements::Statement;
use super::tokenizer::TokenCursor;

/// A longer token cannot be a name.
const MAX_NAME_BYTES: usize = 256;

/// A statement that may have changed rows, typically from a session whose `binlog_format` is not ROW.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StatementWrite {
    Dml(Dml),
    /// Any other statement, with its first keywords.
    Unlisted(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Dml {
    /// A superset of the tables and views that the statement writes itself. It may also contain aliases.
    pub(super) targets: Vec<Name>,
    /// A superset of the tables, views and stored functions that the statement names.
    pub(super) names: BTreeSet<Name>,
    /// Whether the statement creates its target, which therefore has no triggers.
    pub(super) creates_target: bool,
}

impl StatementWrite {
    /// `None` for DDL without a query, and for harmless commands.
    pub(super) fn parse(statement: &Statement<'_>) -> Option<Self> {
        let words = statement.words();
        let created = table_filled_by_query(statement, words);
        if created.is_none() && is_known_definition(words) {
            return None;
        }

        let creates_target = created.is_some();
        let targets = created.map(|name| vec![name]).or_else(|| dml_targets(statement, words));
        Some(match targets.filter(|targets| !targets.is_empty()) {
            Some(targets) => Self::Dml(Dml { targets, names: all_names(statement, words), creates_target }),
            None => Self::Unlisted(leading_keywords(words)),
        })
    }
}

/// The table of a CREATE TABLE with a query. In row format, the server logs the statement without its query.
fn table_filled_by_query(statement: &Statement<'_>, mut words: TokenCursor<'_>) -> Option<Name> {
    words.take_any(&["CREATE OR REPLACE", "CREATE"]).then_some(())?;
    words.take("TEMPORARY");
    words.take("TABLE").then_some(())?;
    words.take("IF NOT EXISTS");
    let name = statement.parse_table_name(&mut words)?;

    let starts_query = |mut rest: TokenCursor<'_>| {
        !rest.take_any(&["VALUES IN", "VALUES LESS"]) && rest.take_any(&["SELECT", "TABLE", "VALUES"])
    };
    words.suffixes().any(starts_query).then_some(name)
}

fn dml_targets(statement: &Statement<'_>, mut words: TokenCursor<'_>) -> Option<Vec<Name>> {
    const MODIFIERS: &[&str] = &["DELAYED", "FROM", "HIGH_PRIORITY", "IGNORE", "INTO", "LOW_PRIORITY"];

    if words.take_any(&["INSERT", "REPLACE"]) {
        while words.take_any(MODIFIERS) {}
        return Some(vec![statement.parse_table_name(&mut words)?]);
    }
    if words.take("LOAD") {
        return Some(vec![statement.parse_table_name(&mut words.after("INTO TABLE")?)?]);
    }
    if words.take("WITH") {
        while !{ words }.take_any(&["UPDATE", "DELETE"]) && words.skip() {}
    }
    words.take_any(&["UPDATE", "DELETE"]).then_some(())?;

    // Any table of a join can be written, also one in parentheses.
    let mut targets = Vec::new();
    while !words.0.is_empty() && !words.take_any(&["SET", "WHERE"]) {
        if let Some(inner) = words.take_parenthesized() {
            targets.extend(all_names(statement, inner));
        } else if !words.take_any(MODIFIERS) {
            match statement.parse_table_name(&mut words) {
                Some(name) => targets.push(name),
                None if { words }.take_symbol('(') => {}
                None => _ = words.skip(),
            }
        }
    }
    Some(targets)
}

/// Each word as a name in the default database, and each qualified name.
fn all_names(statement: &Statement<'_>, words: TokenCursor<'_>) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for rest in words.suffixes() {
        if let Some(word) = { rest }.name().filter(|word| word.len() <= MAX_NAME_BYTES) {
            names.insert(statement.name_in(statement.database, word));
            names.extend(statement.parse_table_name(&mut { rest }));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::super::statements::tests::statement;
    use super::*;

    fn targets(text: &str) -> Vec<String> {
        match StatementWrite::parse(&statement(text)) {
            Some(StatementWrite::Dml(dml)) => dml.targets.iter().map(Name::to_string).collect(),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn written_table_is_among_the_targets() {
        for text in [
            "UPDATE t SET a = 1",
            "UPDATE other JOIN (more, shop.t) ON TRUE SET a = 1",
            "SET STATEMENT max_statement_time = 1 FOR INSERT IGNORE INTO `shop`.`t` (a) VALUES (1)",
            "WITH a AS (SELECT 1 FOR UPDATE), b AS (SELECT 1 WHERE TRUE) DELETE FROM t",
            "LOAD DATA INFILE 'file' REPLACE INTO TABLE t",
            "CREATE TABLE t (a int) AS VALUES (1)",
        ] {
            assert!(targets(text).contains(&"shop.t".to_owned()), "{text}");
        }
    }

    #[test]
    fn table_that_is_only_read_is_no_target() {
        for text in [
            "REPLACE INTO other (t) SELECT a FROM t",
            "UPDATE other SET t = 1",
            "DELETE FROM other WHERE a IN (SELECT a FROM t)",
            "CREATE TEMPORARY TABLE other SELECT * FROM t",
        ] {
            assert_eq!(targets(text), ["shop.other"], "{text}");
        }
    }

    #[test]
    fn only_listed_statements_are_no_writes() {
        for text in ["SELECT `shop`.`f`()", "ANALYZE UPDATE t SET a = 1", "DROP NOVELTY t"] {
            let write = StatementWrite::parse(&statement(text));
            assert!(matches!(write, Some(StatementWrite::Unlisted(_))), "{text}");
        }
        for text in [
            "# a comment",
            "ANALYZE TABLE t",
            "CREATE DEFINER = `a`@`b` TRIGGER r AFTER INSERT ON o FOR EACH ROW DELETE FROM t",
            "CREATE TABLE t (a int) PARTITION BY LIST (a) (PARTITION p VALUES IN (1))",
            "DROP /*!40005 TEMPORARY */ TABLE IF EXISTS t",
        ] {
            assert_eq!(StatementWrite::parse(&statement(text)), None, "{text}");
        }
    }
}
