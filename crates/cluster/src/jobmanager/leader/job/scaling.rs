//! An elastic job's scaling state: its bounds, its adaptive scheduler and its autoscaler. Performs no I/O.
//!
//! `dispatcher/scaling.rs` drives it. Invariant: none of it is stored. A new leader continues from the
//! parallelism in the job's assignment and the bounds in its `desired` document.

use std::collections::BTreeSet;

use streamkeeper_cluster_scheduler::scaling::adaptive::{AdaptiveScheduler, Bounds, JobResources};
use streamkeeper_cluster_scheduler::scaling::autoscaler::Autoscaler;
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;

/// The scaling properties of an elastic job, determined by planning it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Elasticity {
    pub(crate) settings: ScalingSettings,
    /// The parallelism in the job's spec. It is the upper bound unless a client requests another bound.
    pub(crate) submitted_parallelism: u32,
    pub(crate) max_parallelism: u32,
    /// The vertices whose parallelism does not follow the job's, and the slots that they need.
    pub(crate) fixed_vertices: BTreeSet<usize>,
    pub(crate) fixed_slots: u32,
    /// Whether the job has never been deployed.
    pub(crate) is_new: bool,
}

/// The resource requirements that a user has requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ResourceRequest {
    /// The version of the `desired` document, which distinguishes requests with identical content.
    pub(crate) version: i32,
    /// The requested lower and upper bounds of the parallelism; 0 if a bound was not requested.
    pub(crate) lower_bound: u32,
    pub(crate) upper_bound: u32,
}

/// A job's scaling state.
#[derive(Default)]
pub(crate) struct JobScaling {
    /// `None` if the job uses the default scheduler, or has no master yet.
    pub(crate) elasticity: Option<Elasticity>,
    pub(crate) autoscaler: Option<Autoscaler>,
    scheduler: AdaptiveScheduler,
    request: Option<ResourceRequest>,
    /// The parallelism that the adaptive scheduler has chosen; 0: the current one.
    pub(crate) target_parallelism: u32,
    /// Why the adaptive scheduler chose the target parallelism, for the journal.
    pub(crate) target_reason: Option<String>,
    /// The number of available slots, if it is below the job's upper bound.
    shortage: Option<u32>,
    /// The parallelism at which all tasks last ran; 0 if they have not all run under this leader.
    pub(crate) settled_parallelism: u32,
}

impl JobScaling {
    /// Records that a master has started the job at this parallelism.
    pub(crate) fn on_started(&mut self, elasticity: Option<Elasticity>, parallelism: u32) {
        let settings = elasticity.as_ref().and_then(|elasticity| elasticity.settings.autoscaler.as_ref());
        if self.autoscaler.as_ref().map(Autoscaler::settings) != settings {
            self.autoscaler = settings.map(|settings| Autoscaler::new(settings.clone(), parallelism));
        }
        if elasticity.as_ref().is_some_and(|elasticity| elasticity.is_new) {
            // Treat the submission as a request, so that a reactive job takes its share of the slots without
            // delay.
            self.scheduler.on_request();
        }
        self.elasticity = elasticity;
        self.target_parallelism = 0;
        self.shortage = None;
    }

    /// Applies the requirements in the job's documents.
    pub(crate) fn apply_request(&mut self, request: ResourceRequest) {
        // Ignore the first request that a new leader sees, because it may predate the autoscaler's decisions.
        if self.request.replace(request).is_none_or(|before| before == request) {
            return;
        }
        self.scheduler.on_request();
        if request.upper_bound > 0
            && let Some(autoscaler) = &mut self.autoscaler
        {
            autoscaler.on_request(request.upper_bound);
        }
    }

    /// Records that the autoscaler has chosen another parallelism.
    pub(crate) fn on_autoscaled(&mut self) {
        self.scheduler.on_request();
    }

    /// The requested lower bound.
    pub(crate) fn lower_bound(&self) -> u32 {
        self.request.map_or(1, |request| request.lower_bound.max(1))
    }

    pub(crate) fn is_reactive(&self) -> bool {
        self.elasticity.as_ref().is_some_and(|elasticity| elasticity.settings.scheduler.is_reactive)
    }

    /// The parallelism that the autoscaler sets, unless it only recommends one.
    fn autoscaled_parallelism(&self) -> Option<u32> {
        self.autoscaler
            .as_ref()
            .filter(|autoscaler| autoscaler.settings().applies_decisions)
            .map(Autoscaler::target)
    }

    /// The bounds of an elastic job.
    pub(crate) fn bounds(&self) -> Option<Bounds> {
        let elasticity = self.elasticity.as_ref()?;
        let requested = self.request.map(|request| request.upper_bound).filter(|upper| *upper > 0);
        let default =
            if self.is_reactive() { elasticity.max_parallelism } else { elasticity.submitted_parallelism };
        let upper = self.autoscaled_parallelism().or(requested).unwrap_or(default);
        Some(Bounds::new(self.lower_bound(), upper.min(elasticity.max_parallelism)))
    }

    /// The slots that an elastic job should have. A reactive job takes more only if they are spare.
    pub(crate) fn slots_wanted(&self) -> Option<u32> {
        let bounds = self.bounds()?;
        let wanted = if self.is_reactive() { bounds.lower } else { bounds.upper };
        Some(wanted.max(self.elasticity.as_ref()?.fixed_slots))
    }

    /// The number of slots that the job's pending scale-up needs, and has not reserved yet.
    pub(crate) fn slots_promised(&self, parallelism: u32) -> u32 {
        if self.settled_parallelism == 0 {
            0
        } else {
            self.target_parallelism.max(parallelism).saturating_sub(self.settled_parallelism)
        }
    }

    /// Runs the adaptive scheduler.
    pub(crate) fn adapt(&mut self, job: JobResources, stabilization_ms: u64, now_ms: u64) {
        let Some(elasticity) = &self.elasticity else { return };
        let decided = self.scheduler.decide(&elasticity.settings.scheduler, stabilization_ms, job, now_ms);
        let is_short = job.available < job.bounds.upper && !self.is_reactive();
        self.shortage = (is_short && job.is_running).then_some(job.available);
        self.target_parallelism = decided.unwrap_or(0);
        self.target_reason = decided.map(|parallelism| match () {
            () if self.is_reactive() => "that is its share of the slots in reactive mode".to_owned(),
            () if is_short => {
                format!("{parallelism} of the {} slots that it wants are available", job.bounds.upper)
            }
            () if self.autoscaled_parallelism().is_some() => "the autoscaler has chosen that".to_owned(),
            () => "that is its upper bound, and enough slots are available".to_owned(),
        });
    }

    /// Describes a running job that has fewer slots than it wants.
    pub(crate) fn describe_slot_shortage(&self, parallelism: u32) -> Option<String> {
        let available = self.shortage?;
        let upper = self.bounds()?.upper;
        (parallelism < upper).then(|| {
            format!(
                "the job runs at parallelism {parallelism} instead of {upper}, because only {available} slots \
                 are available; start more TaskManagers, or stop other jobs"
            )
        })
    }
}
