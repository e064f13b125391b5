//! RPC framing: a four-byte big-endian length, followed by that many bytes of postcard. The highest bit of the
//! length says that the message continues in the next frame.
//!
//! Invariant: a length field alone allocates nothing. A handshake is limited to [`MAX_FRAME_BYTES`], and any later
//! message to [`MAX_MESSAGE_BYTES`].

use std::io::{self, Read};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a frame.
pub(crate) const MAX_FRAME_BYTES: usize = 16 << 20;

/// Maximum size of a message that spans several frames.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 30;

const LENGTH_BYTES: usize = 4;
const CONTINUES_BIT: u32 = 1 << 31;

/// Encodes a message as one frame.
///
/// # Errors
/// When the message exceeds [`MAX_FRAME_BYTES`].
pub(crate) fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, String> {
    encode_up_to(message, MAX_FRAME_BYTES)
}

/// Encodes a message as consecutive frames.
///
/// # Errors
/// When the message exceeds `max_bytes`.
pub(crate) fn encode_up_to<T: Serialize>(message: &T, max_bytes: usize) -> Result<Vec<u8>, String> {
    let payload = postcard::to_vec(message).map_err(|e| e.to_string())?;
    if payload.len() > max_bytes {
        return Err(format!("a message of {} bytes is longer than {max_bytes}", payload.len()));
    }

    let mut frames =
        Vec::with_capacity(payload.len() + LENGTH_BYTES * payload.len().div_ceil(MAX_FRAME_BYTES));
    let mut chunks = payload.chunks(MAX_FRAME_BYTES);
    while let Some(chunk) = chunks.next() {
        let flag = if chunks.len() > 0 { CONTINUES_BIT } else { 0 };
        frames.extend_from_slice(&(chunk.len() as u32 | flag).to_be_bytes());
        frames.extend_from_slice(chunk);
    }
    Ok(frames)
}

/// Reads and decodes a message of at most [`MAX_FRAME_BYTES`].
///
/// # Errors
/// `UnexpectedEof` at the end of the stream; `InvalidData` when the frame or the message is malformed.
pub(crate) fn read<T: DeserializeOwned>(reader: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<T> {
    read_payload(reader, buffer, MAX_FRAME_BYTES)?;
    decode(buffer)
}

/// Reads the payload of the next message into `buffer`, which is reused from message to message.
pub(crate) fn read_payload(reader: &mut impl Read, buffer: &mut Vec<u8>, max_bytes: usize) -> io::Result<()> {
    buffer.clear();
    buffer.shrink_to(MAX_FRAME_BYTES);
    loop {
        let mut header = [0; LENGTH_BYTES];
        reader.read_exact(&mut header)?;
        let header = u32::from_be_bytes(header);
        let continues = header == CONTINUES_BIT | MAX_FRAME_BYTES as u32;
        let bytes = if continues { MAX_FRAME_BYTES } else { header as usize };
        let limit = MAX_FRAME_BYTES.min(max_bytes - buffer.len());
        if bytes > limit {
            let reason = format!("a frame of {bytes} bytes is longer than {limit}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }

        if reader.by_ref().take(bytes as u64).read_to_end(buffer)? < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if !continues {
            return Ok(());
        }
    }
}

/// Decodes the payload of a frame.
pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> io::Result<T> {
    let (message, rest) = postcard::take_from_bytes(payload)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string()))?;
    if !rest.is_empty() {
        let reason = format!("a frame has {} trailing bytes after its message", rest.len());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_in_order() {
        let mut bytes = encode(&("a", 1u64)).expect("short");
        bytes.extend(encode(&("b", 2u64)).expect("short"));
        let mut reader = bytes.as_slice();
        let mut buffer = Vec::new();
        assert_eq!(read::<(String, u64)>(&mut reader, &mut buffer).expect("first"), ("a".into(), 1));
        assert_eq!(read::<(String, u64)>(&mut reader, &mut buffer).expect("second"), ("b".into(), 2));
        let end = read::<(String, u64)>(&mut reader, &mut buffer).expect_err("no third");
        assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn malformed_frame_is_rejected() {
        let error_kind =
            |bytes: &[u8]| read::<u8>(&mut &*bytes, &mut Vec::new()).expect_err("refused").kind();
        assert_eq!(error_kind(&[0xff; 8]), io::ErrorKind::InvalidData, "too long");
        assert_eq!(error_kind(&[0, 0, 0, 2, 7, 7]), io::ErrorKind::InvalidData, "a byte too many");
        assert_eq!(error_kind(&[0, 0, 0, 0]), io::ErrorKind::InvalidData, "empty");
        assert_eq!(error_kind(&[0, 0, 0, 2, 7]), io::ErrorKind::UnexpectedEof, "cut off");
        assert!(encode(&"x".repeat(MAX_FRAME_BYTES)).is_err());
    }
}
