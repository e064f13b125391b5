//! The progress of all outputs of a reader. Does no I/O.
//!
//! Each output has its own stored [`Progress`], so outputs can start at different positions. The reader starts at
//! the earliest. Any other output is *ahead*, and skips transactions, until the reader reaches its position.

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::binlog_position::Gtid;
use super::progress::{BinlogPosition, Progress};
use crate::db::cdc::RESNAPSHOT;

/// It is cloned for each batch, so an output's entry does not change as the reader's position advances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReaderProgress {
    pub(super) at: BinlogPosition,
    pub(super) outputs: Arc<Vec<Arc<OutputProgress>>>,
    /// Whether some transaction is emitted only in part, or only to some outputs.
    pub(super) is_in_transaction: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputProgress {
    pub(super) progress: Progress,
    /// Whether the reader's position supersedes the one in `progress`.
    pub(super) follows_reader: bool,
}

impl ReaderProgress {
    pub(super) fn new(outputs: Vec<Progress>) -> Self {
        let started: Vec<_> = outputs.iter().filter(|output| output.has_started()).collect();
        let at = started.first().map(|output| output.at.clone()).unwrap_or_default();
        let is_in_transaction = started.iter().any(|output| {
            output.within > 0
                || !output.cascades.resyncs.is_empty()
                || !output.at.covers(&at)
                || !at.covers(&output.at)
        });

        let outputs =
            outputs.into_iter().map(|progress| Arc::new(OutputProgress { progress, follows_reader: false }));
        Self { at, outputs: Arc::new(outputs.collect()), is_in_transaction }
    }

    pub(super) fn position(&self, output: usize) -> &BinlogPosition {
        let output = &self.outputs[output];
        if output.follows_reader { &self.at } else { &output.progress.at }
    }

    pub(super) fn of_output(&self, output: usize) -> Progress {
        // Stored XA events would be repeated for each output, and would lack the tables of added outputs.
        let at = self.position(output);
        let at = if self.outputs.len() > 1 { at.without_prepared_events() } else { at.clone() };
        Progress { at, ..self.outputs[output].progress.clone() }
    }
}

/// The outputs' positions that the reader has not reached yet.
pub(super) struct PositionsAhead {
    /// The distinct start positions, each `None` once it is reached.
    positions: Vec<Option<BinlogPosition>>,
    /// Each output's index in `positions`.
    indices: Vec<usize>,
}

impl PositionsAhead {
    pub(super) fn new(outputs: &[Progress]) -> Self {
        let mut positions: Vec<Option<BinlogPosition>> = Vec::new();
        let mut indices = Vec::new();
        for output in outputs {
            let known = positions.iter().position(|at| at.as_ref() == Some(&output.at));
            indices.push(known.unwrap_or(positions.len()));
            if known.is_none() {
                positions.push(Some(output.at.clone()));
            }
        }
        Self { positions, indices }
    }

    pub(super) fn earliest(&self) -> OperatorResult<BinlogPosition> {
        let all = || self.positions.iter().flatten();
        let mut earliest = all().find(|candidate| all().all(|at| at.covers(candidate)));
        if earliest.is_none() && all().all(|at| !at.offset.file.is_empty()) {
            earliest = all().find(|candidate| all().all(|at| at.offset.is_at_or_after(&candidate.offset)));
        }
        earliest.cloned().ok_or_else(|| {
            OperatorError::fatal(format!(
                "the job's tables were read from binlogs with different transactions. {RESNAPSHOT}"
            ))
        })
    }

    pub(super) fn of_output(&self, output: usize) -> Option<&BinlogPosition> {
        self.positions[self.indices[output]].as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.positions.iter().all(Option::is_none)
    }

    /// Whether an output's position includes the reader's current transaction. It may not, because a failover
    /// can reorder transactions.
    pub(super) fn skips(&self, output: usize, gtid: Option<&Gtid>) -> bool {
        self.of_output(output)
            .is_some_and(|at| at.gtids.as_ref().zip(gtid).is_none_or(|(gtids, gtid)| gtids.contains(gtid)))
    }

    /// Records a transaction that all outputs have now emitted.
    pub(super) fn add_transaction(&mut self, gtid: &Gtid) {
        for gtids in self.positions.iter_mut().flatten().filter_map(|at| at.gtids.as_mut()) {
            if !gtids.contains(gtid) {
                gtids.add(gtid.clone());
            }
        }
    }

    pub(super) fn remove_reached(&mut self, reader: &BinlogPosition) {
        for position in &mut self.positions {
            position.take_if(|at| reader.covers(at));
        }
    }
}
