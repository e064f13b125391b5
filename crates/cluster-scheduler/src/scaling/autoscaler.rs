//! The autoscaler: a state machine that takes metric samples of one job, and returns scaling decisions.
//!
//! Invariants: a decision rests on a full window of samples that were all taken at one parallelism, after the
//! stabilization interval. A job is not scaled up if more subtasks cannot help it. It is scaled down only to
//! a parallelism that was enough throughout the scale-down interval, and not to one that was recently
//! measured to be too low for its input.

use std::collections::VecDeque;
use std::mem::discriminant;

use super::adaptive::Bounds;
use super::load::{JobLoad, JobSample, Observation};
use super::operators::{OperatorLoad, OperatorSample};
use super::settings::AutoscalerSettings;

/// Samples per window, unless they would be closer than [`MIN_SAMPLE_INTERVAL_MS`].
const SAMPLES_PER_WINDOW: u64 = 30;
const MIN_SAMPLE_INTERVAL_MS: u64 = 1_000;

/// A call to an external system counts as blocked after half a window, within these bounds.
const MIN_BLOCKED_MS: u64 = 2_000;
const MAX_BLOCKED_MS: u64 = 30_000;

/// An autoscaler decision that is reported to the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The job should run at this parallelism.
    Rescale {
        /// The new parallelism.
        parallelism: u32,
        /// The reason for the rescale, which is recorded in the journal.
        reason: String,
    },
    /// The job cannot keep up, but is not scaled up. Each obstacle is returned only once while it lasts.
    Hold(Obstacle),
}

/// Why a job that cannot keep up is not scaled up. Each variant has a description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// A sink or another external system does not respond.
    Blocked(String),
    /// The bottleneck has a hot key, a fixed parallelism or too few splits, or makes no progress.
    Unscalable(String),
    /// The previous scale-up did not raise the throughput.
    Ineffective(String),
    /// The job has its highest allowed parallelism.
    AtMaximum(String),
}

impl Obstacle {
    /// A human-readable description.
    pub fn description(&self) -> &str {
        let (Self::Blocked(text) | Self::Unscalable(text) | Self::Ineffective(text) | Self::AtMaximum(text)) =
            self;
        text
    }
}

/// The measurements taken before the latest scale-up.
#[derive(Debug, Clone)]
struct ScaleUp {
    at_ms: u64,
    previous_parallelism: u32,
    throughput: f64,
    slowest_operator: Option<OperatorLoad>,
    utilization: f64,
    /// Whether the job has been saturated ever since the scale-up, so that its throughput shows the effect.
    is_saturated: bool,
}

/// The autoscaler of one job.
#[derive(Debug, Clone)]
pub struct Autoscaler {
    settings: AutoscalerSettings,
    /// The job's target parallelism. The actual parallelism is lower while slots are missing.
    target_parallelism: u32,
    generation: Option<u64>,
    /// Samples before this time are ignored.
    stable_from_ms: u64,
    next_sample_ms: u64,
    window: VecDeque<Observation>,
    load: Option<JobLoad>,
    overloaded_since_ms: Option<u64>,
    /// The time at which the job became underutilized, and the highest parallelism that it has required since
    /// then.
    underutilized: Option<(u64, u32)>,
    scale_up: Option<ScaleUp>,
    obstacle: Option<Obstacle>,
}

impl Autoscaler {
    /// An autoscaler for a job that runs at `parallelism`.
    pub fn new(settings: AutoscalerSettings, parallelism: u32) -> Self {
        Self {
            settings,
            target_parallelism: parallelism,
            generation: None,
            stable_from_ms: 0,
            next_sample_ms: 0,
            window: VecDeque::new(),
            load: None,
            overloaded_since_ms: None,
            underutilized: None,
            scale_up: None,
            obstacle: None,
        }
    }

    /// The settings in effect.
    pub fn settings(&self) -> &AutoscalerSettings {
        &self.settings
    }

    /// The parallelism that the job should have.
    pub fn target(&self) -> u32 {
        self.target_parallelism
    }

    /// The load in the latest full window.
    pub fn load(&self) -> Option<&JobLoad> {
        self.load.as_ref()
    }

