//! Decides which tables need Flink's JARs, and starts their JVMs.
//!
//! Invariant: a built-in connector is used unless the user forces the JAR, the table's format is not built in,
//! its catalog creates the connector, or a JAR has an `http` connector.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_connector_api::jar::CATALOG_OPTION_PREFIX;
use streamkeeper_connectors::catalog;
use streamkeeper_connectors::registry::all_names;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_jvm::{ACCESS_OPTIONS, Flink, bundled_jar, java_executable};
use streamkeeper_text::did_you_mean;
use streamkeeper_types::ConnectorError;

use crate::http_jar::has_http_factory;
use crate::protocol::{Frame, Payload};
use crate::worker::Worker;

const MAIN_CLASS: &str = "io.streamkeeper.connectors.Main";
/// Default JVM options, which `java.options` can override.
const JVM_OPTIONS: [&str; 5] = [
    "-XX:+UseSerialGC",
    "-Xmn96m",
    "-XX:+ExitOnOutOfMemoryError",
    // Disable the performance counter file, which a killed JVM would leave in /tmp.
    "-XX:-UsePerfData",
    "-Dlog4j2.level=WARN",
];
/// The default maximum heap of a JVM that runs one source, writer or catalog, in MiB.
const HEAP_SHARE_MB: usize = 512;
/// Disables the optimizing compiler in a JVM that only plans or commits. Such a JVM runs too little code to
/// benefit from it.
const SHORT_LIVED_OPTION: &str = "-XX:TieredStopAtLevel=1";
/// The timeout of each request to a planning, committing or catalog JVM, including its startup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// The planning JVM exits after being idle for this long.
const PLANNER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of cached planning responses.
const MAX_CACHED_RESPONSES: usize = 256;
const FORMAT_OPTIONS: [&str; 3] = ["format", "key.format", "value.format"];

/// The name that the built-in HTTP sink shares with the lookup source of Flink's HTTP connector.
const HTTP_CONNECTOR: &str = "http";

/// Whether this process has a connector of this name that needs no JVM, and that adding a JAR does not replace.
pub fn is_built_in(connector: &str) -> bool {
    connector != HTTP_CONNECTOR && all_names().0.contains(&connector)
}

/// A connector, format or catalog type that is not built in.
struct ExternalFactory<'a> {
    kind: &'static str,
    name: &'a str,
    /// The built-in names of the same kind.
    built_in: Vec<&'static str>,
}

impl<'a> ExternalFactory<'a> {
    fn of_table(options: &'a BTreeMap<String, String>) -> Option<Self> {
        let (connectors, formats) = all_names();
        let format = |key: &&str| Self::unless_built_in("format", options.get(*key)?, &formats);
        Self::unless_built_in("connector", options.get("connector")?, &connectors)
            .or_else(|| FORMAT_OPTIONS.iter().find_map(format))
    }

    fn of_catalog(options: &'a BTreeMap<String, String>) -> Option<Self> {
        Self::unless_built_in("catalog type", options.get("type")?, &catalog::BUILT_IN_TYPES)
    }

    fn unless_built_in(kind: &'static str, name: &'a str, built_in: &[&'static str]) -> Option<Self> {
        if built_in.contains(&name) {
            return None;
        }
        Some(Self { kind, name, built_in: built_in.to_vec() })
    }

    fn correction(&self) -> Option<String> {
        did_you_mean(self.name, self.built_in.iter().copied())
    }
}

/// How JVMs are started, and where they find connectors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JarSettings {
    /// The JVM executable (`java.executable`).
    pub executable: Option<String>,
    /// Additional JVM options (`java.options`).
    pub options: Vec<String>,
    /// The directory with Flink's JARs (`java.flink-jars`).
    pub flink_jars: Option<PathBuf>,
    /// The JARs of `ADD JAR` and `pipeline.jars`.
    pub jars: Vec<String>,
    /// The connectors for which Flink's JAR replaces the built-in one.
    pub forced: Vec<String>,
    /// The session settings that are passed to connectors.
    pub configuration: BTreeMap<String, String>,
}

