use super::*;
use crate::data::element::BarrierKind;

struct ScriptedReceiver<B>(VecDeque<Element<B>>);
impl<B: Send> Receiver<B> for ScriptedReceiver<B> {
    fn receive(&mut self) -> OperatorResult<Option<Element<B>>> {
        Ok(self.0.pop_front())
    }
}

impl Rows for &'static str {
    fn num_rows(&self) -> usize {
        1
    }

    fn num_bytes(&self) -> usize {
        self.len()
    }
}

fn gate(channels: Vec<Vec<Element<&'static str>>>, in_order: bool) -> Gate<&'static str> {
    let receivers = channels.into_iter().enumerate();
    Gate::new(
        receivers.map(|(i, c)| (i, Box::new(ScriptedReceiver(c.into())) as Box<dyn Receiver<_>>)),
        in_order,
    )
}

fn run(channels: Vec<Vec<Element<&'static str>>>) -> Vec<String> {
    drain_events(&mut gate(channels, false))
}

fn drain_events(gate: &mut Gate<&'static str>) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        match gate.next().expect("no channel is broken") {
            GateEvent::Empty => return seen,
            GateEvent::Nothing => {}
            GateEvent::Batch { input, batch } => seen.push(format!("{input}:{batch}")),
            GateEvent::Aligned(barrier) => seen.push(format!("barrier {}", barrier.checkpoint)),
            other => seen.push(format!("{other:?}")),
        }
    }
}

fn barrier<B>(checkpoint: u64) -> Element<B> {
    Element::Control(Control::Barrier(Barrier {
        checkpoint,
        kind: BarrierKind::Checkpoint,
        config: Default::default(),
        savepoint: None,
        builds_on: None,
    }))
}

fn watermark<B>(time: Timestamp) -> Element<B> {
    Element::Control(Control::Watermark(time))
}

#[test]
fn first_input_blocks_the_other_until_it_ends_except_during_a_checkpoint() {
    let active = || Element::Control(Control::Active);
    let probe = vec![active(), Element::Batch("p1"), barrier(1), Element::Batch("p2")];
    let build = || vec![active(), Element::Batch("b1"), Element::Batch("b2")];
    let read = |build| drain_events(&mut gate(vec![probe.clone(), build], false).with_first_input(Some(1)));
    assert_eq!(read(build()), ["1:b1", "1:b2"]);

    let rest = vec![barrier(1), Element::Batch("b3"), Element::Control(Control::End)];
    assert_eq!(read([build(), rest].concat()), ["1:b1", "1:b2", "0:p1", "barrier 1", "1:b3", "0:p2"]);
}

#[test]
fn channels_are_blocked_until_all_deliver_a_first_element() {
    let (sender, scripts) = std::sync::mpsc::channel();
    struct DelayedReceiver(std::sync::mpsc::Receiver<Element<&'static str>>);
    impl Receiver<&'static str> for DelayedReceiver {
        fn receive(&mut self) -> OperatorResult<Option<Element<&'static str>>> {
            Ok(self.0.try_recv().ok())
        }
    }

    let first = vec![Element::Control(Control::Active), watermark(5), Element::Batch("late by 5")];
    let receivers: [(usize, Box<dyn Receiver<_>>); 2] =
        [(0, Box::new(ScriptedReceiver(first.into()))), (1, Box::new(DelayedReceiver(scripts)))];
    let mut gate = Gate::new(receivers, false);

    assert!(matches!(gate.next(), Ok(GateEvent::Nothing)));
    assert!(matches!(gate.next(), Ok(GateEvent::Empty)), "the other channel has sent no element yet");
    assert!(!gate.has_begun());

    sender.send(watermark(MAX_WATERMARK)).expect("the receiver is alive");
    assert!(matches!(gate.next(), Ok(GateEvent::Nothing)));
    assert!(gate.has_begun());
    assert!(matches!(gate.next(), Ok(GateEvent::Watermark(5))));
    assert!(matches!(gate.next(), Ok(GateEvent::Batch { batch: "late by 5", .. })));
}

