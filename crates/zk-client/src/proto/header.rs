//! The headers of requests and responses.

use crate::jute::{Reader, Result, Write};

/// The header of each request after the connect request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestHeader {
    /// The request id, which the client assigns.
    pub xid: i32,
    /// The request's opcode, one of [`op`](crate::proto::numbers::op).
    pub op: i32,
}

impl RequestHeader {
    /// The encoded size of the header.
    pub const BYTES: usize = 8;

    /// Reads a header.
    #[inline]
    pub fn read(reader: &mut Reader) -> Result<Self> {
        Ok(RequestHeader { xid: reader.int()?, op: reader.int()? })
    }
}

/// The header of each response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyHeader {
    /// The request's xid.
    pub xid: i32,
    /// The newest transaction that the server has applied.
    pub zxid: i64,
    /// The error [`Code`](super::Code), or 0 on success.
    pub err: i32,
}

impl ReplyHeader {
    /// Reads a header.
    #[inline]
    pub fn read(reader: &mut Reader) -> Result<Self> {
        Ok(ReplyHeader { xid: reader.int()?, zxid: reader.long()?, err: reader.int()? })
    }

    /// Writes a header.
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        out.int(self.xid);
        out.long(self.zxid);
        out.int(self.err);
    }
}

/// The header of each operation in a multi request or response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MultiHeader {
    /// The operation's opcode, one of [`op`](crate::proto::numbers::op).
    pub op: i32,
    /// Whether this header marks the end of the multi.
    pub done: bool,
    /// The operation's error [`Code`](super::Code); -1 in requests.
    pub err: i32,
}

impl MultiHeader {
    /// The header that ends a multi.
    pub const END: MultiHeader = MultiHeader { op: -1, done: true, err: -1 };

    /// Reads a header.
    #[inline]
    pub fn read(reader: &mut Reader) -> Result<Self> {
        Ok(MultiHeader { op: reader.int()?, done: reader.boolean()?, err: reader.int()? })
    }

    /// Writes a header.
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        out.int(self.op);
        out.boolean(self.done);
        out.int(self.err);
    }
}
