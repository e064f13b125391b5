//! The arguments of `streamkeeper sql`, which apply to scripts and to the shell.

use std::path::PathBuf;

use clap::Parser;
use streamkeeper_dataflow::config::{Config, RECOVERY_PATH};
use streamkeeper_sql_parser::parser::{DIALECT_KEY, Dialect};

use super::recovery_args::RecoveryArgs;
use super::{parameters, session_file};
use crate::Failure;
use crate::configuration::{load_configuration, set};
use crate::output::results::Format;
use crate::script::{Script, read_script};

/// The text that follows the options in `streamkeeper sql --help`.
pub(crate) fn after_help() -> String {
    format!(
        "Configuration keys are the same as in Flink. Common keys:\n\
         {}Keys are read from streamkeeper.yaml (in the current directory, or at $STREAMKEEPER_CONF), then from \
         --set, then from SET statements. Run `streamkeeper config keys` to list them all.\n\n\
         Each INSERT or statement set is a job, and runs to completion. After a crash, run the same script with \
         --from-checkpoint and the checkpoint directory: output resumes exactly after the last commit.",
        super::config_keys::common_keys_help()
    )
}

/// The arguments of `streamkeeper sql`.
#[derive(Parser, Debug)]
pub(crate) struct SqlArgs {
    /// Read SQL from a file, or from standard input with `-`. Without --file or --execute, an interactive
    /// shell starts.
    #[arg(short, long, value_name = "FILE", conflicts_with = "execute")]
    pub(crate) file: Option<PathBuf>,
    /// The SQL statements to run.
    #[arg(short, long, value_name = "STATEMENT", allow_hyphen_values = true)]
    pub(crate) execute: Option<String>,
    /// Run this initialization script first. It may set keys and create tables, views and functions, but not
    /// start jobs.
    #[arg(short, long, value_name = "FILE")]
    pub(crate) init: Option<PathBuf>,
    /// Run the statements on the cluster with this REST address.
    #[arg(short = 'm', long = "jobmanager", value_name = "HOST:PORT")]
    pub(crate) jobmanager: Option<String>,
    /// The shell's history file [default: $XDG_STATE_HOME/streamkeeper/sql_history].
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    /// The SQL dialect of queries and views [default: flink]. Short for --set table.sql-dialect=DIALECT.
    #[arg(long, value_name = "DIALECT", value_parser = ["flink", "postgres"])]
    pub(crate) dialect: Option<String>,
    /// Set a configuration key. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// The default parallelism. Short for --set parallelism.default=N.
    #[arg(short, long, value_name = "N")]
    pub(crate) parallelism: Option<u16>,
    /// Restore from a savepoint, a `chk-N` directory, or the latest checkpoint in a checkpoint directory. If
    /// the original run has a newer checkpoint, this run forks from it. If it is still alive, this run needs other sinks.
    #[arg(long, value_name = "PATH", visible_alias = "from-savepoint", group = "restore")]
    pub(crate) from_checkpoint: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) recovery: RecoveryArgs,
    /// The output format for query results [default: table on a terminal, changelog otherwise].
    #[arg(long, value_name = "FORMAT")]
    pub(crate) format: Option<Format>,
    /// Write the query result to a file. The extension selects the format: .csv, .tsv, .json, .xlsx, .parquet
    /// or .arrow, or .svg, .png or .html for a chart.
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Register a file as a table with the given name. May be repeated.
    #[arg(long, value_name = "NAME=FILE", value_parser = session_file::parse_table_argument)]
    pub(crate) table: Vec<(String, String)>,
    /// Load tables, views, functions and settings from this session file, and save new ones to it.
    #[arg(long, value_name = "FILE", conflicts_with = "jobmanager")]
    pub(crate) session: Option<PathBuf>,
    /// Bind the values in this JSON file to the script's placeholders.
    #[arg(long, value_name = "FILE", hide = true)]
    pub(crate) parameters: Option<PathBuf>,
    /// Exit as on Ctrl-C when standard input closes, so that this process does not outlive its parent.
    #[arg(long, hide = true)]
    pub(crate) end_with_stdin: bool,
    /// Print only results, warnings and errors.
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Write each job's statistics to this file as JSON lines.
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
}

impl SqlArgs {
    /// The script that the command line names, with its parameters bound.
    pub(crate) fn script(&self, dialect: Dialect) -> Result<Script, Failure> {
        let values = self.parameters.as_deref().map(parameters::read).transpose()?;
        Script::parse(read_script(self.file.as_deref(), self.execute.as_deref())?, dialect, values.as_ref())
    }
}

/// Loads the configuration file, then applies the command-line options.
pub(crate) fn configuration(args: &SqlArgs) -> Result<Config, Failure> {
    let mut config = match args.jobmanager {
        Some(_) => crate::commands::cluster::configuration(&args.set)?,
        None => load_configuration(&args.set)?,
    };
    if let Some(path) = &args.from_checkpoint {
        // Set the path before planning, because a restored job is planned with its checkpoint's plan version.
        set(&mut config, RECOVERY_PATH, &path.display().to_string())?;
    }
    if let Some(parallelism) = args.parallelism {
        set(&mut config, "parallelism.default", &parallelism.to_string())?;
    }
    if let Some(dialect) = &args.dialect {
        set(&mut config, DIALECT_KEY, dialect)?;
    }
    args.recovery.apply(&mut config)?;
    Ok(config)
}
