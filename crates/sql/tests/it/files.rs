//! Tests of querying files by path, and of the session's notices about a job's output files.

use std::path::Path;
use std::time::Duration;

use streamkeeper_sql::config;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

use crate::session::{lines, run_job};

const ORDERS: &str = "id,customer,amount,at\n1,7,9.5,2024-01-01 10:00:00\n2,8,,2024-01-01 11:00:00\n";

/// A directory with files, and a session in it.
fn session_with_files(files: &[(&str, &str)]) -> (tempfile::TempDir, Session) {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, text) in files {
        std::fs::write(directory.path().join(name), text).expect("the file is written");
    }
    let mut session = Session::new(config::new());
    session.set_base_directory(directory.path().to_owned());
    (directory, session)
}

fn execute(session: &mut Session, script: &str) -> Result<Vec<StatementResult>, String> {
    let statements = parse_script(script).expect("SQL");
    statements.iter().map(|s| session.execute(&s.node).map_err(|e| e.to_string())).collect()
}

fn plan_job(session: &mut Session, script: &str) -> PlannedJob {
    match execute(session, script).map(|mut results| results.pop()) {
        Ok(Some(StatementResult::Job(job))) => *job,
        other => panic!("expected a job: {other:?}"),
    }
}

fn sink_ddl(columns: &str) -> String {
    format!(
        "CREATE TABLE out ({columns}) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv')"
    )
}

fn output_lines(directory: &Path) -> Vec<String> {
    lines(&directory.join("out"))
}

#[test]
fn files_are_tables_in_joins_views_and_inserts() {
    let customers = "{\"id\": 7, \"name\": \"Ann\"}\n{\"id\": 8, \"name\": \"Bob\"}\n";
    let (directory, mut session) =
        session_with_files(&[("orders.csv", ORDERS), ("customers.json", customers)]);
    let script = format!(
        "{}; CREATE VIEW named AS SELECT o.id, c.name, amount FROM 'orders.csv' AS o JOIN 'customers.json' c ON o.customer = c.id;
         INSERT INTO out SELECT orders.id, name, named.amount FROM 'orders.csv' JOIN named ON orders.id = named.id",
        sink_ddl("id BIGINT, name STRING, amount DOUBLE")
    );

    let planned = plan_job(&mut session, &script);
    let notes = session.take_notes();
    assert_eq!(notes.len(), 2, "expected one note per file: {notes:?}");
    assert!(notes[0].contains("id BIGINT, customer BIGINT, amount DOUBLE, at TIMESTAMP(3)"), "{notes:?}");

    let definitions = planned.definitions.join(";\n");
    run_job(planned);
    assert_eq!(output_lines(directory.path()), ["1,Ann,9.5", "2,Bob,"]);

    // Replanning the job from its definitions does not read the files.
    for file in ["orders.csv", "customers.json"] {
        std::fs::write(directory.path().join(file), "").expect("the file is written");
    }
    let mut other_session = Session::new(config::new());
    other_session.set_base_directory(directory.path().to_owned());
    let insert = "INSERT INTO out SELECT orders.id, name, named.amount FROM 'orders.csv' JOIN named ON orders.id = named.id";
    assert_eq!(
        plan_job(&mut other_session, &format!("{definitions}; {insert}")).definitions.join(";\n"),
        definitions
    );
}

