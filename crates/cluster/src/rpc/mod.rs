//! The control plane's RPC: postcard frames over TCP. Each TaskManager and each standby has one connection to
//! the leading JobManager.
//!
//! Commands and reports are plain enums, all peers share their definitions, and each direction is a single
//! message stream. An RPC framework would only add a build step and a second definition of every message, so
//! none is used.
//!
//! - [`frame`]: framing; [`message`]: the messages; [`version`]: their version
//! - [`rejections`]: peers without a common protocol version
//! - [`stream`]: the byte stream, with optional TLS
//! - [`server`]: the listener and the handshake; [`connection`]: an established connection, with heartbeats
//!   and bounded queues
//!
//! A process death is detected at once, because the operating system closes its connections. An unresponsive
//! host is declared dead after `heartbeat.timeout`.

pub(crate) mod connection;
#[cfg(test)]
pub(crate) mod encodings;
pub(crate) mod frame;
pub(crate) mod message;
pub(crate) mod rejections;
pub(crate) mod server;
pub(crate) mod stream;
pub(crate) mod version;

pub use connection::Heartbeat;
pub(crate) use message::TaskProgress;

/// Decodes a frame as each type of message, for the fuzz target. Returns the re-encoded frame for each type
/// that decodes.
///
/// # Errors
/// When a decoded message cannot be encoded.
pub fn reencode_frame(bytes: &[u8]) -> std::io::Result<Vec<Vec<u8>>> {
    fn reencode<T>(mut bytes: &[u8]) -> Option<Result<Vec<u8>, String>>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        frame::read::<T>(&mut bytes, &mut Vec::new()).ok().map(|message| frame::encode(&message))
    }
    let frames = [
        reencode::<message::Hello>(bytes),
        reencode::<message::Welcome>(bytes),
        reencode::<message::FromLeader>(bytes),
        reencode::<message::FromTaskManager>(bytes),
    ];
    frames.into_iter().flatten().map(|frame| frame.map_err(std::io::Error::other)).collect()
}
