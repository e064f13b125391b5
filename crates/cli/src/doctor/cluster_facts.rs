//! Collects `doctor` facts from the JobManagers' REST APIs.

use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_cluster::rest::bodies::alerts::{AlertList, FiringAlert};
use streamkeeper_cluster::rest::bodies::catalog::TableList;
use streamkeeper_cluster::rest::bodies::cluster::{
    ClusterOverview, ConfigEntry, ErrorResponse, JobManagerStatus,
};
use streamkeeper_cluster_alerts::rules::Severity;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::Config;
use streamkeeper_files::disk::check_remote;
use streamkeeper_files::path::is_remote;
use streamkeeper_net::blocking::Method;

use super::facts::{AlertFacts, ClusterFacts, Facts};
use super::processes::S3;
use crate::Failure;
use crate::rest_client::{Response, RestClient};

/// Timeout of a request to a JobManager.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Maximum number of JobManagers that are queried.
const MAX_JOB_MANAGERS: usize = 32;

/// Creates the REST client for JobManagers.
pub(super) fn rest_client(config: &Config) -> Result<RestClient, Failure> {
    RestClient::new(config, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES, None)
}

/// Returns the response to a GET, and its `Date` header in epoch milliseconds.
fn get(rest: &RestClient, address: &str, path: &str) -> Result<(Value, Option<i64>), String> {
    let response = rest.ask(address, &Method::GET, path, None).map_err(|e| e.reason.to_string())?;
    let date = response.headers.get("date").and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| chrono::DateTime::parse_from_rfc2822(date).ok());
    let date = date.map(|date| date.timestamp_millis());

    let value: Value = serde_json::from_slice(&response.body)
        .map_err(|_| "the server is not a JobManager's REST API".to_owned())?;
    if !response.status.is_success() {
        let ErrorResponse { errors, .. } = Response::parse(value).map(|error| error.body).unwrap_or_default();
        return Err(errors.into_iter().next().unwrap_or_else(|| response.status.to_string()));
    }
    Ok((value, date))
}

fn fetch<T: DeserializeOwned>(rest: &RestClient, address: &str, path: &str) -> Result<T, String> {
    let (json, _) = get(rest, address, path).map_err(|error| format!("{address}: {error}"))?;
    Ok(Response::parse(json).map_err(|failure| format!("{address}: {}", failure.reason()))?.body)
}

/// Collects the cluster's facts from a JobManager.
pub(super) fn collect_cluster_facts(rest: &RestClient, address: &str) -> Result<ClusterFacts, String> {
    let entries: Vec<ConfigEntry> = fetch(rest, address, "/jobmanager/config")?;
    let overview: ClusterOverview = fetch(rest, address, "/overview")?;
    // Ignore errors, so that the other checks still run.
    let alerts = fetch::<AlertList>(rest, address, "/v1/streamkeeper/alerts").ok();
    let tables = fetch::<TableList>(rest, address, "/v1/streamkeeper/tables").ok();

    let mut facts = ClusterFacts {
        address: address.to_owned(),
        configuration: entries.into_iter().map(|entry| (entry.key, entry.value)).collect(),
        slots: overview.slots_total,
        free_slots: overview.slots_available,
        running_jobs: overview.jobs_running,
        checkpoint_file_system: None,
        checkpoint_problem: None,
        alerts: alerts.map(|list| list.causes.into_iter().map(alert_facts).collect()),
        tables: tables.map(|list| list.tables).unwrap_or_default(),
    };

    facts.checkpoint_file_system = facts.checkpoint_directory().and_then(file_system);
    let directory = facts.checkpoint_directory().filter(|directory| is_remote(directory));
    facts.checkpoint_problem = directory
        .and_then(|directory| check_remote(Path::new(directory)).err())
        .map(|error| error.to_string());
    Ok(facts)
}

