//! `GET /metrics`: the REST API's metrics in Prometheus text format 0.0.4, named as by Flink's Prometheus
//! reporter.
//!
//! As in Flink, every metric is a gauge named `flink_<scope>_<name>`, with the scope variables as labels. In
//! names and labels, any character other than a letter, a digit, `:` or `_` becomes `_`. Non-numeric metrics
//! are omitted. Samples beyond [`MAX_BYTES`] are omitted and counted; subtask metrics come last, so they are
//! dropped first.
//!
//! Invariant: only the leader reports jobs and TaskManagers, so sums over all JobManagers count nothing
//! twice.

use std::collections::BTreeMap;
use std::fmt::Write;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Uri;
use axum::middleware::map_request;
use serde_json::{Value, json};
use streamkeeper_cluster_alerts::rules::ALL_RULES;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{Metrics as ZooKeeperMetrics, State, Status};

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::metrics::{self, Metrics};
use crate::TableReport;
use crate::alerts::AlertsSnapshot;
use crate::jobmanager::view::ClusterView;
use crate::jobmanager::view::scaling::ScalingView;

/// The path of this endpoint.
pub(super) const PATH: &str = "/metrics";

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The reported quantiles of ZooKeeper request latency.
const QUANTILES: [&str; 5] = ["0", "0.5", "0.95", "0.99", "1"];

/// Label values are truncated to this length.
const MAX_LABEL_CHARS: usize = 500;

/// Maximum total size of all samples.
const MAX_BYTES: usize = 16 << 20;

/// Builds a router that serves the metrics on every path, as Flink's reporter does.
pub(super) fn metrics_only_router(api: Router) -> Router {
    Router::new().fallback_service(api).layer(map_request(async |mut request: Request| {
        *request.uri_mut() = Uri::from_static(PATH);
        request
    }))
}

/// `GET /metrics`.
pub(super) fn metrics(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let host = api.options.configuration.get("jobmanager.rpc.address").map_or("localhost", String::as_str);
    let mut page = Exposition::new(MAX_BYTES);
    let zookeeper = api.handle.cluster().zookeeper();
    page.add_zookeeper(zookeeper.status(), &zookeeper.metrics());
    if let Some(scaling) = api.handle.scaling_view(None) {
        page.add_scaling(&scaling);
    }
    if view.is_leader {
        match api.handle.table_reports() {
            Ok(tables) => tables.iter().for_each(|table| page.add_table(table)),
            Err(error) => warn!(Retry, "the metrics omit the materialized tables: {error}"),
        }
    }

    page.add_job_manager(&view, host, &api.process());
    if let Some(alerts) = &api.options.alerts {
        page.add_alerts(&alerts.shown());
    }

    let mut text = page.render();
    if let Some(keeper) = &api.options.keeper_metrics {
        text.push_str(&keeper.text());
    }
    Ok(Reply::Text(CONTENT_TYPE, Body::from(text)))
}

/// Samples grouped by metric, as the text format requires.
struct Exposition {
    families: BTreeMap<String, MetricFamily>,
    remaining_bytes: usize,
    omitted_samples: u64,
}

struct MetricFamily {
    help: String,
    samples: String,
}

type Labels<'a> = &'a [(&'a str, &'a str)];

impl Exposition {
    fn new(max_bytes: usize) -> Self {
        Self { families: BTreeMap::new(), remaining_bytes: max_bytes, omitted_samples: 0 }
    }

