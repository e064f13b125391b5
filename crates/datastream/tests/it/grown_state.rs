//! Schema evolution for each kind of state, by field name or by a migration function.

use std::collections::HashMap;
use std::marker::PhantomData;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamkeeper_datastream::state::{ListState, MapState, StateDescriptor, StateTtlConfig, ValueState};
use streamkeeper_datastream::window::TumblingEventTimeWindows;
use streamkeeper_datastream::{
    Collector, Data, DataStream, HarnessSnapshot, KeyedContext, KeyedProcessFunction, OpenContext,
    OperatorHarness, Records, Result,
};

mod before {
    use serde::{Deserialize, Serialize};

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub(super) struct Account {
        pub(super) owner: String,
        pub(super) cents: i32,
        pub(super) note: Option<String>,
    }

    impl From<(&str, i32)> for Account {
        fn from((owner, cents): (&str, i32)) -> Self {
            Self { owner: owner.to_owned(), cents, note: Some("n".to_owned()) }
        }
    }
}

/// The new version: one field added, one removed, one renamed and one widened.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Account {
    cents: i64,
    #[serde(alias = "owner")]
    holder: String,
    #[serde(default)]
    blocked: bool,
}

impl From<(&str, i32)> for Account {
    fn from((holder, cents): (&str, i32)) -> Self {
        Self { cents: i64::from(cents), holder: holder.to_owned(), blocked: false }
    }
}

type Harness<I, O> = OperatorHarness<Records<I>, O>;

/// Stores each account in every kind of state, and emits the previous values.
#[derive(Clone)]
struct StoreInAllStates<A>(Option<StateTtlConfig>, PhantomData<fn() -> A>);

type StoredValues<A> = (Option<A>, Vec<A>, Vec<(String, A)>);

impl<A: Data> KeyedProcessFunction<u64, A> for StoreInAllStates<A> {
    type Out = StoredValues<A>;
    type State = (ValueState<A>, ListState<A>, MapState<String, A>);

    fn open(&mut self, context: &mut OpenContext<'_, u64>) -> Result<Self::State> {
        let descriptor = |name: &str| match self.0 {
            Some(ttl) => StateDescriptor::new(name).enable_time_to_live(ttl),
            None => StateDescriptor::new(name),
        };
        Ok((
            context.value_state(descriptor("value"))?,
            context.list_state(descriptor("list"))?,
            context.map_state(descriptor("map"))?,
        ))
    }

    fn process_element(
        &mut self,
        account: A,
        (value, list, map): &mut Self::State,
        _: &mut KeyedContext<'_, u64>,
        out: &mut Collector<StoredValues<A>>,
    ) -> Result {
        out.collect((value.value(), list.list(), map.entries()));
        value.update(account.clone());
        list.add(account.clone());
        map.put("it".to_owned(), account);
        Ok(())
    }
}

fn all_states_harness<A: Data + Sync>(ttl: Option<StateTtlConfig>) -> Harness<A, StoredValues<A>> {
    let job = move |accounts: DataStream<A>| {
        accounts.key_by(|_| 1u64).process(StoreInAllStates(ttl, PhantomData)).uid("keep")
    };
    OperatorHarness::new(job).expect("the harness opens")
}

#[test]
fn value_list_and_map_state_of_a_changed_struct_is_restored_by_field_name() {
    for ttl in [None, Some(StateTtlConfig::new(Duration::from_secs(60)))] {
        let mut old = all_states_harness::<before::Account>(ttl);
        old.push(("ann", 7).into(), 0).expect("the record is processed");
        let snapshot = old.snapshot().expect("a snapshot");
        let mut new = all_states_harness::<Account>(ttl)
            .allow_non_restored_state()
            .restore(&snapshot, 0, 1)
            .expect("the state is restored");
        new.push(("bob", 8).into(), 0).expect("the record is processed");
        let ann = Account::from(("ann", 7));
        let expected = (Some(ann.clone()), vec![ann.clone()], vec![("it".to_owned(), ann)]);
        assert_eq!(new.take_records().remove(0).0, expected);
        // An aliased field is checkpointed under its primary name.
        let again = new.snapshot().expect("a snapshot");
        assert!(all_states_harness::<Account>(ttl).restore(&again, 0, 1).is_ok());
    }
}

