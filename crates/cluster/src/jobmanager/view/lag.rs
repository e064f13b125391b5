//! Computes a job's event time and its lag behind the wall clock. Performs no I/O.
//!
//! Invariant: lag has the same definition wherever it is displayed or evaluated. A watermark delay that an
//! operator adds deliberately, such as a ten-minute interval join, does not count as lag.

use super::ExecutionState;
use super::{JobView, SubtaskView, VertexView};

/// A watermark outside this range means that there is none yet, or that all input has ended.
const VALID_WATERMARKS: std::ops::RangeInclusive<i64> = -8_640_000_000_000_000..=8_640_000_000_000_000;

fn watermark(subtask: &SubtaskView, name: &str) -> Option<i64> {
    subtask.metric(name).filter(|time| VALID_WATERMARKS.contains(time))
}

/// How far a vertex's output watermark is behind its input watermark.
fn watermark_delay(vertex: &VertexView) -> i64 {
    let delays = vertex.subtasks.iter().filter_map(|subtask| {
        let output = watermark(subtask, "currentOutputWatermark")?;
        Some((watermark(subtask, "currentInputWatermark")? - output).max(0))
    });
    // Use the minimum: a subtask that is still firing windows has not forwarded its watermark yet, and
    // overstates the delay.
    delays.min().unwrap_or(0)
}

impl JobView {
    /// The event time of the job's slowest task, in milliseconds since 1970, if it has one.
    pub(crate) fn event_time(&self) -> Option<i64> {
        let mut upstream_delays: Vec<i64> = Vec::with_capacity(self.vertices.len());
        let mut slowest: Option<i64> = None;
        for vertex in &self.vertices {
            let inputs = vertex.shape.inputs.iter();
            // A task inherits the largest delay among its inputs, which precede it in the graph.
            let upstream_delay = inputs
                .filter_map(|(from, _)| {
                    Some(upstream_delays.get(*from)? + watermark_delay(&self.vertices[*from]))
                })
                .max();
            let upstream_delay = upstream_delay.unwrap_or(0);
            upstream_delays.push(upstream_delay);
            let input_watermarks =
                vertex.subtasks.iter().filter_map(|subtask| watermark(subtask, "currentInputWatermark"));
            slowest = input_watermarks.map(|time| time + upstream_delay).chain(slowest).min();
        }
        slowest
    }

    /// How far the job's event time is behind the wall clock, in milliseconds.
    pub(crate) fn lag_ms(&self, now: i64) -> Option<i64> {
        let event_time = self.event_time()?;
        if self.rests() { None } else { Some(now.saturating_sub(event_time)) }
    }

    /// Whether the job is idle and only serves a materialized table's rows, because the table is suspended or
    /// all input has been read.
    pub(crate) fn rests(&self) -> bool {
        let has_ended = || {
            self.vertices
                .iter()
                .filter(|vertex| vertex.shape.is_source)
                .all(|vertex| vertex.state() == ExecutionState::Finished)
        };
        self.table.as_ref().is_some_and(|marker| marker.is_suspended || has_ended())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use streamkeeper_coordination::jobs::{Job, JobState};

    use super::super::{VertexDescription, view_from_documents};
    use super::*;

    /// A vertex's inputs, and the metrics of its subtasks.
    type Vertex<'a> = (&'a [usize], &'a [&'a [(&'static str, i64)]]);

    /// Builds a job with these vertices.
    pub(crate) fn job_of(vertices: &[Vertex<'_>]) -> JobView {
        let vertex = |(index, (inputs, subtasks)): (usize, &Vertex<'_>)| {
            let shape = VertexDescription {
                name: format!("v{index}"),
                parallelism: subtasks.len(),
                is_source: inputs.is_empty(),
                is_unbounded: inputs.is_empty(),
                is_sink: index + 1 == vertices.len(),
                inputs: inputs.iter().map(|from| (*from, "HASH")).collect(),
                ..VertexDescription::default()
            };
            let subtask = |metrics: &&[(&'static str, i64)]| SubtaskView {
                state: ExecutionState::Running,
                since: Vec::new(),
                attempt: 0,
                worker: String::new(),
                metrics: metrics.to_vec(),
                rates: Vec::new(),
                operators: Vec::new(),
                call: None,
                hot_key: None,
                own: Vec::new(),
                source: Default::default(),
            };
            VertexView { shape: Arc::new(shape), subtasks: subtasks.iter().map(subtask).collect() }
        };
        JobView {
            name: "hourly".into(),
            state: JobState::Running,
            vertices: vertices.iter().enumerate().map(vertex).collect(),
            ..view_from_documents("ab", &Job::default())
        }
    }

    #[test]
    fn watermark_delay_of_a_join_does_not_count_as_lag() {
        const NOW: i64 = 100_000_000;
        let watermarks = |input_lag_ms: i64, output_lag_ms: i64| {
            [("currentInputWatermark", NOW - input_lag_ms), ("currentOutputWatermark", NOW - output_lag_ms)]
        };
        let lag = |join: [(&'static str, i64); 2], sink: [(&'static str, i64); 2]| {
            let fast = watermarks(1_000, 1_000);
            let slow = watermarks(3_000, 3_000);
            job_of(&[(&[], &[&fast]), (&[], &[&fast, &slow]), (&[0, 1], &[&join]), (&[2], &[&sink])])
                .lag_ms(NOW)
        };
        let none = [("currentInputWatermark", i64::MIN), ("currentOutputWatermark", i64::MIN)];

        assert_eq!(lag(none, none), Some(3_000));
        assert_eq!(lag(watermarks(3_000, 603_000), watermarks(603_000, 603_000)), Some(3_000));
        assert_eq!(
            lag(watermarks(3_000, 603_000), watermarks(650_000, 650_000)),
            Some(50_000),
            "the last task is behind"
        );
        assert_eq!(lag(watermarks(40_000, 640_000), watermarks(640_000, 640_000)), Some(40_000));
        assert_eq!(job_of(&[(&[], &[&none])]).lag_ms(NOW), None);
    }
}
