//! Fuzz targets for checkpoint manifests and RPC frames.

use bytes::Bytes;
use streamkeeper_cluster::reencode_frame;
use streamkeeper_dataflow::snapshot::manifest::{Manifest, decode_frames};

/// Decodes the input as a manifest, both unchanged and with a valid checksum appended. Also decodes it as the
/// frames of a state object.
pub(crate) fn manifest(data: &[u8]) {
    let _ = Manifest::decode(data);
    let checksum = format!("\ncrc32 {:08x}\n", crc32fast::hash(data));
    if let Ok(manifest) = Manifest::decode([data, checksum.as_bytes()].concat()) {
        let round_tripped = Manifest::decode(manifest.encode().expect("a decoded manifest can be encoded"));
        // Exclude the configuration from the comparison, because a round trip may change a float's last
        // digit.
        let round_tripped =
            round_tripped.map(|round_tripped| Manifest { config: manifest.config.clone(), ..round_tripped });
        assert_eq!(round_tripped, Ok(manifest));
    }

    if let Ok(frames) = decode_frames(&Bytes::copy_from_slice(data)) {
        assert_eq!(frames.iter().map(|(_, frame)| 6 + frame.len()).sum::<usize>(), data.len());
    }
}

/// Decodes the input as an RPC frame, both unchanged and with a valid length prefix. Every decoded message
/// must decode again after it is encoded.
pub(crate) fn rpc(data: &[u8]) {
    let framed = [&(data.len() as u32).to_be_bytes(), data].concat();
    for frame in [data, &framed] {
        for encoded in reencode_frame(frame).expect("a decoded message can be encoded") {
            assert!(reencode_frame(&encoded).is_ok_and(|decoded| !decoded.is_empty()), "{encoded:?}");
        }
    }
}
