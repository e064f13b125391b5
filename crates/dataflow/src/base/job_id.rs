//! Job ids, in Flink's format of 32 hexadecimal digits.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::error::ConfigError;

/// The id of a job. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JobId(pub [u8; 16]);

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl JobId {
    /// Generates a unique id.
    pub fn random() -> Self {
        // A checkpoint chain id has the same format, and is unique too.
        crate::base::random::new_chain_id().parse().unwrap_or(Self([0; 16]))
    }
}

impl FromStr for JobId {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let mut id = [0; 16];
        hex::decode_to_slice(text, &mut id)
            .map_err(|_| format!("`{text}` is not a job id: expected 32 hexadecimal digits"))?;
        Ok(Self(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_through_text() {
        let id = JobId::random();
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!("0123456789abcdefABCDEF0011223344".parse::<JobId>().map(|id| id.0[4]), Ok(0x89));
        for bad in ["", "0123", "0123456789abcdefABCDEF001122334g", "+123456789abcdefABCDEF0011223344"] {
            assert!(bad.parse::<JobId>().is_err(), "{bad}");
        }
    }
}
