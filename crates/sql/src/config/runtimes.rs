//! Reads the settings of the code that runs outside the engine: Python and Java UDFs, connector JARs and
//! models.

use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_flink_connectors::JarSettings;
use streamkeeper_sql_expr::models::PredictOptions;
use streamkeeper_sql_expr::udf::{java, python};

use super::keys::{
    ASYNC_CONCURRENCY, ASYNC_RETRIES, ASYNC_RETRY_DELAY, ASYNC_RETRY_STRATEGY, ASYNC_TIMEOUT, JARS,
    JAVA_CATALOGS, JAVA_CONNECTORS, JAVA_EXECUTABLE, JAVA_FLINK_JARS, JAVA_OPTIONS, JAVA_TIMEOUT,
    JOB_PARAMETERS, PREDICT_CONCURRENCY, PREDICT_TIMEOUT, PYTHON_ARCHIVES, PYTHON_EXECUTABLE, PYTHON_FILES,
    PYTHON_PATH, PYTHON_REQUIREMENTS, PYTHON_TIMEOUT,
};
use super::separated;

/// The settings of Python UDFs. The module search path consists of the entries of `python.files` (for a `.py`
/// file, its directory), `base_dir` and the entries of `python.pythonpath`.
pub(crate) fn python_settings(config: &Config, base_dir: &Path) -> python::Settings {
    let files = config.get(PYTHON_FILES).unwrap_or_default().split(',').map(str::trim);
    let search_path = |file: &str| {
        let path = base_dir.join(file.strip_prefix("file://").unwrap_or(file));
        match path.parent() {
            Some(parent) if path.extension().is_some_and(|extension| extension == "py") => parent.to_owned(),
            _ => path,
        }
    };

    let paths = files.filter(|file| !file.is_empty()).map(search_path).chain([base_dir.to_owned()]);
    let installed = config.get(PYTHON_PATH).unwrap_or_default().split(':').filter(|entry| !entry.is_empty());
    let paths = paths.chain(installed.map(|entry| base_dir.join(entry)));
    let or_current_dir = |path: PathBuf| if path.as_os_str().is_empty() { PathBuf::from(".") } else { path };

    python::Settings {
        executable: config.get(PYTHON_EXECUTABLE).unwrap_or("python3").to_owned(),
        paths: paths.map(or_current_dir).collect(),
        timeout: config.duration(PYTHON_TIMEOUT).max(Duration::from_millis(1)),
        parameters: job_parameters(config),
    }
}

/// The entries of `python.archives`.
pub(crate) fn python_archives(config: &Config, base_dir: &Path) -> Vec<python::Archive> {
    python::Archive::parse_list(config.get(PYTHON_ARCHIVES).unwrap_or_default(), base_dir)
}

/// The value of `python.requirements`.
pub(crate) fn python_requirements(config: &Config, base_dir: &Path) -> Option<python::Requirements> {
    python::Requirements::parse(config.get(PYTHON_REQUIREMENTS)?, base_dir)
}

/// The directory for temporary files. This call does not initialize the process's memory settings, so the
/// first job can still configure them.
pub(crate) fn temporary_directory(config: &Config) -> PathBuf {
    if StateMemory::is_configured() {
        StateMemory::of_process().directory().to_owned()
    } else {
        state_memory(config, None).directory().to_owned()
    }
}

/// The entries of `pipeline.global-job-parameters`, as alternating keys and values.
fn job_parameters(config: &Config) -> Vec<String> {
    let parameters = separated(config.get(JOB_PARAMETERS).unwrap_or_default(), ',');
    let pairs = parameters.iter().filter_map(|pair| pair.split_once(':'));
    pairs.flat_map(|(key, value)| [key, value].map(|part| part.trim().to_owned())).collect()
}

/// The settings of Java UDFs. Relative paths are resolved against `base_dir`.
pub fn java_settings(config: &Config, base_dir: &Path) -> java::Settings {
    let text = |key| config.get(key).filter(|text| !text.is_empty());
    let path = |file: &str| {
        base_dir.join(file.strip_prefix("file://").or(file.strip_prefix("file:")).unwrap_or(file))
    };
    let jars = separated(text(JARS).unwrap_or_default(), ';');

    java::Settings {
        executable: text(JAVA_EXECUTABLE).map(str::to_owned),
        options: text(JAVA_OPTIONS).unwrap_or_default().split_whitespace().map(str::to_owned).collect(),
        flink_jars: text(JAVA_FLINK_JARS).map(path),
        jars: jars.iter().map(|jar| path(jar).to_string_lossy().into_owned()).collect(),
        parameters: job_parameters(config),
        timeout: config.duration(JAVA_TIMEOUT).max(Duration::from_millis(1)),
        asynchronous: java::AsyncOptions {
            concurrency: usize::try_from(config.integer(ASYNC_CONCURRENCY)).unwrap_or(1),
            timeout: config.duration(ASYNC_TIMEOUT),
            retries: match config.get(ASYNC_RETRY_STRATEGY) {
                Some(strategy) if strategy.trim().eq_ignore_ascii_case("NO_RETRY") => 0,
                _ => config.integer(ASYNC_RETRIES),
            },
            retry_delay: config.duration(ASYNC_RETRY_DELAY),
        },
    }
}

/// The settings of connector JARs. They are the Java UDF settings, plus the JARs that the session has
/// `added`.
pub(crate) fn jar_connectors(config: &Config, java: &java::Settings, added: &[String]) -> JarSettings {
    // Pass on only the keys that Flink's connectors read. Other keys may have values that Flink cannot parse.
    const FORWARDED_KEYS: [&str; 2] = ["table.local-time-zone", "execution.checkpointing.interval"];
    let configured = java.jars.iter().map(|jar| match std::path::absolute(jar) {
        Ok(path) => path.to_string_lossy().into_owned(),
        Err(_) => jar.clone(),
    });
    let forwarded = FORWARDED_KEYS
        .iter()
        .filter_map(|key| Some(((*key).to_owned(), config.entries().get(*key)?.clone())));

    JarSettings {
        executable: java.executable.clone(),
        options: java.options.clone(),
        flink_jars: java.flink_jars.clone(),
        jars: configured.filter(|jar| !added.contains(jar)).chain(added.iter().cloned()).collect(),
        forced: separated(config.get(JAVA_CONNECTORS).unwrap_or_default(), ';'),
        configuration: forwarded.collect(),
    }
}

/// The catalog types for which a JAR replaces the built-in catalog.
pub(crate) fn jar_catalog_types(config: &Config) -> Vec<String> {
    separated(config.get(JAVA_CATALOGS).unwrap_or_default(), ';')
}

/// The concurrency and timeout of ML_PREDICT requests.
pub(crate) fn predict_options(config: &Config) -> PredictOptions {
    let concurrency = usize::try_from(config.integer(PREDICT_CONCURRENCY)).unwrap_or(1);
    PredictOptions { concurrency, timeout: config.duration(PREDICT_TIMEOUT) }
}
