//! Starts a cluster process: a JobManager, a TaskManager, or both with an embedded ZooKeeper server. The
//! caller supplies the planner for its jobs.

use std::io::ErrorKind;
use std::io::Write;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster::alerts::{AlertOptions, Alerts};
use streamkeeper_cluster::config::{ClusterConfig, HA_TYPE, hosts_secret, restrict_secret_references};
use streamkeeper_cluster::peer::tls::RestTls;
use streamkeeper_cluster::rest::{
    GatewayLimits, KeeperMetrics, RestListener, RestOptions, RestServer, SecurityContext,
};
use streamkeeper_cluster::{
    JobManager, JobManagerHandle, JobManagerOptions, Planner, TaskManager, TaskManagerOptions,
};
use streamkeeper_cluster_access::Authenticator;
use streamkeeper_cluster_common::error::Error as ClusterError;
use streamkeeper_cluster_common::logs::{JobOutputFiles, LogFiles, LogNameLease, RotatingFile};
use streamkeeper_cluster_common::process_warning::ProcessWarning;
use streamkeeper_cluster_network::{NetworkEnvironment, NetworkSettings, SUBTASKS_PER_LANE};
use streamkeeper_coordination::config::secret::Plain;
use streamkeeper_dataflow::base::print;
use streamkeeper_dataflow::config::{Config, ZOOKEEPER_QUORUM, is_of_jvm, state_memory};
use streamkeeper_diagnostics::{relay_warning, warn};
use streamkeeper_files::private;
use streamkeeper_keeper::metrics::{self, prometheus};
use streamkeeper_keeper::server::Keeper;
use streamkeeper_kerberos::settings::Settings as KerberosSettings;

use crate::credentials::{self, Port};
use crate::exposure_warnings::{self, InternalPort};
use crate::flink_neighbor::FlinkNeighborCheck;
use crate::host_keeper::{self, EnsembleCredentials, HostKeeper};
use crate::hosts::Hosts;
use crate::znode_acls::{self, ZnodeOwner};
use crate::{logging, secret_key, signals};

/// How long a TaskManager tries to connect to another one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The default log directory of JobManagers and TaskManagers, relative to the current directory.
/// `env.log.dir` overrides it.
const LOG_DIRECTORY: &str = "streamkeeper-log";

/// Why a process cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error("{0}")]
    Configuration(String),
    /// A required resource is unavailable.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    pub(crate) fn configuration(reason: impl std::fmt::Display) -> Self {
        Self::Configuration(reason.to_string())
    }

    pub(crate) fn failed(reason: impl std::fmt::Display) -> Self {
        Self::Failed(reason.to_string())
    }
}

/// Creates a process's planner from its configuration. The `bool` is true if the process is a JobManager.
pub type PlannerFactory<'a> = &'a dyn Fn(&Config, bool) -> Arc<dyn Planner>;

/// A cluster process. It runs until it is stopped.
pub struct ClusterProcess {
    config: Config,
    announcement: String,
    job_manager: Option<JobManagerRole>,
    worker: Option<TaskManagerRole>,
    keeper: Option<HostKeeper>,
    _logs: LogDestination,
}

/// A JobManager, with its REST API.
struct JobManagerRole {
    job_manager: JobManager,
    rest: RestServer,
    flink_check: FlinkNeighborCheck,
}

/// Logs in to Kerberos with the configured keytab, so that an invalid keytab stops the process at startup.
fn verify_kerberos_login(config: &Config) -> Result<(), Error> {
    let settings = KerberosSettings::new(config.zookeeper_client_entries());
    if let Some(path) = settings.krb5_conf()
        && !std::env::var("KRB5_CONFIG").is_ok_and(|current| current == path)
    {
        warn!(
            NoEffect,
            "the Kerberos library does not use {path}: start this program with KRB5_CONFIG={path}"
        );
    }

    let login = settings.login().map_err(Error::configuration)?;
    match login.filter(|login| login.keytab.is_some()).map(|login| login.verify_client()) {
        Some(Err(error)) if error.is_transient() => warn!(Retry, "{error}"),
        Some(Err(error)) => return Err(Error::configuration(error)),
        Some(Ok(())) | None => {}
    }
    Ok(())
}

