//! Starts and stops the JVMs of `run --engine flink`, with the options that Flink's own scripts would use.
//!
//! Invariant: no JVM outlives the supervisor. Each has its own process group, which is killed with it. Each
//! also holds a pipe from the supervisor as its standard input, and halts when that closes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use streamkeeper_diagnostics::warn;
use streamkeeper_files::private;
use streamkeeper_jvm::{ACCESS_OPTIONS, Flink};

use super::scripts::{ScriptInputs, flink_jars};
use super::settings::{self, Settings};
use super::supervisor::Role;
use crate::Failure;

/// The main class of all JVMs. It watches standard input, and runs the class that is its first argument.
const SUPERVISED_MAIN: &str = "io.streamkeeper.flink.launch.Supervised";

/// The tool with which Flink's scripts derive a JVM's options from its memory settings.
const MEMORY_TOOL: &str = "org.apache.flink.runtime.util.bash.BashJavaUtils";
const MEMORY_RESULT_PREFIX: &str = "BASH_JAVA_UTILS_EXEC_RESULT:";

/// The JVM option that favors startup time over peak speed, for the memory tool.
const FAST_STARTUP_OPTION: &str = "-XX:TieredStopAtLevel=1";

/// The logging of an installation without Log4j files: each JVM writes at most three files of 50 MB.
const LOG_CONFIGURATION: &str = "rootLogger.level = ${env:ROOT_LOG_LEVEL}\n\
    rootLogger.appenderRef.file.ref = file\n\
    appender.file.name = file\nappender.file.type = RollingFile\nappender.file.fileName = ${sys:log.file}\n\
    appender.file.filePattern = ${sys:log.file}.%i\nappender.file.layout.type = PatternLayout\n\
    appender.file.layout.pattern = %d %-5p %c - %m%n\nappender.file.policies.type = Policies\n\
    appender.file.policies.size.type = SizeBasedTriggeringPolicy\nappender.file.policies.size.size = 50MB\n\
    appender.file.strategy.type = DefaultRolloverStrategy\nappender.file.strategy.max = 2\n";

/// The paths and settings that all JVMs of a run share.
pub(super) struct JvmEnvironment {
    pub(super) java: PathBuf,
    pub(super) flink: Flink,
    /// Streamkeeper's Java library for Flink, built from `java/flink`.
    pub(super) library_jar: PathBuf,
    /// The run's private directory.
    pub(super) directory: PathBuf,
    pub(super) logs: PathBuf,
    /// The environment variables that hold the cluster's credentials.
    pub(super) secret_variables: Vec<OsString>,
}

/// The directory that contains Flink's `lib`.
fn flink_home(flink: &Flink) -> &Path {
    flink.lib().parent().unwrap_or(flink.lib())
}

/// Reads an environment variable as a path. An empty value counts as unset.
pub(super) fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The directory in an environment variable, or else the installation's directory `name`.
pub(super) fn flink_directory(flink: &Flink, variable: &str, name: &str) -> PathBuf {
    path_variable(variable).unwrap_or_else(|| flink_home(flink).join(name))
}

/// Java's major version.
fn java_version(mut java: Command) -> Option<u32> {
    let output = java.args(["-XshowSettings:properties", "-version"]).output().ok()?;
    let properties = String::from_utf8_lossy(&output.stderr);
    properties
        .lines()
        .find_map(|line| line.trim().strip_prefix("java.specification.version = ")?.parse().ok())
}

/// The JAR that contains [`MEMORY_TOOL`]. Only a complete Flink installation has this JAR.
pub(super) fn memory_tool_jar(flink: &Flink) -> PathBuf {
    flink_home(flink).join("bin/bash-java-utils.jar")
}

impl JvmEnvironment {
    pub(super) fn log_file(&self, role: Role) -> PathBuf {
        self.logs.join(format!("{}.log", role.key()))
    }

