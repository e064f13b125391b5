#!/usr/bin/env python3
"""Puts bugs into what is kept in ZooKeeper, one at a time, and shows that the tests of this crate catch each.

    mutations.py [--only REGEX] [--check]
"""
import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../../tests"))
from mutate import main  # noqa: E402

# name, file, text, text in its place
MUTATIONS = [
    ("opening writes each time", "cluster.rs", "if found.iter().all(Option::is_some) {", "if found.iter().all(Option::is_some) {\n                self.zookeeper.set(&self.layout.jobs(), \"\", None).await?;"),
    ("a document may be of any size", "document.rs", "    if exceeds(&text, MAX_BYTES) {\n        return Err(Error::InvalidDocument {", "    if false {\n        return Err(Error::InvalidDocument {"),
    ("any version of the format is read", "document.rs", "Some(version) if version == u64::from(VERSION) => {}", "Some(_) if VERSION > 0 => {}"),
    ("a leadership survives its session", "election/core.rs", "        self.session = None;\n        self.held_leadership = None;", "        self.session = None;"),
    ("a leadership survives another leader", "election/core.rs", "|held| !is_own || held.version != snapshot.version", "|_| false"),
    ("a leader follows the epoch to a version that it has not begun to lead at", "election/core.rs", "        self.held_leadership.take_if(|held| !is_own || held.version != snapshot.version);", "        if let Some(held) = &mut self.held_leadership { held.version = snapshot.version; }"),
    ("a lost connection revokes", "election/core.rs", "Event::Suspended => self.connected = false,", "Event::Suspended => { self.connected = false; self.held_leadership = None; }"),
    ("a leadership resumes unseen", "election/core.rs", "                self.confirmed = false;\n", ""),
    ("a look of before the connection confirms", "election/core.rs", "self.confirmed |= self.connected && self.read_on_current_connection;", "self.confirmed |= self.connected;"),
    ("a latch node too many stays", "election/core.rs", "if let Some(duplicate) = own_latches.get(1) {", "if let Some(duplicate) = own_latches.get(9) {"),
    ("latch nodes of older sessions are its own", "election/core.rs", 'let prefix = format!("{}-{}-", self.guid, self.session?);', 'self.session?; let prefix = format!("{}-", self.guid);'),
    ("whoever comes leads", "election/core.rs", "if deposes || is_own || (incumbent.is_none() && predecessor.is_none()) {", "if deposes || is_own || predecessor.is_none() {"),
    ("any leader is deposed", "election/core.rs", "|leader| *leader == document.leader);", "|_| true);"),
    ("a deposed leader's latch node stays", "election/core.rs", "delete: incumbent.map(str::to_owned),", "delete: incumbent.filter(|_| false).map(str::to_owned),"),
    ("the leader is not watched", "election/core.rs", "predecessor.or(incumbent)", "predecessor"),
    ("the epoch stays", "election/core.rs", "epoch: last_epoch + 1,", "epoch: last_epoch.max(1),"),
    ("leadership is taken at any version", "election/task.rs", "text, Some(transaction.version))", "text, None)"),
    ("leadership is taken without a latch node", "election/task.rs", "let mut multi = Multi::new().check(&layout.latch(&transaction.document.latch), -1);", "let mut multi = Multi::new();"),
    ("the leader that is shown goes back", "election/leader.rs", "current.epoch <= new.epoch", "current.epoch >= new.epoch"),
    ("writes are not guarded", "guard.rs", "Multi::new().check(&cluster.layout().epoch(), self.version);", "Multi::new().check(&cluster.layout().epoch(), -1);"),
    ("an unknown outcome is taken for done", "guard.rs", "                        outcome_unknown = true;\n                        error.into()", "                        return Ok(())"),
    ("an unknown outcome is taken for not done", "guard.rs", "                        outcome_unknown = true;\n                        error.into()", "                        error.into()"),
    ("a write is found by its text alone", "guard.rs", "*current_version == version + 1 && text == data", "text == data"),
    ("a write is found by its version alone", "guard.rs", "*current_version == version + 1 && text == data", "*current_version == version + 1"),
    ("a checkpoint pointer goes back", "jobs/lead.rs", ".latest().filter(goes_back)", ".latest().filter(|_| false)"),
    ("the pointer's znode is replaced whatever it holds", "jobs/lead.rs", 'Err(Error::Changed { path }) => warn!(Retry, "{path} was modified externally"),', 'Err(Error::Changed { .. }) => { let v = self.cluster().zookeeper().get(&path).await?.1.version; cache.checkpoint = Some(Versioned { value: CheckpointPointer::default(), version: v }); }'),
    ("a client's wish is overwritten", "jobs/lead.rs", "document.path == path && document.version.is_some()", "document.path == path && false"),
    ("documents stay when a job ends", "jobs/lead.rs", "writes.extend(live.iter().map(", "writes.extend(live.iter().take(0).map("),
    ("results are kept for ever", "jobs/results.rs", "retained.iter().take(excess.min(MAX_REMOVALS_PER_TRANSACTION))", "retained.iter().take(excess.min(0))"),
    ("a job that has ended is run again", "jobs/store.rs", "&[JobPart::Result, JobPart::Spec]", "&[JobPart::Assignment.min(JobPart::Status), JobPart::Spec]"),
    ("another spec is taken for the same", "jobs/store.rs", "if !stored.is_same_as(spec) {", "if false {"),
    ("a spoilt document is taken for none", "jobs/view.rs", "Some((text, version)) => Some(Versioned { value: decode(text)?, version }),", "Some((text, version)) => decode(text).ok().map(|value| Versioned { value, version }),"),
    ("changes while it reads are not seen", "follow.rs", "            while let Some(event) = self.watch.try_next() {\n                self.handle_event(Some(event))?;\n            }", "            while let Some(event) = self.watch.try_next() {\n                let _ = event?;\n            }"),
    ("what was missed without a connection is not read", "follow.rs", "Some(Ok(WatchEvent::Watching)) => self.needs_full_read = true,", "Some(Ok(WatchEvent::Watching)) => self.needs_full_read |= self.known_paths.is_empty(),"),
    ("what is gone is still shown", "follow.rs", "                paths.extend(self.known_paths.iter().cloned());\n", ""),
    ("a document of a lost session stays", "membership.rs", "Some(found) if owner == own_session && found == *own_document => Step::Nothing,", "Some(found) if found == *own_document => Step::Nothing,"),
    ("another's registration is taken away", "membership.rs", "Some(found) if identity(&found) == identity(own_document) => Step::Replace,", "Some(found) if identity(&found).slots < 100 => Step::Replace,"),
    ("an object is replaced at any version", "catalog.rs", "(Some(text), version) => multi.set(&path, text, version)", "(Some(text), _) => multi.set(&path, text, None)"),
]

main("crates/coordination/src", MUTATIONS, ["-p", "streamkeeper-coordination", "--lib", "--test", "it"])
