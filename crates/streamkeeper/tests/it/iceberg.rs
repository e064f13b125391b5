//! Iceberg tables in a directory, and SQL catalogs. `tests/connectors/test_iceberg.py` covers
//! interoperability with other programs.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::{command, fail, run, succeed};

struct Warehouse(tempfile::TempDir);

impl Warehouse {
    fn new(script: &str) -> Self {
        let lake = Self(tempfile::tempdir().expect("temp dir should be created"));
        lake.query_rows(&format!("CREATE DATABASE db; USE db; {script}"));
        lake
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn with_catalog_ddl(&self, script: &str) -> String {
        let warehouse = self.path("lake");
        format!(
            "CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{}', 'default-database' = 'db');
             USE CATALOG lake; {script}",
            warehouse.display()
        )
    }

    /// The script's result rows, sorted and without the header.
    fn query_rows(&self, script: &str) -> Vec<String> {
        let shown =
            succeed(&self.with_catalog_ddl(script), &["--quiet", "--format", "csv", "--parallelism", "2"]);
        let mut rows: Vec<String> = shown.lines().skip(1).map(str::to_owned).collect();
        rows.sort();
        rows
    }

    fn latest_metadata_path(&self, table: &str) -> PathBuf {
        let directory = self.path("lake/db").join(table).join("metadata");
        let version =
            std::fs::read_to_string(directory.join("version-hint.text")).expect("file should be readable");
        directory.join(format!("v{version}.metadata.json"))
    }

    fn metadata(&self, table: &str) -> Value {
        serde_json::from_slice(
            &std::fs::read(self.latest_metadata_path(table)).expect("file should be readable"),
        )
        .expect("JSON")
    }

    /// Edits a table's metadata, as an external writer would.
    fn edit_metadata(&self, table: &str, change: impl FnOnce(&mut Value)) {
        let mut metadata = self.metadata(table);
        change(&mut metadata);
        std::fs::write(self.latest_metadata_path(table), metadata.to_string())
            .expect("file should be written");
    }
}

#[test]
fn time_travel_reads_the_snapshot_of_a_time_in_the_session_zone() {
    let lake = Warehouse::new("CREATE TABLE t (id INT); INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)");
    lake.edit_metadata("t", |metadata| {
        // 2026-01-01 at 10:00 and at 11:00 UTC.
        for (index, time_ms) in [1_767_261_600_000_i64, 1_767_265_200_000].into_iter().enumerate() {
            metadata["snapshot-log"][index]["timestamp-ms"] = time_ms.into();
        }
    });
    let past = "t FOR SYSTEM_TIME AS OF TIMESTAMP '2026-01-01 11:30:00'";
    assert_eq!(lake.query_rows(&format!("SELECT id FROM {past}")), ["1", "2"]);
    assert_eq!(
        lake.query_rows(&format!("SET 'table.local-time-zone' = 'Europe/Berlin'; SELECT id FROM {past}")),
        ["1"]
    );
    let joined =
        format!("SELECT a.id, b.id FROM t AS a JOIN {past} - INTERVAL '1' HOUR AS b ON a.id >= b.id");
    assert_eq!(lake.query_rows(&joined), ["1,1", "2,1"]);
}

#[test]
fn rows_are_appended_overwritten_and_read_from_old_snapshots() {
    let lake = Warehouse::new(
        "CREATE TABLE t (id INT, r ROW<a STRING, b ARRAY<INT>>, p STRING) PARTITIONED BY (p)
           WITH ('commit.manifest.min-count-to-merge' = '2');
         INSERT INTO t VALUES (1, ROW('x', ARRAY[1]), 'a'), (2, ROW('y', ARRAY[2]), 'b/c');
         INSERT INTO t (id) VALUES (3); INSERT INTO t (id, p) VALUES (4, 'a'); INSERT INTO t (id, p) VALUES (5, 'a');
         SET 'execution.runtime-mode' = 'batch'; INSERT OVERWRITE t (id, p) VALUES (6, 'a')",
    );

    let ids = [0, 3].map(|index| lake.metadata("t")["snapshots"][index]["snapshot-id"].clone());
    let first =
        "SELECT snapshot_id, operation, summary['added-records'] FROM `t$snapshots` WHERE parent_id IS NULL";
    assert_eq!(lake.query_rows(first), [format!("{},append,2", ids[0])]);

    let ids_with_options =
        |options: String| lake.query_rows(&format!("SELECT id FROM t /*+ OPTIONS({options}) */"));
    assert_eq!(ids_with_options(format!("'snapshot-id' = '{}'", ids[1])), ["1", "2", "3", "4", "5"]);
    assert_eq!(ids_with_options(format!("'start-snapshot-id' = '{}'", ids[0])), ["3", "4", "5"]);

    lake.edit_metadata("t", |metadata| {
        let fields = &mut metadata["schemas"][0]["fields"];
        (fields[0]["name"], fields[0]["type"]) = ("wide".into(), "long".into());
        fields[1]["type"]["fields"][0]["name"] = "renamed".into();
    });
    assert_eq!(lake.query_rows("SELECT wide, t.r.renamed, p FROM t"), ["2,y,b/c", "3,,", "6,,a"]);

    std::fs::remove_dir_all(lake.path("lake/db/t/data/p=a")).expect("directory should be removed");
    assert_eq!(
        lake.query_rows("SELECT wide FROM t WHERE p >= 'b'"),
        ["2"],
        "the other partitions are not read"
    );

    lake.query_rows("DROP TABLE t; USE CATALOG default_catalog; DROP DATABASE lake.db");
    assert!(!lake.path("lake/db").exists());
}

fn checkpoint_settings(directory: &Path) -> String {
    format!(
        "SET 'execution.checkpointing.interval' = '50 ms'; SET 'execution.checkpointing.dir' = '{}';",
        directory.display()
    )
}

#[test]
fn kills_around_commits_preserve_exactly_once_appends_and_upserts() {
    let lake = Warehouse::new(
        "CREATE TABLE log (n BIGINT, p BIGINT) PARTITIONED BY (p);
         CREATE TABLE counts (k BIGINT PRIMARY KEY NOT ENFORCED, n BIGINT) WITH ('write.upsert.enabled' = 'true')",
    );
    let job = lake.with_catalog_ddl(&format!(
        "{} CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '2000',
           'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '2000');
         EXECUTE STATEMENT SET BEGIN
           INSERT INTO log SELECT n, MOD(n, 2) FROM numbers;
           INSERT INTO counts SELECT MOD(n, 4), COUNT(*) FROM numbers GROUP BY MOD(n, 4) HAVING MOD(n, 4) > 0 OR COUNT(*) < 400;
         END",
        checkpoint_settings(&lake.path("checkpoints"))
    ));
    let from = lake.path("checkpoints").display().to_string();
    let runs = [(Some("before-commit:1"), "2"), (Some("after-commit:1"), "3"), (None, "1")];
    for (index, (fault, parallelism)) in runs.into_iter().enumerate() {
        let arguments = ["--quiet", "--parallelism", parallelism, "--from-checkpoint", &from];
        let mut command = command(&arguments[..if index == 0 { 3 } else { 5 }]);
        command.envs(fault.map(|fault| ("STREAMKEEPER_FAULT", fault)));
        let output = run(command, &job);
        // A run with an injected fault may succeed too. On a busy machine, the job may finish with its first
        // checkpoint, before the fault is reached.
        assert!(fault.is_some() || output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(
            index > 0 || !output.status.success() || !cfg!(debug_assertions),
            "the first run should be killed"
        );
    }
    let batch = "SET 'execution.runtime-mode' = 'batch';";
    assert_eq!(
        lake.query_rows(&format!("{batch} SELECT COUNT(*), COUNT(DISTINCT n) FROM log")),
        ["2000,2000"]
    );
    assert_eq!(lake.query_rows("SELECT * FROM counts"), ["1,500", "2,500", "3,500"]);
}

#[test]
fn hash_distribution_writes_one_file_per_partition() {
    let lake = Warehouse::new(
        "CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100000000',
           'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '20000');
         CREATE TABLE t PARTITIONED BY (p) WITH ('write.distribution-mode' = 'hash') AS SELECT n, MOD(n, 50) AS p FROM numbers",
    );
    let summary = &lake.metadata("t")["snapshots"][0]["summary"];
    assert_eq!([&summary["total-data-files"], &summary["total-records"]], ["50", "20000"]);
}

#[test]
fn replayed_session_does_not_repeat_drops() {
    let lake = Warehouse::new("CREATE TABLE t (n INT)");
    let session = lake.path("session.sql").display().to_string();
    let arguments = ["--quiet", "--format", "csv", "--session", &session];
    succeed(
        &lake.with_catalog_ddl("DROP TABLE t; CREATE TABLE t (n INT); INSERT INTO t VALUES (7)"),
        &arguments,
    );
    assert_eq!(succeed("SELECT * FROM t", &arguments), "n\n7\n");
}

#[test]
fn unsupported_operations_are_rejected_with_a_remedy() {
    let lake = Warehouse::new("CREATE TABLE t (n INT); INSERT INTO t VALUES (1)");
    let assert_rejected = |script: &str, code, expected: &str| {
        let stderr =
            fail(&lake.with_catalog_ddl(script), &["--quiet", "--set", "restart-strategy.type=none"], code);
        assert!(stderr.contains(expected), "{script}: {stderr}");
    };

    for (script, expected) in [
        ("CREATE CATALOG h WITH ('type' = 'hive')", "'connector' = 'filesystem'"),
        ("CREATE CATALOG h WITH ('type' = 'iceberg')", "needs 'uri' = 'thrift://"),
        (
            "CREATE CATALOG h WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 'oss://h/w')",
            "only local files",
        ),
        ("CREATE TABLE u (n INT) WITH ('write.format.default' = 'orc')", "ORC files"),
        ("CREATE TABLE u (n INT) WITH ('format-version' = '4')", "use '2' or '3'"),
        ("CREATE TABLE u (n INT) WITH ('connector' = 'print')", "CREATE TEMPORARY TABLE"),
        ("CREATE TABLE u (n INT, m AS n + 1)", "LIKE that table"),
        ("DROP TABLE `..`", "does not exist"),
        ("USE CATALOG default_catalog; DROP DATABASE lake.db CASCADE", "drop its tables first"),
        (
            "SELECT * FROM t /*+ OPTIONS('streaming' = 'true', 'tag' = 'a') */",
            "cannot be combined with 'tag'",
        ),
    ] {
        assert_rejected(script, 2, expected);
    }

    assert_rejected("SELECT * FROM t /*+ OPTIONS('snapshot-id' = '5') */", 1, "there is no snapshot 5");
    lake.edit_metadata("t", |metadata| metadata["format-version"] = 1.into());
    assert_rejected("INSERT INTO t VALUES (2)", 1, "format version 1 is read-only");

    let list = lake.metadata("t")["snapshots"][0]["manifest-list"]
        .as_str()
        .expect("snapshot should have a manifest list")
        .to_owned();
    std::fs::write(&list, &std::fs::read(&list).expect("file should be readable")[..900])
        .expect("file should be written");
    assert_rejected("SELECT * FROM t", 1, "cannot be read: it is truncated");

    lake.edit_metadata("t", |metadata| metadata["schemas"][0]["fields"][0]["type"] = "variant".into());
    assert_rejected("SELECT * FROM t", 2, "format version 3 type variant");
}
