//! `streamkeeper mirror`: copies a database, and follows its changes.
//!
//! - `embedded`: submits a pipeline to a cluster in this process, and waits for it
//! - `state_directory`: what that resumes from; `status`: its output; `requests`: serves `verify`

mod dry_run;
mod embedded;
mod requests;
mod state_directory;
mod status;

use std::path::{Path, PathBuf};

use clap::Args;
use streamkeeper_dataflow::config::Config;
use streamkeeper_mirror::{UrlPipeline, printable_script};
use streamkeeper_sql::config::RESNAPSHOT;

use self::state_directory::StateDirectory;
use super::cluster::{ClusterTarget, configuration, print_pipeline, read_pipeline, submit_pipeline};
use crate::Failure;
use crate::configuration::set;
use crate::output::print;
use crate::pipeline::{Pipeline, environment, is_pipeline_file};

/// The arguments of `streamkeeper mirror`.
#[derive(Args, Debug)]
#[command(after_help = "\
The target tables are created, and follow new tables and schema changes. Repeating the command resumes a \
local mirror, and leaves one that runs on a cluster unchanged. Passwords come from STREAMKEEPER_SOURCE_PASSWORD and STREAMKEEPER_TARGET_PASSWORD, or else from \
PGPASSWORD and MYSQL_PWD.

Examples:
  streamkeeper mirror postgres://al@db/shop lake
  streamkeeper mirror mysql://al@db/shop kafka://broker:9092 --exclude 'tmp_\\.*'
  streamkeeper mirror pipeline.yaml --print-sql")]
pub(crate) struct MirrorArgs {
    /// postgres://USER@HOST:PORT/DATABASE, the same with mysql://, or a pipeline file.
    #[arg(value_name = "SOURCE-URL", required_unless_present = "file")]
    source: Option<String>,
    /// Such a URL, kafka://HOST:PORT, or the directory or object store URL of an Iceberg warehouse.
    #[arg(value_name = "TARGET")]
    target: Option<String>,
    /// Run this Flink CDC pipeline file, or standard input with `-`.
    #[arg(short, long, value_name = "FILE", conflicts_with = "source")]
    file: Option<PathBuf>,
    /// Copy only these tables: comma-separated patterns, in which `\.*` is any text.
    #[arg(long, value_name = "PATTERNS", requires = "target")]
    tables: Option<String>,
    /// Omit these tables.
    #[arg(long, value_name = "PATTERNS", requires = "target")]
    exclude: Option<String>,
    /// How targets follow schema changes [default: evolve].
    #[arg(long, value_name = "BEHAVIOR", requires = "target")]
    #[arg(value_parser = ["evolve", "try_evolve", "lenient", "ignore", "exception"])]
    schema_change: Option<String>,
    /// Read a column as this SQL type. May be repeated.
    #[arg(long, value_name = "TABLE.COLUMN=TYPE")]
    column_type: Vec<String>,
    /// Skip bad rows, and write them as JSON files to this directory or object store URL.
    #[arg(long, value_name = "DIR")]
    dead_letters: Option<String>,
    /// The mirror's name [default: that of the pipeline, or of the source database].
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The local directory of the mirror's checkpoints [default: NAME.mirror].
    #[arg(long, value_name = "DIR", conflicts_with = "jobmanager")]
    state: Option<PathBuf>,
    /// Print the SQL without passwords, and change nothing.
    #[arg(long)]
    print_sql: bool,
    /// Print the targets with their types and estimated sizes, list all problems, and change nothing.
    #[arg(long, conflicts_with = "print_sql")]
    dry_run: bool,
    /// Read all tables again, and replace the contents of the targets.
    #[arg(long)]
    resnapshot: bool,
    /// The default parallelism.
    #[arg(short, long, value_name = "N")]
    parallelism: Option<u16>,
    /// Submit the mirror to the cluster with this REST address, instead of running it in this process.
    #[arg(short = 'm', long, value_name = "HOST:PORT")]
    jobmanager: Option<String>,
    /// Exit after submitting.
    #[arg(short, long, requires = "jobmanager")]
    detached: bool,
    /// Set a configuration key. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Print only warnings and errors.
    #[arg(short, long)]
    quiet: bool,
}

impl MirrorArgs {
    fn cluster(&self) -> Option<ClusterTarget> {
        let jobmanager = Some(self.jobmanager.clone()?);
        Some(ClusterTarget { jobmanager, set: self.set.clone(), json: false })
    }

    fn pipeline(&self, config: &Config) -> Result<Pipeline, Failure> {
        let read = |path: &Path| match self.cluster() {
            Some(target) => read_pipeline(path, &target, config),
            None => Pipeline::read(path, &|name| {
                Err(format!("connection `{name}` is stored in a cluster: add -m HOST:PORT"))
            }),
        };
        match (&self.file, &self.source, &self.target) {
            (Some(file), _, _) => read(file),
            (None, Some(file), None) if is_pipeline_file(file.as_ref()) => read(file.as_ref()),
            (None, Some(source), Some(target)) => {
                let urls = UrlPipeline {
                    source,
                    target,
                    tables: self.tables.as_deref(),
                    excluded_tables: self.exclude.as_deref(),
                    behavior: self.schema_change.as_deref().unwrap_or("evolve"),
                };
                Ok(Pipeline {
                    definition: urls.to_definition(&environment).map_err(Failure::usage)?,
                    file: None,
                })
            }
            _ => Err(Failure::usage("the TARGET is missing: add a directory for Iceberg tables, or a URL")),
        }
    }
}

/// Runs the command.
pub(crate) fn mirror(args: &MirrorArgs) -> Result<(), Failure> {
    let mut config = configuration(&args.set)?;
    let mut pipeline = args.pipeline(&config)?;
    if let Some(name) = &args.name {
        pipeline.definition.name.clone_from(name);
    }
    for assignment in &args.column_type {
        pipeline.definition.override_type(assignment).map_err(Failure::usage)?;
    }
    if let Some(location) = &args.dead_letters {
        pipeline.definition.set_dead_letters(location);
    }
    if args.print_sql {
        if let Some(target) = args.cluster().filter(|_| pipeline.definition.has_cluster_secrets()) {
            return print_pipeline(&pipeline, &target, &config);
        }
        return print(&printable_script(&pipeline.definition).map_err(|error| pipeline.failure(&error))?);
    }

    pipeline.configure(&mut config, args.parallelism)?;
    if args.dry_run {
        return dry_run::run(&pipeline, args.cluster().as_ref(), &config, args.resnapshot);
    }
    if args.resnapshot {
        set(&mut config, RESNAPSHOT, "true")?;
    }
    if let Some(target) = args.cluster() {
        return submit_pipeline(&pipeline, &target, config, None, args.detached);
    }

    let default_path =
        || pipeline.definition.name.replace(|c: char| !c.is_alphanumeric() && c != '-', "_") + ".mirror";
    let directory = StateDirectory::open(args.state.clone().unwrap_or_else(|| default_path().into()))?;
    embedded::run(&pipeline, config, directory, args.quiet)
}
