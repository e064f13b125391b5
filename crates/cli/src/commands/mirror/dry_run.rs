//! `streamkeeper mirror --dry-run`: prints a pipeline's targets and problems, and changes nothing.

use streamkeeper_dataflow::config::Config;
use streamkeeper_mirror::{DryRun, PlannedTable, SizeEstimate};

use crate::Failure;
use crate::commands::cluster::{ClusterTarget, check_pipeline};
use crate::output::numbers::{count, format_size};
use crate::output::print;
use crate::pipeline::Pipeline;

/// Prints the report. Fails if it has problems.
pub(super) fn run(
    pipeline: &Pipeline,
    cluster: Option<&ClusterTarget>,
    config: &Config,
    resnapshots: bool,
) -> Result<(), Failure> {
    let report = check_pipeline(pipeline, cluster, config, resnapshots)?;
    print(&format_report(&report))?;

    match report.problems.len() {
        0 => Ok(()),
        1 => Err(Failure::usage("the mirror cannot start: it has 1 problem")),
        problems => Err(Failure::usage(format!("the mirror cannot start: it has {problems} problems"))),
    }
}

fn format_report(report: &DryRun) -> String {
    let mut lines = Vec::from_iter(report.tables.iter().map(format_table));
    lines.extend(report.notes.iter().map(|note| format!("note: {note}")));
    lines.extend(report.problems.iter().map(|problem| format!("problem: {problem}")));

    let sizes = Vec::from_iter(report.tables.iter().filter_map(|table| table.size));
    let total = SizeEstimate {
        rows: sizes.iter().map(|size| size.rows).sum(),
        bytes: sizes.iter().map(|size| size.bytes).sum(),
    };
    let size = match (sizes.len(), report.tables.len() - sizes.len()) {
        (0, _) => String::new(),
        (_, 0) => format!(": {}", format_estimate(total)),
        (_, unknown) => format!(": {}, plus {unknown} without statistics", format_estimate(total)),
    };
    let noun = if report.tables.len() == 1 { "table" } else { "tables" };
    lines.push(format!("{} {noun} can be mirrored{size}. Nothing was changed.\n", report.tables.len()));
    lines.join("\n")
}

fn format_estimate(size: SizeEstimate) -> String {
    format!("about {} rows, {}", count(size.rows), format_size(size.bytes))
}

fn format_table(table: &PlannedTable) -> String {
    let mut text = format!(
        "{} -> {} ({}; {})\n",
        table.sources.join(", "),
        table.name,
        if table.exists { "exists" } else { "new" },
        table.size.map_or_else(|| "no statistics".to_owned(), format_estimate)
    );
    let width = table.columns.iter().map(|(name, _)| name.chars().count()).max().unwrap_or_default();
    for (name, storage_type) in &table.columns {
        let role = if table.key.contains(name) { "  key" } else { "" };
        text.push_str(&format!("  {name:width$}  {storage_type}{role}\n"));
    }
    text
}
