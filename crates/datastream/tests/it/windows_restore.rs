//! Compares the window operators with a reference model and with each other, across snapshots and restores at
//! random points and any parallelism.

use std::collections::BTreeMap;

use streamkeeper_datastream::window::{
    ContinuousEventTimeTrigger, ContinuousProcessingTimeTrigger, CountEvictor, CountTrigger,
    EventTimeSessionWindows, EventTimeTrigger, ProcessingTimeSessionWindows, PurgingTrigger,
    SlidingEventTimeWindows, SlidingProcessingTimeWindows, TimeWindow, Trigger, TriggerContext,
    TriggerResult, TumblingEventTimeWindows, WindowAssigner,
};
use streamkeeper_datastream::{HarnessSnapshot, OperatorHarness, OutputTag, Result};
use streamkeeper_test_rounds::Xorshift;

use crate::windows::{Row, Sum, Sums, ms};

#[derive(Debug, Clone, Copy)]
enum Step {
    Push(Row, i64),
    Watermark(i64),
    Clock(i64),
    Restore(usize),
}

/// Generates random steps that push rows and advance both clocks. Rows are up to `late` ms behind the
/// watermark, and up to 60 ms ahead of it.
fn random_steps(seed: u64, late: i64) -> Vec<Step> {
    let mut random = Xorshift(seed * 2 + 1);
    let mut watermark = 0;
    let mut now_ms = 0;
    let mut steps = Vec::new();
    for _ in 0..2000 {
        steps.push(match random.below(20) {
            0 => {
                watermark += random.below(25) as i64;
                Step::Watermark(watermark)
            }
            1 => {
                now_ms += random.below(15) as i64;
                Step::Clock(now_ms)
            }
            2 if random.below(4) == 0 => Step::Restore(1 + random.below(4) as usize),
            _ => {
                let timestamp = watermark + 1 - late + random.below((60 + late) as u64) as i64;
                Step::Push((random.below(20) as u32, random.below(1000) as i64), timestamp)
            }
        });
    }
    steps.push(Step::Clock(now_ms + 1_000_000));
    steps.push(Step::Watermark(i64::MAX));
    steps
}

/// Returns each step's output, sorted by key and window, and its late records.
fn run(first: &Sums, late: &OutputTag<Row>, steps: &[Step], restores: bool) -> Vec<(Vec<Sum>, Vec<Row>)> {
    let mut subtasks = vec![first.restore(&HarnessSnapshot::default(), 0, 1).expect("the state is restored")];
    let mut out = Vec::new();
    let mut watermark = i64::MIN;
    let mut now_ms = 0;
    for step in steps {
        match *step {
            Step::Push(row, timestamp) => {
                let mut owners =
                    subtasks.iter_mut().filter(|subtask| subtask.takes(&row).expect("the record has a key"));
                let owner = owners.next().expect("a subtask owns the key");
                owner.push(row, timestamp).expect("the record is processed");
                // Fire any processing-time timer that the row has registered and that is already due.
                owner.set_processing_time(now_ms).expect("the clock advances");
            }
            Step::Watermark(time) => {
                watermark = time;
                subtasks
                    .iter_mut()
                    .for_each(|subtask| subtask.watermark(time).expect("the watermark advances"));
            }
            Step::Clock(time) => {
                now_ms = time;
                subtasks
                    .iter_mut()
                    .for_each(|subtask| subtask.set_processing_time(time).expect("the clock advances"));
            }
            Step::Restore(parallelism) if restores => {
                let snapshots = subtasks.iter_mut().map(|subtask| subtask.snapshot().expect("a snapshot"));
                let snapshot = HarnessSnapshot::merge(snapshots);
                subtasks = (0..parallelism)
                    .map(|n| {
                        let mut subtask =
                            first.restore(&snapshot, n, parallelism).expect("the state is restored");
                        subtask.set_processing_time(now_ms).expect("the clock advances");
                        assert_eq!(subtask.take_records(), []);
                        subtask
                    })
                    .collect();
                // Send an older watermark, as can happen after a restore.
                subtasks
                    .iter_mut()
                    .for_each(|subtask| subtask.watermark(watermark - 7).expect("the watermark advances"));
            }
            Step::Restore(_) => {}
        }
        let mut sums = Vec::new();
        let mut rows = Vec::new();
        for subtask in &mut subtasks {
            for (sum, timestamp) in subtask.take_records() {
                assert_eq!(timestamp, sum.3 - 1);
                sums.push(sum);
            }
            rows.extend(subtask.take_side_output(late).into_iter().map(|(row, _)| row));
        }
        sums.sort_unstable();
        out.push((sums, rows));
    }
    out
}

