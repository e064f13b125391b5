//! The frame format of the data exchange: a 16-byte header and a payload.
//!
//! The header is `kind u8, 0 0 0, payload length u32, handle u64`, little endian. A handle identifies a
//! channel within one connection and direction. The receiver chooses it and announces it in `Open`. Handles
//! are never reused, so a late frame matches no channel.
//!
//! Invariant: a length is checked against the limit for its kind before any memory is allocated.

use std::time::Duration;

use streamkeeper_dataflow::transport::network::ChannelId;

/// Size of a frame header.
pub(super) const HEADER_BYTES: usize = 16;

/// Maximum size of a batch. Senders split their batches well below it.
pub(super) const MAX_DATA_BYTES: usize = 256 << 20;

/// Maximum size of a control message. A barrier may carry a job's configuration, which is limited to 4 MiB.
pub(super) const MAX_CONTROL_FRAME_BYTES: usize = 8 << 20;

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// A record batch.
    Data = 1,
    /// A control message: a watermark, a checkpoint barrier, an idleness change or the end of input.
    Control = 2,
    /// From the receiver: announces a channel's handle and window.
    Open = 3,
    /// From the receiver: grants credit for consumed bytes.
    Grant = 4,
    /// From the receiver: closes the channel.
    Close = 5,
    /// From the sender: ends the channel.
    Finish = 6,
    /// A [heartbeat](super::heartbeat). It belongs to no channel, and its handle is 0.
    Heartbeat = 7,
    /// From the sender: it waits for credit, so the next grant must not be delayed.
    Blocked = 8,
}

/// The header that precedes a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) length: u32,
    pub(super) handle: u64,
}

/// A protocol violation by the peer, which closes the connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct ProtocolViolation(pub(super) String);

impl Header {
    pub(super) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = self.kind as u8;
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        bytes[8..].copy_from_slice(&self.handle.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: [u8; HEADER_BYTES]) -> Result<Self, ProtocolViolation> {
        let [kind, pad @ .., l0, l1, l2, l3, h0, h1, h2, h3, h4, h5, h6, h7] = bytes;
        let length = u32::from_le_bytes([l0, l1, l2, l3]);
        let handle = u64::from_le_bytes([h0, h1, h2, h3, h4, h5, h6, h7]);
        let (kind, lengths) = match (kind, pad) {
            (1, [0, 0, 0]) => (Kind::Data, 0..=MAX_DATA_BYTES),
            (2, [0, 0, 0]) => (Kind::Control, 0..=MAX_CONTROL_FRAME_BYTES),
            (3, [0, 0, 0]) => (Kind::Open, OPEN_BYTES..=OPEN_BYTES),
            (4, [0, 0, 0]) => (Kind::Grant, GRANT_BYTES..=GRANT_BYTES),
            (5, [0, 0, 0]) => (Kind::Close, 0..=0),
            (6, [0, 0, 0]) => (Kind::Finish, 0..=0),
            (7, [0, 0, 0]) => (Kind::Heartbeat, 0..=0),
            (8, [0, 0, 0]) => (Kind::Blocked, 0..=0),
            _ => return Err(ProtocolViolation(format!("invalid frame header {bytes:02x?}"))),
        };

        if !lengths.contains(&(length as usize)) {
            return Err(ProtocolViolation(format!("invalid length for a {kind:?} frame: {length} bytes")));
        }
        Ok(Self { kind, length, handle })
    }
}

const OPEN_BYTES: usize = 44;
const GRANT_BYTES: usize = 12;

/// The payload of an `Open` frame.
pub(super) fn encode_open(id: &ChannelId, window: u64) -> [u8; OPEN_BYTES] {
    let mut bytes = [0; OPEN_BYTES];
    bytes[..16].copy_from_slice(&id.job);
    bytes[16..24].copy_from_slice(&id.generation.to_le_bytes());
    bytes[24..28].copy_from_slice(&id.edge.to_le_bytes());
    bytes[28..32].copy_from_slice(&id.producer.to_le_bytes());
    bytes[32..36].copy_from_slice(&id.consumer.to_le_bytes());
    bytes[36..].copy_from_slice(&window.to_le_bytes());
    bytes
}

