//! Builds the specs that are submitted for planned SQL jobs: INSERTs, queries and materialized tables.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::json;
use streamkeeper_cluster::config::is_own;
use streamkeeper_cluster::tables::plain::InheritedRows;
use streamkeeper_cluster::tables::{RefreshAction, RefreshRequest, table_path};
use streamkeeper_coordination::catalog::{CatalogObject, ObjectName};
use streamkeeper_coordination::jobs::{JobDetails, JobKind, JobRole, JobSpec, TablePath};
use streamkeeper_dataflow::config::{Config, RECOVERY_PATH, is_of_zookeeper_client};
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_files::settings::is_setting;
use streamkeeper_queryable::TableName;
use streamkeeper_sql::session::{self, PlannedJob, RowsRequest, TableJob};

/// The key of the timeout after which the cluster cancels a query whose client is gone.
const CLIENT_TIMEOUT_KEY: &str = "client.heartbeat.timeout";

/// Maximum length of a job name that is derived from the query's text.
const MAX_NAME_CHARS: usize = 80;

/// The settings of a session that apply to the jobs that it submits.
fn job_configuration(config: &Config) -> BTreeMap<String, String> {
    let mut configuration: BTreeMap<String, String> = config.entries().clone();
    // Drop per-process settings: each process uses its own ZooKeeper and S3 credentials.
    configuration.retain(|key, _| !is_of_zookeeper_client(key) && !is_setting(key) && !is_own(key));
    streamkeeper_sql::config::pin_time_zone(&mut configuration);
    // Rename deprecated recovery keys, because the cluster reads only their current names from a spec.
    for setting in config.settings().filter(|setting| setting.name.starts_with("execution.state-recovery.")) {
        for older in setting.older {
            if let Some(value) = configuration.remove(*older) {
                configuration.entry(setting.name.to_owned()).or_insert(value);
            }
        }
    }
    configuration
}

/// Builds the spec of an INSERT job from its tables, statements and configuration. The spec of a write to a
/// plain table has the role [`JobRole::Write`].
pub fn insert(job: PlannedJob, statements: Vec<String>, config: &Config, directory: &Path) -> JobSpec {
    let role = job.write().map_or(JobRole::Ordinary, |write| {
        let creates = write.created_table().and_then(|table| table.in_cluster());
        JobRole::Write { creates: creates.map(table_path) }
    });
    JobSpec {
        name: job.name,
        kind: JobKind::Sql,
        statements: job
            .definitions
            .into_iter()
            .chain(job.statement.map_or(statements, |insert| vec![insert]))
            .collect(),
        configuration: job_configuration(config),
        details: JobDetails { directory: Some(directory.to_owned()), ..JobDetails::with_role(role) },
        ..JobSpec::default()
    }
}

/// Builds the spec of a SELECT job. A restart would emit duplicate rows, so the job never restarts, restores
/// or checkpoints.
pub fn query(job: PlannedJob, text: &str, config: &Config, directory: &Path) -> JobSpec {
    let mut spec = insert(job, vec![text.to_owned()], config, directory);
    spec.name = config.get("pipeline.name").map_or_else(|| query_name(text), str::to_owned);
    spec.details.role = JobRole::Query { owner: None };

    let timeout = config.get(CLIENT_TIMEOUT_KEY).unwrap_or_default();
    let overrides = [
        ("execution.checkpointing.interval", "0 ms"),
        ("restart-strategy.type", "none"),
        // Use this client's timeout, regardless of the cluster's configuration.
        (CLIENT_TIMEOUT_KEY, timeout),
    ];
    for (key, value) in overrides {
        spec.configuration.insert(key.to_owned(), value.to_owned());
    }
    spec
}

/// Derives a job name that distinguishes a query from other jobs.
pub fn query_name(text: &str) -> String {
    let text = hidden(text);
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match words.char_indices().nth(MAX_NAME_CHARS) {
        Some((end, _)) => format!("query: {}…", &words[..end]),
        None => format!("query: {words}"),
    }
}

/// Builds the spec of a materialized table's job.
pub fn table((database, name): &ObjectName, job: &TableJob) -> JobSpec {
    let table = TablePath { database: database.clone(), name: name.clone() };
    let role = JobRole::MaterializedTable { table, is_suspended: false };
    let mut spec = JobSpec {
        name: job.name.clone(),
        kind: JobKind::Sql,
        statements: job.statements.clone(),
        configuration: job_configuration(&job.config),
        details: JobDetails { directory: Some(job.directory.clone()), ..JobDetails::with_role(role) },
        ..JobSpec::default()
    };
    spec.configuration.extend(job.settings.clone());
    spec
}

/// Builds the refresh request that is sent to the cluster.
pub(super) fn refresh_request(name: &ObjectName, job: &TableJob) -> RefreshRequest {
    let wish = match job.wish {
        session::TableJobAction::Create => RefreshAction::Create,
        session::TableJobAction::Alter => RefreshAction::Alter,
        session::TableJobAction::Refresh => RefreshAction::Refresh,
        session::TableJobAction::Suspend => RefreshAction::Suspend,
        session::TableJobAction::Resume => RefreshAction::Resume,
    };
    RefreshRequest { wish, spec: table(name, job), settings: job.settings.clone(), is_exact: false }
}

/// Attaches the request for a plain table's rows to its changed catalog object.
pub(super) fn attach_rows_request(table: &TableName, request: &RowsRequest, object: &mut CatalogObject) {
    let restart =
        |settings| RefreshRequest { wish: RefreshAction::Create, settings, ..RefreshRequest::default() };
    match request {
        RowsRequest::Discard => restart(BTreeMap::new()).attach(object),
        RowsRequest::Restore(path) => {
            restart([(RECOVERY_PATH.to_owned(), path.clone())].into()).attach(object)
        }
        RowsRequest::Rewrite(rewrite) if rewrite.keeps_job(table) => InheritedRows::Retain.attach(object),
        RowsRequest::Rewrite(rewrite) => InheritedRows::Copy { rewrite: json!(rewrite) }.attach(object),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_job_is_named_after_its_text() {
        assert_eq!(query_name("SELECT  a,\n  b FROM t"), "query: SELECT a, b FROM t");
        let long = query_name(&"é".repeat(100));
        assert_eq!((long.chars().count(), long.ends_with("é…")), (88, true));
    }
}
