//! Tests of `sql/src/session/definitions.rs`.

use std::collections::BTreeMap;

use streamkeeper_sql::config;
use streamkeeper_sql::session::Session;
use streamkeeper_sql::session::StatementResult;
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_sql_parser::parser::parse_statement;
use streamkeeper_sql_planner::catalog::{DEFAULT_DATABASE, Definition};

fn run(session: &mut Session, script: &str) -> Vec<StatementResult> {
    let statements = parse_script(script).expect("SQL");
    statements.iter().map(|statement| session.execute(&statement.node).expect("valid")).collect()
}

const OBJECTS: &str = "
    CREATE DATABASE `o'db` COMMENT 'it''s' WITH ('a' = 'b');
    CREATE TABLE a (
        id BIGINT NOT NULL, name VARCHAR(10) COMMENT 'a ''name''', at TIMESTAMP_LTZ(3), r ROW<x INT, y ARRAY<STRING>>,
        m MAP<STRING, DECIMAL(10, 2)>, twice AS id * 2, p AS PROCTIME(),
        WATERMARK FOR at AS at - INTERVAL '5' SECOND, PRIMARY KEY (id) NOT ENFORCED
    ) COMMENT 'c' WITH ('connector' = 'filesystem', 'path' = 'src', 'format' = 'json');
    CREATE VIEW v (n, x) COMMENT 'w' AS SELECT name, r.x FROM a WHERE id > 1 OR name LIKE 'it''s%';
    USE `o'db`;
    CREATE TABLE b (n STRING, x INT) WITH ('connector' = 'blackhole');
    CREATE VIEW u AS SELECT * FROM default_database.v;
    CREATE VIEW aa AS SELECT n FROM u";

#[test]
fn exported_definitions_round_trip_through_another_session() {
    let mut first = Session::new(config::new());
    run(&mut first, OBJECTS);
    let databases = first.databases();
    let definitions = first.definitions();
    assert_eq!(definitions.len(), 5);

    let mut second = Session::new(config::new());
    for (name, database) in &databases {
        second.define_database(name, database.clone());
    }
    let by_name = definitions.iter().map(|(name, definition)| (name.clone(), definition));
    assert!(second.define(by_name.clone(), |_| true).is_empty());
    assert_eq!(second.definitions(), definitions);

    second.forget_definitions();
    assert!(second.definitions().is_empty() && !second.databases().contains_key("o'db"));
    databases.iter().for_each(|(name, database)| second.define_database(name, database.clone()));
    assert!(second.define(by_name, |_| true).is_empty());
    assert_eq!((second.databases(), second.definitions()), (databases, definitions.clone()));

    // A script may recreate an identical table that another session has persisted.
    run(&mut second, "CREATE TABLE c (n INT) WITH ('connector' = 'blackhole')");
    let twice = parse_statement("CREATE TABLE c (n INT) WITH ('connector' = 'blackhole')").expect("valid");
    assert!(second.execute(&twice.node).is_err(), "creating a table twice in one session must fail");

    let stored = second.definitions();
    let mut third = Session::new(config::new());
    third.declare(
        stored.iter().filter(|(name, _)| name.1 == "c").map(|(name, stored)| (name.clone(), stored)),
    );
    run(&mut third, "CREATE TABLE c (n INT) WITH ('connector' = 'blackhole')");
    let another =
        parse_statement("CREATE TABLE c (n STRING) WITH ('connector' = 'blackhole')").expect("valid");
    assert!(third.execute(&another.node).is_err());

    assert_eq!(second.catalog().current().database, DEFAULT_DATABASE);
}

