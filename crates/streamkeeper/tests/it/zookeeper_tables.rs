//! Updates and deletes in ZooKeeper source tables propagate through a running job into ZooKeeper sinks.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::coordinator::CoordinatorConfig;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::{JobConfig, JobHandle, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_zookeeper::{CreateMode, Options, WatchMode, ZooKeeper, block_on};

pub(crate) struct Fixture {
    _keeper: Keeper,
    pub(crate) zookeeper: ZooKeeper,
    pub(crate) quorum: String,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
        let quorum = keeper.client_address().expect("keeper should have a client address").to_string();
        let zookeeper =
            block_on(ZooKeeper::connect(Options::new(quorum.clone()))).expect("session should open");
        Self { _keeper: keeper, zookeeper, quorum }
    }

    /// Creates or replaces a znode.
    pub(crate) fn put(&self, path: &str, data: &str) {
        block_on(async {
            if self.zookeeper.exists(path).await.expect("exists request should succeed").is_some() {
                self.zookeeper.set(path, data, None).await.expect("znode should be updated");
            } else {
                self.zookeeper
                    .create_all(path.rsplit_once('/').expect("path should have a parent").0)
                    .await
                    .expect("parent znode should be created");
                self.zookeeper
                    .create(path, data, CreateMode::Persistent)
                    .await
                    .expect("znode should be created");
            }
        });
    }

    pub(crate) fn delete(&self, path: &str) {
        block_on(self.zookeeper.delete(path, None)).expect("znode should be deleted");
    }

    /// Waits until the znode holds `expected`, or with `None` until it is absent.
    pub(crate) fn wait_for_znode(&self, path: &str, expected: Option<&str>) {
        let mut watch = self.zookeeper.watch(path, WatchMode::Node).expect("watch should be set");
        block_on(async {
            loop {
                watch
                    .next()
                    .await
                    .expect("watch should stay open")
                    .expect("watch event should not be an error");
                let read = self
                    .zookeeper
                    .get_many(vec![path.to_owned()])
                    .await
                    .expect("znodes should be read")
                    .remove(0);
                if read.map(|(data, _)| String::from_utf8(data).expect("znode should hold UTF-8")).as_deref()
                    == expected
                {
                    return;
                }
            }
        });
    }

    pub(crate) fn table_ddl(&self, name: &str, columns: &str, extra_options: &str) -> String {
        format!(
            "CREATE TABLE {name} ({columns}) WITH ('connector' = 'zookeeper', 'zookeeper.quorum' = '{}', 'path' = '/{name}', \
             'mode' = 'children', 'format' = 'json'{extra_options});\n",
            self.quorum
        )
    }

    /// Plans a script that defines a single job, and starts the job.
    pub(crate) fn start(&self, text: &str, parallelism: usize) -> JobHandle {
        let mut config = config::new();
        config.set("parallelism.default", &parallelism.to_string()).expect("parallelism should be valid");
        let mut session = Session::new(config);

        let mut job = None;
        for statement in parse_script(text).unwrap_or_else(|e| panic!("{}", e.render(text, None))) {
            match session.execute(&statement.node) {
                Ok(StatementResult::Job(planned)) => job = Some(planned),
                Ok(_) => {}
                Err(error) => panic!("{}", error.render(text, None)),
            }
        }
        let job = job.expect("script should have a job");

        let chain_id = new_chain_id();
        let storage = CheckpointStorage::in_memory(&chain_id).expect("checkpoint storage should be created");
        let config = JobConfig {
            name: job.name,
            chain_id,
            writer: Writer::default(),
            config: Arc::default(),
            allow_non_restored_state: false,
            checkpointing: CoordinatorConfig {
                interval_ms: Some(20),
                early_interval_ms: None,
                timeout_ms: 60_000,
                min_pause_ms: 0,
                tolerable_failures: 0,
            },
            num_retained: 1,
            incremental: true,
            restart: RestartStrategy::None,
            channel_capacity_bytes: 1 << 20,
            buffer_timeout: Duration::from_millis(5),
            cancellation: Default::default(),
        };
        start(job.graph, config, storage, None).expect("job should start")
    }
}

pub(crate) fn cancel(job: JobHandle) {
    job.cancel();
    assert_eq!(job.wait().expect("job should end without an error"), JobStatus::Canceled);
}

const PARTS_COLUMNS: &str = "name STRING, region STRING, n BIGINT, PRIMARY KEY (name) NOT ENFORCED";

