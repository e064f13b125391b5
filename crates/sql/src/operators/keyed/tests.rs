use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_types::schema::{Field, TypeKind};

use crate::operators::group_aggregate::GroupAggregate;
use crate::operators::harness::{Harness, batch};
use crate::plan::spec::{AggregateCall, AggregateFunction, GroupAggregateSpec};

/// What a count by key gives of these keys, which come one by one.
fn counted(memory: StateMemory, key: TypeKind, keys: &[String]) -> impl PartialEq + std::fmt::Debug {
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
fn keys_stay_in_memory_while_the_disk_does_not_take_them() {
    let keys: Vec<String> = (0..200).map(|n| (n * 7 % 90).to_string()).collect();
    let run = |limit| counted(StateMemory::new(limit, "/nowhere/at/all"), TypeKind::Int, &keys);
    assert_eq!(run(1), run(usize::MAX));
}

#[test]
fn a_key_comes_back_though_another_with_its_hash_went_to_disk_later() {
    // The two zeros have one hash. Here they are two keys, of which the first is used once and the second often, so that they go one after the other.
    let mut keys = Vec::new();
    for round in 0..5 {
        keys.extend(["0.0", "-0.0", "-0.0", "-0.0"].map(String::from));
        keys.extend((1..=150).flat_map(|n| vec![(round * 1000 + n).to_string(); 1 + n % 2]));
    }
    let run = |limit| counted(StateMemory::new(limit, std::env::temp_dir()), TypeKind::Double, &keys);
    assert_eq!(run(1), run(usize::MAX));
}