#[test]
fn schema_inference_handles_common_real_world_file_layouts() {
    let german = "sep=;\r\nUmsatz 2025;;;\r\n;;;\r\nNr;Ort;am;Betrag;\r\n1;Köln;31.12.2025;1.234,50 €;\r\n\r\n2;Ulm;1.1.2026;0,50 €;\r\nSumme;;;1.235,00 €;\r\n";
    let files: [(&str, &[u8], &str, &str); 9] = [
        ("sales.csv", german.as_bytes(), "Ort, MONTH(am), Betrag", "Köln,12,1234.5|Ulm,1,0.5"),
        ("dates.csv", b"a,b\n12/31/2025,5%\n1/2/2026,7%\n", "MONTH(a), b", "1,7|12,5"),
        (
            "times.csv",
            b"t,n\n2025-01-01T10:00:00.5Z,1\n2025-01-01 12:00:00+01:00,2\n",
            "t, n",
            "\"2025-01-01 10:00:00.5Z\",1|\"2025-01-01 11:00:00Z\",2",
        ),
        ("short.csv", b"a,b,c\n1,2,3\n4,5\n\n6,7,8,,\n", "a, c", "1,3|4,|6,8"),
        ("many.json", b"[\n {\n  \"a\": 1\n },\n {\n  \"a\": 2\n }\n]\n", "a, 0", "1,0|2,0"),
        ("one.json", b"{\n \"a\": {\n  \"b\": [1, 2]\n }\n}", "a.b[2], 0", "2,0"),
        ("more.json", b"{\n \"a\": 1\n}\n{\n \"a\": 2\n}\n", "a, 0", "1,0|2,0"),
        ("api.json", b"{\"t\": \"2025-01-01T10:00:00+01:00\"}\n", "t, 0", "\"2025-01-01 09:00:00Z\",0"),
        (
            "web.log",
            b"1.2.3.4 - - [20/Dec/2025:00:00:01 +0100] \"GET /a HTTP/1.1\" 200 5 \"-\" \"A (X; Y)\"\n",
            "CHAR_LENGTH(line), 0",
            "79,0",
        ),
    ];
    for (name, bytes, columns, expected) in files {
        let (directory, mut session) = session_with_files(&[]);
        std::fs::write(directory.path().join(name), bytes).expect("the file is written");
        let script = format!(
            "CREATE TABLE out WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv') AS SELECT {columns} FROM '{name}'"
        );
        run_job(plan_job(&mut session, &script));
        assert_eq!(output_lines(directory.path()).join("|"), expected, "{name}: {:?}", session.take_notes());
        // The DDL from SHOW CREATE TABLE reads the same rows.
        let shown = execute(&mut session, &format!("SHOW CREATE TABLE '{name}'")).expect("inferred");
        let [StatementResult::Text(statement)] = shown.as_slice() else { panic!("{shown:?}") };
        let table = name.split('.').next().unwrap_or_default();
        let script = format!(
            "{statement} CREATE TABLE again WITH ('connector' = 'filesystem', 'path' = 'again', 'format' = 'csv') AS SELECT {columns} FROM `{table}`"
        );
        run_job(plan_job(&mut session, &script));
        assert_eq!(lines(&directory.path().join("again")).join("|"), expected, "{statement}");
    }
}

#[test]
fn directory_is_read_as_one_table() {
    let files = [
        ("months/1.csv", "id,n\n1,5\n"),
        ("months/2.csv", "n,id,note\n6,2,late\n"),
        ("parts/year=2025/city=Ulm/a.json", "{\"n\": 1}\n"),
        ("parts/year=2026/city=Rom/a.json", "{\"n\": 2}\n"),
    ];
    let (directory, mut session) = session_with_files(&[]);
    for (path, text) in files {
        let path = directory.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("the directory is created");
        std::fs::write(path, text).expect("the file is written");
    }

    let script = format!(
        "{}; INSERT INTO out SELECT id, n, note FROM 'months'",
        sink_ddl("id BIGINT, n BIGINT, note STRING")
    );
    run_job(plan_job(&mut session, &script));
    assert_eq!(output_lines(directory.path()), ["1,5,", "2,6,late"]);

    let script = "CREATE TABLE p WITH ('connector' = 'filesystem', 'path' = 'p', 'format' = 'csv') AS
                  SELECT n, `year`, city FROM 'parts' WHERE `year` > 2025";
    run_job(plan_job(&mut session, script));
    assert_eq!(lines(&directory.path().join("p")), ["2,2026,Rom"]);
}

#[test]
fn show_create_table_of_a_file_declares_an_equivalent_table() {
    let (directory, mut session) = session_with_files(&[("my orders.csv", ORDERS)]);
    let shown = execute(&mut session, "SHOW CREATE TABLE 'my orders.csv'").expect("inferred");
    let [StatementResult::Text(statement)] = shown.as_slice() else { panic!("{shown:?}") };
    let expected = "\
CREATE TABLE `my orders` (
  `id` BIGINT,
  `customer` BIGINT,
  `amount` DOUBLE,
  `at` TIMESTAMP(3)
)
WITH (
  'connector' = 'filesystem',
  'csv.ignore-first-line' = 'true',
  'csv.null-literal' = '',
  'format' = 'csv',
  'path' = 'my orders.csv'
);";
    assert_eq!(statement, expected);

    let script = format!(
        "{statement} {}; INSERT INTO out SELECT id, `at` FROM `my orders`",
        sink_ddl("id BIGINT, t TIMESTAMP(3)")
    );
    run_job(plan_job(&mut session, &script));
    assert_eq!(output_lines(directory.path()), ["1,\"2024-01-01 10:00:00\"", "2,\"2024-01-01 11:00:00\""]);

    let described = execute(&mut session, "DESCRIBE 'my orders.csv'").expect("inferred");
    let [StatementResult::Table { rows, .. }] = described.as_slice() else { panic!("{described:?}") };
    assert_eq!(rows.len(), 4);
}

