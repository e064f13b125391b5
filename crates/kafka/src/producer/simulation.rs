//! Tests a producer under seeded faults: rejected batches, lost requests and responses, leader
//! changes, and requests that a broker appends after their connection has closed.
//!
//! Invariant: the log holds each record once, in the order in which it was pushed.

use std::collections::VecDeque;
use std::io::Write;
use std::time::{Duration, Instant};

use streamkeeper_test_rounds::{Random64, seeds};

use super::Producer;
use super::queue::{BatchQueue, Outcome};
use crate::Code;
use crate::compression::Compression;
use crate::mock::Mock;
use crate::mock::log::{NOT_LEADER, PartitionLog};
use crate::records::{Builder, ProducerId, advance_sequence};
use crate::settings::MAX_IN_FLIGHT;

const RECORD_COUNT: usize = 150;
const MAX_STEPS: usize = 200_000;
const STEP_DURATION: Duration = Duration::from_millis(1);

/// One partition's queue, its connection and its brokers, on a simulated clock.
struct Simulation {
    random: Random64,
    /// On average, a fault is injected once in this many opportunities.
    fault_period: u64,
    max_batch_bytes: usize,
    now: Instant,
    queue: BatchQueue,
    pushed_values: Vec<String>,
    sequence: i32,
    leader: i32,
    /// The leader according to the producer's metadata.
    known_leader: i32,
    /// The batches that were sent but not read yet, each with the id of its destination broker.
    requests: VecDeque<(i32, Vec<u8>)>,
    responses: VecDeque<Code>,
    /// Requests of closed connections, which their broker may still read.
    stray_requests: Vec<(i32, Vec<u8>)>,
    log: PartitionLog,
    max_in_flight: usize,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = Random64(seed);
        Self {
            fault_period: [4, 15, 100][random.below(3) as usize],
            max_batch_bytes: if random.one_in(4) { 90 } else { usize::MAX },
            // Start half of the runs near the maximum, so that the sequence numbers wrap.
            sequence: if random.one_in(2) { 0 } else { i32::MAX - 50 },
            random,
            now: Instant::now(),
            queue: BatchQueue::default(),
            pushed_values: Vec::new(),
            leader: 1,
            known_leader: 1,
            requests: VecDeque::new(),
            responses: VecDeque::new(),
            stray_requests: Vec::new(),
            log: PartitionLog::default(),
            max_in_flight: 0,
        }
    }

    fn step(&mut self) {
        self.now += STEP_DURATION;
        match self.random.below(8) {
            0 | 1 if self.pushed_values.len() < RECORD_COUNT => self.push_batch(),
            0..=3 => self.send(),
            4 => {
                if let Some((broker, batch)) = self.requests.pop_front() {
                    let code = self.append(broker, &batch);
                    self.responses.push_back(code);
                }
            }
            5 => {
                if let Some(code) = self.responses.pop_front() {
                    self.respond(code);
                }
            }
            6 => self.known_leader = self.leader,
            _ if self.random.one_in(self.fault_period) => self.inject_fault(),
            _ => self.read_stray_request(),
        }
    }

    fn push_batch(&mut self) {
        let mut builder = Builder::default();
        for _ in 0..=self.random.below(4) {
            let value = self.pushed_values.len().to_string();
            builder.push(0, None, Some(value.as_bytes()), &[]);
            self.pushed_values.push(value);
        }

        let count = builder.count();
        let producer = ProducerId { id: 7, epoch: 0 };
        self.queue.push(builder.finish(Compression::None, producer, self.sequence, false).unwrap());
        self.sequence = advance_sequence(self.sequence, count);
    }

    fn send(&mut self) {
        if self.queue.can_send(self.known_leader, true, self.now)
            && let Some(batch) = self.queue.next_batch()
        {
            self.requests.push_back((self.known_leader, batch.to_vec()));
            self.queue.on_sent(self.known_leader);
            self.max_in_flight = self.max_in_flight.max(self.requests.len() + self.responses.len());
        }
    }

    fn append(&mut self, broker: i32, batch: &[u8]) -> Code {
        if broker != self.leader {
            return NOT_LEADER;
        }
        if batch.len() > self.max_batch_bytes {
            return Code::MESSAGE_TOO_LARGE;
        }
        self.log.append_with_faults(batch, &mut self.random, self.fault_period)
    }

    fn respond(&mut self, code: Code) {
        match self.queue.on_response(code, self.now).unwrap() {
            Outcome::Retry => {
                self.queue.back_off(self.now, 3 * STEP_DURATION);
            }
            Outcome::Rejected(records) => panic!("cannot write {records}: {code}"),
            Outcome::Acknowledged | Outcome::Discarded | Outcome::Split { .. } => {}
        }
    }

    fn inject_fault(&mut self) {
        if self.random.one_in(2) {
            self.leader = 3 - self.leader;
            return;
        }

        let lost = self.requests.len() + self.responses.len();
        self.stray_requests.extend(self.requests.drain(..));
        self.responses.clear();
        (0..lost).for_each(|_| self.respond(Code::NETWORK_EXCEPTION));
    }

    fn read_stray_request(&mut self) {
        if !self.stray_requests.is_empty() {
            let index = self.random.below(self.stray_requests.len() as u64) as usize;
            let (broker, batch) = self.stray_requests.remove(index);
            self.append(broker, &batch);
        }
    }
}