#[test]
fn channel_is_blocked_after_its_barrier_until_alignment_completes() {
    use Element::Batch;
    let seen = run(vec![
        vec![Batch("a"), barrier(1), Batch("after")],
        vec![Batch("b"), Batch("c"), Batch("d"), barrier(1), Batch("later")],
    ]);
    assert_eq!(seen, ["0:a", "1:b", "1:c", "1:d", "barrier 1", "0:after", "1:later"]);
}

#[test]
fn later_barrier_aborts_the_current_alignment() {
    use Element::Batch;
    let seen = run(vec![
        vec![Batch("a"), barrier(1), Batch("b"), barrier(2), Batch("c")],
        vec![Batch("d"), barrier(2), barrier(1), Batch("e")],
    ]);
    assert_eq!(seen, ["0:a", "1:d", "0:b", "barrier 2", "0:c", "1:e"]);
}

/// A producer skips the barrier of an aborted checkpoint, and the gate may learn of the abort only later.
#[test]
fn barrier_is_aligned_whichever_earlier_barriers_each_channel_skips() {
    let prefixes: [&[u64]; 4] = [&[], &[1], &[2], &[1, 2]];
    for case in 0..64 {
        let channels = [prefixes[case % 4], prefixes[case / 4 % 4], prefixes[case / 16]];
        let scripts = channels.map(|prefix| {
            let earlier = prefix.iter().copied().map(barrier);
            earlier.chain([barrier(3), Element::Batch("after")]).collect()
        });

        let mut expected = Vec::new();
        for checkpoint in [1, 2] {
            if channels.iter().all(|prefix| prefix.contains(&checkpoint)) {
                expected.push(format!("barrier {checkpoint}"));
            }
        }
        expected.push("barrier 3".to_owned());

        let seen = run(scripts.into());
        assert!(seen.starts_with(&expected) && seen.len() == expected.len() + 3, "{channels:?}: {seen:?}");
    }
}

#[test]
fn aborted_checkpoint_blocks_no_channel() {
    use Element::Batch;
    let mut gate = gate(vec![vec![barrier(1), Batch("a")], vec![Batch("b")]], false);
    let taken = |gate: &mut Gate<&'static str>| match gate.next() {
        Ok(GateEvent::Batch { batch, .. }) => Some(batch),
        _ => None,
    };
    assert_eq!([taken(&mut gate), taken(&mut gate), taken(&mut gate)], [None, Some("b"), None]);
    assert!(gate.is_aligning());
    gate.abort(1);
    assert_eq!(taken(&mut gate), Some("a"));
    assert!(!gate.is_aligning());
}

#[test]
fn the_watermark_is_the_minimum_of_the_channels_that_are_not_idle() {
    let idle = || Element::Control(Control::Idle);
    let active = || Element::Control(Control::Active);
    let seen = run(vec![
        vec![watermark(5), watermark(7), watermark(8), watermark(9)],
        vec![watermark(3), idle(), active(), watermark(4), idle()],
    ]);
    assert_eq!(seen, ["Watermark(3)", "Watermark(7)", "Watermark(8)", "Watermark(9)"]);
}

#[test]
fn idle_gate_has_the_highest_watermark_in_any_order_of_becoming_idle() {
    let idle = || Element::Control(Control::Idle);
    // Channels are read in turn, so repeating a watermark delays what follows it.
    let channel = |time, delay, last| [vec![watermark(time); delay], vec![last]].concat();

    for highest_ends_with in [idle(), watermark(MAX_WATERMARK), Element::Control(Control::End)] {
        for delays in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
            let channels = vec![
                channel(9, delays[0], highest_ends_with.clone()),
                channel(5, delays[1], idle()),
                channel(MIN_WATERMARK, delays[2], idle()),
            ];
            for in_order in [false, true] {
                let mut gate = gate(channels.clone(), in_order);
                let seen = drain_events(&mut gate);

                assert_eq!(
                    seen[seen.len().saturating_sub(2)..],
                    ["Watermark(9)", "Idle(true)"],
                    "{delays:?}"
                );
                let inputs: Vec<_> = std::iter::from_fn(|| gate.next_input_watermark()).collect();
                assert!(inputs.contains(&(1, 5)), "an idle input reports its own watermark: {inputs:?}");
            }
        }
    }
}

