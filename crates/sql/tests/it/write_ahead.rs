//! Tests the undo log of upsert sinks with a model job, whose replay after a failure produces different changes
//! than the failed attempt.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::checkpoint::undo_log::StoredUndoLogs;
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, KeySelector, key_group, range_of};
use streamkeeper_dataflow::snapshot::state::{StateSegment, StateWriter};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_operators::harness::{Harness, batch, rows};
use streamkeeper_sql_operators::keys::HashKeys;
use streamkeeper_sql_operators::upserts::{ToUpserts, UpdateHalves};
use streamkeeper_sql_operators::write_ahead::{UndoScope, WriteAhead, WriteAheadSpec};
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::join_support::Random;
use crate::script_support::{RESTORE_VERSION_2, Scripts};

fn spec(names: &[&str], retains_retractions: bool) -> WriteAheadSpec {
    WriteAheadSpec {
        table: "t".into(),
        target: "t".into(),
        columns: names.iter().map(|name| Field::new(*name, DataType::string())).collect(),
        primary_key: vec![0],
        delete_columns: if retains_retractions { vec![0, 1] } else { vec![0] },
        retains_retractions,
        has_merged_updates: !retains_retractions,
        rereads_input: true,
    }
}

#[derive(Default)]
struct Checkpoint {
    id: Option<u64>,
    state: Vec<StateSegment>,
    result: BTreeMap<u64, u64>,
}

/// The operators in front of a sink, and a query result that changes at random.
struct Job {
    spec: WriteAheadSpec,
    scope: Option<UndoScope>,
    storage: Arc<CheckpointStorage>,
    memory: Arc<StateMemory>,
    upserts: Option<Harness>,
    tasks: Vec<WriteAhead>,
    last_barrier: u64,
    result: BTreeMap<u64, u64>,
    /// The emitted changes that the sink's writer still buffers.
    unflushed: Vec<RecordBatch>,
    /// The sink's rows by primary key, or by the whole row if retractions are retained.
    sink: BTreeMap<String, String>,
}

impl Job {
    fn new(scope: UndoScope) -> Self {
        Self {
            spec: spec(&["k", "v"], false),
            scope: Some(scope),
            storage: Arc::new(CheckpointStorage::in_memory("chain").unwrap()),
            memory: StateMemory::of_process(),
            upserts: None,
            tasks: Vec::new(),
            last_barrier: 0,
            result: BTreeMap::new(),
            unflushed: Vec::new(),
            sink: BTreeMap::new(),
        }
    }

    fn restore(&mut self, checkpoint: &Checkpoint, parallelism: usize) -> OperatorResult<()> {
        self.result.clone_from(&checkpoint.result);
        self.last_barrier = self.storage.last_logged_barrier().unwrap().max(checkpoint.id.unwrap_or(0));
        self.unflushed.clear();
        self.tasks.clear();

        if self.spec.has_merged_updates {
            let upserts = ToUpserts::new(&self.spec.columns, &[0], UpdateHalves::Apart);
            self.upserts = Some(Harness::open(upserts.with_undo_scope(self.scope))?);
        }
        let logs = Arc::new(StoredUndoLogs::new(Arc::clone(&self.storage), checkpoint.id, None));
        for subtask in 0..parallelism {
            let context = OperatorContext {
                memory: Arc::clone(&self.memory),
                segments: Arc::new(checkpoint.state.clone()),
                ..OperatorContext::detached("operator", subtask, parallelism)
            };
            let mut task = WriteAhead::new(self.spec.clone(), self.scope);
            task.open(&context.with_undo_logs(logs.clone()).part("operator", "operator")?)?;
            self.tasks.push(task);
        }
        Ok(())
    }

    fn push(&mut self, lines: &[&str]) {
        let changes = batch(&self.spec.columns, true, lines).unwrap();
        let Some(upserts) = &mut self.upserts else { return self.exchange(vec![changes]) };
        upserts.push(0, changes).unwrap();
        let merged = upserts.take_batches();
        self.exchange(merged);
    }

