//! Tests of `postgres/src/literals.rs`.

use streamkeeper_postgres::lexer;
use streamkeeper_postgres::literals::Parameterized;

fn parameterized(text: &str) -> String {
    let query = Parameterized::of(text, &lexer::tokens(text).collect::<Vec<_>>(), &[]);
    let literals: Vec<_> = query.literals.into_iter().flatten().collect();
    format!("{} {literals:?}", query.key.text.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[test]
fn compared_literals_become_parameters() {
    assert_eq!(
        parameterized("a=-5 AND b<'it''s'OR c>1.5"),
        r#"a= $1 AND b< $2 OR c> $3 ["-5", "it's", "1.5"]"#
    );
    assert_eq!(parameterized("a IN (1, 2, b, 3)"), r#"a IN ( $1 , $2 , b, 3) ["1", "2"]"#);
    assert_eq!(parameterized("a BETWEEN 1 AND 2 AND 3"), r#"a BETWEEN $1 AND $2 AND 3 ["1", "2"]"#);
    assert_eq!(parameterized("ORDER BY a = 1, 2"), r#"ORDER BY a = $1 , 2 ["1"]"#);
}

#[test]
fn other_literals_remain() {
    for text in [
        "a = 1 + b",
        "a = -1::text",
        "a = 'x '",
        "a = date '2024-01-01' LIMIT 1",
        "a = 1e3",
        "a = 1 OR b = $1",
    ] {
        assert_eq!(parameterized(text), format!("{text} []"));
    }
}