#[test]
fn finished_channel_does_not_emit_the_final_watermark_while_another_is_idle() {
    let idle = Element::Control(Control::Idle);
    let active = Element::Control(Control::Active);
    let finishes = vec![watermark(5), watermark(6), watermark(MAX_WATERMARK)];
    let seen = run(vec![finishes, vec![watermark(3), idle, active, watermark(9)]]);
    assert_eq!(seen, ["Watermark(3)", "Watermark(6)", "Idle(true)", "Idle(false)", "Watermark(9)"]);
}

#[test]
fn final_watermark_is_forwarded_from_an_idle_channel() {
    let seen = run(vec![vec![Element::Control(Control::Idle), watermark(MAX_WATERMARK)]]);
    assert_eq!(seen, ["Idle(true)", "Idle(false)", &format!("Watermark({MAX_WATERMARK})")]);
}

#[test]
fn ordered_gate_blocks_a_channel_whose_watermark_is_ahead() {
    use Element::Batch;
    let end = || Element::Control(Control::End);
    let ahead = vec![Batch("a"), watermark(9), Batch("late by 9"), watermark(20), Batch("c"), end()];
    let behind = vec![Batch("d"), watermark(3), Batch("e"), watermark(8), Batch("f"), watermark(30), end()];
    let read = |channels| {
        let seen = drain_events(&mut gate(channels, true));
        let position_of =
            |suffix: &str| seen.iter().position(|s| s.ends_with(suffix)).expect("the event was delivered");
        (
            position_of("late by 9") > position_of("Watermark(9)"),
            position_of(":c") > position_of("Watermark(20)"),
            position_of(":f") < position_of("Watermark(9)"),
        )
    };

    assert_eq!(read(vec![ahead.clone(), behind.clone()]), (true, true, true));
    assert_eq!(read(vec![behind, ahead.clone()]), (true, true, true));

    // The lagging channel has sent no watermark yet.
    let mut waiting = gate(vec![ahead, vec![Batch("d")]], true);
    let taken: Vec<_> = std::iter::from_fn(|| match waiting.next() {
        Ok(GateEvent::Empty) | Err(_) => None,
        Ok(event) => Some(matches!(event, GateEvent::Batch { .. })),
    })
    .collect();
    assert_eq!(taken, [true, true, false]);
}

#[test]
fn ordered_gate_reads_ahead_during_alignment() {
    use Element::{Batch, Control as ControlElement};
    let ahead = vec![watermark(9), Batch("a"), barrier(1), Batch("b")];
    let behind = vec![watermark(3), barrier(1), Batch("c"), ControlElement(Control::Idle)];
    let seen = drain_events(&mut gate(vec![ahead, behind], true));
    assert_eq!(seen, ["Watermark(3)", "0:a", "barrier 1", "1:c", "Watermark(9)", "0:b"]);
}

#[test]
fn ended_channel_does_not_hold_back_the_watermark_and_still_delivers_barriers() {
    let end = || Element::Control(Control::End);
    let seen = run(vec![
        vec![watermark(5), end(), barrier(1), barrier(2)],
        vec![watermark(3), barrier(1), watermark(9), end(), barrier(2)],
    ]);
    assert_eq!(seen, ["Watermark(3)", "barrier 1", "Watermark(9)", "End", "barrier 2"]);
}

/// A test row: its channel, its sequence number in that channel, and the watermark and barrier count that
/// precede it.
type Row = (usize, usize, Timestamp, u64);

#[derive(Debug)]
struct Mergeable(Vec<Row>);

impl Rows for Mergeable {
    fn num_rows(&self) -> usize {
        self.0.len()
    }

    fn num_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    fn coalesce(batches: Vec<Self>) -> OperatorResult<Vec<Self>> {
        Ok(vec![Self(batches.into_iter().flat_map(|batch| batch.0).collect())])
    }
}

