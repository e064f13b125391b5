//! Rescaling and spilling tests of process functions, rolling aggregations, two-input operators, broadcast
//! state and chains.

use std::time::Duration;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Either, Records};
use streamkeeper_test_rounds::Xorshift;

use super::{check, check_in_memory, event_time, single_record_batch};
use crate::process::TaskInfo;
use crate::state::{
    ListState, MapState, OperatorStateReader, OperatorStateWriter, StateDescriptor, StateTtlConfig,
    ValueState,
};
use crate::{
    BroadcastState, Collector, KeyedBroadcastContext, KeyedBroadcastProcessFunction, KeyedCoProcessFunction,
    KeyedContext, KeyedProcessFunction, MapStateDescriptor, OpenContext, OperatorHarness, ProcessContext,
    ProcessFunction, Result, TimeDomain, WatermarkStrategy,
};

type Row = (u32, i64);

fn random_row(random: &mut Xorshift, now: i64) -> (Row, Timestamp) {
    ((random.below(40) as u32, random.below(100) as i64), event_time(random, now))
}

/// A keyed function that uses value, list, map and TTL state, and timers in both time domains. It clears some
/// states, and deletes some timers.
#[derive(Clone, Default)]
struct AllStatesAndTimers {
    /// A record count that is not checkpointed, so a new subtask starts at 0.
    seen: u64,
    subtask: usize,
}

type AllStates = (ValueState<i64>, ListState<i64>, MapState<i64, u64>, ValueState<u32>);

impl KeyedProcessFunction<u32, Row> for AllStatesAndTimers {
    type Out = String;
    type State = AllStates;

    fn open(&mut self, context: &mut OpenContext<'_, u32>) -> Result<AllStates> {
        self.subtask = context.task_info().subtask;
        let ttl = StateTtlConfig::new(Duration::from_millis(35)).cleanup_incrementally(2);
        let short = StateDescriptor::new("short").enable_time_to_live(ttl);
        Ok((
            context.value_state("sum")?,
            context.list_state("list")?,
            context.map_state("map")?,
            context.value_state(short)?,
        ))
    }

    fn process_element(
        &mut self,
        (key, n): Row,
        (sum, list, map, short): &mut AllStates,
        context: &mut KeyedContext<'_, u32>,
        out: &mut Collector<String>,
    ) -> Result {
        self.seen += 1;
        *sum.get_or_insert_with(|| 0) += n;
        list.add(n);
        map.put(n % 3, map.get(&(n % 3)).unwrap_or_default() + 1);
        *short.get_or_insert_with(|| 0) += 1;

        let seen = self.seen;
        let subtask = self.subtask;
        out.collect(format!(
            "{seen} in {subtask}: {key} {:?} {:?} {:?}",
            sum.value(),
            list.list(),
            short.value()
        ));

        let time = context.timestamp().unwrap_or_default();
        match n % 5 {
            0 => context.register_event_time_timer(time + n),
            1 => context.register_processing_time_timer(context.current_processing_time() + n),
            2 => context.delete_event_time_timer(time + 5),
            3 => {
                sum.clear();
                list.clear();
                map.clear();
                short.clear();
            }
            _ => {}
        }
        Ok(())
    }

    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        domain: TimeDomain,
        (sum, list, map, short): &mut AllStates,
        context: &mut KeyedContext<'_, u32>,
        out: &mut Collector<String>,
    ) -> Result {
        let key = context.current_key();
        let mut entries = map.entries();
        entries.sort_unstable();
        out.collect(format!("{key} at {time_ms} {domain:?}: {:?} {entries:?}", (sum.take(), short.value())));

        if time_ms % 3 == 0 {
            list.take();
            map.clear();
        }
        Ok(())
    }
}

#[test]
fn keyed_functions_retain_only_state_and_timers_on_rescale() {
    let harness = OperatorHarness::new(|rows| {
        rows.key_by(|(key, _): &Row| *key).process(AllStatesAndTimers::default())
    });
    check("keyed process", harness.expect("the harness opens"), random_row, single_record_batch);
}

