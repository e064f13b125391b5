//! Applies the [gate](super::gate) to a backfill, reports what it waits for, and stores the user's confirmation.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::JobStore;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::snapshot::sink_progress::{SinkProgress, recorded_progress};
use streamkeeper_start::sink_change::SinkAction;

use super::gate::{Evidence, Gate, Verdict, judge, required_watermarks};
use super::phases::Shadow;
use super::record::BackfillRecord;
use super::running_comparisons::ComparisonState;
use crate::jobmanager::handle::JobManagerHandle;

/// A sink whose backfill succeeds an earlier result.
#[derive(Clone)]
pub(super) struct GatedSink {
    pub(super) name: String,
    /// The sink's name in the old version.
    pub(super) previous: String,
    /// Whether the takeover deletes the rows that the new result lacks.
    pub(super) is_replaced: bool,
    /// Whether it is a materialized table, whose old rows are served by the job.
    pub(super) is_table: bool,
}

impl JobManagerHandle {
    /// Passes the observed state of a shadow job through the gate, so that it is caught up only if it may take over.
    /// The caller must store the record if its gate has changed.
    pub(super) fn apply_gate(&self, record: &mut BackfillRecord, observed: Shadow) -> Result<Shadow> {
        if let Some(shadow) = record.gate.state_without_verdict(&record.phase, &observed) {
            return Ok(shadow);
        }

        let comparison = self.comparisons.state(record.job, record.shadow);
        let verdict = match (observed, comparison) {
            (Shadow::Stalled(awaited), _) | (_, Some(ComparisonState::Running(Some(awaited)))) => {
                Verdict::Await(awaited)
            }
            (Shadow::CaughtUp, Some(ComparisonState::Complete(evidence))) => {
                judge(&BTreeMap::new(), &evidence)
            }
            (Shadow::CaughtUp, None) => self.judge_progress(record)?,
            // A moment of backlog does not end the wait for a watermark.
            (_, None) if !record.gate.watermarks.is_empty() => return Ok(Shadow::Filling),
            _ => Verdict::Compare,
        };
        Ok(record.gate.apply(verdict))
    }

    /// Judges a backfill by its checkpoint, and starts the comparison once the verdict depends on it.
    fn judge_progress(&self, record: &mut BackfillRecord) -> Result<Verdict> {
        let Some(sinks) = self.gated_sinks(record)? else { return Ok(Verdict::Compare) };
        let evidence = match self.read_evidence(record.job, record.shadow, &sinks) {
            Err(Error::InvalidJob { reason, .. }) => {
                return Ok(Verdict::Await(format!("a checkpoint that can be read: {reason}")));
            }
            evidence => evidence?,
        };
        if record.gate.watermarks.is_empty() {
            record.gate.watermarks = required_watermarks(&evidence);
        }

        let verdict = judge(&record.gate.watermarks, &evidence);
        if verdict == Verdict::Compare {
            self.start_comparison(record.job, record.shadow, sinks)?;
        }
        Ok(verdict)
    }

    /// The sinks that the gate protects. `None` until this leader has planned a table's shadow job.
    fn gated_sinks(&self, record: &BackfillRecord) -> Result<Option<Vec<GatedSink>>> {
        if record.table.is_some() {
            let table_of = |job| -> Result<Option<String>> {
                Ok(self.job(job)?.and_then(|view| view.plan.as_deref()?.audits.0.keys().next().cloned()))
            };
            let Some(name) = table_of(record.shadow)? else { return Ok(None) };
            // A job retains the name under which its table was created.
            let previous = table_of(record.job)?.unwrap_or_else(|| name.clone());
            return Ok(Some(vec![GatedSink { name, previous, is_replaced: true, is_table: true }]));
        }

        // A shared reader backfills copies of its sources, which replace no result. No user would confirm that.
        if record.request.spec.role().is_shared_reader() {
            return Ok(Some(Vec::new()));
        }

        let mut sinks = Vec::new();
        for change in record.sinks.iter().filter(|change| change.action == SinkAction::Backfill) {
            if change.previous.is_some() || change.deletes_other_rows {
                sinks.push(GatedSink {
                    name: change.sink.clone(),
                    previous: change.previous.as_ref().unwrap_or(&change.sink).clone(),
                    is_replaced: change.deletes_other_rows,
                    is_table: false,
                });
            }
        }
        Ok(Some(sinks))
    }

