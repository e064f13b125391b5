#!/usr/bin/env python3
"""Puts bugs into how tasks change what they are while a job runs, one at a time, and shows that the tests of this crate catch each.

    mutations.py [--only REGEX] [--check]
"""
import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../../tests"))
from mutate import main  # noqa: E402

# name, file, text, text in its place
MUTATIONS = [
    ("sources read on behind the barrier", "task/source/barriers.rs", "self.is_paused_for_rescale = barrier.kind == BarrierKind::Rescale;", ""),
    ("tasks go on behind the barrier", "task/operator.rs", "        if self.is_paused_for_rescale && !self.shared.holds_barrier() {\n", "        if self.is_paused_for_rescale && self.draining {\n"),
    ("checkpoints are taken of tasks that stand still", "checkpoint/coordinator.rs", "self.suspended |= pending.barrier.kind == BarrierKind::Rescale;", ""),
    ("nobody goes on when the checkpoint is given up", "executor/mod.rs", ".is_some_and(|pause| pause.checkpoint > self.completed_checkpoint)", ".is_some_and(|_| false)"),
    ("a barrier that comes too late holds its task", "executor/mod.rs", "                    if checkpoint <= closed {", "                    if false {"),
    ("nobody goes on when the leader is gone", "executor/mod.rs", "        self.tasks.values_mut().for_each(HostedTask::resume_without_lease);", ""),
    ("a master that changes nothing forgets who stands still", "job/master/adopt.rs", "            self.broadcast(&Order::Adopt(vertices.iter().copied().collect()));", ""),
    ("tasks that stand still are stopped", "job/master/adopt.rs", "if !keeps_running && self.is_paused_at_latest(&vertices, &adoption) {", "if false {"),
    ("state of another checkpoint is kept", "executor/deploy.rs", "filter(|pause| Some(pause.checkpoint) == restore)", "filter(|_| restore.is_some())"),
    ("what is kept is read as well", "task/mod.rs", "kept: if self.kept.1.contains(uid) { self.kept.0.clone() } else { 0..0 },", "kept: if self.kept.1.contains(uid) { self.kept.0.start..self.kept.0.start + 1 } else { 0..0 },"),
    ("nothing of what comes is read", "executor/deploy.rs", "(first..=last).any(is_missing)", "((first..=last).any(is_missing) && reused.is_none())"),
    ("tasks of another plan are taken for those of this", "executor/reassign.rs", "filter(|(_, from)| from.operators == to.operators)", "filter(|_| true)"),
    ("one task becomes two", "executor/reassign.rs", "(taken[s], chosen[n]) = (true, Some(s));", "chosen[n] = Some(s);"),
    ("large state is cut within a key group", "snapshot/parts.rs", "bytes >= PART_BYTES && part.frames.last().is_some_and(|(last, _)| *last != key_group)", "bytes >= PART_BYTES"),
    ("all of a checkpoint is read", "checkpoint/storage/read.rs", "wanted(entry)).collect();\n        let mut objects", "wanted(entry) || true).collect();\n        let mut objects"),
    ("a job deletes what it began with and did not claim", "checkpoint/deletion.rs", "with_claimed && origin.claimed", "with_claimed"),
    ("who is ahead waits for nobody", "processing/gate.rs", "if is_ahead || channel.is_blocked()", "if channel.is_blocked()"),
    ("a checkpoint waits for who is ahead", "processing/gate.rs", "if !self.reads_in_watermark_order || self.channels.iter().any(InputChannel::is_blocked) {", "if !self.reads_in_watermark_order {"),
    ("the watermark of the first split is told before the others are there", "task/source.rs", "        if until.is_some() {\n            self.advance", "        {\n            self.advance"),
    ("a task that hangs holds its job up", "executor/mod.rs", "if has_timed_out\n", "if false\n"),
    ("a slow task has as much before it as a fast one", "transport/in_flight.rs", "if latency < MIN_SLOW_LATENCY {", "if latency < MIN_SLOW_LATENCY || true {"),
    ("a restore counts as the time of a checkpoint", "executor/mod.rs", "                    self.report(Report::Restoring);\n", ""),
    ("a job needs the checkpoint that it began with", "checkpoint/import.rs", "state.object = names.entry(", "let _ = names.entry("),
    ("a live run is taken over", "checkpoint/lease.rs", "Err(TryLockError::WouldBlock) => return Ok(None),", "Err(TryLockError::WouldBlock) => {}"),
    ("checkpoint numbers are reused", "job/master/mod.rs", "begin.highest_checkpoint().max(stored) + 1", "begin.highest_checkpoint().max(stored.min(0)) + 1"),
    ("a checkpoint builds on lost files again", "job/master/checkpoints.rs", "        self.needs_full_checkpoint = true;\n", ""),
    ("a job runs before it has restored", "job/master/deploy.rs", "self.restoring.insert((v, s));", ""),
    ("an unlisted upload is not reserved", "checkpoint/shared_files/registry.rs", "reserved.insert(object.clone());", ""),
    ("files of killed processes are not swept", "checkpoint/cleaner.rs", "self.first_known..latest,", "latest..latest,"),
    ("a checkpoint depends on the restored savepoint", "checkpoint/shared_files/registry.rs", "Some(extent) if !extent.is_external() =>", "Some(extent) =>"),
    ("every merge drops tombstones", "spill/runs/maintenance.rs", "has_older_runs: merge.levels.start > 0,", "has_older_runs: false,"),
    ("a checkpoint lists writes after its barrier", "spill/runs/reader.rs", "state.tree.content_version == content_version;", "state.tree.content_version >= content_version;"),
    ("a merge is installed before its upload", "spill/runs/tree.rs", "slice.file.shared.is_upload_pending()", "slice.bytes == 0"),
    ("garbage stays in the runs", "spill/runs/policy.rs", "const GARBAGE_DIVISOR: usize = 3;", "const GARBAGE_DIVISOR: usize = 1;"),
]

main("crates/dataflow/src", MUTATIONS, ["-p", "streamkeeper-dataflow", "--lib", "--test", "it"], timeout_s=150)