    /// Adds the metrics of this process's ZooKeeper client.
    fn add_zookeeper(&mut self, status: Status, metrics: &ZooKeeperMetrics) {
        self.add_native_metrics(&[
            ("zookeeper_connected", u64::from(status.state == State::Connected)),
            ("zookeeper_connections", status.connections),
            ("zookeeper_reconnects", status.connections.saturating_sub(1)),
            ("zookeeper_sessions", status.generation),
            ("zookeeper_session_expirations", status.generation.saturating_sub(1)),
            ("zookeeper_requests", metrics.requests),
            ("zookeeper_requests_connection_lost", metrics.connection_losses),
            ("zookeeper_requests_refused", metrics.refused),
            ("zookeeper_outstanding_requests", metrics.outstanding),
            ("zookeeper_watches", metrics.watches),
            ("zookeeper_watch_events", metrics.watch_events),
        ]);

        for (quantile, ms) in QUANTILES.iter().zip(metrics.latency_ms.iter().flatten()) {
            let help =
                || "latency of this JobManager's recent ZooKeeper requests, in milliseconds".to_owned();
            let family = "streamkeeper_zookeeper_request_latency_ms".to_owned();
            self.add_sample(family, help, &[("quantile", quantile)], &json!(ms));
        }
    }

    fn add_job_manager(&mut self, view: &ClusterView, host: &str, process: &ProcessStatus) {
        let host = ("host", host);
        self.add_flink_metrics("jobmanager", &[host], metrics::process_metrics(process));
        self.add_native_metrics(&[("jobmanager_leads", u64::from(view.is_leader))]);
        if !view.is_leader {
            return;
        }

        self.add_flink_metrics("jobmanager", &[host], metrics::cluster_metrics(view));
        let live = || view.jobs.iter().filter(|job| !job.state.is_terminal());
        for job in live() {
            let labels = [("job_id", job.id.as_str()), host, ("job_name", job.name.as_str())];
            self.add_flink_metrics("jobmanager_job", &labels, metrics::job_metrics(job));
        }

        let mut hosts = BTreeMap::new();
        for worker in &view.task_managers {
            let host = worker.exchange_address.rsplit_once(':').map_or("", |(host, _)| host);
            hosts.insert(worker.id.as_str(), host);
            let labels = [("host", host), ("tm_id", worker.id.as_str())];
            self.add_flink_metrics("taskmanager", &labels, metrics::process_metrics(&worker.process));
        }
        for job in live() {
            for vertex in &job.vertices {
                for (index, subtask) in vertex.subtasks.iter().enumerate() {
                    let index = index.to_string();
                    let attempt = subtask.attempt.to_string();
                    let labels = [
                        ("job_id", job.id.as_str()),
                        ("task_id", vertex.shape.id.as_str()),
                        ("host", hosts.get(subtask.worker.as_str()).copied().unwrap_or("")),
                        ("tm_id", subtask.worker.as_str()),
                        ("task_name", vertex.shape.name.as_str()),
                        ("task_attempt_num", attempt.as_str()),
                        ("job_name", job.name.as_str()),
                        ("subtask_index", index.as_str()),
                    ];

                    self.add_flink_metrics("taskmanager_job_task", &labels, metrics::task_metrics(subtask));
                    let mut backlog = metrics::backlog_metrics(subtask);
                    for (shape, operator) in vertex.shape.chain.iter().zip(&subtask.operators) {
                        let id = ("operator_id", &*shape.id);
                        let name = ("operator_name", &*shape.name);
                        let labels = [&labels[..], &[id, name]].concat();
                        self.add_flink_metrics(
                            "taskmanager_job_task_operator",
                            &labels,
                            metrics::operator_metrics(operator),
                        );
                        // The backlog belongs to the first operator, which is the source.
                        self.add_flink_metrics(
                            "taskmanager_job_task_operator",
                            &labels,
                            std::mem::take(&mut backlog),
                        );
                    }
                }
            }
        }
    }

    /// Adds the slots that jobs want, by which Kubernetes' HPA or KEDA can size the cluster.
    fn add_scaling(&mut self, view: &ScalingView) {
        self.add_native_metrics(&[("slots_wanted", view.slots_wanted.into())]);
        for job in &view.jobs {
            let labels = [("job_id", job.jobid.as_str()), ("job_name", job.name.as_str())];
            let recommended = job.autoscaler.as_ref().map(|autoscaler| autoscaler.recommended_parallelism);
            for (name, value) in [
                ("job_parallelism", Some(job.parallelism)),
                ("job_slots_wanted", Some(job.slots_wanted)),
                ("job_recommended_parallelism", recommended),
            ] {
                self.add_sample(format!("streamkeeper_{name}"), || name.to_owned(), &labels, &json!(value));
            }
        }
    }

