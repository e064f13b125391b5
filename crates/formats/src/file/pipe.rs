//! Reads non-seekable input that may block: a named pipe, standard input or a terminal.
//!
//! A background thread does the reading, so that the task can keep taking checkpoints. Such input cannot be
//! replayed, so it is read only in a job's first attempt. The prefix consumed for schema inference is
//! buffered for the job. If the input ended within that prefix, any number of jobs can read it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::transport::channel::Signal;

use super::input;
use crate::file::content::Content;

const CHUNK_BYTES: usize = 64 << 10;
/// How long schema inference waits for more input before it uses the lines that it has.
const SAMPLE_IDLE_TIMEOUT: Duration = Duration::from_millis(300);

/// The prefixes read so far, by pipe path.
static PIPE_PREFIXES: Mutex<BTreeMap<PathBuf, PipePrefix>> = Mutex::new(BTreeMap::new());

struct PipePrefix {
    peeked_bytes: Vec<u8>,
    rest: PipeRemainder,
}

enum PipeRemainder {
    /// The pipe has no more data.
    Ended,
    Streaming(Receiver<io::Result<Vec<u8>>>),
    /// A reader has taken the pipe.
    Taken,
}

/// Peeks at the first raw bytes of a pipe, and returns whether they are its entire content. A reader can
/// still read the whole pipe once.
///
/// # Errors
/// When the pipe cannot be read, or was already consumed.
pub(crate) fn peek(path: &Path, max_bytes: usize) -> io::Result<(Vec<u8>, bool)> {
    let mut prefixes = PIPE_PREFIXES.lock();
    if let Some(PipePrefix { peeked_bytes: first, rest }) = prefixes.get(path) {
        return match rest {
            PipeRemainder::Taken => Err(already_read_error()),
            rest => Ok((first.clone(), matches!(rest, PipeRemainder::Ended))),
        };
    }

    let (sender, chunks) = sync_channel(4);
    let file = File::open(path)?;
    std::thread::Builder::new().name("pipe".into()).spawn(move || send_chunks(file, &sender))?;

    let mut first = Vec::new();
    let mut rest = PipeRemainder::Ended;
    loop {
        // Wait for the first chunk without a timeout, because inference needs some input.
        let next = match first.len() {
            0 => chunks.recv().map_err(|_| RecvTimeoutError::Disconnected),
            read if read < max_bytes => chunks.recv_timeout(SAMPLE_IDLE_TIMEOUT),
            _ => Err(RecvTimeoutError::Timeout),
        };
        match next {
            Ok(chunk) => match chunk? {
                chunk if chunk.is_empty() => break,
                chunk => first.extend(chunk),
            },
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                rest = PipeRemainder::Streaming(chunks);
                break;
            }
        }
    }

    let is_complete = matches!(rest, PipeRemainder::Ended);
    prefixes.insert(path.to_owned(), PipePrefix { peeked_bytes: first.clone(), rest });
    Ok((first, is_complete))
}

/// Sends the file's chunks until it ends, a read fails or the receiver is dropped.
fn send_chunks(mut file: File, sender: &SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = match file.read(&mut chunk) {
            Err(e) if e.kind() == ErrorKind::Interrupted => continue,
            read => read,
        };
        let is_last = !matches!(read, Ok(1..));
        let sent = sender.send(read.map(|read| {
            chunk.truncate(read);
            chunk
        }));
        if is_last || sent.is_err() {
            return;
        }
    }
}

fn already_read_error() -> io::Error {
    io::Error::other("it is a pipe that has already been read: write its content to a file to read it twice")
}

/// Opens a pipe from its start, including the prefix that was already sampled.
fn open(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    let mut prefixes = PIPE_PREFIXES.lock();
    let Some(PipePrefix { peeked_bytes: first, rest }) = prefixes.get_mut(path) else {
        return Ok(Box::new(File::open(path)?));
    };
    match std::mem::replace(rest, PipeRemainder::Taken) {
        PipeRemainder::Ended => {
            *rest = PipeRemainder::Ended;
            Ok(Box::new(Cursor::new(first.clone())))
        }
        PipeRemainder::Streaming(chunks) => Ok(Box::new(
            Cursor::new(std::mem::take(first)).chain(PipeChunkReader { chunks, chunk: Cursor::default() }),
        )),
        PipeRemainder::Taken => Err(already_read_error()),
    }
}