/// Logs once which JVM settings are ignored.
fn warn_about_jvm_options(config: &Config) {
    let ignored: Vec<&str> =
        config.entries().keys().map(String::as_str).filter(|key| is_of_jvm(key)).collect();
    if !ignored.is_empty() {
        warn!(NoEffect, "ignoring JVM options, because there is no JVM: {}", ignored.join(", "));
    }
}

impl ClusterProcess {
    /// Starts a JobManager with its REST API.
    ///
    /// # Errors
    /// When the configuration is incomplete, or a port cannot be bound.
    pub fn job_manager(config: &Config, planner: PlannerFactory<'_>) -> Result<Self, Error> {
        credentials::require(config, &[Port::Rest, Port::Rpc])?;
        let logs = LogDestination::open(config, "jobmanager", Path::new(LOG_DIRECTORY))?;
        warn_about_jvm_options(config);
        verify_kerberos_login(config)?;
        restrict_secret_references(config);
        let warnings = Vec::from_iter(secret_key::init_from_config(config)?);
        exposure_warnings::log_all(logs.permissions_warning(config, None));

        let coordinator = start_job_manager(config, None, None, &logs, warnings, planner)?;
        let announcement = format!(
            "jobmanager {}; REST API on {}",
            coordinator.job_manager.handle().id(),
            coordinator.rest.url()
        );

        let job_manager = Some(coordinator);
        Ok(Self {
            config: config.clone(),
            announcement,
            job_manager,
            worker: None,
            keeper: None,
            _logs: logs,
        })
    }

    /// Starts a TaskManager.
    ///
    /// # Errors
    /// As [`Self::job_manager`].
    pub fn task_manager(config: &Config, planner: PlannerFactory<'_>) -> Result<Self, Error> {
        credentials::require(config, &[Port::Exchange])?;
        let logs = LogDestination::open(config, "taskmanager", Path::new(LOG_DIRECTORY))?;
        warn_about_jvm_options(config);
        verify_kerberos_login(config)?;
        restrict_secret_references(config);
        let warnings = Vec::from_iter(secret_key::init_from_config(config)?);
        let worker = start_task_manager(config, None, &logs, warnings, planner)?;
        let announcement = format!(
            "taskmanager {}; {} slots; exchange on {}",
            worker.task_manager.id(),
            worker.slots,
            worker.exchange.address()
        );
        Ok(Self {
            config: config.clone(),
            announcement,
            job_manager: None,
            worker: Some(worker),
            keeper: None,
            _logs: logs,
        })
    }

    /// Starts a whole cluster in this process, with its data in `directory`. It includes a keeper on the
    /// given port, unless an external ZooKeeper is configured.
    ///
    /// # Errors
    /// As [`Self::job_manager`].
    pub fn standalone(
        config: Config,
        directory: &Path,
        zookeeper_port: u16,
        planner: PlannerFactory<'_>,
    ) -> Result<Self, Error> {
        Self::start_standalone(config, directory, zookeeper_port, None, planner)
    }

    /// Starts one host of a multi-host cluster. Like [`Self::standalone`], but the keeper joins an ensemble.
    /// All hosts must share the configured checkpoint directory.
    ///
    /// # Errors
    /// As [`Self::job_manager`].
    pub fn on_hosts(
        mut config: Config,
        directory: &Path,
        zookeeper_port: u16,
        hosts: &Hosts,
        planner: PlannerFactory<'_>,
    ) -> Result<Self, Error> {
        hosts.configure(&mut config)?;
        Self::start_standalone(config, directory, zookeeper_port, Some(hosts), planner)
    }

