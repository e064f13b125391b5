//! Randomized tests of changes, checkpoints and restores against a reference model: readers must see exactly
//! the latest complete checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use parking_lot::{Mutex, MutexGuard};
use proptest::prelude::*;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_queryable::versions::TableVersion;
use streamkeeper_queryable::{
    Request, Shard as _, ShardChunk, ShardError, ShardQuery, ShardResponse, served,
};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::follow::{SNAPSHOT_BEGIN, SNAPSHOT_END, marker_batch};
use super::reader::expand_counts;
use super::shard::{Committer, Shard, ShardHandle, ShardState};
use super::{FirstRows, IndexRead, ShardWriter, TableChangelogOperator};
use crate::harness::{Harness, batch, rows};

const KEY_COUNT: u16 = 300;

/// The checkpoint chain under which every harness serves its shard.
pub(super) const HARNESS_CHAIN_ID: &str = "00000000000000000000000000000000";

/// Takes a lock that prevents other tests from serving a shard at the same time.
pub(super) fn lock_harness_chain_id() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock()
}

#[derive(Debug, Clone)]
enum Step {
    /// Each change has a key, a value, and whether it is an insert.
    Changes(Vec<(u16, u8, bool)>),
    Checkpoint,
    Complete,
    Restart,
    /// A scan starts now, but its rows are read only at the end of the test.
    SlowReader,
    /// A follower reads all rows again.
    Follow,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let changes = prop::collection::vec((0..KEY_COUNT, 0..3u8, prop::bool::weighted(0.7)), 1..200)
        .prop_map(Step::Changes);
    let others = [
        Step::Checkpoint,
        Step::Checkpoint,
        Step::Checkpoint,
        Step::Complete,
        Step::Complete,
        Step::Restart,
        Step::SlowReader,
        Step::Follow,
    ];
    prop::collection::vec(prop_oneof![changes, prop::sample::select(others.to_vec())], 1..60)
}

/// The multiplicity of each row.
type Model = BTreeMap<(u16, u8), usize>;

fn render_model(model: &Model) -> Vec<String> {
    let mut all: Vec<_> =
        model.iter().flat_map(|((key, value), count)| vec![format!("[{key}, v{value}]"); *count]).collect();
    all.sort();
    all
}

fn batch_from_lines(fields: &[Field], changelog: bool, lines: &[String]) -> RecordBatch {
    batch(fields, changelog, &lines.iter().map(String::as_str).collect::<Vec<_>>()).unwrap()
}

/// Applies the valid changes to the model, and returns them as input lines.
fn apply_to_model(model: &mut Model, changes: &[(u16, u8, bool)], has_key: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, value, adds) in changes.iter().copied() {
        if has_key {
            model.retain(|row, _| row.0 != key);
        }
        let count = model.entry((key, value)).or_default();
        if adds || has_key || *count > 0 {
            *count = if adds { *count + 1 } else { count.saturating_sub(1) };
            lines.push(format!("{}|{key}|v{value}", if adds { "+I" } else { "-D" }));
        }
    }
    lines
}

fn query_shard(shape: &Shape, question: ShardQuery) -> Result<Box<dyn ShardResponse>, ShardError> {
    served(HARNESS_CHAIN_ID, 0)?.ask(&Request { wanted: &shape.wanted(&[0, 1]), seen: None, question })
}

fn query_shard_at(shape: &Shape, question: ShardQuery, version: &TableVersion) -> Box<dyn ShardResponse> {
    let request = Request { wanted: &shape.wanted(&[0, 1]), seen: None, question };
    served(&version.chain_id, 0).unwrap().ask_at(&request, Some(version)).unwrap()
}

fn batches_with_counts(response: Box<dyn ShardResponse>) -> Vec<RecordBatch> {
    let mut all = Vec::new();
    let mut take = |piece| {
        all.extend(if let ShardChunk::Rows(rows) = piece { Some(rows) } else { None });
        true
    };
    response.read(&mut take).unwrap();
    all
}

fn render_response(response: Box<dyn ShardResponse>) -> Vec<String> {
    let mut all = Vec::new();
    let mut take = |batch| {
        all.extend(rows(&[batch]).iter().map(|row| row[2..].to_owned()));
        true
    };
    batches_with_counts(response).iter().for_each(|batch| assert!(expand_counts(batch, &mut take).unwrap()));
    all.sort();
    all
}

/// A read of all rows through an index on the value.
fn index_query(shape: &Shape) -> ShardQuery {
    let order = vec![SortKey { column: 1, descending: true, nulls_first: false }];
    let first = FirstRows { order, count: 10_000 };
    ShardQuery::Index(IndexRead::plan(shape, &[1], &Predicate::TRUE, Some(&first)).unwrap().query)
}

