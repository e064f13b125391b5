//! Tests of `sql/src/session/show.rs`.

use streamkeeper_sql::session::show::matches;
use streamkeeper_sql_parser::parser::ShowLike;

#[test]
fn show_like_patterns_follow_sql_like_semantics() {
    let like = |pattern: &str| ShowLike { negated: false, ignore_case: false, pattern: pattern.to_owned() };
    assert!(matches(&like("a%"), "abc") && matches(&like("%b_"), "abc") && matches(&like("%"), ""));
    assert!(!matches(&like("a_"), "abc") && !matches(&like("A%"), "abc"));
    assert!(matches(&ShowLike { ignore_case: true, ..like("A%") }, "abc"));
    assert!(!matches(&ShowLike { negated: true, ..like("a%") }, "abc"));
}
