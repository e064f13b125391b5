//! Tests of partitioning, and of the coalescing of rows and watermarks.

use super::*;
use crate::data::batch::Records;

const TIMEOUT: Duration = Duration::from_millis(100);

/// A key selector that uses each value as its own hash.
struct ByValue;

impl KeySelector<Records<u64>> for ByValue {
    fn hash(&self, batch: &Records<u64>, hashes: &mut Vec<u64>) -> OperatorResult<()> {
        hashes.clone_from(&batch.values);
        Ok(())
    }
}

/// The input that a consumer has received: each row with its preceding watermark, and the latest
/// watermark.
#[derive(Debug, Default, Clone, PartialEq)]
struct Received {
    rows: Vec<(u64, Timestamp)>,
    watermark: Timestamp,
}

/// One producer with a hash exchange, and its consumers.
struct Shuffle {
    output: Box<EdgeOutput<Records<u64>>>,
    inputs: Vec<EdgeInput<Records<u64>>>,
    received: Vec<Received>,
    signals: Vec<Arc<Signal>>,
    wake_ups: usize,
    batches: usize,
}

impl Shuffle {
    fn new(consumers: usize) -> Self {
        let signals: Vec<Arc<Signal>> = (0..consumers).map(|_| Arc::default()).collect();
        let peers: Vec<_> = signals.iter().cloned().map(Peer::Local).collect();
        let setup = EdgeSetup {
            producers: &[Peer::Local(Arc::default())],
            consumers: &peers,
            consumer_vertex: 1,
            max_parallelism: 128,
            capacity_bytes: 1 << 20,
            buffer_timeout: TIMEOUT,
            may_delay_watermarks: true,
            edge: EdgeId { job: [0; 16], generation: 0, index: 0 },
            network: None,
        };
        let (mut outputs, inputs) = connect(&Exchange::Hash(Arc::new(ByValue)), &setup).unwrap();
        Self {
            output: outputs.remove(0).unwrap().downcast().unwrap(),
            inputs: inputs.into_iter().map(|input| *input.unwrap().downcast().unwrap()).collect(),
            received: vec![Received::default(); consumers],
            signals,
            wake_ups: 0,
            batches: 0,
        }
    }

    /// Flushes if that is due, as a task does, and reads the channels of the consumers that are woken.
    fn advance_to(&mut self, now: Instant) {
        monotonic::simulate(Some(now));
        if self.output.flush_deadline().is_some_and(|at| at <= now) {
            self.output.flush_due(now).unwrap();
        }
        for ((input, received), signal) in self.inputs.iter_mut().zip(&mut self.received).zip(&self.signals) {
            if !signal.take() {
                continue;
            }
            self.wake_ups += 1;

            while let Some(element) = input[0].1.receive().unwrap() {
                match element {
                    Element::Batch(batch) => {
                        self.batches += 1;
                        received.rows.extend(batch.values.iter().map(|row| (*row, received.watermark)));
                    }
                    Element::Control(Control::Watermark(watermark)) => {
                        received.watermark = watermark;
                    }
                    Element::Control(_) => {}
                }
            }
        }
    }
}

#[test]
fn coalescing_preserves_row_and_watermark_order_and_flushes_at_the_buffer_timeout() {
    for seed in 0..30u64 {
        let mut state = seed;
        let mut random = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.rotate_left(32)
        };
        let consumers = [2, 8, 32][seed as usize % 3];
        let mut now = monotonic::now();
        monotonic::simulate(Some(now));
        let mut shuffle = Shuffle::new(consumers);
        let mut expected = vec![Received::default(); consumers];
        for step in 1..=120 {
            shuffle.advance_to(now);
            match random() % 16 {
                0..7 => {
                    let rows = [1, 1, 1, 3, 40, 40, 300, 1500][random() as usize % 8];
                    let values: Vec<u64> = (0..rows).map(|_| random()).collect();
                    for value in &values {
                        let received = &mut expected[subtask_of(key_group(*value, 128), consumers, 128)];
                        received.rows.push((*value, received.watermark));
                    }
                    shuffle.output.emit(Records::new(values, vec![0; rows])).unwrap();
                }
                7..14 => {
                    expected.iter_mut().for_each(|received| received.watermark = step);
                    shuffle.output.broadcast(&Control::Watermark(step)).unwrap();
                }
                last => {
                    match last {
                        14 => shuffle.output.broadcast(&Control::Active).unwrap(),
                        _ => now += TIMEOUT,
                    }
                    shuffle.advance_to(now);
                    assert!(shuffle.received == expected, "seed {seed}, step {step}");
                }
            }
            if random() % 4 == 0 {
                shuffle.output.on_input_dry();
            }
            now += Duration::from_millis(random() % 20);
        }
    }
    monotonic::simulate(None);
}

