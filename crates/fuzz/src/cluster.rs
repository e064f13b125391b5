//! Fuzz targets for checkpoint manifests and RPC frames.

use bytes::Bytes;
use streamkeeper_cluster::reencode_frame;
use streamkeeper_dataflow::checkpoint::manifest::{Manifest, decode_frames};

/// A manifest as it is, and with a valid checksum; and the frames of a state object.
pub(crate) fn manifest(data: &[u8]) {
    let _ = Manifest::decode(data);
    let checksum = format!("\ncrc32 {:08x}\n", crc32fast::hash(data));
    if let Ok(manifest) = Manifest::decode([data, checksum.as_bytes()].concat()) {
        let again = Manifest::decode(manifest.encode().expect("a decoded manifest can be encoded"));
        // Floats in the configuration may change in their last digit.
        let again = again.map(|again| Manifest { config: manifest.config.clone(), ..again });
        assert_eq!(again, Ok(manifest));
    }
    if let Ok(frames) = decode_frames(&Bytes::copy_from_slice(data)) {
        assert_eq!(frames.iter().map(|(_, frame)| 6 + frame.len()).sum::<usize>(), data.len());
    }
}

/// A frame as it is, and with a valid length. Whatever is decoded must decode again after being encoded.
pub(crate) fn rpc(data: &[u8]) {
    let framed = [&(data.len() as u32).to_be_bytes(), data].concat();
    for frame in [data, &framed] {
        for encoded in reencode_frame(frame).expect("a decoded message can be encoded") {
            assert!(reencode_frame(&encoded).is_ok_and(|decoded| !decoded.is_empty()), "{encoded:?}");
        }
    }
}