    fn exchange(&mut self, batches: Vec<RecordBatch>) {
        let parallelism = self.tasks.len();
        for changes in batches {
            let mut hashes = Vec::new();
            HashKeys::new(vec![0]).hash(&changes, &mut hashes).unwrap();
            for (subtask, task) in self.tasks.iter_mut().enumerate() {
                let key_groups = range_of(subtask, parallelism, DEFAULT_MAX_PARALLELISM);
                let groups = hashes.iter().map(|hash| key_group(*hash, DEFAULT_MAX_PARALLELISM));
                let is_own: Vec<bool> = groups.map(|group| key_groups.contains(&group)).collect();
                let own = arrow::compute::filter_record_batch(&changes, &is_own.into()).unwrap();
                task.on_batch(0, own, &mut self.unflushed).unwrap();
            }
        }
    }

    fn change_rows(&mut self, random: &mut Random, key_count: u64) {
        let mut lines = Vec::new();
        for _ in 0..40 {
            let key = random.below(key_count);
            let (retraction, addition) = if random.below(2) == 0 { ("-D", "+I") } else { ("-U", "+U") };
            if let Some(old) = self.result.remove(&key) {
                lines.push(format!("{retraction}|{key}|{old}"));
            }
            if random.below(4) > 0 {
                let value = random.below(5);
                self.result.insert(key, value);
                lines.push(format!("{addition}|{key}|{value}"));
            }
        }
        self.push(&Vec::from_iter(lines.iter().map(String::as_str)));
    }

    fn release_deletes(&mut self) {
        let Some(upserts) = &mut self.upserts else { return };
        upserts.finish().unwrap();
        let deletes = upserts.take_batches();
        self.exchange(deletes);
    }

    /// Fires the timers that are due until `end`, and returns the changes that reach the sink.
    fn run_until(&mut self, end: i64) -> Vec<String> {
        self.release_deletes();
        for task in &mut self.tasks {
            while let Some(due) = task.next_processing_time().filter(|due| *due <= end) {
                task.on_processing_time(due.max(0), &mut self.unflushed).unwrap();
            }
        }
        self.flush_sink()
    }

    fn checkpoint(&mut self, is_stop: bool) -> Checkpoint {
        self.release_deletes();
        self.last_barrier += 1;
        let mut state = Vec::new();
        for task in &mut self.tasks {
            task.flush(&mut self.unflushed).unwrap();
            if is_stop {
                task.before_stop(&mut self.unflushed).unwrap();
            }
            if let Some(write) = task.snapshot(self.last_barrier).unwrap() {
                let mut writer = StateWriter::new("operator");
                write(&mut writer).unwrap();
                state.extend(writer.into_segments());
            }
        }
        self.flush_sink();
        Checkpoint { id: Some(self.last_barrier), state, result: self.result.clone() }
    }

    fn flush_sink(&mut self) -> Vec<String> {
        let changes = rows(&std::mem::take(&mut self.unflushed));
        for change in &changes {
            let row = &change[2..];
            let location = if self.spec.retains_retractions { row } else { row.split_once(',').unwrap().0 };
            if change.starts_with('+') {
                self.sink.insert(location.to_owned(), row.to_owned());
            } else {
                self.sink.remove(location);
            }
        }
        changes
    }

    fn assert_sink_has_result(&self, seed: u64) {
        let mut expected: Vec<String> =
            self.result.iter().map(|(key, value)| format!("[{key}, {value}]")).collect();
        expected.sort();
        assert_eq!(self.sink.values().cloned().collect::<Vec<_>>(), expected, "seed {seed}");
    }
}

