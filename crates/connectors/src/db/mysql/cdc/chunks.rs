//! The incremental snapshot: reads tables in chunks, in key order, while the binlog is streamed. It takes no
//! locks and keeps no transaction open. A table that no index can split into chunks is read with a single query.
//!
//! Each chunk is emitted as of the current binlog position ([`ChunkWindow`]). So a reader can resume after
//! any chunk, and every emitted change refers to a row that was already emitted.
//!
//! A *round* reads one chunk per thread, and emits them together. It takes them from different outputs, or
//! else from adjacent ranges of one table. An output reads its tables one after another.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_net::backoff::Backoff;
use streamkeeper_types::row_kind::INSERT;

use super::cascade_graph::{NodeId, ScanPass, ScanProgress};
use super::cascade_scan::ScanTarget;
use super::chunk_reader::{Chunk, MAX_CHUNK_BYTES, TableScan, fetch_chunks};
use super::failure::{ReadFailure, ReadResult};
use super::fence;
use super::follow::{Session, reader_closed_error};
use super::progress::{Name, SnapshotProgress};
use super::server::{Server, TableKey};
use crate::db::cdc::RESNAPSHOT;
use crate::db::references::References;
use crate::db::values::TextRows;

const MAX_SNAPSHOT_CONNECTIONS: usize = 16;
/// After this many attempts, a warning explains why a table has not been read.
const WARN_AFTER_ATTEMPTS: u32 = 100;

/// An output whose snapshot is being read.
struct Cursor {
    output: usize,
    /// DDL invalidates the target together with the window.
    target: ScanTarget,
    /// `None` until the table's definition has been checked.
    scan: Option<TableScan>,
    /// The number of rounds since rows were last emitted.
    attempts: u32,
}

impl Cursor {
    fn count_attempt(&mut self, table: &Name) {
        self.attempts += 1;
        if self.attempts == WARN_AFTER_ATTEMPTS {
            notice::warn(
                WarningKind::Speed,
                format_args!(
                    "the snapshot of table {table} is waiting for a moment without concurrent changes. A PRIMARY KEY \
                 would avoid this wait"
                ),
            );
        }
    }
}

