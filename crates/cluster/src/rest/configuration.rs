//! REST handlers for the JobManager's configuration and environment.

use serde_json::json;
use streamkeeper_dataflow::config::{Config, DEFAULT_CHECKPOINT_INTERVAL};
use streamkeeper_diagnostics::secret::shown;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::cluster::ConfigEntry;

/// `GET /jobmanager/config`, and `GET /jobs/:jobid/jobmanager/config`.
pub(super) fn config(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    // The default interval tells clients that their jobs take checkpoints.
    let mut entries = api.options.configuration.clone();
    let default_interval = Config::default().get(DEFAULT_CHECKPOINT_INTERVAL).unwrap_or_default().to_owned();
    entries.entry(DEFAULT_CHECKPOINT_INTERVAL.to_owned()).or_insert(default_interval);

    let entries =
        entries.iter().map(|(key, value)| ConfigEntry { key: key.clone(), value: shown(key, value) });
    Ok(Reply::ok(&Vec::from_iter(entries)))
}

/// The JobManager's configuration, after checking that the job exists.
pub(super) fn config_of_job(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    api.job(request)?;
    config(api, request)
}

/// `GET /jobmanager/environment`. There is no JVM, so the JVM options and the classpath are empty.
pub(super) fn environment(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(json!({
        "jvm": {
            "version": concat!("Streamkeeper ", env!("CARGO_PKG_VERSION"), " (no JVM)"),
            "arch": std::env::consts::ARCH,
            "options": [],
        },
        "classpath": [],
    })
    .into())
}

/// The JobManager's environment, after checking that the job exists.
pub(super) fn environment_of_job(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    api.job(request)?;
    environment(api, request)
}