#[test]
fn coalescing_moves_no_row_past_a_watermark_or_barrier_of_its_channel() {
    for seed in 0..40u64 {
        let mut state = seed;
        let mut random = move |end: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % end
        };
        let channels = WIDE_GATE_CHANNELS + random(12);
        let input_of = |channel: usize| usize::from(seed % 2 == 0 && channel >= channels / 2);
        let mut sent_rows = vec![0; channels];
        let mut sent_batches = 0;
        let mut script = |channel: usize| {
            let mut elements = VecDeque::new();
            let mut time = 0;
            for barriers in 0..3 {
                for _ in 0..random(12) {
                    if random(4) == 0 {
                        time += 1;
                        elements.push_back(watermark(time));
                        continue;
                    }
                    let first = sent_rows[channel];
                    sent_rows[channel] += [1, 5, 200, 900][random(4)];
                    let rows = (first..sent_rows[channel]).map(|row| (channel, row, time, barriers));
                    elements.push_back(Element::Batch(Mergeable(rows.collect())));
                    sent_batches += 1;
                }
                elements.push_back(barrier(barriers + 1));
            }

            (input_of(channel), Box::new(ScriptedReceiver(elements)) as Box<dyn Receiver<Mergeable>>)
        };
        let mut gate = Gate::new((0..channels).map(&mut script).collect::<Vec<_>>(), false);
        let mut rows = vec![0; channels];
        let mut batches = 0;
        let mut time = 0;
        let mut barriers = 0;
        loop {
            match gate.next().unwrap() {
                GateEvent::Empty => break,
                GateEvent::Watermark(watermark) => time = watermark,
                GateEvent::Aligned(_) => barriers += 1,
                GateEvent::Batch { input, batch } => {
                    batches += 1;
                    assert!(batch.num_rows() < COALESCE_ROWS + 900, "seed {seed}");
                    for (channel, row, time_before, barriers_before) in batch.0 {
                        let expected = (input_of(channel), rows[channel], barriers_before);
                        assert_eq!((input, row, barriers), expected, "seed {seed}");
                        assert!(time <= time_before, "seed {seed}");
                        rows[channel] += 1;
                    }
                }
                _ => {}
            }
        }
        assert_eq!((rows, barriers), (sent_rows, 3), "seed {seed}");
        assert!(batches < sent_batches * 2 / 3, "seed {seed}: {batches} of {sent_batches}");
    }
}

fn boundary<B>(tick: u64) -> Element<B> {
    Element::Control(Control::Marker(TransactionMarker::Boundary(tick)))
}

#[test]
fn transaction_boundaries_are_aligned_only_on_marked_channels() {
    let channels = vec![
        vec![boundary(1), Element::Batch("a")],
        vec![Element::Batch("b"), Element::Batch("c"), boundary(1)],
        vec![boundary(1), barrier(1)],
    ];
    assert_eq!(run(channels.clone()), ["1:b", "0:a", "1:c"]);
    let mut aligning = gate(channels, false).with_marked_channels(|channel| channel < 2);
    assert_eq!(drain_events(&mut aligning), ["1:b", "1:c", "Marker(Boundary(1))", "0:a"]);
}

#[test]
fn late_transaction_boundary_stands_for_the_ticks_that_it_has_missed() {
    let channels =
        vec![vec![boundary(1), Element::Batch("a"), boundary(2)], vec![boundary(2), Element::Batch("b")]];
    let mut aligning = gate(channels, false).with_marked_channels(|_| true);
    assert_eq!(drain_events(&mut aligning), ["Marker(Boundary(1))", "0:a", "Marker(Boundary(2))", "1:b"]);
}

#[test]
fn transaction_boundary_that_crosses_a_barrier_is_skipped() {
    let mut channels =
        vec![vec![barrier(1), boundary(1), boundary(2)], vec![boundary(1), barrier(1), boundary(2)]];
    for _ in 0..2 {
        let mut aligning = gate(channels.clone(), false).with_marked_channels(|_| true);
        assert_eq!(drain_events(&mut aligning), ["Marker(Skipped(1))", "barrier 1", "Marker(Boundary(2))"]);
        channels.reverse();
    }
}