fn alert_facts(alert: FiringAlert) -> AlertFacts {
    let suffix = alert.describe_consequences().map(|text| format!("; also causing {text}"));
    AlertFacts {
        rule: alert.rule,
        is_error: alert.severity == Severity::Error,
        text: alert.text + &suffix.unwrap_or_default(),
        impact: alert.means,
        remedy: alert.change,
    }
}

/// Asks each JobManager for its version and its time.
pub(super) fn query_job_managers(rest: &RestClient, facts: &mut Facts) {
    for manager in facts.job_managers.iter_mut().take(MAX_JOB_MANAGERS).filter(|m| !m.rest_address.is_empty())
    {
        let now = chrono::Utc::now().timestamp_millis();
        match get(rest, &manager.rest_address, "/v1/streamkeeper/leader") {
            Ok((value, date)) => {
                let version = streamkeeper_cluster::describe_release(&value);
                manager.version = Some(Ok(version.unwrap_or_else(|| "an unknown version".into())));
                let status: JobManagerStatus =
                    Response::parse(value).map(|status| status.body).unwrap_or_default();
                manager.zone = status.zone;
                manager.problem = status.problem;
                manager.warnings = status.warnings;
                manager.clock_skew_ms = date.map(|date| date - now);
            }
            Err(reason) => manager.version = Some(Err(reason)),
        }
    }
}

impl ClusterFacts {
    /// The cluster's checkpoint directory, if configured.
    pub(super) fn checkpoint_directory(&self) -> Option<&str> {
        let declared = Config::with_keys(streamkeeper_cluster::config::KEYS);
        let named = |name| declared.settings().find(|setting| setting.name == name);
        let settings =
            ["execution.checkpointing.dir", "high-availability.storageDir"].into_iter().filter_map(named);
        let mut keys = settings.flat_map(|setting| std::iter::once(&setting.name).chain(setting.older));
        keys.find_map(|key| self.configuration.get(*key)).map(String::as_str)
    }
}

/// The file system type of a local directory, or [`S3`] for a directory in an object store.
fn file_system(directory: &str) -> Option<String> {
    let directory = without_scheme(directory);
    if is_remote(directory) {
        return Some(S3.to_owned());
    }
    let mounts = std::fs::read_to_string("/proc/mounts").ok()?;
    std::path::Path::new(directory).exists().then_some(())?;
    mounted_file_system(&mounts, directory)
}

fn mounted_file_system(mounts: &str, directory: &str) -> Option<String> {
    let parse_mount = |line: &str| {
        let mut fields = line.split(' ').skip(1).map(str::to_owned);
        Some((unescape_mount_path(&fields.next()?), fields.next()?))
    };
    let contains_directory =
        |(mount_point, _): &(String, String)| std::path::Path::new(directory).starts_with(mount_point);
    let found = mounts.lines().filter_map(parse_mount).filter(contains_directory);
    found.max_by_key(|(mount_point, _)| mount_point.len()).map(|(_, kind)| kind)
}

/// Decodes the octal escapes that the mount table uses for spaces and other special characters.
fn unescape_mount_path(text: &str) -> String {
    let special = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\043", "#"), ("\\134", "\\")];
    special.iter().fold(text.to_owned(), |text, (code, character)| text.replace(code, character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_system_type_comes_from_the_innermost_mount() {
        let mounts = "/dev/a / ext4 rw 0 0\nserver:/x /shared nfs4 rw 0 0\n";
        assert_eq!(mounted_file_system(mounts, "/shared/checkpoints").as_deref(), Some("nfs4"));
        assert_eq!(mounted_file_system(mounts, "/sharedx").as_deref(), Some("ext4"));
        assert_eq!(mounted_file_system("", "/a"), None);
        let mounts_with_space = "/dev/a / ext4 rw 0 0\n/dev/b /my\\040disk xfs rw 0 0\n";
        assert_eq!(mounted_file_system(mounts_with_space, "/my disk/checkpoints").as_deref(), Some("xfs"));
    }
}