#[test]
fn wide_edge_wakes_each_consumer_once_per_buffer_timeout_for_watermarks() {
    let mut shuffle = Shuffle::new(128);
    let start = Instant::now();
    for ms in 0..1000 {
        shuffle.advance_to(start + Duration::from_millis(ms));
        shuffle.output.broadcast(&Control::Watermark(ms as Timestamp)).unwrap();
    }
    shuffle.advance_to(start + Duration::from_secs(1));
    monotonic::simulate(None);
    assert_eq!(shuffle.wake_ups, 128 * 11);
    assert!(shuffle.received.iter().all(|received| received.watermark == 999));
}

#[test]
fn rows_are_coalesced_until_the_input_runs_dry() {
    let mut shuffle = Shuffle::new(4);
    let now = Instant::now();
    shuffle.advance_to(now);
    for row in 0..100 {
        shuffle.output.emit(Records::new(vec![streamkeeper_test_rounds::mix(row)], vec![0])).unwrap();
        shuffle.advance_to(now);
    }
    assert_eq!(shuffle.batches, 0);

    shuffle.output.on_input_dry();
    shuffle.advance_to(now);
    monotonic::simulate(None);
    assert_eq!(shuffle.batches, 4);
    assert_eq!(shuffle.received.iter().map(|received| received.rows.len()).sum::<usize>(), 100);
}

#[test]
fn channels_into_one_consumer_hold_a_bounded_amount_at_any_parallelism() {
    for producers in [1, 8, 9, 64, 1000] {
        let peers = vec![Peer::Local(Arc::default()); producers];
        let setup = EdgeSetup {
            producers: &peers,
            consumers: &peers,
            consumer_vertex: 1,
            max_parallelism: 1024,
            capacity_bytes: 1 << 20,
            buffer_timeout: TIMEOUT,
            may_delay_watermarks: true,
            edge: EdgeId { job: [0; 16], generation: 0, index: 0 },
            network: None,
        };
        let total_bytes = producers * setup.channel_capacity(&Exchange::<Records<u64>>::Rebalance);
        assert_eq!(total_bytes >> 20, producers.min(8));
        assert_eq!(setup.channel_capacity(&Exchange::<Records<u64>>::Forward), 1 << 20);
    }
}

#[test]
fn rescale_connects_every_subtask_with_the_fewest_channels() {
    let rescale = Exchange::<Records<u64>>::Rescale;
    for (producers, consumers) in [(1, 4), (2, 4), (3, 4), (4, 4), (4, 3), (4, 1), (2, 5)] {
        let pairs: Vec<(usize, usize)> = (0..producers)
            .flat_map(|p| (0..consumers).map(move |c| (p, c)))
            .filter(|&(p, c)| rescale.connects((p, producers), (c, consumers)))
            .collect();
        assert_eq!(pairs.len(), producers.max(consumers), "{producers} to {consumers}: {pairs:?}");
        assert!((0..producers).all(|p| pairs.iter().any(|pair| pair.0 == p)));
        assert!((0..consumers).all(|c| pairs.iter().any(|pair| pair.1 == c)));
    }
}

#[test]
fn channel_to_a_remote_peer_is_rejected_without_a_network() {
    let peers = [Peer::Local(Arc::default()), Peer::Remote("host:1".into())];
    let ends = |producers: &[Peer], consumers: &[Peer]| {
        let setup = EdgeSetup {
            producers,
            consumers,
            consumer_vertex: 1,
            max_parallelism: 128,
            capacity_bytes: 1,
            buffer_timeout: Duration::ZERO,
            may_delay_watermarks: false,
            edge: EdgeId { job: [0; 16], generation: 0, index: 0 },
            network: None,
        };
        connect(&Exchange::<Records<u64>>::Forward, &setup)
    };
    let is_local = |ends: &[EdgeEnd]| ends.iter().map(Option::is_some).collect::<Vec<_>>();
    let (outputs, inputs) = ends(&peers, &peers).expect("all channels are local");
    assert_eq!((is_local(&outputs), is_local(&inputs)), (vec![true, false], vec![true, false]));
    assert!(matches!(ends(&peers[..1], &peers[1..]), Err(Error::InvalidJob(_))));
    assert!(matches!(ends(&peers[1..], &peers[..1]), Err(Error::InvalidJob(_))));
}
