//! The planner follows the capabilities of registered connectors. These tests have their own process, because
//! a registration changes the lists of connectors in the messages that other tests compare.
//!
//! The connectors `declared` and `undeclared` differ only in their capabilities. Both read a file through
//! `filesystem`, and append their output to a file as text.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, Once};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::collect::{CollectSink, RowConsumer};
use streamkeeper_connector_api::connector::{
    Connector, Lookup, SinkConnector, SourceConnector, changes_by_format,
};
use streamkeeper_connector_api::contents::{ContentsSupport, TableContents};
use streamkeeper_connector_api::statistics::TableStatistics;
use streamkeeper_connector_api::table::{ChangelogSupport, ScanRequest, ScanTable, TableDescriptor};
use streamkeeper_connectors::registry::{all_names, register, register_with};
use streamkeeper_connectors::resolution::{assume_legacy_capabilities, resolve};
use streamkeeper_connectors::table::create_source;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::coordinator::CoordinatorConfig;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::{JobConfig, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::declared::text;
use streamkeeper_formats::options::Options;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_operators::harness::rows;
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_types::ConnectorError;

const UNDECLARED: Connector = Connector {
    options: &[&[text("path", "required", "the file"), text("format", "none", "the source's format")]],
    source: Some(SourceConnector::new(Fencing::Unneeded, |table, request, _| file_source(table, request))),
    lookup: Lookup::Reads,
    sink: Some(SinkConnector {
        accepts: |_| ChangelogSupport::Upsert,
        ..SinkConnector::new(Fencing::Lease, |table, _, options| {
            Ok(TextFile::open(table, options)?.into_sink())
        })
    }),
    gives_changes: changes_by_format,
    ..Connector::new("undeclared")
};

const DECLARED: Connector = Connector { name: "declared", ..UNDECLARED };

fn declared_capabilities() -> Capabilities {
    let mut capabilities = Capabilities::new();
    capabilities.pushdown = Some(|table, request, pushdown, options| {
        options.warn(
            WarningKind::NoEffect,
            format_args!("pushdown on columns {:?}", pushdown.predicate.columns()),
        );
        file_source(table, request)
    });
    capabilities.statistics = Some(|table, _| {
        let row_count = if table.name.ends_with("large") { 1e6 } else { 10.0 };
        Ok(Some(TableStatistics { row_count, columns: Vec::new() }))
    });
    capabilities.time_travel_option = Some("path");
    capabilities.replays_changes = true;
    capabilities.takes_snapshot = |_| true;
    capabilities.is_remote = false;
    capabilities.target_options = &["path"];
    capabilities.contents = Some(ContentsSupport {
        open: |table, options| Ok(Box::new(TextFile::open(table, options)?)),
        replacing_sink: |table, _, options| {
            let file = TextFile::open(table, options)?;
            file.truncate().unwrap();
            Ok(file.into_sink())
        },
    });
    capabilities
}

fn file_source(table: &TableDescriptor, request: &ScanRequest) -> Result<ScanTable, ConnectorError> {
    let mut table = table.clone();
    table.options.insert("connector".to_owned(), "filesystem".to_owned());
    create_source(&table, request)
}

struct TextFile(PathBuf);

impl TextFile {
    fn open(table: &TableDescriptor, options: &Options<'_>) -> Result<Self, ConnectorError> {
        Ok(Self(table.base_dir.join(options.required("path")?)))
    }

    fn into_sink(self) -> (Arc<dyn Sink<RecordBatch>>, String) {
        (Arc::new(CollectSink::new(Arc::new(self))), "a text file".to_owned())
    }
}

impl RowConsumer for TextFile {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        let mut file = File::options().append(true).create(true).open(&self.0).unwrap();
        file.write_all(rows(&[batch]).concat().as_bytes()).unwrap();
        Ok(())
    }
}

impl TableContents for TextFile {
    fn has_rows(&self) -> OperatorResult<bool> {
        Ok(self.0.metadata().is_ok_and(|metadata| metadata.len() > 0))
    }

    fn truncate(&self) -> OperatorResult<()> {
        fs::write(&self.0, "").unwrap();
        Ok(())
    }
}

/// A session with the insert-only tables `small` and `large`, the changelog `events`, and the table `sink`.
struct Fixture {
    directory: tempfile::TempDir,
    session: Session,
}

