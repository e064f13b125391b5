//! A mock broker with scripted responses, for cases that a real broker cannot be made to produce.

pub(crate) mod log;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_test_rounds::Random64;

use self::log::{NOT_LEADER, PartitionLog};
use crate::settings::Settings;
use crate::wire::{Reader, Writer};

/// With fault injection, each kind of fault occurs once in this many opportunities, on average.
const FAULT_PERIOD: u64 = 25;

/// A mock broker with one topic, `t`.
#[derive(Clone)]
pub(crate) struct Mock {
    pub(crate) address: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Each partition's leader: 1 and 2 are this broker, and -1 is none.
    pub(crate) leaders: Vec<i32>,
    /// The scripted error codes for the next produce responses, by partition.
    pub(crate) codes: BTreeMap<i32, VecDeque<i16>>,
    /// The scripted error codes for the next listings of transactions.
    pub(crate) listing_codes: VecDeque<i16>,
    /// The maximum accepted batch size.
    pub(crate) max_bytes: usize,
    pub(crate) logs: BTreeMap<i32, PartitionLog>,
    /// The random generator that injects errors, leader changes and closed connections.
    pub(crate) fault_random: Option<Random64>,
    /// Whether the broker holds back its responses to produce requests.
    pub(crate) is_paused: bool,
    /// How long the broker ignores a connection after each produce response.
    pub(crate) throttle_time: Duration,
    /// The latest producer id.
    producer_id: i64,
    /// The partitions of the latest producer's transaction.
    in_transaction: BTreeSet<i32>,
}

impl Mock {
    /// Starts the broker on a thread that runs until the test process exits.
    pub(crate) fn start(leaders: &[i32]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = State { leaders: leaders.to_vec(), max_bytes: usize::MAX, ..State::default() };
        let mock =
            Self { address: listener.local_addr().unwrap().to_string(), state: Arc::new(Mutex::new(state)) };
        let thread_state = mock.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let broker = thread_state.clone();
                std::thread::spawn(move || broker.serve(stream.unwrap()));
            }
        });
        mock
    }

    pub(crate) fn with_state<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.state.lock())
    }

    /// The values that a partition has accepted.
    pub(crate) fn values(&self, partition: i32) -> Vec<String> {
        self.with_state(|state| state.logs.entry(partition).or_default().values.clone())
    }

    pub(crate) fn settings(&self, properties: &[(&str, &str)]) -> Settings {
        let all_properties =
            [("bootstrap.servers", self.address.as_str())].into_iter().chain(properties.iter().copied());
        let all_properties =
            all_properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Settings::from_properties(&all_properties).unwrap()
    }

    fn serve(&self, mut stream: TcpStream) {
        stream.set_nodelay(true).unwrap();
        let mut length = [0; 4];
        while stream.read_exact(&mut length).is_ok() {
            let mut request = vec![0; u32::from_be_bytes(length) as usize];
            stream.read_exact(&mut request).unwrap();
            let mut request = Reader(&request);
            let (key, _, correlation_id) =
                (request.i16().unwrap(), request.i16().unwrap(), request.i32().unwrap());
            request.text().unwrap();

            let is_produce = key == 0;
            while is_produce && self.with_state(|state| state.is_paused) {
                std::thread::sleep(Duration::from_millis(1));
            }
            if is_produce && self.with_state(State::draws_fault) {
                return;
            }
            let response = self.respond(key, &mut request).0;
            if is_produce && self.with_state(State::draws_fault) {
                return;
            }

            let header = Writer::default().i32(response.len() as i32 + 4).i32(correlation_id).0;
            if stream.write_all(&[header, response].concat()).is_err() {
                return;
            }
            if is_produce {
                std::thread::sleep(self.with_state(|state| state.throttle_time));
            }
        }
    }

    fn respond(&self, key: i16, request: &mut Reader<'_>) -> Writer {
        let mut state = self.state.lock();
        let out = Writer::default();
        match key {
            0 => {
                let is_transactional = request.optional_text().unwrap().is_some();
                request.i16().unwrap();
                request.i32().unwrap();
                let topics = request.list(|request| {
                    request.text()?;
                    request.list(|request| {
                        let partition = request.i32()?;
                        let batch = request.optional_bytes()?.unwrap();
                        if is_transactional && !state.in_transaction.contains(&partition) {
                            return Ok((partition, 48));
                        }
                        Ok((partition, state.append(partition, batch)))
                    })
                });
                out.list(topics.unwrap().into_iter(), |out, partitions| {
                    out.text("t").list(partitions.into_iter(), |out, (partition, code)| {
                        out.i32(partition).i16(code).i64(0).i64(-1).i64(0)
                    })
                })
                .i32(state.throttle_time.as_millis() as i32)
            }
            3 => {
                let (host, port) = self.address.split_once(':').unwrap();
                let out = out.i32(0).list([1, 2].into_iter(), |out, broker| {
                    out.i32(broker).text(host).i32(port.parse().unwrap()).optional_text(None)
                });
                out.optional_text(None).i32(1).list([()].into_iter(), |out, ()| {
                    let out = out.i16(0).text("t").bool(false);
                    out.list(state.leaders.iter().enumerate(), |out, (partition, leader)| {
                        out.i16(0).i32(partition as i32).i32(*leader).i32(0).i32(0)
                    })
                })
            }
            10 => {
                let (host, port) = self.address.split_once(':').unwrap();
                out.i32(0).i16(0).optional_text(None).i32(1).text(host).i32(port.parse().unwrap())
            }
            18 => out.i16(0).list(
                [(0, 7), (3, 4), (10, 1), (22, 1), (24, 0), (66, 0)].into_iter(),
                |out, (key, newest)| out.i16(key).i16(0).i16(newest),
            ),
            22 => {
                state.producer_id += 1;
                state.in_transaction.clear();
                out.i32(0).i16(0).i64(state.producer_id).i16(0)
            }
            24 => {
                request.text().unwrap();
                request.take(10).unwrap(); // Producer id and epoch.
                let topics = request.list(|request| {
                    request.text()?;
                    request.list(|request| request.i32())
                });
                state.in_transaction.extend(topics.unwrap().concat());
                out.i32(0).i32(0)
            }
            66 => {
                let code = state.listing_codes.pop_front().unwrap_or(0);
                // No tagged fields, no unknown states, and the transaction `open`. Lengths are compact.
                let mut out = out.i8(0).i32(0).i16(code).i8(1).i8(2).i8(5);
                out.0.extend(b"open");
                let mut out = out.i64(1).i8(8);
                out.0.extend(b"Ongoing");
                out.i8(0).i8(0)
            }
            other => panic!("request {other}"),
        }
    }
}

impl State {
    fn draws_fault(&mut self) -> bool {
        self.fault_random.as_mut().is_some_and(|random| random.one_in(FAULT_PERIOD))
    }

    fn append(&mut self, partition: i32, batch: &[u8]) -> i16 {
        if let Some(code) = self.codes.get_mut(&partition).and_then(VecDeque::pop_front) {
            return code;
        }
        if batch.len() > self.max_bytes {
            return 10;
        }
        if self.draws_fault() {
            let leader = &mut self.leaders[partition as usize];
            *leader = 3 - *leader;
            return NOT_LEADER.0;
        }

        let log = self.logs.entry(partition).or_default();
        match &mut self.fault_random {
            Some(random) => log.append_with_faults(batch, random, FAULT_PERIOD).0,
            None => log.append(batch).0,
        }
    }
}