    /// The progress of the `sinks` at the latest checkpoints of both jobs.
    pub(super) fn read_evidence(
        &self,
        job: JobId,
        shadow: JobId,
        sinks: &[GatedSink],
    ) -> Result<Vec<Evidence>> {
        if sinks.is_empty() {
            return Ok(Vec::new());
        }
        let of_shadow = self.read_sink_progress(shadow)?;
        let of_job = self.read_sink_progress(job)?;
        let evidence = |sink: &GatedSink| Evidence {
            sink: sink.name.clone(),
            job: of_job.get(&sink.previous).cloned().unwrap_or_default(),
            shadow: of_shadow.get(&sink.name).cloned().unwrap_or_default(),
            comparison: None,
        };
        Ok(sinks.iter().map(evidence).collect())
    }

    fn read_sink_progress(&self, job: JobId) -> Result<BTreeMap<String, SinkProgress>> {
        if self.read_job_documents(job)?.is_none() {
            return Ok(BTreeMap::new());
        }
        let read = |directory: &Path, chain_id: &str, checkpoint| {
            CheckpointStorage::unchecked(directory, chain_id)?.manifest(checkpoint)
        };
        let id = job.to_string();
        let manifest = self.read_latest_checkpoint(&JobStore::new(self.cluster().clone()), &id, read)?;
        let manifest = manifest.map_err(|reason| Error::invalid_job(id, reason))?;
        Ok(manifest.as_ref().map(recorded_progress).unwrap_or_default())
    }

    /// Lets the job's backfill take over. Returns `false` if the gate is not holding one back.
    pub(crate) fn confirm_backfill(&self, job: JobId) -> Result<bool> {
        let latest = self.backfills_of(job)?.pop().filter(|last| last.value.phase.is_before_gate());
        let Some(Versioned { value: mut record, version }) = latest else { return Ok(false) };
        // A client may repeat its request.
        if !record.gate.is_blocking() {
            return Ok(record.gate.is_confirmed);
        }
        record.gate.is_confirmed = true;
        self.store_backfill(&record, Some(version)).map(|()| true)
    }

    /// Describes each backfill that the gate holds back, by the id of its job. It does not wait for ZooKeeper, so it
    /// returns `None` until this leader has read the backfills.
    pub(crate) fn blocked_backfills(&self) -> Option<BTreeMap<String, String>> {
        let records = self.loaded_intents::<BackfillRecord>(IntentKind::Backfill, |intent| {
            Gate::deserialize(&intent["gate"]).is_ok_and(|gate| gate.is_blocking())
        })?;
        let describe = |record: &BackfillRecord| Some((record.job.to_string(), record.describe_wait()?));
        Some(records.iter().filter_map(describe).collect())
    }
}

impl BackfillRecord {
    /// Why the gate holds the backfill back, and what the user can do.
    pub(super) fn describe_wait(&self) -> Option<String> {
        if !self.phase.is_before_gate() || !self.gate.is_blocking() {
            return None;
        }
        let awaited = match &self.gate.awaited {
            Some(awaited) => awaited.clone(),
            None => format!("a confirmation: {}", self.gate.objections.join("; ")),
        };
        let job = self.job;
        Some(format!(
            "The backfill waits for {awaited}. To let it take over anyway, run `streamkeeper upgrade {job} --confirm`. \
             To keep the old version, run `streamkeeper upgrade {job} --cancel`"
        ))
    }
}
