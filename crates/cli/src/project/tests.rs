use serde_json::json;
use streamkeeper_sql::session::StatementResult;

use super::*;

const TABLE: &str = "(n INT) WITH ('connector' = 'datagen')";

fn load(files: &[(&str, &str)], assignments: &[&str]) -> Result<Project, Failure> {
    let manifest = [(MANIFEST_FILE, "name: shop")];
    let default = manifest.iter().filter(|_| files.iter().all(|(path, _)| *path != MANIFEST_FILE));
    let to_file = |(path, text): &(&str, &str)| SourceFile {
        path: path.to_string(),
        name: path.to_string(),
        text: text.to_string(),
    };
    let files = Vec::from_iter(files.iter().chain(default).map(to_file));
    Project::parse("/shop".into(), &files, &Vec::from_iter(assignments.iter().map(ToString::to_string)))
}

fn names(files: &[(&str, &str)]) -> Vec<String> {
    load(files, &[]).unwrap().objects.iter().map(ToString::to_string).collect()
}

fn error(files: &[(&str, &str)], assignments: &[&str]) -> String {
    let failure = load(files, assignments).err().expect("the project should be invalid");
    assert_eq!(failure.code, 2);
    failure.reason().to_owned()
}

fn statement(object: &Object) -> &SqlObject {
    let Content::Sql(statement) = &object.content else { panic!("{object} is no statement") };
    statement
}

#[test]
fn objects_follow_their_inputs() {
    let first = "SET 'pipeline.name' = 'copy'; INSERT INTO db.sink SELECT * FROM last;
        CREATE VIEW last AS SELECT * FROM TABLE(TUMBLE(TABLE totals, DESCRIPTOR(t), INTERVAL '1' DAY));
        CREATE MATERIALIZED TABLE totals AS SELECT (SELECT MAX(n) FROM db.sink) FROM paid;";
    let second = format!(
        "USE db; CREATE TABLE sink LIKE default_database.Orders; CREATE DATABASE db; USE default_database;
        CREATE TABLE Orders {TABLE}; SET 'table.sql-dialect' = 'postgres'; CREATE VIEW paid AS SELECT * FROM ORDERS"
    );
    let expected = [
        "database db",
        "table Orders",
        "table db.sink",
        "view paid",
        "materialized table totals",
        "view last",
        "job copy",
    ];
    assert_eq!(names(&[("a.sql", first), ("b.sql", &second)]), expected);
}

#[test]
fn common_table_expression_hides_a_view_only_after_its_own_query() {
    let views =
        "CREATE VIEW a AS SELECT * FROM b; CREATE VIEW b AS WITH a AS (SELECT 1), c AS (SELECT * FROM c)
        SELECT * FROM a, c; CREATE VIEW c AS SELECT 1";
    assert_eq!(names(&[("a.sql", views)]), ["view c", "view b", "view a"]);
}

#[test]
fn catalog_follows_the_database_that_its_file_uses() {
    let script = "USE db; CREATE CATALOG c WITH ('type' = 'generic_in_memory'); CREATE DATABASE db;
        USE c.inner_db; CREATE DATABASE c.inner_db";
    let project = load(&[("a.sql", script)], &[]).unwrap();
    let mut session = project.session(streamkeeper_sql::config::new());
    for object in project.objects.iter().map(statement) {
        object.enter(&mut session).unwrap();
        object.execute(object.statement(), &mut session).unwrap();
    }
    assert_eq!(names(&[("a.sql", script)]), ["database db", "catalog c", "database c.inner_db"]);
}

#[test]
fn long_chain_does_not_overflow_the_stack() {
    let views: String =
        (0..5_000).map(|n| format!("CREATE VIEW v{n} AS SELECT * FROM v{};\n", n + 1)).collect();
    assert_eq!(names(&[("a.sql", &views)])[0], "view v4999");
}

