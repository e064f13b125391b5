//! The encoding of splits, writer state and committables: a header with the version, then `postcard`.
//!
//! The header also distinguishes this state from that of a built-in connector of the same name.

use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

const HEADER: &[u8] = b"flink-jar 1\n";

pub(crate) fn encode(value: &impl Serialize) -> OperatorResult<Vec<u8>> {
    let mut bytes = HEADER.to_vec();
    postcard::to_extend(value, &mut bytes)
        .map_err(|error| OperatorError::fatal(format!("cannot encode a connector's state: {error}")))?;
    Ok(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> OperatorResult<T> {
    let body = bytes.strip_prefix(HEADER).ok_or_else(|| {
        OperatorError::fatal(
            "cannot restore a connector JAR's state: it was written by a built-in connector or by a later \
             release",
        )
    })?;
    postcard::from_bytes(body)
        .map_err(|error| OperatorError::fatal(format!("a connector JAR's state is corrupt: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_encoding_is_stable_and_state_without_the_header_is_rejected() {
        assert_eq!(encode(&(7_u64, "a")).unwrap(), b"flink-jar 1\n\x07\x01a");
        assert_eq!(decode(b"flink-jar 1\n\x07"), Ok(7_u64));
        assert!(decode::<u64>(b"\x07").unwrap_err().to_string().contains("built-in connector"));
    }
}
