//! Rescaling and spilling tests of the aligned and the general window operator.

use std::time::Duration;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_test_rounds::Xorshift;

use super::{check, check_in_memory, event_time, on_disk, single_record_batch};
use crate::window::{
    ContinuousEventTimeTrigger, CountTrigger, EventTimeSessionWindows, EventTimeTrigger, GlobalWindows,
    ProcessWindowFunction, ProcessingTimeSessionWindows, PurgingTrigger, SlidingEventTimeWindows, TimeWindow,
    Trigger, TumblingEventTimeWindows, TumblingProcessingTimeWindows, WindowAssigner, WindowContext,
    WindowStates,
};
use crate::{Collector, OperatorHarness, Result};

type Row = (String, i64);

fn row(random: &mut Xorshift, now: i64) -> (Row, Timestamp) {
    ((format!("k{}", random.below(30)), random.below(100) as i64), event_time(random, now))
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Creates a harness that sums by key and window. `lateness` is the allowed lateness in milliseconds.
fn sum_harness<A, G>(
    assigner: A,
    trigger: G,
    lateness: u64,
) -> OperatorHarness<Records<Row>, (String, i64, i64, i64)>
where
    A: WindowAssigner<Row, Window = TimeWindow>,
    G: Trigger<Row, TimeWindow>,
{
    OperatorHarness::new(|rows| {
        rows.key_by_ref(|(key, _): &Row| key.as_str())
            .window(assigner)
            .trigger(trigger)
            .allowed_lateness(ms(lateness))
            .reduce_with(
                |(key, a), (_, b)| (key, a + b),
                |key, window, (_, sum), out| out.collect((key.clone(), *sum, window.start, window.end)),
            )
    })
    .expect("the harness opens")
}

#[test]
fn aligned_windows_retain_their_panes_on_rescale() {
    let tumbling = sum_harness(TumblingEventTimeWindows::of(ms(20)), EventTimeTrigger, 0);
    check("tumbling", tumbling, row, single_record_batch);
    let sliding = sum_harness(SlidingEventTimeWindows::of(ms(40), ms(10)), EventTimeTrigger, 15);
    check("sliding with lateness", sliding, row, single_record_batch);
}

#[test]
fn general_windows_retain_contents_triggers_and_timers_on_rescale() {
    let sessions = sum_harness(EventTimeSessionWindows::with_gap(ms(8)), EventTimeTrigger, 10);
    check("sessions", sessions, row, single_record_batch);
    let trigger = ContinuousEventTimeTrigger::of(ms(7));
    let continuous = sum_harness(SlidingEventTimeWindows::of(ms(40), ms(20)), trigger, 5);
    on_disk::check("continuous", &continuous, false, |random, now| single_record_batch(row(random, now)));
    check_in_memory("continuous", continuous, row, single_record_batch);
    let trigger = PurgingTrigger::of(CountTrigger::of(3));
    check("counted", sum_harness(TumblingEventTimeWindows::of(ms(50)), trigger, 0), row, single_record_batch);
}

#[test]
fn processing_time_windows_retain_contents_and_timers_on_rescale() {
    let windows = TumblingProcessingTimeWindows::of(ms(25));
    let trigger = WindowAssigner::<Row>::default_trigger(&windows);
    check("tumbling", sum_harness(windows, trigger, 0), row, single_record_batch);
    let windows = ProcessingTimeSessionWindows::with_gap(ms(12));
    let trigger = WindowAssigner::<Row>::default_trigger(&windows);
    check("sessions", sum_harness(windows, trigger, 0), row, single_record_batch);
}

#[test]
fn global_windows_retain_their_records_on_rescale() {
    let harness = OperatorHarness::new(|rows| {
        rows.key_by_ref(|(key, _): &Row| key.as_str())
            .window(GlobalWindows)
            .trigger(CountTrigger::of(3))
            .apply(|key, _, rows, out| out.collect((key.clone(), rows.to_vec())))
    });
    check("global", harness.expect("the harness opens"), row, single_record_batch);
}

/// Emits the window's firing count, and the key's sum over all windows.
#[derive(Clone)]
struct StatefulWindowFunction;

impl ProcessWindowFunction<String, TimeWindow, Row> for StatefulWindowFunction {
    type Out = (String, u32, i64);

    fn declare_state(&mut self, states: &mut WindowStates<'_, String, TimeWindow>) -> Result {
        states.window_state::<u32>("times")?;
        states.global_state::<i64>("sum")
    }

    fn process(
        &mut self,
        key: &String,
        context: &mut WindowContext<'_, TimeWindow>,
        rows: &[Row],
        out: &mut Collector<Self::Out>,
    ) -> Result {
        let times = context.window_state::<u32>("times")?;
        let sum = context.global_state::<i64>("sum")?;
        times.update(times.value().unwrap_or(0) + 1);
        *sum.get_or_insert_with(|| 0) += rows.iter().map(|(_, n)| n).sum::<i64>();
        out.collect((key.clone(), times.value().unwrap_or(0), sum.value().unwrap_or(0)));
        Ok(())
    }
}

#[test]
fn window_functions_retain_their_state_on_rescale() {
    let harness = OperatorHarness::new(|rows| {
        rows.key_by_ref(|(key, _): &Row| key.as_str())
            .window(SlidingEventTimeWindows::of(ms(20), ms(10)))
            .allowed_lateness(ms(15))
            .process(StatefulWindowFunction)
    });
    check("with state", harness.expect("the harness opens"), row, single_record_batch);
}
