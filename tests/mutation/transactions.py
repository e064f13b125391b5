"""Mutations in the alignment and netting of source transactions. test_mutations.py runs this script."""

from mutate import main

GATE = "dataflow/src/processing/gate.rs"
BOUNDARIES = "dataflow/src/processing/gate/boundaries.rs"
BUFFER = "sql-operators/src/transaction_buffer/netting.rs"

# name, file, text, replacement
MUTATIONS = [
    ("a channel is read after its boundary", GATE, "self.is_blocked_by_barrier || self.boundary.is_some()", "self.is_blocked_by_barrier"),
    ("a boundary passes before all channels have it", BOUNDARIES, "c.boundary?", "c.boundary.unwrap_or(latest)"),
    ("a barrier and a boundary block each other", BOUNDARIES, "any(|c| c.is_blocked_by_barrier)", "any(|_| false)"),
    ("a replaced row reaches the sink", BUFFER, "is_needed[replaced] = false;", "is_needed[replaced] = true;"),
    ("a keyed sink misses the last change", BUFFER, "is_needed[change] = self != Self::Pairs;", "is_needed[change] = false;"),
]

main("crates", MUTATIONS, ["-p", "streamkeeper-dataflow", "-p", "streamkeeper-sql-operators", "--lib"], ["transaction_b"], timeout_s=1800)
