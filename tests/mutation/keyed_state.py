"""Mutations in restoring keyed state and in incremental checkpoints. test_mutations.py runs this script."""

from mutate import main

# name, file, text, text in its place
MUTATIONS = [
    ("rows do not wait for the state of their keys", "operator.rs", "        if self.lazy_restore.is_some() {\n            let keys", "        if self.lazy_restore.is_some() && input > 9 {\n            let keys"),
    ("a checkpoint lacks what was not read yet", "operator.rs", "std::iter::from_fn(|| lazy_restore.take_next()).collect()", "Vec::from_iter(lazy_restore.take_next())"),
    ("a deleted key stays in the runs", "cold/write.rs", "        writes.batch.delete(key);\n", ""),
    ("a changed key is evicted without a write", "cold/policy.rs", "access.changes.is_changed(*id) ||", "!access.changes.is_stored(*id) ||"),
    ("an evicted key counts as resident", "cold/policy.rs", "self.residency.on_evicted(key);", ""),
    ("restored timers never fire", "cold/reload.rs", "self.timers.rewind(key_group, PINNED);", "self.timers.rewind(key_group, NO_TIMER);"),
    ("replaced pages leak", "runs/pages.rs", "self.delete(key, batch);\n        self.numbers = current;", "self.numbers = current;"),
    ("a patch lacks a changed match count", "../join/keyed_rows.rs", "self.record_update(key, slot);", "self.journals.is_stored(key, slot);"),
    ("a reload resets the garbage of patches", "cold/reload.rs", "garbage_bytes: entries.garbage_bytes,", "garbage_bytes: 0,"),
    ("a tombstone deletes the appends of a new key", "last_access.rs", "table.tombstones().is_empty() && is_empty(id)", "table.contains(id) && is_empty(id)"),
    ("a reload forgets the size of appends", "cold/reload.rs", "appended_bytes[index]", "appended_bytes[index].min(1)"),
    ("the log lacks buffered rows", "appended.rs", "self.write();\n        let base", "let base"),
    ("a restore renews the TTL", "ttl.rs", "let time = time.unwrap_or(now);", "let time = time.map_or(now, |_| now);"),
    ("the entries of a busy key never expire", "ttl.rs", "self.is_scanned.clear();", "self.is_scanned.shrink_to_fit();"),
    ("a key with pending rows expires", "ttl.rs", "if !state.has_pending_rows(id) {", "if true {"),
    ("all state is restored before any is spilled", "restore.rs", "if slices.len() <= 1 {", "if slices.len() <= 999 {"),
    ("an edit does not shift the numbers of copied rows", "legacy/edits/read.rs", "piece.shift.wrapping_add(shift)", "piece.shift.wrapping_add(shift.min(0).max(0))"),
    ("an edited key also gets its old rows", "legacy/edits/read.rs", "Some(*id == NO_GROUP)", "Some(*id <= NO_GROUP)"),
    ("a replaced chunk is restored", "legacy/edits/chunks.rs", "is_none_or(|last| *last <= layer)", "is_none_or(|last| *last <= layer + 99)"),
    ("a deleted key keeps its chunks", "legacy/edits/read.rs", "chunks.reset(*id)", "chunks.reset(!*id)"),
    ("released rows are restored", "appended.rs", "if has_released_rows {", "if has_released_rows && name.is_empty() {"),
    ("a merged slice is restored", "../window/sliced/cumulate.rs", "self.clock.fires_at(end) > watermark)", "self.clock.fires_at(end) >= watermark)"),
    ("a restore loses the matches of a hash join", "../join/hash/match_log.rs", "*flag = true;", "*flag |= false;"),
]

main("crates/sql-operators/src/keyed", MUTATIONS, ["-p", "streamkeeper-sql", "-p", "streamkeeper-sql-operators", "--lib", "--test", "it"], ["--", "reassign", "deltas", "keyed", "ttl", "restore_memory"], timeout_s=300, STREAMKEEPER_SEEDS="0..4")