    /// Writes a JVM's configuration, and returns its command. For the client JVM, the caller must still add
    /// the arguments.
    pub(super) fn prepare_command(&self, role: Role, settings: &Settings) -> Result<Command, Failure> {
        let config_directory = self.directory.join(role.key());
        let default_logging = config_directory.join("log4j.properties");
        private::create_dir_all(&config_directory)
            .and_then(|()| private::create_dir_all(&self.logs))
            .and_then(|()| std::fs::write(&default_logging, LOG_CONFIGURATION))
            .and_then(|()| std::fs::write(config_directory.join("config.yaml"), settings::to_yaml(settings)))
            .map_err(|error| Failure::job(format!("cannot prepare the {role}'s files and log: {error}")))?;

        let inputs = self.script_inputs(role, settings);
        let class_path = self.class_path(&inputs).map_err(|error| {
            Failure::job(format!("cannot list the JARs in {}: {error}", self.lib().display()))
        })?;
        let java = |class_path: &OsString| {
            let mut command = self.java_command(&config_directory, &inputs);
            command.args(self.log_options(role, &default_logging));
            command.arg("-cp").arg(class_path);
            command
        };
        let mut tool_class_path = class_path.clone();
        tool_class_path.push(":");
        tool_class_path.push(memory_tool_jar(&self.flink));
        let memory = |request| MemoryOptions::derive(java(&tool_class_path), request, &config_directory);
        let (main_class, memory) = match role {
            Role::JobManager => (
                "org.apache.flink.runtime.entrypoint.StandaloneSessionClusterEntrypoint",
                memory("GET_JM_RESOURCE_PARAMS")?,
            ),
            Role::TaskManager => {
                ("org.apache.flink.runtime.taskexecutor.TaskManagerRunner", memory("GET_TM_RESOURCE_PARAMS")?)
            }
            Role::Client => ("org.apache.flink.client.cli.CliFrontend", MemoryOptions::default()),
        };

        let version = java_version(self.java_command(&config_directory, &inputs));
        let mut command = java(&class_path);
        command.args(ACCESS_OPTIONS).args(inputs.jvm_options(role, memory.jvm_options, version));
        command.args([SUPERVISED_MAIN, main_class]);
        if role != Role::Client {
            command.arg("--configDir").arg(&config_directory).args(memory.arguments);
        }
        command.stdin(Stdio::piped()).process_group(0);
        Ok(command)
    }

    fn lib(&self) -> PathBuf {
        path_variable("FLINK_LIB_DIR").unwrap_or_else(|| self.flink.lib().to_owned())
    }

    /// The variables in which Flink's scripts name the installation's directories.
    fn directory_variables(&self) -> Vec<(&'static str, PathBuf)> {
        let home = flink_home(&self.flink).to_owned();
        let mut variables =
            vec![("FLINK_HOME", home), ("FLINK_LIB_DIR", self.lib()), ("FLINK_LOG_DIR", self.logs.clone())];
        for (variable, name) in [
            ("FLINK_BIN_DIR", "bin"),
            ("FLINK_CONF_DIR", "conf"),
            ("FLINK_OPT_DIR", "opt"),
            ("FLINK_PLUGINS_DIR", "plugins"),
        ] {
            variables.push((variable, flink_directory(&self.flink, variable, name)));
        }
        variables
    }

    fn script_inputs<'a>(&self, role: Role, settings: &'a Settings) -> ScriptInputs<'a> {
        let mut variables = BTreeMap::new();
        for (name, value) in std::env::vars_os().filter(|(name, _)| !self.secret_variables.contains(name)) {
            variables.insert(name.display().to_string(), value.display().to_string());
        }
        let log_prefix = ("FLINK_LOG_PREFIX", self.logs.join(role.key()));
        for (name, path) in self.directory_variables().into_iter().chain([log_prefix]) {
            variables.insert(name.to_owned(), path.display().to_string());
        }
        ScriptInputs { settings, variables }
    }

    fn java_command(&self, configuration: &Path, inputs: &ScriptInputs<'_>) -> Command {
        let mut command = Command::new(&self.java);
        command.envs(self.directory_variables()).env("FLINK_CONF_DIR", configuration);
        for (variable, key, default) in
            [("ROOT_LOG_LEVEL", "env.log.level", "INFO"), ("MAX_LOG_FILE_NUMBER", "env.log.max", "10")]
        {
            command.env(variable, inputs.variable_or_setting(variable, key).unwrap_or(default));
        }
        for variable in &self.secret_variables {
            command.env_remove(variable);
        }
        command
    }

    /// The options that select the installation's logging configuration, or else the file `default`.
    fn log_options(&self, role: Role, default: &Path) -> [String; 4] {
        let directory = flink_directory(&self.flink, "FLINK_CONF_DIR", "conf");
        let installed =
            directory.join(if role == Role::Client { "log4j-cli.properties" } else { "log4j.properties" });
        let log4j = if installed.is_file() { &installed } else { default };
        [
            format!("-Dlog.file={}", self.log_file(role).display()),
            format!("-Dlog4j.configuration=file:{}", log4j.display()),
            format!("-Dlog4j.configurationFile=file:{}", log4j.display()),
            format!("-Dlogback.configurationFile=file:{}", directory.join("logback.xml").display()),
        ]
    }

    /// Builds the class path: `library_jar`, and then that of Flink's scripts.
    fn class_path(&self, inputs: &ScriptInputs<'_>) -> io::Result<OsString> {
        let mut entries = vec![self.library_jar.clone()];
        entries.extend(flink_jars(&self.lib())?);
        entries.extend(inputs.hadoop_class_path());
        std::env::join_paths(entries).map_err(io::Error::other)
    }
}