#[test]
fn rolling_folds_retain_their_values_on_rescale() {
    let harness = OperatorHarness::new(|rows| {
        rows.key_by(|(key, _): &Row| *key)
            .reduce(|(key, a), (_, b)| (key, a + b))
            .map(|row| format!("{row:?}"))
    });
    check("reduce", harness.expect("the harness opens"), random_row, single_record_batch);
}

/// Buffers records in operator list state. Once more than four are buffered, emits the oldest two with the
/// subtask index.
#[derive(Clone, Default)]
struct BufferedPairs(Vec<i64>, usize);

impl ProcessFunction<i64> for BufferedPairs {
    type Out = (i64, i64, usize);

    fn initialize_state(&mut self, state: &OperatorStateReader<'_>) -> Result {
        self.0.extend(state.list_state::<i64>("waiting")?);
        Ok(())
    }

    fn snapshot_state(&mut self, state: &mut OperatorStateWriter) -> Result {
        state.list_state("waiting", self.0.iter().copied())
    }

    fn open(&mut self, info: &TaskInfo) -> Result {
        self.1 = info.subtask;
        Ok(())
    }

    fn process_element(
        &mut self,
        n: i64,
        _: &mut ProcessContext<'_>,
        out: &mut Collector<(i64, i64, usize)>,
    ) -> Result {
        self.0.push(n);
        if self.0.len() > 4 {
            out.collect((self.0.remove(0), self.0.remove(0), self.1));
        }
        Ok(())
    }
}

#[test]
fn chained_operators_retain_their_state_or_are_reopened_on_rescale() {
    let harness = OperatorHarness::new(|rows| {
        rows.key_by(|(key, _): &Row| *key)
            .process(AllStatesAndTimers::default())
            .map(|text| text.len() as i64)
            .process(BufferedPairs::default())
            .assign_timestamps_and_watermarks(
                WatermarkStrategy::for_monotonous_timestamps()
                    .with_timestamp_assigner(|(a, _, _): &(i64, i64, usize), time| time.max(0) - a),
            )
            .map(|pair| format!("{pair:?}"))
    });
    check_in_memory("chain", harness.expect("the harness opens"), random_row, single_record_batch);
}

/// Buffers a record until one arrives on the other input.
#[derive(Clone)]
struct PairingFunction;

impl KeyedCoProcessFunction<u32, Row, Row> for PairingFunction {
    type Out = (u32, i64, i64);
    type State = (ValueState<i64>, ListState<i64>);

    fn open(&mut self, context: &mut OpenContext<'_, u32>) -> Result<Self::State> {
        Ok((context.value_state("left")?, context.list_state("right")?))
    }

    fn process_element1(
        &mut self,
        (key, n): Row,
        (left, right): &mut Self::State,
        context: &mut KeyedContext<'_, u32>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        right.take().into_iter().for_each(|other| out.collect((key, n, other)));
        left.update(n);
        context.register_event_time_timer(context.timestamp().unwrap_or_default() + 30);
        Ok(())
    }

    fn process_element2(
        &mut self,
        (key, n): Row,
        (left, right): &mut Self::State,
        _: &mut KeyedContext<'_, u32>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        match left.value() {
            Some(other) => out.collect((key, other, n)),
            None => right.add(n),
        }
        Ok(())
    }

    fn on_timer(
        &mut self,
        time_ms: Timestamp,
        _: TimeDomain,
        (left, _): &mut Self::State,
        context: &mut KeyedContext<'_, u32>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect((*context.current_key(), time_ms, left.take().unwrap_or(-1)));
        Ok(())
    }
}

type TwoInputBatch<R> = Either<Records<Row>, Records<R>>;

/// Returns a generator of random rows for either of two inputs.
fn random_side_row<R: Clone>(
    second: impl Fn(&mut Xorshift) -> R,
) -> impl Fn(&mut Xorshift, i64) -> Either<(Row, Timestamp), (R, Timestamp)> {
    move |random, now| {
        if random.below(3) == 0 {
            Either::Second((second(random), event_time(random, now)))
        } else {
            Either::First(random_row(random, now))
        }
    }
}

