//! Summarizes a statement for the audit log and for permission errors.
//!
//! Invariant: a summary has no values, options or queries, because those may be secret.

use super::scan::{Kind, pieces};

/// Keywords that follow the name of a statement's object, and thus end the summary.
const END_KEYWORDS: [&str; 12] = [
    "as",
    "comment",
    "default",
    "is",
    "like",
    "partition",
    "postgres",
    "select",
    "using",
    "values",
    "where",
    "with",
];

/// Keywords after which a string names the statement's object.
const NAMING_KEYWORDS: [&str; 5] = ["jar", "job", "plan", "reset", "set"];

const MAX_TOKENS: usize = 16;

/// The leading keywords of a statement and the name of its object, such as `DROP VIEW payroll`.
pub(super) fn summary(text: &str) -> String {
    // Writes and DDL in the PostgreSQL dialect are wrapped in a string literal, so summarize the literal's content.
    let wrapped = text.strip_prefix("EXECUTE POSTGRES '").or(text.strip_prefix("CALL POSTGRES '"));
    let text = wrapped.unwrap_or(text);
    let mut summary = String::new();
    let mut expects_string = false;
    for token in pieces(text).filter(|token| token.kind != Kind::Comment).take(MAX_TOKENS) {
        let is_included = match token.kind {
            Kind::Word if summary.is_empty() && token.is("comment") => true,
            Kind::Word => !END_KEYWORDS.iter().any(|keyword| token.is(keyword)),
            Kind::Quoted('\'') => expects_string,
            Kind::Quoted(_) => true,
            _ => token.text == ".",
        };
        if !is_included {
            break;
        }
        if !(summary.is_empty() || summary.ends_with('.') || token.text == ".") {
            summary.push(' ');
        }
        summary += token.text;
        expects_string = NAMING_KEYWORDS.iter().any(|keyword| token.is(keyword));
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_the_object_and_omits_values() {
        for (text, expected) in [
            ("/* why */ DROP  VIEW db . `pay roll`", "DROP VIEW db.`pay roll`"),
            ("CREATE TABLE t (a INT) WITH ('password' = 'x')", "CREATE TABLE t"),
            ("INSERT INTO t VALUES ('x')", "INSERT INTO t"),
            ("ALTER TABLE t SET ('password' = 'x')", "ALTER TABLE t SET"),
            ("SET 'my.password' = 'x'", "SET 'my.password'"),
            ("SET 'my.password' 'x'", "SET 'my.password'"),
            ("ADD JAR '/a.jar'", "ADD JAR '/a.jar'"),
        ] {
            assert_eq!(summary(text), expected);
        }
    }
}
