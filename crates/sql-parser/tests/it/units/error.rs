//! Tests of `sql-parser/src/error.rs`.

use sqlparser::tokenizer::Location as At;
use sqlparser::tokenizer::Span;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};

#[test]
fn carets_align_with_the_error_span_after_tabs_and_wide_characters() {
    let text = "SELECT 1;\n\tSELECT '日本', nope FROM t\n";
    let span = Span::new(At::new(2, 15), At::new(2, 19));
    let error = SqlError::validation("column `nope` does not exist", span);
    let expected = "x.sql:2:15: column `nope` does not exist\n   |\n 2 |     SELECT '日本', nope FROM t\n   |                    ^^^^";
    assert_eq!(error.render(text, Some("x.sql")), expected);
}

#[test]
fn long_line_is_truncated_around_the_error() {
    let text = format!("{}nope{}", "1, ".repeat(10_000), ", 2".repeat(10_000));
    let error = SqlError::validation("no such column", Span::new(At::new(1, 30_001), At::new(1, 30_005)));
    let rendered = error.render(&text, None);
    let lines: Vec<&str> = rendered.lines().collect();
    assert!(rendered.len() < 1_000, "{rendered}");
    assert_eq!(lines[2].find("nope"), lines[3].find("^^^^"), "{rendered}");
}

#[test]
fn secrets_are_redacted_in_rendered_errors() {
    let text = "SELECT 1;\nCREATE TABLE t WITH ('password' = 'hünter2', 'pin' nope, 'token' 'hunter3')";
    let nope = At::new(2, 52);
    let token = At::new(2, 66);

    let error = SqlError::parse("expected =, found nope", Span::new(nope, At::new(2, 56)));
    let rendered = error.render(text, None);
    let lines: Vec<&str> = rendered.lines().collect();
    assert!(!rendered.contains("nter"), "{rendered}");
    assert_eq!(lines[2].find("nope"), lines[3].find("^^^^"), "{rendered}");

    let error = SqlError::parse("expected =, found 'hunter3'", Span::new(token, At::new(2, 75)));
    let rendered = error.render(text, None);
    assert!(
        rendered.contains("found '******'") && rendered.ends_with(" ^^^^^^^^") && !rendered.contains("nter"),
        "{rendered}"
    );

    let error = SqlError::new(ErrorKind::Configuration, "a is no b: 'a'");
    assert_eq!(error.render("SET 'password' = 'a'", None), "a is no b: '******'");
}

#[test]
fn location_outside_the_text_does_not_panic() {
    let error = SqlError::parse("odd", Span::new(At::new(9, 9), At::new(9, 9)));
    assert_eq!(error.render("a", None), "9:9: odd");
    let error = SqlError::parse("odd", Span::new(At::new(1, 9), At::new(1, 9)));
    assert!(error.render("a", None).ends_with('^'));
}