    fn start_standalone(
        mut config: Config,
        directory: &Path,
        zookeeper_port: u16,
        hosts: Option<&Hosts>,
        planner: PlannerFactory<'_>,
    ) -> Result<Self, Error> {
        let directory = std::path::absolute(directory)
            .map_err(|e| Error::configuration(format!("--data-dir {}: {e}", directory.display())))?;
        let logs = LogDestination::open(&config, "standalone", &directory.join("log"))?;
        warn_about_jvm_options(&config);
        verify_kerberos_login(&config)?;
        restrict_secret_references(&config);

        let mut keeper_note = String::new();
        let mut warnings = Vec::new();
        let keeper = match ClusterConfig::new(config.clone()).quorum() {
            Some(_) => {
                credentials::require(&config, &Port::ALL)?;
                warnings.extend(secret_key::init_from_config(&config)?);
                None
            }
            None => {
                let data_dir_error =
                    |error| Error::configuration(format!("--data-dir {}: {error}", directory.display()));
                private::create_dir_all(&directory).map_err(data_dir_error)?;
                credentials::generate_if_needed(&mut config, &directory, hosts.is_some())?;
                let shared_secret = hosts_secret(&config).map_err(Error::configuration)?;
                if let Some(hosts) = hosts {
                    warnings.extend(exposure_warnings::for_ensemble(&hosts.bind(), shared_secret.is_some()));
                    if shared_secret.is_none() {
                        warnings.extend(secret_key::init_from_config(&config)?);
                    }
                }

                // Start the keeper first, because it gives this process exclusive use of the data directory.
                let keeper = start_keeper(&config, &directory, zookeeper_port, hosts, shared_secret.clone())?;
                secret_key::init_from_directory(&directory, shared_secret.as_ref(), hosts.is_none())?;
                let has_explicit_credentials = znode_acls::is_configured_explicitly(&config);
                let uses_credentials =
                    hosts.is_none() && znode_acls::configure_credentials(&mut config, &directory)?;
                // Also manage ACLs without credentials, so that a cluster that no longer authenticates
                // reopens the znodes that it had protected.
                let manages_acls = uses_credentials || shared_secret.is_some() || !has_explicit_credentials;

                let address = keeper
                    .keeper
                    .client_address()
                    .ok_or_else(|| Error::failed("the keeper has no client port"))?;
                let quorum = hosts.map_or_else(|| address.to_string(), |hosts| hosts.quorum(address.port()));
                config.set(ZOOKEEPER_QUORUM, &quorum).map_err(Error::failed)?;
                config.set(HA_TYPE, "zookeeper").map_err(Error::failed)?;
                config.reset_zookeeper_client();

                if manages_acls {
                    let server = hosts
                        .map_or_else(|| address.to_string(), |hosts| hosts.keeper_address(address.port()));
                    let owner = ZnodeOwner::new(&config, server, keeper.superuser_credentials.clone())?;
                    match hosts {
                        None => owner.apply_acl(&keeper.liveness_token)?,
                        Some(_) => owner.apply_acl_later(Arc::downgrade(&keeper.liveness_token))?,
                    }
                }
                keeper_note = format!("; ZooKeeper on {address}");
                Some(keeper)
            }
        };

        // Default to the data directory for checkpoints only on a single host, because other hosts could not
        // read them there.
        let own_directory = hosts.is_none().then_some(&*directory);
        let coordinator = start_job_manager(
            &config,
            own_directory,
            keeper.as_ref().map(|host_keeper| &host_keeper.keeper),
            &logs,
            warnings,
            planner,
        )?;
        let worker = start_task_manager(&config, Some(&directory), &logs, Vec::new(), planner)?;

        let announcement = format!(
            "standalone: data in {}; REST API on {}{keeper_note}; {} slots",
            directory.display(),
            coordinator.rest.url(),
            worker.slots
        );
        let job_manager = Some(coordinator);
        Ok(Self { config, announcement, job_manager, worker: Some(worker), keeper, _logs: logs })
    }

