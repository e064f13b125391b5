//! A seeded simulation of the autoscaler, against a fluid model of a job: source, keyed operator and sink.
//!
//! A seed chooses the costs per record, the partitions and the noise. `STREAMKEEPER_SEEDS` selects the seeds,
//! and `STREAMKEEPER_SEED` runs a single one.

use std::ops::Range;

use streamkeeper_dataflow::monitoring::hot_key::HotKey;

use super::adaptive::Bounds;
use super::autoscaler::{Autoscaler, Decision, Obstacle};
use super::load::{JobSample, SubtaskSample, VertexRole, VertexSample};
use super::operators::OperatorSample;
use super::settings::{ScalingSettings, configuration};

const SOURCE: usize = 0;
const KEYED: usize = 1;
const SINK: usize = 2;

/// The base input rate, in records per second.
const BASE_RECORDS_PER_SECOND: f64 = 1_000.0;

/// The model of a job. One step is one second.
struct Model {
    random: u64,
    /// The amplitude of the noise on the input rate and on the costs.
    noise: f64,
    /// Seconds per record, by vertex.
    costs: [f64; 3],
    partitions: u32,
    reports_backlog: bool,
    /// The share of all records that have one key.
    hot_share: f64,
    /// The records per second that the sink's database accepts, from all subtasks together.
    sink_limit: f64,
    /// The seconds in which the sink does not respond.
    sink_blocked_seconds: Range<u64>,
    /// Whether the leader can tell that the blocked call goes to an external system.
    reports_calls: bool,
    has_fixed_sink: bool,
    /// Whether each subtask of the keyed operator feeds one subtask of the sink.
    forwards_to_sink: bool,
    /// Whether all operators share one thread at parallelism 1, as in a SQL job.
    chains_operators: bool,
    slots: u32,
    /// If set, vertices count their records in batches of this size, and only operators count each record.
    batch_rows: Option<f64>,

    autoscaler: Autoscaler,
    second: u64,
    parallelism: u32,
    backlog: f64,
    sample: JobSample,
    /// The job's parallelisms, beginning with the first one.
    parallelism_history: Vec<u32>,
    obstacles: Vec<Obstacle>,
}

impl Model {
    fn new(seed: u64, keys: &[(&str, &str)]) -> Self {
        let keys = configuration(&[&[("job.autoscaler.enabled", "true")], keys].concat());
        let settings = ScalingSettings::of(&keys).and_then(|settings| settings.autoscaler).expect("enabled");
        let mut model = Self {
            random: seed,
            noise: 0.0,
            costs: [0.0; 3],
            partitions: 0,
            reports_backlog: true,
            hot_share: 0.0,
            sink_limit: f64::INFINITY,
            sink_blocked_seconds: 0..0,
            reports_calls: true,
            has_fixed_sink: false,
            forwards_to_sink: false,
            chains_operators: false,
            slots: u32::MAX,
            batch_rows: None,
            autoscaler: Autoscaler::new(settings, 1),
            second: 0,
            parallelism: 1,
            backlog: 0.0,
            sample: JobSample::default(),
            parallelism_history: Vec::new(),
            obstacles: Vec::new(),
        };

        model.noise = model.uniform(0.0, 0.3);
        model.partitions = model.uniform(24.0, 64.0) as u32;
        model.costs = [(); 3].map(|()| model.uniform(0.02, 0.2) / BASE_RECORDS_PER_SECOND);
        let bottleneck = model.uniform(0.0, 3.0) as usize;
        model.costs[bottleneck] = model.uniform(0.4, 2.0) / BASE_RECORDS_PER_SECOND;
        model
    }

