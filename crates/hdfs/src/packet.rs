//! The packets in which a block's data travels.
//!
//! A packet has two lengths, a header, one checksum per chunk of data, and the data. The first length counts
//! itself, the checksums and the data. The second counts the header.

use std::io::{self, ErrorKind};

use prost::Message;
use prost::bytes::{Buf, Bytes};

use crate::channel::Channel;
use crate::error::malformed;
use crate::proto::{Checksum, PacketHeader};

/// The data that one written checksum covers. Only a block's last chunk may be shorter.
pub(crate) const CHUNK_BYTES: usize = 512;
/// The data in a full written packet.
pub(crate) const PACKET_BYTES: usize = 128 * CHUNK_BYTES;
pub(crate) const WRITTEN_CHECKSUM: Checksum = Checksum { algorithm: CRC32C, chunk_bytes: CHUNK_BYTES as u32 };

const NO_CHECKSUM: i32 = 0;
const CRC32: i32 = 1;
const CRC32C: i32 = 2;
const CHECKSUM_BYTES: usize = size_of::<u32>();

pub(crate) fn encode(header: PacketHeader, data: &[u8]) -> Vec<u8> {
    let header = PacketHeader { data_bytes: data.len() as u32, ..header }.encode_to_vec();
    let length = size_of::<u32>() + data.len().div_ceil(CHUNK_BYTES) * CHECKSUM_BYTES + data.len();

    let mut packet = Vec::with_capacity(length + size_of::<u16>() + header.len());
    packet.extend((length as u32).to_be_bytes());
    packet.extend((header.len() as u16).to_be_bytes());
    packet.extend(header);
    for chunk in data.chunks(CHUNK_BYTES) {
        packet.extend(crc_fast::crc32_iscsi(chunk).to_be_bytes());
    }
    packet.extend_from_slice(data);
    packet
}

/// Reads a packet, and returns its header and its verified data.
pub(crate) async fn read(channel: &mut Channel, checksum: &Checksum) -> io::Result<(PacketHeader, Bytes)> {
    let mut lengths = Bytes::from(channel.read(size_of::<u32>() + size_of::<u16>()).await?);
    let body_bytes = (lengths.get_u32() as usize).saturating_sub(size_of::<u32>());
    let header = PacketHeader::decode(channel.read(lengths.get_u16().into()).await?.as_slice())?;
    let checksum_bytes =
        body_bytes.checked_sub(header.data_bytes as usize).ok_or_else(|| malformed("packet"))?;

    let mut data = Bytes::from(channel.read(body_bytes).await?);
    let checksums = data.split_to(checksum_bytes);
    verify(checksum, &checksums, &data)?;
    Ok((header, data))
}

fn verify(checksum: &Checksum, expected: &[u8], data: &[u8]) -> io::Result<()> {
    let hash = match checksum.algorithm {
        NO_CHECKSUM => return Ok(()),
        CRC32 => crc32fast::hash,
        CRC32C => crc_fast::crc32_iscsi,
        _ => return Err(malformed("checksum type")),
    };
    let chunks = data.chunks(checksum.chunk_bytes.max(1) as usize);
    if chunks.map(|chunk| hash(chunk).to_be_bytes()).eq(expected.chunks(CHECKSUM_BYTES)) {
        return Ok(());
    }
    Err(io::Error::new(ErrorKind::InvalidData, "the replica is corrupt: a checksum does not match"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flipped_bit_or_missing_checksum_fails_the_verification() {
        let mut data = vec![7; CHUNK_BYTES + 1];
        let packet = encode(PacketHeader::default(), &data);
        let checksums = &packet[packet.len() - data.len() - 8..][..8];
        verify(&WRITTEN_CHECKSUM, checksums, &data).unwrap();
        verify(&WRITTEN_CHECKSUM, &checksums[..4], &data).unwrap_err();

        data[CHUNK_BYTES] ^= 1;
        verify(&WRITTEN_CHECKSUM, checksums, &data).unwrap_err();
    }
}
