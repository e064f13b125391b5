//! Alert conditions for a job's tasks: a stuck task, data skew, and back pressure. Performs no I/O.

use streamkeeper_cluster_alerts::rules::{BACK_PRESSURE, SKEW, TASK_HANGS};
use streamkeeper_cluster_alerts::settings::Settings;

use super::observe::{RuleMatches, job_label};
use crate::jobmanager::view::{JobView, OperatorDescription, SubtaskView, VertexView};

/// The input rate from which the busiest subtask's share of the rows is meaningful.
const MIN_ROWS_PER_SECOND: f64 = 1.0;

/// The longest time that one batch is assumed to take, whatever share of the rows its subtask gets.
const MAX_BATCH_MS: u64 = 300_000;

/// Evaluates the rules for a job's tasks.
pub(super) fn evaluate(job: &JobView, settings: &Settings, is_catching_up: bool) -> RuleMatches {
    let backpressure = || if is_catching_up { None } else { detect_backpressure(job, settings) };
    let found = [
        (&TASK_HANGS, detect_stuck_task(job, settings)),
        (&SKEW, detect_skew(job, settings)),
        (&BACK_PRESSURE, backpressure()),
    ];
    found.into_iter().filter(|(_, text)| text.is_some()).collect()
}

/// A time metric, as a percentage of the subtask's time.
fn time_percent(subtask: &SubtaskView, name: &str) -> f64 {
    subtask.rate(name).unwrap_or_default() / 10.0
}

fn busy_percent(subtask: &SubtaskView) -> f64 {
    time_percent(subtask, "busyTimeMsPerSecond")
}

/// The percentage of time for which a task is backpressured. A backpressured task that has done no work
/// counts as 100 %, even if it is sometimes idle, as a rate-limited source is.
fn backpressured_percent(subtask: &SubtaskView) -> f64 {
    match (time_percent(subtask, "backPressuredTimeMsPerSecond"), busy_percent(subtask)) {
        (backpressured, busy) if busy < 0.1 && backpressured > 10.0 => 100.0,
        (backpressured, _) => backpressured,
    }
}

/// Detects a task that is stuck in one call. With bounded input only external calls count, because a
/// computation such as a sort may take long. A skewed subtask has large batches, so it counts as stuck in a
/// computation only after [`MAX_BATCH_MS`].
fn detect_stuck_task(job: &JobView, settings: &Settings) -> Option<String> {
    let min_call_ms = settings.threshold(&TASK_HANGS).max(1.0) * 1e3;
    let is_unbounded = job.vertices.iter().any(|vertex| vertex.shape.is_unbounded);
    let calls = job.vertices.iter().enumerate().flat_map(|(vertex_index, vertex)| {
        let subtasks = vertex.subtasks.iter().enumerate();
        subtasks.filter_map(move |(index, subtask)| Some((vertex_index, index, subtask.call.as_ref()?)))
    });
    let has_hot_key = |vertex_index: usize, index: usize| {
        let vertex = &job.vertices[vertex_index];
        settings.is_enabled(&SKEW)
            && vertex.subtasks[index].hot_key.is_some()
            && find_skewed_subtask(vertex, settings).is_some_and(|skewed| skewed.index == index)
    };
    let hangs: Vec<_> = calls
        .filter(|(.., call)| call.ms as f64 >= min_call_ms && (call.is_outside || is_unbounded))
        .filter(|(vertex_index, index, call)| {
            call.is_outside || call.ms >= MAX_BATCH_MS || !has_hot_key(*vertex_index, *index)
        })
        .collect();
    let (vertex_index, index, call) = hangs.iter().max_by_key(|(.., call)| (call.is_outside, call.ms))?;
    let others = match hangs.len() {
        1 => String::new(),
        2 => "; another subtask is also stuck".to_owned(),
        count => format!("; {} other subtasks are also stuck", count - 1),
    };
    Some(format!(
        "{}: {} [{index}] has been {}{others}",
        job_label(job),
        job.title(*vertex_index),
        call.sentence()
    ))
}

/// A subtask that is busy while its siblings are mostly idle, because it gets most of the rows. The loads and
/// its share of the rows are percentages.
struct SkewedSubtask {
    index: usize,
    load: f64,
    load_of_others: f64,
    rows: f64,
}