    /// Returns a uniform random number in `low..high`, using SplitMix64.
    fn uniform(&mut self, low: f64, high: f64) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        low + (high - low) * ((z ^ (z >> 31)) >> 11) as f64 / (1u64 << 53) as f64
    }

    fn noisy(&mut self, value: f64) -> f64 {
        value * self.uniform(1.0 - self.noise, 1.0 + self.noise)
    }

    /// Starts at the parallelism that suits the base rate.
    fn start(&mut self) {
        let parallelism =
            (self.costs.into_iter().fold(0.0, f64::max) * BASE_RECORDS_PER_SECOND / 0.7).ceil() as u32;
        self.start_at(parallelism);
    }

    fn start_at(&mut self, parallelism: u32) {
        self.autoscaler.on_request(parallelism);
        self.deploy(parallelism);
    }

    fn deploy(&mut self, parallelism: u32) {
        self.parallelism = parallelism;
        self.parallelism_history.push(parallelism);
        let vertex = |index: usize| {
            let is_fixed = index == SINK && self.has_fixed_sink && !self.is_chained();
            VertexSample {
                name: format!("v{index}"),
                role: if is_fixed { VertexRole::Fixed } else { VertexRole::Scalable },
                is_forwarded: index == SINK && self.forwards_to_sink,
                inputs: index.checked_sub(1).into_iter().collect(),
                subtasks: vec![SubtaskSample::default(); if is_fixed { 1 } else { parallelism as usize }],
            }
        };
        let vertices = (0..if self.is_chained() { 1 } else { 3 }).map(vertex).collect();
        self.sample =
            JobSample { generation: self.parallelism_history.len() as u64, vertices, ..JobSample::default() };
    }

    fn is_chained(&self) -> bool {
        self.chains_operators && self.parallelism == 1
    }

    fn partitions_of(&self, subtask: usize) -> u32 {
        (self.partitions + self.parallelism - 1 - subtask as u32) / self.parallelism
    }

    /// A subtask's share of the records. Subtask 0 has the largest.
    fn record_share(&self, vertex: usize, subtask: usize) -> f64 {
        let even = 1.0 / self.sample.vertices[vertex].subtasks.len() as f64;
        match vertex {
            SOURCE => f64::from(self.partitions_of(subtask)) / f64::from(self.partitions),
            SINK if !self.forwards_to_sink => even,
            _ => (1.0 - self.hot_share) * even + if subtask == 0 { self.hot_share } else { 0.0 },
        }
    }

    /// Runs for `seconds`. `multiple` maps the elapsed fraction of that time to the input rate, as a multiple
    /// of [`BASE_RECORDS_PER_SECOND`].
    fn run(&mut self, seconds: u64, multiple: impl Fn(f64) -> f64) {
        for elapsed in 0..seconds {
            self.second += 1;
            self.backlog += self.noisy(BASE_RECORDS_PER_SECOND * multiple(elapsed as f64 / seconds as f64));
            let is_blocked = self.sink_blocked_seconds.contains(&self.second);
            let granted = self.autoscaler.target().min(self.slots);
            // A rescale takes up this whole step. It needs a checkpoint, so a blocked sink prevents it.
            if granted != self.parallelism && !is_blocked {
                self.deploy(granted);
                continue;
            }
            self.process(is_blocked);
            self.observe(is_blocked);
        }
    }

    fn process(&mut self, is_blocked: bool) {
        let mut costs = self.costs.map(|cost| self.noisy(cost));
        if self.is_chained() {
            costs[SOURCE] = costs.iter().sum();
        }

        let vertices = 0..self.sample.vertices.len();
        let capacity = vertices
            .clone()
            .map(|v| 1.0 / (costs[v] * self.record_share(v, 0)))
            .fold(f64::INFINITY, f64::min);
        let accepted = if is_blocked { 0.0 } else { self.sink_limit };
        let waits_for_sink = accepted < self.backlog.min(capacity);
        let processed = self.backlog.min(capacity).min(accepted);
        self.backlog -= processed;

        for vertex in vertices {
            for subtask in 0..self.sample.vertices[vertex].subtasks.len() {
                let share = self.record_share(vertex, subtask);
                let is_waiting = waits_for_sink && vertex + 1 == self.sample.vertices.len();
                let busy = if is_waiting { 1.0 } else { processed * share * costs[vertex] };
                let reports = vertex == SOURCE && self.reports_backlog;
                let splits = self.partitions_of(subtask);
                let percent = (100.0 * self.hot_share / share) as u8;

                let metrics = &mut self.sample.vertices[vertex].subtasks[subtask];
                metrics.records_in += processed * share;
                metrics.records_out += processed * share;
                metrics.busy_ms += busy * 1_000.0;
                metrics.elapsed_ms += 1_000.0;
                metrics.pending = reports.then_some(self.backlog * share);
                metrics.splits = reports.then_some(splits);
                let is_hot = (vertex, subtask) == (KEYED, 0) && percent >= 20;
                metrics.hot_key = is_hot.then(|| HotKey { key: "k".into(), percent });
            }
        }
    }

    fn observe(&mut self, is_blocked: bool) {
        let at_ms = self.second * 1_000;
        if !self.autoscaler.is_due(at_ms) {
            return;
        }
        let external_call = (is_blocked && self.reports_calls)
            .then(|| ("writing".to_owned(), at_ms - self.sink_blocked_seconds.start * 1_000));
        let mut sample = JobSample { at_ms, external_call, ..self.sample.clone() };
        let mut operators = Vec::new();
        if let Some(batch_rows) = self.batch_rows {
            for (vertex, VertexSample { name, subtasks, .. }) in sample.vertices.iter_mut().enumerate() {
                let mut operator = OperatorSample {
                    vertex,
                    id: name.clone(),
                    name: format!("f{vertex}()"),
                    ..OperatorSample::default()
                };
                for subtask in subtasks {
                    operator.records_in += subtask.records_in;
                    operator.busy_ms += subtask.busy_ms;
                    subtask.records_in = (subtask.records_in / batch_rows).ceil() * batch_rows;
                }
                operators.push(operator);
            }
        }

        match self.autoscaler.observe_with_operators(sample, operators, Bounds::new(1, 128)) {
            Some(Decision::Rescale { parallelism, reason }) => {
                assert!(!reason.is_empty());
                if streamkeeper_test_rounds::single_seed().is_some() {
                    println!("{} s: parallelism {parallelism}, because {reason}", self.second);
                }
            }
            Some(Decision::Hold(obstacle)) => self.obstacles.push(obstacle),
            None => {}
        }
    }

    /// How often the parallelism changed its direction.
    fn direction_changes(&self) -> usize {
        self.parallelism_history
            .windows(3)
            .filter(|steps| (steps[0] < steps[1]) != (steps[1] < steps[2]))
            .count()
    }

    /// The busy fraction of the busiest subtask at this multiple of the base rate, without noise.
    fn utilization(&self, multiple: f64) -> f64 {
        let vertices = 0..self.sample.vertices.len();
        let cost =
            vertices.map(|vertex| self.costs[vertex] * self.record_share(vertex, 0)).fold(0.0, f64::max);
        cost * BASE_RECORDS_PER_SECOND * multiple
    }

    /// Asserts that the job has caught up, and that it stays at a parallelism that suits the input.
    fn assert_settled(&mut self, multiple: f64) {
        let rescales = self.parallelism_history.len();
        let before = self.parallelism;
        let peak_utilization = self.utilization(multiple) * (1.0 + self.noise);
        let may_scale_up = peak_utilization > self.autoscaler.settings().max_utilization;
        self.run(1_500, |_| multiple);

        // Noise around the minimum or maximum utilization can delay the last rescale for any time.
        let has_settled =
            self.parallelism_history.len() <= rescales + 1 && (self.parallelism <= before || may_scale_up);
        assert!(has_settled, "it rescales under constant input: {:?}", self.parallelism_history);
        assert!(
            self.backlog < 5.0 * BASE_RECORDS_PER_SECOND * multiple,
            "backlog {}: {:?}",
            self.backlog,
            self.parallelism_history
        );
        let busy_subtasks = self.costs.into_iter().fold(0.0, f64::max) * BASE_RECORDS_PER_SECOND * multiple;
        let max_parallelism = (busy_subtasks / 0.35).ceil().max(2.0);
        assert!(
            f64::from(self.parallelism) <= max_parallelism,
            "{busy_subtasks} busy subtasks: {:?}",
            self.parallelism_history
        );
    }
}

