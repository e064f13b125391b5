//! Fetches the settings that a cluster adds to its jobs, so that the client plans, validates and warns with them.

use streamkeeper_diagnostics::secret::is_secret;
use streamkeeper_sql::config::{TIME_ZONE, jvm_zone};

use super::client::Client;
use crate::Failure;

/// The prefixes of the keys that affect a plan. Other keys, such as paths of interpreters, belong to one host.
const PLAN_KEY_PREFIXES: [&str; 4] = ["execution.", "parallelism.", "pipeline.", "table."];

/// Keys with these prefixes that describe the client's own script, or the files of the cluster's hosts.
const CLIENT_KEYS: [&str; 4] = ["table.sql-dialect", "pipeline.name", "pipeline.jars", "pipeline.classpaths"];

/// The cluster's settings that affect how a job is planned.
pub(super) fn fetch(client: &Client) -> Result<Vec<(String, String)>, Failure> {
    let entries = client.configuration()?;
    let mut settings = Vec::new();
    for (key, value) in &entries {
        let affects_plan = PLAN_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        if affects_plan && !CLIENT_KEYS.contains(&key.as_str()) && !is_secret(key) {
            settings.push((key.clone(), value.clone()));
        }
    }

    let value_of = |key: &str| entries.get(key).map(String::as_str);
    if value_of(TIME_ZONE).is_none() {
        settings.extend(jvm_zone(value_of).map(|zone| (TIME_ZONE.to_owned(), zone.to_string())));
    }
    Ok(settings)
}
