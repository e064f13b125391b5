//! Tests the outboxes and flow control of two processes against each other, under arbitrary event orders.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use arrow::buffer::Buffer;
use proptest::prelude::*;
use streamkeeper_dataflow::transport::network::{ChannelId, FrameKind};

use super::credit::{CONTROL_COST, ReceiveWindow};
use super::frame::{Grant, Kind, decode_open};
use super::outbox::{OutFrame, Outbox};

const CHANNELS: usize = 3;
const CAPACITY: u64 = 1000;
const MAX_BATCH_BYTES: usize = 3000;

#[derive(Debug, Clone)]
enum Step {
    /// The producer sends a batch: the channel, and the size in bytes.
    Send(usize, usize),
    Watermark(usize),
    /// The producer waits until the consumer has received everything.
    BlockUntilEmpty(usize),
    /// The channel's receiver opens.
    Open(usize),
    Consume(usize),
    /// The oldest frame in flight to the consumer arrives.
    DeliverToConsumer,
    DeliverToProducer,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let channel = || 0..CHANNELS;
    let step = prop_oneof![
        3 => (channel(), 1..MAX_BATCH_BYTES).prop_map(|(c, size)| Step::Send(c, size)),
        3 => (channel(), 1..CAPACITY as usize / 4).prop_map(|(c, size)| Step::Send(c, size)),
        2 => channel().prop_map(Step::Watermark),
        1 => channel().prop_map(Step::Open),
        1 => channel().prop_map(Step::BlockUntilEmpty),
        4 => channel().prop_map(Step::Consume),
        5 => Just(Step::DeliverToConsumer),
        5 => Just(Step::DeliverToProducer),
    ];
    prop::collection::vec(step, 0..400)
}

struct Receiver {
    window: ReceiveWindow,
    frames: VecDeque<(FrameKind, Buffer)>,
}

/// A producing process, a consuming process, and the frames in flight between them.
struct ExchangeSimulation {
    producer: Outbox<usize>,
    consumer: Outbox<usize>,
    keys: Vec<u64>,
    has_room: Vec<bool>,
    receivers: HashMap<u64, Receiver>,
    to_consumer: VecDeque<OutFrame>,
    to_producer: VecDeque<OutFrame>,
    /// Whether the consumer's writer was woken. All grants count as small, and no heartbeat takes them along.
    is_consumer_awake: bool,
    /// By channel, the frames that were sent and those that were consumed.
    sent: Vec<Vec<(FrameKind, Vec<u8>)>>,
    consumed: Vec<Vec<(FrameKind, Vec<u8>)>>,
    now: Instant,
}

fn channel_id(channel: usize) -> ChannelId {
    ChannelId { job: [7; 16], generation: 1, edge: 0, producer: 0, consumer: channel as u32 }
}

impl ExchangeSimulation {
    fn new() -> Self {
        let mut producer = Outbox::new();
        let keys = (0..CHANNELS)
            .map(|c| producer.register(channel_id(c), CAPACITY, c).expect("registered"))
            .collect();
        Self {
            producer,
            consumer: Outbox::new(),
            keys,
            has_room: vec![true; CHANNELS],
            receivers: HashMap::new(),
            to_consumer: VecDeque::new(),
            to_producer: VecDeque::new(),
            is_consumer_awake: false,
            sent: vec![Vec::new(); CHANNELS],
            consumed: vec![Vec::new(); CHANNELS],
            now: Instant::now(),
        }
    }

    fn send(&mut self, channel: usize, kind: FrameKind, size: usize) {
        if !self.has_room[channel] {
            return;
        }
        let bytes = vec![self.sent[channel].len() as u8; size];
        let (head, tail) = bytes.split_at(size / 2);
        let parts = [head, tail].map(|part| Buffer::from_vec(part.to_vec())).to_vec();
        self.has_room[channel] = self.producer.push(self.keys[channel], kind, parts, self.now);
        self.sent[channel].push((kind, bytes));
    }