    /// Why the job is not scaled up at present.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref()
    }

    /// Whether it is time for the next sample.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.next_sample_ms <= now_ms
    }

    /// Records that a user has set the parallelism. It applies until a new metrics window requires another.
    pub fn on_request(&mut self, parallelism: u32) {
        (self.target_parallelism, self.generation, self.scale_up) = (parallelism, None, None);
    }

    /// Records a sample, and returns any resulting decision. The chained operators are always in the same order.
    /// `limits` are the job's parallelism bounds, which apply in addition to the autoscaler's own.
    pub fn observe_with_operators(
        &mut self,
        sample: JobSample,
        operators: Vec<OperatorSample>,
        limits: Bounds,
    ) -> Option<Decision> {
        let now_ms = sample.at_ms;
        let window_ms = self.settings.window_ms;
        self.next_sample_ms = now_ms + (window_ms / SAMPLES_PER_WINDOW).max(MIN_SAMPLE_INTERVAL_MS);
        if self.generation.replace(sample.generation) != Some(sample.generation) {
            self.restart_window(now_ms);
        }

        let bounds = Bounds::new(
            limits.lower.max(self.settings.min_parallelism),
            limits.upper.min(self.settings.max_parallelism),
        );
        if bounds.clamp(self.target_parallelism) != self.target_parallelism {
            let reason = format!("the parallelism must be from {} to {}", bounds.lower, bounds.upper);
            return self.rescale(bounds.clamp(self.target_parallelism), reason, now_ms);
        }
        if let Some((call, ms)) = &sample.external_call
            && *ms >= (window_ms / 2).clamp(MIN_BLOCKED_MS, MAX_BLOCKED_MS)
        {
            // Discard the window, because time spent blocked counts as busy but does not reflect capacity.
            self.restart_window(now_ms);
            return self
                .report_obstacle(Obstacle::Blocked(format!("a task has been {call} for {} s", ms / 1_000)));
        }

        self.obstacle.take_if(|obstacle| matches!(obstacle, Obstacle::Blocked(_)));
        if now_ms < self.stable_from_ms {
            return None;
        }

        self.window.push_back(Observation { job: sample, operators });
        while self.window.get(1).is_some_and(|second| now_ms - second.job.at_ms >= window_ms) {
            self.window.pop_front();
        }

        let load = self.load_since(now_ms.checked_sub(window_ms)?)?;
        let decision = self.evaluate(&load, bounds, now_ms);
        self.load = Some(load);
        decision
    }

    fn restart_window(&mut self, now_ms: u64) {
        self.window.clear();
        self.stable_from_ms = now_ms.saturating_add(self.settings.stabilization_ms);
        (self.overloaded_since_ms, self.underutilized) = (None, None);
    }

    /// The job's load since the last sample taken at or before `from_ms`.
    fn load_since(&self, from_ms: u64) -> Option<JobLoad> {
        let first = self.window.iter().rfind(|sample| sample.job.at_ms <= from_ms)?;
        Some(JobLoad::between(first, self.window.back()?, self.settings.aggregator))
    }

    fn evaluate(&mut self, load: &JobLoad, bounds: Bounds, now_ms: u64) -> Option<Decision> {
        let current = self.window.back()?.job.parallelism();
        self.scale_up.take_if(|scale_up| now_ms - scale_up.at_ms > self.settings.history_ms);
        if let Some(scale_up) = &mut self.scale_up {
            scale_up.is_saturated &= load.is_saturated();
        }
        if let Some(reason) = load.unscalable_bottleneck() {
            (self.overloaded_since_ms, self.underutilized) = (None, None);
            return self.report_obstacle(Obstacle::Unscalable(reason));
        }
        if load.is_overloaded(&self.settings) {
            self.underutilized = None;
            return self.on_overload(load, current, bounds, now_ms);
        }

        self.overloaded_since_ms = None;
        // Clear the obstacle only below the target utilization, so that a load that hovers around the
        // overload threshold does not report it repeatedly.
        self.obstacle.take_if(|_| load.utilization() < self.settings.target_utilization);
        let required = load.required_parallelism(&self.settings);
        if self.target_parallelism <= current && load.is_underutilized(&self.settings) {
            return self.on_underutilization(load, required, current, bounds, now_ms);
        }

        self.underutilized = None;
        // If a scale-up has not taken effect yet, lower its target to what the load still requires.
        let settled = bounds.clamp(required.min(self.target_parallelism).max(current));
        self.rescale(settled, load.describe(), now_ms)
    }

    fn on_overload(&mut self, load: &JobLoad, current: u32, bounds: Bounds, now_ms: u64) -> Option<Decision> {
        // Wait until a second sample confirms the overload, and any external call from the first sample has
        // returned. A blocked sink looks like an overload until it is detected as blocked.
        let since_ms = *self.overloaded_since_ms.get_or_insert(now_ms);
        let call_ms = self.window.back()?.job.external_call.as_ref().map_or(0, |(_, ms)| *ms);
        if call_ms >= now_ms - since_ms {
            return None;
        }
        if let Some(reason) = self.ineffective_scale_up(load, current) {
            return self.report_obstacle(Obstacle::Ineffective(reason));
        }

        // Also use the last third of the window: after a jump in the input, the full window's average is
        // still below the new rate.
        let recent = self.load_since(now_ms - self.settings.window_ms / 3)?;
        if !recent.is_overloaded(&self.settings) || recent.unscalable_bottleneck().is_some() {
            return None;
        }

        let required = |load: &JobLoad| load.required_parallelism(&self.settings);
        let measured = if required(&recent) > required(load) { &recent } else { load };
        let largest_step = (f64::from(current) * (1.0 + self.settings.max_scale_up_factor)).ceil() as u32;
        let parallelism = bounds.clamp(required(measured).min(largest_step));

        // Do not lower the target of a pending scale-up here: the sources pause while a rescale waits for its
        // barrier, so the input rate looks lower than it is.
        if self.target_parallelism > current && parallelism <= self.target_parallelism {
            return None;
        }
        if parallelism <= current {
            let reason =
                format!("{}, but {current} is the highest useful or allowed parallelism", load.describe());
            return self.report_obstacle(Obstacle::AtMaximum(reason));
        }

        self.scale_up = Some(ScaleUp {
            at_ms: now_ms,
            previous_parallelism: current,
            throughput: recent.throughput,
            slowest_operator: recent.slowest_operator().cloned(),
            utilization: recent.utilization(),
            is_saturated: recent.is_saturated(),
        });
        self.rescale(parallelism, measured.describe(), now_ms)
    }

    /// Describes the latest scale-up if it raised the throughput too little, as with a throttled sink or hosts
    /// without spare CPU.
    fn ineffective_scale_up(&self, load: &JobLoad, current: u32) -> Option<String> {
        let scale_up = self
            .scale_up
            .as_ref()
            .filter(|scale_up| scale_up.is_saturated && scale_up.previous_parallelism < current)?;
        let (subject, old_rate, new_rate) = if let Some(old) = &scale_up.slowest_operator
            && let Some(new) = load.operator(&old.id)
        {
            (format!("the throughput of {}", old.name), old.rate, new.rate)
        } else {
            ("the throughput".to_owned(), scale_up.throughput, load.throughput)
        };

        let expected_gain = old_rate * (f64::from(current) / f64::from(scale_up.previous_parallelism) - 1.0);
        let min_gain = expected_gain * self.settings.effectiveness_threshold?;
        (new_rate - old_rate < min_gain).then(|| {
            format!(
                "going from parallelism {} to {current} changed {subject} only from {old_rate:.0} to \
                 {new_rate:.0} records/s; an external system or the hosts' CPUs may be the limit",
                scale_up.previous_parallelism
            )
        })
    }

    fn on_underutilization(
        &mut self,
        load: &JobLoad,
        required: u32,
        current: u32,
        bounds: Bounds,
        now_ms: u64,
    ) -> Option<Decision> {
        let required = required.max(self.measured_minimum(load));
        let (since_ms, highest) =
            self.underutilized.map_or((now_ms, required), |(since, n)| (since, n.max(required)));
        // Restart the scale-down interval if the job required its current parallelism at any time in it.
        self.underutilized = (highest < current).then_some((since_ms, highest));
        if highest >= current || now_ms - since_ms < self.settings.scale_down_interval_ms {
            return None;
        }

        let removable = (f64::from(current) * self.settings.max_scale_down_factor).floor() as u32;
        self.rescale(bounds.clamp(highest.max(current - removable)), load.describe(), now_ms)
    }

    /// A lower bound of the parallelism for the current input rate, derived from the throughput before the
    /// latest scale-up. The estimate from busy times alone can be too low: at parallelism 1, for example, all
    /// operators share one thread.
    fn measured_minimum(&self, load: &JobLoad) -> u32 {
        let Some(scale_up) = self.scale_up.as_ref().filter(|scale_up| scale_up.throughput > 0.0) else {
            return 1;
        };
        let busy_subtasks = f64::from(scale_up.previous_parallelism) * scale_up.utilization * load.input_rate
            / scale_up.throughput;
        let tolerated = f64::midpoint(self.settings.target_utilization, self.settings.max_utilization);
        ((busy_subtasks / tolerated).ceil() as u32).min(scale_up.previous_parallelism + 1)
    }

    fn rescale(&mut self, parallelism: u32, reason: String, now_ms: u64) -> Option<Decision> {
        if parallelism == self.target_parallelism {
            return None;
        }
        (self.target_parallelism, self.obstacle) = (parallelism, None);
        self.restart_window(now_ms);
        Some(Decision::Rescale { parallelism, reason })
    }

    fn report_obstacle(&mut self, obstacle: Obstacle) -> Option<Decision> {
        let before = self.obstacle.replace(obstacle.clone());
        let is_new = before.is_none_or(|before| discriminant(&before) != discriminant(&obstacle));
        is_new.then_some(Decision::Hold(obstacle))
    }
}
