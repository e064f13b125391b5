//! Finds the other jobs of the cluster that write a job's tables.

use std::collections::BTreeMap;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::snapshot::generations::Generations;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;
use streamkeeper_dataflow::snapshot::sink_results::SinkResult;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_start::decision::SinkFindings;
use streamkeeper_start::findings::identify_sinks;

use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::view::JobView;

/// The plan of a job that writes, or will write again.
fn writing_plan(job: &JobView) -> Option<&PlanInfo> {
    let has_ended = job.state.is_terminal() || job.state == JobState::Cancelling;
    job.plan.as_deref().filter(|plan| !has_ended && !Generations::of(&plan.record).is_shadow())
}

fn stored_identity<'a>(plan: &'a PlanInfo, sink: &SinkResult) -> Option<&'a TableIdentity> {
    plan.known_sinks.get(&sink.name)?.table.as_ref()
}

/// Whether two sinks write one table now. A job writes by name, also if its table has been created again since.
fn shares_table(
    one: (&SinkResult, Option<&TableIdentity>),
    other: (&SinkResult, Option<&TableIdentity>),
) -> bool {
    let is_same = |(one, other): (&TableIdentity, &TableIdentity)| {
        one.is_same(other) || (one.server == other.server && one.name == other.name)
    };
    one.0.is_external
        && other.0.is_external
        && (one.0.address == other.0.address || one.1.zip(other.1).is_some_and(is_same))
}

impl JobManagerHandle {
    /// Records for each sink of `plan` another job than `job` that writes its table.
    pub(super) fn find_other_writers(
        &self,
        job: &str,
        plan: &PlanInfo,
        findings: &mut [SinkFindings],
    ) -> Result<()> {
        let has_identities = findings.iter().any(|found| found.table.is_some());
        for other in self.view()?.jobs.iter().filter(|other| other.id != job) {
            let Some(theirs) = writing_plan(other) else { continue };
            // Mirrors, and the jobs that an earlier release has accepted, have stored no identities. A table that a
            // job has created had no id yet.
            let lacks_id =
                |sink: &&SinkResult| stored_identity(theirs, sink).is_none_or(|table| table.id.is_none());
            let unidentified = theirs.results.iter().filter(lacks_id);
            let probed = if has_identities { identify_sinks(theirs, unidentified) } else { BTreeMap::new() };

            for written in &theirs.results {
                let identity = probed.get(&written.name).or(stored_identity(theirs, written));
                for (sink, found) in plan.results.iter().zip(&mut *findings) {
                    if shares_table((sink, found.table.as_ref()), (written, identity)) {
                        found.other_writer = Some(format!("job {}", other.id));
                    }
                }
            }
        }
        Ok(())
    }

    /// Records for each sink of `plan` a job that continues the `restored` state into the same table: the job that
    /// wrote that state, or one with the same query.
    pub(super) fn find_live_runs(
        &self,
        plan: &PlanInfo,
        restored: &Manifest,
        findings: &mut [SinkFindings],
    ) -> Result<()> {
        for other in &self.view()?.jobs {
            let Some(theirs) = writing_plan(other) else { continue };
            let is_origin = other.id == restored.chain_id;
            // The job has written its last row, although it may not have ended yet.
            if is_origin && matches!(restored.kind, BarrierKind::Stop { .. }) {
                continue;
            }

            for written in &theirs.results {
                for (sink, found) in plan.results.iter().zip(&mut *findings) {
                    if shares_table((sink, found.table.as_ref()), (written, stored_identity(theirs, written)))
                        && (is_origin || written.has_same_rows(sink))
                    {
                        found.live_run = Some(format!("job {}", other.id));
                    }
                }
            }
        }
        Ok(())
    }
}
