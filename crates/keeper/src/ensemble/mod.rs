//! Replication: ZooKeeper's leader election and atomic broadcast (Zab). The protocol is wire-compatible with
//! Apache ZooKeeper 3.8 and 3.9, so ensembles can be mixed.
//!
//! # How to drive a peer
//!
//! A [`Peer`] has no sockets, clock, files or randomness. Its driver feeds it one [`Event`] at a time, and
//! executes the [`Effect`]s that it requests:
//!
//! - Effects are executed in order, and before the next event. Data to be stored is durable before the next
//!   effect is executed. Only [`Effect::Log`] completes later, with [`Event::Logged`].
//! - A [`LinkId`] identifies an incoming or outgoing connection to a quorum port. The driver assigns the ids,
//!   never reuses one, and reports the end of each link once, unless the peer closed it itself. Packets on a
//!   link arrive in order or not at all.
//! - Proposals of the driver's own core, the state machine that handles client requests, go to the peer
//!   ([`Event::Proposed`]) before any later event.
//! - [`Event::Tick`] is delivered at the time that [`Peer::next_tick_ms`] returns.
//!
//! ```
//! use streamkeeper_keeper::ensemble::{Effect, Event, Members, Peer, Role, Settings, Stored};
//! use streamkeeper_keeper_database::storage::epochs::Epochs;
//!
//! // An ensemble of one elects itself as soon as it starts.
//! let members = Members::parse("server.1=localhost:2888:3888").unwrap();
//! let stored = Stored { epochs: Epochs::default(), since: 0, ranges: vec![] };
//! let mut peer = Peer::new(1, members, Settings::default(), stored);
//! let mut effects = Vec::new();
//! peer.step(Event::Start, 0, &mut effects);
//! assert!(effects.iter().any(|effect| matches!(effect, Effect::Save(Epochs { accepted: 1, current: 1 }))));
//! assert!(matches!(effects.last(), Some(Effect::Role(Role::Leading { epoch: 1 }))));
//! ```
//!
//! # Phases
//!
//! 1. **Election** (`election`): every server votes for the one with the newest history.
//! 2. **Discovery** (`leader`, `learner`): the elected server gets a quorum to promise that they follow no
//!    older epoch, and starts the next epoch.
//! 3. **Synchronization**: each learner receives the transactions that it is missing (`committed_log`), and
//!    truncates those that were never committed.
//! 4. **Broadcast**: the leader proposes, each server acknowledges a proposal once it is on disk, and a
//!    quorum of acknowledgements commits it.
//!
//! Followers can run phases 3 and 4 for observers (`relay`), which then need not connect to the leader.
//!
//! A learner that loses its leader, or a leader that loses its quorum, returns to phase 1. When the
//! membership changes (`reconfig`), the leader may designate its successor, and all servers start at phase 2.
//!
//! # Example
//!
//! A zxid is written here as `epoch:counter`. In an ensemble of three, the leader of epoch 1 has crashed. The
//! newly elected leader has logged up to 1:8, and its follower up to 1:7.
//!
//! ```text
//! leader                                            follower
//!                                 discovery
//! saves accepted epoch 2  <-- FOLLOWERINFO(1) ---   reports its accepted epoch
//!                         --- LEADERINFO(2) ---->   saves accepted epoch 2
//! saves current epoch 2   <-- ACKEPOCH(1:7) -----
//!
//!                              synchronization
//!                         --- DIFF ------------->
//!                         --- PROPOSAL(1:8) ---->   logs 1:8
//!                         --- COMMIT(1:8) ------>   applies 1:8
//!                         --- NEWLEADER(2:0) --->   waits for the disk, saves current epoch 2
//! serves clients          <-- ACK(2:0) ----------
//!                         --- UPTODATE --------->   serves clients
//!
//!                                 broadcast
//! logs 2:1                --- PROPOSAL(2:1) ---->   logs 2:1
//! 2 of 3 disks have it    <-- ACK(2:1) ----------
//! applies 2:1             --- COMMIT(2:1) ------>   applies 2:1
//! ```
//!
//! The old leader may return with 1:9, which only it had logged. It receives `TRUNC(1:8)` until 2:1 is
//! committed, and a snapshot afterwards. No client has seen 1:9, because it never reached a quorum.
//!
//! # Invariants
//!
//! - An acknowledgement is sent only after its subject is durable: an epoch before [`Packet::AckEpoch`], a
//!   history before the epoch that it belongs to, and that epoch before [`Packet::Acks`].
//! - Snapshots are taken while clients are served, and only of durable state. They must not contain
//!   uncommitted transactions.
//! - A server that is looking for a leader has applied everything that it has logged, and its vote is based
//!   only on those transactions.
//! - A transaction is committed only once it is on the disks of a quorum, and every committed transaction is
//!   in the history of every later leader.

