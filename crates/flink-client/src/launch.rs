//! Prepares a program's process: finds Java, Flink and the planner JAR, and writes the temporary files.
//!
//! Invariant: the user's Flink installation is never modified. The process sees a class path without Flink's
//! planner, and an empty Flink configuration; its settings come from Streamkeeper's configuration.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use streamkeeper_dataflow::config::Config;
use streamkeeper_jvm::{ACCESS_OPTIONS, Flink, bundled_jar, java_executable};
use streamkeeper_sql::session::Session;
use tempfile::TempDir;

use crate::server::Server;

const MAIN_CLASS: &str = "io.streamkeeper.planner.launch.Launcher";
const FLINK_JARS_KEY: &str = "java.flink-jars";
const JAVA_EXECUTABLE_KEY: &str = "java.executable";
const PYTHON_EXECUTABLE_KEY: &str = "python.executable";
const PYTHON_CLIENT_EXECUTABLE_KEY: &str = "python.client.executable";

/// The client JVM's options. The client mostly waits, so the options favor a quick start over peak speed.
const JVM_OPTIONS: [&str; 2] = ["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"];

/// The Log4j configuration of a JAR's process: warnings go to standard error.
const LOG_TO_STDERR: &str = "rootLogger.level = WARN\nrootLogger.appenderRef.console.ref = console\n\
    appender.console.name = console\nappender.console.type = Console\nappender.console.target = SYSTEM_ERR\n\
    appender.console.layout.type = PatternLayout\nappender.console.layout.pattern = %p %c{1}: %m%n\n";

/// The Log4j configuration that disables logging. PyFlink never reads its JVM's standard error, so a log
/// there could fill the pipe and block the JVM.
const LOG_NOTHING: &str = "rootLogger.level = OFF\n";

/// The entry point of a Flink program.
#[derive(Debug, Clone)]
pub enum EntryPoint {
    /// The `main` method of a Java or Scala class.
    Jar {
        /// The program's JAR.
        path: PathBuf,
        /// The main class. It defaults to the main class in the JAR's manifest.
        class: Option<String>,
    },
    /// A PyFlink script.
    Python {
        /// The script.
        path: PathBuf,
        /// The interpreter. The default is `python.client.executable`, or else `python.executable`.
        interpreter: Option<String>,
    },
}

/// A program that is ready to start. Its temporary files are deleted when this value is dropped.
#[derive(Debug)]
pub struct Launch {
    entry_point: EntryPoint,
    arguments: Vec<OsString>,
    config: Config,
    local_settings: BTreeMap<String, String>,
    flink: Flink,
    planner_jar: PathBuf,
    working_directory: PathBuf,
    temp_dir: TempDir,
}

