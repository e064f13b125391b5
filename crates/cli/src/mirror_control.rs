//! The Unix socket through which `verify` reaches a local mirror. A connection carries one line of JSON in each
//! direction.
//!
//! Invariant: only the mirror's user can connect, because the job's script has passwords.

use std::collections::HashMap;
use std::fs::{DirBuilder, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const SOCKET_DIRECTORY: &str = "pipeline-control";
const SOCKET_FILE: &str = "socket";
const MAX_MESSAGE_BYTES: u64 = 256 << 20;
/// How long a client can delay the mirror's output.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Returns the [`JobScript`].
    Script,
    /// Returns the [`JobProgress`].
    Progress,
    /// Takes a checkpoint, and returns whether all rows before its barrier have reached the sinks.
    Checkpoint,
    /// Starts a version of the job that reads these CDC tables again, and returns the id of that upgrade.
    Reread(Vec<String>),
    /// Returns whether the upgrade with this id is complete.
    HasUpgraded(String),
}

/// A job's SQL, and what else determines its results.
#[derive(Serialize, Deserialize)]
pub(crate) struct JobScript {
    pub(crate) text: String,
    pub(crate) settings: Vec<(String, String)>,
    pub(crate) plan_version: Option<u32>,
    /// The base of relative paths.
    pub(crate) directory: Option<PathBuf>,
}

/// How far a job has read its sources.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct JobProgress {
    /// Why the job is not running normally.
    pub(crate) obstacle: Option<String>,
    /// A text that changes with each restart.
    pub(crate) attempt: String,
    /// The log position of each CDC table.
    pub(crate) positions: HashMap<String, u64>,
    /// Why some tables of a pipeline are not mirrored.
    pub(crate) problems: Vec<String>,
}

/// Calls `open` with the socket's address, which is limited to about 100 bytes.
fn with_address<T>(state: &Path, open: impl FnOnce(&SocketAddr) -> io::Result<T>) -> io::Result<T> {
    let directory = state.join(SOCKET_DIRECTORY);
    if let Ok(address) = SocketAddr::from_pathname(directory.join(SOCKET_FILE)) {
        return open(&address);
    }
    let directory = File::open(directory)?;
    open(&SocketAddr::from_pathname(format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd()))?)
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

fn receive<T: DeserializeOwned>(stream: &UnixStream, timeout: Duration) -> io::Result<T> {
    stream.set_read_timeout(Some(timeout))?;
    let mut line = String::new();
    BufReader::new(stream.take(MAX_MESSAGE_BYTES)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Sends a request to the mirror with this `state` directory. The inner error is the mirror's response.
pub(crate) fn call<T: DeserializeOwned>(
    state: &Path,
    request: &Request,
    timeout: Duration,
) -> io::Result<Result<T, String>> {
    let stream = with_address(state, UnixStream::connect_addr)?;
    send(&stream, request)?;
    receive(&stream, timeout.max(CLIENT_TIMEOUT))
}

pub(crate) struct ControlSocket(UnixListener);

impl ControlSocket {
    /// Replaces the socket of an earlier run. The caller must hold the lock of the `state` directory.
    pub(crate) fn bind(state: &Path) -> io::Result<Self> {
        let directory = state.join(SOCKET_DIRECTORY);
        if directory.exists() {
            std::fs::remove_dir_all(&directory)?;
        }
        DirBuilder::new().mode(0o700).create(directory)?;

        let listener = with_address(state, UnixListener::bind_addr)?;
        listener.set_nonblocking(true)?;
        Ok(Self(listener))
    }

    /// The next request, if a client is waiting.
    pub(crate) fn poll(&self) -> Option<(Request, Responder)> {
        let accepted = self.0.accept().and_then(|(stream, _)| {
            stream.set_nonblocking(false)?;
            Ok((receive(&stream, CLIENT_TIMEOUT)?, Responder(stream)))
        });
        if let Err(error) = &accepted
            && error.kind() != ErrorKind::WouldBlock
        {
            tracing::debug!("cannot read a request of `verify`: {error}");
        }
        accepted.ok()
    }
}

/// The connection of a client that waits for its response.
pub(crate) struct Responder(UnixStream);

impl Responder {
    pub(crate) fn respond(self, response: &Result<impl Serialize, String>) {
        if let Err(error) = send(&self.0, response) {
            tracing::debug!("cannot respond to `verify`: {error}");
        }
    }
}
