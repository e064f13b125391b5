//! The request and response records of the client protocol (`zookeeper.jute`, modules `data` and `proto`,
//! ZooKeeper 3.9).

mod code;
mod connect;
mod header;
pub mod numbers;
mod request;
mod stat;
mod watch;

pub use self::code::Code;
pub use self::connect::{ConnectRequest, ConnectResponse};
pub use self::header::{MultiHeader, ReplyHeader, RequestHeader};
pub use self::request::{CreateMode, CreateRequest, Reconfiguration, Request, SetWatches};
pub use self::stat::{Stat, StatPersisted};
pub use self::watch::{EventType, STATE_SYNC_CONNECTED, WatcherType};
