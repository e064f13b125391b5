//! The data exchange handshake, which precedes the first frame: protocol, version, sender, recipient and lane.
//!
//! Both sides send `"SKEX", version u16, sender, recipient, lane u8`; each address is prefixed with its length as a
//! little-endian u16. The connecting side sends first. Invariant: a process is never mistaken for the one
//! that its peer meant to reach.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAGIC: [u8; 4] = *b"SKEX";
const VERSION: u16 = 3;

/// Maximum length of an address.
pub(super) const MAX_ADDRESS_BYTES: usize = 255;

/// The handshake message: the sender's address, and that of its intended recipient.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) from: String,
    pub(super) to: String,
    /// Which of the connections between the two processes this is.
    pub(super) lane: u8,
}

pub(super) async fn write_hello(
    stream: &mut (impl AsyncWrite + Unpin),
    from: &str,
    to: &str,
    lane: u8,
) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend(VERSION.to_le_bytes());
    for address in [from, to] {
        bytes.extend((address.len() as u16).to_le_bytes());
        bytes.extend(address.as_bytes());
    }
    bytes.push(lane);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

pub(super) async fn read_hello(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Hello> {
    let mut magic = [0; 4];
    stream.read_exact(&mut magic).await?;
    if magic != MAGIC {
        return Err(invalid_data("the peer is not a TaskManager, or has different TLS settings"));
    }
    let version = stream.read_u16_le().await?;
    if version != VERSION {
        return Err(invalid_data(format!(
            "the peer uses protocol version {version}, but this process uses {VERSION}"
        )));
    }
    let from = read_address(stream).await?;
    let to = read_address(stream).await?;
    Ok(Hello { from, to, lane: stream.read_u8().await? })
}

async fn read_address(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let length = usize::from(stream.read_u16_le().await?);
    if length > MAX_ADDRESS_BYTES {
        return Err(invalid_data(format!(
            "the handshake has an address of {length} bytes; the limit is {MAX_ADDRESS_BYTES}"
        )));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    String::from_utf8(bytes).map_err(|_| invalid_data("the handshake has an address that is not valid UTF-8"))
}

pub(super) fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