/// Builds a harness that sums each window. Further arguments are builder calls on the windowed stream.
macro_rules! sums {
    ($late:expr, $assigner:expr $(, . $method:ident ($argument:expr))*) => {
        OperatorHarness::new(|rows| {
            rows.key_by(|(key, _): &Row| *key)
                .window($assigner)
                .side_output_late_data($late)
                $(.$method($argument))*
                .reduce_with(
                    |(key, a), (_, b)| (key, a + b),
                    |key, window: &TimeWindow, (_, sum), out| out.collect((*key, *sum, window.start, window.end)),
                )
        })
        .expect("the harness opens")
    };
}

#[test]
fn restore_causes_no_lost_duplicated_or_late_records() {
    let late = &OutputTag::new("late");
    let sliding = || SlidingEventTimeWindows::of(ms(30), ms(10));
    let tumbling = || TumblingEventTimeWindows::of(ms(20));
    let sessions = || EventTimeSessionWindows::with_gap(ms(6));
    let by_clock = || SlidingProcessingTimeWindows::of(ms(30), ms(10));
    let count = || CountTrigger::of(3);
    let harnesses: Vec<Sums> = vec![
        sums!(late, tumbling()),
        sums!(late, tumbling(), .allowed_lateness(ms(15))),
        sums!(late, sliding(), .allowed_lateness(ms(15))),
        sums!(late, sliding(), .trigger(PurgingTrigger::of(EventTimeTrigger)), .allowed_lateness(ms(15))),
        sums!(late, tumbling(), .trigger(count()), .allowed_lateness(ms(15))),
        sums!(late, tumbling(), .trigger(ContinuousEventTimeTrigger::of(ms(4)))),
        sums!(late, by_clock(), .trigger(ContinuousProcessingTimeTrigger::of(ms(4)))),
        sums!(late, sliding(), .evictor(CountEvictor::of(3)), .allowed_lateness(ms(15))),
        sums!(late, sessions(), .allowed_lateness(ms(15))),
        sums!(late, sessions(), .trigger(PurgingTrigger::of(count())), .allowed_lateness(ms(15))),
        sums!(late, sessions(), .trigger(ContinuousEventTimeTrigger::of(ms(4)))),
        sums!(late, by_clock()),
        sums!(late, ProcessingTimeSessionWindows::with_gap(ms(3))),
    ];
    for (n, harness) in harnesses.iter().enumerate() {
        for seed in 1..=streamkeeper_test_rounds::count(1, 3) {
            let steps = random_steps(seed, 30);
            let plain = run(harness, late, &steps, false);
            let restored = run(harness, late, &steps, true);
            assert!(plain.iter().map(|(sums, _)| sums.len()).sum::<usize>() > 50, "harness {n}");
            for (at, (plain, restored)) in plain.iter().zip(&restored).enumerate() {
                assert_eq!(plain, restored, "harness {n}, seed {seed}, step {at}: {:?}", steps[at]);
            }
        }
    }
}

/// Behaves like [`EventTimeTrigger`] but returns false from `is_event_time_trigger`. That forces the general
/// window operator instead of the one optimized for aligned windows.
#[derive(Clone)]
struct OpaqueEventTimeTrigger;