    fn open(&mut self, channel: usize) {
        let handle = channel as u64;
        if let Entry::Vacant(entry) = self.receivers.entry(handle) {
            entry.insert(Receiver { window: ReceiveWindow::new(CAPACITY), frames: VecDeque::new() });
            self.consumer.open(handle, channel_id(channel), CAPACITY);
            self.is_consumer_awake = true;
        }
    }

    fn consume(&mut self, channel: usize) {
        let handle = channel as u64;
        let Some(receiver) = self.receivers.get_mut(&handle) else { return };
        let Some((kind, frame)) = receiver.frames.pop_front() else { return };
        if let Some(bytes) = receiver.window.on_consumed(kind, frame.len()) {
            self.is_consumer_awake |= self.consumer.grant(handle, bytes, u64::MAX, self.now);
        }
        self.consumed[channel].push((kind, frame.to_vec()));
    }

    fn deliver_to_consumer(&mut self) -> bool {
        self.to_consumer.extend(std::iter::from_fn(|| self.producer.next_frame(self.now)));
        let Some(OutFrame { header, parts }) = self.to_consumer.pop_front() else { return false };
        let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
        assert_eq!(header.length as usize, bytes.len());

        let kind = match header.kind {
            Kind::Data => FrameKind::Data,
            Kind::Control => FrameKind::Control,
            Kind::Blocked => {
                self.is_consumer_awake |= self.consumer.on_blocked(header.handle);
                return true;
            }
            other => panic!("a producer sends no {other:?} here"),
        };

        let receiver = self
            .receivers
            .get_mut(&header.handle)
            .expect("no frame should be sent before the receiver opens");
        receiver.window.on_arrival(kind, bytes.len()).expect("the sender keeps to its credit");
        receiver.frames.push_back((kind, Buffer::from_vec(bytes)));

        let data = receiver.frames.iter().filter(|(kind, _)| *kind == FrameKind::Data);
        let held: u64 = data.map(|(_, frame)| frame.len() as u64 + CONTROL_COST).sum();
        assert!(held <= CAPACITY / 4 + MAX_BATCH_BYTES as u64 + CONTROL_COST, "{held} bytes are held");
        true
    }

    fn deliver_to_producer(&mut self) -> bool {
        if std::mem::take(&mut self.is_consumer_awake) {
            self.to_producer.extend(std::iter::from_fn(|| self.consumer.next_frame(self.now)));
        }
        let Some(OutFrame { header, parts }) = self.to_producer.pop_front() else { return false };
        match header.kind {
            Kind::Open => {
                let (id, window) = decode_open(&parts[0]).expect("an Open");
                self.producer.on_open(header.handle, id, window).expect("opened once");
            }
            Kind::Grant => {
                let grant = Grant::decode(&parts[0]).expect("a Grant");
                let woken = self.producer.on_grant(header.handle, grant, self.now);
                if let Some(channel) = woken.expect("was in flight") {
                    self.has_room[channel] = true;
                }
            }
            other => panic!("a consumer sends no {other:?} here"),
        }
        true
    }

    fn run(&mut self, step: &Step) {
        // Advance the clock, so that slow channels get a small in-flight limit.
        self.now += Duration::from_millis(30);
        match *step {
            Step::Send(channel, size) => self.send(channel, FrameKind::Data, size),
            Step::Watermark(channel) => self.send(channel, FrameKind::Control, 9),
            Step::BlockUntilEmpty(channel) => {
                self.has_room[channel] = self.producer.block_until_empty(self.keys[channel]);
            }
            Step::Open(channel) => self.open(channel),
            Step::Consume(channel) => self.consume(channel),
            Step::DeliverToConsumer => drop(self.deliver_to_consumer()),
            Step::DeliverToProducer => drop(self.deliver_to_producer()),
        }
    }

