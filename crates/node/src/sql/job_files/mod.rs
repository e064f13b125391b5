//! The jars and Python modules that a SQL job carries to the cluster.
//!
//! - `collect`: finds and reads them on the submitter's host; `imports`: the imports of a Python file
//! - `copies`: the local copies from which a process of the cluster plans and runs the job

mod collect;
mod copies;
mod imports;

use std::path::{Path, PathBuf};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_sql_expr::udf::python::{Archive, Requirements};

pub use self::collect::{collect, set_script_directory, uses_files};
pub(super) use self::copies::LocalCopies;

const PYTHON_FILES_KEY: &str = "python.files";
const PYTHON_ARCHIVES_KEY: &str = "python.archives";
const PYTHON_REQUIREMENTS_KEY: &str = "python.requirements";
const JARS_KEY: &str = "pipeline.jars";

/// The directory to which the paths in a spec are relative.
fn base_directory(spec: &JobSpec) -> &Path {
    spec.details.directory.as_deref().unwrap_or(Path::new("."))
}

/// The absolute path of a file that a statement or a configuration value names.
fn resolve_path(name: &str, spec: &JobSpec) -> PathBuf {
    let file = name.strip_prefix("file://").or(name.strip_prefix("file:")).unwrap_or(name);
    let path = base_directory(spec).join(file);
    std::path::absolute(&path).unwrap_or(path)
}

/// The entries of `python.archives`, with absolute paths.
fn configured_archives(spec: &JobSpec) -> Vec<Archive> {
    let list = spec.configuration.get(PYTHON_ARCHIVES_KEY).map_or("", String::as_str);
    let mut archives = Archive::parse_list(list, base_directory(spec));
    for Archive { path, .. } in &mut archives {
        if let Ok(absolute) = std::path::absolute(&path) {
            *path = absolute;
        }
    }
    archives
}

/// The value of `python.requirements`, with absolute paths.
fn configured_requirements(spec: &JobSpec) -> Option<Requirements> {
    Requirements::parse(spec.configuration.get(PYTHON_REQUIREMENTS_KEY)?, base_directory(spec))
}

/// The entries of `pipeline.jars`.
fn configured_jars(spec: &JobSpec) -> Vec<String> {
    streamkeeper_sql::config::separated(spec.configuration.get(JARS_KEY).map_or("", String::as_str), ';')
}
