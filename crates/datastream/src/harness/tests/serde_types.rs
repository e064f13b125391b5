//! Keys and values that need a self-describing format survive spilling and restores, in every kind of state.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};

use super::on_disk::with_memory_budget;
use crate::harness::OperatorHarness;
use crate::state::{
    ListState, MapState, OperatorStateReader, OperatorStateWriter, StateDescriptor, StateTtlConfig,
    ValueState,
};
use crate::window::{EventTimeSessionWindows, TumblingEventTimeWindows};
use crate::{
    BroadcastDescriptor, Collector, Data, DataStream, KeyHash, KeyedContext, KeyedProcessFunction,
    MapStateDescriptor, OpenContext, ProcessContext, ProcessFunction, Result, TimeDomain,
};

const KEYS: u64 = 600;
const BUDGET_BYTES: usize = 40_000;

/// A key type. Half of the keys skip a field, so that checkpoint frames mix the compact and the
/// self-describing encoding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Id {
    #[serde(skip_serializing_if = "Option::is_none")]
    region: Option<u8>,
    number: u64,
}

impl KeyHash for Id {
    fn key_hash(&self) -> u64 {
        self.number.key_hash()
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Detail {
    Empty,
    Json { value: Value },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Event {
    id: Id,
    #[serde(flatten)]
    detail: Detail,
}

/// A key and the events that were collected for it.
type Row = (Id, Vec<Event>);

fn row(number: u64, round: i64) -> Row {
    let id = Id { region: number.is_multiple_of(2).then_some(1), number };
    let detail = match number % 3 {
        0 => Detail::Empty,
        _ => Detail::Json { value: json!({ "round": round, "padding": "x".repeat(100) }) },
    };
    (id.clone(), vec![Event { id, detail }])
}

fn concat((id, mut first): Row, (_, second): Row) -> Row {
    first.extend(second);
    (id, first)
}

/// Collects the events of a key in several states, and emits them by a timer.
#[derive(Clone)]
struct Collect(Option<StateTtlConfig>);

impl KeyedProcessFunction<Id, Row> for Collect {
    type Out = Row;
    type State = (ValueState<Event>, ListState<Event>, MapState<Id, Event>);

    fn open(&mut self, context: &mut OpenContext<'_, Id>) -> Result<Self::State> {
        let state = |name| StateDescriptor { ttl: self.0, ..StateDescriptor::new(name) };
        Ok((
            context.value_state(state("last"))?,
            context.list_state(state("all"))?,
            context.map_state(state("map"))?,
        ))
    }

    fn process_element(
        &mut self,
        (id, events): Row,
        (last, all, map): &mut Self::State,
        context: &mut KeyedContext<'_, Id>,
        _: &mut Collector<Row>,
    ) -> Result {
        assert_eq!(last.value(), all.list().pop());
        assert_eq!(last.value(), map.get(&id));
        last.update(events[0].clone());
        all.add(events[0].clone());
        map.put(id, events[0].clone());
        context.register_event_time_timer(100);
        Ok(())
    }

    fn on_timer(
        &mut self,
        _: Timestamp,
        _: TimeDomain,
        (_, all, _): &mut Self::State,
        context: &mut KeyedContext<'_, Id>,
        out: &mut Collector<Row>,
    ) -> Result {
        out.collect((context.current_key().clone(), all.list()));
        Ok(())
    }
}

#[test]
fn keyed_state_timers_and_windows_with_serde_attributes_are_spilled_and_restored() {
    let directory = tempfile::tempdir().expect("a directory");
    let key = |(id, _): &Row| id.clone();
    let second = Duration::from_secs(1);
    let process = |ttl| OperatorHarness::new(|rows| rows.key_by(key).process(Collect(ttl)));
    let tumbling = TumblingEventTimeWindows::of(second);
    let sessions = EventTimeSessionWindows::with_gap(second);
    let harnesses = [
        ("process", process(None)),
        ("time to live", process(Some(StateTtlConfig::new(second)))),
        ("reduce", OperatorHarness::new(|rows| rows.key_by(key).reduce(concat))),
        ("tumbling", OperatorHarness::new(|rows| rows.key_by(key).window(tumbling).reduce(concat))),
        ("sessions", OperatorHarness::new(|rows| rows.key_by(key).window(sessions).reduce(concat))),
    ];

    let expected: Vec<Row> = (0..KEYS).map(|number| concat(row(number, 0), row(number, 1))).collect();
    for (name, harness) in harnesses {
        let template =
            with_memory_budget(&harness.expect("the harness opens"), BUDGET_BYTES, directory.path());
        let mut task = template.subtask(0, 1).expect("the subtask opens");
        let mut out = Vec::new();

        for round in 0..2 {
            for first in (0..KEYS).step_by(20) {
                task.push_all((first..first + 20).map(|number| (row(number, round), round))).expect(name);
            }
            out.extend(task.take_records());
            let snapshot = task.snapshot().expect(name);
            let has_spilled = snapshot.num_bytes() > template.context.memory.used();
            assert!(round == 0 || has_spilled, "{name} has not spilled");
            drop(task);
            task = template.restore(&snapshot, 0, 1).expect(name);
        }

        task.finish().expect(name);
        out.extend(task.take_records());
        let mut out: Vec<Row> = out.into_iter().map(|(row, _)| row).filter(|row| row.1.len() > 1).collect();
        out.sort_by_key(|(id, _)| id.number);
        assert!(out == expected, "{name}");
    }
}

/// Stores its input in both kinds of operator state, and emits what it has restored.
#[derive(Clone)]
struct OperatorStateEcho<V>(Vec<V>, Vec<V>);

impl<V: Data + Sync> ProcessFunction<V> for OperatorStateEcho<V> {
    type Out = V;

    fn initialize_state(&mut self, state: &OperatorStateReader<'_>) -> Result {
        self.1 = [state.list_state::<V>("list")?, state.union_list_state::<V>("union")?].concat();
        Ok(())
    }

    fn snapshot_state(&mut self, state: &mut OperatorStateWriter) -> Result {
        state.list_state("list", self.0.clone())?;
        state.union_list_state("union", self.0.clone())
    }

    fn process_element(&mut self, value: V, _: &mut ProcessContext<'_>, out: &mut Collector<V>) -> Result {
        self.0.push(value);
        self.1.drain(..).for_each(|restored| out.collect(restored));
        Ok(())
    }
}

fn echo_harness<V: Data + Sync>() -> OperatorHarness<Records<V>, V> {
    OperatorHarness::new(|values| values.process(OperatorStateEcho(Vec::new(), Vec::new())))
        .expect("the harness opens")
}

#[test]
fn operator_state_with_serde_attributes_is_restored() {
    let mut task = echo_harness();
    task.push(row(1, 0), 0).expect("the record is processed");
    let snapshot = task.snapshot().expect("a snapshot");
    let mut task = task.restore(&snapshot, 0, 1).expect("the state is restored");
    task.push(row(2, 0), 0).expect("the record is processed");
    assert_eq!(task.take_records(), [(row(1, 0), 0), (row(1, 0), 0)]);
}

#[test]
fn broadcast_state_with_serde_attributes_is_restored() {
    let descriptor = MapStateDescriptor::<Id, Vec<Event>>::new("rules");
    let mut state = descriptor.restore(&RestoredState::default()).expect("the state is restored");
    let (id, events) = row(1, 0);
    state.put(id.clone(), events.clone());
    let mut writer = StateWriter::new("op");
    descriptor.snapshot(state)(&mut writer).expect("the state is written");
    let restored =
        RestoredState::share(&writer.into_segments(), 0, 1, |_| true).expect("the fingerprints match");
    assert_eq!(descriptor.restore(&restored).expect("the state is restored").get(&id), Some(&events));
}

#[test]
fn in_flight_async_records_with_serde_attributes_are_restored() {
    let harness = |call_completes: bool| {
        let call = move |row: Row| async move {
            if !call_completes {
                std::future::pending::<()>().await;
            }
            Ok(Some(row))
        };
        OperatorHarness::new(|rows: DataStream<Row>| rows.ordered_wait(call, Duration::ZERO, 10))
            .expect("the harness opens")
    };
    let mut task = harness(false);
    task.push(row(1, 0), 0).expect("the record is processed");
    let mut task =
        harness(true).restore(&task.snapshot().expect("a snapshot"), 0, 1).expect("the state is restored");
    task.drain(Duration::from_secs(60)).expect("all calls complete");
    assert_eq!(task.take_records(), [(row(1, 0), 0)]);
}

#[test]
fn state_that_would_be_unrestorable_fails_the_checkpoint() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Tags {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    }
    let reduce = OperatorHarness::new(|tags| tags.key_by(|_: &Tags| ()).reduce(|first, _| first));
    for (state, mut task) in [("`value`", reduce.expect("the harness opens")), ("`list`", echo_harness())] {
        task.push(Tags { tags: Vec::new() }, 0).expect("the record is processed");
        let error = task.snapshot().expect_err("the state could not be restored").to_string();
        let parts = [state, "Tags", "`tags`", "#[serde(skip_serializing_if)]", "#[serde(default)]"];
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
}