fn for_each_seed(keys: &[(&str, &str)], scenario: impl Fn(&mut Model)) {
    for seed in streamkeeper_test_rounds::seeds(12, 100) {
        let run = std::panic::AssertUnwindSafe(|| scenario(&mut Model::new(seed, keys)));
        assert!(std::panic::catch_unwind(run).is_ok(), "`STREAMKEEPER_SEED={seed}` repeats this failure");
    }
}

#[test]
fn parallelism_follows_a_load_step_up_and_down_without_oscillation() {
    for_each_seed(&[], |job| {
        job.start();
        job.run(300, |_| 1.0);
        assert_eq!(job.parallelism_history.len(), 1, "{:?}", job.parallelism_history);
        job.run(480, |_| 5.0);
        assert!(
            job.backlog < 25.0 * BASE_RECORDS_PER_SECOND,
            "not caught up in time: {}, {:?}",
            job.backlog,
            job.parallelism_history
        );
        assert!(job.parallelism_history.len() <= 4, "too many steps up: {:?}", job.parallelism_history);
        job.run(900, |_| 5.0);
        job.assert_settled(5.0);
        job.run(3_000, |_| 1.0);
        job.assert_settled(1.0);
        assert_eq!(
            (job.direction_changes(), &job.obstacles),
            (1, &Vec::new()),
            "{:?}",
            job.parallelism_history
        );
    });
}

