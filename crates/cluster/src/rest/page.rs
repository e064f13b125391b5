//! Serves the web UI: static files embedded in the binary, which load all data through the REST API. Every
//! JobManager serves them, leader or not.

use super::api::{ApiState, Reply, RestError, RestRequest};

/// The URL prefix of the web UI's files.
const PATH_PREFIX: &str = "/page/";

const CSS: &str = "text/css; charset=UTF-8";
const JAVASCRIPT: &str = "text/javascript; charset=UTF-8";

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "alerts.js",
    "api.js",
    "chart.js",
    "checkpoints.js",
    "cluster.js",
    "completion.js",
    "configuration.js",
    "csv.js",
    "dialog.js",
    "dom.js",
    "drain.js",
    "editor.js",
    "ensemble.js",
    "events.js",
    "examples.js",
    "firing.js",
    "format.js",
    "graph.js",
    "health.js",
    "history.js",
    "job.js",
    "jobs.js",
    "layout.js",
    "lineage.js",
    "load.js",
    "logs.js",
    "names.js",
    "operations.js",
    "output.js",
    "package.json",
    "page.css",
    "page.js",
    "plot.js",
    "remedies.js",
    "results.js",
    "rows.js",
    "rules.js",
    "sample.js",
    "savepoints.js",
    "script.js",
    "sections.js",
    "series.js",
    "session.js",
    "settings.js",
    "sidebar.js",
    "spark.js",
    "sql_input.js",
    "stack.js",
    "status.js",
    "storage.js",
    "table_details.js",
    "tables.js",
    "tasks.js",
    "timeline.js",
    "tokens.js",
    "trends.js",
    "units.js",
    "uplot.css",
    "uplot.js",
    "values.js",
];

/// Whether a path belongs to the web UI.
pub(super) fn serves_path(path: &str) -> bool {
    path == "/" || path.starts_with(PATH_PREFIX)
}

/// `GET /`.
pub(super) fn html(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::File("text/html; charset=UTF-8", include_str!("page/index.html")))
}

/// `GET /page/:file`.
pub(super) fn file(_: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let name = request.param("file");
    let found = FILES.iter().find(|(file_name, _)| *file_name == name);
    let (_, text) = found.ok_or_else(|| RestError::not_found(format!("The web UI has no file {name}.")))?;
    Ok(Reply::File(if name.ends_with(".css") { CSS } else { JAVASCRIPT }, text))
}
