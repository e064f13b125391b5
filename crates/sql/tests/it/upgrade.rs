//! Tests of which state a modified query can restore, and of jobs that resume from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::snapshot::entry::EntryContent;
use streamkeeper_dataflow::snapshot::manifest::{Manifest, StateEntry, VERSION};
use streamkeeper_dataflow::snapshot::plan::{PlanRecord, READERS};
use streamkeeper_dataflow::snapshot::predecessors::Version;
use streamkeeper_dataflow::snapshot::state::StateKind;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::{Statement, parse_script};
use streamkeeper_start::decision::{Backfills, SinkFindings, Start};
use streamkeeper_start::launch::launch;
use streamkeeper_start::sink_change::SinkAction;

fn session(directory: &Path) -> Session {
    let mut session = Session::new(config::new());
    session.set_base_directory(directory.to_owned());
    session
}

fn plan(session: &mut Session, script: &str) -> PlannedJob {
    let statements = parse_script(script).unwrap_or_else(|e| panic!("{}", e.render(script, None)));
    let mut job = None;
    for statement in statements {
        match session.execute(&statement.node) {
            Ok(StatementResult::Job(planned)) => job = Some(*planned),
            Ok(_) => {}
            Err(error) => panic!("{}", error.render(script, None)),
        }
    }
    job.expect("a job")
}

/// A checkpoint with a state entry for each operator that declares state semantics.
fn checkpoint(graph: &JobGraph) -> Manifest {
    let state = |uid: &String| StateEntry {
        uid: uid.clone(),
        name: "s".into(),
        kind: StateKind::List,
        fingerprint: String::new(),
        key_groups: (0, 0),
        object: String::new(),
        offset: 0,
        length: 0,
        crc32: 0,
        rows: None,
        content: EntryContent::Frames,
    };
    Manifest {
        v: VERSION,
        chain_id: "l".into(),
        job: "j".into(),
        checkpoint: 1,
        kind: BarrierKind::Checkpoint,
        timestamp_ms: 0,
        max_parallelism: 128,
        config: ConfigSnapshot::default(),
        origin: None,
        writer: None,
        operators: graph.vertices.iter().flat_map(|vertex| vertex.operators.clone()).collect(),
        names: BTreeMap::new(),
        meanings: graph.meanings.clone(),
        finished: vec![],
        states: graph.meanings.keys().map(state).collect(),
    }
}

const TABLES: &str = "
CREATE TABLE orders (
  id BIGINT, customer BIGINT, price BIGINT, note STRING, ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '4' SECOND
) WITH ('connector' = 'filesystem', 'path' = 'orders', 'format' = 'csv');
CREATE TABLE customers (id BIGINT, name STRING, city STRING) WITH ('connector' = 'filesystem', 'path' = 'customers', 'format' = 'csv');
CREATE TABLE a (x STRING) WITH ('connector' = 'filesystem', 'path' = 'a', 'format' = 'raw');
CREATE TABLE b (x STRING) WITH ('connector' = 'filesystem', 'path' = 'b', 'format' = 'raw');
CREATE TABLE p (x STRING) WITH ('connector' = 'print');
";

/// The state compatibility report for a modified query. `changes` are text replacements in the tables' DDL.
fn compatibility_report(before: &str, after: &str, changes: &[(&str, &str)]) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    for folder in ["orders", "customers", "archive", "1", "2", "3", "4"] {
        std::fs::create_dir(directory.path().join(folder)).expect("a directory");
    }
    let graph = |query: &str, changes: &[(&str, &str)]| {
        let tables = changes.iter().fold(TABLES.to_owned(), |text, (from, to)| {
            assert!(text.contains(from), "{from}");
            text.replace(from, to)
        });
        plan(&mut session(directory.path()), &format!("{tables}{query}")).graph
    };
    StateCompatibility::of(&graph(after, changes), &checkpoint(&graph(before, &[]))).to_string()
}