    fn add_table(&mut self, TableReport { status, stale, refreshing, .. }: &TableReport) {
        let labels = [
            ("database", &*status.table.database),
            ("job_id", &*status.jobid),
            ("table", &*status.table.name),
        ];
        let with_state = [&labels[..], &[("state", &*status.state)]].concat();
        for (name, help, labels, value) in [
            ("state", "1 for the table's current state", &with_state[..], json!(1)),
            ("rows", "rows of the table", &labels[..], json!(status.rows)),
            ("bytes", "size of the table, in memory and on disk", &labels[..], json!(status.bytes)),
            ("age_ms", "age of the visible rows, in milliseconds", &labels[..], json!(status.age_ms)),
            ("stale", "1 if the rows are stale", &labels[..], json!(stale.is_some())),
            ("refreshing", "1 while the table is being recomputed", &labels[..], json!(refreshing.is_some())),
        ] {
            self.add_sample(format!("streamkeeper_table_{name}"), || help.to_owned(), labels, &value);
        }
    }

    /// Adds the number of firing alerts by rule. Only the leader knows the cluster's alerts.
    fn add_alerts(&mut self, snapshot: &AlertsSnapshot) {
        for rule in ALL_RULES {
            let firing = snapshot.firing.iter().filter(|alert| alert.rule == rule.name).count();
            let family = "streamkeeper_alerts_firing".to_owned();
            self.add_sample(family, || "firing alerts".to_owned(), &[("rule", rule.name)], &json!(firing));
        }
    }

    fn add_flink_metrics(&mut self, scope: &str, labels: Labels<'_>, metrics: Metrics) {
        for (name, value) in metrics {
            let family = format!("flink_{scope}_{}", sanitize(&name));
            self.add_sample(family, || format!("{name} (scope: {scope})"), labels, &value);
        }
    }

    /// Adds metrics that have no equivalent in Flink.
    fn add_native_metrics(&mut self, metrics: &[(&str, u64)]) {
        for (name, value) in metrics {
            self.add_sample(format!("streamkeeper_{name}"), || (*name).to_owned(), &[], &json!(value));
        }
    }

    fn add_sample(
        &mut self,
        family: String,
        help: impl FnOnce() -> String,
        labels: Labels<'_>,
        value: &Value,
    ) {
        let Some(value) = value.as_f64().or(value.as_bool().map(f64::from)) else { return };

        let labels: Vec<String> =
            labels.iter().map(|(label, text)| format!("{label}=\"{}\"", label_value(label, text))).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let sample = format!("{family}{labels} {value:?}\n");
        if sample.len() > self.remaining_bytes {
            // Omit all later samples too, or a subtask would be reported only in part.
            self.remaining_bytes = 0;
            self.omitted_samples += 1;
            return;
        }

        self.remaining_bytes -= sample.len();
        let new_family = || MetricFamily { help: help(), samples: String::new() };
        self.families.entry(family).or_insert_with(new_family).samples.push_str(&sample);
    }

    fn render(mut self) -> String {
        self.remaining_bytes = usize::MAX;
        let omitted_samples = self.omitted_samples;
        self.add_native_metrics(&[("metrics_left_out", omitted_samples)]);
        let mut text = String::new();
        for (name, MetricFamily { help, samples }) in &self.families {
            // Writing to a string does not fail.
            let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{samples}");
        }
        text
    }
}

/// Sanitizes a label value. Quantiles and alert rule names are unchanged.
fn label_value(label: &str, value: &str) -> String {
    if matches!(label, "quantile" | "rule") { value.to_owned() } else { sanitize(value) }
}