    /// A one-line description of the process's role and addresses.
    pub fn announcement(&self) -> &str {
        &self.announcement
    }

    /// The effective configuration, including values found at startup such as the keeper's address.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The URL of a JobManager's REST API.
    pub fn rest_url(&self) -> Option<String> {
        self.job_manager.as_ref().map(|coordinator| coordinator.rest.url())
    }

    /// The client handle, if this process is a JobManager.
    pub fn handle(&self) -> Option<JobManagerHandle> {
        self.job_manager.as_ref().map(|coordinator| coordinator.job_manager.handle())
    }

    /// The REST API's security context, if this process is a JobManager.
    pub fn security(&self) -> Option<&SecurityContext> {
        self.job_manager.as_ref().map(|coordinator| coordinator.rest.security())
    }

    /// Leaves the cluster. After SIGTERM, the process's TaskManager is drained first.
    ///
    /// # Errors
    /// When the keeper cannot persist its data, or the process has stopped because Flink uses its ZooKeeper
    /// path.
    pub fn stop(self) -> Result<(), Error> {
        let timeout = ClusterConfig::new(self.config).drain_timeout();
        if let Some(worker) = &self.worker
            && signals::should_drain()
            && !timeout.is_zero()
        {
            worker.task_manager.drain(timeout, || !signals::should_drain());
        }

        // Stop the JobManager first. Otherwise it would see this process's TaskManager leave, and fail the
        // jobs that have no restart strategy.
        let mut conflict = None;
        if let Some(JobManagerRole { job_manager, rest, flink_check }) = self.job_manager {
            conflict = flink_check.conflict();
            drop(flink_check);
            drop(rest);
            job_manager.stop();
        }
        if let Some(worker) = self.worker {
            worker.task_manager.stop();
        }
        if let Some(HostKeeper { keeper, liveness_token, .. }) = self.keeper {
            drop(liveness_token);
            keeper.stop().map_err(Error::failed)?;
        }
        conflict.map_or(Ok(()), |message| Err(Error::configuration(message)))
    }
}

fn start_keeper(
    config: &Config,
    directory: &Path,
    port: u16,
    hosts: Option<&Hosts>,
    shared_secret: Option<Plain>,
) -> Result<HostKeeper, Error> {
    let data_dir = directory.join("zookeeper");
    let pairs = [
        ("dataDir", data_dir.display().to_string()),
        ("clientPort", port.to_string()),
        ("clientPortAddress", hosts.map_or_else(|| "127.0.0.1".into(), Hosts::bind)),
        ("admin.enableServer", "false".into()),
        // Disable the per-address limit, because all processes of a cluster may be on this machine.
        ("maxClientCnxns", "0".into()),
        // Leave file descriptors for the rest of the process.
        ("maxCnxns", "4000".into()),
    ];
    let mut pairs = pairs.map(|(key, value)| (key.to_owned(), value)).to_vec();

    if let Some(hosts) = hosts {
        let tls = ClusterConfig::new(config.clone()).tls().map_err(Error::configuration)?;
        let client_logins = credentials::keeper_logins(config)?;
        let credentials = shared_secret.map(|secret| EnsembleCredentials { secret, tls, client_logins });
        return host_keeper::start(&data_dir, pairs, hosts, credentials);
    }

    let (superuser_credentials, digest) = host_keeper::generate_superuser()?;
    pairs.push(digest);
    let (config, warnings) =
        streamkeeper_keeper::config::Config::from_sources(None, pairs).map_err(Error::configuration)?;
    for warning in &warnings {
        relay_warning!("{warning}");
    }
    let keeper = Keeper::from_config(&config, "").map_err(|error| {
        Error::failed(format!(
            "{error}; choose another port with --zookeeper-port, or another server with \
         high-availability.zookeeper.quorum"
        ))
    })?;
    Ok(HostKeeper { keeper, liveness_token: Arc::default(), superuser_credentials })
}

