//! Prints the benchmark results as tables.

use std::io::{Result, Write};
use std::time::Duration;

use streamkeeper_zk_client::proto::Code;

use super::cases::DATA_BYTES;
use super::{Case, Options, Row, StartupStats};

/// Prints the machine, the server versions and the benchmark settings.
pub(super) fn print_heading(
    out: &mut dyn Write,
    machine: &str,
    versions: &[&str],
    options: &Options,
) -> Result<()> {
    writeln!(out, "\nmachine: {machine}")?;
    for (name, version) in ["A", "B"].iter().zip(versions) {
        writeln!(out, "{name}: ZooKeeper {version}")?;
    }

    writeln!(
        out,
        "data of {DATA_BYTES} bytes; fsync as the servers do by default; {} s per case; CPU is the server's, user and system",
        options.seconds
    )?;
    if versions.len() > 1 {
        writeln!(
            out,
            "x: the ratio of B's time or CPU to A's, or of A's operations to B's; above 1, A is better"
        )?;
    }
    Ok(())
}

/// Prints the table's header.
pub(super) fn print_table_header(out: &mut dyn Write) -> Result<()> {
    writeln!(
        out,
        "\n{:<10} {:>5} {:>5}    {:>9} {:>6}  {:>10} {:>6}  {:>9} {:>6}  {:>9} {:>6}  {:>9}  {:>7}  {:>5}",
        "case",
        "conns",
        "depth",
        "ops/s",
        "x",
        "CPU µs/op",
        "x",
        "p50 ms",
        "x",
        "p99 ms",
        "x",
        "max ms",
        "RSS MiB",
        "load%"
    )
}

/// Prints the results of one case, with one line per server.
pub(super) fn print_row(
    out: &mut dyn Write,
    case: Case,
    connections: usize,
    depth: usize,
    rows: &[Row],
) -> Result<()> {
    let other = rows.get(1).map(CaseStats::from_row);
    for (index, row) in rows.iter().enumerate() {
        let stats = CaseStats::from_row(row);
        // When two servers are compared, the ratios are printed on the first server's line.
        let ratio = |value: fn(&CaseStats, &CaseStats) -> f64| match (&other, index) {
            (Some(other), 0) => format!("{:.2}", value(&stats, other)),
            _ => String::new(),
        };
        let label = match index {
            0 => format!("{:<10} {connections:>5} {depth:>5}  A", case.name()),
            _ => format!("{:<22}  B", ""),
        };
        writeln!(
            out,
            "{label} {:>9.0} {:>6}  {:>10.1} {:>6}  {:>9.3} {:>6}  {:>9.3} {:>6}  {:>9.3}  {:>7.0}  {:>5.0}",
            stats.per_second,
            ratio(|a, b| a.per_second / b.per_second),
            stats.cpu_us,
            ratio(|a, b| b.cpu_us / a.cpu_us),
            stats.p50_ms,
            ratio(|a, b| b.p50_ms / a.p50_ms),
            stats.p99_ms,
            ratio(|a, b| b.p99_ms / a.p99_ms),
            stats.max_ms,
            row.rss_mib,
            stats.load_percent,
        )?;
        if row.measured.rejections.0 > 0 {
            let (count, err) = row.measured.rejections;
            let code = Code::from_int(err).map_or_else(|| err.to_string(), |code| code.to_string());
            writeln!(out, "           {count} operations were rejected: {code}")?;
        }
    }
    out.flush()
}

/// Prints the startup time and memory use.
pub(super) fn print_footer(out: &mut dyn Write, servers: &[&StartupStats]) -> Result<()> {
    writeln!(out)?;
    let line = |out: &mut dyn Write, what: &str, unit: &str, value: fn(&StartupStats) -> f64| -> Result<()> {
        let values: Vec<f64> = servers.iter().map(|server| value(server)).collect();
        write_comparison(out, what, unit, &values)
    };
    line(out, "exec to first create", "ms", |server| server.time_to_first_create.as_secs_f64() * 1e3)?;
    line(out, "memory, idle", "MiB", |server| server.idle_rss_mib)?;
    line(out, "memory, after the run", "MiB", |server| server.final_rss_mib)
}

/// Prints the memory, time and CPU needed to create `count` znodes.
pub(super) fn print_znode_costs(
    out: &mut dyn Write,
    count: usize,
    costs: &[(f64, Duration, Duration)],
) -> Result<()> {
    let values = |value: fn(&(f64, Duration, Duration)) -> f64| costs.iter().map(value).collect::<Vec<f64>>();
    write_comparison(out, &format!("memory of {count} znodes"), "MiB", &values(|cost| cost.0))?;
    write_comparison(out, "time to create them", "s", &values(|cost| cost.1.as_secs_f64()))?;
    write_comparison(out, "CPU to create them", "s", &values(|cost| cost.2.as_secs_f64()))
}

fn write_comparison(out: &mut dyn Write, what: &str, unit: &str, values: &[f64]) -> Result<()> {
    write!(out, "{what:<28} ")?;
    match values {
        [a, b] => writeln!(out, "A {a:>9.1} {unit:<4} B {b:>9.1} {unit:<4} x {:.2}", b / a),
        values => writeln!(out, "A {:>9.1} {unit}", values.first().copied().unwrap_or(f64::NAN)),
    }
}

struct CaseStats {
    per_second: f64,
    cpu_us: f64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    load_percent: f64,
}

impl CaseStats {
    fn from_row(row: &Row) -> CaseStats {
        let measured = &row.measured;
        let seconds = measured.elapsed.as_secs_f64();
        CaseStats {
            per_second: measured.operations as f64 / seconds,
            cpu_us: row.cpu.as_secs_f64() * 1e6 / measured.operations as f64,
            p50_ms: percentile_ms(&measured.latencies, 50),
            p99_ms: percentile_ms(&measured.latencies, 99),
            max_ms: percentile_ms(&measured.latencies, 100),
            load_percent: row.generator_cpu.as_secs_f64() * 100.0 / seconds,
        }
    }
}

/// The nearest-rank percentile, in ms, of sorted latencies in ns.
fn percentile_ms(sorted: &[u64], percent: usize) -> f64 {
    let rank = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(rank).map_or(f64::NAN, |ns| *ns as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank_method() {
        let sorted: Vec<u64> = (1..=200).map(|ms| ms * 1_000_000).collect();
        assert_eq!(percentile_ms(&sorted, 50), 100.0);
        assert_eq!(percentile_ms(&sorted, 99), 198.0);
        assert_eq!(percentile_ms(&sorted, 100), 200.0);
        assert!(percentile_ms(&[], 50).is_nan());
    }
}
