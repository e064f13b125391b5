#!/usr/bin/env python3
"""Puts bugs into the cluster, and into what a job's master does in it, one at a time, and shows that the tests of this crate catch each.

    mutations.py [--only REGEX] [--check]
"""
import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../../tests"))
from mutate import main  # noqa: E402

# What a job's master does is shown by the simulation of the control plane.
MASTER = "../../dataflow/src/job/master/"

# name, file, text, text in its place
MUTATIONS = [
    ("a frame may be of any length", "rpc/frame.rs", "    if bytes > limit {", "    if false {"),
    ("who does not read is waited for", "rpc/connection.rs", "+ bytes > MAX_QUEUED_BYTES", "+ bytes > usize::MAX / 2"),
    ("silence is no end", "rpc/stream.rs", "self.socket.set_read_timeout(Some(timeout))?;", "self.socket.set_read_timeout(None)?;"),
    ("there are no heartbeats", "rpc/connection.rs", "Err(RecvTimeoutError::Timeout) => self.stream.write_all(heartbeat),", "Err(RecvTimeoutError::Timeout) => { let _ = heartbeat; Ok(()) }"),
    ("strangers are welcome", "rpc/server.rs", "hello.cluster != cluster {", "hello.cluster.is_empty() && hello.cluster != cluster {"),
    ("slots move without need", "../../cluster-scheduler/src/placement.rs", "        if let Some(host) = host.filter(|host| hosts[*host].has_room()) {", "        if let Some(host) = host.filter(|host| hosts[*host].has_room() && slot % 2 == 0) {"),
    ("slots are not spread", "../../cluster-scheduler/src/placement.rs", "a.job_slots.cmp(&b.job_slots).then_with(|| a.load().cmp(&b.load()))", "b.job_slots.cmp(&a.job_slots).then_with(|| a.load().cmp(&b.load()))"),
    ("there are more slots than there are", "../../cluster-scheduler/src/placement.rs", "self.candidate.used + self.job_slots < self.candidate.slots", "self.candidate.used + self.job_slots < self.candidate.slots + 1"),
    ("small jobs stay together", "../../cluster-scheduler/src/placement.rs", "self.even_out_jobs() | self.even_out_hosts()", "self.even_out_jobs()"),
    ("a paused job stays on a draining TaskManager", "jobmanager/job_master/adoption.rs", "    if is_paused {", "    if is_paused && slots.is_empty() {"),
    ("a TaskManager is released with its jobs", "jobmanager/dispatcher/drain.rs", "remaining.insert(*id);", "remaining.remove(id);"),
    ("a move costs nothing", "../../cluster-scheduler/src/placement/balance.rs", "pause + restore_ms(self.load(slot))", "pause"),
    ("the blocklist is ignored", "jobmanager/slot_manager/eligibility.rs", "self.accepts(job, worker) && !self.is_blocked(job, worker)", "self.accepts(job, worker)"),
    ("a lower epoch is obeyed", "taskmanager/link.rs", "if epoch < self.epoch {", "if epoch < self.epoch && self.paused {"),
    ("a leader is followed back", "taskmanager/link.rs", "let new = epoch > self.epoch ||", "let new = epoch != self.epoch ||"),
    ("sources never pause", "taskmanager/link.rs", "since.saturating_add(self.grace_ms));\n        if std", "since.saturating_add(self.grace_ms) + (1 << 40));\n        if std"),
    ("sources stay paused", "taskmanager/link.rs", "std::mem::replace(&mut self.paused, pause) != pause", "!std::mem::replace(&mut self.paused, pause) && pause"),
    ("a plan may be another", "taskmanager/hosted.rs", "if fingerprint != open.fingerprint {", "if fingerprint == 0 {"),
    ("who came back is lost", "jobmanager/slot_manager.rs", "RegisteredTaskManager { worker, slots, lost_at: None }", "RegisteredTaskManager { worker, slots, lost_at: Some(0) }"),
    ("one who is connected may be dead", "jobmanager/slot_manager.rs", "is_some_and(|member| member.lost_at.is_some());", "is_some();"),
    ("a leader that is cut off loses all", "jobmanager/slot_manager.rs", "!self.suspended && member.lost_at", "member.lost_at"),
    ("who comes back has missed nothing", "jobmanager/dispatcher/task_managers.rs", "for job in &assigned_jobs {", "for job in assigned_jobs.iter().take(0) {"),
    ("nobody waits for inventories", "jobmanager/job/phase.rs", "let waited = now_ms.saturating_sub(self.since_ms);", "let waited = now_ms.saturating_sub(self.since_ms) + CONNECTED_TIMEOUT_MS;"),
    ("slots that come are not told of", "jobmanager/dispatcher/task_managers.rs", "        self.probe_and_offer(&id);\n        if !has_reconnected {", "        if !has_reconnected {"),
    ("a job that is cancelled goes on", "jobmanager/dispatcher/jobs.rs", "            if request.state == DesiredState::Canceled {\n", "            if id.0[0] == 0 && request.state == DesiredState::Canceled {\n"),
    ("a query stays without its client", "jobmanager/dispatcher/requests.rs", "is_some_and(|at| at <= now)", "is_some_and(|at| at <= now && job.cancelled)"),
    ("an answer that is lost costs rows", "../../dataflow/src/api/results.rs", "buffer.acknowledge(request.from);", "buffer.acknowledge(next);"),
    ("a query ends before its client knows", "../../dataflow/src/api/results.rs", "        buffer.frames.is_empty()\n", "        buffer.has_end\n"),
    ("a job that cannot be planned now is ended", "jobmanager/job/backoff.rs", "Self::Fatal(reason) => Self::Recoverable(reason),", "Self::Fatal(reason) => Self::Fatal(reason),"),
    ("a damaged document is an empty one", "jobmanager/documents/mod.rs", "if let Some(reason) = documents.problems.get(&part) {", "if let Some(reason) = documents.problems.get(&part).filter(|_| part == JobPart::Spec) {"),
    ("a spec that a shell has changed stays", "jobmanager/job/known_documents.rs", "self.is_written && documents.is_live()", "!self.is_written && documents.is_live()"),
    ("slots stay reserved", "jobmanager/dispatcher/end.rs", "        lock(&self.slots).release(id);", ""),
    ("a hot key is scaled", "../../cluster-scheduler/src/scaling/load.rs", "*percent >= HOT_KEY_PERCENT", "*percent > 100"),
    ("a scale-down is not delayed", "../../cluster-scheduler/src/scaling/autoscaler.rs", "now_ms - since_ms < self.settings.scale_down_interval_ms", "now_ms < since_ms"),
    ("an elastic job does not grow back", "jobmanager/job_master/elasticity.rs", "(0, _) => highest_parallelism(&plan(0)?.graph.vertices)", "(0, _) => parallelism"),
    ("jobs never move", "jobmanager/job/rescale.rs", "self.target_slots.as_ref().map(|_| 0)", "None"),
    ("tasks that stand still are closed", "jobmanager/job_master/adoption.rs", "if is_paused_at_latest && !is_version_change {", "if is_paused_at_latest && is_version_change {"),
    ("a dead leader is waited for", "jobmanager/main_thread.rs", "self.watches.depose(leader.leader.clone());", "let _ = &self.watches;"),
    ("a status costs a write", "jobmanager/job_master/workers.rs", "        let mut update = update.assignment(assignment);", "        self.write(update.clone().status(old_status.clone()))?;\n        let mut update = update.assignment(assignment);"),
    ("what the old version's sinks hold back is dropped", "jobmanager/job_master/version.rs", "pending_output::commit(&storage, checkpoint, &graph, &plan_current, first)", "(if true { Ok(()) } else { pending_output::commit(&storage, checkpoint, &graph, &plan_current, first) })"),
    ("a version that fails stays", "jobmanager/job/upgrade.rs", "self.failures >= MAX_TRIAL_FAILURES &&", "self.failures > 1_000_000 &&"),
    ("the old version is forgotten", "jobmanager/job_master/workers.rs", "            self.previous.as_ref(),", "            None,"),
    ("the new version is not written down", "jobmanager/job_master/workers.rs", "update = update.spec(spec.clone());", "let _ = spec;"),
    ("tasks of the old version go on", "jobmanager/job_master/adoption.rs", "is_version_change || i.fingerprint != fingerprint", "i.fingerprint != fingerprint"),
    ("a request goes round and round", "rest/forward.rs", "if request.headers().contains_key(FORWARDED_BY) {", "if false {"),
    ("a standby answers of itself", "rest/forward.rs", "    if leads {\n", "    if leads || !api.handle.id().is_empty() {\n"),
    ("who may see may change", "rest/login.rs", "Ok(user) if user.role >= role => return", "Ok(user) if user.role >= role || user.role == Role::See => return"),
    ("what is not listed is open", "rest/routes.rs", ".unwrap_or(ADMINISTER)", ".unwrap_or(SEE)"),
    ("an expired token counts", "../../cluster-access/src/tokens.rs", "expires_at.saturating_add(MAX_CLOCK_SKEW_SECONDS) <= now", "expires_at.saturating_add(MAX_CLOCK_SKEW_SECONDS) <= now && now == 0"),
    ("a guess is taken for a login", "../../cluster-access/src/login.rs", "Some(role) if is_valid =>", "Some(role) if is_valid || password.len() > 3 =>"),
    ("passwords are not sealed", "sealed.rs", "if has_equals {", "if has_equals && value.is_empty() {"),
    ("a body may be of any length", "rest/routes.rs", "DefaultBodyLimit::max(MAX_BODY_BYTES)", "DefaultBodyLimit::max(MAX_BODY_BYTES * 64)"),
    ("idle connections are kept", "../../net/src/http.rs", "Poll::Pending if idle.as_mut().poll(context).is_ready() => {", "Poll::Pending if idle.as_mut().poll(context).is_ready() && timeout.is_zero() => {"),
    ("a field has another name", "rest/vertices.rs", '"taskmanager-id": if subtask.worker', '"taskmanager_id": if subtask.worker'),
    ("a number is a text", "rest/checkpoints.rs", '"num_acknowledged_subtasks": count,', '"num_acknowledged_subtasks": count.to_string(),'),
    ("our own answer is not as described", "rest/extensions.rs", '"already": outcome == SubmitOutcome::AlreadyThere', '"already": "false"'),
    ("any file is a log", "../../cluster-common/src/logs/read.rs", "!self.list().iter().any(|file| file.name == name)", "!self.directory.join(name).exists()"),
    ("secrets are shown", "rest/configuration.rs", "shown(key, value) }", "value }"),
    ("jobs that have ended are forgotten", "jobmanager/dispatcher/end.rs", "            self.archive.insert(id, job);", "            drop(job);"),
    ("a checkpoint completes twice", "jobmanager/view/history.rs", "find(|c| c.id == id && c.outcome == CheckpointOutcome::InProgress)", "find(|c| c.id == id)"),
    ("rates never fall", "jobmanager/job/execution.rs", "if now.saturating_sub(*at) > IDLE_TIMEOUT_MS { now } else { *at }", "*at"),
    ("a restart is not counted", "jobmanager/documents/mod.rs", "before.restarts + u32::from(has_started)", "before.restarts + u32::from(has_started) * 0"),
    ("old inventories are adopted", "jobmanager/dispatcher/reports.rs", "if task_manager.pending_inventories.get(&id) != Some(&request) {", "if !task_manager.pending_inventories.contains_key(&id) {"),
    ("reports wait for a master without end", "jobmanager/dispatcher/reports.rs", "if undelivered.len() >= MAX_UNDELIVERED_REPORTS {", "if undelivered.len() > 16 * MAX_UNDELIVERED_REPORTS {"),
    ("orders get through before the old master is replaced", "jobmanager/dispatcher/task_managers.rs", "        if has_reconnected {\n", "        self.effects.push(Effect::Admit(id.clone()));\n        if has_reconnected {\n"),
    ("tasks that were told to stop are taken for running", MASTER + "mod.rs", "self.on_failure(task, failure.unwrap_or_else(ordered))", "{ let _ = ordered; self.on_failure(task, failure?) }"),
    ("a region that becomes due between two looks waits", MASTER + "mod.rs", "r.restart_at > self.restarts_checked_at;", "r.restart_at > self.clock.now_ms();"),
    ("tasks hear of a checkpoint before its pointer is written", MASTER + "checkpoints.rs", "                Effect::Write(_) => self.start_checkpoint_write(),", "                Effect::Write(_) => { if let Some(f) = &self.pending { let n = f.barrier.checkpoint; self.broadcast(&Order::Completed(n)); } self.start_checkpoint_write() }"),
    ("numbers of checkpoints in flight are used again", MASTER + "../mod.rs", "self.checkpoint().unwrap_or(0).max(adopted)", "{ let _ = adopted; self.checkpoint().unwrap_or(0) }"),
    ("splits that readers have are given out again", MASTER + "adopt.rs", "            if !assigned.contains(split.id.as_str()) {", "            if !assigned.contains(split.id.as_str()) || true {"),
    ("a checkpoint that a job may need can be claimed", "jobmanager/handle.rs", "if settings.claim { check_claim(&store, path) }", "if settings.claim && false { check_claim(&store, path) }"),
    ("what hangs for a job holds up others", "jobmanager/io_executor.rs", "queues.thread_count >= MAX_THREADS", "queues.thread_count >= MAX_THREADS.min(1)"),
    ("a cancelled job leaves its checkpoints behind", "jobmanager/job_master/end.rs", "JobState::Canceled => retention == Retention::RetainOnCancellation", "JobState::Canceled => retention != Retention::DeleteOnCancellation"),
    ("gc deletes another cluster's checkpoints", "gc/claims.rs", "if is_owner {", "if is_owner || result.is_some() {"),
    ("a deposed leader marks its checkpoint", "jobmanager/job_master/workers.rs", "        match self.store.complete_checkpoint(", "        marker.write(&self.storage)?;\n        match self.store.complete_checkpoint("),
    ("attempts are reused after a rollback", "jobmanager/job_master/roll_forward.rs", "marker.attempt.saturating_add(SKIPPED_ATTEMPTS)", "0"),
    ("a new master commits an unmarked checkpoint", "jobmanager/job_master/roll_forward.rs", "    if exists {", "    if false {"),
    ("a job takes another cluster's lineage", "lineage_owner.rs", "Ok(found?.as_ref() == Some(self))", "Ok(found?.is_some())"),
]

main("crates/cluster/src", MUTATIONS, ["-p", "streamkeeper-cluster*", "--lib", "--test", "it"], STREAMKEEPER_SEEDS="1000")