impl Session<'_> {
    pub(super) fn read_tables(&mut self) -> ReadResult<()> {
        self.confirm_definitions()?;
        if self.changes.outputs.iter().all(|output| output.next_scan().is_none()) {
            return self.finish_resyncs();
        }

        let mut workers = Vec::new();
        if self.stream.is_none() {
            // Without the binlog, only a single transaction makes the chunks consistent.
            self.server.execute("cannot read tables", "START TRANSACTION WITH CONSISTENT SNAPSHOT")?;
        } else if self.sender.parallelism > 1 {
            let count = self.sender.parallelism.min(MAX_SNAPSHOT_CONNECTIONS);
            workers.resize_with(count, || self.server.with_new_connection());
        }
        self.catch_up()?;

        for outputs in self.outputs_by_level()?.into_values() {
            self.read_outputs(outputs, &mut workers)?;
        }
        self.finish_resyncs()
    }

    /// Groups the outputs so that referenced tables come first, because a sink may have the same foreign keys.
    fn outputs_by_level(&mut self) -> OperatorResult<BTreeMap<usize, Vec<usize>>> {
        let query = "SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME), CONCAT(REFERENCED_TABLE_SCHEMA, '.', REFERENCED_TABLE_NAME) \
                     FROM information_schema.KEY_COLUMN_USAGE WHERE REFERENCED_TABLE_NAME IS NOT NULL";
        let keys = if self.outputs.len() > 1 {
            self.server.query_rows("cannot list foreign keys", query)?
        } else {
            Vec::new()
        };
        let references = References::from_iter(keys.into_iter().map(|[child, parent]| (child, parent)));

        let mut tables = Vec::new();
        for output in &self.changes.outputs {
            let name = output.tables.read.first().map(|table| &table.name);
            tables.push(name.map(|name| format!("{}.{}", name.database, name.table)).unwrap_or_default());
        }
        let levels = references.levels(&tables);

        let mut outputs: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (output, table) in tables.iter().enumerate() {
            outputs.entry(levels[table]).or_default().push(output);
        }
        Ok(outputs)
    }

    fn read_outputs(&mut self, outputs: Vec<usize>, workers: &mut [Server]) -> ReadResult<()> {
        let new_cursor =
            |output: usize| Cursor { output, target: ScanTarget::Table(0), scan: None, attempts: 0 };
        let mut waiting: VecDeque<Cursor> = outputs.into_iter().map(new_cursor).collect();
        let mut cursors: Vec<Cursor> = Vec::new();
        loop {
            // Outputs take turns between tables and attempts, so that a busy keyless table delays no other.
            waiting.extend(cursors.extract_if(.., |cursor| cursor.scan.is_none()));
            while cursors.len() < workers.len().max(1)
                && let Some(cursor) = waiting.pop_front()
            {
                if self.changes.outputs[cursor.output].next_scan().is_some() {
                    cursors.push(cursor);
                }
            }
            if cursors.is_empty() {
                return self.send();
            }
            self.read_round(&mut cursors, workers)?;
        }
    }

    fn read_round(&mut self, cursors: &mut [Cursor], workers: &mut [Server]) -> ReadResult<()> {
        for cursor in cursors.iter_mut() {
            self.open_window(cursor)?;
        }
        self.wait_for_visibility()?;

        let scans: Vec<&TableScan> = cursors.iter().filter_map(|cursor| cursor.scan.as_ref()).collect();
        let results = if workers.is_empty() {
            scans.iter().map(|scan| scan.read_chunks(1, &mut self.server)).collect()
        } else {
            fetch_chunks(&scans, workers)
        };
        self.catch_up()?;

        let mut batches = Vec::new();
        for (cursor, chunks) in cursors.iter_mut().filter(|cursor| cursor.scan.is_some()).zip(results) {
            let Some(chunks) = self.unless_invalidated(cursor, chunks)? else { continue };
            let emitted = match cursor.target {
                ScanTarget::Table(table) => self.emit_chunks(cursor, table, chunks, &mut batches),
                ScanTarget::Node(node) => self.index_chunks(cursor, node, chunks, &mut batches),
            };
            emitted.map_err(ReadFailure::of_output(cursor.output))?;
        }
        self.send_after(batches)
    }

    /// Starts an output's window, and prepares its scan. A table without an ordered key is read at once instead.
    fn open_window(&mut self, cursor: &mut Cursor) -> ReadResult<()> {
        let emitter = &mut self.changes.outputs[cursor.output];
        debug_assert!(!emitter.window.has_unresolved());
        if std::mem::take(&mut emitter.window).is_invalidated {
            cursor.scan = None;
        }
        if cursor.scan.is_some() && matches!(cursor.target, ScanTarget::Table(_)) {
            return Ok(());
        }

        // The query of a node changes with each pass, so it is planned for each round.
        let chunk_rows =
            cursor.scan.take().map_or(self.outputs[cursor.output].chunk_rows, |scan| scan.chunk_rows);
        let Some(target) = emitter.next_scan() else { return Ok(()) };
        cursor.target = target;
        let scan = match target {
            ScanTarget::Table(table) => self.open_table(cursor, table)?,
            ScanTarget::Node(node) => {
                let scan = emitter.plan_node_scan(node, chunk_rows, &mut self.server);
                Some(scan.map_err(ReadFailure::of_output(cursor.output))?)
            }
        };

        let Some(scan) = scan else { return Ok(()) };
        cursor.count_attempt(&scan.projection.name);
        if scan.is_single_query {
            return self.read_whole_table(cursor, &scan);
        }
        cursor.scan = Some(scan);
        Ok(())
    }

    /// Prepares a table's scan, unless DDL intervenes.
    fn open_table(&mut self, cursor: &Cursor, table: usize) -> ReadResult<Option<TableScan>> {
        let name = &self.changes.outputs[cursor.output].tables.read[table].name;
        let key = self.server.query_key(name);
        if key.as_ref().is_err_and(|error| !error.is_recoverable()) {
            self.catch_up()?;
        }
        let Some(key) = self.unless_invalidated(cursor, key)? else { return Ok(None) };
        self.plan_scan(cursor, table, &key).map(Some).map_err(ReadFailure::of_output(cursor.output))
    }

    /// Discards a query's result, or its permanent error, if the table was altered or dropped meanwhile.
    fn unless_invalidated<T>(&self, cursor: &Cursor, result: OperatorResult<T>) -> ReadResult<Option<T>> {
        let emitter = &self.changes.outputs[cursor.output];
        let is_invalidated = match cursor.target {
            ScanTarget::Table(_) => emitter.window.is_invalidated,
            ScanTarget::Node(_) => emitter.cascades.as_ref().is_none_or(|cascades| cascades.window.is_none()),
        };
        match result {
            Err(error) if error.is_recoverable() => Err(error.into()),
            _ if is_invalidated => Ok(None),
            result => result.map(Some).map_err(ReadFailure::of_output(cursor.output)),
        }
    }

    /// Prepares a table to be read in the order of `key`.
    fn plan_scan(&mut self, cursor: &Cursor, index: usize, key: &TableKey) -> OperatorResult<TableScan> {
        let TableKey { columns: key, is_ordered } = key;
        let emitter = &mut self.changes.outputs[cursor.output];
        let table = &emitter.tables.read[index];
        let mut after = Vec::new();
        match &table.read {
            SnapshotProgress::UpTo { key: snapshot_key, last } if snapshot_key == key => {
                after.clone_from(last)
            }
            SnapshotProgress::UpTo { last, .. } if !last.is_empty() => {
                return Err(self.server.fatal_error(format!(
                    "the key of table {} changed during its snapshot. {RESNAPSHOT}",
                    table.name
                )));
            }
            _ if key.is_empty() => emitter.set_snapshot_progress(index, SnapshotProgress::Nothing),
            _ => emitter
                .set_snapshot_progress(index, SnapshotProgress::UpTo { key: key.clone(), last: Vec::new() }),
        }

        Ok(TableScan {
            projection: emitter.projection(&emitter.tables.read[index], &mut self.server)?,
            output: Arc::clone(&emitter.spec.projection),
            is_single_query: !is_ordered && after.is_empty(),
            after,
            chunk_rows: self.outputs[cursor.output].chunk_rows,
        })
    }

    /// Waits until all transactions read from the binlog before this call are visible to queries.
    fn wait_for_visibility(&mut self) -> ReadResult<()> {
        let begin = self.changes.log.at.offset.clone();
        let before = self.changes.log.count;
        let mut pause = Duration::ZERO;
        let mut backoff = Backoff::from_millis(1, 200);
        while self.stream.is_some()
            && !self.server.is_visible_up_to(&begin, self.changes.log.count - before)?
        {
            if self.sender.signals.is_closed() {
                return Err(reader_closed_error().into());
            }
            std::thread::sleep(pause);
            pause = backoff.next_delay();
            self.catch_up()?;
        }
        Ok(())
    }

    /// Emits adjacent chunks as of the end of their window, and advances the cursor.
    fn emit_chunks(
        &mut self,
        cursor: &mut Cursor,
        index: usize,
        chunks: Vec<Chunk>,
        batches: &mut Vec<(usize, RecordBatch)>,
    ) -> OperatorResult<()> {
        let Some(mut scan) = cursor.scan.take() else { return Ok(()) };
        let emitter = &mut self.changes.outputs[cursor.output];
        let window = std::mem::take(&mut emitter.window);

        let mut end = None;
        for chunk in chunks {
            scan.chunk_rows = chunk.fitting_rows(self.outputs[cursor.output].chunk_rows);

            let batch = window.unchanged_rows(&scan.projection, &chunk.text, chunk.batch)?;
            if batch.num_rows() > 0 {
                batches.push((cursor.output, batch));
            }
            end = chunk.end;
        }
        for row in window.into_changed_rows(end.as_deref(), &mut self.server)? {
            scan.projection.emit(row.row(), INSERT, 0, &mut emitter.rows, &mut emitter.scratch)?;
        }

        let mut read = SnapshotProgress::All;
        if let Some(after) = end {
            read = SnapshotProgress::UpTo { key: scan.projection.order.clone(), last: after.clone() };
            cursor.scan = Some(TableScan { after, ..scan });
        }
        emitter.set_snapshot_progress(index, read);
        cursor.attempts = 0;
        Ok(())
    }

    /// Adds adjacent chunks to a node's index, up to one that must be read again.
    fn index_chunks(
        &mut self,
        cursor: &mut Cursor,
        node: NodeId,
        chunks: Vec<Chunk>,
        batches: &mut Vec<(usize, RecordBatch)>,
    ) -> OperatorResult<()> {
        let emitter = &mut self.changes.outputs[cursor.output];
        let Some(window) = emitter.cascades.as_mut().and_then(|cascades| cascades.window.take()) else {
            return Ok(());
        };
        cursor.attempts = 0;

        for chunk in chunks {
            let Some((cascades, mut output)) = emitter.cascade_parts(&mut self.server) else { break };
            let is_complete = cascades.add_chunk(&window, &chunk, &mut output)?;
            if emitter.rows.len() > 0 {
                batches.push((cursor.output, emitter.take_batch()?));
            }
            if !is_complete {
                break;
            }

            match &mut cursor.scan {
                Some(scan) if chunk.end.is_some() => {
                    scan.chunk_rows = chunk.fitting_rows(self.outputs[cursor.output].chunk_rows)
                }
                _ => cursor.scan = None,
            }
            emitter.advance_node_scan(node, chunk.end);
        }
        Ok(())
    }

    /// Reads a table with a single query. Concurrent changes are merged by key; without one, they end the attempt.
    fn read_whole_table(&mut self, cursor: &mut Cursor, scan: &TableScan) -> ReadResult<()> {
        let name = &scan.projection.name;
        let what = format!("cannot read table {name}");
        let has_log = self.stream.is_some();
        let mut is_unchanged = true;
        if has_log {
            if let ScanTarget::Table(table) = cursor.target
                && scan.projection.order.is_empty()
            {
                self.changes.outputs[cursor.output].window.keyless_table = Some(table);
            }
            self.wait_for_visibility()?;
            self.server.execute(&what, "START TRANSACTION WITH CONSISTENT SNAPSHOT")?;
            // Read one row to take the metadata lock, which blocks DDL on the table until the transaction
            // ends.
            let locked = self.server.execute(&what, &format!("SELECT 1 FROM {} LIMIT 1", name.quoted()));
            self.catch_up()?;
            is_unchanged = self.unless_invalidated(cursor, locked)?.is_some();
        }

        if is_unchanged {
            self.emit_whole_table(cursor, scan).map_err(ReadFailure::of_output(cursor.output))?;
            self.send()?;
            cursor.attempts = 0;
        }
        if has_log {
            self.server.execute(&what, "COMMIT")?;
        }
        Ok(())
    }

    fn emit_whole_table(&mut self, cursor: &Cursor, scan: &TableScan) -> OperatorResult<()> {
        let Self { server, changes, emitted, sender, .. } = self;
        let projection = &scan.projection;
        debug_assert!(changes.fill.is_empty());
        let emitter = &mut changes.outputs[cursor.output];
        match cursor.target {
            ScanTarget::Table(table) => emitter.set_snapshot_progress(table, SnapshotProgress::Some),
            ScanTarget::Node(node) => {
                emitter.set_node_progress(node, ScanProgress::Reading(ScanPass::default()))
            }
        }
        let window = std::mem::take(&mut emitter.window);
        debug_assert!(!window.has_unresolved());
        let mut key = Vec::new();
        // The query occupies its connection, while an index may have to look up collations.
        let mut catalog = server.with_new_connection();

        let mut emit_row = |row: &mut TextRows| {
            let emitter = &mut changes.outputs[cursor.output];
            if let ScanTarget::Node(node) = cursor.target
                && let Some((cascades, mut output)) = emitter.cascade_parts(&mut catalog)
            {
                cascades.add_scanned_row(node, row.row(), &mut output)?;
            } else if !window.has_changed(projection, row.row(), &mut key) {
                projection.emit(row.row(), INSERT, 0, &mut emitter.rows, &mut emitter.scratch)?;
            }
            row.clear();
            if emitter.rows.is_full() || emitter.unstaged_bytes() > MAX_CHUNK_BYTES {
                let batch = emitter.rows.finish()?;
                changes.store_progress(emitted);
                // A checkpoint should wait, because this query cannot be resumed.
                emitted.is_in_transaction = true;
                if !sender.send_with_writes(vec![(cursor.output, batch)], changes.stage_writes(), emitted) {
                    return Err(reader_closed_error());
                }
            }
            Ok(())
        };

        let mut result: OperatorResult<()> = Ok(());
        let query = fence::labeled(&projection.table_query(), &sender.token);
        server.select(projection, &query, &mut TextRows::default(), |row| {
            result = emit_row(row);
            result.is_ok()
        })?;
        result?;

        let emitter = &mut changes.outputs[cursor.output];
        for row in window.into_changed_rows(None, server)? {
            projection.emit(row.row(), INSERT, 0, &mut emitter.rows, &mut emitter.scratch)?;
        }
        match cursor.target {
            ScanTarget::Table(table) => emitter.set_snapshot_progress(table, SnapshotProgress::All),
            ScanTarget::Node(node) => emitter.set_node_progress(node, ScanProgress::Complete),
        }
        Ok(())
    }
}