/// The connector JARs of one session configuration.
#[derive(Default)]
pub struct JarConnectors {
    settings: JarSettings,
    class_path: OnceLock<OsString>,
    has_http_jar: OnceLock<bool>,
    planner: Arc<Mutex<Planner>>,
    shared_jvms: Mutex<HashMap<SharedJvmKey, Weak<Mutex<Worker>>>>,
    is_used: AtomicBool,
}

/// Writers with the same key share a JVM. A restarted writer gets a new one, without stale caches or stuck
/// threads.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct SharedJvmKey {
    pub(crate) chain_id: String,
    pub(crate) attempt: usize,
    /// The maximum heap, as a multiple of the default.
    pub(crate) heap_shares: usize,
}

/// The JVM that answers planning requests, and its cached responses.
#[derive(Default)]
struct Planner {
    /// The JVM, and when it last responded.
    worker: Option<(Worker, Instant)>,
    /// The cached responses, by request tag and payload.
    responses: HashMap<(u8, Vec<u8>), Frame>,
}

/// Omits the cached requests, which contain secrets.
impl std::fmt::Debug for JarConnectors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JarConnectors").field("jars", &self.settings.jars).finish_non_exhaustive()
    }
}

impl JarConnectors {
    /// Creates the connectors. No JVM is started until a table needs one.
    pub fn new(settings: JarSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// The settings with which the connectors were created.
    pub fn settings(&self) -> &JarSettings {
        &self.settings
    }

    /// Whether a statement has used a table of a JAR, so that its job needs the JARs.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Whether any JARs are configured, in which a connector, format or catalog could be found.
    pub(crate) fn has_jars(&self) -> bool {
        let has_home = || std::env::var_os("FLINK_HOME").is_some_and(|home| !home.is_empty());
        !self.settings.jars.is_empty() || self.settings.flink_jars.is_some() || has_home()
    }

    /// The reason why a table with these options needs a JVM, or `None` if it needs none.
    pub fn reason(&self, options: &BTreeMap<String, String>) -> Option<String> {
        if let Some(kind) = options.get(&format!("{CATALOG_OPTION_PREFIX}type")) {
            return Some(format!("its '{kind}' catalog creates the connector"));
        }

        let connector = options.get("connector")?;
        if self.settings.forced.contains(connector) {
            return Some(format!("connector '{connector}' is listed in 'java.connectors'"));
        }

        if !self.has_jars() {
            return None;
        }

        let has_sink_option = || options.keys().any(|name| name.starts_with("http.sink."));
        if connector == HTTP_CONNECTOR && !has_sink_option() && self.has_http_jar() {
            return Some(
                "a JAR has an 'http' connector, and the table sets no 'http.sink.' option".to_owned(),
            );
        }

        let factory = ExternalFactory::of_table(options)?;
        if self.is_misspelled(&factory) {
            return None;
        }
        Some(format!("{} '{}' is not built in", factory.kind, factory.name))
    }

    fn has_http_jar(&self) -> bool {
        *self.has_http_jar.get_or_init(|| {
            let of_flink = self.class_path().ok().into_iter().flat_map(std::env::split_paths);
            let mut jars = self.settings.jars.iter().map(PathBuf::from).chain(of_flink);
            jars.any(|jar| has_http_factory(&jar))
        })
    }

    /// Whether a catalog with these options is looked up in the JARs.
    pub fn provides_catalog(&self, options: &BTreeMap<String, String>) -> bool {
        self.has_jars()
            && catalog::needs_jar(options)
            && !ExternalFactory::of_catalog(options).is_some_and(|factory| self.is_misspelled(&factory))
    }

    /// Whether a name resembles a built-in one, while the user has added no JAR, and those of Flink cannot be
    /// searched. The error then corrects the name, instead of asking for an installation.
    fn is_misspelled(&self, factory: &ExternalFactory<'_>) -> bool {
        factory.correction().is_some() && self.settings.jars.is_empty() && self.class_path().is_err()
    }

    /// Adds the built-in alternatives to the error of a table that the JARs could not provide.
    pub(crate) fn table_error(&self, options: &BTreeMap<String, String>, error: String) -> ConnectorError {
        self.with_alternatives(ExternalFactory::of_table(options), error)
    }

    /// Adds the built-in alternatives to the error of a catalog that the JARs could not provide.
    pub fn catalog_error(&self, options: &BTreeMap<String, String>, error: String) -> ConnectorError {
        self.with_alternatives(ExternalFactory::of_catalog(options), error)
    }

    fn with_alternatives(&self, factory: Option<ExternalFactory<'_>>, error: String) -> ConnectorError {
        let Some(factory) = factory else { return ConnectorError::invalid(error) };
        let ExternalFactory { kind, name, built_in } = &factory;
        ConnectorError::invalid(match factory.correction() {
            Some(correction) => format!("{kind} '{name}' is not built in.{correction} Otherwise: {error}"),
            None if self.class_path().is_err() => {
                format!("{error}. The built-in {kind}s are: {}", built_in.join(", "))
            }
            None => error,
        })
    }

    /// Sends a request to the planning JVM, unless its response is cached.
    pub(crate) fn call_planner(
        &self,
        options: &BTreeMap<String, String>,
        tag: u8,
        payload: &Payload,
    ) -> OperatorResult<Frame> {
        self.is_used.store(true, Ordering::Relaxed);

        let mut planner = self.planner.lock();
        let key = (tag, payload.0.clone());
        if let Some(response) = planner.responses.get(&key) {
            return Ok(response.clone());
        }

        let result = self.request(&mut planner, options, tag, payload)?;
        if planner.responses.len() >= MAX_CACHED_RESPONSES {
            planner.responses.clear();
        }
        result.inspect(|response| drop(planner.responses.insert(key, response.clone())))
    }

    /// Sends a request with side effects to the planning JVM, which saves the start of a JVM for each
    /// request.
    pub(crate) fn call_uncached(
        &self,
        options: &BTreeMap<String, String>,
        tag: u8,
        payload: &Payload,
    ) -> OperatorResult<Frame> {
        self.request(&mut self.planner.lock(), options, tag, payload)?
    }

    /// Starts the planning JVM if necessary, and returns the result of [`Worker::request`].
    fn request(
        &self,
        planner: &mut Planner,
        options: &BTreeMap<String, String>,
        tag: u8,
        payload: &Payload,
    ) -> OperatorResult<OperatorResult<Frame>> {
        let mut worker = match planner.worker.take().filter(|(worker, _)| !worker.has_failed()) {
            Some((worker, _)) => worker,
            None => {
                let planner = Arc::downgrade(&self.planner);
                let thread = std::thread::Builder::new().name("jvm-idle".into());
                let started = thread.spawn(move || stop_when_idle(&planner));
                started.map_err(|error| OperatorError::io("cannot start a thread", &error))?;
                self.start_short_lived()?
            }
        };

        worker.secrets.add(options);
        let result = worker.request(tag, payload)?;
        planner.worker = Some((worker, Instant::now()));
        Ok(result)
    }

    /// Adds a worker to the JVM with this key, and starts that JVM unless it is running.
    pub(crate) fn join_shared(&self, key: SharedJvmKey, waker: Arc<Signal>) -> OperatorResult<Worker> {
        let mut jvms = self.shared_jvms.lock();
        if let Some(owner) = jvms.get(&key).and_then(Weak::upgrade) {
            return Ok(Worker::in_jvm_of(owner, waker));
        }

        let owner = Arc::new(Mutex::new(self.spawn(key.heap_shares, &[], None)?));
        jvms.retain(|_, jvm| jvm.strong_count() > 0);
        jvms.insert(key, Arc::downgrade(&owner));
        Ok(Worker::in_jvm_of(owner, waker))
    }

    /// Starts a JVM for a task. `waker` is notified of each frame from the JVM.
    pub(crate) fn start(&self, waker: Option<Arc<Signal>>) -> OperatorResult<Worker> {
        self.spawn(1, &[], waker)
    }

    /// Starts a JVM for a task that needs `heap_shares` times the default heap.
    pub(crate) fn start_with_heap(&self, heap_shares: usize, waker: Arc<Signal>) -> OperatorResult<Worker> {
        self.spawn(heap_shares, &[], Some(waker))
    }

    /// Starts a JVM for a few requests outside any task.
    pub(crate) fn start_short_lived(&self) -> OperatorResult<Worker> {
        let mut worker = self.spawn(1, &[SHORT_LIVED_OPTION], None)?;
        worker.timeout = Some(REQUEST_TIMEOUT);
        Ok(worker)
    }

    fn spawn(
        &self,
        heap_shares: usize,
        extra_options: &[&str],
        waker: Option<Arc<Signal>>,
    ) -> OperatorResult<Worker> {
        let JarSettings { executable, options, jars, .. } = &self.settings;
        let executable = java_executable(executable.as_deref());
        let mut command = Command::new(&executable);
        command.arg(format!("-Xmx{}m", heap_shares * HEAP_SHARE_MB));
        command.args(JVM_OPTIONS).args(ACCESS_OPTIONS).args(extra_options).args(options);
        command.arg("-cp").arg(self.class_path().map_err(OperatorError::recoverable)?);
        // Use a separate process group, so that Ctrl-C does not reach the JVM. The signal cancels the query,
        // which then closes its connectors.
        command.arg(MAIN_CLASS).args(jars).process_group(0);
        Worker::start(command, waker).map_err(|error| {
            OperatorError::recoverable(format!(
                "cannot start Java with `{}`: {error}. Connector JARs need a JRE, 11 or later; set JAVA_HOME \
                 or 'java.executable' to its location",
                executable.display()
            ))
        })
    }

    fn class_path(&self) -> Result<&OsString, String> {
        if let Some(cached) = self.class_path.get() {
            return Ok(cached);
        }
        let flink = Flink::find(self.settings.flink_jars.as_deref())?;
        if !flink.is_at_least(1, 20) {
            let version = flink.version();
            let lib = flink.lib().display();
            return Err(format!("connector JARs need Flink 1.20 or later, but {lib} has {version}"));
        }
        let entries = [bundled_jar("connector-host")?].into_iter().chain(flink.class_path());
        let joined = std::env::join_paths(entries)
            .map_err(|error| format!("cannot put Flink's JARs on a class path: {error}"))?;
        Ok(self.class_path.get_or_init(|| joined))
    }
}

fn stop_when_idle(planner: &Weak<Mutex<Planner>>) {
    loop {
        std::thread::sleep(PLANNER_IDLE_TIMEOUT / 2);
        let Some(planner) = planner.upgrade() else { return };
        let worker = &mut planner.lock().worker;
        worker.take_if(|(_, last_used)| last_used.elapsed() >= PLANNER_IDLE_TIMEOUT);
        if worker.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_connectors_are_preferred_to_jars_unless_overridden() {
        let settings = JarSettings {
            jars: vec!["a.jar".into()],
            forced: vec!["datagen".into()],
            ..JarSettings::default()
        };
        let connectors = JarConnectors::new(settings);
        let reason = |connector: &str, format: &str| {
            let options = [("connector", connector), ("value.format", format)];
            connectors.reason(&options.map(|(key, value)| (key.to_owned(), value.to_owned())).into())
        };
        assert_eq!(reason("filesystem", "json"), None);
        assert_eq!(reason("filesystem", "orc").unwrap(), "format 'orc' is not built in");
        assert_eq!(reason("mongodb", "json").unwrap(), "connector 'mongodb' is not built in");
        assert!(reason("datagen", "json").unwrap().contains("java.connectors"));
        assert_eq!(connectors.reason(&BTreeMap::new()), None);
    }
}