fn find_skewed_subtask(vertex: &VertexView, settings: &Settings) -> Option<SkewedSubtask> {
    let subtasks = vertex.subtasks.iter().enumerate();
    let (index, busiest) =
        subtasks.max_by(|(_, one), (_, other)| busy_percent(one).total_cmp(&busy_percent(other)))?;
    let others = (vertex.subtasks.len() - 1) as f64;
    let mean_of_others = |measure: &dyn Fn(&SubtaskView) -> f64| {
        (vertex.subtasks.iter().map(measure).sum::<f64>() - measure(busiest)).max(0.0) / others
    };
    let input_rate = |subtask: &SubtaskView| subtask.rate("numRecordsInPerSecond").unwrap_or_default();

    // Rows are counted when their batch starts. If a batch outlasts the rate window, as on a busy machine,
    // the totals are more reliable.
    let is_in_long_batch = input_rate(busiest) < MIN_ROWS_PER_SECOND
        && busiest.call.as_ref().is_none_or(|call| !call.is_outside);
    let rows = |subtask: &SubtaskView| match is_in_long_batch {
        true => subtask.metric("numRecordsIn").unwrap_or_default() as f64,
        false => input_rate(subtask),
    };
    let load = busy_percent(busiest);
    let load_of_others = mean_of_others(&busy_percent);
    let is_skewed = others > 0.0
        && load >= settings.threshold(&SKEW).max(1.0)
        && load_of_others <= load / 2.0
        && (input_rate(busiest) >= MIN_ROWS_PER_SECOND || is_in_long_batch && busiest.hot_key.is_some())
        && rows(busiest) >= 2.0 * mean_of_others(&rows);
    let rows =
        100.0 * rows(busiest) / (rows(busiest) + others * mean_of_others(&rows)).max(MIN_ROWS_PER_SECOND);
    is_skewed.then_some(SkewedSubtask { index, load, load_of_others, rows })
}

fn detect_skew(job: &JobView, settings: &Settings) -> Option<String> {
    job.vertices
        .iter()
        .enumerate()
        .filter(|(vertex_index, _)| !job.is_limited_by_splits(*vertex_index))
        .find_map(|(vertex_index, vertex)| describe_skew(job, vertex_index, vertex, settings))
}

/// Describes the skewed subtask of a vertex, if it has one.
fn describe_skew(
    job: &JobView,
    vertex_index: usize,
    vertex: &VertexView,
    settings: &Settings,
) -> Option<String> {
    let SkewedSubtask { index, load, load_of_others, rows } = find_skewed_subtask(vertex, settings)?;
    let key = vertex.subtasks[index].hot_key.as_ref();
    let key = key
        .map(|key| format!(": key {} accounts for {} % of them", key.key, key.percent))
        .unwrap_or_default();
    Some(format!(
        "{}: {} [{index}] is busy {load:.0} % of the time, and the others {load_of_others:.0} %, \
         because it gets {rows:.0} % of the rows{key}",
        job_label(job),
        job.title(vertex_index)
    ))
}

/// A source task that is busy for at least this share of the time is saturated: it never waits for input.
const SATURATED_PERCENT: f64 = 90.0;

/// Returns the operator that accounts for most of a subtask's busy time, if any: its index in the chain, its
/// description and its busy percentage.
fn dominant_operator<'a>(
    vertex: &'a VertexView,
    subtask: &SubtaskView,
) -> Option<(usize, &'a OperatorDescription, f64)> {
    let share = |index: usize| Some(subtask.operators.get(index)?.rate("busyTimeMsPerSecond")? / 10.0);
    let operators = vertex.shape.chain.iter().enumerate();
    let shares = operators.filter_map(|(index, operator)| Some((index, operator, share(index)?)));
    let dominant = shares.max_by(|one, other| one.2.total_cmp(&other.2))?;
    (dominant.2 >= busy_percent(subtask) / 2.0 && dominant.2 > 0.0).then_some(dominant)
}

fn busiest_subtask(vertex: &VertexView) -> Option<&SubtaskView> {
    vertex.subtasks.iter().max_by(|one, other| busy_percent(one).total_cmp(&busy_percent(other)))
}