impl Fixture {
    fn new(source: &str, sink: &str) -> Self {
        static REGISTRATION: Once = Once::new();
        REGISTRATION.call_once(|| {
            register(&UNDECLARED).unwrap();
            register_with(&DECLARED, declared_capabilities()).unwrap();
        });

        let directory = tempfile::tempdir().unwrap();
        let mut session = Session::new(config::new());
        session.set_base_directory(directory.path().to_owned());

        let mut fixture = Self { directory, session };
        fixture.write("rows", "1,10\n2,20\n3,30\n");
        fixture.write("events", "{\"op\":\"c\",\"before\":null,\"after\":{\"id\":1,\"n\":10}}\n");
        let keyed = "id INT PRIMARY KEY NOT ENFORCED, n INT";
        let script = format!(
            "SET 'parallelism.default' = '1';
             CREATE TABLE `small` (id INT, n INT) WITH ('connector' = '{source}', 'path' = 'rows', 'format' = 'csv');
             CREATE TABLE `large` LIKE `small`;
             CREATE TABLE events ({keyed}) WITH ('connector' = '{source}', 'path' = 'events', 'format' = 'debezium-json');
             CREATE TABLE sink ({keyed}) WITH ('connector' = '{sink}', 'path' = 'output')"
        );
        fixture.execute(&script).unwrap();
        fixture
    }

    fn write(&self, file: &str, content: &str) {
        fs::write(self.directory.path().join(file), content).unwrap();
    }

    fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("output")).unwrap()
    }

    /// Returns the result of the script's last statement.
    fn execute(&mut self, script: &str) -> Result<StatementResult, String> {
        let mut result = None;
        for statement in parse_script(script).unwrap() {
            result = Some(self.session.execute(&statement.node).map_err(|error| error.message)?);
        }
        Ok(result.unwrap())
    }

    fn plan(&mut self, script: &str) -> PlannedJob {
        let StatementResult::Job(job) = self.execute(script).unwrap() else { panic!("{script} has no job") };
        *job
    }

    /// Runs the script's job, and returns the contents of `sink`.
    fn run(&mut self, script: &str) -> String {
        let job = self.plan(script);
        let chain_id = new_chain_id();
        let storage = CheckpointStorage::in_memory(&chain_id).unwrap();
        let config = JobConfig {
            name: job.name,
            chain_id,
            writer: Writer::default(),
            config: Arc::default(),
            allow_non_restored_state: false,
            checkpointing: CoordinatorConfig {
                interval_ms: None,
                early_interval_ms: None,
                timeout_ms: 60_000,
                min_pause_ms: 0,
                tolerable_failures: 0,
            },
            num_retained: 1,
            incremental: true,
            restart: RestartStrategy::None,
            channel_capacity_bytes: 1 << 20,
            buffer_timeout: std::time::Duration::from_millis(10),
            cancellation: Default::default(),
        };

        let handle = start(job.graph, config, storage, None).unwrap();
        assert_eq!(handle.wait().unwrap(), JobStatus::Finished);
        self.output()
    }

    fn has_warning(&mut self, text: &str) -> bool {
        self.session.take_warnings().iter().any(|warning| warning.contains(text))
    }
}

#[test]
fn source_receives_a_predicate_tree_if_it_declares_pushdown() {
    for connector in ["declared", "undeclared"] {
        let mut fixture = Fixture::new(connector, connector);
        let output = fixture.run("INSERT INTO sink SELECT * FROM `small` WHERE id = 1 OR n > 20");
        assert_eq!(output, "+I[1, 10]+I[3, 30]");
        assert_eq!(fixture.has_warning("pushdown on columns {0, 1}"), connector == "declared");
    }
}

#[test]
fn hash_join_builds_the_input_that_the_statistics_report_as_smaller() {
    let mut fixture = Fixture::new("declared", "declared");
    fixture.execute("SET 'execution.runtime-mode' = 'batch'").unwrap();
    for (left, right, build) in [("small", "large", "left"), ("large", "small", "right")] {
        let explain = format!("EXPLAIN SELECT * FROM `{left}` a FULL JOIN `{right}` b ON a.id = b.id");
        let StatementResult::Text(plan) = fixture.execute(&explain).unwrap() else { panic!("no plan") };
        assert!(plan.contains(&format!("build=[{build}]")), "{plan}");
    }
}