/// Each case has a description, the old and the new query, and the changes to the tables.
#[test]
fn modified_queries_restore_only_compatible_state() {
    const COUNT: &str = "INSERT INTO p SELECT CAST(COUNT(*) AS STRING) FROM orders GROUP BY customer";
    const WINDOWS: &str = "INSERT INTO a SELECT CAST(SUM(price) AS STRING) FROM TABLE(TUMBLE(TABLE orders, DESCRIPTOR(ts), INTERVAL '10' \
                           SECOND)) WHERE price > 1 GROUP BY customer, window_start, window_end";
    const JOIN: &str = "INSERT INTO p SELECT c.name FROM (SELECT customer FROM orders WHERE price > 1) AS o JOIN customers AS c ON \
                        o.customer = c.id";
    const TWO_INSERTS: &str = "EXECUTE STATEMENT SET BEGIN \
                       INSERT INTO p SELECT CAST(COUNT(*) AS STRING) FROM orders WHERE price > 1 GROUP BY customer; \
                       INSERT INTO p SELECT CAST(COUNT(*) AS STRING) FROM orders WHERE price > 2 GROUP BY customer; END";

    let moved_source: &[(&str, &str)] = &[("'orders'", "'archive', 'source.max-rows-per-second' = '10'")];
    let replace = |query: &str, from: &str, to: &str| {
        assert!(query.contains(from), "{from}");
        query.replace(from, to)
    };

    type Case<'a> = (&'a str, &'a str, String, &'a [(&'a str, &'a str)]);
    let cases: &[Case<'_>] = &[
        ("nothing", WINDOWS, WINDOWS.into(), &[]),
        ("the source moves, and has another pace", WINDOWS, WINDOWS.into(), moved_source),
        ("the sink moves", WINDOWS, WINDOWS.into(), &[("'path' = 'a'", "'path' = 'elsewhere'")]),
        ("another table is written to", WINDOWS, replace(WINDOWS, "INTO a", "INTO b"), &[]),
        ("another kind of table is written to", WINDOWS, replace(WINDOWS, "INTO a", "INTO p"), &[]),
        ("the source has another connector", WINDOWS, WINDOWS.into(), &[("'filesystem', 'path' = 'orders', 'format' = 'csv'", "'datagen'")]),
        ("another filter", WINDOWS, replace(WINDOWS, "price > 1", "price > 5 AND note <> 'x'"), &[]),
        ("a column is added to the table before the others", WINDOWS, WINDOWS.into(), &[("id BIGINT, customer", "shop BIGINT, id BIGINT, customer")]),
        ("another function", WINDOWS, replace(WINDOWS, "SUM(price)", "MAX(price)"), &[]),
        ("the same function of another column", WINDOWS, replace(WINDOWS, "SUM(price)", "SUM(id)"), &[]),
        ("another key of the same type", WINDOWS, replace(WINDOWS, "BY customer", "BY id"), &[]),
        ("another window", WINDOWS, replace(WINDOWS, "'10'", "'20'"), &[]),
        ("another type of a key", COUNT, COUNT.into(), &[("customer BIGINT", "customer INT")]),
        ("what is made of the result", COUNT, replace(COUNT, "COUNT(*) AS", "COUNT(*) + customer AS"), &[]),
        ("an aggregate is added", COUNT, replace(COUNT, "COUNT(*)", "COUNT(*) + SUM(price)"), &[]),
        ("the filter before a join", JOIN, replace(JOIN, "price > 1", "price > 2"), moved_source),
        ("a column behind a join that it did not keep", JOIN, replace(JOIN, "c.name", "c.name || c.city"), &[]),
        ("how long a join keeps rows", JOIN, replace(JOIN, "SELECT c.name", "SELECT /*+ STATE_TTL('c' = '1d') */ c.name"), &[]),
        ("an outer join", JOIN, replace(JOIN, "JOIN", "LEFT JOIN"), &[]),
        ("one of two filters", TWO_INSERTS, replace(TWO_INSERTS, "price > 1", "price > 3"), moved_source),
        ("both filters: they cannot be told apart", TWO_INSERTS, replace(&replace(TWO_INSERTS, "price > 1", "price > 3"), "price > 2", "price > 4"), &[]),
        (
            "a statement is added before the others",
            TWO_INSERTS,
            replace(TWO_INSERTS, "BEGIN", "BEGIN INSERT INTO p SELECT CAST(COUNT(*) AS STRING) FROM orders WHERE price > 9 GROUP BY customer;"),
            moved_source,
        ),
        (
            "the same table twice, with other options each",
            "INSERT INTO p SELECT note FROM orders /*+ OPTIONS('path' = '1') */ UNION ALL SELECT note FROM orders /*+ OPTIONS('path' = '2') */",
            "INSERT INTO p SELECT note FROM orders /*+ OPTIONS('path' = '3') */ UNION ALL SELECT note FROM orders /*+ OPTIONS('path' = '4') */".into(),
            &[],
        ),
    ];

    let nested = "INSERT INTO p SELECT CAST(COUNT(*) AS STRING) FROM (SELECT customer, COUNT(*) AS c FROM orders WHERE price > 1 GROUP BY \
                  customer) WHERE c > 1 GROUP BY c";
    let cases = cases.iter().cloned().chain([
        ("the filter before two aggregations", nested, replace(nested, "price > 1", "price > 2"), &[][..]),
        (
            "a filter between them: what it let through could not be taken back",
            nested,
            replace(nested, "c > 1", "c > 2"),
            &[][..],
        ),
    ]);

    let reports = cases.map(|(case, before, after, changes)| {
        let report =
            compatibility_report(before, &after, changes).replace("default_catalog.default_database.", "");
        format!("# {case}\n{report}")
    });

    expect_test::expect![[r#"
        # nothing
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)

        # the source moves, and has another pace
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)

        # the sink moves
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)

        # another table is written to
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)

        # another kind of table is written to
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        lost: Sink(table=[a]) (`s`)

        # the source has another connector
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)
        lost: Source(table=[orders]) (`s`)
        begins without state: Source(table=[orders])

        # another filter
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)

        # a column is added to the table before the others
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)

        # another function
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)
        begins empty: MAX(price) in WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, MAX(price) AS EXPR$0])

        # the same function of another column
        kept: Source(table=[orders]) (`s`)
        kept: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        kept: Sink(table=[a]) (`s`)
        begins empty: SUM(id) in WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(id) AS EXPR$0])

        # another key of the same type
        kept: Source(table=[orders]) (`s`)
        kept: Sink(table=[a]) (`s`)
        lost: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        begins without state: WindowAggregate(groupBy=[id], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[id, SUM(price) AS EXPR$0])

        # another window
        kept: Source(table=[orders]) (`s`)
        kept: Sink(table=[a]) (`s`)
        lost: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[10 s])], select=[customer, SUM(price) AS EXPR$0]) (`s`)
        begins without state: WindowAggregate(groupBy=[customer], window=[TUMBLE(time_col=[ts], size=[20 s])], select=[customer, SUM(price) AS EXPR$0])

        # another type of a key
        kept: Source(table=[orders]) (`s`)
        lost: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        begins without state: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0])

        # what is made of the result
        kept: Source(table=[orders]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)

        # an aggregate is added
        kept: Source(table=[orders]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        begins empty: SUM(price) in GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0, SUM(price) AS EXPR$1])

        # the filter before a join
        kept: Source(table=[orders]) (`s`)
        kept: Source(table=[customers]) (`s`)
        kept: Join(joinType=[InnerJoin], where=[(customer = id)], select=[customer, id, name]) (`s`)

        # a column behind a join that it did not keep
        kept: Source(table=[orders]) (`s`)
        kept: Source(table=[customers]) (`s`)
        lost: Join(joinType=[InnerJoin], where=[(customer = id)], select=[customer, id, name]) (`s`)
        begins without state: Join(joinType=[InnerJoin], where=[(customer = id)], select=[customer, id, name, city])

        # how long a join keeps rows
        kept: Source(table=[orders]) (`s`)
        kept: Source(table=[customers]) (`s`)
        kept: Join(joinType=[InnerJoin], where=[(customer = id)], select=[customer, id, name]) (`s`)

        # an outer join
        kept: Source(table=[orders]) (`s`)
        kept: Source(table=[customers]) (`s`)
        lost: Join(joinType=[InnerJoin], where=[(customer = id)], select=[customer, id, name]) (`s`)
        begins without state: Join(joinType=[LeftOuterJoin], where=[(customer = id)], select=[customer, id, name])

        # one of two filters
        kept: Source(table=[orders]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)

        # both filters: they cannot be told apart
        kept: Source(table=[orders]) (`s`)
        lost: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        lost: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        begins without state: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0])
        begins without state: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0])

        # a statement is added before the others
        kept: Source(table=[orders]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        begins without state: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0])

        # the same table twice, with other options each
        kept: Source(table=[orders]) (`s`)
        kept: Source(table=[orders]) (`s`)

        # the filter before two aggregations
        kept: Source(table=[orders]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        kept: GroupAggregate(groupBy=[c], select=[c, COUNT(*) AS EXPR$0]) (`s`)

        # a filter between them: what it let through could not be taken back
        kept: Source(table=[orders]) (`s`)
        kept: GroupAggregate(groupBy=[customer], select=[customer, COUNT(*) AS EXPR$0]) (`s`)
        lost: GroupAggregate(groupBy=[c], select=[c, COUNT(*) AS EXPR$0]) (`s`)
        begins without state: GroupAggregate(groupBy=[c], select=[c, COUNT(*) AS EXPR$0])
    "#]]
    .assert_eq(&reports.collect::<Vec<_>>().join("\n"));
}