/// The first sentence of a backpressure alert. The web UI's front page shows only this (`page/firing.js`).
fn backpressure_headline(job: &JobView, culprit: &str, percent: f64) -> String {
    format!("{} is backpressured: {culprit} takes {percent:.0} % of the time", job_label(job))
}

/// Describes the operator that takes the largest share of a subtask's time, if that is at least half.
pub(super) fn slowest_operator(job: &JobView) -> Option<String> {
    let operators =
        job.vertices.iter().filter_map(|vertex| dominant_operator(vertex, busiest_subtask(vertex)?));
    let (_, operator, percent) = operators.max_by(|one, other| one.2.total_cmp(&other.2))?;
    (percent >= 50.0).then(|| format!("{} takes {percent:.0} % of its task's time", operator.alert_label()))
}

/// Detects a source that slow chained operators throttle, which does not show as backpressure.
fn detect_throttled_source(job: &JobView, settings: &Settings) -> Option<String> {
    job.vertices.iter().find_map(|vertex| describe_throttled_source(job, vertex, settings))
}

/// Names the chained operator that throttles an unbounded source vertex, if there is one.
fn describe_throttled_source(job: &JobView, vertex: &VertexView, settings: &Settings) -> Option<String> {
    if !vertex.shape.is_unbounded {
        return None;
    }

    let subtask = busiest_subtask(vertex)?;
    let (chain_index, operator, share) = dominant_operator(vertex, subtask)?;
    let is_slow = busy_percent(subtask) >= SATURATED_PERCENT
        && chain_index > 0
        && share >= settings.threshold(&BACK_PRESSURE).max(1.0);
    is_slow.then(|| {
        format!(
            "{}. {} could read faster, but spends that time in {}",
            backpressure_headline(job, &operator.alert_label(), share),
            vertex.shape.chain[0].name,
            operator.in_short()
        )
    })
}

/// Detects a backpressured task. With bounded input that is normal, because some task is always the
/// bottleneck.
fn detect_backpressure(job: &JobView, settings: &Settings) -> Option<String> {
    detect_slow_downstream(job, settings).or_else(|| detect_throttled_source(job, settings))
}

