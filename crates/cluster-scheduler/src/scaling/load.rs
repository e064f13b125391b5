//! Computes a job's load from two samples of its metrics, and the parallelism that this load requires.
//!
//! As in Flink's autoscaler, a source's input rate is what it processed plus the growth of its backlog. That
//! rate propagates downstream, and a vertex's capacity is its rate divided by its busy time.

use streamkeeper_dataflow::monitoring::hot_key::HotKey;

use super::operators::{self, OperatorLoad, OperatorSample};
use super::settings::{AutoscalerSettings, BusyAggregator};

/// A subtask that is busy for this share of the time is a bottleneck.
const SATURATED_BUSY_FRACTION: f64 = 0.9;

/// If one key has this percentage of a subtask's records, scaling up would barely relieve that subtask.
const HOT_KEY_PERCENT: u8 = 75;

/// A scale-up stops where a frequent key would have this share of its subtask's records.
const MAX_KEY_SHARE: f64 = 0.85;

/// The metrics of a running job at one moment.
#[derive(Debug, Clone, Default)]
pub struct JobSample {
    /// When the sample was taken.
    pub at_ms: u64,
    /// Changes whenever a task restarts. Only samples of one generation can be compared.
    pub generation: u64,
    /// The vertices, producers first.
    pub vertices: Vec<VertexSample>,
    /// The longest current call to an external system, such as a sink's write: a description and its duration.
    pub external_call: Option<(String, u64)>,
}

/// How a vertex takes part in scaling.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VertexRole {
    /// The vertex runs at the job's parallelism.
    #[default]
    Scalable,
    /// The vertex runs at the job's parallelism, but the autoscaler ignores its load.
    Excluded,
    /// The vertex has a fixed parallelism.
    Fixed,
}

/// The metrics of a vertex.
#[derive(Debug, Clone, Default)]
pub struct VertexSample {
    /// The vertex's name.
    pub name: String,
    /// How the vertex takes part in scaling.
    pub role: VertexRole,
    /// The indexes of the upstream vertices; empty for a source.
    pub inputs: Vec<usize>,
    /// Whether each subtask reads from one subtask of its only producer, and so inherits that subtask's skew.
    pub is_forwarded: bool,
    /// The metrics of each subtask.
    pub subtasks: Vec<SubtaskSample>,
}

/// The metrics of a subtask. Counts and times are totals.
#[derive(Debug, Clone, Default)]
pub struct SubtaskSample {
    /// Records received.
    pub records_in: f64,
    /// Records emitted.
    pub records_out: f64,
    /// Time spent processing.
    pub busy_ms: f64,
    /// The task's own running time, so that rates do not depend on when its reports arrive.
    pub elapsed_ms: f64,
    /// A source's backlog, if it reports one.
    pub pending: Option<f64>,
    /// A source's number of splits, if it reports one.
    pub splits: Option<u32>,
    /// The key that dominates the subtask's input, if any.
    pub hot_key: Option<HotKey>,
}

impl JobSample {
    /// The parallelism of the vertices that scale.
    pub fn parallelism(&self) -> u32 {
        let scaling = self.vertices.iter().filter(|vertex| vertex.role != VertexRole::Fixed);
        scaling.map(VertexSample::parallelism).max().unwrap_or(1)
    }
}

impl VertexSample {
    fn parallelism(&self) -> u32 {
        u32::try_from(self.subtasks.len()).unwrap_or(u32::MAX).max(1)
    }

    /// The longest running time of a subtask since an earlier sample.
    fn seconds_since(&self, before: &Self) -> f64 {
        let subtasks = before.subtasks.iter().zip(&self.subtasks);
        subtasks.map(|(first, last)| (last.elapsed_ms - first.elapsed_ms) / 1000.0).fold(0.0, f64::max)
    }
}

/// A sample of a job's metrics, together with the samples of its chained operators.
#[derive(Debug, Clone)]
pub(super) struct Observation {
    pub(super) job: JobSample,
    pub(super) operators: Vec<OperatorSample>,
}

/// The load of a job over a period.
#[derive(Debug, Clone)]
pub struct JobLoad {
    vertices: Vec<VertexLoad>,
    /// Records per second that the sources processed.
    pub(crate) throughput: f64,
    /// Records per second that arrived at the sources.
    pub input_rate: f64,
    /// The sources' backlog at the end, if any of them reports one.
    pub backlog: Option<f64>,
}