#[test]
fn job_definitions_include_only_its_transitive_dependencies() {
    let script = "CREATE TABLE not_needed (n STRING) WITH ('connector' = 'blackhole');
        CREATE TEMPORARY VIEW t AS SELECT n FROM aa UNION ALL SELECT n FROM u";
    let insert = "INSERT INTO b (n) SELECT n FROM t";

    let mut session = Session::new(config::new());
    let Some(StatementResult::Job(job)) = run(&mut session, &format!("{OBJECTS}; {script}; {insert}")).pop()
    else {
        panic!("a job")
    };

    let mut first_lines: Vec<&str> = job.definitions.iter().filter_map(|text| text.lines().next()).collect();
    first_lines.sort_unstable();
    let db = "`default_catalog`.`o'db`";
    let expected = [
        "CREATE DATABASE `o'db`".to_owned(),
        "CREATE TABLE `default_catalog`.`default_database`.`a` (".into(),
        format!("CREATE TABLE {db}.`b` ("),
        format!("CREATE TEMPORARY VIEW {db}.`t` ("),
        "CREATE VIEW `default_catalog`.`default_database`.`v` (".into(),
        format!("CREATE VIEW {db}.`aa` ("),
        format!("CREATE VIEW {db}.`u` ("),
    ];
    first_lines.retain(|head| !head.starts_with("USE"));
    assert_eq!(first_lines, expected);

    let text = format!("{}; {insert}", job.definitions.join(";\n"));
    let Some(StatementResult::Job(again)) = run(&mut Session::new(config::new()), &text).pop() else {
        panic!("the definitions did not produce a job: {text}")
    };
    assert_eq!(again.definitions, job.definitions);
}

#[test]
fn declared_definitions_are_parsed_lazily_and_exported_unchanged() {
    let definition = |is_view, statement: &str| Definition {
        is_view,
        statement: statement.into(),
        database: DEFAULT_DATABASE.into(),
    };
    let name = |name: &str| (DEFAULT_DATABASE.to_owned(), name.to_owned());
    let definitions = BTreeMap::from([
        (name("t"), definition(false, "create table t (a int) with ('connector' = 'datagen')")),
        (name("v"), definition(true, "create view v as select a from t")),
        (name("garbage"), definition(false, "CREATE TABLE garbage (")),
        (name("itself"), definition(true, "CREATE VIEW itself AS SELECT * FROM itself")),
    ]);

    let mut session = Session::new(config::new());
    session.declare(definitions.iter().map(|(name, definition)| (name.clone(), definition)));
    let execute = |session: &mut Session, statement: &str| {
        let statement = parse_script(statement).expect("SQL").remove(0);
        session.execute(&statement.node).map(drop).map_err(|error| error.message)
    };

    assert_eq!(execute(&mut session, "DESCRIBE v"), Ok(()));
    assert_eq!(session.definitions(), definitions, "parsing must not change the definitions");

    let error = execute(&mut session, "SELECT * FROM garbage").expect_err("the stored definition is invalid");
    assert!(error.contains("garbage") && error.contains("cannot be used"), "{error}");
    assert!(execute(&mut session, "SELECT * FROM itself").is_err());
    assert!(execute(&mut session, "CREATE TABLE v (a INT) WITH ('connector' = 'print')").is_err());

    assert_eq!(execute(&mut session, "ALTER TABLE t RENAME TO s"), Ok(()));
    assert_eq!(execute(&mut session, "DROP TABLE garbage"), Ok(()));
    let now = session.definitions();
    assert!(now[&name("s")].statement.contains("`s`") && !now.contains_key(&name("garbage")), "{now:?}");
    assert_eq!(now[&name("v")], definitions[&name("v")]);
    assert!(session.examine(&name("v"), true).is_ok(), "the view was parsed before its table was renamed");
}

#[test]
fn invalid_definitions_are_reported_and_a_view_may_precede_its_tables() {
    let definition = |is_view, statement: &str| Definition {
        is_view,
        statement: statement.into(),
        database: DEFAULT_DATABASE.into(),
    };
    let name = |name: &str| (DEFAULT_DATABASE.to_owned(), name.to_owned());
    let definitions = BTreeMap::from([
        (name("garbage"), definition(false, "CREATE TABLE garbage (")),
        (name("other"), definition(false, "CREATE TABLE another (a INT) WITH ('connector' = 'print')")),
        (name("kind"), definition(true, "CREATE TABLE kind (a INT) WITH ('connector' = 'print')")),
        (name("drop"), definition(false, "DROP TABLE drop")),
        (name("early"), definition(true, "CREATE VIEW early AS SELECT a FROM missing")),
        (name("checked"), definition(true, "CREATE VIEW checked AS SELECT a FROM missing")),
    ]);

    let mut session = Session::new(config::new());
    let by_name = definitions.iter().map(|(name, definition)| (name.clone(), definition));
    let problems = session.define(by_name, |name| name.1 == "checked");

    let invalid: Vec<&str> = problems.keys().map(|(_, name)| name.as_str()).collect();
    assert_eq!(invalid, ["checked", "drop", "garbage", "kind", "other"]);
    assert_eq!(session.definitions().len(), 1);
}
