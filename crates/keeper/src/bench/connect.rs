//! The session benchmark: each slot repeatedly connects, opens a session, and closes it.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use streamkeeper_zk_client::proto::numbers::op;

use super::connections::{Inbox, Outbox};
use super::drive::{MeasurementTimer, Measurements};
use super::{Failure, Result};

struct Slot {
    stream: TcpStream,
    inbox: Inbox,
    outbox: Outbox,
    started_at: Instant,
    /// The number of frames received: first the connect response, then the response to `closeSession`.
    frames: u32,
}

impl Slot {
    fn open(address: SocketAddr, poll: &Poll, index: usize) -> Result<Slot> {
        let started_at = Instant::now();
        let mut stream = TcpStream::connect(address)?;
        poll.registry().register(&mut stream, Token(index), Interest::READABLE | Interest::WRITABLE)?;
        stream.set_nodelay(true)?;
        let mut outbox = Outbox::default();
        outbox.queue_connect_request();
        Ok(Slot { stream, inbox: Inbox::default(), outbox, started_at, frames: 0 })
    }

    /// Reads and writes as much as possible. Returns true once the session is closed.
    fn step(&mut self, readable: bool) -> Result<bool> {
        let mut open = true;
        if readable {
            let frames = &mut self.frames;
            let outbox = &mut self.outbox;
            open = self.inbox.read(&self.stream, |_| {
                *frames += 1;
                if *frames == 1 {
                    outbox.request(|_| op::CLOSE_SESSION);
                }
            })?;
        }
        if self.frames >= 2 {
            return Ok(true);
        }
        if !open {
            return Err(Failure::Closed);
        }
        self.outbox.flush(&self.stream)?;
        Ok(false)
    }
}

pub(super) fn measure(
    server: &str,
    count: usize,
    seconds: f64,
    on_boundary: &mut dyn FnMut(),
) -> Result<Measurements> {
    let address = server.to_socket_addrs()?.next().ok_or(Failure::Closed)?;
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(1024);
    let mut slots = Vec::with_capacity(count);
    for index in 0..count {
        slots.push(Slot::open(address, &poll, index)?);
    }

    let mut clock = MeasurementTimer::new(seconds, on_boundary);
    let mut last_completion = Instant::now();
    while clock.is_running() {
        match poll.poll(&mut events, Some(Duration::from_millis(20))) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            result => result?,
        }
        for event in &events {
            let index = event.token().0;
            let slot = &mut slots[index];
            if let Some(error) = slot.stream.take_error()? {
                return Err(error.into());
            }
            // Skip a socket that is not connected yet. Another event arrives once it is.
            if slot.stream.peer_addr().is_err() {
                continue;
            }
            if slot.step(event.is_readable())? {
                last_completion = Instant::now();
                clock.record_operation(slot.started_at, last_completion);
                *slot = Slot::open(address, &poll, index)?;
            }
        }
        if last_completion.elapsed() > Duration::from_secs(20) {
            return Err(Failure::Silent(count));
        }
    }
    Ok(clock.measured)
}
