//! Prints the progress of a local mirror.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::monitoring::table_status::{TablePhase, TableStatus};

use crate::output::numbers::count;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;
use crate::output::source_tables;

/// How often the tables with new rows are listed. A new phase is listed sooner.
const ROWS_INTERVAL: Duration = Duration::from_secs(30);
const PHASE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct StatusPrinter {
    is_quiet: bool,
    indicator: WaitIndicator,
    listed: BTreeMap<String, TableStatus>,
    listed_at: Instant,
}

impl StatusPrinter {
    pub(super) fn new(is_quiet: bool) -> Self {
        let indicator = WaitIndicator::start("Mirroring", is_quiet);
        Self { is_quiet, indicator, listed: BTreeMap::new(), listed_at: Instant::now() }
    }

    pub(super) fn message(&self, text: &str) {
        if !self.is_quiet {
            self.indicator.suspend(|| print_message(text));
        }
    }

    /// Updates the summary line, and lists the tables that have changed.
    pub(super) fn tables(&mut self, tables: &[TableStatus]) {
        let streaming = tables.iter().filter(|table| table.phase == TablePhase::Streaming).count();
        let rows = count(tables.iter().map(|table| table.rows).sum());
        let lag_seconds = tables.iter().map(|table| table.lag_ms).max().unwrap_or_default() / 1000;
        self.indicator.set_message(format!(
            "{streaming} of {} tables streaming  {rows} rows  lag {lag_seconds} s",
            tables.len()
        ));

        let elapsed = self.listed_at.elapsed();
        let is_due = |table: &&TableStatus| match self.listed.get(&table.table) {
            Some(listed) if listed.phase == table.phase => {
                listed.rows != table.rows && elapsed >= ROWS_INTERVAL
            }
            _ => elapsed >= PHASE_INTERVAL,
        };
        let to_row = |table: &TableStatus| {
            source_tables::row(&table.table, table.phase.name(), table.rows, table.lag_ms)
        };
        let changed = Vec::from_iter(tables.iter().filter(is_due).map(to_row));
        if !changed.is_empty() {
            self.message(source_tables::format(&changed).trim_end());
            self.listed = tables.iter().map(|table| (table.table.clone(), table.clone())).collect();
            self.listed_at = Instant::now();
        }
    }
}