fn start_job_manager(
    config: &Config,
    data_dir: Option<&Path>,
    keeper: Option<&Keeper>,
    logs: &LogDestination,
    warnings: Vec<ProcessWarning>,
    planner: PlannerFactory<'_>,
) -> Result<JobManagerRole, Error> {
    credentials::admit_tables(config)?;
    let cluster = ClusterConfig::new(config.clone());
    let checkpoints = cluster.checkpoint_directory().or_else(|| Some(data_dir?.join("checkpoints")));
    let Some(checkpoints) = checkpoints else {
        return Err(Error::configuration(
            "set execution.checkpointing.dir (or high-availability.storageDir) to a directory that \
             all processes of the cluster can access",
        ));
    };
    let checkpoints = streamkeeper_files::path::absolute(&checkpoints).map_err(|e| {
        Error::configuration(format!("execution.checkpointing.dir {}: {e}", checkpoints.display()))
    })?;

    let rest_tls = cluster.rest_server_tls().map_err(Error::configuration)?;
    let tls = rest_tls.as_ref().map(RestTls::new).transpose().map_err(Error::configuration)?;
    let access = match cluster.admin_login().map_err(Error::configuration)? {
        Some(login) => Authenticator::for_administrator(login.expose()).map(Some),
        None => Authenticator::new(cluster.access()),
    };
    let access = access.map_err(Error::configuration)?.map(Arc::new);
    let mut rest = RestListener::bind_first(&cluster.rest_bind()).map_err(Error::failed)?;
    for addresses in cluster.prometheus_binds() {
        rest.add_prometheus_reporter(&addresses);
    }
    let internal_tls = cluster.process_tls().map_err(Error::configuration)?;
    let rpc_host = config.get("jobmanager.bind-host").unwrap_or_default();
    let zookeeper = cluster.zookeeper().map_err(Error::configuration)?;

    // With an embedded keeper, the cluster sets the ACLs itself.
    let is_open = keeper.is_none() && matches!(zookeeper.access, streamkeeper_zookeeper::Access::Open);
    let bypasses_login = is_open && cluster.has_rest_login();
    if bypasses_login {
        credentials::require_choice_of_open_znodes(config, &zookeeper.quorum)?;
    }
    let own_warnings = [
        exposure_warnings::for_rest_api(rest.address(), tls.is_some(), cluster.has_rest_login()),
        exposure_warnings::for_internal_port(InternalPort::Rpc, rpc_host, internal_tls.is_some()),
        exposure_warnings::for_open_znodes(&zookeeper.quorum, bypasses_login),
    ];
    let warnings = exposure_warnings::log_all(own_warnings.into_iter().flatten().chain(warnings));

    let stores = internal_tls.iter().chain(&rest_tls).flat_map(|tls| [&tls.key_store, &tls.trust_store]);
    let files = stores.flatten().filter(|store| store.content.is_none()).map(|store| store.location.clone());
    let rest_address = format!("{}:{}", cluster.rest_host(), rest.address().port());
    let alert_options = AlertOptions {
        certificates: files.collect(),
        checkpoints: Some(checkpoints.clone()),
        page: rest_address.clone(),
        tls: tls.clone(),
    };

    let options = JobManagerOptions {
        bind: cluster.rpc_bind(),
        host: cluster.rpc_host(),
        rest_address,
        heartbeat: cluster.heartbeat(),
        tls: internal_tls,
        has_login: cluster.has_rest_login(),
        stabilization: cluster.stabilization(),
        gc_interval: cluster.gc_interval(),
        journal: logs.0.as_ref().map(|lease| cluster.journal(lease.file("events.jsonl"))),
        ..JobManagerOptions::new(
            "jobmanager",
            cluster.layout().map_err(Error::configuration)?,
            zookeeper,
            checkpoints.clone(),
        )
    };

    let planner = planner(config, true);
    let console = planner.sql().map(|sql| sql.console());
    let job_manager = JobManager::start_with(options, cluster.placement(), planner).map_err(Error::failed)?;
    let alerts = Alerts::start(job_manager.handle(), alert_options).map_err(Error::failed)?;

    let (sessions, idleness) = cluster.gateway_limits();
    let rest_options = RestOptions {
        configuration: config.entries().clone(),
        log_files: logs.files(),
        alerts: Some(alerts),
        tls,
        access,
        audit: cluster.audit_log(logs.0.as_ref().map(|lease| lease.file("audit.jsonl"))),
        warnings,
        console,
        gateway: GatewayLimits { sessions, idleness },
        checkpoints: Some(checkpoints),
        savepoints: config.job().savepoint_directory.or_else(|| Some(data_dir?.join("savepoints"))),
        keeper_metrics: keeper.map(|keeper| {
            let core = keeper.core().clone();
            // Report no metrics once the keeper has stopped.
            KeeperMetrics::new(move || core.ask(|core| prometheus(&metrics::of(core))).unwrap_or_default())
        }),
        ..RestOptions::default()
    };
    let rest = rest.serve(job_manager.handle(), rest_options).map_err(Error::failed)?;
    let flink_check =
        FlinkNeighborCheck::start(job_manager.handle().cluster().clone()).map_err(Error::failed)?;
    Ok(JobManagerRole { job_manager, rest, flink_check })
}

