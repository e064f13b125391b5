//! Encodes pipelined requests, and matches each response to its request. This module does no I/O, so the
//! blocking client and the asynchronous sessions share it.

use std::collections::VecDeque;

use super::{Error, Notification, OldestPendingRequest, Reply, ResponseBody, Result};
use crate::jute::{JuteError, Reader, Write};
use crate::proto::ReplyHeader;
use crate::proto::numbers::{op, xid};

/// The requests that have no response yet, oldest first. Each has a tag `T`, which is returned with its
/// response.
#[derive(Debug)]
pub struct Pipeline<T> {
    next_xid: i32,
    pending: VecDeque<Pending<T>>,
}

#[derive(Debug)]
struct Pending<T> {
    xid: i32,
    op: i32,
    tag: T,
}

/// A decoded frame from the server.
#[derive(Debug)]
pub enum Incoming<T> {
    /// A response, and the tag of its request.
    Reply(Reply, T),
    /// A watch notification.
    Notification(Notification),
    /// The response to a ping that was sent outside the pipeline.
    Pong,
}

impl<T> Default for Pipeline<T> {
    fn default() -> Self {
        Pipeline { next_xid: 1, pending: VecDeque::new() }
    }
}

impl<T> Pipeline<T> {
    /// Allocates the xid for a request of type `op`.
    pub fn next_xid(&mut self, op: i32) -> i32 {
        match op {
            op::PING => xid::PING,
            op::AUTH => xid::AUTH,
            op::SET_WATCHES | op::SET_WATCHES2 => xid::SET_WATCHES,
            _ => {
                let xid = self.next_xid;
                self.next_xid = if xid == i32::MAX { 1 } else { xid + 1 };
                xid
            }
        }
    }

    /// Records a request as pending, and returns its frame. Frames must be sent in the order of these calls.
    pub fn encode(&mut self, xid: i32, op: i32, body: &[u8], tag: T) -> Vec<u8> {
        self.pending.push_back(Pending { xid, op, tag });
        let mut frame = Vec::with_capacity(body.len() + 8);
        frame.int(xid);
        frame.int(op);
        frame.extend_from_slice(body);
        frame
    }

    /// Decodes a frame from the server. After an error, the connection is unusable.
    pub fn decode(&mut self, frame: &[u8]) -> Result<Incoming<T>> {
        let mut reader = Reader::new(frame);
        let ReplyHeader { xid, zxid, err } = ReplyHeader::read(&mut reader)?;
        if xid == xid::NOTIFICATION {
            return Ok(Incoming::Notification(Notification::read(zxid, &mut reader)?));
        }

        // The server responds to these opcodes immediately, ahead of writes in flight.
        let may_overtake = |pending: &Pending<T>| matches!(pending.op, op::AUTH | op::PING | op::SASL);
        let pending = match self.pending.iter().position(|pending| pending.xid == xid) {
            Some(at) if at == 0 || may_overtake(&self.pending[at]) => self.pending.remove(at),
            None if xid == xid::PING => return Ok(Incoming::Pong),
            _ => None,
        };
        let Some(Pending { op, tag, .. }) = pending else {
            let wanted = OldestPendingRequest(self.pending.front().map(|pending| pending.xid));
            return Err(Error::OutOfOrder { got: xid, wanted });
        };

        let body = reader.rest().to_vec();
        let answer = ResponseBody::read(op, &mut reader)?;
        Ok(Incoming::Reply(Reply { xid, op, zxid, err, answer, body }, tag))
    }

    /// The number of pending requests.
    pub(crate) fn unanswered(&self) -> usize {
        self.pending.len()
    }

    /// Removes the pending requests of a lost connection, and returns their tags.
    ///
    /// The xids continue on the next connection. Apache ZooKeeper identifies a write by its session and xid, so
    /// a reused xid could get the response to an earlier write.
    pub fn abandon(&mut self) -> Vec<T> {
        self.pending.drain(..).map(|pending| pending.tag).collect()
    }
}

/// Removes the first frame from the received bytes, if it is complete. Fails if it is longer than `max_bytes`.
pub fn take_frame(received: &mut Vec<u8>, max_bytes: usize) -> Result<Option<Vec<u8>>> {
    let Some(length) = received.first_chunk().map(|bytes| i32::from_be_bytes(*bytes)) else {
        return Ok(None);
    };
    let length = usize::try_from(length)
        .ok()
        .filter(|length| *length <= max_bytes)
        .ok_or(JuteError::Length { at: 0, length })?;
    let Some(frame) = received.get(4..4 + length).map(<[u8]>::to_vec) else { return Ok(None) };
    received.drain(..4 + length);
    Ok(Some(frame))
}
