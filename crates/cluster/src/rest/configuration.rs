//! REST handlers for the JobManager's configuration and environment.

use serde_json::{Value, json};
use streamkeeper_dataflow::config::secret::shown;

use super::api::{Api, Call, Reply, RestError};

/// `GET /jobmanager/config`, and `GET /jobs/:jobid/jobmanager/config`.
pub(super) fn config(api: &Api, _: &Call) -> Result<Reply, RestError> {
    let entries = api.options.configuration.iter();
    let entries = entries.map(|(key, value)| json!({ "key": key, "value": shown(key, value) }));
    Ok(Value::Array(entries.collect()).into())
}

/// The same, of a job that is there.
pub(super) fn config_of_job(api: &Api, call: &Call) -> Result<Reply, RestError> {
    api.job(call)?;
    config(api, call)
}

/// `GET /jobmanager/environment`. There is no virtual machine: its options are the program's arguments.
pub(super) fn environment(_: &Api, _: &Call) -> Result<Reply, RestError> {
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

/// The same, of a job that is there.
pub(super) fn environment_of_job(api: &Api, call: &Call) -> Result<Reply, RestError> {
    api.job(call)?;
    environment(api, call)
}