#[test]
fn aggregation_retracts_deleted_rows() {
    for parallelism in [1, 3] {
        let fixture = Fixture::new();
        fixture.put("/parts/a", r#"{"region": "x", "n": 1}"#);
        fixture.put("/parts/b", r#"{"region": "x", "n": 2}"#);
        let sums = "region STRING, total BIGINT, parts BIGINT, PRIMARY KEY (region) NOT ENFORCED";
        let script = fixture.table_ddl("parts", PARTS_COLUMNS, "")
            + &fixture.table_ddl("sums", sums, "")
            + "INSERT INTO sums SELECT region, SUM(n), COUNT(*) FROM parts GROUP BY region;";
        let job = fixture.start(&script, parallelism);
        fixture.wait_for_znode("/sums/x", Some(r#"{"total":3,"parts":2}"#));
        fixture.put("/parts/b", r#"{"region": "y", "n": 5}"#);
        fixture.wait_for_znode("/sums/x", Some(r#"{"total":1,"parts":1}"#));
        fixture.wait_for_znode("/sums/y", Some(r#"{"total":5,"parts":1}"#));
        fixture.delete("/parts/a");
        fixture.wait_for_znode("/sums/x", None);
        fixture.put("/parts/c", r#"{"region": "x", "n": 7}"#);
        fixture.wait_for_znode("/sums/x", Some(r#"{"total":7,"parts":1}"#));
        cancel(job);
    }
}

#[test]
fn key_change_deletes_the_result_under_the_old_key() {
    for parallelism in [1, 3] {
        let fixture = Fixture::new();
        fixture.put("/parts/a", r#"{"region": "x", "n": 1}"#);
        let totals = "total STRING, region STRING, PRIMARY KEY (total) NOT ENFORCED";
        let script = fixture.table_ddl("parts", PARTS_COLUMNS, "")
            + &fixture.table_ddl("totals", totals, "")
            + "INSERT INTO totals SELECT CAST(SUM(n) AS STRING), region FROM parts GROUP BY region;";
        let job = fixture.start(&script, parallelism);
        fixture.wait_for_znode("/totals/1", Some(r#"{"region":"x"}"#));
        fixture.put("/parts/b", r#"{"region": "x", "n": 2}"#);
        fixture.wait_for_znode("/totals/3", Some(r#"{"region":"x"}"#));
        fixture.wait_for_znode("/totals/1", None);
        cancel(job);
    }
}

#[test]
fn join_reflects_updates_on_both_sides() {
    for parallelism in [1, 2] {
        let fixture = Fixture::new();
        fixture.put("/parts/a", r#"{"region": "x", "n": 1}"#);
        fixture.put("/regions/x", r#"{"title": "old"}"#);
        let titled = "name STRING, title STRING, PRIMARY KEY (name) NOT ENFORCED";
        let script = fixture.table_ddl("parts", PARTS_COLUMNS, "")
            + &fixture.table_ddl("regions", titled, "")
            + &fixture.table_ddl("titled", titled, "")
            + "INSERT INTO titled SELECT p.name, r.title FROM parts AS p JOIN regions AS r ON p.region = r.name;";
        let job = fixture.start(&script, parallelism);
        fixture.wait_for_znode("/titled/a", Some(r#"{"title":"old"}"#));
        fixture.put("/regions/x", r#"{"title": "new"}"#);
        fixture.wait_for_znode("/titled/a", Some(r#"{"title":"new"}"#));
        fixture.put("/parts/b", r#"{"region": "x", "n": 2}"#);
        fixture.wait_for_znode("/titled/b", Some(r#"{"title":"new"}"#));
        fixture.delete("/regions/x");
        fixture.wait_for_znode("/titled/a", None);
        fixture.wait_for_znode("/titled/b", None);
        cancel(job);
    }
}

#[test]
fn metadata_columns_are_read_where_the_connector_has_them() {
    let fixture = Fixture::new();
    fixture.put("/parts/a", r#"{"n": 1}"#);

    let parts = "name STRING, v INT METADATA FROM 'version' VIRTUAL, n BIGINT, `path` STRING METADATA VIRTUAL, \
                 twice AS v * 2, PRIMARY KEY (name) NOT ENFORCED";
    let seen = "name STRING, v INT, twice INT, p STRING, PRIMARY KEY (name) NOT ENFORCED";
    let script = fixture.table_ddl("parts", parts, "")
        + &fixture.table_ddl("seen", seen, "")
        + "INSERT INTO seen SELECT name, v, twice, `path` FROM parts WHERE v < 2;";

    let job = fixture.start(&script, 1);
    fixture.wait_for_znode("/seen/a", Some(r#"{"v":0,"twice":0,"p":"/parts/a"}"#));

    fixture.put("/parts/a", r#"{"n": 2}"#);
    fixture.wait_for_znode("/seen/a", Some(r#"{"v":1,"twice":2,"p":"/parts/a"}"#));

    // The updated row no longer passes the filter, so the sink deletes its znode.
    fixture.put("/parts/a", r#"{"n": 3}"#);
    fixture.wait_for_znode("/seen/a", None);
    cancel(job);
}

/// Runs a script, and returns the error of the first statement that fails.
fn script_error(text: &str) -> String {
    let mut session = Session::new(config::new());
    for statement in parse_script(text).unwrap_or_else(|e| panic!("{}", e.render(text, None))) {
        if let Err(error) = session.execute(&statement.node) {
            return error.to_string();
        }
    }
    panic!("the script should fail")
}

#[test]
fn unknown_metadata_column_is_rejected_by_name() {
    let options =
        "WITH ('connector' = 'zookeeper', 'zookeeper.quorum' = 'a', 'path' = '/a', 'format' = 'raw')";
    let table = |column: &str| format!("CREATE TABLE t (v STRING, {column}) {options};");
    let unknown = script_error(&table("x BIGINT METADATA FROM 'offset' VIRTUAL"));
    assert!(
        unknown.contains("Invalid metadata key 'offset'") && unknown.contains("ephemeral-owner"),
        "{unknown}"
    );
    let mistyped = script_error(&table("version STRING METADATA VIRTUAL"));
    assert!(mistyped.contains("its type is INT, not STRING"), "{mistyped}");
    let written = script_error(&(table("version INT METADATA") + "INSERT INTO t VALUES ('x', 1);"));
    assert!(written.contains("metadata key 'version'") && written.contains("VIRTUAL"), "{written}");
    let elsewhere =
        script_error("CREATE TABLE t (x BIGINT, ts BIGINT METADATA) WITH ('connector' = 'datagen');");
    assert!(elsewhere.contains("The METADATA column 'ts'"), "{elsewhere}");
}
