//! Splits a client's byte stream into packets.
//!
//! A connection that is idle between packets holds no buffer. A packet over the size limit is never buffered:
//! its header is kept for the error response, and the rest is skipped. The first packet, which is
//! unauthenticated, has a small size limit, and `setWatches` has a large one.

use streamkeeper_zk_client::jute::Reader;
use streamkeeper_zk_client::proto::RequestHeader;
use streamkeeper_zk_client::proto::numbers::op;

/// The size of a request header, which holds the xid and the opcode.
const HEADER_BYTES: usize = 8;
/// A length prefix above this is treated as garbage, because no legitimate packet is that long.
const IMPLAUSIBLE_LENGTH_BYTES: usize = 1 << 30;
/// Maximum size of the first packet. A connect request has 45 bytes; until it has arrived, a connection
/// buffers no more than this.
pub(crate) const MAX_FIRST_PACKET_BYTES: usize = 1024;
/// Maximum size of a `setWatches` request, unless `jute.maxbuffer` is larger. Apache's C client restores all
/// its watches in one request.
const MAX_SET_WATCHES_BYTES: usize = 16 << 20;

/// The next item in a client's input.
#[derive(Debug, PartialEq, Eq)]
pub enum Item<'a> {
    /// A packet, without its length.
    Packet(&'a [u8]),
    /// The header of an oversized packet, and the packet's full length.
    Oversized(&'a [u8], usize),
    /// A four-letter command instead of a first packet, and the bytes after it.
    Command([u8; 4], &'a [u8]),
    /// A negative or implausible length, which no ZooKeeper client sends.
    Garbage,
}

/// Splits a byte stream into packets.
#[derive(Debug, Default)]
pub struct Input {
    /// The received part of an incomplete packet.
    partial_packet: Vec<u8>,
    /// The number of bytes of an oversized packet that remain to be discarded.
    bytes_to_skip: usize,
    /// Whether the first packet has been received.
    is_past_first_packet: bool,
}

impl Input {
    /// Consumes `bytes`, and calls `on_item` for every complete item. `limit_bytes` is the maximum packet
    /// size, and `is_command` recognizes four-letter commands.
    pub fn feed(
        &mut self,
        bytes: &[u8],
        limit_bytes: usize,
        is_command: impl Fn(&[u8; 4]) -> bool,
        mut on_item: impl FnMut(Item),
    ) {
        if self.partial_packet.is_empty() {
            let consumed = self.split_items(bytes, limit_bytes, &is_command, &mut on_item);
            self.partial_packet.extend_from_slice(&bytes[consumed..]);
            return;
        }

        let mut buffered = std::mem::take(&mut self.partial_packet);
        buffered.extend_from_slice(bytes);
        let consumed = self.split_items(&buffered, limit_bytes, &is_command, &mut on_item);
        self.partial_packet = match consumed {
            0 => buffered,
            // Copy the remainder, to free a large packet's buffer.
            consumed => buffered[consumed..].to_vec(),
        };
    }

    /// The number of buffered bytes.
    pub fn held_bytes(&self) -> usize {
        self.partial_packet.len()
    }

    /// The maximum size of the packet that starts with `header`.
    fn size_limit(&self, header: &[u8], limit_bytes: usize) -> usize {
        if !self.is_past_first_packet {
            return limit_bytes.min(MAX_FIRST_PACKET_BYTES);
        }
        match RequestHeader::read(&mut Reader::new(header)).map(|header| header.op) {
            Ok(op::SET_WATCHES | op::SET_WATCHES2) => limit_bytes.max(MAX_SET_WATCHES_BYTES),
            _ => limit_bytes,
        }
    }

    /// Calls `on_item` for the complete items in `bytes`, and returns the number of bytes consumed.
    fn split_items(
        &mut self,
        bytes: &[u8],
        limit_bytes: usize,
        is_command: &impl Fn(&[u8; 4]) -> bool,
        on_item: &mut impl FnMut(Item),
    ) -> usize {
        let mut offset = 0;
        loop {
            let skipped = self.bytes_to_skip.min(bytes.len() - offset);
            self.bytes_to_skip -= skipped;
            offset += skipped;
            let Some(prefix) = bytes[offset..].first_chunk::<4>() else { return offset };
            if !self.is_past_first_packet && is_command(prefix) {
                let rest = &bytes[offset + 4..];
                // Wait for the 8-byte mask of `stmk`, the only command with an argument.
                if prefix == b"stmk" && rest.len() < 8 {
                    return offset;
                }
                self.is_past_first_packet = true;
                on_item(Item::Command(*prefix, rest));
                return bytes.len();
            }
            let length = usize::try_from(i32::from_be_bytes(*prefix)).unwrap_or(usize::MAX);
            if length > IMPLAUSIBLE_LENGTH_BYTES {
                on_item(Item::Garbage);
                return bytes.len();
            }
            let rest = &bytes[offset + 4..];
            let header_length = HEADER_BYTES.min(length);
            let Some(header) = rest.get(..header_length) else { return offset };
            if length > self.size_limit(header, limit_bytes) {
                on_item(Item::Oversized(header, length));
                offset += 4 + header_length;
                self.bytes_to_skip = length - header_length;
            } else {
                if rest.len() < length {
                    return offset;
                }
                on_item(Item::Packet(&rest[..length]));
                offset += 4 + length;
            }
            self.is_past_first_packet = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `bytes` in chunks of `step`, and describes the resulting items.
    fn split_items(bytes: &[u8], step: usize) -> Vec<String> {
        let mut input = Input::default();
        let mut seen = Vec::new();
        for piece in bytes.chunks(step) {
            input.feed(
                piece,
                10,
                |command| command == b"ruok",
                |item| {
                    seen.push(match item {
                        Item::Packet(packet) => format!("packet {packet:?}"),
                        Item::Oversized(header, length) => format!("oversized {header:?} of {length}"),
                        Item::Command(command, _) => String::from_utf8_lossy(&command).into_owned(),
                        Item::Garbage => "garbage".into(),
                    });
                },
            );
        }
        seen
    }

    #[test]
    fn packets_are_reassembled_from_chunks_of_any_size() {
        let mut bytes = Vec::new();
        for packet in [&[1, 2, 3][..], &[], &[9; 12], &[4; 10]] {
            bytes.extend_from_slice(&(packet.len() as u32).to_be_bytes());
            bytes.extend_from_slice(packet);
        }
        let expected = [
            "packet [1, 2, 3]",
            "packet []",
            "oversized [9, 9, 9, 9, 9, 9, 9, 9] of 12",
            "packet [4, 4, 4, 4, 4, 4, 4, 4, 4, 4]",
        ];
        for step in 1..=bytes.len() {
            assert_eq!(split_items(&bytes, step), expected, "in pieces of {step}");
        }
    }

    #[test]
    fn four_letter_words_are_recognized_only_at_the_start_of_a_connection() {
        assert_eq!(split_items(b"ruok", 4), ["ruok"]);
        // After a packet, `ruok` is read as a length, which is implausibly large.
        assert_eq!(split_items(b"\0\0\0\x01xruok12345678", 32), ["packet [120]", "garbage"]);
        assert_eq!(split_items(&[0xff, 0xff, 0xff, 0xff], 4), ["garbage"]);
    }

    #[test]
    fn only_the_first_packet_has_the_small_size_limit() {
        let mut input = Input::default();
        let mut seen = Vec::new();
        let mut bytes = 1_000_000u32.to_be_bytes().to_vec();
        bytes.resize(1_000_004, 0);
        for piece in bytes.chunks(1000) {
            input.feed(
                piece,
                0xf_ffff,
                |_| false,
                |item| seen.push(matches!(item, Item::Oversized(&[0, 0, 0, 0, 0, 0, 0, 0], 1_000_000))),
            );
            assert!(input.held_bytes() <= MAX_FIRST_PACKET_BYTES);
        }
        assert_eq!(seen, [true]);
        input.feed(&bytes, 0xf_ffff, |_| false, |item| seen.push(matches!(item, Item::Packet(_))));
        assert_eq!(seen, [true, true]);
    }
}
