//! The status of each table of a CDC source. It is published as the gauges `table.NAME.FIELD`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::user_metrics::{Level, TABLE_METRIC_PREFIX, UserMetrics};

const FIELDS: [&str; 4] = ["phase", "rows", "lagMs", "position"];

/// What a source is doing with a table. The discriminant is the value of the gauge `phase`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TablePhase {
    #[default]
    Snapshot = 0,
    Streaming = 1,
    /// The table has changed in a way that its source cannot follow, and is no longer read.
    Suspended = 2,
}

impl TablePhase {
    /// The phase's name in the CLI and the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Streaming => "streaming",
            Self::Suspended => "suspended",
        }
    }
}

/// The progress of one table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableStatus {
    /// The name of the SQL table.
    pub table: String,
    pub phase: TablePhase,
    /// The rows and changes that were emitted since the source last started.
    pub rows: u64,
    /// The age of the transaction that the source is emitting. It is 0 while the log has no further changes.
    pub lag_ms: u64,
    /// The log position before which all changes were emitted. It is 0 unless the table is streaming.
    pub position: u64,
}

impl TableStatus {
    /// Collects the tables among a subtask's user metrics, sorted by name.
    pub fn from_metrics<'a>(metrics: impl IntoIterator<Item = (&'a str, f64)>) -> Vec<Self> {
        let mut tables: BTreeMap<&str, [u64; 4]> = BTreeMap::new();
        for (name, value) in metrics {
            if let Some((table, field)) =
                name.strip_prefix(TABLE_METRIC_PREFIX).and_then(|name| name.rsplit_once('.'))
                && let Some(index) = FIELDS.iter().position(|known| *known == field)
            {
                tables.entry(table).or_default()[index] = value as u64;
            }
        }

        let mut statuses = Vec::new();
        for (table, [phase, rows, lag_ms, position]) in tables {
            let phase = match phase {
                0 => TablePhase::Snapshot,
                1 => TablePhase::Streaming,
                _ => TablePhase::Suspended,
            };
            statuses.push(Self { table: table.to_owned(), phase, rows, lag_ms, position });
        }
        statuses
    }
}

/// The gauges of one table.
pub struct TableGauges([Arc<Level>; 4]);

impl TableGauges {
    pub fn register(metrics: &UserMetrics, table: &str) -> Self {
        Self(FIELDS.map(|field| metrics.table_level(&format!("{table}.{field}"))))
    }

    pub fn publish(&self, status: &TableStatus) {
        let values = [status.phase as u64, status.rows, status.lag_ms, status.position];
        for (gauge, value) in self.0.iter().zip(values) {
            gauge.set(value as f64);
        }
    }
}