#[derive(Debug, Clone)]
struct VertexLoad {
    name: String,
    role: VertexRole,
    parallelism: u32,
    /// The fraction of time that the subtasks were busy, combined by the [`BusyAggregator`].
    /// `peak_busy_fraction` is that of the busiest subtask.
    busy_fraction: f64,
    peak_busy_fraction: f64,
    rate_in: f64,
    rate_out: f64,
    /// The rate that the vertex must handle, as a multiple of its measured rate.
    demand_factor: f64,
    /// How many seconds the vertex would need for its share of the backlog, at its measured rate.
    backlog_s: f64,
    /// How many subtasks of a source can have work, if known. A vertex after a forward exchange inherits this
    /// limit.
    splits: Option<u32>,
    /// The most frequent key of the vertex's busiest subtask.
    hot_key: Option<HotKey>,
    operators: Vec<OperatorLoad>,
}

/// The rates of a subtask, per second.
#[derive(Debug, Clone, Copy)]
struct SubtaskRates {
    records_in: f64,
    records_out: f64,
    backlog_growth: f64,
    busy: f64,
}

impl SubtaskRates {
    fn is_active(&self) -> bool {
        self.records_in > 0.0 || self.busy >= SATURATED_BUSY_FRACTION
    }

    fn from_samples((first, last): (&SubtaskSample, &SubtaskSample)) -> Self {
        let seconds = (last.elapsed_ms - first.elapsed_ms) / 1000.0;
        // A task that has finished, or has not reported, has no rates.
        let rate = |change: f64| if seconds > 0.0 { change / seconds } else { 0.0 };
        Self {
            records_in: rate(last.records_in - first.records_in).max(0.0),
            records_out: rate(last.records_out - first.records_out).max(0.0),
            backlog_growth: first.pending.zip(last.pending).map_or(0.0, |(first, last)| rate(last - first)),
            busy: rate((last.busy_ms - first.busy_ms) / 1000.0).clamp(0.0, 1.0),
        }
    }
}

impl JobLoad {
    /// Computes the load between two samples of one generation.
    pub(super) fn between(first: &Observation, last: &Observation, aggregator: BusyAggregator) -> Self {
        let mut job = Self { vertices: Vec::new(), throughput: 0.0, input_rate: 0.0, backlog: None };
        for (index, (before, vertex)) in first.job.vertices.iter().zip(&last.job.vertices).enumerate() {
            let rates: Vec<_> =
                before.subtasks.iter().zip(&vertex.subtasks).map(SubtaskRates::from_samples).collect();
            let mut load = VertexLoad::from_rates(vertex, &rates, aggregator);
            let seconds = vertex.seconds_since(before);
            let chain = first.operators.iter().zip(&last.operators).filter(|(_, last)| last.vertex == index);
            load.operators =
                chain.map(|(first, last)| OperatorLoad::from_samples(first, last, seconds)).collect();

            if vertex.inputs.is_empty() {
                job.add_source(&mut load, vertex, &rates);
            } else {
                let inputs = vertex.inputs.iter().filter_map(|input| job.vertices.get(*input));
                let inputs: Vec<_> = inputs.collect();
                load.inherit_demand(&inputs);
                if let ([producer], true) = (&inputs[..], vertex.is_forwarded) {
                    // Inherit the split limit only if the active subtasks agree with it: a backpressured
                    // source subtask may have read nothing, although it has a split.
                    let active = rates.iter().filter(|rates| rates.is_active()).count();
                    load.splits = producer.splits.filter(|splits| *splits as usize >= active);
                    load.hot_key.clone_from(&producer.hot_key);
                }
            }
            job.vertices.push(load);
        }
        job
    }

    fn add_source(&mut self, load: &mut VertexLoad, source: &VertexSample, rates: &[SubtaskRates]) {
        let processed: f64 = rates.iter().map(|rates| rates.records_in).sum();
        let arrived = (processed + rates.iter().map(|rates| rates.backlog_growth).sum::<f64>()).max(0.0);
        let backlog = source.subtasks.iter().filter_map(|subtask| subtask.pending).reduce(|a, b| a + b);
        if processed > 0.0 {
            (load.demand_factor, load.backlog_s) = (arrived / processed, backlog.unwrap_or(0.0) / processed);
        }

        let reported: u32 = source.subtasks.iter().filter_map(|subtask| subtask.splits).sum();
        let active = rates.iter().filter(|rates| rates.is_active()).count();
        // If the source reports no split count, an idle subtask implies that there are fewer splits than
        // subtasks.
        let observed = u32::try_from(active).ok().filter(|active| (1..load.parallelism).contains(active));
        load.splits = Some(reported).filter(|splits| *splits > 0).or(observed);

        self.throughput += processed;
        self.input_rate += arrived;
        self.backlog = self.backlog.into_iter().chain(backlog).reduce(|a, b| a + b);
    }