/// A job that copies and sums 6000 numbers. The input has 100 rows per second of event time.
const JOB: &str = "
SET 'parallelism.default' = '1';
CREATE TABLE numbers (a BIGINT, n BIGINT, k BIGINT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts)
  WITH ('connector' = 'filesystem', 'path' = 'in', 'format' = 'csv', 'source.max-rows-per-second' = '20000');
CREATE TABLE plain (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'plain', 'format' = 'csv');
CREATE TABLE sums (k BIGINT, c BIGINT, s BIGINT) WITH ('connector' = 'filesystem', 'path' = 'sums', 'format' = 'csv');
EXECUTE STATEMENT SET BEGIN
INSERT INTO plain SELECT n FROM numbers;
INSERT INTO sums SELECT k, COUNT(*), SUM(n) FROM TABLE(TUMBLE(TABLE numbers, DESCRIPTOR(ts), INTERVAL '7' SECOND))
  GROUP BY k, window_start, window_end;
END;";

/// Writes a CSV input file with one row for each of `numbers`.
fn write_numbers(directory: &Path, name: &str, numbers: std::ops::Range<u64>) {
    let row = |n: u64| {
        format!("0,{n},{},2026-01-01 00:{:02}:{:02}.{:02}0\n", n % 3, n / 6000, n / 100 % 60, n % 100)
    };
    std::fs::create_dir_all(directory).expect("writable");
    std::fs::write(directory.join(name), numbers.map(row).collect::<String>()).expect("writable");
}