#[test]
fn missing_file_error_suggests_similar_names() {
    let (_directory, mut session) = session_with_files(&[("orders.csv", ORDERS), ("log.json.gz", "")]);
    execute(&mut session, "CREATE TABLE customers (a INT) WITH ('connector' = 'datagen')").expect("valid");

    for (name, expected) in [
        ("order.csv", "File 'order.csv' not found; did you mean 'orders.csv'?"),
        ("./orders.cvs", "File './orders.cvs' not found; did you mean './orders.csv'?"),
        ("log.json", "File 'log.json' not found; did you mean 'log.json.gz'?"),
        ("customer", "File 'customer' not found; did you mean the table customers, without quotes?"),
    ] {
        let error = execute(&mut session, &format!("SELECT * FROM '{name}'")).expect_err(name);
        assert_eq!(error, expected);
    }

    let error =
        execute(&mut session, "SELECT * FROM orders.csv").expect_err("an unquoted path is a table name");
    assert!(error.ends_with("; to read a file, quote its path: 'orders.csv' [SQLSTATE 42P01]"), "{error}");
    let error = execute(&mut session, "INSERT INTO 'out.csv' SELECT * FROM 'orders.csv'")
        .expect_err("the sink table is not declared");
    assert!(error.starts_with("Table 'out.csv' not found. To write files, declare a table"), "{error}");
    let error =
        execute(&mut session, "SELECT * FROM 'nothing/like/it'").expect_err("the file does not exist");
    assert!(error.contains("relative paths are resolved against /"), "{error}");

    let error = execute(&mut session, "SELECT * FROM 'customers'").expect_err("a table has that name");
    assert!(error.contains("write './customers' to read the files"), "{error}");
}

#[test]
fn unbounded_job_with_a_file_sink_gets_a_default_checkpoint_interval() {
    let interval = |rows: &str, set: &str| {
        let (_directory, mut session) = session_with_files(&[]);
        let script = format!(
            "{set}; {}; CREATE TABLE s (a INT) WITH ('connector' = 'datagen' {rows}); INSERT INTO out SELECT a FROM s",
            sink_ddl("a INT")
        );
        let planned = plan_job(&mut session, &script);
        let (settings, note) = session.config().job_of(&planned.graph);
        assert_eq!(note.is_some(), rows.is_empty() && !set.contains("checkpointing"), "{note:?}");
        settings.checkpoint_interval
    };
    let unset = "SET 'pipeline.name' = 'x'";
    assert_eq!(interval("", unset), Some(Duration::from_secs(3)));
    assert_eq!(interval(", 'number-of-rows' = '1'", unset), None);
    assert_eq!(interval("", "SET 'execution.checkpointing.interval' = '0'"), None);
    assert_eq!(
        interval("", "SET 'execution.checkpointing.interval' = '1 min'"),
        Some(Duration::from_secs(60))
    );
}

#[test]
fn existing_sink_output_from_an_earlier_run_is_reported() {
    let (directory, mut session) = session_with_files(&[("orders.csv", ORDERS)]);
    execute(&mut session, &sink_ddl("id BIGINT")).expect("valid");
    let insert = "INSERT INTO out SELECT id FROM 'orders.csv'";
    let first = plan_job(&mut session, insert);
    assert!(first.earlier_output().is_empty());
    run_job(first);
    let notice: Vec<String> = plan_job(&mut session, insert).earlier_output().into_iter().collect();
    let [notice] = notice.as_slice() else { panic!("{notice:?}") };
    let output_dir = directory.path().join("out");
    assert!(notice.starts_with(&format!("{} has 1 file already (part-", output_dir.display())), "{notice}");
}

