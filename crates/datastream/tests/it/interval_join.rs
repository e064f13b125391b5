//! Interval joins: which records match, the event time of each pair, and how long records are retained.

use streamkeeper_dataflow::data::batch::{Either, Records};
use streamkeeper_datastream::{
    Collector, DataStream, HarnessSnapshot, IntervalJoin, JoinContext, KeyFn, OperatorHarness, OutputTag,
    ProcessJoinFunction, Result,
};

type Record = (u64, i64);
type Harness<O> = OperatorHarness<Either<Records<Record>, Records<Record>>, O>;
type Key = fn(&Record) -> u64;
type Pairs = IntervalJoin<Record, Record, KeyFn<Key>, KeyFn<Key>>;

fn by_key(lefts: DataStream<Record>, rights: DataStream<Record>) -> Pairs {
    let key: Key = |(key, _)| *key;
    lefts.key_by(key).interval_join(rights.key_by(key))
}

/// Creates a harness for an interval join of records whose value is their event time.
fn join_harness(lower: i64, upper: i64, exclusive: (bool, bool)) -> Harness<(u64, i64, i64)> {
    OperatorHarness::two_inputs(move |lefts, rights| {
        let mut join = by_key(lefts, rights).between(lower, upper);
        if exclusive.0 {
            join = join.lower_bound_exclusive();
        }
        if exclusive.1 {
            join = join.upper_bound_exclusive();
        }
        join.apply(|(key, left), (_, right)| (*key, *left, *right))
    })
    .expect("the operators form one task")
}

#[test]
fn records_within_bounds_match_in_either_arrival_order() {
    let cases = [
        ((-2, 3), (false, false), vec![98, 99, 100, 101, 102, 103]),
        ((-2, 3), (true, false), vec![99, 100, 101, 102, 103]),
        ((-2, 3), (false, true), vec![98, 99, 100, 101, 102]),
        ((-2, 3), (true, true), vec![99, 100, 101, 102]),
        ((0, 0), (false, false), vec![100]),
        ((2, 4), (false, false), vec![102, 103, 104]),
        ((-4, -2), (false, false), vec![96, 97, 98]),
        ((i64::MIN, i64::MAX), (false, false), (90..110).collect()),
    ];
    for ((lower, upper), exclusive, expected) in cases {
        let mut right_first = join_harness(lower, upper, exclusive);
        for at in 90..110 {
            right_first.push_second((1, at), at).expect("the record is processed");
            right_first.push_second((2, at), at).expect("the record is processed");
        }
        right_first.push_first((1, 100), 100).expect("the record is processed");
        let mut left_first = join_harness(lower, upper, exclusive);
        left_first.push_first((1, 100), 100).expect("the record is processed");
        for at in 90..110 {
            left_first.push_second((1, at), at).expect("the record is processed");
            left_first.push_second((2, at), at).expect("the record is processed");
        }
        let expected: Vec<_> = expected.into_iter().map(|right| ((1, 100, right), right.max(100))).collect();
        assert_eq!(right_first.take_records(), expected, "{lower} {upper} {exclusive:?}");
        assert_eq!(left_first.take_records(), expected, "{lower} {upper} {exclusive:?}");
    }
}

#[test]
fn records_are_retained_until_no_match_can_arrive() {
    // A left record at 100 is retained until 105, and a right record at 100 until 102.
    let is_retained = |push_left: bool, watermark: i64| {
        let mut harness = join_harness(-2, 5, (false, false));
        if push_left { harness.push_first((1, 100), 100) } else { harness.push_second((1, 100), 100) }
            .expect("the operator succeeds");
        harness.watermark(watermark).expect("the watermark advances");
        !harness.snapshot().expect("a snapshot").is_empty()
    };
    assert!(is_retained(true, 104) && !is_retained(true, 105));
    assert!(is_retained(false, 101) && !is_retained(false, 102));

    // Records expire individually: one record's timer must not evict the next.
    let mut harness = join_harness(-2, 5, (false, false));
    for at in [100, 101] {
        harness.push_first((1, at), at).expect("the record is processed");
    }
    harness.watermark(105).expect("the watermark advances");
    harness.push_second((1, 106), 106).expect("the record is processed");
    assert_eq!(harness.take_records(), [((1, 101, 106), 106)]);

    // With negative bounds, all matches have arrived when the watermark reaches the record.
    let mut harness = join_harness(-9, -5, (false, false));
    harness.push_first((1, 100), 100).expect("the record is processed");
    harness.watermark(100).expect("the watermark advances");
    assert!(harness.snapshot().expect("a snapshot").is_empty());
}