/// The job's expected output for this count of numbers.
fn expected_output(numbers: u64) -> [Vec<String>; 2] {
    let mut sums: BTreeMap<(u64, u64), (u64, u64)> = BTreeMap::new();
    for n in 0..numbers {
        // Windows are aligned to the epoch, and the data starts on a window boundary, because its first
        // second, 1767225600, is a multiple of 7.
        let sum = sums.entry((n / 700, n % 3)).or_default();
        *sum = (sum.0 + 1, sum.1 + n);
    }
    let sums = sums.into_iter().map(|((_, k), (count, sum))| format!("{k},{count},{sum}"));
    let mut rows = [(0..numbers).map(|n| n.to_string()).collect::<Vec<_>>(), sums.collect()];
    rows.iter_mut().for_each(|rows| rows.sort());
    rows
}

/// Starts a job without state, or from the savepoint `from`.
fn start(directory: &Path, script: &str, from: Option<&Path>) -> Result<JobHandle, String> {
    let mut session = session(directory);
    let job = plan(&mut session, script);
    let settings = session.config().job();
    launch(job.graph, &job.name, &settings, from, Arc::default()).map_err(|error| error.to_string())
}

fn take_savepoint(directory: &Path, stop: bool) -> PathBuf {
    take_savepoint_of(directory, JOB, stop)
}

/// Runs a job partway and takes a savepoint. With `stop`, the job stops at the savepoint; otherwise it is
/// cancelled afterwards.
fn take_savepoint_of(directory: &Path, script: &str, stop: bool) -> PathBuf {
    for (name, numbers) in [("1.csv", 0..2000), ("2.csv", 2000..4000), ("3.csv", 4000..6000)] {
        write_numbers(&directory.join("in"), name, numbers);
    }

    let job = start(directory, script, None).expect("valid");
    while job.vertices()[0].subtasks.iter().all(|subtask| subtask.num_records_in.get() == 0) {
        std::thread::sleep(Duration::from_millis(1));
    }

    let savepoint = directory.join("savepoint");
    let trigger = match stop {
        true => Trigger::Stop { savepoint: savepoint.clone(), drain: false },
        false => Trigger::Savepoint(savepoint.clone()),
    };
    let (sender, receiver) = mpsc::channel();
    job.trigger(trigger, Reply::new(move |result| drop(sender.send(result))));
    receiver.recv().expect("the job responds to the savepoint request").expect("a savepoint");

    job.cancel();
    job.wait().expect("the job does not fail");
    savepoint
}

/// The rows of all visible files of these directories.
fn rows(directory: &Path, names: &[&str]) -> Vec<String> {
    let files = names.iter().flat_map(|name| std::fs::read_dir(directory.join(name)).into_iter().flatten());
    let paths = files.map(|entry| entry.expect("readable").path());
    let visible = paths.filter(|path| !path.file_name().expect("a name").to_string_lossy().starts_with('.'));
    let text: String = visible.map(|path| std::fs::read_to_string(path).expect("text")).collect();
    let mut rows: Vec<String> = text.lines().map(str::to_owned).collect();
    rows.sort();
    rows
}

fn finish(job: Result<JobHandle, String>) {
    assert_eq!(job.expect("the job starts").wait().expect("the job does not fail"), JobStatus::Finished);
}

#[test]
fn job_resumes_after_its_table_paths_change() {
    for stop in [true, false] {
        let directory = tempfile::tempdir().expect("a directory");
        let at = directory.path();
        let savepoint = take_savepoint(at, stop);
        std::fs::rename(at.join("in"), at.join("archive")).expect("the input directory is renamed");
        // Add a file that the job has not seen before the savepoint.
        write_numbers(&at.join("archive"), "4.csv", 6000..7000);
        let moved = JOB
            .replace("'in'", "'archive'")
            .replace(", 'source.max-rows-per-second' = '20000'", "")
            .replace("'plain'", "'plain-2'")
            .replace("'sums'", "'sums-2'");
        finish(start(at, &moved, Some(&savepoint)));
        let written = [rows(at, &["plain", "plain-2"]), rows(at, &["sums", "sums-2"])];
        assert!(written == expected_output(7000), "{stop}: {:?}", written.map(|rows| rows.len()));
        assert!(!rows(at, &["plain-2"]).is_empty());
    }
}

#[test]
fn job_resumes_with_a_new_filter_on_a_previously_unread_column() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = directory.path();
    let savepoint = take_savepoint(at, true);
    // The query now also reads the first column, which shifts the positions of all others.
    let changed = JOB.replace("GROUP BY k", "WHERE a < 1 GROUP BY k");
    finish(start(at, &changed, Some(&savepoint)));
    assert!([rows(at, &["plain"]), rows(at, &["sums"])] == expected_output(6000));
}