/// Takes a snapshot of an operator that has processed one account.
fn snapshot_of<A: Data + Sync + From<(&'static str, i32)>, O: Data>(
    mut old: Harness<A, O>,
) -> HarnessSnapshot {
    old.push(("ann", 7).into(), 1).expect("the record is processed");
    old.snapshot().expect("a snapshot")
}

#[test]
fn reduce_and_window_state_evolve_by_field_name() {
    fn reduce_harness<A: Data + Sync>(add: fn(A, A) -> A) -> Harness<A, A> {
        OperatorHarness::new(move |accounts: DataStream<A>| {
            accounts.key_by(|_| 1u64).reduce(add).uid("total")
        })
        .expect("the harness opens")
    }
    fn window_harness<A: Data + Sync>() -> Harness<A, usize> {
        let job = |accounts: DataStream<A>| {
            accounts
                .key_by(|_| 1u64)
                .window(TumblingEventTimeWindows::of(Duration::from_millis(10)))
                .apply(|_, _, all, out| out.collect(all.len()))
                .uid("windows")
        };
        OperatorHarness::new(job).expect("the harness opens")
    }
    let snapshot = snapshot_of(reduce_harness::<before::Account>(|a, _| a));
    let add = |a: Account, b: Account| Account { cents: a.cents + b.cents, ..a };
    let mut new = reduce_harness::<Account>(add)
        .allow_non_restored_state()
        .restore(&snapshot, 0, 1)
        .expect("the state is restored");
    new.push(("bob", 8).into(), 0).expect("the record is processed");
    assert_eq!(new.take_records().remove(0).0, Account::from(("ann", 15)));

    let snapshot = snapshot_of(window_harness::<before::Account>());
    let mut new = window_harness::<Account>()
        .allow_non_restored_state()
        .restore(&snapshot, 0, 1)
        .expect("the state is restored");
    new.push(("bob", 8).into(), 2).expect("the record is processed");
    new.finish().expect("the input ends");
    assert_eq!(new.take_records().remove(0).0, 2);
}

/// Migrates cents to euros.
#[derive(Clone)]
struct MigrateToEuros;

impl KeyedProcessFunction<u64, before::Account> for MigrateToEuros {
    type Out = (Option<f64>, f64, usize);
    type State = (ValueState<f64>, ListState<f64>, MapState<String, f64>);

    fn open(&mut self, context: &mut OpenContext<'_, u64>) -> Result<Self::State> {
        let euros = |old: &before::Account| f64::from(old.cents) / 100.0;
        let value = StateDescriptor::new("value").migrate(move |old: before::Account| euros(&old));
        let list = StateDescriptor::new("list");
        let list = list.migrate(move |old: Vec<before::Account>| old.iter().map(euros).collect::<Vec<_>>());
        let map = StateDescriptor::new("map").migrate(move |old: HashMap<String, before::Account>| {
            old.into_iter().map(|(key, old)| (key, euros(&old))).collect::<HashMap<_, _>>()
        });
        Ok((context.value_state(value)?, context.list_state(list)?, context.map_state(map)?))
    }

    fn process_element(
        &mut self,
        _: before::Account,
        (value, list, map): &mut Self::State,
        _: &mut KeyedContext<'_, u64>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        let it = map.get_ref("it").map_or(0.0, |it| *it);
        out.collect((value.value(), it, list.list().len()));
        Ok(())
    }
}

#[test]
fn migration_function_converts_old_values() {
    let snapshot = snapshot_of(all_states_harness::<before::Account>(None));
    let job =
        |accounts: DataStream<before::Account>| accounts.key_by(|_| 1u64).process(MigrateToEuros).uid("keep");
    let first = OperatorHarness::new(job).expect("the harness opens");
    let mut new = first.restore(&snapshot, 0, 1).expect("the state is restored");
    new.push(("bob", 8).into(), 0).expect("the record is processed");
    assert_eq!(new.take_records().remove(0).0, (Some(0.07), 0.07, 1));
    let again = new.snapshot().expect("a snapshot");
    assert!(first.restore(&again, 0, 1).is_ok(), "migrated values are not migrated again");
}