impl Launch {
    /// Locates the program, Flink and the planner JAR.
    ///
    /// # Errors
    /// The program, Flink or the planner JAR is missing, or Flink is too old.
    pub fn new(
        mut entry_point: EntryPoint,
        arguments: Vec<OsString>,
        mut config: Config,
    ) -> Result<Self, String> {
        let working_directory = std::env::current_dir()
            .map_err(|error| format!("cannot determine the current directory: {error}"))?;
        let (EntryPoint::Jar { path, .. } | EntryPoint::Python { path, .. }) = &mut entry_point;
        std::fs::File::open(&*path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        *path = working_directory.join(&*path);

        let mut local_settings = BTreeMap::new();
        let configured = config.entries().get(FLINK_JARS_KEY).map(Path::new);
        let flink = match &entry_point {
            EntryPoint::Jar { .. } => Flink::find(configured)?,
            EntryPoint::Python { interpreter, .. } => {
                let python = python_interpreter(interpreter.as_deref(), &config);
                local_settings.insert(PYTHON_EXECUTABLE_KEY.to_owned(), python.to_owned());
                Flink::named(configured)?.or_else(|| Flink::of_python(python.as_ref())).ok_or_else(|| {
                    format!(
                        "cannot find PyFlink with `{python}`: run `pip install apache-flink`, or name \
                         another interpreter with -pyclientexec"
                    )
                })?
            }
        };

        if !flink.is_at_least(1, 20) {
            return Err(format!(
                "{} has Flink {}, but programs need 1.20 or later: set FLINK_HOME to a newer installation",
                flink.lib().display(),
                flink.version()
            ));
        }

        local_settings.insert(FLINK_JARS_KEY.to_owned(), flink.lib().to_string_lossy().into_owned());
        local_settings.retain(|key, _| !config.entries().contains_key(key));
        for (key, value) in &local_settings {
            config.set(key, value)?;
        }

        let planner_jar = bundled_jar("planner")?;
        let temp_dir = tempfile::Builder::new()
            .prefix("streamkeeper-program-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|error| format!("cannot create a temporary directory: {error}"))?;
        Ok(Self {
            entry_point,
            arguments,
            config,
            local_settings,
            flink,
            planner_jar,
            working_directory,
            temp_dir,
        })
    }

    /// The configuration that the program starts with.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The settings that hold this host's Flink and Python paths. Planning needs these settings, but they do
    /// not apply to other hosts.
    pub fn local_settings(&self) -> &BTreeMap<String, String> {
        &self.local_settings
    }

    /// The directory to which the program's paths are relative.
    pub fn working_directory(&self) -> &Path {
        &self.working_directory
    }

    /// Plans the program's jobs with the settings that their cluster will add.
    pub fn inherit_settings(&mut self, settings: &[(String, String)]) {
        for (key, value) in settings {
            self.config.inherit(key, value);
        }
    }

    /// Creates a SQL session with an empty catalog.
    pub(crate) fn new_session(&self) -> Session {
        let mut session = Session::new(self.config.clone());
        session.set_base_directory(self.working_directory.clone());
        session.plan_provisionally();
        if let EntryPoint::Python { path, .. } = &self.entry_point
            && let Some(directory) = path.parent()
        {
            session.set_script_directory(directory.to_owned());
        }
        session
    }

    pub(crate) fn spawn(&self, server: &Server) -> Result<Child, String> {
        let command = match &self.entry_point {
            EntryPoint::Jar { path, class } => self.java_command(path, class.as_deref()),
            EntryPoint::Python { path, interpreter } => self.python_command(path, interpreter.as_deref()),
        };
        let mut command = command.map_err(|error| {
            format!("cannot prepare the program's files in {}: {error}", self.temp_dir.path().display())
        })?;
        command
            .args(&self.arguments)
            .env("STREAMKEEPER_PROGRAM_PORT", server.address.port().to_string())
            .env("STREAMKEEPER_PROGRAM_TOKEN", &*server.token)
            .env("STREAMKEEPER_PROGRAM_FILES", self.temp_dir.path());
        command.spawn().map_err(|error| {
            let remedy = match self.entry_point {
                EntryPoint::Jar { .. } => "install Java 11 or later, or set JAVA_HOME or 'java.executable'",
                EntryPoint::Python { .. } => "name the interpreter with -pyclientexec",
            };
            format!("cannot start `{}`: {error}; {remedy}", command.get_program().display())
        })
    }

    fn java_command(&self, jar: &Path, class: Option<&str>) -> io::Result<Command> {
        let class_path = [self.planner_jar.clone()].into_iter().chain(self.flink.class_path());
        let mut command =
            Command::new(java_executable(self.config.get(JAVA_EXECUTABLE_KEY).filter(is_non_empty)));
        command
            .args(JVM_OPTIONS)
            .args(ACCESS_OPTIONS)
            .arg(format!(
                "-Dlog4j.configurationFile={}",
                self.write_temp_file("log4j.properties", LOG_TO_STDERR)?.display()
            ))
            .args(user_jvm_options().split_whitespace())
            .arg("-cp")
            .arg(std::env::join_paths(class_path).map_err(io::Error::other)?)
            .arg(MAIN_CLASS)
            .arg(jar)
            .arg(class.unwrap_or_default());
        Ok(command)
    }

    /// Builds the command for a PyFlink script. PyFlink starts the JVM itself, so the JVM is configured
    /// through environment variables. That JVM runs PyFlink's main class, so the planner JAR is also loaded
    /// as a Java agent.
    fn python_command(&self, script: &Path, interpreter: Option<&str>) -> io::Result<Command> {
        let lib = self.temp_dir.path().join("lib");
        std::fs::create_dir(&lib)?;
        for jar in self.flink.class_path() {
            symlink(&jar, lib.join(jar.file_name().unwrap_or_default()))?;
        }

        let agent = lib.join("streamkeeper-planner.jar");
        symlink(&self.planner_jar, &agent)?;
        self.write_temp_file("config.yaml", "{}\n")?;

        let options = [JVM_OPTIONS.join(" "), ACCESS_OPTIONS.join(" "), user_jvm_options()].join(" ");
        let mut command = Command::new(python_interpreter(interpreter, &self.config));
        command
            .arg(script)
            .env("FLINK_HOME", self.flink.lib().parent().unwrap_or(self.flink.lib()))
            .env("FLINK_LIB_DIR", &lib)
            .env("FLINK_CONF_DIR", self.temp_dir.path())
            .env("FLINK_LOG_DIR", self.temp_dir.path())
            .env("LOG4J_PROPERTIES", self.write_temp_file("log4j.properties", LOG_NOTHING)?)
            .env("JVM_ARGS", format!("{options} -javaagent:{}", agent.display()))
            .env("PYTHONPATH", self.python_path()?)
            .env_remove("PYFLINK_GATEWAY_PORT")
            .env_remove("SUBMIT_ARGS");
        Ok(command)
    }

    /// Builds the script's Python module path. As in Flink, it includes the entries of `python.files`.
    fn python_path(&self) -> io::Result<OsString> {
        let files = self.config.get("python.files").unwrap_or_default().split(',').map(str::trim);
        let entries = files.filter(is_non_empty).map(|file| {
            let mut entry = self.working_directory.join(file);
            if file.ends_with(".py") {
                entry.pop();
            }
            entry
        });
        let inherited = std::env::var_os("PYTHONPATH").unwrap_or_default();
        let inherited = std::env::split_paths(&inherited).filter(|entry| !entry.as_os_str().is_empty());
        std::env::join_paths(entries.chain(inherited)).map_err(io::Error::other)
    }

    fn write_temp_file(&self, name: &str, content: &str) -> io::Result<PathBuf> {
        let path = self.temp_dir.path().join(name);
        std::fs::write(&path, content)?;
        Ok(path)
    }
}

fn is_non_empty(value: &&str) -> bool {
    !value.is_empty()
}

fn python_interpreter<'a>(interpreter: Option<&'a str>, config: &'a Config) -> &'a str {
    interpreter
        .or(config.get(PYTHON_CLIENT_EXECUTABLE_KEY))
        .or(config.get(PYTHON_EXECUTABLE_KEY))
        .unwrap_or("python3")
}

/// The user's JVM options from the `JVM_ARGS` environment variable, which Flink's own scripts also read.
fn user_jvm_options() -> String {
    std::env::var("JVM_ARGS").unwrap_or_default()
}