fn is_indexed(response: Box<dyn ShardResponse>) -> bool {
    match response.read(&mut |_| true) {
        Err(ShardError::Unindexed(_)) => false,
        other => other.map(|()| true).unwrap(),
    }
}

fn check_against_model(steps: &[Step], has_key: bool, memory_limit: usize) {
    let columns = vec![Field::new("k", TypeKind::Int.into()), Field::new("v", DataType::string())];
    let shape = Shape { columns: columns.clone(), key: if has_key { vec![0] } else { Vec::new() } };
    let memory = || Arc::new(StateMemory::new(memory_limit, std::env::temp_dir()));
    let start_writer = |state: &[_]| {
        Harness::restore_within(memory(), ShardWriter::new(shape.clone(), Arc::default()), state, 0, 1)
            .unwrap()
    };
    let start_follower = |state: &[_]| {
        Harness::restore_within(
            memory(),
            TableChangelogOperator::new(columns.clone(), shape.kept_by(), 2),
            state,
            0,
            1,
        )
        .unwrap()
    };

    let every_key: Vec<String> = (0..KEY_COUNT)
        .flat_map(|key| (0..if has_key { 1 } else { 3 }).map(move |value| format!("{key}|v{value}")))
        .collect();
    let every_key = batch_from_lines(&columns, false, &every_key).project(&shape.kept_by()).unwrap();

    let mut task = start_writer(&[]);
    let mut follower = start_follower(&[]);
    let mut followed = Vec::<String>::new();
    let mut current = Model::new();
    let mut pending = None;
    let mut published = None::<(Model, Vec<_>)>;
    let mut slow_scans = Vec::new();
    let mut rows_by_version = BTreeMap::new();
    // The first version that the index has served in this attempt.
    let mut indexed_since = None;

    for step in steps {
        match (step, &published) {
            (Step::Changes(changes), _) => task
                .push(0, batch_from_lines(&columns, true, &apply_to_model(&mut current, changes, has_key)))
                .unwrap(),
            (Step::Checkpoint, _) => pending = Some((current.clone(), task.checkpoint(false).unwrap())),
            (Step::Complete, _) if pending.is_some() => {
                task.complete().unwrap();
                published = pending.take();
            }
            (Step::Restart, Some((model, state))) => {
                (task, current, pending) = (start_writer(state), model.clone(), None);
                rows_by_version.clear();
                indexed_since = None;
                follower = start_follower(&follower.checkpoint(true).unwrap());
                // Expect no visible version: a subtask that gets no state cannot tell that it was restored,
                // and waits for its next checkpoint.
                published.take_if(|(_, state)| state.is_empty());
            }
            (Step::SlowReader, Some((model, _))) => {
                slow_scans.push((query_shard(&shape, ShardQuery::All).unwrap(), render_model(model)))
            }
            (Step::Follow, Some((model, _))) => {
                let [begin, end] = [SNAPSHOT_BEGIN, SNAPSHOT_END]
                    .map(|marker| marker_batch(&TableChangelogOperator::input(&columns), marker).unwrap());
                let all = [
                    vec![begin],
                    batches_with_counts(query_shard(&shape, ShardQuery::All).unwrap()),
                    vec![end],
                ]
                .concat();
                all.into_iter().for_each(|rows| follower.push(0, rows).unwrap());
                for change in follower.take() {
                    match change.split_at(2) {
                        ("+I" | "+U", row) => followed.push(row.to_owned()),
                        (_, row) => drop(followed.swap_remove(
                            followed.iter().position(|added| added == row).expect("retracted an absent row"),
                        )),
                    }
                }
                followed.sort();
                assert_eq!(followed, render_model(model));
            }
            _ => {}
        }

        let Some((model, _)) = &published else {
            assert!(matches!(query_shard(&shape, ShardQuery::All), Err(ShardError::Passing(_))));
            continue;
        };
        let expected = render_model(model);
        assert_eq!(
            query_shard(&shape, ShardQuery::Status).unwrap().head().unwrap().rows,
            expected.len() as u64
        );
        assert_eq!(
            render_response(query_shard(&shape, ShardQuery::All).unwrap()),
            expected,
            "a scan after {step:?}"
        );

        let details = query_shard(&shape, ShardQuery::Status).unwrap().details().cloned().unwrap();
        rows_by_version.insert(details.versions[0].version, expected.clone());

        // An index that is built amid writes serves the versions that include them.
        if indexed_since.is_some() || is_indexed(query_shard(&shape, index_query(&shape)).unwrap()) {
            indexed_since.get_or_insert(details.versions[0].version);
            let found = render_response(query_shard(&shape, index_query(&shape)).unwrap());
            assert_eq!(found, expected, "an index read after {step:?}");
        } else {
            assert!(!matches!(step, Step::Restart), "a restored shard builds its index at once");
        }

        for retained in details.versions.iter().skip(1).step_by(3) {
            let version = TableVersion { chain_id: details.chain_id.clone(), version: retained.version };
            let mut questions = vec![ShardQuery::All];
            if matches!(step, Step::Checkpoint) {
                questions.push(ShardQuery::Keys(every_key.clone()));
            }
            if indexed_since.is_some_and(|first| first <= retained.version) {
                questions.push(index_query(&shape));
            }
            for question in questions {
                assert_eq!(
                    render_response(query_shard_at(&shape, question, &version)),
                    rows_by_version[&retained.version],
                    "{version:?}"
                );
            }
        }

        // Usually look up only a few keys, because a lookup reloads spilled rows and some should stay
        // spilled.
        let key_count =
            if matches!(step, Step::Checkpoint) { every_key.num_rows() } else { every_key.num_rows() / 30 };
        let is_looked_up = |row: &&String| key_count == every_key.num_rows() || row.find(',') == Some(2);
        let found =
            render_response(query_shard(&shape, ShardQuery::Keys(every_key.slice(0, key_count))).unwrap());
        assert_eq!(
            found.iter().collect::<Vec<_>>(),
            expected.iter().filter(is_looked_up).collect::<Vec<_>>(),
            "lookups after {step:?}"
        );
    }

    drop(task);
    assert!(matches!(query_shard(&shape, ShardQuery::Status), Err(ShardError::Passing(_))));
    slow_scans
        .into_iter()
        .for_each(|(response, expected)| assert_eq!(render_response(response), expected, "a slow reader"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn readers_see_the_latest_complete_checkpoint(steps in steps(), has_key: bool, memory_limit in prop::sample::select(vec![usize::MAX, 1])) {
        let _chain_id = lock_harness_chain_id();
        check_against_model(&steps, has_key, memory_limit);
    }
}

#[test]
fn shard_without_a_lease_marks_or_rejects_every_kind_of_read() {
    let columns = vec![Field::new("k", TypeKind::Int.into()), Field::new("v", DataType::string())];
    let shape = Shape { columns, key: vec![0] };
    let key = batch(&shape.columns[..1], false, &["1"]).unwrap();
    let reads =
        [ShardQuery::Status, ShardQuery::Keys(key), ShardQuery::All, index_query(&shape), ShardQuery::Follow];

    for committer in [None, Some(Committer::Checkpoint(Arc::default()))] {
        for question in &reads {
            let context =
                OperatorContext { lease: Lease::permanent(), ..OperatorContext::detached("table", 0, 1) };
            let mut state = ShardState::open(&shape, &context).unwrap();
            state.publish(1).unwrap();
            let shard = ShardHandle(Arc::new(Shard::new(&shape, state, committer.clone(), &context)));
            let request = Request { wanted: &shape.wanted(&[0, 1]), seen: None, question: question.clone() };
            let is_unleased = || shard.ask(&request)?.head().map(|head| head.is_unleased);
            assert_eq!(is_unleased(), Ok(false), "{question:?}");

            context.lease.end();
            let requires_lease = committer.is_some() || matches!(question, ShardQuery::Follow);
            let expected = if requires_lease { Err(ShardError::unleased()) } else { Ok(true) };
            assert_eq!(is_unleased(), expected, "{question:?}");
        }
    }
}

#[test]
fn checkpoint_that_is_no_cut_is_not_served_even_after_a_restore() {
    let _chain_id = lock_harness_chain_id();
    let columns = vec![Field::new("k", TypeKind::Int.into()), Field::new("v", DataType::string())];
    let shape = Shape { columns, key: vec![0] };
    let new_writer = || ShardWriter::for_query(shape.clone(), Arc::default());

    // The harness reports no cuts.
    let mut writer = Harness::open(new_writer()).unwrap();
    writer.push(0, batch(&shape.columns, true, &["+I|1|a"]).unwrap()).unwrap();
    let state = writer.snapshot().unwrap();
    writer.complete().unwrap();
    assert!(matches!(query_shard(&shape, ShardQuery::All), Err(ShardError::Passing(_))));

    drop(writer);
    let _restored = Harness::restore(new_writer(), &state, 0, 1).unwrap();
    assert!(matches!(query_shard(&shape, ShardQuery::All), Err(ShardError::Passing(_))));
}
