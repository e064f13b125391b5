//! A mock broker with scripted responses, for cases that a real broker cannot be made to produce.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use crate::records::batches;
use crate::settings::Settings;
use crate::wire::{Reader, Writer};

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
    /// The error codes of the next produce responses, by partition.
    pub(crate) codes: BTreeMap<i32, VecDeque<i16>>,
    /// The maximum accepted batch size.
    pub(crate) max_bytes: usize,
    /// The accepted batches by partition, each as its base sequence number and its values.
    pub(crate) accepted: BTreeMap<i32, Vec<(i32, Vec<String>)>>,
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

    pub(crate) fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.state.lock().unwrap())
    }

    pub(crate) fn settings(&self, more: &[(&str, &str)]) -> Settings {
        let given = [("bootstrap.servers", self.address.as_str())].into_iter().chain(more.iter().copied());
        let given = given.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Settings::from_properties(&given).unwrap()
    }

    fn serve(&self, mut stream: TcpStream) {
        let mut length = [0; 4];
        while stream.read_exact(&mut length).is_ok() {
            let mut request = vec![0; u32::from_be_bytes(length) as usize];
            stream.read_exact(&mut request).unwrap();
            let mut request = Reader(&request);
            let (key, _, correlation_id) =
                (request.i16().unwrap(), request.i16().unwrap(), request.i32().unwrap());
            request.text().unwrap();
            let response = self.respond(key, &mut request).0;
            let header = Writer::default().i32(response.len() as i32 + 4).i32(correlation_id).0;
            stream.write_all(&[header, response].concat()).unwrap();
        }
    }

    fn respond(&self, key: i16, request: &mut Reader<'_>) -> Writer {
        let mut state = self.state.lock().unwrap();
        let out = Writer::default();
        match key {
            0 => {
                request.optional_text().unwrap();
                request.i16().unwrap();
                request.i32().unwrap();
                let topics = request.list(|request| {
                    request.text()?;
                    request.list(|request| {
                        let partition = request.i32()?;
                        let batch = request.optional_bytes()?.unwrap();
                        Ok((partition, state.append(partition, batch)))
                    })
                });
                out.list(topics.unwrap().into_iter(), |out, partitions| {
                    out.text("t").list(partitions.into_iter(), |out, (partition, code)| {
                        out.i32(partition).i16(code).i64(0).i64(-1).i64(0)
                    })
                })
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
            18 => out.i16(0).list([(0, 7), (3, 4), (22, 1)].into_iter(), |out, (key, newest)| {
                out.i16(key).i16(0).i16(newest)
            }),
            22 => out.i32(0).i16(0).i64(7).i16(0),
            other => panic!("request {other}"),
        }
    }
}

impl State {
    fn append(&mut self, partition: i32, batch: &[u8]) -> i16 {
        if let Some(code) = self.codes.get_mut(&partition).and_then(VecDeque::pop_front) {
            return code;
        }
        if batch.len() > self.max_bytes {
            return 10;
        }
        let parsed = batches(batch).next().unwrap().unwrap();
        let payload = parsed.payload().unwrap();
        let values = parsed.records(&payload);
        let values =
            values.map(|record| String::from_utf8_lossy(record.unwrap().value.unwrap()).into_owned());
        self.accepted.entry(partition).or_default().push((parsed.sequence(), values.collect()));
        0
    }
}
