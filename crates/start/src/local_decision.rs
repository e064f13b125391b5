//! Applies the [start decision](crate::decision) to a job that runs without a cluster.

use streamkeeper_dataflow::base::error::Error;
use streamkeeper_dataflow::base::refusal::StartOption;
use streamkeeper_dataflow::checkpoint::undo_log::StaleSink;
use streamkeeper_dataflow::config::{Choice, JobSettings};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::state_mismatch;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;

use super::findings::{
    RestoredVersion, discount_logged_rows, doubt_stale_sinks, mark_empty_operators, mark_live_run,
    mark_stateless_sinks, probe_sinks,
};
use crate::decision::{Backfills, Decision, SinkFindings, Start};

/// A job that is about to run in this process.
pub(super) struct LocalStart<'a> {
    pub(super) graph: &'a JobGraph,
    pub(super) settings: &'a JobSettings,
}

impl LocalStart<'_> {
    /// Decides on a start without state.
    pub(super) fn without_state(&self) -> Result<Decision, Error> {
        let Some(plan) = self.graph.plan_info() else { return Ok(Decision::default()) };
        let directory = self.settings.checkpoint_directory.as_deref();
        // Only a checkpoint passes the findings on to a later start.
        let may_be_resumed = directory.is_some() && self.settings.checkpoint_interval.is_some();
        let mut findings = probe_sinks(plan, |sink| may_be_resumed || sink.adds_snapshot);
        if let Some(directory) = directory.filter(|_| may_be_resumed) {
            discount_logged_rows(plan, directory, &mut findings)?;
        }
        self.decide(plan, &findings, None, None)
    }

    /// Decides on a start from `manifest`. `is_alive` tells whether the run that wrote it still runs.
    pub(super) fn with_state(
        &self,
        manifest: &Manifest,
        is_alive: bool,
        find_stale: impl FnOnce(&PlanInfo) -> Result<Vec<StaleSink>, Error>,
    ) -> Result<Decision, Error> {
        let Some(plan) = self.graph.plan_info() else {
            // A program does not describe its sinks, so they may be those of the live run.
            let message = "the run that wrote this checkpoint is still alive, and both would write each row: stop \
                           that run first";
            return if is_alive {
                Err(Error::start_refused(message.to_owned()))
            } else {
                Ok(Decision::default())
            };
        };

        let mut findings = probe_sinks(plan, |_| true);
        let restored = RestoredVersion::read(plan, manifest, &mut findings);
        mark_stateless_sinks(self.graph, plan, manifest, &mut findings);
        mark_empty_operators(self.graph, manifest, &mut findings);
        if plan.results.iter().any(|sink| sink.is_upserted) {
            doubt_stale_sinks(plan, &find_stale(plan)?, &mut findings);
        }
        if is_alive {
            mark_live_run(plan, &mut findings);
        }
        let mismatch = state_mismatch(self.graph, manifest);
        let mismatch = mismatch.map(|mismatch| format!("the checkpoint cannot be restored: {mismatch}"));
        self.decide(plan, &findings, Some(&restored), mismatch)
    }

    fn decide(
        &self,
        plan: &PlanInfo,
        findings: &[SinkFindings],
        restored: Option<&RestoredVersion>,
        mismatch: Option<String>,
    ) -> Result<Decision, Error> {
        let decide = |options: &[StartOption]| {
            let start = Start {
                sinks: &plan.results,
                findings,
                previous: restored.map(RestoredVersion::version),
                choice: &Choice::of(options),
                backfills: Backfills::Impossible("only a cluster can backfill it"),
            };
            let decision = start.decide().map_err(|error| Error::InvalidJob(error.into()))?;
            let refusal =
                decision.refusal(mismatch.clone().filter(|_| !options.contains(&StartOption::DiscardState)));
            Ok::<_, Error>((decision, refusal))
        };

        let discard = self.settings.allow_non_restored_state.then_some(StartOption::DiscardState);
        let restore = restored.map(|_| StartOption::Restore);
        let current = Vec::from_iter([self.settings.choice.option(), discard, restore].into_iter().flatten());
        let (decision, refusal) = decide(&current)?;
        let Some(mut refusal) = refusal else { return Ok(decision) };

        // A new snapshot changes the plan, which only the caller can build. It replaces the rows of each sink
        // that it would otherwise add to. The other sinks of a restored job would get their rows again.
        let mut sinks = plan.results.iter().filter(|sink| sink.is_external);
        let can_resnapshot = restored.is_none()
            || (plan.has_cdc_source && sinks.all(|sink| sink.adds_snapshot && sink.obstacle.is_none()));
        refusal.find_remedies(&current, &mut |options| match options.contains(&StartOption::Resnapshot) {
            true => can_resnapshot,
            false => matches!(decide(options), Ok((_, None))),
        });
        Err(Error::start_refused(refusal))
    }
}