/// Sanitizes a name or label value as Flink's reporter does by default. It is truncated, so that a very long
/// job name cannot displace other samples.
fn sanitize(text: &str) -> String {
    let sanitize_char = |c: char| if c.is_ascii_alphanumeric() || c == ':' || c == '_' { c } else { '_' };
    text.chars().take(MAX_LABEL_CHARS).map(sanitize_char).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_coordination::jobs::{Job, JobState};

    use super::*;
    use crate::jobmanager::view::{
        JobView, OperatorDescription, OperatorView, SubtaskView, TaskManagerView, VertexDescription,
        VertexView, view_from_documents,
    };

    const ZOOKEEPER: Status =
        Status { state: State::Connected, generation: 2, connections: 5, session_id: 1 };

    fn subtask(records: i64) -> SubtaskView {
        SubtaskView {
            state: crate::jobmanager::view::ExecutionState::Running,
            since: Vec::new(),
            attempt: 3,
            worker: "tm-1".into(),
            metrics: vec![("numRecordsIn", records), ("isBackPressured", 1)],
            rates: vec![("busyTimeMsPerSecond", 12.5)],
            operators: vec![OperatorView { metrics: vec![("numRecordsOut", 3)], rates: Vec::new() }],
            call: None,
            hot_key: None,
            own: Vec::new(),
            source: Default::default(),
        }
    }

    fn view(is_leader: bool) -> ClusterView {
        let shape = VertexDescription {
            id: "ab".repeat(16),
            slot_sharing_group: String::new(),
            name: "Source: a -> b".into(),
            parallelism: 2,
            is_source: true,
            is_sink: false,
            operators: Vec::new(),
            chain: vec![OperatorDescription {
                id: "cd".into(),
                name: "Source: a".into(),
                ..OperatorDescription::default()
            }],
            inputs: Vec::new(),
            ..VertexDescription::default()
        };
        let job = JobView {
            name: "it's \"mine\"".into(),
            state: JobState::Running,
            restarts: 4,
            vertices: vec![VertexView { shape: Arc::new(shape), subtasks: vec![subtask(7), subtask(9)] }],
            ..view_from_documents(&"12".repeat(16), &Job::default())
        };
        let ended = JobView { state: JobState::Failed, id: "ended".into(), ..job.clone() };
        let worker = TaskManagerView {
            id: "tm-1".into(),
            exchange_address: "box:99".into(),
            slots: 4,
            free_slots: 2,
            started_ms: 0,
            connected: true,
            last_heartbeat_ms: 0,
            process: ProcessStatus::default(),
            ahead_ms: 0,
        };
        ClusterView { leader: None, is_leader, task_managers: vec![worker], jobs: vec![job, ended] }
    }

    fn page(view: &ClusterView, max_bytes: usize) -> String {
        let mut page = Exposition::new(max_bytes);
        let metrics = ZooKeeperMetrics {
            requests: 9,
            watches: 3,
            latency_ms: Some([0.5, 1.0, 2.0, 3.0, 4.5]),
            ..ZooKeeperMetrics::default()
        };
        page.add_zookeeper(ZOOKEEPER, &metrics);
        page.add_job_manager(view, "here", &ProcessStatus::default());
        page.render()
    }

    #[test]
    fn names_labels_and_values_match_flinks_prometheus_reporter() {
        let text = page(&view(true), MAX_BYTES);
        let job = "12".repeat(16);
        let task = "ab".repeat(16);
        let task_sample = |name: &str, index: usize, value: &str| {
            format!(
                "flink_taskmanager_job_task_{name}{{job_id=\"{job}\",task_id=\"{task}\",host=\"box\",tm_id=\"tm_1\",\
                 task_name=\"Source:_a____b\",task_attempt_num=\"3\",job_name=\"it_s__mine_\",\
                 subtask_index=\"{index}\"}} {value}"
            )
        };
        for expected in [
            "flink_jobmanager_numRegisteredTaskManagers{host=\"here\"} 1.0".to_owned(),
            "flink_jobmanager_taskSlotsTotal{host=\"here\"} 4.0".to_owned(),
            "flink_jobmanager_taskSlotsAvailable{host=\"here\"} 2.0".to_owned(),
            "flink_jobmanager_numRunningJobs{host=\"here\"} 1.0".to_owned(),
            "flink_jobmanager_Status_JVM_Threads_Count{host=\"here\"} 0.0".to_owned(),
            format!(
                "flink_jobmanager_job_numRestarts{{job_id=\"{job}\",host=\"here\",job_name=\"it_s__mine_\"}} 4.0"
            ),
            task_sample("numRecordsIn", 0, "7.0"),
            task_sample("numRecordsIn", 1, "9.0"),
            task_sample("busyTimeMsPerSecond", 1, "12.5"),
            task_sample("isBackPressured", 1, "1.0"),
            task_sample("operator_numRecordsOut", 0, "3.0").replace(
                "subtask_index=\"0\"",
                "subtask_index=\"0\",operator_id=\"cd\",operator_name=\"Source:_a\"",
            ),
            "# HELP flink_taskmanager_job_task_numRecordsIn numRecordsIn (scope: taskmanager_job_task)"
                .to_owned(),
            "# TYPE flink_taskmanager_job_task_numRecordsIn gauge".to_owned(),
            "streamkeeper_zookeeper_connections 5.0".to_owned(),
            "streamkeeper_zookeeper_reconnects 4.0".to_owned(),
            "streamkeeper_zookeeper_session_expirations 1.0".to_owned(),
            "streamkeeper_zookeeper_requests 9.0".to_owned(),
            "streamkeeper_zookeeper_watches 3.0".to_owned(),
            "streamkeeper_zookeeper_request_latency_ms{quantile=\"0.99\"} 3.0".to_owned(),
            "streamkeeper_metrics_left_out 0.0".to_owned(),
        ] {
            assert!(text.lines().any(|line| line == expected), "{expected}\n{text}");
        }
        assert!(!text.contains("ExternalPath") && !text.contains("ended"), "{text}");
    }

    #[test]
    fn long_job_name_does_not_displace_other_samples() {
        let mut view = view(true);
        view.jobs[0].name = "x".repeat(200_000);
        let text = page(&view, MAX_BYTES);
        assert!(text.len() < 100_000 && text.contains("streamkeeper_metrics_left_out 0.0"), "{}", text.len());
    }

    #[test]
    fn samples_of_a_metric_family_are_contiguous() {
        let text = page(&view(true), MAX_BYTES);
        let mut families: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
        let count = families.len();
        families.dedup();
        assert_eq!(families.len(), count);
        let mut current = "";
        for line in text.lines() {
            match line.strip_prefix("# TYPE ") {
                Some(name) => current = name.trim_end_matches(" gauge"),
                None if line.starts_with('#') => {}
                None => assert_eq!(line.split(['{', ' ']).next(), Some(current)),
            }
        }
    }

    #[test]
    fn standby_reports_only_its_own_metrics() {
        let text = page(&view(false), MAX_BYTES);
        assert!(text.contains("streamkeeper_jobmanager_leads 0.0\n"), "{text}");
        assert!(text.contains("flink_jobmanager_Status_JVM_CPU_Load{"), "{text}");
        assert!(!text.contains("numRunningJobs") && !text.contains("job_id"), "{text}");
    }

    #[test]
    fn samples_over_the_limit_are_counted_and_subtasks_are_dropped_first() {
        let full = page(&view(true), MAX_BYTES);
        let samples = |text: &str| text.lines().filter(|line| !line.starts_with('#')).count();
        let bytes: usize =
            full.lines().filter(|line| !line.starts_with('#')).map(|line| line.len() + 1).sum();
        let truncated = page(&view(true), bytes - 600);
        assert!(truncated.len() < full.len());
        let omitted = truncated.lines().find_map(|line| line.strip_prefix("streamkeeper_metrics_left_out "));
        let omitted: f64 = omitted.unwrap().parse().unwrap();
        assert_eq!(samples(&truncated) + omitted as usize, samples(&full));
        assert!(
            truncated.contains("flink_jobmanager_job_uptime{")
                && !truncated.contains("subtask_index=\"1\"} 12.5")
        );
    }
}
