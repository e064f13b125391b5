use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Int64Array, RecordBatch, StringArray};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext};
use streamkeeper_dataflow::base::shared_file::Uploader;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateSegment, StateWriter};
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_dataflow::spill::runs::{KeyRange, OwnedKey, RunStore, WriteBatch};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::{KeyedLogic, KeyedStorage};
use crate::group_aggregate::GroupAggregate;
use crate::harness::{Harness, batch};

/// Returns the output of a `COUNT(*)` by key that receives one row per batch.
fn count_by_key(memory: StateMemory, key: TypeKind, keys: &[String]) -> impl PartialEq + std::fmt::Debug {
    let input = vec![Field::new("k", key.into())];
    let function = AggregateFunction::Count;
    let count = AggregateCall {
        function,
        args: Vec::new(),
        arg_types: Vec::new(),
        distinct: false,
        filter: None,
        data_type: function.return_type(&[], false).unwrap(),
        name: "n".into(),
        origin: String::new(),
        narrower_origin: None,
        on_failure: OnFailure::DropRow,
        is_strict: false,
        of_user: None,
    };
    let spec = GroupAggregateSpec {
        input: input.clone(),
        keys: vec![0],
        input_changelog: false,
        emit_update_before: true,
        output_changelog: true,
        output: vec![input[0].clone(), Field::new("n", count.data_type.clone())],
        aggregates: vec![count],
    };

    let mut operator = Harness::restore_within(memory.into(), GroupAggregate::new(spec), &[], 0, 1).unwrap();
    for key in keys {
        operator.push(0, batch(&input, false, &[key]).unwrap()).unwrap();
    }
    operator.take()
}

#[test]
fn keys_stay_in_memory_when_spilling_fails() {
    let keys: Vec<String> = (0..200).map(|n| (n * 7 % 90).to_string()).collect();
    let run = |limit| count_by_key(StateMemory::new(limit, "/nowhere/at/all"), TypeKind::Int, &keys);
    assert_eq!(run(1), run(usize::MAX));
}

#[test]
fn key_is_reloaded_when_a_colliding_key_was_spilled_later() {
    // 0.0 and -0.0 have the same hash, but are distinct keys here. -0.0 is accessed more often, so it is
    // spilled later than 0.0.
    let mut keys = Vec::new();
    for round in 0..5 {
        keys.extend(["0.0", "-0.0", "-0.0", "-0.0"].map(String::from));
        keys.extend((1..=150).flat_map(|n| vec![(round * 1000 + n).to_string(); 1 + n % 2]));
    }
    let run = |limit| count_by_key(StateMemory::new(limit, std::env::temp_dir()), TypeKind::Double, &keys);
    assert_eq!(run(1), run(usize::MAX));
}

/// The length of the texts with which a few thousand keys fill many chunks.
const LONG_TEXT_BYTES: usize = 8 << 10;

/// Aggregates a text by key, with `MAX` or with `COUNT(DISTINCT)`.
fn text_aggregation(function: AggregateFunction) -> GroupAggregate {
    let input = vec![Field::new("k", TypeKind::BigInt.into()), Field::new("v", DataType::string())];
    let call = AggregateCall {
        function,
        args: vec![1],
        arg_types: vec![DataType::string()],
        distinct: function == AggregateFunction::Count,
        data_type: function.return_type(&[DataType::string()], false).unwrap(),
        ..streamkeeper_sql_expr::spec::count_call()
    };
    GroupAggregate::new(GroupAggregateSpec {
        output: vec![input[0].clone(), Field::new("n", call.data_type.clone())],
        input,
        keys: vec![0],
        input_changelog: false,
        emit_update_before: false,
        output_changelog: true,
        aggregates: vec![call],
    })
}

fn text_rows(keys: Vec<i64>, texts: Vec<String>) -> RecordBatch {
    RecordBatch::try_from_iter([
        ("k", Arc::new(Int64Array::from(keys)) as _),
        ("v", Arc::new(StringArray::from(texts)) as _),
    ])
    .unwrap()
}

