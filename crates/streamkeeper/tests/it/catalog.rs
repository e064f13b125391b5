//! A cluster's persistent catalog, accessed through `run` and directly through ZooKeeper.

use serde_json::json;
use streamkeeper_coordination::Cluster;

use streamkeeper_coordination::layout::{JobPart, Layout};
use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

use crate::standalone::Standalone;
use crate::support::rows;

const TABLES: &str = "
    CREATE TABLE numbers (id BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '4', 'fields.id.kind' = 'sequence',
      'fields.id.start' = '1', 'fields.id.end' = '4');
    CREATE VIEW doubled AS SELECT id * 2 AS n FROM numbers;
    CREATE TABLE sink (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
    CREATE TEMPORARY TABLE mine (n BIGINT) WITH ('connector' = 'blackhole')";

#[test]
fn tables_survive_their_script_and_a_cluster_restart() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    cluster.succeed(TABLES);
    drop(cluster);

    let cluster = Standalone::start(directory.path());
    let shown = cluster.succeed("SHOW TABLES");
    assert!(["doubled", "numbers", "sink"].iter().all(|table| shown.contains(table)), "{shown}");
    assert!(!shown.contains("mine"), "{shown}");

    let exists = cluster.fail("CREATE TABLE sink (n INT) WITH ('connector' = 'print')");
    assert!(exists.contains("already exists"), "{exists}");

    // The same script can run again, as in Flink. A rejected job leaves the catalog as it was before its statement.
    cluster.succeed(TABLES);
    let rejected = "SET execution.state-recovery.path = /no/such/place;
        CREATE TABLE fresh WITH ('connector' = 'blackhole') AS SELECT n FROM doubled";
    assert!(cluster.fail(rejected).contains("/no/such/place"));
    assert!(!cluster.succeed("SHOW TABLES").contains("fresh"));

    cluster.succeed("CREATE TABLE IF NOT EXISTS sink (n INT) WITH ('connector' = 'print')");
    let error = cluster.fail("INSERT INTO nowhere SELECT n FROM doubled; DROP TABLE sink");
    assert!(error.contains("nowhere"), "{error}");

    cluster.succeed("INSERT INTO sink SELECT n FROM doubled; DROP TABLE sink; DROP VIEW doubled");
    assert_eq!(rows(&directory.path().join("out")), ["2", "4", "6", "8"]);
    let shown = cluster.succeed("SHOW TABLES");
    assert!(shown.contains("numbers") && !shown.contains("doubled") && !shown.contains("sink"), "{shown}");
}

#[test]
fn multi_statement_set_is_submitted_as_one_job() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let set = "BEGIN STATEMENT SET; INSERT INTO mine SELECT n FROM doubled; INSERT INTO sink SELECT n + 1 FROM doubled; END;";
    cluster.succeed(&format!("{TABLES}; {set} INSERT INTO mine SELECT n FROM doubled"));
    assert_eq!(rows(&directory.path().join("out")), ["3", "5", "7", "9"]);
    assert_eq!(cluster.jobs().len(), 2);
}

#[test]
fn definition_written_directly_to_zookeeper_is_used_if_valid() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    cluster.succeed(TABLES);

    let zookeeper = connect_to_zookeeper(&cluster);
    let path = zookeeper.layout().catalog_object("default_database", "numbers");
    let write = |statement: &str| {
        let text = json!({ "v": 1, "kind": "table", "statement": statement }).to_string();
        block_on(zookeeper.zookeeper().set(&path, text, None)).expect("write should succeed");
    };

    write("CREATE TABLE numbers (id BIGINT, more INT) WITH ('connector' = 'datagen')");
    cluster.wait_until(|| cluster.succeed("SHOW CREATE TABLE numbers").contains("`more` INT"));

    write("CREATE TABLE another (id BIGINT) WITH ('connector' = 'datagen')");
    cluster.wait_until(|| cluster.run("SHOW TABLES").1.contains("not default_database.numbers"));
    assert!(
        cluster.succeed("SHOW CREATE TABLE numbers").contains("`more` INT"),
        "the last valid definition should stay in effect"
    );

    // The next change repairs the znode.
    cluster.succeed("ALTER TABLE numbers DROP more");
    assert!(!cluster.run("SHOW TABLES").1.contains("ignored"));
}

#[test]
fn job_can_be_cancelled_by_writing_to_zookeeper() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());

    let unbounded =
        "CREATE TEMPORARY TABLE g (a INT) WITH ('connector' = 'datagen', 'rows-per-second' = '1');
        CREATE TEMPORARY TABLE b (a INT) WITH ('connector' = 'blackhole'); INSERT INTO b SELECT a FROM g";
    cluster.succeed_with(unbounded, &["--detached"]);
    let job = cluster.jobs().pop().expect("job should be listed");
    let id = job["jid"].as_str().expect("id should be present").to_owned();

    let zookeeper = connect_to_zookeeper(&cluster);
    let path = zookeeper.layout().job_document(&id, JobPart::Desired);
    let set =
        |text: &str| block_on(zookeeper.zookeeper().set(&path, text, None)).expect("write should succeed");

    set("not wanted");
    let state = || cluster.jobs()[0]["state"].as_str().map(str::to_owned).unwrap_or_default();
    cluster.wait_until(|| state() == "RUNNING");

    set(r#"{"v":1,"state":"canceled"}"#);
    cluster.wait_until(|| state() == "CANCELED");
}

fn connect_to_zookeeper(cluster: &Standalone) -> Cluster {
    let zookeeper = block_on(ZooKeeper::connect(Options::new(&cluster.zookeeper)))
        .expect("ZooKeeper client should connect");
    Cluster::at(zookeeper, Layout::default())
}

#[test]
fn script_copies_a_table_before_it_drops_it() {
    let directory = tempfile::tempdir().expect("temp dir");
    let cluster = Standalone::start(directory.path());
    let rows_of = |table: &str| {
        let query = format!("SELECT n FROM {table}");
        let output = cluster.run_client(&["sql", "-q", "--format", "csv", "-e", &query]);
        String::from_utf8(output.stdout).expect("output should be UTF-8")
    };
    cluster.succeed("CREATE TABLE a (n INT); INSERT INTO a VALUES (7)");

    cluster.succeed("CREATE TABLE b AS SELECT * FROM a; DROP TABLE a");
    assert_eq!(rows_of("b"), "n\n7\n");
}