    fn included_vertices(&self) -> impl Iterator<Item = &VertexLoad> {
        self.vertices.iter().filter(|vertex| vertex.role != VertexRole::Excluded)
    }

    fn scalable_vertices(&self) -> impl Iterator<Item = &VertexLoad> {
        self.vertices.iter().filter(|vertex| vertex.role == VertexRole::Scalable)
    }

    fn busiest_vertex(&self) -> Option<&VertexLoad> {
        self.scalable_vertices().max_by(|a, b| a.busy_fraction.total_cmp(&b.busy_fraction))
    }

    /// The operator that takes most of the busiest vertex's time.
    pub(super) fn slowest_operator(&self) -> Option<&OperatorLoad> {
        operators::slowest(&self.busiest_vertex()?.operators)
    }

    pub(super) fn operator(&self, id: &str) -> Option<&OperatorLoad> {
        self.vertices.iter().flat_map(|vertex| &vertex.operators).find(|operator| operator.id == id)
    }

    /// The share of time that the busiest scalable vertex was busy.
    pub fn utilization(&self) -> f64 {
        self.busiest_vertex().map_or(0.0, |vertex| vertex.busy_fraction)
    }

    /// Whether a vertex, rather than the input, limits the throughput.
    pub(crate) fn is_saturated(&self) -> bool {
        self.included_vertices().any(|vertex| vertex.peak_busy_fraction >= SATURATED_BUSY_FRACTION)
    }

    /// Whether the job cannot handle its input and its backlog at the maximum utilization.
    pub(crate) fn is_overloaded(&self, settings: &AutoscalerSettings) -> bool {
        // Below the target utilization, a backlog has another cause, such as watermark alignment or a rate
        // limit.
        self.utilization() >= settings.target_utilization
            && self
                .scalable_vertices()
                .any(|vertex| vertex.required_capacity(settings.max_utilization, 0.0, settings) > 1.0)
    }

    /// Whether all vertices are below the minimum utilization, and no backlog needs the spare capacity.
    pub(crate) fn is_underutilized(&self, settings: &AutoscalerSettings) -> bool {
        let is_behind = self.backlog.unwrap_or(0.0) > self.throughput * settings.lag_threshold_s;
        let is_below = |vertex: &VertexLoad| {
            vertex.required_capacity(settings.min_utilization, settings.restart_s, settings) < 1.0
        };
        settings.min_utilization > 0.0 && !is_behind && self.scalable_vertices().all(is_below)
    }

    /// The parallelism at which all vertices reach the target utilization, as far as more subtasks help them.
    pub(crate) fn required_parallelism(&self, settings: &AutoscalerSettings) -> u32 {
        self.scalable_vertices().map(|vertex| vertex.required_parallelism(settings)).max().unwrap_or(1)
    }

    /// Why more subtasks would not relieve the job's bottleneck, if that is so.
    pub(crate) fn unscalable_bottleneck(&self) -> Option<String> {
        self.included_vertices()
            .filter(|vertex| vertex.peak_busy_fraction >= SATURATED_BUSY_FRACTION)
            .find_map(VertexLoad::unscalable_reason)
    }

    /// Describes the measurements behind a scaling decision, for the journal.
    pub(crate) fn describe(&self) -> String {
        let name = self.busiest_vertex().map_or("", |vertex| &vertex.name);
        let operator = self.slowest_operator();
        let detail = operator.map(|slow| format!(", mostly in {} at {:.0} records/s", slow.name, slow.rate));
        let busy = format!(
            "`{name}` is busy {:.0}% of the time{}",
            self.utilization() * 100.0,
            detail.unwrap_or_default()
        );
        match self.backlog {
            Some(backlog) => format!(
                "{busy}; {:.0} records/s arrive, {:.0} are processed, and the backlog is {backlog:.0}",
                self.input_rate, self.throughput
            ),
            None if operator.is_some() => busy,
            None => format!("{busy}; {:.0} records/s are processed", self.throughput),
        }
    }
}

