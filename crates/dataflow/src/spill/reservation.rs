//! Reservations of memory for large, short-lived allocations: a batch of very wide rows, or one huge value.
//!
//! Rust aborts the process when an allocation fails, and the kernel kills it at a container's limit. Code
//! whose allocation size depends on the data therefore reserves the memory first, and fails only its own job.
//!
//! Invariant: concurrent reservations are added up, so two tasks are never granted the same free memory.

use std::hint::black_box;
use std::sync::atomic::{AtomicUsize, Ordering};

use streamkeeper_diagnostics::sql_state::SqlState;

use super::machine::{self, MemoryLimit};
use crate::base::error::{OperatorError, OperatorResult};

/// Smaller reservations are granted without reading the system's limits, so ordinary batches cost nothing.
const MIN_CHECKED_BYTES: usize = 32 << 20;

/// Reservations leave this fraction (1/n) of each limit free for small allocations.
const HEADROOM_DIVISOR: u64 = 32;

/// The bytes of all live reservations of the process.
static RESERVED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A reservation for a large allocation. Drop it once the memory is allocated, because the system's own
/// accounting includes it from then on.
#[derive(Debug)]
#[must_use]
pub struct Reservation(usize);

impl Reservation {
    /// Reserves `bytes`. `purpose` is the subject of the error message, such as `a batch of joined rows`.
    ///
    /// # Errors
    /// When the machine, the container or the address space has too little memory left.
    pub fn new(bytes: usize, purpose: &str) -> OperatorResult<Self> {
        if bytes < MIN_CHECKED_BYTES {
            return Ok(Self(0));
        }
        // Cap the size so that the sum of reservations cannot overflow. The cap exceeds any machine's memory.
        let reservation = Self(bytes.min(usize::MAX >> 16));
        let total = RESERVED_BYTES.fetch_add(reservation.0, Ordering::Relaxed) + reservation.0;
        let (limits, address_space) = machine::all_limits();
        match first_exceeded_limit(&limits, address_space, total, can_allocate) {
            None => Ok(reservation),
            Some(MemoryLimit { all, free }) => {
                Err(OperatorError::from(SqlState::OutOfMemory.error(format!(
                    "out of memory: {purpose} needs {} MiB, but only {} of {} MiB are free. Use fewer or \
                 shorter values, or give the process more memory",
                    bytes >> 20,
                    free.saturating_sub((total - reservation.0) as u64) >> 20,
                    all >> 20
                ))))
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.0 > 0 {
            RESERVED_BYTES.fetch_sub(self.0, Ordering::Relaxed);
        }
    }
}

/// Allocates an empty buffer. Returns an error instead of aborting, because another thread may have taken the
/// memory since it was reserved.
pub(crate) fn try_buffer(capacity: usize, purpose: &str) -> OperatorResult<Vec<u8>> {
    let mut buffer = Vec::new();
    buffer.try_reserve_exact(capacity).map_err(|_| allocation_failure(capacity, purpose))?;
    Ok(buffer)
}

/// Like [`Vec::reserve`], but returns an error instead of aborting.
///
/// # Errors
/// When the allocation fails.
#[inline]
pub fn try_grow(buffer: &mut Vec<u8>, additional: usize, purpose: &str) -> OperatorResult<()> {
    buffer.try_reserve(additional).map_err(|_| allocation_failure(buffer.len() + additional, purpose))
}

/// The error for a failed allocation of `bytes`.
#[cold]
pub fn allocation_failure(bytes: usize, purpose: &str) -> OperatorError {
    OperatorError::from(SqlState::OutOfMemory.error(format!(
        "out of memory: {purpose} cannot allocate {} MiB. Use fewer or shorter values, or give the process \
         more memory",
        bytes.div_ceil(1 << 20)
    )))
}

/// The first limit that has no room for `bytes`. The allocator does not unmap freed memory, so the address
/// space (`ulimit -v`) can look full while the allocator has room. That limit is therefore checked with
/// `can_allocate`.
fn first_exceeded_limit(
    limits: &[MemoryLimit],
    address_space: u64,
    bytes: usize,
    can_allocate: impl Fn(usize) -> bool,
) -> Option<MemoryLimit> {
    let is_exceeded = |limit: &MemoryLimit| limit.free < bytes as u64 + limit.all / HEADROOM_DIVISOR;
    let exceeded = || limits.iter().copied().filter(is_exceeded);
    exceeded().find(|limit| limit.all != address_space).or_else(|| exceeded().find(|_| !can_allocate(bytes)))
}

/// Allocates and frees `bytes` without touching them.
fn can_allocate(bytes: usize) -> bool {
    let mut probe = Vec::<u8>::new();
    let is_allocated = probe.try_reserve_exact(bytes).is_ok();
    black_box(&probe);
    is_allocated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_must_fit_every_limit_but_pooled_memory_needs_no_address_space() {
        let machine = MemoryLimit { all: 64_000, free: 16_000 };
        let container = MemoryLimit { all: 3_200, free: 1_600 };
        let addresses = MemoryLimit { all: 6_400, free: 300 };
        let limits = [machine, container, addresses];
        let exceeded_limit =
            |bytes, pooled| first_exceeded_limit(&limits, addresses.all, bytes, |bytes| bytes <= pooled);
        assert_eq!(exceeded_limit(100, 0), None);
        assert_eq!(exceeded_limit(101, 0), Some(addresses));
        assert_eq!(exceeded_limit(1_500, 2_000), None);
        assert_eq!(exceeded_limit(1_501, 2_000), Some(container));
        assert_eq!(exceeded_limit(15_000, usize::MAX), Some(machine));
    }

    #[test]
    fn a_rejected_reservation_is_released() {
        let error = Reservation::new(usize::MAX, "a test").unwrap_err();
        assert!(error.to_string().starts_with("out of memory: a test needs"), "{error}");
        assert!(!error.is_recoverable(), "a restart would need as much memory");
        assert!(Reservation::new(MIN_CHECKED_BYTES, "a test").is_ok());
    }
}
