"""Mutations in restoring keyed state and in incremental checkpoints. test_mutations.py runs this script."""

from mutate import main

# name, file, text, text in its place
MUTATIONS = [
    ("rows do not wait for the state of their keys", "mod.rs", "        if self.unread.is_some() {", "        if self.unread.is_some() && input > 9 {"),
    ("a checkpoint lacks what was not read yet", "mod.rs", "std::iter::from_fn(|| unread.take_next()).collect()", "Vec::from_iter(unread.take_next())"),
    ("a key that a layer brings anew counts as gone", "tiered.rs", "self.used.forget_quietly(&mut self.state, &ids)", "Ok(self.state.forget(&ids))"),
    ("a key that goes to disk counts as gone", "cold.rs", "1.0);\n            used.forget_quietly(state, &ids)?;", "1.0);\n            state.forget(&ids);"),
    ("a layer lacks the keys that are gone", "mod.rs", "held.used.gone_since(since);", "held.used.gone_since(since).take(0);"),
    ("a key is taken for another with its hash", "cold.rs", "shared.retain(|place| is_found(*place));", "shared.retain(|place| is_found(*place) && rows == 0);"),
    ("a restore renews the TTL", "ttl.rs", "let time = time.unwrap_or(now);", "let time = time.map_or(now, |_| now);"),
    ("the entries of a busy key never expire", "ttl.rs", "self.is_scanned.clear();", "self.is_scanned.shrink_to_fit();"),
    ("a key with pending rows expires", "ttl.rs", "(!state.has_pending_rows(id)).then_some(id)", "Some(id)"),
    ("all state is restored before any is spilled", "restore.rs", "if slices.len() <= 1 {", "if slices.len() <= 999 {"),
]

main("crates/sql/src/operators/keyed", MUTATIONS, ["-p", "streamkeeper-sql", "--lib", "--test", "it"], ["--", "reassign", "keyed", "ttl", "restore_memory"], timeout_s=300, STREAMKEEPER_SEEDS="0..4")