#[test]
fn time_travel_sets_the_declared_option() {
    let script = "SET 'table.local-time-zone' = 'UTC';
        INSERT INTO sink SELECT * FROM `small` FOR SYSTEM_TIME AS OF TIMESTAMP '1970-01-01 00:00:07'";
    let mut fixture = Fixture::new("declared", "declared");
    fixture.write("7000", "7,70\n");
    assert_eq!(fixture.run(script), "+I[7, 70]");

    let error = Fixture::new("undeclared", "declared").execute(script).unwrap_err();
    assert!(error.contains("'declared' tables"), "{error}");
}

#[test]
fn undeclared_connector_is_paced_and_not_replayed_from_plan_version_4() {
    for connector in ["declared", "undeclared"] {
        for version in 0..=4 {
            let is_conservative = connector == "undeclared" && version == 4;
            let case = format!("{connector}, version {version}");
            let mut fixture = Fixture::new(connector, connector);
            fixture.session.fix_plan(PlanRecord::of_version(version)).unwrap();

            let copy =
                "SET 'execution.checkpointing.interval' = '1 h'; INSERT INTO sink SELECT * FROM events";
            assert_eq!(fixture.run(copy), "+I[1, 10]", "{case}");

            let explain = "EXPLAIN INSERT INTO sink SELECT * FROM events";
            let StatementResult::Text(plan) = fixture.execute(explain).unwrap() else { panic!("no plan") };
            assert_eq!(plan.contains("undoLog=[all]"), is_conservative, "{case}: {plan}");

            let lookup = "SELECT b.n FROM (SELECT id, PROCTIME() AS t FROM `small`) a
                JOIN `large` FOR SYSTEM_TIME AS OF a.t b ON a.id = b.id";
            for script in [copy, lookup] {
                let is_paced = fixture.plan(script).graph.pacing().is_some_and(|pacing| pacing.may_be_slow);
                assert_eq!(is_paced, is_conservative, "{case}: {script}");
            }
        }
    }
}

#[test]
fn resnapshot_replaces_rows_only_if_source_and_sink_declare_it() {
    let script = "SET 'execution.resnapshot' = 'true'; INSERT INTO sink SELECT * FROM events";
    for (source, output) in [("declared", "+I[1, 10]"), ("undeclared", "stale +I[1, 10]")] {
        let mut fixture = Fixture::new(source, "declared");
        fixture.write("output", "stale ");
        assert_eq!(fixture.run(script), output);
        assert_eq!(fixture.has_warning("does not replace"), source == "undeclared");
    }

    let error = Fixture::new("declared", "undeclared").execute(script).unwrap_err();
    assert!(error.contains("cannot replace the contents"), "{error}");
}

#[test]
fn resnapshot_rejects_two_tables_with_one_target() {
    for (path, is_rejected) in [("output", true), ("other", false)] {
        let result = Fixture::new("declared", "declared").execute(&format!(
            "SET 'execution.resnapshot' = 'true';
             CREATE TABLE sink2 WITH ('path' = '{path}') LIKE sink;
             EXECUTE STATEMENT SET BEGIN
                 INSERT INTO sink SELECT * FROM events;
                 INSERT INTO sink2 SELECT * FROM events;
             END"
        ));
        assert_eq!(result.err().map(|error| error.contains("several INSERTs")), is_rejected.then_some(true));
    }
}

#[test]
fn truncate_needs_declared_contents() {
    for (connector, remaining) in [("declared", ""), ("undeclared", "rows")] {
        let mut fixture = Fixture::new(connector, connector);
        fixture.write("output", "rows");
        assert_eq!(fixture.execute("TRUNCATE TABLE sink").is_ok(), connector == "declared");
        assert_eq!(fixture.output(), remaining);
    }
}

#[test]
fn built_in_connectors_declare_what_earlier_plan_versions_assume() {
    let changelog_format = [("format".to_owned(), "debezium-json".to_owned())].into();
    for name in all_names().0.into_iter().filter(|name| !name.ends_with("declared")) {
        let connector = resolve(name).definition.unwrap();
        let declared = resolve(name).capabilities;
        let mut assumed = declared;
        assume_legacy_capabilities(name, false, &mut assumed);

        if (connector.gives_changes)(&changelog_format) {
            assert_eq!(declared.replays_changes, assumed.replays_changes, "{name}");
        }
        if connector.sink.is_some() || connector.supports_lookups() {
            assert_eq!(declared.is_remote, assumed.is_remote, "{name}");
        }
        if connector.sink.is_some() {
            assert_eq!(declared.needs_every_change, assumed.needs_every_change, "{name}");
            assert_eq!(declared.ignores_insert_order, assumed.ignores_insert_order, "{name}");
        }
    }
}
