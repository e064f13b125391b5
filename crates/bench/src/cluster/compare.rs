//! Compares a benchmark run with the previous one. Performs no I/O.
//!
//! Invariant: only runs with the same settings are compared, and a difference counts as significant only if
//! it exceeds the variation within each of the two runs.

use super::measure::{Latency, Measurement};
use super::report::{Report, VERSION, WorkloadResult};

/// A difference is significant if it exceeds the noise of both runs by this factor.
const NOISE_FACTOR: f64 = 2.0;

/// If the slices of a run vary by this share of their mean, no conclusion is drawn.
const MAX_RELATIVE_NOISE: f64 = 0.5;

/// The remark for a significant difference.
const SIGNIFICANT: &str = "above the noise";

/// The result of comparing this run with the previous one.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Comparison {
    /// No comparison is possible, for this reason.
    None(String),
    Lines(Vec<String>, Vec<Difference>),
}

/// One measurement in the previous and in the current run.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Difference {
    pub(super) name: String,
    pub(super) unit: &'static str,
    pub(super) before: f64,
    pub(super) now: f64,
    /// An assessment of the difference.
    pub(super) remark: String,
}

impl Difference {
    /// The change, in percent of the previous value.
    pub(super) fn percent(&self) -> Option<f64> {
        (self.before != 0.0).then(|| 100.0 * (self.now - self.before) / self.before)
    }
}

/// Compares with the previous run's report. `last` is `Ok(None)` if there is none, and an error if it is
/// unreadable.
pub(super) fn compare(now: &Report, last: Result<Option<&str>, String>) -> Comparison {
    let text = match last {
        Ok(None) => return Comparison::None("there is no earlier run in the output directory".into()),
        Ok(Some(text)) => text,
        Err(reason) => return Comparison::None(format!("cannot read the last run's report: {reason}")),
    };
    let version =
        serde_json::from_str::<serde_json::Value>(text).ok().and_then(|value| value.get("v")?.as_u64());
    if version != Some(u64::from(VERSION)) {
        let told = version.map_or_else(|| "no version".to_owned(), |version| format!("version {version}"));
        return Comparison::None(format!("the last run's report has {told}, not version {VERSION}"));
    }
    let before: Report = match serde_json::from_str(text) {
        Ok(before) => before,
        Err(reason) => return Comparison::None(format!("cannot read the last run's report: {reason}")),
    };
    let other = differences_of_settings(&before, now);
    if !other.is_empty() {
        let other = other.join("; ");
        return Comparison::None(format!(
            "the last run (started {}) had different settings: {other}",
            before.began
        ));
    }
    let mut figures = figures(&before, now);
    if before.environment.busy().or(now.environment.busy()).is_some() {
        let doubtful = figures.iter_mut().filter(|difference| difference.remark.ends_with(SIGNIFICANT));
        doubtful.for_each(|difference| difference.remark.push_str(", but the machine was shared"));
    }
    Comparison::Lines(remarks(&before, now), figures)
}

fn differences_of_settings(before: &Report, now: &Report) -> Vec<String> {
    let (Ok(before), Ok(now)) = (serde_json::to_value(&before.settings), serde_json::to_value(&now.settings))
    else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (name, value) in now.as_object().into_iter().flatten() {
        let old = &before[name];
        if old != value {
            found.push(format!("{name} was {old}, is {value}"));
        }
    }
    found
}

/// Lists differences between the runs' environments that may explain different results.
fn remarks(before: &Report, now: &Report) -> Vec<String> {
    let mut remarks = vec![format!("The last run began at {}.", before.began)];
    let (was, is) = (&before.environment, &now.environment);
    let mut differs = |what: &str, was: &str, is: &str| {
        if was != is {
            remarks.push(format!("{what} was {was}, is {is}: the results are not directly comparable."));
        }
    };
    differs("The build", &was.build, &is.build);
    differs("The version", &was.version, &is.version);
    differs("The processor", &was.processor, &is.processor);
    differs("The number of cores", &was.cores.to_string(), &is.cores.to_string());
    differs("The kernel", &was.kernel, &is.kernel);
    differs("The directory", &was.directory, &is.directory);
    for (which, busy) in [("the last run", was.busy()), ("this run", is.busy())] {
        if let Some(busy) = busy {
            remarks.push(format!("Other processes used {busy:.0} % of the CPU before or during {which}."));
        }
    }
    remarks
}

fn figures(before: &Report, now: &Report) -> Vec<Difference> {
    let mut found = Vec::new();
    for (what, unit, was, is) in [
        ("rows", "rows/s", &before.stream, &now.stream),
        ("requests", "requests/s", &before.zookeeper, &now.zookeeper),
    ] {
        if let (Some(was), Some(is)) = (was, is) {
            stage(&mut found, what, unit, was, is);
        }
    }
    if let (Some(was), Some(is)) = (&before.faults, &now.faults) {
        let (a, b) = (was.availability.percent, is.availability.percent);
        push(&mut found, "availability under faults".into(), "%", bare(a), bare(b), true);
        latency(&mut found, "rows under faults", &was.latency, &is.latency);
        for (was, is) in was.events.iter().zip(&is.events) {
            if let (Some(a), Some(b)) = (was.gap_s, is.gap_s) {
                push(
                    &mut found,
                    format!("gap after {} at {:.0} s", is.fault, is.at_s),
                    "s",
                    bare(a),
                    bare(b),
                    false,
                );
            }
        }
    }
    if let (Some(was), Some(is)) = (&before.rows, &now.rows) {
        push(&mut found, "consistency".into(), "%", bare(was.percent), bare(is.percent), true);
    }
    found
}

