#!/usr/bin/env python3
"""Puts bugs into the runtime and the typed API, one at a time, and shows that the tests of recovery catch each.

    mutations.py [--only REGEX] [--check]
"""
import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../../tests"))
from mutate import main  # noqa: E402

# name, file, text, text in its place
MUTATIONS = [
    ("restored splits wait in the enumerator", "dataflow/src/job/master/deploy.rs", "for i in 0..restored_split_count.max(parallelism) {", "for i in 0..restored_split_count.max(parallelism).min(0) {"),
    ("event timers are not in the snapshot", "datastream/src/state/resident.rs", "self.keys.timers.of_slot(slot) {", "self.keys.timers.of_slot(slot).filter(|timer| timer.0 != TimeDomain::EventTime) {"),
    ("processing timers are not in the snapshot", "datastream/src/state/resident.rs", "self.keys.timers.of_slot(slot) {", "self.keys.timers.of_slot(slot).filter(|timer| timer.0 == TimeDomain::EventTime) {"),
    ("event timers are not restored", "datastream/src/state/backend.rs", "TimeDomain::BOTH.into_iter().try_for_each(", "TimeDomain::BOTH.into_iter().skip(1).try_for_each("),
] + [
    (f"{kind} state is not restored", "datastream/src/state/backend.rs", "in restore.frames(&name, decoder.stored_layout())? {", f'in restore.frames(&name, decoder.stored_layout())?.filter(|_| kind != "{kind}") {{')
    for kind in ("value", "list", "map", "reducing", "aggregating")
] + [
    ("a rolling fold has no snapshot", "datastream/src/keyed.rs", "self.values.as_mut().map(Values::snapshot).transpose()", "Ok(None)"),
    ("broadcast state is not restored", "datastream/src/broadcast/state.rs", "restored.union(&self.name, decoder.stored_layout())? {", "restored.union(&self.name, decoder.stored_layout())?.take(0) {"),
    ("broadcast state is written by a subtask that need not be there", "datastream/src/broadcast/process.rs", "if self.subtask == 0", "if self.subtask == 1"),
    ("broadcast state beside keyed state is not in the snapshot", "datastream/src/broadcast/keyed.rs", "if self.subtask == 0", "if false"),
    ("records in flight are not in the snapshot", "datastream/src/async_io/operator.rs", "        if records.is_empty() {", "        if true {"),
    ("records in flight come back in every subtask", "datastream/src/async_io/operator.rs", "== subtask {", "== subtask || true {"),
    ("the end does not wait for async calls", "datastream/src/async_io/operator.rs", "        self.queue.is_empty() && self.due_watermark.is_none()", "        true"),
    ("results that wait for their turn are not in the snapshot", "datastream/src/async_io/queue.rs", "        self.records.values().map(|record| (&record.value, record.timestamp))", "        self.records.iter().filter(|(n, _)| !self.segments.iter().any(|s| s.completed.iter().any(|(d, _)| d == *n))).map(|(_, record)| (&record.value, record.timestamp))"),
    ("ordered results leave as they come", "datastream/src/async_io/queue.rs", "if !is_segment_open || self.mode == OutputMode::Ordered {", "if !is_segment_open {"),
    ("a changed key is not in the snapshot", "datastream/src/state/slots.rs", "changes.note(slot.index() as usize, || key.key_hash());", ""),
    ("a removed key stays in the runs", "datastream/src/state/spill/batch.rs", "writes.delete(key_at(*address));", ""),
    ("panes of aligned windows are not restored", "datastream/src/window/aligned.rs", "in restore.frames(name, decoder.stored_layout())? {", "in restore.frames(name, decoder.stored_layout())?.take(0) {"),
    ("windows by key are not restored", "datastream/src/window/store.rs", "in restore.frames(CONTENTS_STATE, decoder.stored_layout())? {", "in restore.frames(CONTENTS_STATE, decoder.stored_layout())?.take(0) {"),
    ("a skipped field is written positionally", "dataflow/src/data/codec/encoder.rs", "if TAGGED { Ok(()) } else { Err(", "if true { Ok(()) } else { Err("),
    ("unclaimed state is not in the snapshot", "datastream/src/state/unclaimed.rs", "if self.states.is_empty() {", "if true {"),
    ("a stop does not drain the channel", "datastream/src/feed/mod.rs", "        !self.is_replayable\n", "        false\n"),
    ("keys on disk are not in the snapshot", "datastream/src/state/spill/checkpoint.rs", "if !writer.takes_keyed() {", "if true {"),
    ("timers of keys on disk do not fire", "datastream/src/state/resident.rs", "batch.push_timer(address, domain as usize, time);", ""),
    ("timers in memory overtake those on disk", "datastream/src/state/spill/mod.rs", "next_timer(resident).is_none_or(|first| due < first)", "next_timer(resident).is_none_or(|first| first > now)"),
    ("rows of side outputs stay behind", "datastream/src/process/keyed.rs", "        self.runtime.sides.flush();\n        Ok(())\n", "        Ok(())\n"),
    ("the barrier overtakes rows of side outputs", "dataflow/src/processing/output.rs", "        self.drain_sides()?;\n        self.edges.broadcast(control)?;", "        self.edges.broadcast(control)?;"),
    ("the barrier overtakes rows that wait to be coalesced", "dataflow/src/transport/exchange.rs", "        self.flush_rows()?;\n        for channel", "        for channel"),
    ("channels are not aligned", "dataflow/src/processing/gate.rs", "if is_ahead || channel.is_blocked() || (channel.has_begun && !self.has_begun) {", "if is_ahead || (channel.has_begun && !self.has_begun) {"),
    ("output is committed before the pointer is written", "dataflow/src/api/sink.rs", "        if !committables.is_empty() {\n", "        if let Some(committer) = self.sink.committer() { committer.commit(&committables)?; }\n        if !committables.is_empty() {\n"),
    ("output is not in the checkpoint", "dataflow/src/api/sink.rs", "        if !committables.is_empty() {\n", "        if false {\n"),
    ("what an aborted checkpoint held is forgotten", "dataflow/src/api/sink.rs", "        if !committables.is_empty() {\n", "        self.pending.clear();\n        if !committables.is_empty() {\n"),
    ("a restart commits nothing", "dataflow/src/job/master/deploy.rs", "committer.recover(&chain_id, before_attempt, &committables)", "committer.recover(&chain_id, before_attempt, &[])"),
    ("positions of splits are not restored", "dataflow/src/job/master/deploy.rs", "enumerator.add_splits_back(splits);", "let reset = |s: crate::source::Split| crate::source::Split { payload: vec![0; s.payload.len()], ..s }; enumerator.add_splits_back(splits.into_iter().map(reset).collect());"),
    ("splits that readers had are lost", "dataflow/src/job/master/deploy.rs", "enumerator.add_splits_back(splits);", "restored_split_count = 0; drop(splits);"),
    ("a restart goes on from the checkpoint before the latest", "dataflow/src/job/master/checkpoints.rs", "self.latest = Some(checkpoint);", "if checkpoint % 2 == 0 || self.latest.is_none() { self.latest = Some(checkpoint); }"),
    ("a source's rows overtake the barrier", "dataflow/src/task/source/barriers.rs", "        if let BarrierKind::Stop { drain } = barrier.kind {\n", "        if let super::Poll::Batch { split, batch } = self.reader.poll(self.shared.clock.now_ms())? { self.on_batch(&split, batch)?; }\n        if let BarrierKind::Stop { drain } = barrier.kind {\n"),
]

main("crates", MUTATIONS, ["-p", "streamkeeper-datastream", "--lib", "--test", "it"], ["--", "recovery", "restored_splits", "harness::tests", "changed_state", "feeds"], 1200, RECOVERY_SEEDS="0..4", RECOVERY_TIMEOUT_S="10")