impl VertexLoad {
    fn from_rates(vertex: &VertexSample, rates: &[SubtaskRates], aggregator: BusyAggregator) -> Self {
        let shares = || rates.iter().map(|rates| rates.busy);
        let peak_busy = shares().fold(0.0, f64::max);
        // Unless the vertex is saturated, rank its subtasks by input rate: under backpressure, the busy times
        // are too short to distinguish them.
        let weight = |rates: &SubtaskRates| {
            if peak_busy >= SATURATED_BUSY_FRACTION { rates.busy } else { rates.records_in }
        };
        let busiest = vertex.subtasks.iter().zip(rates).max_by(|a, b| weight(a.1).total_cmp(&weight(b.1)));
        Self {
            name: vertex.name.clone(),
            role: vertex.role,
            parallelism: vertex.parallelism(),
            busy_fraction: match aggregator {
                BusyAggregator::Max => peak_busy,
                BusyAggregator::Avg => shares().sum::<f64>() / f64::from(vertex.parallelism()),
                BusyAggregator::Min => shares().fold(peak_busy, f64::min),
            },
            peak_busy_fraction: peak_busy,
            rate_in: rates.iter().map(|rates| rates.records_in).sum(),
            rate_out: rates.iter().map(|rates| rates.records_out).sum(),
            demand_factor: 1.0,
            backlog_s: 0.0,
            splits: None,
            hot_key: busiest.and_then(|(subtask, _)| subtask.hot_key.clone()),
            operators: Vec::new(),
        }
    }

    /// Sets the demand factor and the backlog to the averages of the upstream vertices, weighted by their
    /// output rates.
    fn inherit_demand(&mut self, inputs: &[&Self]) {
        let total: f64 = inputs.iter().map(|input| input.rate_out).sum();
        if total > 0.0 {
            self.demand_factor =
                inputs.iter().map(|input| input.demand_factor * input.rate_out / total).sum();
            self.backlog_s = inputs.iter().map(|input| input.backlog_s * input.rate_out / total).sum();
        }
    }

    /// The capacity that the vertex needs, as a multiple of its current capacity. The vertex must handle its
    /// input at the given utilization. It must also catch up in time on its backlog, and on the input that
    /// arrives during a pause of `pause_s`.
    fn required_capacity(&self, utilization: f64, pause_s: f64, settings: &AutoscalerSettings) -> f64 {
        let behind_s = self.backlog_s + self.demand_factor * pause_s;
        let catch_up = if settings.catch_up_s > 0.0 { behind_s / settings.catch_up_s } else { 0.0 };
        self.busy_fraction * (self.demand_factor / utilization + catch_up)
    }

    fn required_parallelism(&self, settings: &AutoscalerSettings) -> u32 {
        let load = self.required_capacity(settings.target_utilization, settings.restart_s, settings);
        let current = f64::from(self.parallelism);
        let required = match (self.splits.map(f64::from), &self.hot_key) {
            // The busiest subtask has the most splits, and only whole splits move.
            (Some(splits), _) if settings.aggregator == BusyAggregator::Max => {
                splits / ((splits / current).ceil() / load).floor().max(1.0)
            }
            (Some(splits), _) => (current * load).min(splits),
            // The hot key stays on one subtask, so scaling up moves only that subtask's other keys.
            (None, Some(hot)) if hot.percent > 0 => {
                let other_keys_ratio = 100.0 / f64::from(hot.percent) - 1.0;
                current * load.min((other_keys_ratio * MAX_KEY_SHARE / (1.0 - MAX_KEY_SHARE)).max(1.0))
            }
            (None, _) => current * load,
        };
        (required.ceil() as u32).max(1)
    }

    fn unscalable_reason(&self) -> Option<String> {
        let Self { name, parallelism, .. } = self;
        let reason = match (&self.hot_key, self.splits) {
            _ if self.role == VertexRole::Fixed => format!("its parallelism is fixed at {parallelism}"),
            // The vertex has processed nothing, so its capacity is unknown: it may be loading a model, or be
            // stuck in a UDF.
            _ if self.rate_in == 0.0 && self.operators.iter().all(|operator| operator.rate == 0.0) => {
                "it has been busy without taking a record".to_owned()
            }
            (Some(HotKey { key, percent }), _) if *percent >= HOT_KEY_PERCENT => {
                format!("its busiest subtask gets {percent}% of its records from the hot key {key}")
            }
            (_, Some(splits)) if splits <= *parallelism => {
                format!("its input has no more splits or partitions than {splits}")
            }
            _ => return None,
        };

        let detail =
            operators::slowest(&self.operators).map(|slow| format!("; it works mostly in {}", slow.name));
        Some(format!("`{name}` is the bottleneck, and {reason}{}", detail.unwrap_or_default()))
    }
}