fn stage(
    found: &mut Vec<Difference>,
    what: &str,
    unit: &'static str,
    was: &WorkloadResult,
    is: &WorkloadResult,
) {
    push(found, format!("{what}, maximum"), unit, was.maximum.per_s, is.maximum.per_s, true);
    if let (Some(was), Some(is)) = (was.maximum.per_cpu_s, is.maximum.per_cpu_s) {
        push(found, format!("{what}, per CPU second"), "", bare(was), bare(is), true);
    }
    for (was, is) in was.levels.iter().zip(&is.levels) {
        latency(found, &format!("{what} at {:.0} %", is.share_percent), &was.latency, &is.latency);
    }
}

fn latency(found: &mut Vec<Difference>, what: &str, was: &Latency, is: &Latency) {
    for (name, was, is) in
        [("p50", was.p50_ms, is.p50_ms), ("p99", was.p99_ms, is.p99_ms), ("p99.9", was.p999_ms, is.p999_ms)]
    {
        if let (Some(was), Some(is)) = (was, is) {
            push(found, format!("{what}, {name}"), "ms", was, is, false);
        }
    }
}

/// A measurement with unknown noise.
fn bare(value: f64) -> Measurement {
    Measurement { value, noise: None }
}

fn push(
    found: &mut Vec<Difference>,
    name: String,
    unit: &'static str,
    was: Measurement,
    is: Measurement,
    more_is_better: bool,
) {
    let remark = if was.value == is.value {
        "the same".to_owned()
    } else {
        let better = (is.value > was.value) == more_is_better;
        let word = if better { "better" } else { "worse" };
        match (was.noise, is.noise) {
            (Some(a), Some(b)) if a.max(b) >= MAX_RELATIVE_NOISE => {
                format!("inconclusive: it varied by ± {:.0} % within a run", a.max(b) * 100.0)
            }
            (Some(a), Some(b)) => {
                let noise = (a * was.value).max(b * is.value);
                if (is.value - was.value).abs() <= NOISE_FACTOR * noise {
                    "within the noise".to_owned()
                } else {
                    format!("{word}, {SIGNIFICANT}")
                }
            }
            _ => format!("{word}; the noise of a single value is unknown"),
        }
    };
    found.push(Difference { name, unit, before: was.value, now: is.value, remark });
}

#[cfg(test)]
mod tests {
    use super::super::samples::report;
    use super::*;

    fn against(now: &Report, last: &Report) -> Comparison {
        compare(now, Ok(Some(&serde_json::to_string(last).expect("JSON"))))
    }

    #[test]
    fn incomparable_runs_report_the_reason() {
        let now = report();
        let reason = |comparison| match comparison {
            Comparison::None(reason) => reason,
            Comparison::Lines(..) => panic!("it was compared"),
        };
        assert!(reason(compare(&now, Ok(None))).contains("no earlier run"));
        assert!(reason(compare(&now, Err("it is a directory".into()))).contains("it is a directory"));
        assert!(reason(compare(&now, Ok(Some("{}")))).contains("no version"));
        assert!(reason(compare(&now, Ok(Some("{\"v\":7}")))).contains("version 7"));
        assert!(reason(compare(&now, Ok(Some("{\"v\":1}")))).contains("missing field"));
        let mut last = report();
        last.settings.parallelism = 9;
        assert!(reason(against(&now, &last)).contains("parallelism was 9, is 2"));
    }

    #[test]
    fn difference_is_significant_only_above_the_noise() {
        let (now, mut last) = (report(), report());
        let maximum = |run: &mut Report, value, noise| {
            if let Some(stage) = &mut run.stream {
                stage.maximum.per_s = Measurement { value, noise: Some(noise) };
            }
        };
        let mut first = |value, noise| {
            let mut now = now.clone();
            maximum(&mut now, 1000.0, 0.05);
            maximum(&mut last, value, noise);
            match against(&now, &last) {
                Comparison::Lines(_, lines) => lines[0].clone(),
                Comparison::None(reason) => panic!("{reason}"),
            }
        };
        assert_eq!(first(1000.0, 0.05).remark, "the same");
        assert_eq!(first(920.0, 0.05).remark, "within the noise");
        assert_eq!(first(800.0, 0.01).remark, "better, above the noise");
        assert_eq!(first(800.0, 0.01).percent(), Some(25.0));
        assert_eq!(first(1200.0, 0.01).remark, "worse, above the noise");
        assert_eq!(first(1200.0, 0.2).remark, "within the noise");
        assert_eq!(first(5000.0, 0.6).remark, "inconclusive: it varied by ± 60 % within a run");
    }

    #[test]
    fn a_busy_machine_makes_differences_doubtful() {
        let (now, mut last) = (report(), report());
        last.environment.others_percent = Some(60.0);
        if let Some(stage) = &mut last.stream {
            stage.maximum.per_s.value *= 3.0;
        }
        let Comparison::Lines(remarks, lines) = against(&now, &last) else { panic!("it was not compared") };
        assert!(
            remarks
                .iter()
                .any(|remark| remark == "Other processes used 60 % of the CPU before or during the last run.")
        );
        assert_eq!(lines[0].remark, "worse, above the noise, but the machine was shared");
    }

    #[test]
    fn different_build_is_noted() {
        let (now, mut last) = (report(), report());
        last.environment.build = "debug".into();
        let Comparison::Lines(remarks, _) = against(&now, &last) else { panic!("it was not compared") };
        assert!(remarks.iter().any(|remark| remark.contains("The build was debug")), "{remarks:?}");
    }
}