impl Trigger<Row, TimeWindow> for OpaqueEventTimeTrigger {
    type State = ();

    fn on_element(
        &mut self,
        row: &Row,
        timestamp: i64,
        window: &TimeWindow,
        context: &mut TriggerContext<'_, TimeWindow, ()>,
    ) -> Result<TriggerResult> {
        EventTimeTrigger.on_element(row, timestamp, window, context)
    }

    fn on_event_time(
        &mut self,
        time_ms: i64,
        window: &TimeWindow,
        context: &mut TriggerContext<'_, TimeWindow, ()>,
    ) -> Result<TriggerResult> {
        Trigger::<Row, TimeWindow>::on_event_time(&mut EventTimeTrigger, time_ms, window, context)
    }

    fn clear(&mut self, window: &TimeWindow, context: &mut TriggerContext<'_, TimeWindow, ()>) -> Result {
        Trigger::<Row, TimeWindow>::clear(&mut EventTimeTrigger, window, context)
    }
}

#[test]
fn aligned_and_general_operators_emit_the_same_results() {
    let late = &OutputTag::new("late");
    for (size, slide, lateness) in
        [(20, 20, 0), (20, 20, 15), (30, 10, 0), (30, 10, 15), (25, 10, 15), (5, 10, 3)]
    {
        let assigner = || SlidingEventTimeWindows::of(ms(size), ms(slide));
        let aligned: Sums = sums!(late, assigner(), .allowed_lateness(ms(lateness)));
        let general: Sums =
            sums!(late, assigner(), .trigger(OpaqueEventTimeTrigger), .allowed_lateness(ms(lateness)));
        for seed in 1..=streamkeeper_test_rounds::count(1, 3) {
            let steps = random_steps(seed, 30);
            let aligned = run(&aligned, late, &steps, true);
            let general = run(&general, late, &steps, true);
            for (at, (aligned, general)) in aligned.iter().zip(&general).enumerate() {
                assert_eq!(aligned, general, "seed {seed}, step {at}: {:?}", steps[at]);
            }
        }
    }
}

/// Computes the expected final window contents from the rows alone.
fn expected_sums(steps: &[Step], windows: impl Fn(&[(i64, i64)]) -> Vec<(i64, i64, i64)>) -> Vec<Sum> {
    let mut by_key: BTreeMap<u32, Vec<(i64, i64)>> = BTreeMap::new();
    for step in steps {
        if let Step::Push((key, n), timestamp) = *step {
            by_key.entry(key).or_default().push((timestamp, n));
        }
    }
    let mut sums = Vec::new();
    for (key, mut rows) in by_key {
        rows.sort_unstable();
        sums.extend(windows(&rows).into_iter().map(|(sum, start, end)| (key, sum, start, end)));
    }
    sums.sort_unstable();
    sums
}

fn check<A>(assigner: A, windows: impl Fn(&[(i64, i64)]) -> Vec<(i64, i64, i64)>)
where
    A: WindowAssigner<Row, Window = TimeWindow>,
{
    let late = &OutputTag::new("late");
    let harness: Sums = sums!(late, assigner);
    for seed in 1..=streamkeeper_test_rounds::count(1, 3) {
        // All rows are at least 2 ms ahead of the watermark. A closer row would merge with a session that has
        // just fired.
        let steps = random_steps(seed, -1);
        let out = run(&harness, late, &steps, true);
        assert!(out.iter().all(|(_, late)| late.is_empty()));
        let mut sums: Vec<Sum> = out.into_iter().flat_map(|(sums, _)| sums).collect();
        sums.sort_unstable();
        let expected = expected_sums(&steps, &windows);
        let difference = sums.iter().zip(&expected).find(|(sum, expected)| sum != expected);
        assert_eq!((difference, sums.len()), (None, expected.len()), "seed {seed}");
    }
}