#[test]
fn errors_name_their_file_and_line() {
    let cases: [(&[(&str, &str)], &str); 11] = [
        (&[("a.sql", "\nCREATE VIEW v AS SELEC 1")], "a.sql:2:"),
        (&[("a.sql", "\n\nDROP TABLE t")], "a.sql:3: a project describes"),
        (&[("a.sql", "\nINSERT INTO t VALUES (1)")], "a.sql:2: a job needs a name"),
        (
            &[("a.sql", "SET 'execution.state-recovery.reread' = 'true'")],
            "a.sql:1: `execution.state-recovery",
        ),
        (
            &[("a.sql", "-- ${var:no}\nCREATE VIEW v AS SELECT '\n${var:x}'")],
            "a.sql:3: the variable `x` has no",
        ),
        (&[("config/a.yaml", "a: 1\nb: x${var:y}")], "config/a.yaml:2: the variable `y`"),
        (&[("config/a.json", "{\n\"a\": }")], "config/a.json:2: invalid JSON"),
        (&[("config/a.schema.json", "{}")], "config/a.schema.json:1: there is no document"),
        (&[("m.yaml", "source:\n  type: ${var:y}")], "m.yaml:2: the variable `y`"),
        (
            &[("a.sql", "CREATE VIEW v AS SELECT 1"), ("b.sql", "\nCREATE TABLE default_database.v (n INT)")],
            "b.sql:2: `v` is already defined as a view at a.sql:1",
        ),
        (
            &[("a.sql", "CREATE VIEW a AS SELECT * FROM b"), ("b.sql", "\nCREATE VIEW b AS SELECT * FROM a")],
            "a.sql:1: view a depends on itself; remove one of these references:\n  a.sql:1: a uses b\n  b.sql:2: b uses a",
        ),
    ];
    for (files, expected) in cases {
        let message = error(files, &[]);
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn variable_cannot_change_the_structure_of_a_statement() {
    let view =
        "CREATE VIEW v_${var:env} AS SELECT '${var:x}' AS `${var:x}`, '${file:/${var:env}}', ${var:env}
        FROM t /*+ OPTIONS('a' = '${var:x}') */";
    let project = load(&[("a.sql", view)], &["env=007", "x=a'`; ${var:env}"]).unwrap();
    let expected = "CREATE VIEW v_007 AS SELECT 'a''`; ${var:env}' AS `a'``; ${var:env}`, '${file:/007}', 007
        FROM t /*+ OPTIONS('a' = 'a''`; ${var:env}') */";
    assert_eq!(project.variables.expand_sql(view, "a.sql").unwrap(), expected);

    let bare = [("a.sql", "CREATE VIEW v AS SELECT ${var:x}")];
    assert!(error(&bare, &["x=1; DROP TABLE t"]).starts_with("a.sql:1: outside of quotes"));
    assert!(error(&bare, &["x=1", "y=2"]).starts_with("--var y: the project has no such variable"));
}

#[test]
fn variable_in_a_document_stays_text() {
    let files = [
        (MANIFEST_FILE, "name: shop-${var:env}\nvariables: {env: dev, limit: '007'}"),
        ("config/job/fraud.yaml", "limit: ${var:limit}\nn: 1"),
        ("config/job/fraud.schema.json", "{\"type\": \"object\"}"),
    ];
    let project = load(&files, &["env=prod"]).unwrap();
    let [Object { name, content: Content::Document(document), .. }] = &project.objects[..] else { panic!() };
    assert_eq!((project.name.as_str(), name.as_str()), ("shop-prod", "job/fraud"));
    assert_eq!(document.data, json!({ "limit": "007", "n": 1 }));
    assert_eq!(document.schema, Some(json!({ "type": "object" })));
}

#[test]
fn settings_apply_only_to_later_statements_of_their_file() {
    let job = |name: &str| format!("SET 'pipeline.name' = '{name}'; INSERT INTO sink SELECT * FROM source;");
    let first = format!("{} SET 'parallelism.default' = '3'; {}", job("a"), job("b"));
    let second = format!(
        "{} CREATE TABLE source {TABLE}; CREATE TABLE sink (n INT) WITH ('connector' = 'blackhole')",
        job("c")
    );
    let manifest = "name: shop\nsettings: {parallelism.default: 2}";
    let project = load(&[(MANIFEST_FILE, manifest), ("a.sql", &first), ("b.sql", &second)], &[]).unwrap();

    let mut session = project.session(streamkeeper_sql::config::new());
    let mut jobs = Vec::new();
    for object in project.objects.iter().map(statement) {
        object.enter(&mut session).unwrap();
        if let StatementResult::Job(job) = object.execute(object.statement(), &mut session).unwrap() {
            jobs.push(format!("{} {}", job.name, session.config().get("parallelism.default").unwrap()));
        }
    }
    assert_eq!(jobs, ["a 2", "b 3", "c 2"]);
}
