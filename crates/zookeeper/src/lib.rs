//! Streamkeeper's ZooKeeper client: sessions that survive lost connections, and watches that signal when to
//! read again.
//!
//! A [`ZooKeeper`] is a handle to one session with a quorum. It keeps the session until the *server* reports
//! that it has expired: a lost connection is [`State::Suspended`], and only the server's response makes it
//! [`State::Lost`]. Unless the options disable it, a new session then starts, with the next
//! [`Status::generation`].
//!
//! ```no_run
//! use streamkeeper_zookeeper::{CreateMode, Options, ZooKeeper, block_on};
//!
//! # fn main() -> Result<(), streamkeeper_zookeeper::Error> {
//! let zookeeper = block_on(ZooKeeper::connect(Options::new("127.0.0.1:2181")))?;
//! block_on(zookeeper.create("/greeting", "hello", CreateMode::Persistent))?;
//! let (data, stat) = block_on(zookeeper.get("/greeting"))?;
//! # Ok(())
//! # }
//! ```
//!
//! All I/O runs on one thread per process (see [`block_on`]); the futures can be awaited on any runtime.
//!
//! An operation that fails with [`Error::ConnectionLost`] may or may not have taken effect. To find out, call
//! [`ZooKeeper::sync`], read, and compare. [`Error::Suspended`] means that nothing was sent.
//!
//! - `options`: the connect string and timeouts
//! - `guest`: the login of tables on a keeper that requires authentication
//! - `status`: the session state machine
//! - `session`: the handle; `session_task`: the task that maintains its session
//! - `connection`: one connection to a server, with its handshake, pings and timeouts
//! - `dispatcher`: routes responses and notifications to their callers and watches
//! - `metrics`: client metrics
//! - `operations`, `multi`: ZooKeeper operations, with a bounded request size
//! - `watch`, `watchers`, `one_shot`: persistent watches, and their emulation on servers before 3.6
//! - `runtime`: the I/O thread
//! - `stale_server`: detection of a server that has lost its data
//! - `four_letter`: four-letter words; `replicas`: whether servers have the same data

mod connection;
mod dispatcher;
mod error;
mod four_letter;
mod guest;
mod metrics;
mod multi;
mod one_shot;
mod operations;
mod options;
mod replicas;
mod runtime;
mod session;
mod session_task;
mod stale_server;
mod status;
mod watch;
mod watchers;

pub use error::Error;
pub use four_letter::four_letter_word;
pub use guest::set_guest_login;
pub use metrics::Metrics;
pub use multi::{Multi, Outcome};
pub use options::{Access, InProcessServer, Options};
pub use replicas::{DigestComparison, compare_digests, read_digests};
pub use runtime::{SpawnedTask, block_on, spawn};
pub use session::ZooKeeper;
pub use stale_server::StaleServer;
pub use status::{State, Status};
pub use streamkeeper_zk_client::acl::Acl;
pub use streamkeeper_zk_client::client::Create as CreateMode;
pub use streamkeeper_zk_client::proto::{EventType, Stat};
pub use watch::{Watch, WatchEvent, WatchMode};
