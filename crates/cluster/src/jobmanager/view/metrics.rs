//! A task's metrics, under Flink's names. Performs no I/O.

use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;

/// An operator's metrics, under Flink's names.
#[derive(Debug, Clone, PartialEq)]
pub struct OperatorView {
    /// The operator's metric values, by name.
    pub metrics: Vec<(&'static str, i64)>,
    /// The per-second rates.
    pub rates: Vec<(&'static str, f64)>,
}

impl OperatorView {
    /// Looks up a metric by name.
    pub(crate) fn metric(&self, name: &str) -> Option<i64> {
        self.metrics.iter().find(|(metric_name, _)| *metric_name == name).map(|(_, value)| *value)
    }

    /// Looks up a rate by name.
    pub(crate) fn rate(&self, name: &str) -> Option<f64> {
        self.rates.iter().find(|(rate_name, _)| *rate_name == name).map(|(_, rate)| *rate)
    }
}

/// Derives each chained operator's metrics from its task's values and rates. An operator's input is the
/// previous operator's output.
pub(crate) fn operator_views(values: &[i64], rates: &[f64]) -> Vec<OperatorView> {
    if values.is_empty() {
        return Vec::new();
    }

    let names = TaskMetrics::default().snapshot();
    let index_of =
        |name: &str| names.iter().position(|(metric_name, _)| *metric_name == name).unwrap_or(usize::MAX);
    // The task's metric values are followed by two values for each operator except the first, and then by one
    // busy time per operator.
    let busy_times_start = names.len() + values.len().saturating_sub(names.len()) / 3 * 2;
    let chained_indices = |offset: usize| (names.len() + offset..busy_times_start).step_by(2);
    let boundary_indices = |first: &str, offset, last: &str| -> Vec<usize> {
        [index_of(first)].into_iter().chain(chained_indices(offset)).chain([index_of(last)]).collect()
    };
    let records = boundary_indices("numRecordsIn", 0, "numRecordsOut");
    let watermarks = boundary_indices("currentInputWatermark", 1, "currentOutputWatermark");

    let value = |index: usize| values.get(index).copied().unwrap_or(0);
    let rate = |index: usize| rates.get(index).copied().unwrap_or(0.0);
    let operators = records.windows(2).zip(watermarks.windows(2)).zip(busy_times_start..);
    operators
        .map(|((records, watermarks), busy_time_index)| OperatorView {
            metrics: vec![
                ("numRecordsIn", value(records[0])),
                ("numRecordsOut", value(records[1])),
                ("currentInputWatermark", value(watermarks[0])),
                ("currentOutputWatermark", value(watermarks[1])),
                ("accumulateBusyTimeMs", value(busy_time_index)),
            ],
            rates: vec![
                ("numRecordsInPerSecond", rate(records[0])),
                ("numRecordsOutPerSecond", rate(records[1])),
                ("busyTimeMsPerSecond", rate(busy_time_index).min(1000.0)),
            ],
        })
        .collect()
}

/// Pairs metric values with their names.
pub(crate) fn named_values(values: &[i64]) -> Vec<(&'static str, i64)> {
    let names = TaskMetrics::default().snapshot();
    names.iter().zip(values).map(|((name, _), value)| (*name, *value)).collect()
}

/// The index of the busy time among a task's metrics.
pub(crate) fn busy_time_index() -> usize {
    let names = TaskMetrics::default().snapshot();
    names.iter().position(|(name, _)| *name == "accumulateBusyTimeMs").unwrap_or(usize::MAX)
}

/// The counters that have a rate, each with the rate's name.
const RATES: [(&str, &str); 7] = [
    ("numRecordsIn", "numRecordsInPerSecond"),
    ("numBytesIn", "numBytesInPerSecond"),
    ("numRecordsOut", "numRecordsOutPerSecond"),
    ("numBytesOut", "numBytesOutPerSecond"),
    ("accumulateBusyTimeMs", "busyTimeMsPerSecond"),
    ("accumulateIdleTimeMs", "idleTimeMsPerSecond"),
    ("accumulateBackPressuredTimeMs", "backPressuredTimeMsPerSecond"),
];

/// Pairs rates with their names.
pub(crate) fn named_rates(values: &[f64]) -> Vec<(&'static str, f64)> {
    let names = TaskMetrics::default().snapshot();
    let rate = |((name, _), value): (&(&str, i64), &f64)| {
        let (_, rate) = RATES.iter().find(|(counter, _)| counter == name)?;
        // Cap time rates at 1000 ms per second. Sampling jitter could push them higher.
        let max_rate = if rate.ends_with("TimeMsPerSecond") { 1000.0 } else { f64::INFINITY };
        Some((*rate, value.min(max_rate)))
    };
    names.iter().zip(values).filter_map(rate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_input_equals_the_previous_operators_output() {
        let task = TaskMetrics::with_chained(["b", "c"]);
        task.num_records_in.add(100);
        task.num_records_out.add(5);
        task.current_input_watermark.set(9);
        task.current_output_watermark.set(7);
        for (uid, records, watermark) in [("b", 60, 9), ("c", 20, 8)] {
            let chained = task.of_chained(uid).expect("the operator should be chained");
            chained.num_records_in.add(records);
            chained.current_input_watermark.set(watermark);
        }

        let mut values = task.values();
        let busy_times_start = values.len() - 3;
        values[busy_times_start..].copy_from_slice(&[50, 20, 10]);
        let rates: Vec<f64> = values.iter().map(|value| *value as f64 / 10.0).collect();

        let operators = operator_views(&values, &rates);
        let shown = |view: &OperatorView| view.metrics.iter().map(|(_, value)| *value).collect::<Vec<_>>();
        let shown: Vec<_> = operators.iter().map(shown).collect();
        assert_eq!(shown, [vec![100, 60, 9, 9, 50], vec![60, 20, 9, 8, 20], vec![20, 5, 8, 7, 10]]);

        let rates =
            [("numRecordsInPerSecond", 6.0), ("numRecordsOutPerSecond", 2.0), ("busyTimeMsPerSecond", 2.0)];
        assert_eq!(operators[1].rates, rates);
        assert_eq!(operator_views(&[], &[]), []);
    }
}