#[test]
fn group_aggregation_resumes_with_and_without_a_local_phase() {
    const JOB: &str = "
    CREATE TABLE numbers (a BIGINT, n BIGINT, k BIGINT, ts TIMESTAMP(3))
      WITH ('connector' = 'filesystem', 'path' = 'in', 'format' = 'csv', 'source.max-rows-per-second' = '20000');
    CREATE TABLE sums (k BIGINT, c BIGINT, s BIGINT) WITH ('connector' = 'filesystem', 'path' = 'sums', 'format' = 'csv');
    INSERT INTO sums SELECT k, COUNT(*), SUM(n) FROM numbers GROUP BY k";

    for (before, after) in [(1, 3), (3, 1), (2, 3)] {
        let directory = tempfile::tempdir().expect("a directory");
        let at = directory.path();
        let job = |parallelism| format!("SET 'parallelism.default' = '{parallelism}'; {JOB}");
        let savepoint = take_savepoint_of(at, &job(before), true);
        finish(start(at, &job(after), Some(&savepoint)));
        assert_eq!(rows(at, &["sums"]), ["0,2000,5997000", "1,2000,5999000", "2,2000,6001000"]);
    }
}

/// The sorted rows without their last column.
fn without_last_column(rows: &[String]) -> Vec<&str> {
    let mut counts: Vec<&str> =
        rows.iter().map(|row| row.rsplit_once(',').expect("the row has several columns").0).collect();
    counts.sort_unstable();
    counts
}

#[test]
fn modified_aggregation_restores_the_state_of_its_remaining_functions() {
    for (function, adds_function) in [("COUNT(*)", false), ("MAX(a)", true)] {
        let directory = tempfile::tempdir().expect("a directory");
        let at = directory.path();
        let savepoint = take_savepoint(at, true);
        let changed = JOB.replace("SELECT k, COUNT(*), SUM(n)", &format!("SELECT k, COUNT(*), {function}"));
        let started = start(at, &changed, Some(&savepoint));
        if adds_function {
            let error = started.err().expect("the restore is rejected");
            let reason = "it holds no state for these functions, which would cover only rows from now on: MAX(a) in WindowAggregate(";
            assert!(error.contains(reason), "{error}");
            let allowed = format!("SET 'execution.state-recovery.ignore-unclaimed-state' = 'true';{changed}");
            finish(start(at, &allowed, Some(&savepoint)));
        } else {
            finish(started);
        }
        let expected = expected_output(6000);
        assert!(rows(at, &["plain"]) == expected[0]);
        assert_eq!(
            without_last_column(&rows(at, &["sums"])),
            without_last_column(&expected[1]),
            "{function}"
        );
    }
}

#[test]
fn incompatible_state_is_rejected_and_named() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = directory.path();
    let savepoint = take_savepoint(at, true);

    let changed = JOB.replace("GROUP BY k", "GROUP BY a").replace("SELECT k, COUNT", "SELECT a, COUNT");
    let error = start(at, &changed, Some(&savepoint)).err().expect("the restore is rejected");
    for part in [
        "it holds state of operators that this job does not have: WindowAggregate(groupBy=[k], ",
        "(`watermark`, `window-aggs`); the query was changed; these operators would start without state: WindowAggregate(groupBy=[a], ",
        "SET 'execution.state-recovery.ignore-unclaimed-state' = 'true'",
    ] {
        assert!(error.contains(part), "{error}");
    }

    let allowed = format!("SET 'execution.state-recovery.ignore-unclaimed-state' = 'true';{changed}");
    finish(start(at, &allowed, Some(&savepoint)));
    assert!(
        rows(at, &["plain"]) == expected_output(6000)[0],
        "the source must resume from its stored position"
    );

    let explained = format!(
        "SET 'execution.state-recovery.path' = '{}';{}",
        savepoint.display(),
        changed.replace("EXECUTE STATEMENT SET", "EXPLAIN STATEMENT SET")
    );
    let mut session = session(at);
    let mut text = String::new();
    for statement in parse_script(&explained).expect("SQL") {
        if let StatementResult::Text(explained) = session.execute(&statement.node).expect("valid") {
            text = explained;
        }
    }
    let (_, state) = text.split_once("== State of ").expect("the heading");
    for line in ["kept: Source(table=[default_catalog.default_database.numbers]) (", "lost: WindowAggregate("]
    {
        assert!(state.contains(line), "{state}");
    }
}

#[test]
fn embedded_sql_uses_the_plan_version_of_its_savepoint() {
    let directory = tempfile::tempdir().expect("a directory");
    let build = |version: Option<u32>, savepoint: Option<&Path>| {
        let mut session = session(directory.path());
        session.set_restore_path(savepoint.map(Path::to_owned));
        if let Some(version) = version {
            session.fix_plan(PlanRecord::of_version(version)).expect("a version");
        }

        let script = "CREATE TABLE t (s STRING) WITH ('connector' = 'datagen');
            SELECT COUNT(*) FROM t GROUP BY TO_TIMESTAMP_LTZ(s, 'yyyy-MM-dd HH:mm:ss.SSSSSS')";
        let statements = parse_script(script).expect("SQL");
        session.execute(&statements[0].node).expect("a table");
        let Statement::Query(query) = &statements[1].node else { panic!("a query") };
        let mut graph = JobGraph::new(128);
        session.add_query(&session.query(query).expect("valid"), None, true, &mut graph).expect("planned");
        graph
    };

    for version in [0, 2] {
        let old = build(Some(version), None);
        let manifest = checkpoint(&old).encode().expect("a manifest");
        std::fs::write(directory.path().join("_metadata"), manifest).expect("written");

        assert_eq!(build(None, Some(directory.path())).fingerprint(), old.fingerprint());
        assert_ne!(build(None, None).fingerprint(), old.fingerprint());
    }
}