#[test]
fn window_results_match_the_model() {
    for (size, slide) in [(20, 20), (30, 10), (25, 10), (5, 10)] {
        check(SlidingEventTimeWindows::of(ms(size), ms(slide)), |rows| {
            let mut sums: BTreeMap<i64, i64> = BTreeMap::new();
            for (timestamp, n) in rows {
                let size = size as i64;
                let slide = slide as i64;
                for start in (timestamp - size + 1..=*timestamp).filter(|start| start.rem_euclid(slide) == 0)
                {
                    *sums.entry(start).or_default() += n;
                }
            }
            sums.into_iter().map(|(start, sum)| (sum, start, start + size as i64)).collect()
        });
    }
    check(EventTimeSessionWindows::with_gap(ms(6)), |rows| {
        let mut sessions: Vec<(i64, i64, i64)> = Vec::new();
        for (timestamp, n) in rows {
            match sessions.last_mut() {
                Some((sum, _, end)) if timestamp <= end => {
                    *sum += n;
                    *end = timestamp + 6;
                }
                _ => sessions.push((*n, *timestamp, timestamp + 6)),
            }
        }
        sessions
    });
}

/// Advances each of three subtasks to its own watermark, as at an unaligned checkpoint, and rescales them.
/// Returns all results and late records.
fn run_with_skewed_watermarks(
    first: &Sums,
    late: &OutputTag<Row>,
    rescales: &[usize],
) -> (Vec<Sum>, Vec<Row>) {
    let restore = |snapshot: &HarnessSnapshot, parallelism: usize| -> Vec<Sums> {
        (0..parallelism)
            .map(|n| first.restore(snapshot, n, parallelism).expect("the state is restored"))
            .collect()
    };
    let push_rows = |subtask: &mut Sums| {
        for time in 0..300 {
            let row = ((time % 23) as u32, time);
            if subtask.takes(&row).expect("the record has a key") {
                subtask.push(row, time).expect("the record is processed");
            }
        }
    };

    let mut sums = Vec::new();
    let mut subtasks = restore(&HarnessSnapshot::default(), 3);
    for (subtask, watermark) in subtasks.iter_mut().zip([110, 20, 230]) {
        push_rows(subtask);
        subtask.watermark(watermark).expect("the watermark advances");
        sums.extend(subtask.take_records().into_iter().map(|(sum, _)| sum));
    }
    for parallelism in rescales {
        let snapshots = subtasks.iter_mut().map(|subtask| subtask.snapshot().expect("a snapshot"));
        subtasks = restore(&HarnessSnapshot::merge(snapshots), *parallelism);
    }

    let mut late_rows = Vec::new();
    for subtask in &mut subtasks {
        push_rows(subtask);
        subtask.watermark(i64::MAX).expect("the watermark advances");
        sums.extend(subtask.take_records().into_iter().map(|(sum, _)| sum));
        late_rows.extend(subtask.take_side_output(late).into_iter().map(|(row, _)| row));
    }
    sums.sort_unstable();
    late_rows.sort_unstable();
    (sums, late_rows)
}

#[test]
fn rescaling_subtasks_at_different_watermarks_repeats_no_firing() {
    let late = OutputTag::new("late");
    for lateness in [ms(0), ms(70)] {
        let operators: [Sums; 3] = [
            sums!(&late, TumblingEventTimeWindows::of(ms(50)), .allowed_lateness(lateness)),
            sums!(&late, SlidingEventTimeWindows::of(ms(60), ms(20)), .allowed_lateness(lateness)),
            sums!(&late, EventTimeSessionWindows::with_gap(ms(10)), .allowed_lateness(lateness)),
        ];
        for operator in &operators {
            let expected = run_with_skewed_watermarks(operator, &late, &[]);
            for rescales in [&[1][..], &[2], &[1, 4], &[2, 2, 5]] {
                assert_eq!(run_with_skewed_watermarks(operator, &late, rescales), expected, "{rescales:?}");
            }
        }
    }
}