mod committed_log;
mod common;
mod election;
mod leader;
mod learner;
mod learners;
mod members;
mod notification;
mod outstanding;
mod packet;
mod peer;
mod reconfig;
#[cfg(test)]
mod recorded;
mod relay;
#[cfg(test)]
mod simulation;

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::storage::snapshot_reader::ReceivedSnapshot as Snapshot;
use streamkeeper_keeper_database::txns::Txns;

pub use learners::LearnerInfo;
pub use members::{Address, Configuration, Member, Members, MembersParseError, ServerId};
pub(crate) use notification::{Greeting, MAX_NOTIFICATION_BYTES};
pub use notification::{Notification, State, Vote};
pub(crate) use packet::Decoder;
pub use packet::{ForwardedRequest, Packet};
pub use peer::Peer;

/// The id of a connection to a quorum port.
pub type LinkId = u64;

/// The timeouts and options of a peer.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `tickTime`, in ms.
    pub tick_ms: i64,
    /// The time for a learner to connect and synchronize, in ticks (`initLimit`).
    pub init_limit: i64,
    /// The number of silent ticks after which a peer is considered dead (`syncLimit`).
    pub sync_limit: i64,
    /// Whether the members can change (`reconfigEnabled`).
    pub reconfig: bool,
    /// Whether observers replicate from followers (`observerMasterPort`).
    pub relays: bool,
    /// Whether observers persist transactions (`syncEnabled`).
    pub observers_store: bool,
    /// The maximum delay before an observer looks for a new leader, in ms. Each observer uses a different
    /// fraction of it (`observer.election.DelayMs` and `observer.reconnectDelayMs`).
    pub observer_delay_ms: i64,
    /// Whether an oracle may allow one of two voters to continue alone (`oraclePath`). See
    /// [`Peer::asks_oracle`].
    pub oracle: bool,
}

impl Default for Settings {
    /// The values of Apache's sample configuration.
    fn default() -> Self {
        Settings {
            tick_ms: 2000,
            init_limit: 10,
            sync_limit: 5,
            reconfig: false,
            relays: false,
            observers_store: true,
            observer_delay_ms: 200,
            oracle: false,
        }
    }
}

/// The epochs and log ranges that a server recovers from its disk.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// The accepted and current epochs.
    pub epochs: Epochs,
    /// The zxid of the recovered snapshot. All later transactions are in the log.
    pub since: i64,
    /// The first and last zxid of each epoch in the log after `since`.
    pub ranges: Vec<(i64, i64)>,
}

