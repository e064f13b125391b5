//! Random numbers and ids, which differ between processes. They are not suitable as secrets.

use super::time::{Clock, SystemClock};

/// Generates a random [checkpoint chain id](crate::job::JobConfig::chain_id) of 32 hex digits.
pub fn new_chain_id() -> String {
    format!("{:016x}{:016x}", random(), random())
}

/// A random number that differs between processes.
pub fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher, RandomState};
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_i64(SystemClock.now_ms());
    hasher.write_u32(std::process::id());
    hasher.finish()
}
