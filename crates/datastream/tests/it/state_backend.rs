//! The public methods of `StateBackend`, called directly, as user programs may do.

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_datastream::KeyHash;
use streamkeeper_datastream::state::StateBackend;

fn open(subtask: usize, parallelism: usize) -> StateBackend<String> {
    let mut backend = StateBackend::new(&OperatorContext::detached("op", subtask, parallelism));
    backend.opened().expect("no state is missing");
    backend
}

fn set_key(backend: &mut StateBackend<String>, key: &str) {
    let key_group = backend.key_group(key.key_hash());
    assert_eq!(backend.set_current_key(key_group, key).expect("the key group is owned"), key);
}

#[test]
fn release_removes_only_the_current_key() {
    let mut backend = open(0, 1);
    (0..100).for_each(|n| set_key(&mut backend, &n.to_string()));
    set_key(&mut backend, "7");
    assert_eq!(backend.num_keys(), 100);
    let _write: SnapshotFn = StateBackend::snapshot(&backend);

    backend.release();
    backend.release();
    let keys = backend.keys();
    assert_eq!((keys.len(), backend.num_keys()), (99, 99));
    assert!(keys.is_sorted_by_key(|(key_group, _)| *key_group));
    assert!(keys.iter().all(|(group, key)| key != "7" && *group == backend.key_group(key.key_hash())));
}

#[test]
fn a_key_group_of_another_subtask_is_rejected() {
    let mut backend = open(0, 2);
    let error =
        backend.set_current_key(backend.key_groups().end, "key").expect_err("the key group is not owned");
    assert!(error.to_string().contains("is not owned by this subtask"), "{error}");
    assert_eq!(backend.num_keys(), 0);
}

#[test]
fn reassign_retains_the_kept_key_groups() {
    let mut backend = open(0, 1);
    (0..100).for_each(|n| set_key(&mut backend, &n.to_string()));
    let mut context = OperatorContext::detached("op", 1, 2);
    context.kept = context.key_groups.clone();
    let mut expected = backend.keys();
    expected.retain(|(key_group, _)| context.kept.contains(key_group));
    assert!((1..100).contains(&expected.len()));

    let backend = backend.reassign(&context);
    let mut keys = backend.keys();
    keys.sort();
    expected.sort();
    assert_eq!((backend.key_groups(), keys), (context.key_groups, expected));
}
