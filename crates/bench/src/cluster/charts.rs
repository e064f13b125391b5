//! Builds the report's charts from the measurements. Performs no I/O.

use streamkeeper_cli::output::chart::{LineChart, LineSeries, YAxis};

use super::report::{FaultPhaseResult, WorkloadResult, consecutive_ranges};

/// Latency over offered load, on a logarithmic scale: percentiles are orders of magnitude apart.
pub(super) fn latency_by_load(title: &str, x_label: &str, workload: &WorkloadResult) -> LineChart {
    let series = |name: &str, value: &dyn Fn(&super::measure::Latency) -> Option<f64>| LineSeries {
        name: name.to_owned(),
        points: workload
            .levels
            .iter()
            .filter_map(|level| Some((level.offered_per_s, value(&level.latency)?)))
            .map(|(x, y)| (x, Some(y)))
            .collect(),
    };
    LineChart {
        title: title.to_owned(),
        x_label: x_label.to_owned(),
        y_label: "ms".into(),
        y_axis: YAxis::Logarithmic,
        series: vec![
            series("p50", &|latency| Some(latency.p50_ms?.value)),
            series("p90", &|latency| Some(latency.p90_ms?.value)),
            series("p99", &|latency| Some(latency.p99_ms?.value)),
            series("max", &|latency| latency.max_ms),
        ],
        marks: vec![(workload.maximum.per_s.value, "measured maximum".into())],
        ..LineChart::default()
    }
}

/// Per-second charts of throughput and latency during the fault phase.
pub(super) fn timelines(fault_phase: &FaultPhaseResult) -> [LineChart; 2] {
    let marks: Vec<(f64, String)> = fault_phase
        .events
        .iter()
        .map(|event| (event.at_s, format!("{} ({})", event.fault, event.victim)))
        .collect();
    let bands: Vec<(f64, f64)> = consecutive_ranges(&fault_phase.availability.down)
        .into_iter()
        .map(|(from, to)| (from as f64, to as f64 + 1.0))
        .collect();

    // Plot each value at the middle of its second.
    let seconds =
        || fault_phase.timeline.iter().enumerate().map(|(second, values)| (second as f64 + 0.5, values));
    let chart = |title: &str, y_label: &str, y_axis, series| LineChart {
        title: title.to_owned(),
        x_label: "seconds; lines mark faults, shading marks downtime".into(),
        y_label: y_label.to_owned(),
        y_axis,
        series,
        marks: marks.clone(),
        bands: bands.clone(),
        x_ticks: Vec::new(),
    };

    let arrived = LineSeries {
        name: "arrived".into(),
        points: seconds().map(|(x, values)| (x, Some(values.arrived as f64))).collect(),
    };
    let p50 =
        LineSeries { name: "p50".into(), points: seconds().map(|(x, values)| (x, values.p50_ms)).collect() };
    let max =
        LineSeries { name: "max".into(), points: seconds().map(|(x, values)| (x, values.max_ms)).collect() };
    [
        chart(
            "Rows that arrived at the sink, by second of arrival",
            "rows/s",
            YAxis::FromZero,
            vec![arrived],
        ),
        chart("Row latency, by scheduled second", "ms", YAxis::Logarithmic, vec![p50, max]),
    ]
}
