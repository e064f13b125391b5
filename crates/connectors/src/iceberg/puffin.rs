//! Deletion vectors: the deleted positions of one data file, as a Roaring bitmap in a Puffin file. No I/O.
//!
//! A blob has its length, a magic number, the bitmap and a CRC-32. The length and the checksum are big-endian,
//! and cover the two parts between them.

use roaring::RoaringTreemap;
use serde_json::json;

use super::format::manifest::BlobRange;

const FILE_MAGIC: &[u8] = b"PFA1";
const VECTOR_MAGIC: &[u8] = &[0xd1, 0xd3, 0x39, 0x64];
/// The field id of the metadata column `_pos`.
const POSITION_FIELD_ID: i32 = 2_147_483_645;

/// Encodes a Puffin file with the deletion vector of one data file.
pub(super) fn encode_file(
    data_file: &str,
    positions: &RoaringTreemap,
) -> std::io::Result<(Vec<u8>, BlobRange)> {
    let mut vector = VECTOR_MAGIC.to_vec();
    positions.serialize_into(&mut vector)?;
    let length = i32::try_from(vector.len()).map_err(std::io::Error::other)?;
    let blob = [&length.to_be_bytes(), vector.as_slice(), &crc32fast::hash(&vector).to_be_bytes()].concat();
    let range = BlobRange { offset: FILE_MAGIC.len() as i64, length: blob.len() as i64 };

    let footer = json!({
        "blobs": [{
            "type": "deletion-vector-v1", "fields": [POSITION_FIELD_ID], "snapshot-id": -1,
            "sequence-number": -1, "offset": range.offset, "length": range.length,
            "properties": {"referenced-data-file": data_file, "cardinality": positions.len().to_string()},
        }],
        "properties": {"created-by": concat!("streamkeeper version ", env!("CARGO_PKG_VERSION"))},
    });
    let footer = footer.to_string().into_bytes();
    let footer_length = (footer.len() as u32).to_le_bytes();
    let flags = [0; 4];
    Ok(([FILE_MAGIC, &blob, FILE_MAGIC, &footer, &footer_length, &flags, FILE_MAGIC].concat(), range))
}

pub(super) fn decode_vector(blob: &[u8]) -> Result<RoaringTreemap, String> {
    let (length, rest) = blob.split_first_chunk().ok_or("it is truncated")?;
    let (vector, checksum) = rest.split_last_chunk().ok_or("it is truncated")?;
    if u32::from_be_bytes(*length) as usize != vector.len() {
        return Err("its length differs from that in the manifest".to_owned());
    }
    if u32::from_be_bytes(*checksum) != crc32fast::hash(vector) {
        return Err("its checksum does not match".to_owned());
    }

    let bitmap = vector.strip_prefix(VECTOR_MAGIC).ok_or("its magic number is unknown")?;
    RoaringTreemap::deserialize_from(bitmap).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vector_round_trips_and_every_corrupt_byte_is_detected() {
        let positions = RoaringTreemap::from([0, 70_000, 1 << 33]);
        let (file, range) = encode_file("data.parquet", &positions).expect("a file");
        let blob = &file[range.offset as usize..][..range.length as usize];
        assert_eq!(decode_vector(blob), Ok(positions));

        for at in 0..blob.len() {
            let mut corrupt = blob.to_vec();
            corrupt[at] ^= 1;
            assert!(decode_vector(&corrupt).is_err() && decode_vector(&blob[..at]).is_err());
        }
    }
}
