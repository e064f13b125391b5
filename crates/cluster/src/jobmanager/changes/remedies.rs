//! Finds the remedies for a refused submission or upgrade, by repeating its dry run with other options.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::{Remedy, StartOption};
use streamkeeper_dataflow::config::Choice;
use streamkeeper_start::sink_change::{SinkAction, SinkChange};

use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::submit::Sinks;

/// The start options that a spec sets.
pub(crate) fn options_of(spec: &JobSpec) -> Vec<StartOption> {
    let is_set = |option: &StartOption| {
        spec.configuration.get(option.key()).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    };
    StartOption::SWITCHES.into_iter().filter(is_set).collect()
}

/// Replaces the start options of a spec.
pub(crate) fn with_options(mut spec: JobSpec, options: &[StartOption]) -> JobSpec {
    for option in StartOption::SWITCHES {
        spec.configuration.remove(option.key());
    }
    spec.configuration.extend(options.iter().map(|option| (option.key().to_owned(), true.to_string())));
    spec
}

impl JobManagerHandle {
    /// Adds the remedies to the `error` of a submission, if that is a refusal.
    pub(crate) fn with_submission_remedies(
        &self,
        error: Error,
        job: JobId,
        spec: &JobSpec,
        replaced_jobs: &[String],
    ) -> Error {
        // The commands that continue a job lack some of the options.
        let is_rerun = spec.details.reruns.is_some();
        let is_continued = is_rerun || spec.details.resumes.is_some() || spec.role().is_table();
        let current = options_of(spec);
        let is_available = |option: &StartOption| match option {
            _ if current.contains(option) => true,
            StartOption::Resnapshot => !is_continued,
            StartOption::DiscardState => !is_rerun,
            _ => true,
        };

        error.edit_refusal(|refusal| {
            refusal.find_remedies(&current, &mut |options| {
                options.iter().all(is_available)
                    && self
                        .try_submission(
                            job,
                            with_options(spec.clone(), options),
                            Sinks::Remedied(replaced_jobs),
                        )
                        .is_ok()
            });
        })
    }

    /// Adds the remedies to the `error` of an upgrade, if that is a refusal. `request` is the one that the user has
    /// sent, and `changes` are the verdicts on it.
    pub(crate) fn with_upgrade_remedies(
        &self,
        error: Error,
        job: JobId,
        request: &UpgradeRequest,
        changes: &[SinkChange],
    ) -> Error {
        let current = options_of(&request.spec);
        let is_table = request.spec.role().is_table();
        let passes = |options: &[StartOption], choice: Choice| {
            let request =
                UpgradeRequest { spec: with_options(request.spec.clone(), options), ..request.clone() };
            let check =
                || -> Result<()> { self.check_upgrade(job, &self.plan_upgrade(job, request, choice)?) };
            // An upgrade keeps the state, and the state of a materialized table includes its rows.
            let added = Remedy::between(&current, options).with;
            let discards_rows = is_table && added.contains(&StartOption::DiscardState);
            !options.contains(&StartOption::Resnapshot) && !discards_rows && check().is_ok()
        };

        error.edit_refusal(|refusal| {
            refusal.find_remedies(&current, &mut |options| passes(options, Choice::Automatic));
            if refusal.remedies.iter().any(|remedy| remedy.with.contains(&StartOption::Reread)) {
                return;
            }

            // A sink that is not refused may rule out a reread of all sinks.
            let refused = changes.iter().filter(|change| change.action == SinkAction::Refuse);
            let sinks = Vec::from_iter(refused.map(|change| change.sink.clone()));
            let options =
                Vec::from_iter(current.iter().copied().filter(|option| *option == StartOption::DiscardState));
            let is_backfilled_anyway = refusal.remedies.iter().any(|remedy| remedy.with.is_empty());
            if !sinks.is_empty() && !is_backfilled_anyway && passes(&options, Choice::Reread(sinks.clone())) {
                refusal.remedies.push(Remedy {
                    with: vec![StartOption::Reread],
                    sinks,
                    ..Remedy::between(&current, &options)
                });
            }
        })
    }
}
