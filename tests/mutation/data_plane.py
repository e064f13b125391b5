"""Mutations in the data plane, which its simulation must find. test_mutations.py runs this script."""

from mutate import main

# name, file, text, replacement
MUTATIONS = [
    ("a task waits for capacity before it begins", "dataflow/src/task/operator.rs",
     "return self.pause(WaitFor::Room);", "return self.shared.wait(WaitFor::Room, None);"),
    ("an ordered gate ignores a pending checkpoint", "dataflow/src/processing/gate.rs",
     "self.is_aligning() || self.announced_checkpoint > self.closed_checkpoint", "self.is_aligning()"),
    ("a channel is read after its barrier", "dataflow/src/processing/gate.rs",
     "if is_ahead || channel.is_blocked() ||", "if is_ahead ||"),
    ("a watermark overtakes buffered rows", "dataflow/src/transport/exchange.rs",
     "        self.flush_rows()?;\n        for channel",
     "        if !matches!(control, Control::Watermark(_)) {\n            self.flush_rows()?;\n        }\n        for channel"),
    ("a shared watermark overtakes the rows in its channel", "dataflow/src/transport/shared_watermarks.rs",
     "match self.channel.receive()? {", "match if published > self.watermark { None } else { self.channel.receive()? } {"),
    ("an idle source never stores a position that advances without rows", "dataflow/src/task/idle_position.rs",
     "digest(&splits, &tables) != self.digest", "digest(&splits, &tables) == 1"),
    ("a producer is not woken when there is room", "dataflow/src/transport/channel.rs",
     "if has_regained_room {", "if has_regained_room && false {"),
    ("credit is returned only in quarters of the window", "cluster-network/src/credit.rs",
     "self.ungranted_bytes > self.buffered_bytes.min(self.window / 4)", "self.ungranted_bytes > self.window / 4"),
    ("a backpressured source reports no progress", "dataflow/src/task/source.rs",
     "let ahead = self.report_and_check_alignment();", "let ahead = self.shared.has_room() && self.report_and_check_alignment();"),
    ("a finished source holds back its group after a leader change", "dataflow/src/job/master/adopt.rs",
     "if task.state == TaskState::Finished { Some(None) } else { task.progress }", "task.progress"),
    ("a finished channel ends event time beside an idle one", "dataflow/src/processing/gate.rs",
     "!self.idle && self.watermark < MAX_WATERMARK", "!self.idle"),
    ("an idle gate keeps its last minimum", "dataflow/src/processing/gate.rs",
     "slowest.unwrap_or_else(|| combined_watermark(self.channels.iter()))", "slowest.unwrap_or(self.watermark)"),
    ("a finished task ignores a lost connection", "dataflow/src/task/shared.rs",
     "self.out.check_connections()?;", "drop(self.out.check_connections());"),
    ("a task does not read ahead to an overdue barrier", "dataflow/src/task/operator.rs",
     "if self.shared.reads_ahead() &&", "if false && self.shared.reads_ahead() &&"),
    ("reading does not extend the read-ahead period", "dataflow/src/task/operator.rs",
     "self.shared.extend_read_ahead_period();", "if false { self.shared.extend_read_ahead_period(); }"),
    ("displaced rows are restored without a fence", "dataflow/src/graph/fence.rs",
     "displaced.collect()", "displaced.take(0).collect()"),
]

main("crates", MUTATIONS, ["-p", "streamkeeper-cluster-network", "--test", "it"], ["data_plane"], timeout_s=1800, STREAMKEEPER_SEEDS="5000")