/// A log, a changelog and a keyed sink. No server is contacted.
const HISTORIES: &str = "
CREATE TABLE log (id BIGINT, k BIGINT, s STRING, pt AS PROCTIME(), ts TIMESTAMP(3), WATERMARK FOR ts AS ts)
  WITH ('connector' = 'filesystem', 'path' = '.', 'format' = 'json', 'source.monitor-interval' = '1 s');
CREATE TABLE cdc (
  id BIGINT PRIMARY KEY NOT ENFORCED, k BIGINT, s STRING, pt AS PROCTIME(), ts TIMESTAMP(3), WATERMARK FOR ts AS ts,
  op_ts TIMESTAMP_LTZ(3) METADATA VIRTUAL, table_name STRING METADATA VIRTUAL
) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '1', 'username' = 'u', 'password' = 'p',
  'database-name' = 'd', 'schema-name' = 's', 'table-name' = 't', 'slot.name' = 's');
CREATE TABLE dim (id BIGINT, s STRING) WITH ('connector' = 'filesystem', 'path' = '.', 'format' = 'json');
CREATE TABLE target (k BIGINT PRIMARY KEY NOT ENFORCED, s STRING)
  WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:1/d', 'table-name' = 'target');
CREATE TABLE other (k BIGINT, s STRING) WITH ('connector' = 'blackhole');
CREATE MODEL m INPUT (text STRING) OUTPUT (answer STRING) WITH ('provider' = 'openai', 'model' = 'small',
  'endpoint' = 'http://127.0.0.1:1/v1/chat/completions', 'api-key' = 'k');
";

/// What a backfill of the table `target` would lose.
fn backfill_loss(directory: &Path, statements: &str) -> Option<String> {
    let graph = plan(&mut session(directory), &format!("{HISTORIES}{statements}")).graph;
    let results = &graph.plan_info().expect("a SQL job").results;
    results.iter().find(|sink| sink.name.ends_with(".target")).expect("the sink").irreproducible.clone()
}

