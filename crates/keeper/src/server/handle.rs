//! The handle through which other threads send commands to the event loop.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender, SyncSender};

use streamkeeper_keeper_database::storage::StorageError;
use streamkeeper_keeper_database::tree::Tree;

use crate::core::Core;

/// A query that runs on the core between two packets.
type CoreQuery = Box<dyn FnOnce(&mut Core) + Send>;

/// A command from another thread to the event loop.
pub(crate) enum Command {
    Query(CoreQuery),
    /// Replaces all data with this tree and these sessions, and responds with the new zxid.
    Restore(Box<Tree>, BTreeMap<i64, i32>, SyncSender<Result<i64, StorageError>>),
    /// Serves a client of this process, at the other end of this non-blocking socket.
    Connect(UnixStream),
    Stop,
}

/// A handle for querying the core from any thread.
#[derive(Clone)]
pub struct CoreHandle {
    commands: Sender<Command>,
    waker: Arc<mio::Waker>,
}

impl CoreHandle {
    pub(super) fn new(commands: Sender<Command>, waker: Arc<mio::Waker>) -> Self {
        Self { commands, waker }
    }

    /// Runs `query` on the core's thread and returns its result, or `None` once the server has stopped.
    pub fn ask<T: Send + 'static>(&self, query: impl FnOnce(&mut Core) -> T + Send + 'static) -> Option<T> {
        let (result_sender, result_receiver) = mpsc::sync_channel(1);
        let query: CoreQuery = Box::new(move |core| {
            // Ignore a send error: the requesting thread may have exited.
            let _ = result_sender.send(query(core));
        });
        self.send_command(Command::Query(query))?;
        result_receiver.recv().ok()
    }

    /// Durably replaces all znodes and sessions, and closes all connections. Returns the new zxid, which is
    /// above all earlier ones so that no client sees it decrease. Returns `None` once the server has stopped.
    ///
    /// # Errors
    /// The new state cannot be written to the disk; nothing has changed then.
    pub fn restore(&self, tree: Tree, sessions: BTreeMap<i64, i32>) -> Option<Result<i64, StorageError>> {
        let (result_sender, result_receiver) = mpsc::sync_channel(1);
        self.send_command(Command::Restore(Box::new(tree), sessions, result_sender))?;
        result_receiver.recv().ok()
    }

    /// Opens a connection for a client in this process. The server needs no client port for it.
    ///
    /// # Errors
    /// The process is out of file descriptors, or the server has stopped.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let (client, server) = UnixStream::pair()?;
        server.set_nonblocking(true)?;
        self.send_command(Command::Connect(server)).ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok(client)
    }

    /// Asks the server to stop. [`Keeper::wait`](super::Keeper::wait) returns once it has.
    pub fn stop(&self) {
        // Ignore a send error: the event loop may have stopped already.
        let _ = self.send_command(Command::Stop);
    }

    fn send_command(&self, command: Command) -> Option<()> {
        self.commands.send(command).ok()?;
        self.waker.wake().ok()
    }
}
