//! Timestamps and watermarks: in an operator, tested with a harness, and in a source, tested with a job.

use std::time::Duration;

use streamkeeper_datastream::{
    Collector, HarnessOutput, HarnessSnapshot, OperatorHarness, ProcessContext, ProcessFunction, Result,
    StreamExecutionEnvironment, WatermarkGenerator, WatermarkOutput, WatermarkStrategy,
};

use HarnessOutput::{Active, Idle, Record, Watermark};

const MAX: i64 = i64::MAX;

fn strategy_for_seconds()
-> WatermarkStrategy<i64, impl WatermarkGenerator<i64>, impl Fn(&i64, i64) -> i64 + Clone + Send + Sync> {
    WatermarkStrategy::for_bounded_out_of_orderness(Duration::from_secs(2))
        .with_timestamp_assigner(|second: &i64, _| second * 1_000)
}

#[test]
fn operator_assigns_timestamps_and_ignores_all_but_the_final_upstream_watermark() {
    let mut harness =
        OperatorHarness::new(|stream| stream.assign_timestamps_and_watermarks(strategy_for_seconds()))
            .expect("the harness opens");

    harness.push(10, 77).expect("the record is processed");
    harness.watermark(9_500).expect("the watermark advances");
    harness.idle(true);
    harness.push_all([(9, 0), (12, 0), (11, 0)]).expect("the batch is processed");
    harness.push(10, 0).expect("the record is processed");
    harness.finish().expect("the input ends");

    let expected = [
        Record(10, 10_000),
        Watermark(7_999),
        Record(9, 9_000),
        Record(12, 12_000),
        Record(11, 11_000),
        Watermark(9_999),
        Record(10, 10_000),
        Watermark(MAX),
    ];
    assert_eq!(harness.take_output(), expected);
}

#[test]
fn earlier_records_in_a_batch_can_make_a_record_late() {
    let mut harness = OperatorHarness::new(|stream| {
        stream.assign_timestamps_and_watermarks(strategy_for_seconds()).map(|n| n).process(EmitTimes)
    })
    .expect("the harness opens");
    harness.push_all([10, 14, 12, 11, 13, 9, 17, 15, 16].map(|n| (n, 0))).expect("the batch is processed");
    let at = |second: i64, watermark| Record((second, Some(second * 1_000), watermark), second * 1_000);
    let expected = [
        at(10, i64::MIN),
        at(14, i64::MIN),
        at(12, i64::MIN),
        Watermark(11_999),
        at(11, 11_999),
        at(13, 11_999),
        at(9, 11_999),
        at(17, 11_999),
        at(15, 11_999),
        at(16, 11_999),
        Watermark(14_999),
    ];
    assert_eq!(harness.take_output(), expected);

    let env = StreamExecutionEnvironment::new();
    let records = env.from_collection([10i64, 14, 12, 11, 13, 9, 17, 15, 16]);
    let times = records.assign_timestamps_and_watermarks(strategy_for_seconds()).process(EmitTimes).collect();
    env.execute("late").expect("the job succeeds");
    let expected = expected.into_iter().filter_map(|output| Some(output.into_record()?.0));
    assert_eq!(times.take(), expected.collect::<Vec<_>>());
}

#[test]
fn idle_operator_becomes_active_on_its_next_record() {
    let strategy = strategy_for_seconds().with_idleness(Duration::from_secs(5));
    let mut harness =
        OperatorHarness::new(|stream| stream.map(|n: i64| n).assign_timestamps_and_watermarks(strategy))
            .expect("the harness opens");

    harness.set_processing_time(4_999).expect("the clock advances");
    harness.push(10, 0).expect("the record is processed");
    harness.set_processing_time(9_998).expect("the clock advances");
    assert_eq!(harness.take_output(), [Record(10, 10_000), Watermark(7_999)]);

    harness.set_processing_time(9_999).expect("the clock advances");
    harness.set_processing_time(50_000).expect("the clock advances");
    harness.idle(true);
    harness.idle(false);
    assert_eq!(harness.take_output(), [Idle]);

    harness.push(11, 0).expect("the record is processed");
    assert_eq!(harness.take_output(), [Record(11, 11_000), Active, Watermark(8_999)]);
}

