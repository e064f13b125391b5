//! Only a job with state of an older plan version gets that version, and its behavior.

use streamkeeper_dataflow::snapshot::plan::{CONTINUED_CHANGELOG, LATEST_VERSION, PlanInfo, PlanRecord};
use streamkeeper_sql::session::{PlannedJob, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

use crate::script_support::{RESTORE_VERSION_2, Scripts};

const TABLES: &str = "
    CREATE TABLE hole (n INT) WITH ('connector' = 'blackhole');
    CREATE TABLE db (n INT) WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:1/d', 'table-name' = 't')";

const INSERT: &str = "INSERT INTO hole VALUES (1)";

fn new_job() -> Scripts {
    Scripts::new(TABLES)
}

fn restored_job(version: u32) -> Scripts {
    let mut scripts = new_job();
    scripts.restore_version(version);
    scripts
}

/// Plans the job that ends a script, without running it.
fn plan(scripts: &mut Scripts, script: &str) -> Result<PlannedJob, String> {
    let mut result = None;
    for statement in parse_script(script).unwrap() {
        result = Some(scripts.session.execute(&statement.node).map_err(|error| error.message)?);
    }
    let Some(StatementResult::Job(job)) = result else { panic!("no job: {script}") };
    Ok(*job)
}

fn info(scripts: &mut Scripts, script: &str) -> PlanInfo {
    plan(scripts, script).unwrap().graph.plan_info().unwrap().clone()
}

fn at_version(version: u32) -> String {
    format!("SET 'table.plan.version' = '{version}'; {INSERT}")
}

#[test]
fn old_version_is_rejected_without_state_of_that_age() {
    for (mut scripts, version) in [(new_job(), LATEST_VERSION - 1), (new_job(), 0), (restored_job(4), 3)] {
        let error = plan(&mut scripts, &at_version(version)).unwrap_err();
        assert!(error.contains("Remove the setting"), "{error}");
    }
    assert_eq!(info(&mut new_job(), &at_version(LATEST_VERSION)).record.version, LATEST_VERSION);
}

#[test]
fn restored_job_keeps_its_version_or_moves_to_a_later_one() {
    assert_eq!(info(&mut new_job(), &format!("{RESTORE_VERSION_2} {INSERT}")).record.version, 2);
    for version in 2..=LATEST_VERSION {
        let script = format!("{RESTORE_VERSION_2} {}", at_version(version));
        assert_eq!(info(&mut new_job(), &script).record.version, version);
    }
}

#[test]
fn program_that_may_recover_a_job_gets_the_version_that_it_names() {
    let mut scripts = new_job();
    scripts.session.allow_recovery();
    assert_eq!(info(&mut scripts, &at_version(3)).record.version, 3);
}

#[test]
fn compiled_plan_without_state_gets_the_newest_version() {
    let mut scripts = restored_job(3);
    let file = scripts.directory.path().join("plan.json");
    scripts.changes(&format!("COMPILE PLAN '{}' FOR {INSERT}", file.display()));

    let execute = format!("EXECUTE PLAN '{}'", file.display());
    assert_eq!(info(&mut scripts, &execute).record.version, 3);
    assert_eq!(info(&mut new_job(), &execute).record.version, LATEST_VERSION);
}

#[test]
fn restored_job_is_warned_of_the_corrections_that_it_lacks() {
    for (version, correction) in
        [(0, "late firing"), (2, "floating-point sums"), (3, "-0 equals 0"), (4, "tied ranks")]
    {
        restored_job(version).changes_with_warning(INSERT, correction);
    }
    assert_eq!(info(&mut restored_job(LATEST_VERSION), INSERT).warnings().count(), 0);
}

#[test]
fn invalid_setting_is_ignored_only_in_an_old_job_spec() {
    for setting in ["'table.exec.emit.early-fire.delay' = 'soon'", "'job.autoscaler.enabled' = 'perhaps'"] {
        restored_job(4).changes_with_warning(&format!("SET {setting}"), "is ignored");
        new_job().assert_fails(&format!("SET {setting}"), setting.split('\'').nth(1).unwrap());
    }
}

#[test]
fn udf_overrides_hash_code_only_in_an_old_job() {
    let query = "SELECT HASH_CODE(CAST(1 AS BIGINT))";
    assert_eq!(new_job().rows(query), ["1"]);

    let [mut old, mut new] = [restored_job(4), new_job()];
    for scripts in [&mut old, &mut new] {
        scripts.session.create_temporary_function("hash_code", |n: i64| n + 41).unwrap();
    }
    assert_eq!(old.rows(query), ["42"]);
    new.assert_fails(query, "Rename the UDF");
}

#[test]
fn postgres_calls_of_stored_specs_bind_only_in_an_old_job() {
    let query = "SELECT `$PG TEXT`(TRUE)";
    assert_eq!(restored_job(0).rows(query), ["true"]);
    new_job().assert_fails(query, "$PG TEXT");
}

#[test]
fn jdbc_table_has_the_conversions_of_its_plan_version() {
    for (version, expected) in [(3, Some("true")), (4, Some("notations")), (LATEST_VERSION, None)] {
        let job = plan(&mut restored_job(version), "INSERT INTO hole SELECT * FROM db").unwrap();
        assert_eq!(job.sources()[0].options.get("legacy-conversions").map(String::as_str), expected);
    }
}

#[test]
fn legacy_conversions_are_rejected_in_a_new_job() {
    for insert in [
        "INSERT INTO db VALUES (1)",
        "INSERT INTO hole SELECT * FROM db",
        "INSERT INTO hole SELECT db.n FROM (SELECT 1 AS n, PROCTIME() AS p) v
         JOIN db FOR SYSTEM_TIME AS OF v.p ON v.n = db.n",
    ] {
        let script = format!("ALTER TABLE db SET ('legacy-conversions' = 'true'); {insert}");
        plan(&mut restored_job(4), &script).unwrap();

        let mut scripts = new_job();
        let error = plan(&mut scripts, &script).unwrap_err();
        assert!(error.contains("RESET ('legacy-conversions')"), "{error}");
        plan(&mut scripts, &format!("ALTER TABLE db RESET ('legacy-conversions'); {insert}")).unwrap();
    }
}

#[test]
fn continued_changelog_omits_only_the_operators_that_need_its_earlier_rows() {
    let mut scripts = Scripts::new(
        "CREATE TABLE documents (k INT PRIMARY KEY NOT ENFORCED, n BIGINT)
         WITH ('connector' = 'opensearch', 'hosts' = 'http://127.0.0.1:1', 'index' = 'i')",
    );
    scripts.table("cdc", "id INT PRIMARY KEY NOT ENFORCED, k INT", "debezium-json", "");
    let copy = "INSERT INTO documents SELECT k, id FROM cdc";
    let aggregation = "INSERT INTO documents SELECT MAX(id), k FROM cdc GROUP BY k";
    assert_eq!(info(&mut scripts, copy).changelog_consumers.len(), 1);
    assert_eq!(info(&mut scripts, aggregation).changelog_consumers.len(), 3);

    let mut record = PlanRecord::default();
    record.decisions.insert(CONTINUED_CHANGELOG.to_owned(), true.to_string());
    scripts.session.fix_plan(record).unwrap();

    let continued = info(&mut scripts, copy);
    assert!(continued.changelog_consumers.is_empty());
    assert!(continued.record.decisions.contains_key(CONTINUED_CHANGELOG));
    assert!(continued.loss_warning().unwrap().contains("has no materializer"));
    assert_eq!(info(&mut scripts, aggregation).changelog_consumers.len(), 2, "no deduplication is added");
}
