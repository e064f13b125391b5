//! Runs SQL scripts without the control plane, so that an optimized build compiles quickly: `cargo tune`.
//!
//! It accepts the arguments that the benchmarks pass to `streamkeeper sql`, and uses the same allocator.

use std::error::Error;
use std::fs::File;
use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_dataflow::job::max_parallelism;
use streamkeeper_dataflow::monitoring::resource_usage::Usage;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_start::launch::launch;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: streamkeeper-tune sql (-f FILE | -e SCRIPT) [--report FILE] [--quiet]";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

struct Arguments {
    script: String,
    /// Receives one line of JSON per job, with its resource usage.
    report: Box<dyn Write>,
}

fn main() -> ExitCode {
    match parse_arguments().and_then(run_script) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn parse_arguments() -> Result<Arguments> {
    let mut script = None;
    let mut report: Box<dyn Write> = Box::new(std::io::stderr());

    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "sql" | "--quiet" => {}
            "-e" => script = arguments.next(),
            "-f" => {
                let path = arguments.next().ok_or(USAGE)?;
                let text = std::fs::read_to_string(&path);
                script = Some(text.map_err(|error| format!("cannot read {path}: {error}"))?);
            }
            "--report" => {
                let path = arguments.next().ok_or(USAGE)?;
                let file = File::options().create(true).append(true).open(&path);
                report = Box::new(file.map_err(|error| format!("cannot open {path}: {error}"))?);
            }
            _ => return Err(format!("unknown argument `{argument}`\n{USAGE}").into()),
        }
    }

    Ok(Arguments { script: script.ok_or(USAGE)?, report })
}

fn run_script(Arguments { script, mut report }: Arguments) -> Result<()> {
    let mut session = Session::new(config::new());
    for statement in parse_script(&script)? {
        match session.execute(&statement.node)? {
            StatementResult::Job(job) => writeln!(report, "{}", run_job(*job, session.config())?)?,
            StatementResult::Text(text) => println!("{text}"),
            StatementResult::Ok(_) | StatementResult::Table { .. } => {}
        }
    }
    Ok(())
}

/// Runs a job to its end, and returns its line of the report.
fn run_job(mut job: PlannedJob, config: &Config) -> Result<serde_json::Value> {
    let (settings, _notes) = config.job_of(&job.graph);
    if !StateMemory::is_configured() {
        state_memory(config, None).configure();
    }
    max_parallelism::resolve(&mut job.graph, config, None);

    let started = Instant::now();
    launch(job.graph, &job.name, &settings, None, Arc::default())?.wait()?;

    let usage = Usage::now();
    Ok(serde_json::json!({
        "job": job.name,
        "wall_s": started.elapsed().as_secs_f64(),
        "cpu_s": usage.cpu_s,
        "peak_bytes": usage.peak_bytes,
    }))
}
