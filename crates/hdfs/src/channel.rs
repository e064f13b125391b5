//! A data transfer connection to a DataNode: a byte stream with a timeout, which may be signed or encrypted.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::time::Duration;

use ctr::cipher::StreamCipher;
use hadoop_native::security::DigestSaslSession;
use hadoop_native::security::sasl::SaslSession;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::error::{malformed, to_io, within};
use crate::proto::{BlockOpResponse, SUCCESS};

const PROTOCOL_VERSION: u16 = 28;
/// Hadoop's limit for a packet, which here also applies to messages and SASL frames.
const MAX_FRAME_BYTES: usize = 16 << 20;
/// The plain text in one SASL frame. The wrapped frame must fit the server's buffer of 64 KiB.
const SASL_FRAME_BYTES: usize = 32 << 10;
const MAX_LENGTH_PREFIX_BYTES: usize = 5;

/// A data transfer operation, with its opcode.
#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Write = 80,
    Read = 81,
    Transfer = 86,
}

pub(crate) type Cipher = Box<dyn StreamCipher + Send + Sync>;

/// How the bytes after the handshake are protected.
pub(crate) enum Protection {
    None,
    Sasl { session: Box<DigestSaslSession>, unread: VecDeque<u8> },
    Aes { outgoing: Cipher, incoming: Cipher },
}

/// A connection to a DataNode.
pub(crate) struct Channel {
    stream: BufReader<TcpStream>,
    timeout: Duration,
    pub(crate) protection: Protection,
}

impl Channel {
    pub(crate) async fn connect(address: &str, timeout: Duration) -> io::Result<Self> {
        let stream = within(timeout, TcpStream::connect(address)).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), timeout, protection: Protection::None })
    }

    /// Starts an operation. The caller must [check](BlockOpResponse::check) the response.
    pub(crate) async fn request(
        &mut self,
        operation: Operation,
        request: impl Message,
    ) -> io::Result<BlockOpResponse> {
        let mut bytes = PROTOCOL_VERSION.to_be_bytes().to_vec();
        bytes.push(operation as u8);
        bytes.extend(request.encode_length_delimited_to_vec());
        self.write(bytes).await?;
        self.read_message().await
    }

    pub(crate) async fn write(&mut self, mut bytes: Vec<u8>) -> io::Result<()> {
        match &mut self.protection {
            Protection::None => {}
            Protection::Aes { outgoing, .. } => outgoing.apply_keystream(&mut bytes),
            Protection::Sasl { session, .. } => {
                for plain in std::mem::take(&mut bytes).chunks(SASL_FRAME_BYTES) {
                    let frame = session.encode(plain).map_err(to_io)?;
                    bytes.extend((frame.len() as u32).to_be_bytes());
                    bytes.extend(frame);
                }
            }
        }
        within(self.timeout, self.stream.write_all(&bytes)).await
    }

    /// Reads exactly `length` bytes.
    pub(crate) async fn read(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = frame_buffer(length)?;
        within(self.timeout, self.fill(&mut bytes)).await?;
        Ok(bytes)
    }

    async fn fill(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        if let Protection::Sasl { session, unread } = &mut self.protection {
            while unread.len() < bytes.len() {
                let mut frame = frame_buffer(self.stream.read_u32().await? as usize)?;
                self.stream.read_exact(&mut frame).await?;
                unread.extend(session.decode(&frame).map_err(to_io)?);
            }
            return unread.read_exact(bytes);
        }

        self.stream.read_exact(bytes).await?;
        if let Protection::Aes { incoming, .. } = &mut self.protection {
            incoming.apply_keystream(bytes);
        }
        Ok(())
    }

    /// Reads a message that is prefixed with its length as a varint.
    pub(crate) async fn read_message<M: Message + Default>(&mut self) -> io::Result<M> {
        let mut prefix: Vec<u8> = Vec::new();
        while prefix.len() < MAX_LENGTH_PREFIX_BYTES && prefix.last().is_none_or(|byte| byte & 0x80 != 0) {
            prefix.extend(self.read(1).await?);
        }
        let bytes = self.read(prost::decode_length_delimiter(prefix.as_slice())?).await?;
        Ok(M::decode(bytes.as_slice())?)
    }
}

fn frame_buffer(length: usize) -> io::Result<Vec<u8>> {
    if length > MAX_FRAME_BYTES { Err(malformed("frame length")) } else { Ok(vec![0; length]) }
}

impl BlockOpResponse {
    /// Fails with the kind `InvalidData` if the DataNode has rejected the operation.
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.status == SUCCESS {
            return Ok(());
        }
        let message = format!("the operation failed with status {} {}", self.status, self.error);
        Err(io::Error::new(io::ErrorKind::InvalidData, message.trim_end()))
    }
}
