//! The wire protocol between a materialized table's reader and a TaskManager.
//!
//! The reader starts with [`MAGIC`], in place of a TaskManager's handshake. The rest consists of frames: a
//! length (u32, little endian) and a [`Message`] in postcard. Rows follow in a separate frame after the
//! message that announces them. The TaskManager sends `Challenge`, and the reader responds with `Proof`.
//! Then, repeatedly, the reader sends `Ask`, and receives `Head`, any number of `Rows` and `Whole`, and
//! `End`, which may come early with an error.
//!
//! A writer sends `OpenWrite`, and then each `Write`, to which the TaskManager responds with `Written`.

use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use arrow::array::RecordBatch;
use serde::{Deserialize, Serialize};
use streamkeeper_cluster_network::table_socket::{MAGIC, Stream, TableSocket};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_queryable::index::IndexQuery;
use streamkeeper_queryable::versions::{Provenance, ShardDetails, TableVersion};
use streamkeeper_queryable::writes::{WriteId, WriteRequest, WriteResponse};
use streamkeeper_queryable::{ExpectedSchema, ShardError, ShardHeader, Version};

pub(super) const VERSION: u16 = 2;

/// Maximum size of a message.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
const MAX_ROWS_BYTES: usize = 1 << 30;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Challenge {
        version: u16,
        nonce: [u8; 16],
    },
    /// The nonce, signed with the cluster key; empty if there is no key.
    Proof(String),
    Ask {
        #[serde(rename = "lineage")]
        chain_id: String,
        subtask: usize,
        wanted: ExpectedSchema,
        seen: Option<Version>,
        what: ReadKind,
        /// The version to read; `None` for the latest.
        version: Option<TableVersion>,
    },
    Head(ShardHeader, Option<ShardDetails>),
    Rows,
    /// The snapshot is complete, and changes follow. Repeated as a heartbeat while there are no changes.
    /// It has the version that the rows so far represent, if they are consistent.
    Whole(Option<Provenance>),
    End(Result<(), ShardError>),
    /// Opens the connection's write session. An error is reported in response to the next `Write`.
    OpenWrite {
        #[serde(rename = "lineage")]
        chain_id: String,
        id: WriteId,
        schema: ExpectedSchema,
    },
    /// A request in the write session. A `Stage` request is followed by its rows.
    Write(WriteRequest),
    Written(Result<WriteResponse, ShardError>),
}

/// The kind of a read request. A `Keys` request is followed by a frame with the lookup keys.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReadKind {
    Status,
    Keys,
    All,
    Follow,
    Index(IndexQuery),
}

/// One end of a connection. Written messages are buffered until [`Self::flush`].
pub(super) struct TableConnection {
    stream: BufReader<Box<dyn Stream>>,
    /// The underlying socket, for setting timeouts.
    socket: TcpStream,
    timeout: Option<Duration>,
    unsent: Vec<u8>,
}

pub(super) fn protocol_error(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

impl TableConnection {
    pub(super) fn new(TableSocket { stream, socket }: TableSocket) -> Self {
        Self { stream: BufReader::new(stream), socket, timeout: None, unsent: Vec::new() }
    }

    /// Sets the read and write timeouts.
    pub(super) fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        if self.timeout.replace(timeout) != Some(timeout) {
            self.socket.set_read_timeout(Some(timeout))?;
            self.socket.set_write_timeout(Some(timeout))?;
        }
        Ok(())
    }

    pub(super) fn write_magic(&mut self) {
        self.unsent.extend(MAGIC);
    }

    fn write_frame(
        &mut self,
        limit: usize,
        write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let start = self.unsent.len();
        self.unsent.extend([0; 4]);
        write(&mut self.unsent)?;
        let length = check_frame_size(self.unsent.len() - start - 4, limit)? as u32;
        self.unsent[start..start + 4].copy_from_slice(&length.to_le_bytes());
        Ok(())
    }

    pub(super) fn write_message(&mut self, message: &Message) -> io::Result<()> {
        self.write_frame(MAX_MESSAGE_BYTES, |bytes| {
            postcard::to_extend(message, bytes).map_err(protocol_error)
        })
    }

    pub(super) fn write_rows(&mut self, rows: &RecordBatch) -> io::Result<()> {
        self.write_frame(MAX_ROWS_BYTES, |bytes| rows.encode(bytes).map_err(protocol_error))
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len()
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&std::mem::take(&mut self.unsent))?;
        self.stream.get_mut().flush()
    }

    fn read_frame(&mut self, limit: usize) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let mut bytes = vec![0; check_frame_size(u32::from_le_bytes(length) as usize, limit)?];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn read_message(&mut self) -> io::Result<Message> {
        postcard::from_bytes(&self.read_frame(MAX_MESSAGE_BYTES)?).map_err(protocol_error)
    }

    pub(super) fn read_rows(&mut self) -> io::Result<RecordBatch> {
        RecordBatch::decode(&self.read_frame(MAX_ROWS_BYTES)?).map_err(protocol_error)
    }
}

fn check_frame_size(bytes: usize, limit: usize) -> io::Result<usize> {
    if bytes > limit {
        Err(protocol_error(format!("a frame has {bytes} bytes, and the limit is {limit}")))
    } else {
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::encodings::samples;

    #[test]
    fn messages_keep_their_encoding() {
        // A release may append variants, which adds lines at the end. The bytes of a line never change.
        expect_test::expect_file!["encodings.txt"].assert_eq(&samples::<Message>());
    }
}