fn detect_slow_downstream(job: &JobView, settings: &Settings) -> Option<String> {
    let max_over_subtasks = |vertex: &VertexView, measure: fn(&SubtaskView) -> f64| {
        vertex.subtasks.iter().map(measure).fold(0.0, f64::max)
    };
    let vertices = job.vertices.iter().enumerate();
    let (waiting_index, wait_percent) = vertices
        .map(|(waiting_index, vertex)| (waiting_index, max_over_subtasks(vertex, backpressured_percent)))
        .max_by(|(_, one), (_, other)| one.total_cmp(other))?;
    if wait_percent < settings.threshold(&BACK_PRESSURE).max(1.0)
        || !job.vertices.iter().any(|v| v.shape.is_unbounded)
    {
        return None;
    }

    // Mark the vertices downstream of the backpressured one. One pass suffices, as the order is topological.
    let mut is_downstream = vec![false; job.vertices.len()];
    for (index, vertex) in job.vertices.iter().enumerate().skip(waiting_index + 1) {
        is_downstream[index] = vertex
            .shape
            .inputs
            .iter()
            .any(|(from, _)| *from == waiting_index || is_downstream.get(*from) == Some(&true));
    }

    let slow = job.vertices.iter().enumerate().filter(|(index, _)| is_downstream[*index]);
    let slow = slow.max_by(|(_, one), (_, other)| {
        max_over_subtasks(one, busy_percent).total_cmp(&max_over_subtasks(other, busy_percent))
    });
    let waiting = format!("{} waits {wait_percent:.0} % of the time for", job.title(waiting_index));
    let Some((index, slow)) = slow.filter(|(_, slow)| max_over_subtasks(slow, busy_percent) >= 10.0) else {
        return Some(format!("{} is backpressured: {waiting} downstream tasks", job_label(job)));
    };

    let call = slow.subtasks.iter().filter_map(|subtask| subtask.call.as_ref()).max_by_key(|call| call.ms);
    let call = call.map(|call| format!(", {} now", call.sentence())).unwrap_or_default();
    let operator = busiest_subtask(slow).and_then(|subtask| dominant_operator(slow, subtask));
    let headline = match operator {
        Some((_, operator, share)) => backpressure_headline(job, &operator.alert_label(), share),
        None => backpressure_headline(job, &job.title(index), max_over_subtasks(slow, busy_percent)),
    };
    let operator = if slow.shape.chain.len() > 1 || call.is_empty() { operator } else { None };
    let operator = operator.map(|(_, operator, _)| format!(", mostly in {}", operator.in_short()));
    Some(format!(
        "{headline}. {waiting} {}, which is busy {:.0} % of the time{}{call}",
        job.title(index),
        max_over_subtasks(slow, busy_percent),
        operator.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::monitoring::hot_key::HotKey;

    use super::*;
    use crate::jobmanager::view::lag::tests::job_of;
    use crate::jobmanager::view::{CallView, OperatorView};

    /// Sets each subtask's busy percentage, backpressured percentage and rows per second.
    fn set_load(job: &mut JobView, vertex: usize, subtasks: &[(f64, f64, f64)]) {
        for (subtask, (busy, waits, rows)) in job.vertices[vertex].subtasks.iter_mut().zip(subtasks) {
            subtask.rates = vec![
                ("busyTimeMsPerSecond", busy * 10.0),
                ("backPressuredTimeMsPerSecond", waits * 10.0),
                ("numRecordsInPerSecond", *rows),
            ];
        }
    }

    fn matching_rules(job: &JobView) -> Vec<(&'static str, String)> {
        let found = evaluate(job, &Settings::default(), false).into_iter();
        found.map(|(rule, text)| (rule.name, text.unwrap_or_default())).collect()
    }

    #[test]
    fn stuck_task_alert_names_the_call() {
        let mut job = job_of(&[(&[], &[&[]]), (&[0], &[&[], &[]])]);
        let call = |ms, is_outside| Some(CallView { what: "writing to table x".into(), ms, is_outside });
        job.vertices[1].subtasks[1].call = call(29_000, true);
        assert!(matching_rules(&job).is_empty());
        job.vertices[1].subtasks[1].call = call(61_000, true);
        let hangs = matching_rules(&job);
        assert_eq!(
            hangs[0],
            ("task-hangs", "job hourly (ab): v1 [1] has been writing to table x for 61 s".into())
        );
        job.vertices[1].subtasks[1].call = call(61_000, false);
        assert_eq!(matching_rules(&job).len(), 1);
        std::sync::Arc::make_mut(&mut job.vertices[0].shape).is_unbounded = false;
        assert!(matching_rules(&job).is_empty(), "a long computation on bounded input is normal");
    }

    #[test]
    fn skew_alert_names_the_hot_key_and_does_not_fire_for_a_slow_host() {
        let mut job = job_of(&[(&[], &[&[]]), (&[0], &[&[], &[], &[]])]);
        set_load(&mut job, 1, &[(10.0, 0.0, 50.0), (100.0, 0.0, 900.0), (10.0, 0.0, 50.0)]);
        job.vertices[1].subtasks[1].hot_key = Some(HotKey { key: "EWR".into(), percent: 97 });
        let skew = matching_rules(&job);
        assert_eq!((skew.len(), skew[0].0), (1, "skew"));
        assert!(
            skew[0].1.contains("v1 [1] is busy 100 %")
                && skew[0].1.ends_with("90 % of the rows: key EWR accounts for 97 % of them"),
            "{skew:?}"
        );
        set_load(&mut job, 1, &[(10.0, 0.0, 50.0), (100.0, 0.0, 50.0), (10.0, 0.0, 50.0)]);
        assert!(
            matching_rules(&job).is_empty(),
            "a busy subtask with an even share of the rows is not skewed"
        );
        set_load(&mut job, 1, &[(90.0, 0.0, 50.0), (100.0, 0.0, 900.0), (90.0, 0.0, 50.0)]);
        assert!(matching_rules(&job).is_empty(), "there is no skew if all subtasks are busy");
    }

    #[test]
    fn source_with_fewer_splits_than_subtasks_is_not_skewed() {
        let mut job = job_of(&[(&[], &[&[], &[]])]);
        set_load(&mut job, 0, &[(100.0, 0.0, 900.0), (0.0, 0.0, 0.0)]);
        assert!(matching_rules(&job).is_empty());
    }

    #[test]
    fn slow_batch_of_a_hot_key_is_reported_as_skew() {
        let mut job = job_of(&[(&[], &[&[]]), (&[0], &[&[], &[]])]);
        set_load(&mut job, 1, &[(0.0, 0.0, 0.0), (100.0, 0.0, 0.0)]);
        job.vertices[1].subtasks[0].metrics = vec![("numRecordsIn", 500)];
        job.vertices[1].subtasks[1].metrics = vec![("numRecordsIn", 9_500)];
        let mut rules = |ms, is_outside, has_key: bool| {
            let subtask = &mut job.vertices[1].subtasks[1];
            subtask.call = Some(CallView { what: "computing Calc".into(), ms, is_outside });
            subtask.hot_key = has_key.then(|| HotKey { key: "EWR".into(), percent: 97 });
            matching_rules(&job).into_iter().map(|(rule, _)| rule).collect::<Vec<_>>()
        };
        assert_eq!(rules(61_000, false, true), ["skew"]);
        assert_eq!(rules(61_000, false, false), ["task-hangs"]);
        assert_eq!(rules(61_000, true, true), ["task-hangs"], "a blocked external call is not skew");
        assert_eq!(rules(MAX_BATCH_MS, false, true), ["task-hangs", "skew"]);
    }

    #[test]
    fn tasks_with_the_same_name_are_distinguished() {
        let mut job = job_of(&[(&[], &[&[]]), (&[0], &[&[]]), (&[1], &[&[]])]);
        std::sync::Arc::make_mut(&mut job.vertices[2].shape).name = "v1".into();
        assert_eq!([0, 1, 2].map(|vertex| job.title(vertex)), ["v0", "v1 #1", "v1 #2"]);
    }

    #[test]
    fn alert_names_the_udf_that_throttles_its_chained_source() {
        let mut job = job_of(&[(&[], &[&[]])]);
        let operator =
            |name: &str| OperatorDescription { name: name.into(), ..OperatorDescription::default() };
        let shape = std::sync::Arc::make_mut(&mut job.vertices[0].shape);
        shape.chain = ["clicks[Source]", "Calc", "totals[Sink]"].map(operator).into();
        shape.chain[1].does = "Calc(select=[slow(n)])".into();
        set_load(&mut job, 0, &[(99.0, 0.0, 10.0)]);

        let mut shares = |shares: [f64; 3]| {
            let operator = |share| OperatorView {
                metrics: Vec::new(),
                rates: vec![("busyTimeMsPerSecond", share * 10.0)],
            };
            job.vertices[0].subtasks[0].operators = shares.map(operator).into();
            matching_rules(&job)
        };

        let text = "job hourly (ab) is backpressured: slow() takes 90 % of the time. clicks[Source] could read faster, \
                    but spends that time in Calc(select=[slow(n)])";
        assert_eq!(shares([5.0, 90.0, 4.0]), [("back-pressure", text.to_owned())]);
        assert!(shares([60.0, 35.0, 4.0]).is_empty(), "a source that mostly reads is not throttled");
    }

    #[test]
    fn backpressure_alert_names_the_slow_downstream_task() {
        let mut job = job_of(&[(&[], &[&[]]), (&[0], &[&[]]), (&[1], &[&[]]), (&[], &[&[]])]);
        set_load(&mut job, 0, &[(5.0, 95.0, 10.0)]);
        set_load(&mut job, 1, &[(20.0, 80.0, 10.0)]);
        set_load(&mut job, 2, &[(99.0, 0.0, 10.0)]);
        set_load(&mut job, 3, &[(100.0, 0.0, 10.0)]);
        let text = "job hourly (ab) is backpressured: v2 takes 99 % of the time. v0 waits 95 % of the time for v2, \
                    which is busy 99 % of the time";
        assert_eq!(matching_rules(&job), [("back-pressure", text.to_owned())]);
        assert!(
            evaluate(&job, &Settings::default(), true).is_empty(),
            "backpressure is normal while a job catches up"
        );
    }
}