fn open_maximum(budget: usize, state: &[StateSegment]) -> GroupAggregate {
    let mut context = OperatorContext::detached("operator", 0, 1);
    context.memory = Arc::new(StateMemory::new(budget, std::env::temp_dir()));
    context.restored = RestoredState::share(state, 0, 1, |_| true).unwrap();
    let mut operator = text_aggregation(AggregateFunction::Max);
    operator.open(&context).unwrap();
    operator
}

/// Adds a long text to each key, and returns the number of keys that had none.
fn push_long_texts(operator: &mut GroupAggregate, keys: Range<i64>) -> usize {
    let texts = keys.clone().map(|_| "x".repeat(LONG_TEXT_BYTES)).collect();
    let mut output: Vec<RecordBatch> = Vec::new();
    operator.on_batch(0, text_rows(keys.collect(), texts), &mut output).unwrap();
    output.iter().map(RecordBatch::num_rows).sum()
}

fn checkpoint(operator: &mut GroupAggregate) -> Vec<StateSegment> {
    let mut writer = StateWriter::new("operator");
    operator.builds_on(0);
    operator.snapshot(1).unwrap().unwrap()(&mut writer).unwrap();
    writer.into_segments()
}

/// The store of a checkpoint's records, and its entries.
fn stored_entries(records: &StateSegment) -> (RunStore, Vec<(OwnedKey, Vec<u8>)>) {
    let mut runs = RunStore::new(StateMemory::of_process(), Uploader::default());
    runs.restore(records.files()).unwrap();
    let mut entries = Vec::new();
    let mut range = KeyRange::all();
    while !range.is_empty() {
        let scanned = runs.scan(&mut range, 1 << 20, |entry| {
            entries.push((entry.key.into(), entry.value.to_vec()));
            Ok(())
        });
        scanned.unwrap();
    }
    (runs, entries)
}

#[test]
fn each_batch_evicts_a_bounded_part_of_a_large_state() {
    let mut operator = open_maximum(128 << 20, &[]);
    let mut evicted = Vec::new();
    for first in (0..14_000).step_by(50) {
        let before = operator.tiers.state.table().len();
        push_long_texts(&mut operator, first..first + 50);
        evicted.push(before + 50 - operator.tiers.state.table().len());
    }

    assert!(evicted.iter().sum::<usize>() * LONG_TEXT_BYTES > 24 << 20, "{evicted:?}");
    assert!(evicted.iter().all(|keys| keys * LONG_TEXT_BYTES <= 4 << 20), "{evicted:?}");
    assert_eq!(push_long_texts(&mut operator, 0..2_000), 0);
}

#[test]
fn tables_that_must_shrink_are_rebuilt_with_few_keys() {
    const BUDGET: usize = 64 << 20;
    let mut context = OperatorContext::detached("operator", 0, 1);
    context.memory = Arc::new(StateMemory::new(BUDGET, std::env::temp_dir()));
    let mut operator = text_aggregation(AggregateFunction::Max);
    operator.open(&context).unwrap();

    let mut neighbours = Vec::new();
    let mut rebuilt_counts = Vec::new();
    for first in (0..130_000).step_by(1_000) {
        if first >= 100_000 && neighbours.len() < 15 {
            let mut neighbour = MemoryShare::new(context.memory.clone());
            neighbour.is_too_large(BUDGET / 16);
            neighbours.push(neighbour);
        }

        let capacity = operator.tiers.state.table().capacity();
        let rows = text_rows((first..first + 1_000).collect(), vec!["x".repeat(100); 1_000]);
        operator.on_batch(0, rows, &mut Vec::new()).unwrap();
        if operator.tiers.state.table().capacity() < capacity {
            rebuilt_counts.push(operator.tiers.state.table().len());
        }
    }
    assert!(rebuilt_counts.iter().max().is_some_and(|count| *count <= 1 << 15), "{rebuilt_counts:?}");
}