#[test]
fn sink_is_irreproducible_if_its_rows_depend_on_the_past() {
    let directory = tempfile::tempdir().expect("a directory");
    let check = |statements: &str, expected: Option<&str>| {
        let loss = backfill_loss(directory.path(), statements);
        match expected {
            None => assert_eq!(loss, None, "{statements}"),
            Some(part) => {
                assert!(loss.as_ref().is_some_and(|loss| loss.contains(part)), "{statements}: {loss:?}")
            }
        }
    };
    let insert = |query: &str| format!("INSERT INTO target {query}");

    // Each query is reproducible over the log. The text is part of its loss over the changelog.
    const TUMBLE: &str = "TABLE(TUMBLE(TABLE src, DESCRIPTOR(ts), INTERVAL '1' DAY))";
    let top = |partition: &str, order: &str| {
        format!(
            "SELECT k, s FROM src QUALIFY ROW_NUMBER() OVER (PARTITION BY {partition} ORDER BY {order}) = 1"
        )
    };
    for (query, loss) in [
        ("SELECT id, UPPER(s) FROM src WHERE k > 1".to_owned(), None),
        ("SELECT k, MAX(s) || LISTAGG(s) FROM src GROUP BY k".into(), None),
        ("SELECT a.id, b.s FROM src a LEFT JOIN src b ON a.k = b.id".into(), None),
        ("SELECT src.id, dim.s FROM src JOIN dim ON src.k = dim.id".into(), None),
        ("SELECT id, u FROM src, UNNEST(ARRAY[s]) AS t(u) UNION ALL VALUES (0, '')".into(), None),
        ("SELECT id, MAX(s) OVER (PARTITION BY k ORDER BY id) FROM src".into(), None),
        (top("k", "s"), None),
        (top("k", "ts"), None),
        (top("k", "ts DESC"), None),
        (top("id", "pt DESC"), None),
        (top("k", "pt"), Some("deduplication or LIMIT depends on the order in which the rows of `cdc`")),
        (top("k", "pt DESC"), Some("deduplication or LIMIT")),
        ("SELECT k, LAST_VALUE(s) FROM src GROUP BY k".into(), Some("LAST_VALUE")),
        ("SELECT id, s FROM src ON CONFLICT DO NOTHING".into(), None),
        ("SELECT k, s FROM src ON CONFLICT DO NOTHING".into(), Some("ON CONFLICT DO NOTHING")),
        (
            format!("SELECT k, MAX(s) FROM {TUMBLE} GROUP BY k, window_start, window_end"),
            Some("window aggregation over the changes of `cdc`"),
        ),
    ] {
        check(&insert(&query.replace("src", "log")), None);
        check(&insert(&query.replace("src", "cdc")), loss);
    }

    let hinted = |option: &str| format!("SELECT id, s FROM cdc /*+ OPTIONS({option}) */");
    for (query, loss) in [
        (
            "SELECT a.id, b.s FROM log a JOIN log b ON a.k = b.id AND a.ts BETWEEN b.ts AND b.ts + INTERVAL '1' DAY",
            None,
        ),
        ("SELECT id, MAX(s) OVER (PARTITION BY k ORDER BY ts) FROM log", None),
        (
            "SELECT * FROM log MATCH_RECOGNIZE (PARTITION BY k ORDER BY ts MEASURES A.s AS s PATTERN (A) DEFINE A AS id > 0)",
            None,
        ),
        (
            "SELECT l.id, r.s FROM log l JOIN cdc FOR SYSTEM_TIME AS OF l.ts r ON l.k = r.id",
            Some("temporal join with `cdc`"),
        ),
        (
            "SELECT l.id, r.s FROM log l JOIN dim FOR SYSTEM_TIME AS OF l.pt r ON l.k = r.id",
            Some("lookup join with `dim`"),
        ),
        ("SELECT id, answer FROM ML_PREDICT(TABLE log, MODEL m, DESCRIPTOR(s))", Some("model `")),
        (
            "SELECT id, CONFIG('fees', 'rate') FROM log",
            Some("CONFIG has returned the value of each row's time"),
        ),
        ("SELECT id, CAST(NOW() AS STRING) FROM log", Some("NOW")),
        ("SELECT id, CAST(pt AS STRING) FROM log", Some("PROCTIME")),
        ("SELECT id, s FROM log WHERE ts > CURRENT_WATERMARK(ts)", Some("CURRENT_WATERMARK")),
        ("SELECT id, UUID() FROM log", Some("UUID is not deterministic")),
        ("SELECT id, s FROM (SELECT *, UUID() FROM log)", None),
        ("SELECT id, op FROM TO_CHANGELOG(input => TABLE dim)", None),
        ("SELECT id, op FROM TO_CHANGELOG(input => TABLE cdc)", Some("TO_CHANGELOG")),
        ("SELECT id, table_name FROM cdc", None),
        ("SELECT id, CAST(op_ts AS STRING) FROM cdc", Some("metadata column `op_ts` of `cdc`")),
        (&hinted("'scan.divergence.mode' = 'suspend'"), None),
        (&hinted("'scan.divergence.mode' = 'warn'"), Some("makes `cdc` an archive")),
        (&hinted("'scan.read-changelog-as-append-only.enabled' = 'true'"), Some("makes `cdc` an archive")),
        (
            "SELECT /*+ STATE_TTL('log' = '1d') */ k, MAX(s) FROM log GROUP BY k",
            Some("aggregation has a state TTL"),
        ),
    ] {
        check(&insert(query), loss);
    }

    const TTL: &str = "SET 'table.exec.state.ttl' = '1 d'; INSERT INTO target";
    check(&format!("{TTL} SELECT id, s FROM cdc"), None);
    check(
        &format!("{TTL} SELECT a.id, b.s FROM cdc a JOIN log b ON a.k = b.id"),
        Some("join has a state TTL"),
    );

    // The scan is shared, but only the other sink depends on the metadata.
    check(
        "EXECUTE STATEMENT SET BEGIN INSERT INTO target SELECT id, s FROM cdc;
         INSERT INTO other SELECT id, CAST(op_ts AS STRING) FROM cdc; END",
        None,
    );
}

/// Plans a script as the version that follows `previous`, or as a new job.
fn plan_after(directory: &Path, script: &str, previous: Option<&JobGraph>) -> JobGraph {
    let mut session = session(directory);
    if let Some(info) = previous.and_then(JobGraph::plan_info) {
        let mut record = info.record.clone();
        info.tables.store(&mut record);
        session.fix_plan(record).expect("a plan");
    }
    plan(&mut session, script).graph
}

/// A star join of CDC tables with one reader, and an aggregation of files.
const SHOP: &str = "
CREATE TABLE sales (id BIGINT PRIMARY KEY NOT ENFORCED, shop BIGINT, item BIGINT) WITH (CDC, 'table-name' = 's');
CREATE TABLE shops (id BIGINT PRIMARY KEY NOT ENFORCED, s STRING) WITH (CDC, 'table-name' = 'h');
CREATE TABLE items (id BIGINT PRIMARY KEY NOT ENFORCED, s STRING) WITH (CDC, 'table-name' = 'i');
CREATE TABLE clicks (k BIGINT, n BIGINT, seen TIMESTAMP_LTZ(3))
  WITH ('connector' = 'filesystem', 'path' = 'in', 'format' = 'csv', 'source.monitor-interval' = '1 s');
CREATE TABLE joined (k BIGINT PRIMARY KEY NOT ENFORCED, s STRING)
  WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:1/d', 'table-name' = 'j');
