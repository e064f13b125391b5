//! The data exchange between TaskManagers: a few TCP connections per pair of processes, which multiplex their
//! channels.
//!
//! A task's frames go into the **outbox** (`outbox`) of the **link** (`link`) to the peer. The link's writer
//! (`connection`) takes as much as the channel's **credit** (`credit`) allows, and writes it as **frames**
//! (`frame`), directly from the batches' buffers. The peer's reader queues each frame for its receiver; when
//! the task consumes it, its bytes are granted back as credit. Before the first frame, both sides identify
//! themselves (`handshake`), over TLS if configured (`tls`).
//!
//! A connection is opened when a channel first needs it ([`NetworkEnvironment`]). The process with the
//! smaller address connects and the other waits, so there is only one connection per pair and lane. A channel is bound
//! once both ends exist: the receiver opens it and grants credit. A frame for a closed receiver is dropped
//! and counted.
//!
//! A lost connection fails only the tasks that send or receive on it, with a recoverable error. The channels
//! of the restarted tasks open a new connection. A connection that falls silent counts as lost (`heartbeat`).
//!
//! Readers of materialized tables connect to the same port (`table_socket`). The cluster's RPC shares `tls`,
//! and `tls_mismatch`, which diagnoses mismatched TLS settings.

mod connection;
mod credit;
mod environment;
mod frame;
mod handshake;
mod heartbeat;
pub mod in_process;
mod link;
mod outbox;
#[cfg(test)]
mod simulation;
pub mod table_socket;
pub mod tls;
pub mod tls_mismatch;

use std::sync::atomic::{AtomicU64, Ordering};

pub use streamkeeper_tls::Settings as TlsSettings;

pub use self::environment::{NetworkEnvironment, NetworkSettings, SUBTASKS_PER_LANE};

/// A process's data exchange counters since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NetworkStats {
    /// The number of open connections to other processes.
    pub connections: usize,
    /// Frames that were dropped because their receiver was closed.
    pub frames_dropped: u64,
    /// Bytes of frames that were read.
    pub bytes_in: u64,
    /// Bytes of frames that were written.
    pub bytes_out: u64,
}

#[derive(Default)]
struct Counters {
    frames_dropped: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl Counters {
    fn stats(&self, connections: usize) -> NetworkStats {
        NetworkStats {
            connections,
            frames_dropped: self.frames_dropped.load(Ordering::Relaxed),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
        }
    }
}
