//! Tests of `postgres/src/lexer.rs`.

use streamkeeper_postgres::lexer::statements;

#[test]
fn semicolon_ends_a_statement_only_outside_quotes_comments_and_statement_sets() {
    let all = [
        r#"SELECT 'a;''b', "b;""c", `c;`, E'\';', $x$;$$;$x$, $1 /* ; /* ; */ ; */ + é"#,
        "BEGIN STATEMENT SET",
        "EXECUTE STATEMENT SET BEGIN INSERT INTO a SELECT CASE WHEN b THEN 1 END; INSERT INTO b VALUES (1); END",
        "SELECT 'open; to the end",
    ];
    assert_eq!(statements(&all.join(" ;; -- nothing;\n")), all);
    assert!(statements(" ; /* */ ").is_empty());
}
