//! Closed-loop load: each connection keeps `depth` operations in flight while the case is measured.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use streamkeeper_zk_client::jute::Reader;
use streamkeeper_zk_client::proto::ReplyHeader;

use super::connections::Connections;
use super::{Failure, Result};

/// The time before the measurement starts, for caches and JIT compilers to warm up.
const WARMUP_TIME: Duration = Duration::from_millis(500);
/// How long to wait for the last responses.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Generates the requests of a case.
pub(super) trait Load {
    /// Appends the body of a connection's next request, and returns its opcode.
    fn next(&mut self, connection: usize, out: &mut Vec<u8>) -> i32;

    /// Handles a response. If the operation needs another request, appends it and returns its opcode.
    fn on_response(&mut self, _connection: usize, _body: &[u8], _out: &mut Vec<u8>) -> Option<i32> {
        None
    }

    /// Whether an operation has several requests, so that [`Load::on_response`] must be called.
    fn is_multi_step(&self) -> bool {
        false
    }
}

/// The measurements of one case.
#[derive(Debug, Clone, Default)]
pub(super) struct Measurements {
    /// The number of completed operations.
    pub(super) operations: u64,
    /// The duration of the measurement.
    pub(super) elapsed: Duration,
    /// Latency of each operation, in ns.
    pub(super) latencies: Vec<u64>,
    /// The number of rejected operations, and the last error code.
    pub(super) rejections: (u64, i32),
}

/// Tracks the warm-up and measurement periods, and collects the results.
pub(super) struct MeasurementTimer<'a> {
    start: Instant,
    end: Instant,
    started: bool,
    ended: bool,
    /// Called when measuring begins and when it ends.
    on_measurement_boundary: &'a mut dyn FnMut(),
    pub(super) measured: Measurements,
}

impl<'a> MeasurementTimer<'a> {
    pub(super) fn new(seconds: f64, on_boundary: &'a mut dyn FnMut()) -> Self {
        let start = Instant::now() + WARMUP_TIME.min(Duration::from_secs_f64(seconds / 2.0));
        MeasurementTimer {
            start,
            end: start + Duration::from_secs_f64(seconds),
            started: false,
            ended: false,
            on_measurement_boundary: on_boundary,
            measured: Measurements::default(),
        }
    }

    /// Starts or ends the measurement when it is due. Returns false once it has ended.
    pub(super) fn is_running(&mut self) -> bool {
        let now = Instant::now();
        if !self.started && now >= self.start {
            self.started = true;
            self.start = now;
            (self.on_measurement_boundary)();
        }
        if !self.ended && now >= self.end {
            self.ended = true;
            (self.on_measurement_boundary)();
            self.measured.elapsed = now - self.start;
        }
        !self.ended
    }

    /// Records a completed operation and its latency, if the measurement is in progress.
    pub(super) fn record_operation(&mut self, started_at: Instant, now: Instant) {
        if self.started && !self.ended {
            self.measured.operations += 1;
            let nanoseconds = now.duration_since(started_at).as_nanos();
            self.measured.latencies.push(u64::try_from(nanoseconds).unwrap_or(u64::MAX));
        }
    }

    /// Counts a rejected operation.
    pub(super) fn record_rejection(&mut self, err: i32) {
        self.measured.rejections = (self.measured.rejections.0 + 1, err);
    }
}

/// An operation in flight.
struct Pending {
    xid: i32,
    started_at: Instant,
}

/// Runs `load` over `connections` and measures it, with `depth` operations in flight per connection.
pub(super) fn drive(
    connections: &mut Connections,
    depth: usize,
    seconds: f64,
    load: &mut dyn Load,
    on_boundary: &mut dyn FnMut(),
) -> Result<Measurements> {
    let mut pending: Vec<VecDeque<Pending>> = (0..connections.len()).map(|_| VecDeque::new()).collect();
    let mut clock = MeasurementTimer::new(seconds, on_boundary);

    for (index, queue) in pending.iter_mut().enumerate() {
        for _ in 0..depth {
            let started_at = Instant::now();
            let xid = connections.outbox(index).request(|out| load.next(index, out));
            queue.push_back(Pending { xid, started_at });
        }
    }
    connections.flush()?;

    let mut in_flight = connections.len() * depth;
    let mut out_of_order = None;
    let mut drain_deadline = None;
    loop {
        let running = clock.is_running();
        if !running {
            let deadline = *drain_deadline.get_or_insert_with(|| Instant::now() + DRAIN_TIMEOUT);
            if in_flight == 0 {
                return Ok(clock.measured);
            }
            if Instant::now() > deadline {
                return Err(Failure::Silent(in_flight));
            }
        }

        connections.poll_responses(Duration::from_millis(20), |index, frame, outbox| {
            let mut reader = Reader::new(frame);
            let Ok(header) = ReplyHeader::read(&mut reader) else {
                out_of_order = Some((0, 0));
                return;
            };
            if header.xid < 0 {
                return;
            }
            let Some(Pending { xid, started_at }) = pending[index].pop_front() else { return };
            if xid != header.xid {
                out_of_order = Some((header.xid, xid));
            }
            if header.err != 0 {
                clock.record_rejection(header.err);
            } else if load.is_multi_step() {
                let mut body = Vec::new();
                if let Some(op) = load.on_response(index, reader.rest(), &mut body) {
                    let xid = outbox.request(|out| {
                        out.extend_from_slice(&body);
                        op
                    });
                    pending[index].push_back(Pending { xid, started_at });
                    return;
                }
            }
            let now = Instant::now();
            if header.err == 0 {
                clock.record_operation(started_at, now);
            }
            if running {
                let xid = outbox.request(|out| load.next(index, out));
                pending[index].push_back(Pending { xid, started_at: now });
            } else {
                in_flight -= 1;
            }
        })?;
        if let Some((got, wanted)) = out_of_order {
            return Err(Failure::Disorder { got, wanted });
        }
    }
}
