"""Mutations in the alignment and netting of source transactions. test_mutations.py runs this script."""

from mutate import main

GATE = "dataflow/src/processing/gate.rs"
BUFFER = "sql-operators/src/transaction_buffer.rs"

# name, file, text, replacement
MUTATIONS = [
    ("a channel is read after its boundary", GATE, "self.is_blocked_by_barrier || self.is_at_boundary", "self.is_blocked_by_barrier"),
    ("a boundary passes before all channels have it", GATE, "all(|c| c.is_at_boundary)", "any(|c| c.is_at_boundary)"),
    ("a dropped barrier blocks a boundary", GATE, "any(|c| c.is_at_boundary)", "any(|_| false)"),
    ("a replaced row reaches the sink", BUFFER, "is_needed[replaced] = false;", "is_needed[replaced] = true;"),
    ("a keyed sink misses the last change", BUFFER, "is_needed[change] = self != Self::Pairs;", "is_needed[change] = false;"),
]

main("crates", MUTATIONS, ["-p", "streamkeeper-dataflow", "-p", "streamkeeper-sql-operators", "--lib"], ["transaction_b"], timeout_s=1800)