/// Decodes the payload of an `Open` frame: the channel id and the window size.
pub(super) fn decode_open(bytes: &[u8]) -> Result<(ChannelId, u64), ProtocolViolation> {
    let malformed = || ProtocolViolation("malformed Open frame".into());
    let (job, rest) = bytes.split_first_chunk::<16>().ok_or_else(malformed)?;
    let (generation, rest) = rest.split_first_chunk::<8>().ok_or_else(malformed)?;
    let (numbers, window) = rest.split_first_chunk::<12>().ok_or_else(malformed)?;
    let [e0, e1, e2, e3, p0, p1, p2, p3, c0, c1, c2, c3] = *numbers;
    let id = ChannelId {
        job: *job,
        generation: u64::from_le_bytes(*generation),
        edge: u32::from_le_bytes([e0, e1, e2, e3]),
        producer: u32::from_le_bytes([p0, p1, p2, p3]),
        consumer: u32::from_le_bytes([c0, c1, c2, c3]),
    };
    Ok((id, u64::from_le_bytes(window.try_into().map_err(|_| malformed())?)))
}

/// The payload of a `Grant` frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grant {
    /// The credit.
    pub(super) bytes: u64,
    /// How long the receiver has delayed the grant. This time must not make the consumer look slow.
    pub(super) delay: Duration,
}

impl Grant {
    pub(super) fn encode(self) -> Vec<u8> {
        let delay_micros = u32::try_from(self.delay.as_micros()).unwrap_or(u32::MAX);
        [&self.bytes.to_le_bytes()[..], &delay_micros.to_le_bytes()].concat()
    }

    pub(super) fn decode(payload: &[u8]) -> Result<Self, ProtocolViolation> {
        let malformed = || ProtocolViolation("malformed Grant frame".into());
        let (bytes, delay_micros) = payload.split_first_chunk().ok_or_else(malformed)?;
        let delay_micros = u32::from_le_bytes(delay_micros.try_into().map_err(|_| malformed())?);
        Ok(Self { bytes: u64::from_le_bytes(*bytes), delay: Duration::from_micros(delay_micros.into()) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_to_a_header_within_limits_or_fail(bytes: [u8; HEADER_BYTES], kind in 0u8..10) {
            let mut bytes = bytes;
            bytes[0] = kind;
            let pad = bytes[1] & 1;
            bytes[1..4].fill(pad);
            if let Ok(header) = Header::decode(bytes) {
                prop_assert!(header.length as usize <= MAX_DATA_BYTES);
                prop_assert_eq!(header.encode(), bytes);
            }
        }

        #[test]
        fn open_payload_round_trips(job: [u8; 16], generation: u64, edge: u32, producer: u32, consumer: u32, window: u64) {
            let id = ChannelId { job, generation, edge, producer, consumer };
            prop_assert_eq!(decode_open(&encode_open(&id, window)), Ok((id, window)));
            prop_assert!(decode_open(&encode_open(&id, window)[1..]).is_err());
        }
    }

    #[test]
    fn each_frame_kind_round_trips_and_enforces_its_limit() {
        use Kind::{Blocked, Close, Control, Data, Finish, Grant, Heartbeat, Open};
        let limits = [
            (Data, MAX_DATA_BYTES),
            (Control, MAX_CONTROL_FRAME_BYTES),
            (Open, OPEN_BYTES),
            (Grant, GRANT_BYTES),
            (Close, 0),
            (Finish, 0),
            (Heartbeat, 0),
            (Blocked, 0),
        ];
        for (kind, limit) in limits {
            let header = Header { kind, length: limit as u32, handle: 1 << 40 };
            assert_eq!(Header::decode(header.encode()), Ok(header));
            let longer = Header { length: limit as u32 + 1, ..header };
            assert!(Header::decode(longer.encode()).is_err(), "{kind:?}");
        }
    }
}