    /// Delivers all frames, and consumes those of `channels`.
    fn run_until_idle(&mut self, channels: &[usize]) {
        loop {
            let mut moved = self.deliver_to_consumer() | self.deliver_to_producer();
            for &channel in channels {
                moved |= self.receivers.get(&(channel as u64)).is_some_and(|r| !r.frames.is_empty());
                self.consume(channel);
            }
            if !moved {
                return;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(100, 1000) as u32))]

    #[test]
    fn frames_arrive_in_order_within_the_credit_and_without_deadlock(steps in steps()) {
        let mut simulation = ExchangeSimulation::new();
        steps.iter().for_each(|step| simulation.run(step));
        let all: Vec<usize> = (0..CHANNELS).collect();
        all.iter().for_each(|channel| simulation.open(*channel));
        simulation.run_until_idle(&all);
        prop_assert_eq!(&simulation.consumed, &simulation.sent);
        prop_assert!(simulation.has_room.iter().all(|has_room| *has_room));
    }

    #[test]
    fn unread_channel_blocks_no_other_channel(steps in steps()) {
        let mut simulation = ExchangeSimulation::new();
        (0..CHANNELS).for_each(|channel| simulation.open(channel));
        for step in &steps {
            if !matches!(step, Step::Consume(0)) {
                simulation.run(step);
            }
        }
        let others: Vec<usize> = (1..CHANNELS).collect();
        simulation.run_until_idle(&others);
        prop_assert_eq!(&simulation.consumed[1..], &simulation.sent[1..]);
        // The blocked channel buffers at most its capacity plus one step's output.
        let held: usize = simulation.sent[0].iter().map(|(_, bytes)| bytes.len()).sum();
        prop_assert!(held <= CAPACITY as usize + MAX_BATCH_BYTES);
    }
}

#[test]
fn closing_a_receiver_drops_its_frames_and_blocks_its_sender() {
    let mut simulation = ExchangeSimulation::new();
    simulation.open(0);
    simulation.run_until_idle(&[]);
    for _ in 0..20 {
        simulation.send(0, FrameKind::Data, 400);
    }
    assert!(!simulation.has_room[0]);

    assert_eq!(simulation.producer.on_close(0), Some(0));
    assert!(!simulation.producer.push(
        simulation.keys[0],
        FrameKind::Data,
        vec![Buffer::from_vec(vec![1u8])],
        simulation.now
    ));
    // Only the report from before the close remains.
    let frames = std::iter::from_fn(|| simulation.producer.next_frame(simulation.now));
    assert_eq!(Vec::from_iter(frames.map(|frame| frame.header.kind)), [Kind::Blocked]);
    assert_eq!(simulation.producer.wakers().count(), CHANNELS - 1);

    simulation.producer.finish(simulation.keys[0]);
    assert!(
        simulation.producer.next_frame(simulation.now).is_none(),
        "no frame should be sent to a closed receiver"
    );
}

#[test]
fn dropped_sender_finishes_after_its_frames_or_is_discarded_without_a_receiver() {
    let mut simulation = ExchangeSimulation::new();
    simulation.send(1, FrameKind::Data, 10);
    simulation.producer.finish(simulation.keys[1]);
    simulation
        .producer
        .on_open(9, channel_id(1), CAPACITY)
        .expect("the receiver should wait for a new sender");
    assert!(simulation.producer.next_frame(simulation.now).is_none());

    simulation.producer.on_open(4, channel_id(0), CAPACITY).expect("opened");
    simulation.send(0, FrameKind::Data, 10);
    simulation.producer.finish(simulation.keys[0]);
    let kinds: Vec<Kind> = std::iter::from_fn(|| simulation.producer.next_frame(simulation.now))
        .map(|frame| frame.header.kind)
        .collect();
    assert_eq!(kinds, [Kind::Data, Kind::Finish]);

    assert!(simulation.producer.on_open(9, channel_id(2), CAPACITY).is_err(), "a handle is used once");
    assert!(
        simulation.producer.on_open(10, channel_id(2), CAPACITY + 1).is_err(),
        "both ends have the same capacity"
    );
}