#[test]
fn late_records_go_to_side_outputs() {
    let left = OutputTag::new("left");
    let right = OutputTag::new("right");
    let mut harness: Harness<(i64, i64)> = OperatorHarness::two_inputs(|lefts, rights| {
        by_key(lefts, rights)
            .between(-10, 10)
            .side_output_left_late_data(&left)
            .side_output_right_late_data(&right)
            .apply(|(_, left), (_, right)| (*left, *right))
    })
    .expect("the operators form one task");

    harness.push_second((1, 95), 95).expect("the record is processed");
    harness.watermark(100).expect("the watermark advances");
    harness.push_first((1, 99), 99).expect("a late record is not an error");
    harness.push_first((1, 100), 100).expect("the record is processed");
    harness.push_second((1, 98), 98).expect("a late record is not an error");

    assert_eq!(harness.take_records(), [((100, 95), 100)]);
    assert_eq!(harness.take_side_output(&left), [((1, 99), 99)]);
    assert_eq!(harness.take_side_output(&right), [((1, 98), 98)]);

    let mut dropping = join_harness(-10, 10, (false, false));
    dropping.watermark(100).expect("the watermark advances");
    dropping.push_first((1, 99), 99).expect("the record is dropped");
    dropping.push_second((1, 100), 100).expect("the record is processed");
    assert_eq!(dropping.take_records(), []);
}

/// Emits each pair's event times. If they are more than 5 ms apart, emits their distance to a side output
/// instead.
#[derive(Clone)]
struct EmitTimestamps(OutputTag<i64>);

impl ProcessJoinFunction<Record, Record> for EmitTimestamps {
    type Out = (i64, i64);

    fn process_element(
        &mut self,
        left: &Record,
        right: &Record,
        context: &mut JoinContext<'_>,
        out: &mut Collector<(i64, i64)>,
    ) -> Result {
        assert_eq!((left.1, right.1), (context.left_timestamp(), context.right_timestamp()));

        let distance = right.1 - left.1;
        if distance.abs() > 5 {
            context.output(&self.0, distance);
        } else {
            out.collect((left.1, right.1));
        }

        if distance == 10 {
            return Err("too far".into());
        }
        Ok(())
    }
}

#[test]
fn join_function_supports_timestamps_side_outputs_and_errors() {
    let far = OutputTag::new("far");
    let mut harness: Harness<(i64, i64)> = OperatorHarness::two_inputs(|lefts, rights| {
        by_key(lefts, rights).between(-10, 10).process(EmitTimestamps(far.clone()))
    })
    .expect("the operators form one task");
    harness.push_first((1, 100), 100).expect("the record is processed");
    harness.push_second((1, 103), 103).expect("the record is processed");
    harness.push_second((1, 93), 93).expect("the record is processed");
    assert_eq!(harness.take_records(), [((100, 103), 103)]);
    assert_eq!(harness.take_side_output(&far), [(-7, 100)]);
    let error = harness.push_second((1, 110), 110).expect_err("an error is expected").to_string();
    assert!(error.contains("too far"), "{error}");
}

#[test]
fn buffered_records_move_with_their_key_on_rescale() {
    let mut harness = join_harness(-5, 5, (false, false));
    for key in 0..30 {
        harness.push_first((key, 100), 100).expect("the record is processed");
        harness.push_second((key, 200), 200).expect("the record is processed");
    }
    harness.watermark(99).expect("the watermark advances");

    let snapshot = HarnessSnapshot::merge([harness.snapshot().expect("a snapshot")]);
    let mut pairs = Vec::new();
    for subtask in 0..4 {
        let mut part = harness.restore(&snapshot, subtask, 4).expect("the state is restored");
        for key in 0..30 {
            if !owns_key(&part, key) {
                continue;
            }
            part.push_second((key, 101), 101).expect("the record is processed");
            part.push_first((key, 199), 199).expect("the record is processed");
        }
        pairs.extend(part.take_records());
        part.watermark(205).expect("the watermark advances");
        assert!(part.snapshot().expect("a snapshot").is_empty(), "restored timers evict the records");
    }

    pairs.sort();
    let expected: Vec<_> = (0..30).flat_map(|key| [((key, 100, 101), 101), ((key, 199, 200), 200)]).collect();
    assert_eq!(pairs, expected);
}

fn owns_key(harness: &Harness<(u64, i64, i64)>, key: u64) -> bool {
    let first = harness.takes_first(&(key, 0));
    let second = harness.takes_second(&(key, 0));
    let takes = first.expect("the record has a key");
    assert_eq!(takes, second.expect("the record has a key"), "equal keys go to the same subtask");
    takes
}

#[test]
fn invalid_interval_joins_are_rejected() {
    let mut harness = join_harness(-5, 5, (false, false));
    let error = harness.push_first((1, 1), i64::MIN).expect_err("the call is rejected").to_string();
    assert!(error.contains("no event time"), "{error}");
    let empty_interval = OperatorHarness::two_inputs(|lefts, rights| {
        let join = by_key(lefts, rights).between(5, 5).upper_bound_exclusive();
        join.apply(|(key, _), _| *key)
    });
    let error = empty_interval.expect_err("the call is rejected").to_string();
    assert!(error.contains("lower bound"), "{error}");
}