/// A job that has written changes after the returned checkpoint.
fn job_ahead_of_its_checkpoint(scope: UndoScope) -> (Job, Checkpoint) {
    let mut job = Job::new(scope);
    job.restore(&Checkpoint::default(), 1).unwrap();
    job.push(&["+I|a|old"]);
    assert_eq!(job.flush_sink(), ["+I[a, old]"]);

    let checkpoint = job.checkpoint(false);
    job.push(&["-U|a|old", "+U|a|new", "+I|b|rejected", "+I|c|1"]);
    assert_eq!(job.run_until(100), ["+U[a, new]", "+I[b, rejected]", "+I[c, 1]"]);
    (job, checkpoint)
}

#[test]
fn only_keys_that_the_replay_omits_are_repaired() {
    for (scope, expected) in
        [(UndoScope::AllChanges, &["+I[a, old]", "-D[b, null]"][..]), (UndoScope::Inserts, &["-D[b, null]"])]
    {
        let (mut job, checkpoint) = job_ahead_of_its_checkpoint(scope);
        job.restore(&checkpoint, 2).unwrap();
        job.push(&["+I|c|1"]);
        assert_eq!(job.run_until(1_000), ["+I[c, 1]"]);

        let mut repairs = job.run_until(i64::MAX);
        repairs.sort();
        assert_eq!(repairs, expected);
        assert!(job.checkpoint(false).state.is_empty());
    }
}

#[test]
fn repairs_are_restored_after_the_columns_change_or_the_log_is_disabled() {
    let (mut job, with_log) = job_ahead_of_its_checkpoint(UndoScope::AllChanges);
    job.restore(&with_log, 1).unwrap();
    let with_repairs = job.checkpoint(false);

    job.scope = None;
    for checkpoint in [with_log, with_repairs] {
        for (names, expected) in [(&["k", "added", "v"][..], "+I[a, null, old]"), (&["k", "w"], "+I[a, old]")]
        {
            job.spec = spec(names, false);
            job.restore(&checkpoint, 1).unwrap();
            assert!(job.run_until(i64::MAX).contains(&expected.to_owned()), "{names:?}");
        }

        job.spec.columns[1] = Field::new("v", TypeKind::Int.into());
        let error = job.restore(&checkpoint, 1).unwrap_err();
        assert!(error.to_string().contains("the type of column `v` has changed"), "{error}");
    }
}

#[test]
fn sink_converges_after_crashes_stops_rescales_reruns_and_spills() {
    for seed in streamkeeper_test_rounds::seeds(8, 400) {
        let directory = tempfile::tempdir().unwrap();
        let open_chain = |name: &str| Arc::new(CheckpointStorage::directory(directory.path(), name).unwrap());
        let mut random = Random(seed + 1);
        let key_count = if seed & 1 == 0 { 20 } else { 1000 };
        let memory_bytes = if seed & 2 == 0 { 1 << 30 } else { 1 << 10 };
        let mut job = Job {
            spec: spec(&["k", "v"], seed & 4 == 0),
            storage: open_chain("first"),
            memory: Arc::new(StateMemory::new(memory_bytes, directory.path().to_owned())),
            ..Job::new(UndoScope::AllChanges)
        };
        let mut completed = Checkpoint::default();
        let mut pending = None;
        job.restore(&completed, 1).unwrap();

        for step in 0..100 {
            match random.below(24) {
                // Starting a checkpoint aborts any checkpoint that is still pending.
                0..=2 => pending = Some(job.checkpoint(false)),
                3 => {
                    pending = Some(job.checkpoint(true));
                    job.assert_sink_has_result(seed);
                }
                event @ 4..=6 => {
                    let Some(checkpoint) = pending.take() else { continue };
                    completed = checkpoint;
                    // The notification can be lost.
                    if event > 4 {
                        job.tasks
                            .iter_mut()
                            .for_each(|task| task.on_checkpoint_complete(job.last_barrier).unwrap());
                    }
                }
                event @ 7..=9 => {
                    if event == 9 {
                        let previous =
                            std::mem::replace(&mut job.storage, open_chain(&format!("rerun-{step}")));
                        if let Some(id) = completed.id {
                            previous.copy_undo_log(id, &job.storage).unwrap();
                        }
                    }
                    pending = None;
                    job.restore(&completed, 1 + random.below(3) as usize).unwrap();
                }
                10 => drop(job.flush_sink()),
                11..=13 => drop(job.run_until(100)),
                14 => {
                    job.run_until(i64::MAX);
                    job.assert_sink_has_result(seed);
                }
                _ => job.change_rows(&mut random, key_count),
            }
        }

        // The job crashes once between the end of its input and its final checkpoint.
        for _ in 0..2 {
            job.release_deletes();
            job.tasks.iter_mut().for_each(|task| task.finish(&mut job.unflushed).unwrap());
            job.flush_sink();
            job.assert_sink_has_result(seed);
            job.restore(&completed, 2).unwrap();
        }
    }
}

