"""Mutations in the shared PostgreSQL reader. test_mutations.py runs this script."""

from mutate import main

# name, file, text, replacement
MUTATIONS = [
    ("a member repeats its last change", "changes.rs", "position <= consumer.resumed_after", "position < consumer.resumed_after"),
    ("a member repeats its last deferred row", "changes.rs", "position <= progress.last_change()", "position < progress.last_change()"),
    ("a member skips the transaction at its position", "router.rs", "commit < progress.next", "commit <= progress.next"),
    ("a member sees its table's earlier shapes", "router.rs", "commit < progress.next", "commit < progress.next / 2"),
    ("a member that is ahead takes the stream's position", "shared_progress.rs", "progress.within.max(self.within)", "self.within"),
    ("members at different positions count as consistent", "shared_progress.rs", " && self.next >= self.consistent_at", ""),
    ("a key that is reused counts as removed", "rewind.rs", "if !has_new_row {", "if true {"),
    ("a new key is not hidden from the scan", "rewind.rs", "if is_insert || removes_key {", "if is_insert {"),
]

main("crates/connectors/src/db/postgres/cdc", MUTATIONS, ["-p", "streamkeeper-connectors", "--lib"])
