//! Compresses documents that are too large for a znode. The format is `{"v":2,"gzip":"…"}`: the version 1
//! text, gzipped and Base64-encoded.
//!
//! Invariant: every compressed document can be decompressed, and neither direction needs more than
//! [`MAX_TEXT_BYTES`]. Builds that support only version 1 report the unsupported version, and leave the
//! document untouched.

use std::io::{Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

/// Maximum uncompressed size of a document, in bytes.
pub(crate) const MAX_TEXT_BYTES: usize = 4 << 20;

/// Maximum compressed size, in bytes. ZooKeeper accepts requests up to 1 MiB, and other documents are written
/// in the same request.
const MAX_PACKED_BYTES: usize = 900 << 10;

const ENVELOPE_PREFIX: &str = r#"{"v":2,"gzip":""#;
const ENVELOPE_SUFFIX: &str = r#""}"#;

/// Compresses `text` into the content of a znode.
///
/// # Errors
/// If the document is too large, before or after compression.
pub(crate) fn pack(text: &[u8]) -> Result<Vec<u8>, String> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(format!("it has {} bytes, the limit is {MAX_TEXT_BYTES}; make it smaller", text.len()));
    }

    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let packed = encoder.write_all(text).and_then(|()| encoder.finish()).map_err(|e| e.to_string())?;
    let packed = format!("{ENVELOPE_PREFIX}{}{ENVELOPE_SUFFIX}", STANDARD.encode(packed));
    if packed.len() > MAX_PACKED_BYTES {
        return Err(format!(
            "it has {} bytes ({} when they are compressed), and the limit is {MAX_PACKED_BYTES}; \
             make it smaller",
            text.len(),
            packed.len()
        ));
    }
    Ok(packed.into_bytes())
}

/// Decompresses `document`. Returns `None` if it is not compressed.
///
/// # Errors
/// If the document is corrupt or too large.
pub(crate) fn unpack(document: &[u8]) -> Result<Option<Vec<u8>>, String> {
    let packed = document
        .strip_prefix(ENVELOPE_PREFIX.as_bytes())
        .and_then(|rest| rest.strip_suffix(ENVELOPE_SUFFIX.as_bytes()));
    let Some(packed) = packed else { return Ok(None) };
    if document.len() > MAX_PACKED_BYTES {
        return Err(format!("it has {} bytes, the limit is {MAX_PACKED_BYTES}", document.len()));
    }

    let corrupt = |error: &dyn std::fmt::Display| format!("its compressed content is corrupt: {error}");
    let packed = STANDARD.decode(packed).map_err(|e| corrupt(&e))?;
    let mut text = Vec::new();
    let limit = MAX_TEXT_BYTES as u64 + 1;
    GzDecoder::new(packed.as_slice()).take(limit).read_to_end(&mut text).map_err(|e| corrupt(&e))?;
    if text.len() > MAX_TEXT_BYTES {
        return Err(format!("it has more than {MAX_TEXT_BYTES} bytes when decompressed"));
    }
    Ok(Some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_round_trips_and_rejects_corrupt_or_oversized_input() {
        let numbers: Vec<String> = (0..100_000u64).map(|n| (n * 7_919 % 1_000_003).to_string()).collect();
        let text = numbers.join(", ").into_bytes();
        let packed = pack(&text).expect("an ordinary list");
        assert_eq!(unpack(&packed), Ok(Some(text)));
        assert_eq!(unpack(br#"{"v":1,"a":"b"}"#), Ok(None));

        let mut corrupt = packed;
        corrupt[400] ^= 1;
        assert!(unpack(&corrupt).expect_err("damaged").contains("is corrupt"));
        assert!(
            pack(&vec![b'x'; MAX_TEXT_BYTES + 1]).expect_err("too large").contains("the limit is 4194304")
        );

        let mut random = 7u64;
        let mut next = || {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 56) as u8
        };
        let noise: Vec<u8> = (0..1 << 20).map(|_| next()).collect();
        assert!(pack(&noise).expect_err("too large").contains("when they are compressed"));

        let bomb = format!(
            "{ENVELOPE_PREFIX}{}{ENVELOPE_SUFFIX}",
            STANDARD.encode(gzip(&vec![0; MAX_TEXT_BYTES + 1]))
        );
        assert!(unpack(bomb.as_bytes()).expect_err("too large").contains("more than 4194304"));
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(text).expect("memory");
        encoder.finish().expect("memory")
    }
}
