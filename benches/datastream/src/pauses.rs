//! Measures the longest pause of a keyed operator while its state grows, spills and is checkpointed.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_datastream::state::ValueState;
use streamkeeper_datastream::window::{EventTimeSessionWindows, TumblingEventTimeWindows};
use streamkeeper_datastream::{
    AggregateFunction, Collector, KeyedContext, KeyedProcessFunction, OpenContext, Result,
    StreamExecutionEnvironment, TimeDomain, WatermarkStrategy,
};

use crate::jobs::mix;
use crate::report;

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
const RECORDS_PER_KEY: u64 = 2;

/// A pause is the CPU time of the operator's thread between two calls of the job's functions. Reading that time is
/// slow, so a pause also includes the calls of up to this long.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// A stall is the CPU time that this many calls take. It shows if many short pauses nearly stop the stream.
const CALLS_PER_STALL: u64 = 10_000;

/// Record `n` has the event time `n`, so no window ends and no timer fires before the input ends.
const WINDOW: Duration = Duration::from_secs(1 << 30);

static LONGEST_PAUSE_NS: AtomicU64 = AtomicU64::new(0);
static LONGEST_STALL_NS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CALL_COUNT: Cell<u64> = const { Cell::new(0) };
    static SAMPLED_AT: Cell<Instant> = Cell::new(Instant::now());
    static PAUSE_START_NS: Cell<Option<u64>> = const { Cell::new(None) };
    static STALL_START_NS: Cell<Option<u64>> = const { Cell::new(None) };
}

fn count_call() {
    if SAMPLED_AT.get().elapsed() >= SAMPLE_INTERVAL {
        SAMPLED_AT.set(Instant::now());
        PAUSE_START_NS.with(|start_ns| end_interval(start_ns, &LONGEST_PAUSE_NS));
    }

    CALL_COUNT.set(CALL_COUNT.get() + 1);
    if CALL_COUNT.get().is_multiple_of(CALLS_PER_STALL) {
        STALL_START_NS.with(|start_ns| end_interval(start_ns, &LONGEST_STALL_NS));
    }
}

fn end_interval(start_ns: &Cell<Option<u64>>, longest_ns: &AtomicU64) {
    let cpu_ns = thread_cpu_ns();
    if let Some(previous_ns) = start_ns.replace(Some(cpu_ns)) {
        longest_ns.fetch_max(cpu_ns - previous_ns, Ordering::Relaxed);
    }
}

fn thread_cpu_ns() -> u64 {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux");
    statistics.split_whitespace().next().and_then(|ns| ns.parse().ok()).expect("a CPU time")
}

/// Counts the records of a key.
#[derive(Clone)]
struct Count;

impl AggregateFunction for Count {
    type In = u64;
    type Accumulator = u64;
    type Out = u64;

    fn create_accumulator(&self) -> u64 {
        0
    }

    fn add(&self, _: u64, count: &mut u64) {
        count_call();
        *count += 1;
    }

    fn result(&self, count: &u64) -> u64 {
        count_call();
        *count
    }

    fn merge(&self, a: u64, b: u64) -> u64 {
        a + b
    }
}

/// Emits the record count of a key: with each record, or else from a timer.
#[derive(Clone)]
struct CountInState {
    uses_timers: bool,
}

impl KeyedProcessFunction<u64, u64> for CountInState {
    type Out = u64;
    type State = ValueState<u64>;

    fn open(&mut self, context: &mut OpenContext<'_, u64>) -> Result<ValueState<u64>> {
        context.value_state("count")
    }

    fn process_element(
        &mut self,
        number: u64,
        count: &mut ValueState<u64>,
        context: &mut KeyedContext<'_, u64>,
        out: &mut Collector<u64>,
    ) -> Result {
        count_call();
        let mut count = count.get_or_insert_with(|| 0);
        *count += 1;

        if !self.uses_timers {
            out.collect(*count);
        } else if *count == 1 {
            context.register_event_time_timer(number as Timestamp + WINDOW.as_millis() as Timestamp);
        }
        Ok(())
    }

    fn on_timer(
        &mut self,
        _: Timestamp,
        _: TimeDomain,
        count: &mut ValueState<u64>,
        _: &mut KeyedContext<'_, u64>,
        out: &mut Collector<u64>,
    ) -> Result {
        count_call();
        out.collect(*count.get_or_insert_with(|| 0));
        count.clear();
        Ok(())
    }
}

/// Runs a job at parallelism 1 over random keys, and prints its measurements.
pub fn measure(job: &str, key_count: u64, memory: &str) {
    let checkpoints = std::env::temp_dir().join(format!("datastream-bench-{}", std::process::id()));
    let env = StreamExecutionEnvironment::new();
    env.set("parallelism.default", "1").expect("a parallelism");
    env.set("taskmanager.memory.managed.size", memory).expect("a memory size");
    env.set("execution.checkpointing.dir", &checkpoints.to_string_lossy()).expect("a directory");
    env.enable_checkpointing(CHECKPOINT_INTERVAL).expect("an interval");

    let watermarks = WatermarkStrategy::for_monotonous_timestamps();
    let keyed = env
        .from_sequence(0, RECORDS_PER_KEY * key_count)
        .assign_timestamps_and_watermarks(
            watermarks.with_timestamp_assigner(|number: &u64, _| *number as Timestamp),
        )
        .key_by(move |number| mix(*number) % key_count);
    match job {
        "aggregate" => keyed.aggregate(Count).discard(),
        "process" => keyed.process(CountInState { uses_timers: false }).discard(),
        "timers" => keyed.process(CountInState { uses_timers: true }).discard(),
        "tumbling" => keyed.window(TumblingEventTimeWindows::of(WINDOW)).aggregate(Count).discard(),
        "sessions" => keyed.window(EventTimeSessionWindows::with_gap(WINDOW)).aggregate(Count).discard(),
        other => panic!("there is no job {other}"),
    };
    env.execute(job).expect("the job runs");
    std::fs::remove_dir_all(checkpoints).expect("the checkpoints are deleted");

    let pause_ms = LONGEST_PAUSE_NS.load(Ordering::Relaxed) / 1_000_000;
    let stall_ms = LONGEST_STALL_NS.load(Ordering::Relaxed) / 1_000_000;
    let (cpu_s, peak_mib) = report::usage();
    println!("{job}: pause {pause_ms} ms, stall {stall_ms} ms, {cpu_s:.1} CPU s, peak {peak_mib:.0} MiB");
}