#[test]
fn barrier_finds_few_changed_keys_and_the_restore_loads_them_in_steps() {
    let mut operator = open_maximum(usize::MAX, &[]);
    checkpoint(&mut operator);
    for first in (0..6_000).step_by(100) {
        push_long_texts(&mut operator, first..first + 100);
    }
    let changed = (0..6_000).filter(|id| operator.tiers.access.changes.is_changed(*id));
    assert!(changed.count() * LONG_TEXT_BYTES <= 32 << 20);

    let mut restored = open_maximum(usize::MAX, &checkpoint(&mut operator));
    assert!(restored.tiers.state.table().is_empty());
    assert_eq!(push_long_texts(&mut restored, 5_990..6_010), 10);
    while let Some(due) = restored.next_processing_time() {
        restored.on_processing_time(due, &mut Vec::new()).unwrap();
    }
    assert!(restored.tiers.is_in_memory());
    assert_eq!(restored.tiers.state.table().len(), 6_010);
}

#[test]
fn first_barrier_finds_few_changed_keys_if_the_job_expects_checkpoints() {
    let mut context = OperatorContext::detached("operator", 0, 1).with_expected_checkpoints(true);
    context.memory = Arc::new(StateMemory::new(usize::MAX, std::env::temp_dir()));
    let mut operator = text_aggregation(AggregateFunction::Max);
    operator.open(&context.part("operator", "operator").unwrap()).unwrap();
    for first in (0..5_000).step_by(100) {
        push_long_texts(&mut operator, first..first + 100);
    }

    let changed = (0..5_000).filter(|id| operator.tiers.access.changes.is_changed(*id));
    assert!(changed.count() * LONG_TEXT_BYTES <= 32 << 20);
}

#[test]
fn prepared_checkpoint_writes_hot_keys_in_bounded_steps_with_or_without_input() {
    const KEY_COUNT: i64 = 3_000;
    let changed_bytes = |operator: &GroupAggregate| {
        let changes = &operator.tiers.access.changes;
        let count = (0..KEY_COUNT as u32).filter(|id| changes.is_changed(*id)).count();
        assert_eq!(changes.changed_count(operator.tiers.state.table()), count);
        count * LONG_TEXT_BYTES
    };
    let mut context = OperatorContext::detached("operator", 0, 1);
    context.memory = Arc::new(StateMemory::new(usize::MAX, std::env::temp_dir()));
    let mut operator = text_aggregation(AggregateFunction::Max);
    operator.open(&context).unwrap();

    for has_input in [true, false] {
        for first in (0..KEY_COUNT).step_by(100) {
            push_long_texts(&mut operator, first..first + 100);
        }
        assert_eq!(operator.next_processing_time(), None);

        context.memory.backlog().prepare_checkpoint();
        while operator.next_processing_time().is_some() {
            let before = changed_bytes(&operator);
            if has_input {
                push_long_texts(&mut operator, 0..100);
            }
            operator.on_processing_time(0, &mut Vec::new()).unwrap();
            assert!(before <= changed_bytes(&operator) + (2 << 20));
        }
        assert!(changed_bytes(&operator) <= 4 << 20);

        let mut restored = open_maximum(usize::MAX, &checkpoint(&mut operator));
        assert_eq!(push_long_texts(&mut restored, 0..KEY_COUNT + 1), 1);
    }
}

#[test]
fn early_writes_keep_pace_with_large_batches_while_memory_is_scarce() {
    let mut operator = open_maximum(64 << 20, &[]);
    checkpoint(&mut operator);
    for first in (0..3_000).step_by(1_000) {
        push_long_texts(&mut operator, first..first + 1_000);
    }

    let ids = operator.tiers.state.table().ids();
    let changed = ids.iter().filter(|id| operator.tiers.access.changes.is_changed(**id));
    assert!(changed.count() <= 2_000);
}

#[test]
fn ttl_sweep_drops_a_bounded_part_of_the_keys_at_a_time() {
    let mut operator = text_aggregation(AggregateFunction::Max).with_ttl(Duration::from_secs(1));
    operator.open(&OperatorContext::detached("operator", 0, 1)).unwrap();
    for first in (0..2_000).step_by(100) {
        push_long_texts(&mut operator, first..first + 100);
    }

    while operator.next_processing_time() == Some(1_000) {
        let before = operator.tiers.state.table().len();
        operator.on_processing_time(1_000, &mut Vec::new()).unwrap();
        assert!((before - operator.tiers.state.table().len()) * LONG_TEXT_BYTES <= 2 << 20);
    }
    assert!(operator.tiers.state.table().is_empty());
}

