//! Runs a query of the benchmark suite on Feldera's engine, the `dbsp` crate, with one worker.
//!
//! ```text
//! dbsp-bench q4|q9 AUCTIONS.csv BIDS.csv [--print]
//! dbsp-bench sum ROWS.csv STORAGE_DIRECTORY MEMORY_MIB [--print]
//! ```
//!
//! `--print` writes the changelog as the `print` connector does, with times in epoch milliseconds. The last
//! line of stderr is the resource usage, as JSON. Only on Linux.

#[cfg(feature = "dbsp")]
mod input;
#[cfg(feature = "dbsp")]
mod queries;

use std::process::ExitCode;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[cfg(feature = "dbsp")]
#[global_allocator]
static ALLOCATOR: dbsp::mimalloc::MiMalloc = dbsp::mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match run(&arguments).and_then(|()| report_usage()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(feature = "dbsp")]
fn run(arguments: &[&str]) -> Result<()> {
    let without_flag = arguments.strip_suffix(&["--print"]);
    let print = without_flag.is_some();
    match without_flag.unwrap_or(arguments) {
        ["q4", auctions, bids] => queries::q4(auctions, bids, print),
        ["q9", auctions, bids] => queries::q9(auctions, bids, print),
        ["sum", rows, storage, memory_mib] => queries::sum(rows, storage, memory_mib.parse()?, print),
        _ => Err("expected `q4|q9 AUCTIONS BIDS [--print]` or `sum ROWS DIRECTORY MIB [--print]`".into()),
    }
}

#[cfg(not(feature = "dbsp"))]
fn run(_: &[&str]) -> Result<()> {
    Err("this build lacks the feature `dbsp`; build it with the default features".into())
}

/// Prints the peak memory, and the CPU time of this thread, which only parses the input.
fn report_usage() -> Result<()> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    let peak_kib: u64 = peak.ok_or("/proc/self/status has no VmHWM")?.parse()?;
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanoseconds: f64 = statistics.split(' ').next().unwrap_or_default().parse()?;
    eprintln!(r#"{{"peak_bytes": {}, "parsing_cpu_s": {:.3}}}"#, peak_kib * 1024, nanoseconds / 1e9);
    Ok(())
}
