//! Tests of sessions with several catalogs, and of the definitions that a job carries.

use streamkeeper_sql::config;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_sql_planner::catalog::ExternalChanges;

/// Runs a script, and returns the result of its last statement.
fn run(session: &mut Session, script: &str) -> Result<StatementResult, String> {
    let mut last = Err("no statement".to_owned());
    for statement in parse_script(script).map_err(|error| error.to_string())? {
        last = Ok(session.execute(&statement.node).map_err(|error| error.to_string())?);
    }
    last
}

fn result_text(session: &mut Session, script: &str) -> String {
    match run(session, script) {
        Ok(StatementResult::Table { rows, .. }) => rows.concat().join(" "),
        Ok(StatementResult::Text(text) | StatementResult::Ok(text)) | Err(text) => text,
        Ok(StatementResult::Job(job)) => job.name,
    }
}

/// Plans a script's job, and asserts that another session plans the same operators without changing any
/// external catalog. `between_plans` runs before the second session plans.
fn plan_in_two_sessions(
    session: &mut Session,
    script: &str,
    between_plans: impl FnOnce(),
) -> Box<PlannedJob> {
    let Ok(StatementResult::Job(job)) = run(session, script) else {
        panic!("{}", result_text(session, script))
    };
    between_plans();
    let mut other = Session::new(config::new());
    other.set_external_changes(ExternalChanges::Refused);
    let text = format!("{}; {}", job.definitions.join(";\n"), job.statement.as_deref().unwrap_or(script));
    let again = run(&mut other, &text);
    let Ok(StatementResult::Job(again)) = again else { panic!("{again:?}: {text}") };
    let operators =
        |job: &PlannedJob| job.graph.vertices.iter().map(|v| v.operators.clone()).collect::<Vec<_>>();
    assert_eq!(operators(&again), operators(&job));
    job
}

#[test]
fn names_resolve_in_the_current_catalog_or_in_the_catalog_of_the_enclosing_view() {
    let mut session = Session::new(config::new());
    let script = "CREATE TABLE t (outer_one INT) WITH ('connector' = 'datagen');
        CREATE CATALOG c COMMENT 'mine' WITH ('type' = 'generic_in_memory'); USE CATALOG c;
        CREATE TABLE t (inner_one INT) WITH ('connector' = 'datagen'); CREATE DATABASE d;
        CREATE VIEW d.v AS SELECT * FROM `default`.t; CREATE VIEW default_catalog.default_database.w AS SELECT * FROM t";
    run(&mut session, script).expect("valid");

    for (script, expected) in [
        ("SHOW CATALOGS", "c default_catalog"),
        ("SHOW CURRENT DATABASE", "default"),
        ("SHOW DATABASES", "d default"),
        (
            "DROP CATALOG c",
            "catalog `c` is the current catalog; switch to another with USE CATALOG before dropping it",
        ),
        ("USE CATALOG default_catalog; SHOW TABLES FROM c.d", "v"),
        ("SHOW DATABASES FROM c LIKE 'de%'", "default"),
        ("ALTER CATALOG c COMMENT 'ours'; DESCRIBE CATALOG c", "name c type generic_in_memory comment ours"),
        (
            "SELECT * FROM e.d.v",
            "catalog `e` does not exist; there are `c`, `default_catalog` [SQLSTATE 42704]",
        ),
        ("CREATE VIEW x AS SELECT * FROM w; CREATE VIEW y AS SELECT * FROM t", "OK"),
    ] {
        assert_eq!(result_text(&mut session, script), expected);
    }

    let persisted: Vec<String> = session.definitions().into_keys().map(|(_, name)| name).collect();
    assert_eq!(persisted, ["t", "y"], "views that depend on a session catalog must not be persisted");
    plan_in_two_sessions(&mut session, "SELECT v.inner_one, x.inner_one, outer_one FROM c.d.v, x, t", || {});

    session.forget_definitions();
    assert_eq!(result_text(&mut session, "DROP CATALOG c; SHOW TABLES"), "w x");
}

#[test]
fn job_is_replanned_without_access_to_its_external_catalog() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut session = Session::new(config::new());
    session.set_base_directory(directory.path().to_owned());
    let script = "CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 'w',
        's3.secret-access-key' = 'hush', 'header.Authorization' = 'hush'); USE CATALOG lake; CREATE TABLE t (`a b` INT)";
    run(&mut session, script).expect("valid");

    for script in ["SHOW CREATE CATALOG lake", "DESCRIBE CATALOG EXTENDED lake", "SHOW CREATE TABLE t"] {
        let text = result_text(&mut session, script);
        assert!(text.contains("******") && !text.contains("hush"), "{text}");
    }

    session.set_external_changes(ExternalChanges::Refused);
    assert!(result_text(&mut session, "DROP TABLE t").contains("only being planned"));
    assert_eq!(result_text(&mut session, "CREATE TABLE IF NOT EXISTS t (a INT)"), "OK");
    session.set_external_changes(ExternalChanges::Made);

    let delete_warehouse = || std::fs::remove_dir_all(directory.path().join("w")).expect("the warehouse");
    let job = plan_in_two_sessions(
        &mut session,
        "CREATE TABLE IF NOT EXISTS u AS SELECT * FROM t",
        delete_warehouse,
    );
    assert_eq!(job.sinks, ["lake.default.u"]);
}
