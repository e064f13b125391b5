//! Zxids (transaction ids): the epoch of the leader that proposed the transaction, and a counter within that
//! epoch, which starts at 1.

/// The epoch of a zxid, which is its upper 32 bits.
pub fn epoch(zxid: i64) -> i64 {
    zxid >> 32
}

/// The counter of a zxid, which is its lower 32 bits. 0 marks the start of an epoch, and no transaction has
/// it.
pub fn counter(zxid: i64) -> u32 {
    zxid as u32
}

/// The zxid at the start of an epoch, with counter 0.
pub fn first_of(epoch: i64) -> i64 {
    epoch << 32
}