#[test]
fn operator_watermark_is_restored_at_any_parallelism() {
    let first =
        OperatorHarness::new(|stream| stream.assign_timestamps_and_watermarks(strategy_for_seconds()))
            .expect("the harness opens");
    let mut subtasks =
        [first.subtask(0, 2).expect("the subtask opens"), first.subtask(1, 2).expect("the subtask opens")];
    subtasks[0].push(100, 0).expect("the record is processed");
    subtasks[1].push(50, 0).expect("the record is processed");
    let snapshot =
        HarnessSnapshot::merge(subtasks.iter_mut().map(|subtask| subtask.snapshot().expect("a snapshot")));
    let watermark_after = |subtask, parallelism| {
        let mut restored = first.restore(&snapshot, subtask, parallelism).expect("the state is restored");
        restored.push(1, 0).expect("the record is processed");
        restored.output_watermark()
    };
    assert_eq!((watermark_after(0, 2), watermark_after(1, 2)), (97_999, 47_999));
    assert_eq!((watermark_after(0, 1), watermark_after(2, 3)), (47_999, 47_999));
}

/// A punctuated generator that emits a watermark for each record that ends in 9.
#[derive(Clone)]
struct PunctuateOnNines;

impl WatermarkGenerator<i64> for PunctuateOnNines {
    fn on_event(&mut self, event: &i64, timestamp: i64, output: &mut WatermarkOutput) {
        if event % 10 == 9 {
            output.emit_watermark(timestamp);
        }
    }
}

#[test]
fn last_watermark_strategy_in_a_chain_wins() {
    let mut harness = OperatorHarness::new(|stream| {
        stream
            .assign_timestamps_and_watermarks(strategy_for_seconds())
            .map(|n| n)
            .assign_timestamps_and_watermarks(WatermarkStrategy::for_generator(PunctuateOnNines))
    })
    .expect("the harness opens");

    harness.push(18, 0).expect("the record is processed");
    harness.push(19, 0).expect("the record is processed");
    harness.push(30, 0).expect("the record is processed");
    let expected = [Record(18, 18_000), Record(19, 19_000), Watermark(19_000), Record(30, 30_000)];
    assert_eq!(harness.take_output(), expected);

    let mut none = OperatorHarness::new(|stream| {
        stream
            .assign_timestamps_and_watermarks(strategy_for_seconds())
            .assign_timestamps_and_watermarks(WatermarkStrategy::<i64>::no_watermarks())
    })
    .expect("the harness opens");
    none.push(18, 0).expect("the record is processed");
    none.finish().expect("the input ends");
    assert_eq!(none.take_output(), [Record(18, 18_000), Watermark(MAX)]);
}

/// Emits the timestamp and watermark that the function sees.
#[derive(Clone)]
struct EmitTimes;

impl ProcessFunction<i64> for EmitTimes {
    type Out = (i64, Option<i64>, i64);

    fn process_element(
        &mut self,
        value: i64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect((value, context.timestamp(), context.current_watermark()));
        Ok(())
    }
}

#[test]
fn source_emits_watermarks_between_batches_when_no_record_is_late() {
    // A collection is read in batches, so the watermark advances in steps.
    let env = StreamExecutionEnvironment::new();
    let times = env
        .from_collection(0..20_000i64)
        .assign_timestamps_and_watermarks(strategy_for_seconds())
        .process(EmitTimes)
        .collect();
    env.execute("times").expect("the job succeeds");
    let times = times.take();
    let mut last = (-1, None, i64::MIN);
    let mut advances = 0;
    for (i, time) in times.iter().enumerate() {
        assert_eq!((time.0, time.1), (i as i64, Some(i as i64 * 1_000)));
        if time.2 != last.2 {
            assert_eq!(time.2, last.0 * 1_000 - 2_001, "the watermark follows the previous batch");
            advances += 1;
        }
        last = *time;
    }
    assert!(times.len() == 20_000 && (1..1_000).contains(&advances), "{advances}");
}

#[test]
fn invalid_watermark_strategies_are_rejected() {
    let env = StreamExecutionEnvironment::new();
    let strategy = WatermarkStrategy::<i64>::no_watermarks().with_idleness(Duration::ZERO);
    env.from_collection([1i64]).assign_timestamps_and_watermarks(strategy).discard();
    let error = env.execute("idle").expect_err("the call is rejected").to_string();
    assert_eq!(error, "with_idleness: the timeout must be greater than zero");
    let env = StreamExecutionEnvironment::new();
    let second = Duration::from_secs(1);
    let strategy = WatermarkStrategy::<i64>::no_watermarks().with_watermark_alignment("g", second, second);
    env.from_collection([1i64]).map(|n| n).assign_timestamps_and_watermarks(strategy).discard();
    let error = env.execute("aligned").expect_err("the call is rejected").to_string();
    assert!(error.starts_with("with_watermark_alignment: only sources can be aligned"), "{error}");
}
