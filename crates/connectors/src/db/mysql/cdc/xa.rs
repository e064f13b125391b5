//! Reads a prepared XA transaction from the server's binlog files when it commits. This is needed if it was
//! prepared before the job's start position, or was too large for a checkpoint.

use streamkeeper_dataflow::OperatorResult;

use super::binlog_position::Offset;
use super::follow::{Session, open, reader_closed_error};
use super::progress::BinlogPosition;
use super::transactions::Transactions;
use crate::db::cdc::RESNAPSHOT;
use crate::spool::Spool;

impl Session<'_> {
    /// The captured events of the XA transaction `xid`, which commits at `commit`.
    pub(super) fn find_prepared(&mut self, xid: &str, commit: &Offset) -> OperatorResult<Spool> {
        let files = self.server.query_rows("cannot list the binlog files", "SHOW BINARY LOGS")?;
        let starts = files.into_iter().map(|[file]| Offset { file, bytes: 4 });
        // An XA id can be reused, so search backwards for the latest transaction with this id.
        for start in starts.filter(|start| commit.is_at_or_after(start)).rev() {
            if let Some(events) = self.search_file(start, xid, commit)? {
                return Ok(events);
            }
        }
        Err(self.server.fatal_error(format!(
            "XA transaction {xid} commits at {commit}, but the binlog with its XA PREPARE was purged, so \
             its rows would be missing. {RESNAPSHOT}"
        )))
    }

    /// Returns the events of the last prepared transaction `xid` in `start`'s file, up to `commit`.
    fn search_file(&self, start: Offset, xid: &str, commit: &Offset) -> OperatorResult<Option<Spool>> {
        let file = start.file.clone();
        let failed =
            |failure| self.server.operation_error(&format!("cannot search {file} for XA PREPARE"), failure);
        let start = BinlogPosition { offset: start, ..BinlogPosition::default() };
        let mut stream = open(&self.outputs[0].address, &start).map_err(failed)?;
        let mut log = Transactions::new(start, self.changes.router.clone(), self.sender.memory.clone());
        let mut found = None;
        while log.at.offset.file == file && !log.at.offset.is_at_or_after(commit) {
            if self.sender.signals.is_closed() {
                return Err(reader_closed_error());
            }
            log.process_event(stream.event().map_err(failed)?)?;
            found = log.skip_unless_prepared(xid).or(found);
        }
        Ok(found)
    }
}
