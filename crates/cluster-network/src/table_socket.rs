//! The blocking socket between a materialized table's reader and a TaskManager, on the data exchange port.

use std::io::{self, Read, Write};
use std::net::TcpStream;

/// The first bytes that a table reader sends, which distinguish it from a TaskManager.
pub const MAGIC: [u8; 4] = *b"SKTB";

/// A plain or TLS socket.
pub trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// One end of a table reader's connection.
pub struct TableSocket {
    /// The byte stream, with TLS if configured.
    pub stream: Box<dyn Stream>,
    /// The underlying socket, for setting timeouts.
    pub socket: TcpStream,
}

impl TableSocket {
    /// Makes `socket` blocking. `secure` wraps it in TLS, if configured.
    pub fn new(socket: TcpStream, secure: impl FnOnce(TcpStream) -> Box<dyn Stream>) -> io::Result<Self> {
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        Ok(Self { stream: secure(socket.try_clone()?), socket })
    }
}