#[test]
fn queue_writes_each_record_once_and_in_order_under_faults() {
    let mut max_in_flight = 0;
    for seed in seeds(300, 20_000) {
        let mut simulation = Simulation::new(seed);
        for _ in 0..MAX_STEPS {
            simulation.step();
            if simulation.pushed_values.len() >= RECORD_COUNT && simulation.queue.num_bytes() == 0 {
                break;
            }
        }

        assert_eq!(simulation.queue.num_bytes(), 0, "seed {seed}: no progress");
        assert_eq!(simulation.log.values, simulation.pushed_values, "seed {seed}");
        while !simulation.stray_requests.is_empty() {
            simulation.read_stray_request();
        }
        assert_eq!(simulation.log.values, simulation.pushed_values, "seed {seed}: after stray requests");
        max_in_flight = max_in_flight.max(simulation.max_in_flight);
    }
    assert_eq!(max_in_flight, MAX_IN_FLIGHT);
}

/// Tests the whole producer over sockets. The seed fixes the calls and the faults, but not the timing.
#[test]
fn producer_writes_each_record_once_and_in_order_under_faults() {
    for seed in seeds(12, 300) {
        let mut random = Random64(seed);
        let mock = Mock::start(&[1, 2, 1]);
        mock.with_state(|state| state.fault_random = Some(Random64(!seed)));
        let max_in_flight = ["1", "3", "5", "100"][random.below(4) as usize];
        let settings = mock.settings(&[
            ("batch.size", "100"),
            ("linger.ms", ["0", "60000"][random.below(2) as usize]),
            ("max.request.size", "400"),
            ("buffer.memory", "3000"),
            ("max.in.flight.requests.per.connection", max_in_flight),
        ]);
        let mut producer = Producer::open(settings, "t").unwrap();
        producer.backoff = STEP_DURATION;

        let mut pushed = vec![Vec::new(); 3];
        for checkpoint in 0..3 {
            if seed % 2 == 0 {
                producer.begin(format!("transaction-{checkpoint}"));
            }
            for row in 0..300 {
                let partition = random.below(3) as usize;
                let value = format!("{checkpoint}-{row}");
                let write_value = |out: &mut Vec<u8>| out.write_all(value.as_bytes()).is_ok();
                if !producer.try_push_with(partition, 0, None, write_value) {
                    producer.push(partition, 0, (None, Some(value.as_bytes())), &[]).unwrap();
                }
                pushed[partition].push(value);
                match random.below(30) {
                    0 => producer.send().unwrap(),
                    1..=3 => _ = producer.poll().unwrap(),
                    _ => {}
                }
                assert!(producer.unacknowledged_bytes() < 5_000, "seed {seed}: unbounded memory");
            }

            producer.flush().unwrap();
            assert_eq!([0, 1, 2].map(|partition| mock.values(partition)), pushed[..], "seed {seed}");
        }
    }
}