#[test]
fn ignored_options_warn_once_per_statement() {
    let (_directory, mut session) = session_with_files(&[("orders.csv", ORDERS)]);
    let with = "'path' = 'orders.csv', 'source.report-statistics' = 'NONE', 'sink.parallelism' = '1')";
    let script = format!(
        "CREATE TABLE orders (id BIGINT) WITH ('connector' = 'filesystem', 'format' = 'csv', 'csv.ignore-first-line' = 'true', {with};
         CREATE TABLE shown (id BIGINT) WITH ('connector' = 'print', 'sink.parallelism' = '1')"
    );
    execute(&mut session, &script).expect("valid");
    assert!(session.take_warnings().is_empty(), "DDL alone must not cause a warning");
    let self_join = "INSERT INTO shown SELECT a.id FROM orders a JOIN orders b ON a.id = b.id";
    for _ in 0..2 {
        execute(&mut session, self_join).expect("valid");
        assert_eq!(
            session.take_warnings(),
            ["table `default_catalog.default_database.shown`: 'sink.parallelism' changes nothing here"]
        );
    }
}

#[test]
fn insert_overwrite_replaces_the_written_partitions() {
    let (directory, mut session) = session_with_files(&[("orders.csv", ORDERS)]);
    let partitioned = sink_ddl("id BIGINT, k BIGINT").replace(") WITH", ") PARTITIONED BY (k) WITH");
    execute(&mut session, &partitioned).expect("valid");
    run_job(plan_job(&mut session, "INSERT INTO out SELECT id, customer FROM 'orders.csv'"));

    let overwrite = "INSERT OVERWRITE out SELECT id + 100, 7 FROM 'orders.csv'";
    let error = execute(&mut session, overwrite).expect_err("streaming mode rejects INSERT OVERWRITE");
    assert!(error.starts_with("Streaming mode not support overwrite"), "{error}");

    execute(&mut session, "SET 'execution.runtime-mode' = 'batch'").expect("valid");
    let planned = plan_job(&mut session, overwrite);
    assert!(planned.earlier_output().is_empty(), "INSERT OVERWRITE must not warn of existing output");
    run_job(planned);

    let partition_lines = |k: i32| lines(&directory.path().join(format!("out/k={k}")));
    assert_eq!(
        (partition_lines(7), partition_lines(8)),
        (vec!["101".to_owned(), "102".into()], vec!["2".to_owned()])
    );
}

#[test]
fn insert_overwrite_without_rows_empties_the_table() {
    let (directory, mut session) = session_with_files(&[("orders.csv", ORDERS)]);
    let settings = "SET 'execution.runtime-mode' = 'batch'; SET 'parallelism.default' = '3'";
    execute(&mut session, &format!("{settings}; {}", sink_ddl("id BIGINT"))).expect("valid");
    run_job(plan_job(&mut session, "INSERT INTO out SELECT id FROM 'orders.csv'"));

    run_job(plan_job(&mut session, "INSERT OVERWRITE out SELECT id FROM out WHERE id = 2 GROUP BY id"));
    assert_eq!(lines(&directory.path().join("out")), ["2"]);

    run_job(plan_job(&mut session, "INSERT OVERWRITE out SELECT id FROM 'orders.csv' WHERE id < 0"));
    assert_eq!(lines(&directory.path().join("out")), Vec::<String>::new());
}

#[test]
fn a_compiled_plan_runs_in_another_session() {
    let (directory, mut session) = session_with_files(&[("orders.csv", ORDERS)]);
    let orders = "CREATE TABLE orders (id BIGINT, customer BIGINT, amount DOUBLE, at TIMESTAMP(3)) WITH \
                  ('connector' = 'filesystem', 'path' = 'orders.csv', 'format' = 'csv', 'csv.ignore-first-line' = 'true')";
    let compile = "COMPILE PLAN 'plan.json' FOR INSERT INTO out SELECT id + 1 FROM orders";
    execute(&mut session, &format!("{orders}; {}; {compile}", sink_ddl("id BIGINT"))).expect("valid");
    assert!(
        execute(&mut session, compile)
            .expect_err("the plan file already exists")
            .starts_with("Cannot overwrite")
    );
    let mut other = Session::new(config::new());
    other.set_base_directory(directory.path().to_owned());
    run_job(plan_job(&mut other, "EXECUTE PLAN 'plan.json'"));
    assert_eq!(output_lines(directory.path()), ["2", "3"]);
    let error = execute(&mut other, "EXECUTE PLAN 'orders.csv'").expect_err("a CSV file is not a plan file");
    assert!(error.contains("is not a plan file written by Streamkeeper's"), "{error}");
}
