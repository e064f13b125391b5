//! Runs compiled programs as cluster jobs: Flink's application mode.
//!
//! The program is started on each machine, with its role as the first argument: `jobmanager`, `taskmanager`
//! or `standalone`. All other arguments are the same everywhere. Its `main` builds the job, and `execute`
//! then turns the process into that role. The JobManagers submit the job under an id derived from the
//! cluster, the program and its arguments. Every process takes its tasks from the graph that it built itself.

#[cfg(feature = "cluster")]
mod process;
#[cfg(feature = "cluster")]
mod shutdown;

use streamkeeper_dataflow::config::Config;
use streamkeeper_datastream::{Error, StreamExecutionEnvironment};

const USAGE: &str = "[jobmanager | taskmanager | standalone [--data-dir DIR] [--zookeeper-port PORT]]";

/// Creates an execution environment from a program's command-line arguments.
pub trait FromArgs: Sized {
    /// Creates an environment configured by `streamkeeper.yaml` (or the file that `$STREAMKEEPER_CONF`
    /// names), then by the program's arguments: `--parallelism N`, `--set KEY=VALUE`, `--from-checkpoint
    /// PATH`, `--allow-non-restored-state`. If the first argument is `jobmanager`, `taskmanager` or
    /// `standalone`, `execute` runs the program in that cluster role until the job ends or the process is
    /// stopped. To accept other arguments, use [`FromArgs::from_args_and_rest`].
    ///
    /// # Errors
    /// When the file cannot be read, an argument is unknown, or a value is not valid for its key.
    fn from_args() -> Result<Self, Error> {
        let (env, rest) = Self::from_args_and_rest()?;
        match rest.first() {
            None => Ok(env),
            Some(argument) => Err(Error::Configuration(format!(
                "unknown argument `{argument}`; usage: {USAGE} {}",
                StreamExecutionEnvironment::USAGE
            ))),
        }
    }

    /// Like [`FromArgs::from_args`], but also returns the unrecognized arguments.
    ///
    /// # Errors
    /// When the file cannot be read, or a value is not valid for its key.
    fn from_args_and_rest() -> Result<(Self, Vec<String>), Error>;
}

impl FromArgs for StreamExecutionEnvironment {
    fn from_args_and_rest() -> Result<(Self, Vec<String>), Error> {
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        if let Some("jobmanager" | "taskmanager" | "standalone") = arguments.first().map(String::as_str) {
            #[cfg(feature = "cluster")]
            return process::environment(arguments);
            #[cfg(not(feature = "cluster"))]
            return Err(Error::Configuration(format!(
                "this program cannot run as `{}`: build it with streamkeeper's `cluster` feature",
                arguments[0]
            )));
        }
        crate::interrupt::cancel_jobs_on_signal();
        let env = Self::with_config(config_with_all_keys());
        let rest = env.configure(arguments)?;
        Ok((env, rest))
    }
}

/// A configuration that accepts all keys, because cluster processes, SQL and this program may share one file.
fn config_with_all_keys() -> Config {
    #[cfg(feature = "sql")]
    let config = streamkeeper_sql::config::new();
    #[cfg(not(feature = "sql"))]
    let config = Config::default();
    #[cfg(feature = "cluster")]
    let config = config.and_keys(streamkeeper_cluster::config::KEYS);
    config
}
