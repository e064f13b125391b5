//! The outcome of a verification, as text and as JSON.

use std::fmt;

use serde::Serialize;
use streamkeeper_text::one_line;

use super::ledger::Difference;
use crate::output::numbers::count;

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) equal: bool,
    pub(super) tables: Vec<TableReport>,
    pub(super) skipped: Vec<SkippedTable>,
    /// Why some tables of a pipeline are not mirrored. The job has no sinks for them.
    pub(super) problems: Vec<String>,
    /// The sinks that were written again before their final comparison.
    pub(super) repaired: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct TableReport {
    pub(super) table: String,
    /// The number of rows that the target should have.
    pub(super) rows: u64,
    /// The number of changes during the comparison. Their keys were not compared.
    pub(super) changed: u64,
    /// The number of differing keys, of which `keys` has the first.
    pub(super) differences: u64,
    pub(super) key_columns: Vec<String>,
    pub(super) keys: Vec<DifferingKey>,
    pub(super) ignored_columns: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct DifferingKey {
    pub(super) key: Vec<Option<String>>,
    pub(super) kind: Difference,
}

#[derive(Serialize)]
pub(super) struct SkippedTable {
    pub(super) table: String,
    pub(super) reason: &'static str,
}

/// A table's name without the default catalog and database.
pub(super) fn short_name(table: &str) -> &str {
    table.strip_prefix("default_catalog.default_database.").unwrap_or(table)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for table in &self.tables {
            write!(f, "{table}")?;
        }
        for SkippedTable { table, reason } in &self.skipped {
            writeln!(f, "{}: not compared, because {reason}", one_line(short_name(table)))?;
        }
        for problem in &self.problems {
            writeln!(f, "{}", one_line(problem))?;
        }
        Ok(())
    }
}

impl fmt::Display for TableReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.differences {
            0 => "equal".to_owned(),
            1 => "1 key differs".to_owned(),
            differences => format!("{} keys differ", count(differences)),
        };
        write!(f, "{}: {verdict} (rows: {}", one_line(short_name(&self.table)), count(self.rows))?;
        if self.changed > 0 {
            write!(f, "; concurrent changes: {}", count(self.changed))?;
        }
        if !self.ignored_columns.is_empty() {
            write!(f, "; ignored columns: {}", one_line(&self.ignored_columns.join(", ")))?;
        }
        writeln!(f, ")")?;

        for DifferingKey { key, kind } in &self.keys {
            let kind = match kind {
                Difference::Missing => "missing",
                Difference::Extra => "extra",
                Difference::Different => "different",
            };
            let cells = self.key_columns.iter().zip(key);
            let cells = cells.map(|(name, value)| format!("{name} = {}", value.as_deref().unwrap_or("NULL")));
            writeln!(f, "  {kind:9}  {}", one_line(&Vec::from_iter(cells).join(", ")))?;
        }

        let unlisted = self.differences - self.keys.len() as u64;
        if unlisted > 0 {
            writeln!(f, "  and {} more; raise --max-keys to list them", count(unlisted))?;
        }
        Ok(())
    }
}
