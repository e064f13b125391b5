//! `streamkeeper savepoint inspect`: describes the contents of a savepoint or checkpoint, using only its
//! files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use streamkeeper_dataflow::checkpoint::flink::FlinkRestore;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::job::open;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::encode::TextForm;

use super::state_rows::print_rows;
use super::{configuration, inspect_flink};
use crate::Failure;
use crate::output::print;
use crate::output::results::grid::table;

/// The arguments of `streamkeeper savepoint inspect`.
#[derive(Args, Debug)]
pub(crate) struct InspectArgs {
    /// A savepoint directory, a `chk-N` directory, or a checkpoint directory (uses its latest checkpoint).
    /// For one of Flink's, it shows the Kafka offsets and lists all other state.
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Print JSON, which also lists the parts of each state.
    #[arg(long)]
    json: bool,
    /// Print an operator's state as CSV, or as JSON lines with --json. OPERATOR is an operator ID, an ID
    /// prefix, or part of the task's name.
    #[arg(long, value_name = "OPERATOR")]
    rows: Option<String>,
    /// The state to print, if the operator has several.
    #[arg(long, value_name = "NAME", requires = "rows")]
    state: Option<String>,
}

/// A summary of one operator state, which a checkpoint stores in parts.
#[derive(Default)]
struct StateSummary {
    kind: String,
    fingerprint: String,
    /// The key group range, row count and byte size of each part.
    parts: Vec<((u16, u16), Option<u64>, u64)>,
}

impl StateSummary {
    /// The total row count, or `None` if it was not recorded, as in checkpoints of earlier versions.
    fn rows(&self) -> Option<u64> {
        self.parts.iter().map(|(_, rows, _)| *rows).sum()
    }

    /// The first and last key group, or `None` for non-keyed state.
    fn key_groups(&self) -> Option<(u16, u16)> {
        if self.kind != "keyed" {
            return None;
        }
        let groups = self.parts.iter().map(|(groups, ..)| *groups);
        groups.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    }

    fn total_bytes(&self) -> u64 {
        self.parts.iter().map(|(.., bytes)| bytes).sum()
    }
}

/// Describes a savepoint and verifies all checksums. With `--rows`, only the printed state is verified.
pub(crate) fn inspect(args: &InspectArgs) -> Result<(), Failure> {
    if is_remote(&args.path) {
        // Load the configuration only to apply its S3 settings.
        configuration(&[])?;
    }

    if args.rows.is_none()
        && let Some(flink) = FlinkRestore::open(&args.path).map_err(Failure::usage)?
    {
        return print(&match args.json {
            true => format!("{}\n", inspect_flink::as_json(&flink.savepoint)),
            false => inspect_flink::as_text(&flink.savepoint),
        });
    }

    let (storage, manifest) = open(&args.path).map_err(Failure::usage)?;
    if let Some(operator) = &args.rows {
        let form = if args.json { TextForm::Json } else { TextForm::Csv };
        return print_rows(&storage, &manifest, operator, args.state.as_deref(), form);
    }
    storage.parts(&manifest, |_| true).try_for_each(|part| part.map(drop)).map_err(Failure::usage)?;

    let mut states: BTreeMap<(String, String), StateSummary> = BTreeMap::new();
    for entry in &manifest.states {
        let state = states.entry((entry.uid.clone(), entry.state_name().to_owned())).or_default();
        state.kind = format!("{:?}", entry.kind).to_lowercase();
        state.fingerprint.clone_from(&entry.fingerprint);
        state.parts.push((entry.key_groups, entry.rows, entry.length));
    }
    for state in states.values_mut() {
        state.parts.sort_unstable();
    }
    print(&if args.json { format!("{}\n", as_json(&manifest, &states)) } else { as_text(&manifest, &states) })
}

fn kind_label(kind: BarrierKind) -> &'static str {
    match kind {
        BarrierKind::Savepoint => "savepoint",
        BarrierKind::Stop { drain: false } => "savepoint with which the job ended",
        BarrierKind::Stop { drain: true } => "savepoint with which the job ended, drained",
        BarrierKind::Checkpoint | BarrierKind::Reconfigure | BarrierKind::Rescale => "checkpoint",
        BarrierKind::Final => "last checkpoint",
    }
}

fn as_json(manifest: &Manifest, states: &BTreeMap<(String, String), StateSummary>) -> serde_json::Value {
    let state = |((uid, name), state): (&(String, String), &StateSummary)| {
        let parts = state.parts.iter().map(|(groups, rows, bytes)| {
            json!({ "key_groups": [groups.0, groups.1], "rows": rows, "bytes": bytes })
        });
        json!({
            "operator": uid,
            "task": manifest.names.get(uid),
            "state": name,
            "kind": state.kind,
            "type": state.fingerprint,
            "rows": state.rows(),
            "bytes": state.total_bytes(),
            "parts": parts.collect::<Vec<_>>(),
        })
    };
    json!({
        "job": manifest.job,
        "lineage": manifest.chain_id,
        "checkpoint": manifest.checkpoint,
        "kind": kind_label(manifest.kind),
        "timestamp_ms": manifest.timestamp_ms,
        "max_parallelism": manifest.max_parallelism,
        "operators": manifest.operators,
        "finished": manifest.finished,
        "states": states.iter().map(state).collect::<Vec<_>>(),
    })
}

fn as_text(manifest: &Manifest, states: &BTreeMap<(String, String), StateSummary>) -> String {
    let taken_at = chrono::DateTime::from_timestamp_millis(manifest.timestamp_ms)
        .map_or_else(|| "-".into(), |time| time.format("%Y-%m-%d %H:%M:%S").to_string());
    let bytes: u64 = states.values().map(StateSummary::total_bytes).sum();
    let mut text = format!(
        "{} {} of job {}, taken {taken_at} (UTC)\n{} operators, {} states, {bytes} bytes, {} key groups\n",
        kind_label(manifest.kind),
        manifest.checkpoint,
        manifest.job,
        manifest.operators.len(),
        states.len(),
        manifest.max_parallelism,
    );

    let columns = ["operator", "state", "kind", "key groups", "rows", "bytes"].map(str::to_owned);
    let format_rows = |rows: Option<u64>| rows.map_or_else(|| "-".to_owned(), |rows| rows.to_string());
    let mut lines = Vec::new();
    for ((uid, name), state) in states {
        let groups = state.key_groups().map_or_else(|| "-".into(), |(first, last)| format!("{first}-{last}"));
        let rows = format_rows(state.rows());
        let bytes = state.total_bytes().to_string();
        lines.push(vec![uid.clone(), name.clone(), state.kind.clone(), groups, rows, bytes]);
    }
    text.push_str(&table(&columns, &lines));
    if manifest.states.iter().any(|entry| entry.is_file() || entry.legacy_layer() > 0) {
        text.push_str(
            "The row counts are estimates: incremental state also holds superseded and deleted rows\n",
        );
    }

    let operators: BTreeSet<&String> = states.keys().map(|(uid, _)| uid).collect();
    for uid in operators {
        let states = || states.iter().filter(|((state_uid, _), _)| state_uid == uid).map(|(_, state)| state);
        let rows = states().map(StateSummary::rows).sum();
        let bytes = states().map(StateSummary::total_bytes).sum::<u64>();
        let task = manifest.names.get(uid).map_or("", String::as_str);
        text.push_str(&format!("{uid}  {} rows, {bytes} bytes: {task}\n", format_rows(rows)));
    }
    text
}