/// The location of the process's log file, which is written in addition to standard error. Job output is
/// written to the same location.
struct LogDestination(Option<LogNameLease>);

impl LogDestination {
    /// Starts logging to a file, unless that is disabled. An unusable default directory is not an error.
    fn open(config: &Config, kind: &str, default: &Path) -> Result<Self, Error> {
        let cluster = ClusterConfig::new(config.clone());
        logging::set_json(cluster.log_json());
        let configured = cluster.log_directory();
        let directory = match &configured {
            Some(None) => return Ok(Self(None)),
            Some(Some(directory)) => directory.as_path(),
            None => default,
        };

        let (max_bytes, max_files) = cluster.log_size();
        let opened = LogNameLease::take(directory, kind).and_then(|lease| {
            let out = Mutex::new(RotatingFile::open(&lease.file("out"), max_bytes, max_files)?);
            logging::to_file(RotatingFile::open(&lease.file("log"), max_bytes, max_files)?);
            let job_output = Mutex::new(JobOutputFiles::new(lease.clone()));
            print::copy_to(move |job, lines| {
                // If the append fails, the lines still go to standard output.
                let _ = out.lock().append(lines);
                if !job.is_empty() {
                    let _ = job_output.lock().append(job, lines);
                }
            });
            Ok(lease)
        });

        match opened {
            Ok(lease) => Ok(Self(Some(lease))),
            Err(error) if configured.is_none() => {
                warn!(
                    NoEffect,
                    "cannot create a log file in {}: {error}; set env.log.dir to another directory",
                    directory.display()
                );
                Ok(Self(None))
            }
            Err(error) => Err(Error::configuration(format!("env.log.dir {}: {error}", directory.display()))),
        }
    }

    /// The permissions warning for the log directory, a local checkpoint directory, and `data_dir`.
    fn permissions_warning(&self, config: &Config, data_dir: Option<&Path>) -> Option<ProcessWarning> {
        let logs = self.0.as_ref().map(|lease| lease.file("log"));
        let checkpoints = ClusterConfig::new(config.clone()).checkpoint_directory();
        let checkpoints = checkpoints.filter(|path| !streamkeeper_files::path::is_remote(path));
        let directories = [logs.as_deref().and_then(Path::parent), checkpoints.as_deref(), data_dir];
        exposure_warnings::for_directories(&directories.into_iter().flatten().collect::<Vec<_>>())
    }

    fn files(&self) -> Option<LogFiles> {
        self.0.as_ref().map(LogNameLease::files)
    }
}

