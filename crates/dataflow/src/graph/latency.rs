//! Derives how long each task may delay rows from what the readers of the job's results can observe.
//!
//! A live stream costs mostly wake-ups and system calls, which larger batches save. The budget is spent once, where
//! rows enter the job: a source that has caught up takes a [step](crate::base::tick) once per budget.
//!
//! A source without a budget still takes steps under load. They are shorter than the buffer timeout for which Flink
//! holds the same rows in a shuffle.
//!
//! Invariant: the budget changes when rows are processed, and never which results they give.

use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use super::{JobGraph, OutEdge, Vertex};
use crate::base::tick::Arrivals;

/// Longer delays save little more, and make a source's metrics jump.
const MAX_BUDGET: Duration = Duration::from_secs(1);

/// The limit for a job that can notice when a row arrives. It is Flink's default buffer timeout.
const MAX_BUDGET_WITH_PROCESSING_TIME: Duration = Duration::from_millis(100);

/// A row that a source delays can miss a checkpoint, so the budget is only this fraction of the interval.
const BUDGETS_PER_CHECKPOINT: u32 = 10;

/// The longest step under load of rows that are shuffled, as a share of the buffer timeout. The rest is left for
/// processing them.
const SHUFFLED_STEP: f64 = 0.8;

/// The same for rows that go straight to a sink. Flink delays those only in the sink's client.
const DIRECT_STEP: f64 = 0.08;

/// Why no reader notices a delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DelayReason {
    /// The results become visible at a checkpoint.
    Checkpoint,
    /// The results wait for the end of a window.
    WindowEnd,
    /// The user has allowed the delay.
    MiniBatch,
}

/// How long the rows on their way to a task may be delayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LatencyBudget {
    /// The delay.
    pub duration: Duration,
    /// What allows it.
    pub reason: DelayReason,
}

impl fmt::Display for LatencyBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.reason {
            DelayReason::Checkpoint => "results become visible at checkpoints",
            DelayReason::WindowEnd => "results wait for the end of a window",
            DelayReason::MiniBatch => "'table.exec.mini-batch.allow-latency' allows it",
        };
        write!(f, "{} ms, because {reason}", self.duration.as_millis())
    }
}

fn duration(budget: &Option<LatencyBudget>) -> Duration {
    budget.map_or(Duration::ZERO, |budget| budget.duration)
}

impl Vertex {
    /// How long a source may delay its rows.
    pub(crate) fn source_delay(&self) -> Duration {
        self.latency_budget.map_or(self.longest_step, |budget| budget.duration)
    }

    /// When the vertex's output arrives at its consumers.
    fn departures(&self) -> Option<Arrivals> {
        if self.unbounded {
            return Some(Arrivals { interval: self.source_delay(), hops: 1 });
        }
        self.arrivals.map(|arrivals| Arrivals { hops: arrivals.hops + 1, ..arrivals })
    }

    /// Unlike [`Self::is_sink`], this ignores side outputs.
    fn ends_in_sink(&self) -> bool {
        self.ports[0].edges.is_empty() && !self.routes_tables
    }

    /// Omits the edges of dead letters, for which no reader waits.
    fn awaited_edges(&self) -> impl Iterator<Item = &OutEdge> {
        let ports = self.ports.iter().enumerate().filter(|(port, _)| self.dead_letter_port != Some(*port));
        ports.flat_map(|(_, port)| &port.edges)
    }

    fn has_output_at_checkpoints(&self) -> bool {
        let mut committers = self.committers.iter();
        self.serves_checkpoints || committers.any(|(_, committer)| committer.hides_uncommitted_rows())
    }
}

impl JobGraph {
    /// Gives each vertex of the finished graph its budget.
    pub(crate) fn derive_latency_budgets(&mut self, interval: Option<Duration>, sees_processing_time: bool) {
        debug_assert!(self.is_unbounded(), "a bounded job has no live input");
        let limit = if sees_processing_time { MAX_BUDGET_WITH_PROCESSING_TIME } else { MAX_BUDGET };
        let until_checkpoint = interval.map(|interval| LatencyBudget {
            duration: interval / BUDGETS_PER_CHECKPOINT,
            reason: DelayReason::Checkpoint,
        });

        for id in (0..self.vertices.len()).rev() {
            let vertex = &self.vertices[id];
            let mut observers =
                Vec::from_iter(vertex.awaited_edges().map(|edge| self.vertices[edge.to].latency_budget));
            if vertex.ends_in_sink() {
                observers.push(if vertex.has_output_at_checkpoints() { until_checkpoint } else { None });
            }
            let downstream = observers.into_iter().min_by_key(duration).flatten();
            let largest = [vertex.tolerated_delay, downstream].into_iter().max_by_key(duration).flatten();
            self.vertices[id].latency_budget = largest
                .filter(|budget| budget.duration >= Duration::from_millis(1))
                .map(|budget| LatencyBudget { duration: budget.duration.min(limit), ..budget });
        }
    }

    /// Gives each vertex the longest step that all paths to its sinks allow. It must have its budget.
    pub(crate) fn derive_steps(&mut self, buffer_timeout: Duration) {
        let buffer_timeout = buffer_timeout.min(MAX_BUDGET_WITH_PROCESSING_TIME);
        for id in (0..self.vertices.len()).rev() {
            let vertex = &self.vertices[id];
            let step_through = |edge: &OutEdge| {
                let downstream = self.vertices[edge.to].source_delay();
                if self.vertices[edge.to].inputs[edge.gate].is_keyed() {
                    downstream.max(buffer_timeout.mul_f64(SHUFFLED_STEP))
                } else {
                    downstream
                }
            };
            let own_sink = vertex.ends_in_sink().then(|| buffer_timeout.mul_f64(DIRECT_STEP));
            let shortest = vertex.awaited_edges().map(step_through).chain(own_sink).min();
            self.vertices[id].longest_step = shortest.unwrap_or_default();
        }
        self.derive_arrivals();
    }

    /// Tells each vertex when the rows of its most frequently stepping source arrive.
    fn derive_arrivals(&mut self) {
        for id in 0..self.vertices.len() {
            let producers = self.vertices[id].inputs.iter().map(|edge| &self.vertices[edge.from]);
            let arrivals = producers.filter_map(Vertex::departures);
            self.vertices[id].arrivals =
                arrivals.min_by_key(|arrivals| (arrivals.interval, Reverse(arrivals.hops)));
        }
    }

    /// The largest budget of the job's unbounded sources, or `None` if all rows are passed on at once.
    pub fn latency_budget(&self) -> Option<LatencyBudget> {
        let sources = self.vertices.iter().filter(|vertex| vertex.unbounded);
        sources.map(|vertex| vertex.latency_budget).max_by_key(duration).flatten()
    }
}
