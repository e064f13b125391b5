//! Recognizes that a stored job or definition is already the one that a project asks for. Performs no I/O.
//!
//! A project may be applied from another directory each time, which matters only if it has a relative path.

use std::borrow::Cow;
use std::collections::BTreeMap;

use streamkeeper_coordination::catalog::CatalogObject;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{
    CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL, is_of_zookeeper_client,
};
use streamkeeper_dataflow::job::max_parallelism;
use streamkeeper_diagnostics::sql_options::options;

use crate::plan_version;
use crate::sealed::open_job;
use crate::spec_details::duration_setting;
use crate::tables::is_materialized;

/// The keys whose removal from a project is a change. A job also gets the other keys of the JobManager that accepts
/// it, such as ports and directories, which differ after a failover.
const JOB_KEY_PREFIXES: &[&str] = &[
    "execution.",
    "job.",
    "jobmanager.adaptive-scheduler.",
    "jobmanager.scheduler",
    "parallelism.",
    "pipeline.",
    "python.",
    "restart-strategy",
    "state.",
    "table.",
];

/// The keys of the client, and those that apply to one start of a job.
const IGNORED_KEY_PREFIXES: &[&str] =
    &["client.", "execution.resnapshot", "execution.state-recovery.", "rest."];

/// Whether the job that is `stored` runs the spec `requested`, which the planner has `resolved`.
pub(crate) fn has_same_version(requested: &JobSpec, resolved: &JobSpec, stored: &JobSpec) -> bool {
    let (Ok(desired), Ok(stored)) = (open_job(resolved), open_job(stored)) else { return false };
    let statements = |spec: &JobSpec| {
        Vec::from_iter(spec.statements.iter().map(|text| without_directory(text).into_owned()))
    };
    let files = |spec: &JobSpec| {
        Vec::from_iter(spec.details.files.iter().flatten().map(|file| (file.kind, file.chunks.clone())))
    };

    let is_moved = desired.details.directory != stored.details.directory
        && desired.statements.iter().any(|text| has_relative_path(text));
    !is_moved
        && statements(&desired) == statements(&stored)
        && files(&desired) == files(&stored)
        && has_same_settings(requested, &desired, &stored)
}

/// Whether two catalog objects have the same definition. Their secrets must be encrypted alike.
pub(crate) fn has_same_definition(desired: &CatalogObject, stored: &CatalogObject) -> bool {
    desired.kind == stored.kind
        && desired.details["database"] == stored.details["database"]
        && match is_materialized(desired) {
            true => without_directory(&desired.statement) == without_directory(&stored.statement),
            false => desired.statement == stored.statement,
        }
}

/// Whether a `stored` job has the settings of the spec `resolved`, apart from those that the cluster adds.
fn has_same_settings(requested: &JobSpec, resolved: &JobSpec, stored: &JobSpec) -> bool {
    let default_interval =
        format!("{} ms", duration_setting(resolved, DEFAULT_CHECKPOINT_INTERVAL).as_millis());
    let is_compared = |(key, value): &(&String, &String)| {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        let is_default = key.as_str() == DEFAULT_CHECKPOINT_INTERVAL
            || key.as_str() == CHECKPOINT_INTERVAL && **value == default_interval;
        let is_added = !requested.configuration.contains_key(*key)
            && (is_derived_setting(key) || !has_prefix(JOB_KEY_PREFIXES));
        !is_default && !is_added && !has_prefix(IGNORED_KEY_PREFIXES) && !is_of_zookeeper_client(key)
    };
    let [resolved, stored] =
        [resolved, stored].map(|spec| BTreeMap::from_iter(spec.configuration.iter().filter(is_compared)));
    resolved == stored
}

/// Whether the cluster derives this setting from a job's state.
pub(crate) fn is_derived_setting(key: &str) -> bool {
    [max_parallelism::KEY, plan_version::CONFIG_KEY].contains(&key)
}

/// The definition of a materialized table without the directory in which it was created.
fn without_directory(statement: &str) -> Cow<'_, str> {
    let option = statement
        .strip_prefix("CREATE MATERIALIZED")
        .and_then(|_| statement.split_once("\n  'directory' = '"));
    match option.and_then(|(before, rest)| Some((before, &rest[rest.find('\n')?..]))) {
        Some((before, after)) => format!("{before}{after}").into(),
        None => statement.into(),
    }
}

/// Whether a statement has an option for a path or a file, with a value that is neither absolute nor a URL.
fn has_relative_path(statement: &str) -> bool {
    options(statement).any(|(name, value)| {
        let is_path = ["path", "file", "warehouse", "location"].iter().any(|word| name.ends_with(word));
        is_path && !value.starts_with('/') && !value.contains(":/")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(directory: &str, path: &str, settings: &[(&str, &str)]) -> JobSpec {
        let mut spec = JobSpec::default();
        spec.details.directory = Some(directory.into());
        spec.statements = vec![
            format!("CREATE TABLE t (n INT)\nWITH (\n  'path' = '{path}'\n)"),
            format!(
                "CREATE MATERIALIZED TABLE m (n INT)\nWITH (\n  'directory' = '{directory}'\n)\nAS SELECT 1"
            ),
        ];
        spec.configuration.extend(settings.iter().map(|(key, value)| (key.to_string(), value.to_string())));
        spec
    }

    fn runs(stored: &JobSpec, requested: &JobSpec) -> bool {
        has_same_version(requested, requested, stored)
    }

    #[test]
    fn directory_matters_only_with_a_relative_path() {
        for (path, is_same) in [("/data", true), ("s3://bucket/data", true), ("data", false)] {
            assert_eq!(runs(&spec("/a", path, &[]), &spec("/b", path, &[])), is_same, "{path}");
        }
    }

    #[test]
    fn removed_setting_is_a_change_unless_the_cluster_adds_it() {
        let settings = [
            ("table.exec.state.ttl", "1 d", false),
            ("jobmanager.rpc.port", "6124", true),
            (CHECKPOINT_INTERVAL, "7 ms", false),
            (max_parallelism::KEY, "256", true),
            ("execution.state-recovery.path", "/savepoint", true),
        ];
        for (key, value, is_same) in settings {
            let stored = spec("/a", "/data", &[(key, value)]);
            assert_eq!(runs(&stored, &spec("/a", "/data", &[])), is_same, "{key}");
        }
    }
}
