//! Tests of the `STATE_TTL` hint.

use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

const TABLES: &str = "
CREATE TABLE orders (id BIGINT, customer BIGINT, status STRING) WITH ('connector' = 'datagen');
CREATE TABLE items (id BIGINT, part BIGINT) WITH ('connector' = 'datagen');
CREATE TABLE customers (id BIGINT, name STRING) WITH ('connector' = 'datagen');
CREATE VIEW paid AS SELECT id, customer FROM orders WHERE status = 'paid';
CREATE VIEW pairs AS SELECT orders.id FROM orders JOIN items ON orders.id = items.id;
";

/// The TTL hint of each stateful operator of a query, or the error message.
fn ttl_hints_of(query: &str) -> String {
    let mut session = Session::new(config::new());
    let text = format!("{TABLES} EXPLAIN {query}");
    let mut result = Ok(StatementResult::Ok(String::new()));
    for statement in parse_script(&text).expect("valid SQL") {
        result = session.execute(&statement.node);
    }

    let text = match result {
        Ok(StatementResult::Text(text)) => text,
        Ok(other) => panic!("{other:?}"),
        Err(error) => return error.message,
    };

    let (_, plan) = text.split_once("== Optimized Physical Plan ==").expect("the heading");
    let (plan, _) = plan.split_once("\n\n").expect("the next heading");
    let is_stateful = |line: &&str| line.contains("Join(") || line.contains("Aggregate(");
    let hint_of = |line: &str| {
        let hint = line.split_once("STATE_TTL options:").and_then(|(_, hint)| hint.split_once(']'));
        hint.map_or("-", |(hint, _)| hint).to_owned()
    };
    plan.lines().filter(is_stateful).map(hint_of).collect::<Vec<_>>().join(" ")
}

#[test]
fn state_ttl_hint_sets_the_ttl_of_each_named_input() {
    let cases = [
        (
            "/*+ STATE_TTL('items' = '2d', 'orders' = '1d') */ * FROM orders JOIN items ON orders.id = items.id",
            "{LEFT=1 d, RIGHT=2 d}",
        ),
        ("/*+ STATE_TTL('i' = '0') */ * FROM orders o LEFT JOIN items i ON o.id = i.id", "{RIGHT=0 d}"),
        (
            "/*+ state_ttl('default_database.paid' = '1h') */ * FROM paid, customers c WHERE customer = c.id",
            "{LEFT=1 h}",
        ),
        // The result of a join has no name, so no hint can refer to it.
        (
            "/*+ STATE_TTL('o' = '1d', 'i' = '2d'), STATE_TTL('i' = '8d', 'c' = '3d') */ * FROM orders o \
             JOIN items i ON o.id = i.id JOIN customers c ON o.customer = c.id",
            "{RIGHT=3 d} {LEFT=1 d, RIGHT=2 d}",
        ),
        (
            "/*+ STATE_TTL('o' = '1d', 'o' = '2d') */ o.id, COUNT(*) FROM orders o JOIN items i ON o.id = i.id GROUP BY o.id",
            "- {LEFT=2 d}",
        ),
        (
            "/*+ STATE_TTL('orders' = '2d') */ status, COUNT(*) FROM orders WHERE id > 0 GROUP BY status",
            "{INPUT=2 d}",
        ),
        ("/*+ STATE_TTL('orders' = '2d') */ DISTINCT status FROM orders", "{INPUT=2 d}"),
        // A hint propagates neither into nor out of a subquery or view.
        (
            "/*+ STATE_TTL('orders' = '1d') */ orders.id FROM orders JOIN pairs ON orders.id = pairs.id",
            "{LEFT=1 d} -",
        ),
        (
            "/*+ STATE_TTL('t' = '2d') */ MAX(n) FROM (SELECT /*+ STATE_TTL('orders' = '4d') */ status, COUNT(*) AS n FROM orders \
             GROUP BY status) t GROUP BY status",
            "{INPUT=2 d} {INPUT=4 d}",
        ),
        // The query has no stateful operator.
        ("/*+ STATE_TTL('orders' = '2d') */ * FROM orders", ""),
        ("/*+ BROADCAST(orders) */ * FROM orders JOIN items ON orders.id = items.id", "-"),
    ];
    for (query, expected) in cases {
        assert_eq!(ttl_hints_of(&format!("SELECT {query}")), expected, "{query}");
    }
}

#[test]
fn invalid_state_ttl_hints_are_rejected() {
    let join = "* FROM orders JOIN items ON orders.id = items.id";
    let unknown = "The options of following hints cannot match the name of input tables or views: ";
    let cases = [
        ("'a' = '1d', 'orders' = '1d', 'b' = '1d'", join, format!("{unknown}`a, b` in `STATE_TTL`")),
        ("'items' = '1d'", "id FROM orders GROUP BY id", format!("{unknown}`items` in `STATE_TTL`")),
        ("'orders' = '1 light-year'", join, "Invalid STATE_TTL hint value '1 light-year'".into()),
        ("", join, "Invalid STATE_TTL hint, expecting at least one key-value options specified.".into()),
        ("orders", join, "Invalid STATE_TTL hint, only support key-value options".into()),
    ];
    for (options, query, expected) in cases {
        let message = ttl_hints_of(&format!("SELECT /*+ STATE_TTL({options}) */ {query}"));
        assert!(message.starts_with(&expected), "{options}: {message}");
    }
}