/// Spools a pipe to an anonymous temporary file for random access. The file is deleted when the process
/// exits.
///
/// # Errors
/// When the pipe cannot be read, or was read before, or the disk is full.
pub(super) fn spool_to_file(path: &Path) -> io::Result<File> {
    static SPOOL_FILES: Mutex<BTreeMap<PathBuf, File>> = Mutex::new(BTreeMap::new());
    let mut spooled = SPOOL_FILES.lock();
    if let Some(file) = spooled.get(path) {
        return file.try_clone();
    }

    let temp_directory = std::env::temp_dir();
    let failed = |e: io::Error| {
        io::Error::new(
            e.kind(),
            format!("it is a pipe, and cannot be spooled to {}: {e}", temp_directory.display()),
        )
    };

    let mut file = tempfile::tempfile().map_err(failed)?;
    io::copy(&mut open(path)?, &mut file).map_err(failed)?;
    spooled.insert(path.to_owned(), file.try_clone()?);
    Ok(file)
}

/// Reads the chunks that a background thread receives.
struct PipeChunkReader {
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: Cursor<Vec<u8>>,
}

impl Read for PipeChunkReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.chunk.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            match self.chunks.recv() {
                Ok(chunk) => self.chunk = Cursor::new(chunk?),
                Err(_) => return Ok(0),
            }
            if self.chunk.get_ref().is_empty() {
                return Ok(0);
            }
        }
    }
}

/// The text that a background thread has read from a pipe.
pub struct Pipe {
    chunks: Receiver<Result<Vec<u8>, OperatorError>>,
    chunk: Vec<u8>,
    /// The number of bytes of the current chunk that were returned.
    at: usize,
}

impl Pipe {
    /// Starts the background thread, which wakes the task through `waker` when data arrives.
    pub fn open(path: PathBuf, content: Content, waker: Arc<Signal>) -> io::Result<Self> {
        let (sender, chunks) = sync_channel(4);
        let read = move || {
            let failed = |e: &io::Error| OperatorError::io(format!("cannot read {}", path.display()), e);
            let mut text = match open(&path).and_then(|bytes| input::decode_stream(bytes, content)) {
                Ok(text) => text,
                Err(error) => {
                    // Ignore a send error, because the receiver may have been dropped.
                    let _ = sender.send(Err(failed(&error)));
                    return waker.notify();
                }
            };

            loop {
                let mut chunk = vec![0; CHUNK_BYTES];
                let read = match text.read(&mut chunk) {
                    Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                    read => read.map_err(|e| failed(&e)),
                };
                let is_last = !matches!(read, Ok(1..));
                let sent = sender.send(read.map(|read| {
                    chunk.truncate(read);
                    chunk
                }));
                waker.notify();
                if is_last || sent.is_err() {
                    return;
                }
            }
        };

        std::thread::Builder::new().name("pipe".into()).spawn(read)?;
        Ok(Self { chunks, chunk: Vec::new(), at: 0 })
    }

    /// Like [`Read::read`], but returns `None` if no data is available yet.
    pub fn read(&mut self, into: &mut [u8]) -> Result<Option<usize>, OperatorError> {
        if self.at == self.chunk.len() {
            (self.chunk, self.at) = match self.chunks.try_recv() {
                Ok(chunk) => (chunk?, 0),
                Err(TryRecvError::Empty) => return Ok(None),
                Err(TryRecvError::Disconnected) => return Ok(Some(0)),
            };
        }
        let read = into.len().min(self.chunk.len() - self.at);
        into[..read].copy_from_slice(&self.chunk[self.at..self.at + read]);
        self.at += read;
        Ok(Some(read))
    }
}
