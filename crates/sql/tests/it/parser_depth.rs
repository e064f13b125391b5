//! Deeply nested statements fail with an error, never with a stack overflow. Accepted ones are processed on a
//! planner thread, as in a session.

use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_sql_parser::planning::bounded;

fn assert_rejected(what: &str, text: &str) {
    let error = parse_script(text).err().unwrap_or_else(|| panic!("{what} is accepted"));
    let _ = error.render(text, None);
}

/// Asserts that a statement can be parsed, printed, parsed again, compared and dropped.
fn assert_accepted(what: &str, text: &str) {
    let work = || {
        let first = parse_script(text).unwrap_or_else(|e| panic!("{what}: {e}"));
        let second =
            parse_script(&first[0].node.to_string()).unwrap_or_else(|e| panic!("{what}, printed: {e}"));
        assert!(first[0].node == second[0].node, "{what} changes");
    };
    bounded(work).unwrap_or_else(|e| panic!("{what}: {e}"));
}

fn nest(open: &str, inner: &str, close: &str, levels: usize) -> String {
    format!("{}{inner}{}", open.repeat(levels), close.repeat(levels))
}

#[test]
fn deep_nesting_is_an_error() {
    for levels in [100, 10_000] {
        for (open, inner, close) in [
            ("(", "1", ")"),
            ("(", "", ""),
            ("(SELECT ", "1", ")"),
            ("NOT ", "a", ""),
            ("- ", "a", ""),
            ("CAST(", "a", " AS INT)"),
            ("CASE WHEN ", "a", " THEN 1 END"),
            ("CASE (", "a", ""),
            ("f(", "a", ")"),
            ("JSON_VALUE(", "a", ", '$')"),
            ("ARRAY[", "a", "]"),
            ("MAP['k', ", "a", "]"),
            ("INTERVAL ", "'1' DAY", ""),
            ("EXISTS (SELECT ", "1", ")"),
            ("a IN (SELECT ", "1", ")"),
            ("EXTRACT(DAY FROM ", "a", ")"),
            ("TRIM(", "a", ")"),
            ("SUBSTRING(", "a", " FROM 1)"),
            ("POSITION(", "a", " IN b)"),
            ("FLOOR(", "a", " TO DAY)"),
            ("CAST(CASE (", "a", ""),
            ("{", "a", "}"),
            ("IF(a, ROW(", "a", "), b)"),
        ] {
            assert_rejected(
                &format!("{levels} x {open}"),
                &format!("SELECT {}", nest(open, inner, close, levels)),
            );
        }
        for (open, inner, close) in [
            ("(", "t", ")"),
            ("(SELECT * FROM ", "t", ")"),
            ("TABLE(f(TABLE ", "t", "))"),
            ("(t JOIN ", "u", " ON TRUE)"),
        ] {
            assert_rejected(
                &format!("{levels} x FROM {open}"),
                &format!("SELECT * FROM {}", nest(open, inner, close, levels)),
            );
        }
    }
}

#[test]
fn overlong_operator_chains_are_rejected() {
    for link in [
        " + 1",
        " || a",
        " IS NULL",
        "[1]",
        " = a",
        " BETWEEN 1 AND 2",
        " IN (1)",
        " UNION ALL SELECT 1",
        " LIKE 'x'",
        "(1)",
    ] {
        assert_rejected(link, &format!("SELECT a{}", link.repeat(20_000)));
    }
    assert_rejected("ORs", &format!("SELECT a{}", " OR a".repeat(100_001)));
}

#[test]
fn deep_types_are_an_error() {
    for levels in [40, 10_000] {
        for (open, inner, close) in
            [("ARRAY<", "INT", ">"), ("ROW<a ", "INT", ">"), ("MAP<INT, ", "INT", ">"), ("", "INT", " ARRAY")]
        {
            let data_type = nest(open, inner, close, levels);
            assert_rejected(open, &format!("CREATE TABLE t (a {data_type})"));
            assert_rejected(open, &format!("SELECT CAST(a AS {data_type})"));
        }
    }
}

#[test]
fn large_but_realistic_statements_are_accepted() {
    assert_accepted("400 ORs", &format!("SELECT a{} FROM t", " OR a = 1 AND b = 2".repeat(400)));
    assert_accepted("20,000 ORs", &format!("SELECT a{} FROM t", " OR a = 1 AND b = 2".repeat(20_000)));
    assert_accepted("600 additions", &format!("SELECT a{} FROM t", " + 1".repeat(600)));
    assert_accepted("20 brackets", &format!("SELECT {}", nest("(", "1", ")", 20)));
    assert_accepted("15 CASEs", &format!("SELECT {}", nest("CASE WHEN a THEN 1 ELSE ", "1", " END", 15)));
    assert_accepted("15 subqueries", &format!("SELECT * FROM {}", nest("(SELECT * FROM ", "t", ")", 15)));
    assert_accepted("30 calls", &format!("SELECT {}", nest("f(", "a", ")", 30)));
    assert_accepted("1,000 UNION ALLs", &format!("SELECT 1{}", " UNION ALL SELECT 1".repeat(1_000)));
    assert_accepted("20,000 values", &format!("SELECT a IN (1{})", ", -1".repeat(20_000)));
    assert_accepted("5,000 rows", &format!("INSERT INTO t VALUES (1, -1){}", ", (1, 2 + 3)".repeat(5_000)));
    let columns: Vec<String> = (0..2000).map(|i| format!("c{i} AS a + {i} * 2")).collect();
    assert_accepted("2,000 columns", &format!("CREATE TABLE t (a INT, {})", columns.join(", ")));
    assert_accepted("20 arrays", &format!("CREATE TABLE t (a {})", nest("ARRAY<", "INT", ">", 20)));
}