CREATE TABLE totals (k BIGINT PRIMARY KEY NOT ENFORCED, s STRING)
  WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'debezium-json');
CREATE TEMPORARY VIEW recent AS SELECT * FROM clicks WHERE n > 1;
CREATE VIEW sums AS SELECT k, SUM(n) AS n, MAX(seen) AS seen FROM recent GROUP BY k;
EXECUTE STATEMENT SET BEGIN
INSERT INTO joined SELECT sales.id, shops.s || items.s
  FROM sales LEFT JOIN shops ON shop = shops.id LEFT JOIN items ON item = items.id;
INSERT INTO totals SELECT k, CAST(n AS STRING) FROM sums;
END";

#[test]
fn sink_keeps_its_state_unless_its_rows_can_change() {
    const CDC: &str = "'connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '1', 'username' = 'u', \
        'password' = 'p', 'database-name' = 'd', 'schema-name' = 'p', 'slot.name' = 'slot'";
    const ZONE: (&str, &str) =
        ("CREATE TABLE sales", "SET 'table.local-time-zone' = 'Asia/Tokyo'; CREATE TABLE sales");
    const LOCAL_TIME: (&str, &str) = ("CAST(n AS STRING)", "CAST(seen AS STRING)");

    let directory = tempfile::tempdir().expect("a directory");
    let at = directory.path();
    for folder in ["in", "elsewhere"] {
        std::fs::create_dir(at.join(folder)).expect("a directory");
    }
    let absolute = format!("'file://{}//in'", at.display());
    let edit = |script: &str, changes: &[(&str, &str)]| {
        changes.iter().fold(script.to_owned(), |script, (from, to)| {
            assert!(script.contains(from), "{from}");
            script.replace(from, to)
        })
    };

    // The changes to the old script, the further changes to the new one, and whether each sink is unchanged.
    type Changes<'a> = &'a [(&'a str, &'a str)];
    let cases: &[(Changes<'_>, Changes<'_>, [bool; 2])] = &[
        (&[], &[("sales", "a"), ("shops", "b"), ("items", "c"), ("clicks", "d")], [true, true]),
        (&[], &[("joined", "a"), ("totals", "b"), ("clicks", "c"), ("'out'", "'./out/'")], [true, true]),
        (&[], &[("shops", "x"), ("items", "shops")], [true, true]),
        (&[], &[("'in'", "'in/'")], [true, true]),
        (&[], &[("'in'", &absolute)], [true, true]),
        (
            &[],
            &[("'csv'", "'csv', 'csv.field-delimiter' = ',', 'csv.allow-comments' = 'FALSE'")],
            [true, true],
        ),
        (
            &[],
            &[("'slot'", "'slot', 'changelog-mode' = 'all', 'scan.startup.mode' = 'INITIAL'")],
            [true, true],
        ),
        (&[], &[ZONE], [true, true]),
        (&[LOCAL_TIME], &[ZONE], [true, false]),
        (&[], &[("'csv'", "'csv', 'csv.null-literal' = 'none'")], [true, false]),
        (&[], &[("'in'", "'elsewhere'")], [true, false]),
        (&[], &[("'out'", "'elsewhere'")], [true, false]),
        (&[], &[("n > 1", "n > 2")], [true, false]),
        (&[], &[("SUM(n)", "MAX(n)")], [true, false]),
        (&[], &[("'table-name' = 'i'", "'table-name' = 'other'")], [false, true]),
        (&[], &[("items", "a"), ("'table-name' = 'i'", "'table-name' = 'other'")], [false, true]),
    ];
    for (old_changes, new_changes, expected) in cases {
        let old_script = edit(&SHOP.replace("CDC", CDC), old_changes);
        let new_script = edit(&old_script, new_changes);
        let old = plan_after(at, &old_script, None);
        let new = plan_after(at, &new_script, Some(&old));
        let [old_info, new_info] = [&old, &new].map(|graph| graph.plan_info().expect("a SQL job"));

        let start = Start {
            sinks: &new_info.results,
            findings: &vec![SinkFindings::default(); new_info.results.len()],
            previous: Some(Version { sinks: &old_info.results, known: &old_info.known_sinks }),
            choice: &Choice::Automatic,
            backfills: Backfills::BeforeWriting,
        };
        let changes = start.decide().expect("a decision").changes;
        let is_kept = Vec::from_iter(changes.iter().map(|change| change.action == SinkAction::Keep));
        assert_eq!(is_kept, expected, "{new_changes:?}");
        if *expected == [true, true] {
            let state = StateCompatibility::of(&new, &checkpoint(&old));
            assert!(
                state.lost.len() + state.partial.len() + state.fresh.len() == 0,
                "{new_changes:?}\n{state}"
            );
            assert_eq!(old_info.record.decisions[READERS], new_info.record.decisions[READERS]);
        }

        // Another process plans the job from its record alone.
        let mut session = session(at);
        session.fix_plan(new_info.record.clone()).expect("a plan");
        assert_eq!(plan(&mut session, &new_script).graph.fingerprint(), new.fingerprint(), "{new_changes:?}");
    }
}