fn split_words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// A process's memory sizes, as JVM options and as Flink arguments.
#[derive(Default)]
struct MemoryOptions {
    jvm_options: Vec<String>,
    arguments: Vec<String>,
}

impl MemoryOptions {
    /// Derives the options with Flink's memory tool, which also rejects an invalid configuration before any
    /// process has started.
    fn derive(mut java: Command, request: &str, configuration: &Path) -> Result<Self, Failure> {
        java.args([FAST_STARTUP_OPTION, MEMORY_TOOL, request, "--configDir"]).arg(configuration);
        let output = java.stdin(Stdio::null()).output().map_err(|error| start_error(&java, &error))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let results: Vec<&str> =
            stdout.lines().filter_map(|line| line.strip_prefix(MEMORY_RESULT_PREFIX)).collect();
        if let [jvm_options, arguments] = results[..] {
            return Ok(Self { jvm_options: split_words(jvm_options), arguments: split_words(arguments) });
        }

        let stderr = String::from_utf8_lossy(&output.stderr);
        let causes: Vec<&str> = stderr.lines().filter(|line| !line.starts_with('\t')).collect();
        Err(Failure::usage(format!(
            "Flink rejects its configuration ({}):\n{}",
            output.status,
            causes.join("\n")
        )))
    }
}

fn start_error(command: &Command, error: &io::Error) -> Failure {
    Failure::usage(format!(
        "cannot start `{}`: {error}; install Java 11 or later, or set JAVA_HOME or 'java.executable'",
        command.get_program().display()
    ))
}

/// The JVMs of a run. Dropping it kills them.
pub(super) struct Jvms {
    commands: BTreeMap<Role, Command>,
    running: BTreeMap<Role, Child>,
}

impl Jvms {
    pub(super) fn new(commands: BTreeMap<Role, Command>) -> Self {
        Self { commands, running: BTreeMap::new() }
    }

    pub(super) fn start(&mut self, role: Role) -> Result<(), Failure> {
        let command = self.commands.get_mut(&role).expect("every role has a command");
        let child = command.spawn().map_err(|error| start_error(command, &error))?;
        self.running.insert(role, child);
        Ok(())
    }

    /// Returns the JVMs that have exited since the last call, with their exit codes.
    pub(super) fn take_exits(&mut self) -> Result<Vec<(Role, i32)>, Failure> {
        let mut exits = Vec::new();
        for (role, child) in &mut self.running {
            let status = child.try_wait();
            let status =
                status.map_err(|error| Failure::job(format!("cannot wait for the {role}: {error}")))?;
            if let Some(status) = status {
                kill_group(child);
                exits.push((*role, status.code().unwrap_or(128 + status.signal().unwrap_or(0))));
            }
        }
        for (role, _) in &exits {
            self.running.remove(role);
        }
        Ok(exits)
    }
}

impl Drop for Jvms {
    fn drop(&mut self) {
        self.running.values().for_each(kill_group);
        for (role, child) in &mut self.running {
            if let Err(error) = child.wait() {
                warn!(Growth, "cannot wait for the {role}: {error}");
            }
        }
    }
}

/// Kills a JVM and the processes that it has started, such as Python workers.
fn kill_group(child: &Child) {
    // Ignore the error: this fails only if all processes in the group have exited.
    let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
}