/// A TaskManager, with its data exchange and runtime.
struct TaskManagerRole {
    task_manager: TaskManager,
    slots: usize,
    exchange: Arc<NetworkEnvironment>,
    _runtime: tokio::runtime::Runtime,
}

fn start_task_manager(
    config: &Config,
    data_dir: Option<&Path>,
    logs: &LogDestination,
    warnings: Vec<ProcessWarning>,
    planner: PlannerFactory<'_>,
) -> Result<TaskManagerRole, Error> {
    credentials::admit_tables(config)?;
    let cluster = ClusterConfig::new(config.clone());
    let memory = state_memory(config, data_dir.map(Path::to_owned));
    let host_options = cluster.host_options(memory.directory());
    memory.configure();

    let (bind_host, port, host) = cluster.exchange();
    let tls = cluster.process_tls().map_err(Error::configuration)?;
    let own_warnings = [
        exposure_warnings::for_internal_port(InternalPort::Exchange, &bind_host, tls.is_some()),
        logs.permissions_warning(config, data_dir),
    ];
    let warnings = exposure_warnings::log_all(own_warnings.into_iter().flatten().chain(warnings));

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cluster.slots().min(cores).div_ceil(SUBTASKS_PER_LANE).max(1))
        .thread_name("exchange")
        .enable_all()
        .build()
        .map_err(|e| Error::failed(format!("cannot start the data exchange: {e}")))?;
    let settings =
        NetworkSettings { bind_host, port, host, connect_timeout: CONNECT_TIMEOUT, tls: tls.clone() };
    let exchange = Arc::new(runtime.block_on(start_exchange(settings, &cluster.exchange_ports()))?);

    let layout = cluster.layout().map_err(Error::configuration)?;
    let zookeeper = cluster.zookeeper().map_err(Error::configuration)?;
    let name = cluster.resource_id().unwrap_or_else(|| "taskmanager".into());
    let slots = cluster.slots();
    let options = TaskManagerOptions {
        slots,
        heartbeat: cluster.heartbeat(),
        tls,
        data_plane_grace: cluster.data_plane_grace(),
        network: Some((exchange.clone(), exchange.address().to_owned())),
        log_files: logs.files(),
        warnings,
        ..TaskManagerOptions::new(name, layout, zookeeper)
    };

    let task_manager =
        TaskManager::start_with(options, host_options, planner(config, false)).map_err(Error::failed)?;
    task_manager.monitor(&exchange);
    task_manager.serve_tables(&exchange);
    Ok(TaskManagerRole { task_manager, slots, exchange, _runtime: runtime })
}

/// Starts the data exchange on the first of these ports that is free.
async fn start_exchange(mut settings: NetworkSettings, ports: &[u16]) -> Result<NetworkEnvironment, Error> {
    let mut ports = ports.iter().skip(1);
    loop {
        let started = NetworkEnvironment::start(&settings).await;
        let is_in_use = matches!(&started, Err(ClusterError::Listen { source, .. }) if source.kind() == ErrorKind::AddrInUse);
        match ports.next() {
            Some(port) if is_in_use => settings.port = *port,
            _ => return started.map_err(Error::failed),
        }
    }
}

/// Returns a channel that receives a message on each termination signal.
///
/// # Errors
/// When the signal handler cannot be installed.
pub fn on_signal() -> Result<mpsc::Receiver<()>, Error> {
    let (stop, stopped) = mpsc::channel();
    signals::on_end(move || {
        // The send fails only if shutdown has already begun.
        let _ = stop.send(());
    })
    .map_err(|error| Error::failed(format!("cannot install signal handlers: {error}")))?;
    Ok(stopped)
}

/// Prints a line, ignoring a closed standard output.
pub fn say(line: &str) {
    let mut out = std::io::stdout();
    let _ = writeln!(out, "{line}");
    let _ = out.flush();
}