/// The warnings of an INSERT into an upsert sink, with a long checkpoint interval.
fn warnings(settings: &str, query: &str) -> String {
    let mut scripts = Scripts::new(&format!("SET 'execution.checkpointing.interval' = '1 min'; {settings}"));
    scripts.table("events", "id INT, n INT", "csv", "");
    scripts.table("cdc", "id INT PRIMARY KEY NOT ENFORCED, n INT", "debezium-json", "");
    scripts.changes(
        "CREATE TABLE sink (id INT PRIMARY KEY NOT ENFORCED, n BIGINT)
         WITH ('connector' = 'opensearch', 'hosts' = 'http://127.0.0.1:1', 'index' = 'unused')",
    );

    // The job is planned, but never run.
    let insert = parse_script(&format!("INSERT INTO sink {query}")).unwrap().remove(0);
    scripts.session.execute(&insert.node).unwrap();
    scripts.session.take_warnings().join("\n")
}

#[test]
fn plan_without_an_undo_log_warns_only_of_queries_that_are_not_replay_safe() {
    let old_plan = format!("{RESTORE_VERSION_2} SET 'table.exec.sink.upsert-materialize' = 'FORCE'");
    let is_unsafe = |settings: &str, query| {
        warnings(&format!("{old_plan}; {settings}"), query).contains("can retain stale rows")
    };
    let sums = "SELECT id, SUM(n) FROM events GROUP BY id";
    let join = "SELECT a.id, b.n FROM cdc a JOIN cdc b ON a.n = b.id";

    for query in [
        sums,
        "SELECT a.id, b.n FROM events a JOIN events b ON a.n = b.id",
        "SELECT id, n + 1 FROM cdc WHERE n > 0",
        "SELECT id, UNIX_TIMESTAMP() FROM cdc",
        "SELECT id, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY id ORDER BY n) AS r FROM events) WHERE r = 1",
    ] {
        assert!(!is_unsafe("", query), "{query}");
    }
    for query in [
        join,
        "SELECT id, SUM(n) FROM events GROUP BY id HAVING SUM(n) > 0",
        "SELECT SUM(n), id FROM events GROUP BY id",
        "SELECT id, AVG(n) FROM events GROUP BY id",
        "SELECT n, MAX(id) FROM cdc GROUP BY n",
        "SELECT id, n FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY n) AS r FROM events) WHERE r <= 3",
    ] {
        assert!(is_unsafe("", query), "{query}");
    }

    assert!(is_unsafe("SET 'table.exec.mini-batch.enabled' = 'true'", sums));
    assert!(is_unsafe("SET 'table.exec.sink.upsert-write-ahead' = 'FORCE'", sums));
    assert!(!is_unsafe("SET 'table.exec.sink.upsert-write-ahead' = 'NONE'", join));
    assert!(!is_unsafe("RESET 'execution.checkpointing.interval'", join));

    assert!(!warnings("", join).contains("Sink '"));

    // The warning names only the first cause, which here is the inexact retraction.
    let random_filter = "SELECT id, n FROM cdc WHERE RAND() > 0.5";
    assert!(warnings(&old_plan, random_filter).contains("(and 1 more"));
}