#[test]
fn record_whose_pages_have_expired_is_not_restored() {
    let make = || text_aggregation(AggregateFunction::Count).with_ttl(Duration::from_secs(1));
    let rows = |count: usize| text_rows(vec![7; count], (0..count).map(|value| value.to_string()).collect());
    let mut operator = Harness::open(make()).unwrap();
    operator.push(0, rows(1_000)).unwrap();
    let records = operator.checkpoint(true).unwrap().remove(0);

    // Drop one page, as a merge would.
    let (mut runs, entries) = stored_entries(&records);
    let mut deletion = WriteBatch::default();
    deletion.delete(entries[1].0.as_key());
    runs.write(deletion);
    let mut writer = StateWriter::new("operator");
    for file in runs.snapshot().files().unwrap() {
        writer.file(&records.name, &records.fingerprint, file);
    }

    let mut restored = Harness::restore(make(), &writer.into_segments(), 0, 1).unwrap();
    restored.push(0, rows(1)).unwrap();
    assert_eq!(restored.take(), ["+I[7, 1]"]);
}

#[test]
fn record_format_is_stable_because_checkpoints_store_it() {
    let mut operator =
        Harness::open(text_aggregation(AggregateFunction::Max).with_ttl(Duration::from_secs(1))).unwrap();
    operator.set_time(5);
    operator.push(0, text_rows(vec![7], vec!["ab".into()])).unwrap();
    let records = operator.checkpoint(true).unwrap().remove(0);

    let (key, value) = stored_entries(&records).1.remove(0);
    assert_eq!(
        (records.name.as_str(), &key.suffix[..], &value[..]),
        ("accState#records", &b"\0\x0e"[..], &b"\0\x0a\x01\0\x02\x02ab"[..])
    );
    let state = r#""accState","groups by [Int64]: Max(STRING)",[0]"#;
    let columns = r#"[["$key0",true,"i64"],["$rows",true,"i64"],["$state0",true,"text"]]"#;
    assert_eq!(records.fingerprint, format!("SQL records 1 [[[{state},{columns}]],[[0,1000]]]"));
}

#[test]
fn patch_format_is_stable_because_checkpoints_store_it() {
    let mut operator = Harness::open(text_aggregation(AggregateFunction::Count)).unwrap();
    operator.push(0, text_rows(vec![7; 200], (0..200).map(|value| value.to_string()).collect())).unwrap();
    let page_count = stored_entries(&operator.checkpoint(true).unwrap()[0]).1.len() as u8 - 1;
    operator.push(0, text_rows(vec![7; 2], vec!["1".into(), "ab".into()])).unwrap();

    let (_, entries) = stored_entries(&operator.checkpoint(true).unwrap()[0]);
    assert_eq!(entries[0].1[..4], [0x0a, page_count, 1, 32]);
    assert_eq!(entries.last().unwrap().1, b"\x80\x02\0\x01\0\x02\x01\0\x02ab\x01\0\x02");
}

#[test]
fn barrier_finds_few_unwritten_values_of_a_key_that_grows_fast() {
    const VALUE_BYTES: usize = 8;
    let mut context = OperatorContext::detached("operator", 0, 1).with_expected_checkpoints(true);
    context.memory = Arc::new(StateMemory::new(usize::MAX, std::env::temp_dir()));
    let mut operator = text_aggregation(AggregateFunction::Count).with_mini_batch(true);
    operator.open(&context).unwrap();
    for first in (0..250_000).step_by(5_000) {
        let texts = (first..first + 5_000).map(|value| format!("{value:100}")).collect();
        operator.on_batch(0, text_rows(vec![7; 5_000], texts), &mut Vec::new()).unwrap();
    }

    let size = operator.tiers.state.journals(&[0]).unwrap().size(0, 0).unwrap();
    assert_eq!(size.live_bytes / VALUE_BYTES, 250_000);
    assert!(size.added_bytes / VALUE_BYTES <= 70_000);
}