fn two_input_batch<R>(row: Either<(Row, Timestamp), (R, Timestamp)>) -> (usize, TwoInputBatch<R>) {
    match row {
        Either::First(row) => (0, Either::First(single_record_batch(row).1)),
        Either::Second(row) => (1, Either::Second(single_record_batch(row).1)),
    }
}

fn right_row(random: &mut Xorshift) -> Row {
    (random.below(40) as u32, random.below(100) as i64)
}

#[test]
fn two_input_functions_retain_state_and_timers_on_rescale() {
    let harness = OperatorHarness::two_inputs(|left, right| {
        let right = right.key_by(|(key, _): &Row| *key);
        left.key_by(|(key, _): &Row| *key).connect(right).process(PairingFunction)
    });
    check("co-process", harness.expect("the harness opens"), random_side_row(right_row), two_input_batch);
}

#[test]
fn interval_joins_retain_records_that_can_still_match() {
    let harness = OperatorHarness::two_inputs(|left, right| {
        let right = right.key_by(|(key, _): &Row| *key);
        left.key_by(|(key, _): &Row| *key).interval_join(right).between(-25, 40).apply(|l, r| (*l, *r))
    });
    check("interval join", harness.expect("the harness opens"), random_side_row(right_row), two_input_batch);
}

/// Counts per key, and emits each count that reaches the broadcast limit.
#[derive(Clone)]
struct BroadcastLimit;

impl KeyedBroadcastProcessFunction<u32, Row, u64> for BroadcastLimit {
    type Out = (u32, u64);
    type State = ValueState<u64>;
    type Broadcast = BroadcastState<(), u64>;

    fn open(&mut self, context: &mut OpenContext<'_, u32>) -> Result<Self::State> {
        context.value_state("count")
    }

    fn process_element(
        &mut self,
        (key, n): Row,
        count: &mut Self::State,
        limit: &Self::Broadcast,
        context: &mut KeyedContext<'_, u32>,
        out: &mut Collector<(u32, u64)>,
    ) -> Result {
        let mut count = count.get_or_insert_with(|| 0);
        *count += 1;
        if *count >= limit.get(&()).copied().unwrap_or(3) {
            out.collect((key, *count));
        }
        context.register_processing_time_timer(context.current_processing_time() + n);
        Ok(())
    }

    fn process_broadcast_element(
        &mut self,
        value: u64,
        limit: &mut Self::Broadcast,
        context: &mut KeyedBroadcastContext<'_, u32, Self::State>,
        out: &mut Collector<(u32, u64)>,
    ) -> Result {
        limit.put((), value);
        context.apply_to_keyed_state(|key, count| {
            out.collect((*key, count.value().unwrap_or_default()));
            if key % 2 == 0 {
                count.clear();
            }
            Ok(())
        })
    }

    fn on_timer(
        &mut self,
        _: Timestamp,
        _: TimeDomain,
        count: &mut Self::State,
        limit: &Self::Broadcast,
        context: &mut KeyedContext<'_, u32>,
        out: &mut Collector<(u32, u64)>,
    ) -> Result {
        out.collect((
            *context.current_key(),
            limit.get(&()).copied().unwrap_or(3) - count.value().unwrap_or_default().min(3),
        ));
        Ok(())
    }
}

#[test]
fn keyed_broadcast_functions_retain_keyed_state_and_restore_broadcast_state() {
    let harness = OperatorHarness::two_inputs(|rows, limits| {
        let limits = limits.broadcast_state(MapStateDescriptor::new("limit"));
        rows.key_by(|(key, _): &Row| *key).connect(limits).process(BroadcastLimit)
    });
    check(
        "keyed broadcast",
        harness.expect("the harness opens"),
        random_side_row(|random| 3 + random.below(4)),
        two_input_batch,
    );
}