/// An input of a peer's state machine.
#[derive(Debug)]
pub enum Event {
    /// The server has started.
    Start,
    /// The time returned by [`Peer::next_tick_ms`] has come.
    Tick,
    /// Another server's vote has arrived.
    Notification(Notification),
    /// The election connection with a server was established (`true`) or lost (`false`).
    Reachable(ServerId, bool),
    /// The result of [`Effect::Dial`] or [`Effect::DialRelay`]. The link is `None` if the attempt failed.
    Dialled(ServerId, Option<LinkId>),
    /// Another server has connected to the observer port, and has sent nothing yet.
    ForRelay(LinkId),
    /// A packet has arrived. On an incoming link, the first packet identifies the sender.
    Packet(LinkId, Packet),
    /// The snapshot announced by [`Packet::Snap`] has arrived.
    Snapshot(LinkId, Box<Snapshot>),
    /// A link has closed.
    Closed(LinkId),
    /// The leader's request-processing core has created these transactions.
    Proposed(Txns),
    /// The log is durable up to this zxid.
    Logged(i64),
    /// The disk is full. The log is durable up to this zxid, and nothing more is written before
    /// [`Event::Room`]. This also reports the failure of any other storage effect; the effects after it are
    /// then skipped.
    LogFailed(i64),
    /// The disk has free space again.
    Room,
    /// The transactions up to this zxid were purged from the log.
    Forgotten(i64),
}

/// An action that a peer requests from its driver.
#[derive(Debug)]
pub enum Effect {
    /// Sends this server's vote. It supersedes any notification that is still queued for the same server.
    Notify(ServerId, Notification),
    /// Connects to a server's quorum port. Answered by [`Event::Dialled`].
    Dial(ServerId),
    /// Connects to a server's port for observers ([`Settings::relays`]). Answered by [`Event::Dialled`].
    DialRelay(ServerId),
    /// Sends a packet.
    Send(LinkId, Packet),
    /// Sends the logged transactions after the first zxid and up to the second, as [`Packet::Committed`].
    SendLogged(LinkId, i64, i64),
    /// Sends [`Packet::Snap`] and a snapshot of the applied state.
    SendSnapshot(LinkId),
    /// Closes a link after flushing its output.
    HangUp(LinkId),
    /// Persists the accepted and current epochs.
    Save(Epochs),
    /// Writes transactions to the log. Answered by [`Event::Logged`] or [`Event::LogFailed`].
    Log(Txns),
    /// Queues transactions from the leader in the core, to be applied when they are committed.
    Learn(Txns),
    /// Applies all transactions up to this zxid.
    Commit(i64),
    /// Removes all transactions after this zxid from the log and the tree.
    Truncate(i64),
    /// Replaces the server's state with a snapshot, durably.
    Install(Box<Snapshot>),
    /// Replaces the in-memory state with a snapshot, and leaves the disk unchanged.
    Adopt(Box<Snapshot>),
    /// Replaces the state on disk with the applied state.
    Store,
    /// Persists the current and any proposed membership, and updates `/zookeeper/config`. From now on,
    /// [`Effect::Notify`] and [`Effect::Dial`] can address members of both. Only with [`Settings::reconfig`].
    Members(Box<Configuration>),
    /// Changes how the server serves its clients.
    Role(Role),
    /// Passes a learner's client request to the core. A follower forwards it to the leader, like the requests
    /// of its own clients.
    Request(LinkId, ForwardedRequest),
    /// Validates a session (id and timeout in ms) for a learner, and responds with [`Packet::Revalidated`]. A
    /// follower asks the leader.
    Revalidate(LinkId, i64, i32),
    /// Keeps alive the sessions that a learner has reported, given with their timeouts in ms.
    Touch(Vec<(i64, i32)>),
    /// Reports the active sessions to the leader, in a [`Packet::Ping`] with this zxid.
    TellTouched(LinkId, i64),
    /// Completes the oldest pending `sync`, to which the leader has responded.
    Synced,
    /// Completes a session revalidation with the leader's result.
    Revalidated(i64, bool),
}

/// How a server serves its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The server has no leader, and serves at most read-only clients.
    Looking,
    /// The server turns the writes of all members into transactions of this epoch.
    Leading {
        #[expect(missing_docs)]
        epoch: i64,
    },
    /// The server forwards writes to the leader over this link.
    Following(LinkId),
    /// The server forwards writes over this link, and does not vote.
    Observing(LinkId),
}
