//! The binary encoding of a state's frames.

use bytes::Bytes;

use super::state::{Frame, StateSegment};
use crate::base::error::DecodeError;
use crate::spill::reservation::try_buffer;

/// Serializes a segment. Each frame is preceded by its key group (u16) and length (u32), both little endian.
///
/// # Errors
/// When a frame is longer than 4 GiB.
pub(crate) fn encode_frames(segment: &StateSegment) -> Result<Vec<u8>, String> {
    let length = segment.frames.iter().map(|(_, bytes)| bytes.len() + 6).sum();
    let mut out = try_buffer(length, "a checkpoint").map_err(|error| error.to_string())?;
    for (key_group, bytes) in &segment.frames {
        let length = u32::try_from(bytes.len()).map_err(|_| {
            format!("a frame of state `{}` has {} bytes; the limit is 4 GiB", segment.name, bytes.len())
        })?;
        out.extend_from_slice(&key_group.to_le_bytes());
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(bytes);
    }
    Ok(out)
}

/// Parses the output of [`encode_frames`].
///
/// # Errors
/// When a frame is truncated.
pub fn decode_frames(state: &Bytes) -> Result<Vec<Frame>, DecodeError> {
    let mut frames = Vec::new();
    let mut bytes = state.as_ref();
    while !bytes.is_empty() {
        let truncated = || "the state is truncated in the middle of a frame".to_owned();
        let (key_group, rest) = bytes.split_first_chunk::<2>().ok_or_else(truncated)?;
        let (length, rest) = rest.split_first_chunk::<4>().ok_or_else(truncated)?;
        let (frame, rest) =
            rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(truncated)?;
        frames.push((u16::from_le_bytes(*key_group), state.slice_ref(frame)));
        bytes = rest;
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::snapshot::entry::StateKind;

    #[test]
    fn frames_round_trip_and_truncation_is_rejected() {
        let segment = StateSegment {
            uid: String::new(),
            name: "s".into(),
            kind: StateKind::Keyed,
            fingerprint: String::new(),
            frames: [(1, vec![1, 2]), (127, vec![]), (1, vec![3])]
                .map(|(group, bytes)| (group, bytes.into()))
                .into(),
            rows: BTreeMap::new(),
            layer: 0,
            stored: None,
            files: Vec::new(),
            file_entry: None,
        };
        let bytes = Bytes::from(encode_frames(&segment).expect("short frames"));
        let frames = decode_frames(&bytes).expect("the frames are intact");
        assert_eq!(frames, segment.frames);
        assert_eq!(frames[0].1.as_ptr(), bytes[6..].as_ptr(), "a restore has state in memory once");
        assert!(decode_frames(&bytes.slice(..bytes.len() - 1)).is_err());
    }
}
