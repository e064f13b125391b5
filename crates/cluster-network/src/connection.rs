//! The reader and the writer of one data exchange connection.
//!
//! A payload is read directly into the buffer that becomes the batch, and written directly from the batch's
//! buffers; only small parts are copied together. Invariants: each frame is checked against its limits before
//! memory is allocated for it, and allocations grow with the bytes received. Any protocol violation closes
//! the connection.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arrow::buffer::Buffer;
use bytes::{BufMut, Bytes, BytesMut};
use streamkeeper_dataflow::transport::network::FrameKind;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Counters;
use super::frame::{Grant, HEADER_BYTES, Header, Kind, ProtocolViolation, decode_open};
use super::heartbeat::{self, Activity};
use super::link::Link;
use super::outbox::OutFrame;

/// Read size when no payload is expected. Most frames without rows fit.
const SCRATCH_BYTES: usize = 16 << 10;

/// Maximum allocation for a payload before any of it has arrived.
const MAX_INITIAL_ALLOCATION: usize = 4 << 20;

/// Frames are batched up to this size before they are written.
const WRITE_BATCH_BYTES: usize = 1 << 20;

/// Frame parts up to this size are copied, because each part of a vectored write has a cost.
const MAX_COPIED_PART_BYTES: usize = 2048;

/// Maximum number of parts in one vectored write.
const PARTS_PER_WRITE: usize = 64;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the peer violated the protocol: {0}")]
    Violation(#[from] ProtocolViolation),
    #[error("the peer closed the connection")]
    Closed,
    #[error("nothing was received for {0:?} (heartbeat.timeout); check the network and the firewall")]
    Silent(Duration),
}

impl ConnectionError {
    /// Whether the network path to the peer may be broken. Other errors show that packets still arrive.
    pub(super) fn suggests_broken_path(&self) -> bool {
        use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
        match self {
            Self::Silent(_) => true,
            Self::Io(error) => matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable),
            Self::Violation(_) | Self::Closed => false,
        }
    }
}

/// Reads frames until the connection ends.
pub(super) async fn read(
    link: &Link,
    mut input: impl AsyncRead + Unpin,
    counters: &Counters,
) -> Result<(), ConnectionError> {
    let mut input = FrameReader {
        stream: &mut input,
        scratch: BytesMut::with_capacity(SCRATCH_BYTES),
        activity: &link.activity,
    };
    loop {
        let header = Header::decode(input.read_header().await?)?;
        let handle = header.handle;
        let length = header.length as usize;
        counters.bytes_in.fetch_add((HEADER_BYTES + length) as u64, Ordering::Relaxed);
        let kind = match header.kind {
            Kind::Data => FrameKind::Data,
            Kind::Control => FrameKind::Control,
            Kind::Open => {
                let (id, window) = decode_open(&input.read_payload(length).await?)?;
                link.on_open(handle, id, window)?;
                continue;
            }
            Kind::Grant => {
                link.on_grant(handle, Grant::decode(&input.read_payload(length).await?)?)?;
                continue;
            }
            Kind::Blocked => {
                link.on_blocked(handle);
                continue;
            }
            Kind::Heartbeat => continue,
            Kind::Close => {
                link.on_close(handle);
                continue;
            }
            Kind::Finish => {
                link.on_finish(handle);
                continue;
            }
        };

        match link.receiver_by_handle(handle) {
            Some(receiver) => {
                receiver.admit(kind, length)?;
                let frame = input.read_payload(length).await?;
                receiver.deliver(kind, Buffer::from(frame));
            }
            // Discard the frame: its receiver is gone, as after a restart of its task.
            None => {
                counters.frames_dropped.fetch_add(1, Ordering::Relaxed);
                input.skip(length).await?;
            }
        }
    }
}

struct FrameReader<'a, R> {
    stream: &'a mut R,
    scratch: BytesMut,
    activity: &'a Activity,
}

impl<R: AsyncRead + Unpin> FrameReader<'_, R> {
    async fn fill(&mut self) -> Result<(), ConnectionError> {
        self.scratch.reserve(SCRATCH_BYTES);
        if self.stream.read_buf(&mut (&mut self.scratch).limit(SCRATCH_BYTES)).await? == 0 {
            return Err(ConnectionError::Closed);
        }
        self.activity.on_bytes();
        Ok(())
    }

    async fn read_header(&mut self) -> Result<[u8; HEADER_BYTES], ConnectionError> {
        loop {
            if let Some((header, _)) = self.scratch.split_first_chunk::<HEADER_BYTES>() {
                let header = *header;
                let _ = self.scratch.split_to(HEADER_BYTES);
                return Ok(header);
            }
            self.fill().await?;
        }
    }

    /// Reads a payload into its own allocation. Allocators usually align it for any type; otherwise Arrow
    /// copies the columns.
    async fn read_payload(&mut self, length: usize) -> Result<Bytes, ConnectionError> {
        let buffered = self.scratch.len().min(length);
        let mut payload = BytesMut::with_capacity(length.min(MAX_INITIAL_ALLOCATION));
        payload.extend_from_slice(&self.scratch.split_to(buffered));
        while payload.len() < length {
            let missing = length - payload.len();
            if payload.len() == payload.capacity() {
                payload.reserve(missing.min(payload.len()));
            }
            if self.stream.read_buf(&mut (&mut payload).limit(missing)).await? == 0 {
                return Err(ConnectionError::Closed);
            }
            self.activity.on_bytes();
        }
        Ok(payload.freeze())
    }

    async fn skip(&mut self, mut length: usize) -> Result<(), ConnectionError> {
        loop {
            let buffered = self.scratch.len().min(length);
            let _ = self.scratch.split_to(buffered);
            length -= buffered;
            if length == 0 {
                return Ok(());
            }
            self.fill().await?;
        }
    }
}