#[test]
fn a_source_without_a_backlog_metric_is_scaled_by_its_busy_time() {
    for_each_seed(&[], |job| {
        (job.reports_backlog, job.partitions) = (false, 5_040);
        job.start();
        job.run(3_600, |_| 3.0);
        job.assert_settled(3.0);
        assert!(job.direction_changes() <= 1, "{:?}", job.parallelism_history);
    });
}

#[test]
fn parallelism_follows_a_load_ramp_monotonically() {
    for_each_seed(&[], |job| {
        job.start();
        job.run(2_400, |done| 1.0 + 5.0 * done);
        assert!(
            job.backlog < 360.0 * BASE_RECORDS_PER_SECOND && job.direction_changes() == 0,
            "{}: {:?}",
            job.backlog,
            job.parallelism_history
        );
        job.run(2_400, |done| 6.0 - 5.0 * done);
        job.run(2_100, |_| 1.0);
        job.assert_settled(1.0);
        assert_eq!(job.direction_changes(), 1, "{:?}", job.parallelism_history);
    });
}

#[test]
fn bursts_within_the_scale_down_interval_cause_no_scale_down() {
    for_each_seed(&[], |job| {
        job.start();
        for _ in 0..10 {
            let before = job.parallelism;
            // Partitions move whole, so a scale-up can overshoot until even a burst underutilizes the job.
            let has_overshot = job.utilization(4.0) < job.autoscaler.settings().min_utilization;
            job.run(120, |_| 4.0);
            job.run(240, |_| 0.5);
            assert!(job.parallelism >= before || has_overshot, "{:?}", job.parallelism_history);
        }
        assert!(
            job.direction_changes() <= 1 && job.parallelism_history.len() <= 4,
            "{:?}",
            job.parallelism_history
        );
    });
}

#[test]
fn hot_key_is_reported_and_causes_no_scale_up() {
    for_each_seed(&[], |job| {
        (job.costs, job.hot_share) =
            ([0.1, 2.0, 0.1].map(|cost| cost / BASE_RECORDS_PER_SECOND), job.uniform(0.65, 1.0));
        job.forwards_to_sink = job.uniform(0.0, 1.0) < 0.5;
        if job.forwards_to_sink {
            job.costs.swap(KEYED, SINK);
        }
        job.start_at(2);
        job.run(1_800, |_| 1.0);
        assert_eq!(job.parallelism_history, [2]);
        assert!(matches!(&job.obstacles[..], [Obstacle::Unscalable(why)] if why.contains("hot key k")));
    });
}

#[test]
fn moderate_skew_is_scaled_only_while_that_helps() {
    for_each_seed(&[], |job| {
        (job.costs, job.hot_share) =
            ([0.01, 8.0, 0.01].map(|cost| cost / BASE_RECORDS_PER_SECOND), job.uniform(0.2, 0.4));
        job.start_at(2);
        job.run(1_800, |_| 1.0);
        assert!(
            job.parallelism_history.is_sorted() && (4..=24).contains(&job.parallelism),
            "{:?}",
            job.parallelism_history
        );
        assert!(matches!(job.obstacles.last(), Some(Obstacle::Unscalable(_))), "{:?}", job.obstacles);
    });
}

