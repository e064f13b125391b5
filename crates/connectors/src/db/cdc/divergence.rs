//! Reports that a CDC source's output has diverged from the source tables, because changes were missed.

use std::fmt::Display;

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::APPEND_ONLY;

pub(crate) const DIVERGENCE_MODE: &str = "scan.divergence.mode";

/// The advice that error messages give when a job has missed changes.
pub(crate) const RESNAPSHOT: &str = "Run the script with --resnapshot, which takes a new snapshot and replaces \
     the contents of its sinks (for a materialized table, ALTER MATERIALIZED TABLE … REFRESH)";

/// What a CDC source does when rows have changed without an entry in the change log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DivergenceMode {
    Fail,
    Warn,
    /// The table is [no longer read](super::ChangeSender::suspend), and the job continues.
    Suspend,
}

impl DivergenceMode {
    /// The configured divergence mode. An append-only table defaults to `warn`, because it records history
    /// instead of mirroring the source table.
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Option<Self>, ConnectorError> {
        match options.get(DIVERGENCE_MODE).map(str::to_ascii_lowercase).as_deref() {
            Some("fail") => Ok(Some(Self::Fail)),
            Some("warn") => Ok(Some(Self::Warn)),
            Some("suspend") => Ok(Some(Self::Suspend)),
            Some(other) => Err(options.invalid(DIVERGENCE_MODE, other, "fail, warn or suspend")),
            None => Ok(options.bool(APPEND_ONLY.name, false)?.then_some(Self::Warn)),
        }
    }

    /// Reports a divergence with its cause and remedy: as a fatal error or a warning, depending on the mode.
    pub(crate) fn report(self, cause: impl Display) -> OperatorResult<()> {
        if self == Self::Suspend {
            return Err(OperatorError::fatal(cause.to_string()));
        }

        let message = format!("{cause}, so the job's output may differ from the source. {RESNAPSHOT}");
        if self == Self::Warn {
            notice::warn(WarningKind::Chosen(OptIn::DivergenceMode), message);
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "{message}. To accept the difference instead, resume with '{DIVERGENCE_MODE}' = 'warn'"
        )))
    }

    /// Reports that a restored job reads a new column. The rows that were already emitted lack that column's
    /// values.
    pub(crate) fn report_missed_values(self, table: impl Display, column: &str) -> OperatorResult<()> {
        self.report(format_args!(
            "column `{column}` of table {table} has values that the job has not read, from a DEFAULT or from \
             earlier writes"
        ))
    }

    /// Warns of a new column, except in a mirror, whose controller adds it to the script.
    pub(crate) fn warn_of_unread_column(self, table: impl Display, column: &str) {
        if self != Self::Suspend {
            notice::warn(
                WarningKind::NoEffect,
                format_args!(
                    "table {table} has a new column `{column}`, which the job does not read. To copy it, add it to \
                 the script and to the sink, and resume the job with --from-now"
                ),
            );
        }
    }
}
