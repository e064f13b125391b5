//! Detects a limit on the address space, under which thread stacks and allocator arenas must be budgeted.

use streamkeeper_dataflow::spill::machine::number;

/// Whether the process runs under `ulimit -v`.
pub fn is_address_space_limited() -> bool {
    std::fs::read_to_string("/proc/self/limits").is_ok_and(|limits| number(&limits, "Max address space") > 0)
}