#[test]
fn a_blocked_sink_causes_no_scale_up_until_it_responds() {
    for_each_seed(&[], |job| {
        let start = job.uniform(100.0, 200.0) as u64;
        job.sink_blocked_seconds = start..start + 600;
        job.start();
        let parallelism = job.parallelism;
        job.run(start + 599, |_| 1.0);
        assert_eq!(job.autoscaler.target(), parallelism);
        assert!(matches!(job.obstacles[..], [Obstacle::Blocked(_)]), "{:?}", job.obstacles);
        job.run(3_600, |_| 1.0);
        job.assert_settled(1.0);
        assert!(job.direction_changes() <= 1, "{:?}", job.parallelism_history);
    });
}

#[test]
fn a_task_that_is_busy_without_progress_is_not_scaled() {
    for_each_seed(&[], |job| {
        (job.sink_blocked_seconds, job.reports_calls) = (0..600, false);
        job.start_at(1);
        job.run(599, |_| 1.0);
        assert_eq!(job.autoscaler.target(), 1);
        assert!(matches!(&job.obstacles[..], [Obstacle::Unscalable(why)] if why.contains("without taking")));
    });
}

#[test]
fn scaling_stops_after_a_throttled_sink_makes_a_scale_up_ineffective() {
    for_each_seed(&[], |job| {
        job.start();
        job.sink_limit = 0.5 * BASE_RECORDS_PER_SECOND;
        job.run(1_800, |_| 1.0);
        assert_eq!(job.parallelism_history.len(), 2, "{:?}", job.parallelism_history);
        assert!(matches!(job.obstacles[..], [Obstacle::Ineffective(_)]), "{:?}", job.obstacles);
    });
}

#[test]
fn a_source_is_not_scaled_beyond_its_partitions() {
    for_each_seed(&[], |job| {
        (job.costs, job.partitions) = ([8.0, 0.01, 0.01].map(|cost| cost / BASE_RECORDS_PER_SECOND), 3);
        job.start_at(1);
        job.run(900, |_| 1.0);
        assert_eq!(job.parallelism_history, [1, 3]);
        assert!(matches!(&job.obstacles[..], [Obstacle::Unscalable(why)] if why.contains("partitions")));
    });
}

#[test]
fn job_does_not_scale_down_to_a_parallelism_measured_as_too_slow() {
    for_each_seed(&[], |job| {
        (job.costs, job.chains_operators, job.has_fixed_sink) =
            ([0.2, 0.3, 0.6].map(|cost| cost / BASE_RECORDS_PER_SECOND), true, true);
        job.start_at(1);
        job.run(3_400, |_| 1.0);
        assert!(job.parallelism > 1 && job.direction_changes() <= 1, "{:?}", job.parallelism_history);
    });
}

#[test]
fn parallelism_stays_within_bounds_and_target_persists_while_slots_are_missing() {
    let bounds =
        [("job.autoscaler.vertex.min-parallelism", "3"), ("job.autoscaler.vertex.max-parallelism", "6")];
    for_each_seed(&bounds, |job| {
        job.slots = 4;
        job.start_at(1);
        job.run(400, |_| 20.0);
        assert_eq!((&job.parallelism_history[..], job.autoscaler.target()), (&[1, 3, 4][..], 6));
        job.slots = 100;
        job.run(400, |_| 20.0);
        assert!(matches!(job.obstacles[..], [Obstacle::AtMaximum(_)]), "{:?}", job.obstacles);
        job.backlog = 0.0;
        job.run(1_800, |_| 0.0);
        assert_eq!(job.parallelism_history, [1, 3, 4, 6, 3]);
    });
}

#[test]
fn slow_operator_is_measured_by_its_own_record_count() {
    for_each_seed(&[("job.autoscaler.vertex.max-parallelism", "12")], |job| {
        job.costs = [1e-6, job.uniform(0.005, 0.1), 1e-6];
        job.reports_backlog = false;
        job.batch_rows = Some(8192.0);
        job.start_at(1);
        job.run(1_500, |_| 5.0);
        let is_at_maximum =
            matches!(&job.obstacles[..], [Obstacle::AtMaximum(reason)] if reason.contains("mostly in f1()"));
        assert!(is_at_maximum && job.parallelism == 12, "{:?} {:?}", job.parallelism_history, job.obstacles);
    });
}
