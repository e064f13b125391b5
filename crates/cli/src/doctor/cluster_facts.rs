//! Collects `doctor` facts from the JobManagers' REST APIs.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::Config;
use streamkeeper_files::disk::check_remote;
use streamkeeper_files::path::is_remote;
use streamkeeper_net::blocking::Method;

use super::facts::{AlertFacts, ClusterFacts, Facts};
use super::processes::S3;
use crate::Failure;
use crate::rest_client::RestClient;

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
        let reason = value["errors"][0].as_str().map_or_else(|| response.status.to_string(), str::to_owned);
        return Err(reason);
    }
    Ok((value, date))
}

/// Collects the cluster's facts from a JobManager.
pub(super) fn collect_cluster_facts(rest: &RestClient, address: &str) -> Result<ClusterFacts, String> {
    let fetch = |path| {
        get(rest, address, path).map(|(value, _)| value).map_err(|error| format!("{address}: {error}"))
    };
    let entries = fetch("/jobmanager/config")?;
    let entry =
        |entry: &Value| Some((entry["key"].as_str()?.to_owned(), entry["value"].as_str()?.to_owned()));
    let overview = fetch("/overview")?;
    let number = |key: &str| overview[key].as_i64().unwrap_or_default();

    let mut facts = ClusterFacts {
        address: address.to_owned(),
        configuration: entries.as_array().into_iter().flatten().filter_map(entry).collect(),
        slots: number("slots-total"),
        free_slots: number("slots-available"),
        running_jobs: number("jobs-running"),
        checkpoint_file_system: None,
        checkpoint_problem: None,
        // Ignore errors, so that the other checks still run.
        alerts: fetch("/v1/streamkeeper/alerts").ok().and_then(|response| parse_alerts(&response)),
        tables: fetch("/v1/streamkeeper/tables")
            .map(|response| crate::commands::cluster::tables::parse_reports(&response))
            .unwrap_or_default(),
    };

    facts.checkpoint_file_system = facts.checkpoint_directory().and_then(file_system);
    let directory = facts.checkpoint_directory().filter(|directory| is_remote(directory));
    facts.checkpoint_problem = directory
        .and_then(|directory| check_remote(Path::new(directory)).err())
        .map(|error| error.to_string());
    Ok(facts)
}

/// Parses the root-cause alerts and their consequences.
fn parse_alerts(response: &Value) -> Option<Vec<AlertFacts>> {
    Some(response["causes"].as_array()?.iter().map(parse_alert).collect())
}

fn parse_alert(alert: &Value) -> AlertFacts {
    let text = |key: &str| alert[key].as_str().unwrap_or_default().to_owned();
    let consequences = alert["brings"].as_object().into_iter().flatten();
    let consequences: Vec<String> = consequences.map(|(rule, count)| format!("{count} x {rule}")).collect();
    let suffix = if consequences.is_empty() {
        String::new()
    } else {
        format!("; also causing {}", consequences.join(", "))
    };

    AlertFacts {
        rule: text("rule"),
        is_error: alert["severity"] == "error",
        text: text("text") + &suffix,
        impact: text("means"),
        remedy: text("change"),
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
                manager.zone = value["zone"].as_str().map(str::to_owned);
                manager.problem = value["problem"].as_str().map(str::to_owned);
                manager.warnings = serde_json::from_value(value["warnings"].clone()).unwrap_or_default();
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