/// Writes the link's outgoing frames until the connection ends.
pub(super) async fn write(
    link: &Link,
    mut output: impl AsyncWrite + Unpin,
    counters: &Counters,
) -> Result<(), ConnectionError> {
    let mut batch = WriteBatch::default();
    loop {
        link.take_frames(|frame| batch.add(frame)).await;
        counters.bytes_out.fetch_add(batch.total_bytes as u64, Ordering::Relaxed);
        batch.write(&mut output).await?;
        output.flush().await?;
        batch.clear();
    }
}

/// A part of a vectored write: a range of [`WriteBatch::copy_buffer`], or a buffer that is not copied.
enum Segment {
    Copied(Range<usize>),
    Shared(Buffer),
}

/// Frames that are written together.
#[derive(Default)]
struct WriteBatch {
    copy_buffer: Vec<u8>,
    segments: Vec<Segment>,
    total_bytes: usize,
}

impl WriteBatch {
    /// Adds a frame. Returns whether the batch has room for more.
    fn add(&mut self, frame: OutFrame) -> bool {
        self.copy(&frame.header.encode());
        self.total_bytes += HEADER_BYTES + frame.header.length as usize;
        for part in frame.parts {
            match part.len() {
                0..=MAX_COPIED_PART_BYTES => self.copy(&part),
                _ => self.segments.push(Segment::Shared(part)),
            }
        }
        self.total_bytes < WRITE_BATCH_BYTES && self.segments.len() < PARTS_PER_WRITE
    }

    fn copy(&mut self, bytes: &[u8]) {
        let start = self.copy_buffer.len();
        self.copy_buffer.extend_from_slice(bytes);
        let end = self.copy_buffer.len();
        match self.segments.last_mut() {
            Some(Segment::Copied(range)) => range.end = end,
            _ => self.segments.push(Segment::Copied(start..end)),
        }
    }

    async fn write(&self, output: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        for segments in self.segments.chunks(PARTS_PER_WRITE) {
            let mut slices = [IoSlice::new(&[]); PARTS_PER_WRITE];
            for (slice, segment) in slices.iter_mut().zip(segments) {
                *slice = IoSlice::new(match segment {
                    Segment::Copied(range) => &self.copy_buffer[range.clone()],
                    Segment::Shared(buffer) => buffer,
                });
            }

            let mut slices = &mut slices[..segments.len()];
            IoSlice::advance_slices(&mut slices, 0);
            while !slices.is_empty() {
                match output.write_vectored(slices).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => IoSlice::advance_slices(&mut slices, written),
                }
            }
        }
        Ok(())
    }

    fn clear(&mut self) {
        self.copy_buffer.clear();
        self.segments.clear();
        self.total_bytes = 0;
    }
}

/// Sends heartbeats until the peer has been silent for `timeout`. With `None`, the peer never times out.
async fn run_heartbeats(link: &Link, timeout: Option<Duration>) -> Result<(), ConnectionError> {
    let timeout = timeout.unwrap_or(Duration::MAX);
    let mut silence = Duration::ZERO;
    while silence < timeout {
        tokio::time::sleep(heartbeat::INTERVAL).await;
        link.send_heartbeat();
        silence = link.activity.tick(silence);
    }
    Err(ConnectionError::Silent(timeout))
}

/// Runs a link's connection until it fails, and then calls `on_error`.
pub(super) fn run(
    link: &Arc<Link>,
    input: impl AsyncRead + Unpin + Send + 'static,
    output: impl AsyncWrite + Unpin + Send + 'static,
    counters: &Arc<Counters>,
    timeout: Option<Duration>,
    on_error: impl Fn(&Arc<Link>, &ConnectionError) + Clone + Send + Sync + 'static,
) {
    let on_exit = move |link: &Arc<Link>, result: Result<(), ConnectionError>| {
        if let Err(error) = result {
            on_error(link, &error);
        }
    };
    let reader = {
        let link = link.clone();
        let counters = counters.clone();
        let on_exit = on_exit.clone();
        tokio::spawn(async move {
            // The reader and the heartbeat monitor share a task, so a starved reader cannot cause a heartbeat
            // timeout.
            let result = tokio::select! {
                result = read(&link, input, &counters) => result,
                result = run_heartbeats(&link, timeout) => result,
            };
            on_exit(&link, result);
        })
    };

    let writer = {
        let link = link.clone();
        let counters = counters.clone();
        tokio::spawn(async move { on_exit(&link, write(&link, output, &counters).await) })
    };
    link.register_task(reader.abort_handle());
    link.register_task(writer.abort_handle());
}
