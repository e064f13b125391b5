//! The incremental snapshot: reads tables in chunks, in key order, while the binlog is streamed. It takes no
//! locks and keeps no transaction open.
//!
//! Each chunk is emitted as of the current binlog position ([`ChunkWindow`]). So a reader can resume after
//! any chunk, and every emitted change refers to a row that was already emitted.

use std::time::Duration;

use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_net::backoff::Backoff;
use streamkeeper_types::row_kind::INSERT;

use super::follow::{Session, reader_closed_error};
use super::progress::{KeyColumn, Name, SnapshotProgress};
use super::text_rows::TextRows;
use super::window::ChunkWindow;
use crate::db::cdc::RESNAPSHOT;

/// Maximum size of a chunk, however few rows it has.
const MAX_CHUNK_BYTES: usize = 32 << 20;
/// After this many attempts, a warning explains why a table has not been read.
const WARN_AFTER_ATTEMPTS: u32 = 100;

impl Session<'_> {
    pub(super) fn read_tables(&mut self) -> OperatorResult<()> {
        if self.next_table().is_none() {
            return Ok(());
        }
        if self.stream.is_none() {
            self.server.execute("cannot read tables", "START TRANSACTION WITH CONSISTENT SNAPSHOT")?;
        }
        self.catch_up()?;

        // The current table's key, cached until the table is altered.
        let mut cached_key: Option<(Name, Vec<KeyColumn>)> = None;
        let mut limit = self.settings.chunk_rows;
        let mut attempts = 0;
        while let Some(at) = self.next_table() {
            let name = self.changes.emitter.tables.read[at].name.clone();
            self.changes.emitter.window = ChunkWindow::default();
            let key = match cached_key.take().filter(|(cached_table, _)| *cached_table == name) {
                Some((_, key)) => key,
                None => match self.server.query_key_columns(&name) {
                    Ok(key) => key,
                    Err(error) => {
                        self.ignore_if_table_changed(at, error)?;
                        continue;
                    }
                },
            };
            let is_emitted = if self.check_key(at, &key)? {
                self.read_chunk(at, &mut limit)?
            } else {
                self.read_keyless_table(at)?
            };
            cached_key = is_emitted.then(|| (name.clone(), key));
            attempts = if is_emitted { 0 } else { attempts + 1 };
            if attempts == WARN_AFTER_ATTEMPTS {
                notice::warn(format_args!(
                    "the snapshot of table {name} is waiting for a moment without concurrent \
                     changes. A PRIMARY KEY would avoid this wait"
                ));
            }
        }
        self.send()
    }

    /// Returns a query's `error`, unless catching up with the binlog shows that the table was dropped or
    /// altered meanwhile.
    fn ignore_if_table_changed(&mut self, at: usize, error: OperatorError) -> OperatorResult<()> {
        if error.is_recoverable() {
            return Err(error);
        }
        let before = self.changes.emitter.tables.read.get(at).cloned();
        self.catch_up()?;
        if self.changes.emitter.tables.read.get(at) == before.as_ref() { Err(error) } else { Ok(()) }
    }

    /// The table whose snapshot is in progress, or else the first one that has not been started.
    fn next_table(&self) -> Option<usize> {
        let tables = &self.changes.emitter.tables.read;
        let in_progress = tables.iter().position(|table| matches!(table.read, SnapshotProgress::UpTo { .. }));
        in_progress.or_else(|| tables.iter().position(|table| table.read == SnapshotProgress::Nothing))
    }

    /// Prepares a table to be read in the order of `key`. Returns false if it has no key.
    fn check_key(&mut self, at: usize, key: &[KeyColumn]) -> OperatorResult<bool> {
        let table = &self.changes.emitter.tables.read[at];
        match &table.read {
            SnapshotProgress::UpTo { key: snapshot_key, .. } if snapshot_key == key => {}
            SnapshotProgress::UpTo { last, .. } if !last.is_empty() => {
                return Err(self.server.fatal_error(format!(
                    "the key of table {} changed during its snapshot. {RESNAPSHOT}",
                    table.name
                )));
            }
            _ if key.is_empty() => self.changes.emitter.set_snapshot_progress(at, SnapshotProgress::Nothing),
            _ => self
                .changes
                .emitter
                .set_snapshot_progress(at, SnapshotProgress::UpTo { key: key.to_vec(), last: Vec::new() }),
        }
        Ok(!key.is_empty())
    }

    /// Waits until all transactions read from the binlog before this call are visible to queries.
    fn wait_for_visibility(&mut self) -> OperatorResult<()> {
        let begin = self.changes.log.at.offset.clone();
        let before = self.changes.log.count;
        let mut pause = Duration::ZERO;
        let mut backoff = Backoff::from_millis(1, 200);
        while self.stream.is_some()
            && !self.server.is_visible_up_to(&begin, self.changes.log.count - before)?
        {
            if self.sender.signals.is_closed() {
                return Err(reader_closed_error());
            }
            std::thread::sleep(pause);
            pause = backoff.next_delay();
            self.catch_up()?;
        }
        Ok(())
    }

    /// Reads and emits one chunk. Returns false if it must be read again. Adapts `limit` to the number of
    /// rows that fit into a chunk.
    fn read_chunk(&mut self, at: usize, limit: &mut usize) -> OperatorResult<bool> {
        let table = self.changes.emitter.tables.read[at].clone();
        let projection = self.changes.emitter.projection(&table, &mut self.server)?;
        let SnapshotProgress::UpTo { key, last } = table.read else { return Ok(false) };
        self.wait_for_visibility()?;

        let mut chunk = TextRows::default();
        let mut count = 0;
        let mut size_when_full = None;
        let selected =
            self.server.select((&projection, &projection.chunk_query(&last, *limit)), &mut chunk, |chunk| {
                match size_when_full {
                    Some((bytes, values)) => {
                        chunk.bytes.truncate(bytes);
                        chunk.values.truncate(values);
                    }
                    None => {
                        count += 1;
                        size_when_full = (chunk.num_bytes() > MAX_CHUNK_BYTES)
                            .then_some((chunk.bytes.len(), chunk.values.len()));
                    }
                }
                true
            });
        if let Err(error) = selected {
            return self.ignore_if_table_changed(at, error).map(|()| false);
        }

        let is_last = size_when_full.is_none() && count < *limit;
        *limit = if size_when_full.is_some() {
            count
        } else {
            (*limit + limit.div_ceil(8)).min(self.settings.chunk_rows)
        };
        self.catch_up()?;
        let emitter = &mut self.changes.emitter;
        let window = std::mem::take(&mut emitter.window);
        if window.is_invalidated {
            return self.send().map(|()| false);
        }

        window.finish(&projection, (&chunk, is_last), &mut self.server, |row| {
            projection.emit(row, INSERT, 0, &mut emitter.rows, &mut emitter.scratch)
        })?;
        let read = match chunk.rows(projection.source_columns.len()).next_back() {
            Some(row) if !is_last => SnapshotProgress::UpTo {
                key,
                last: projection.order_key_values(row).map(<[u8]>::to_vec).collect(),
            },
            _ => SnapshotProgress::All,
        };
        emitter.set_snapshot_progress(at, read);
        self.send().map(|()| true)
    }

    /// Reads a keyless table with a single query. Returns false if the binlog shows a concurrent change to
    /// the table, in which case the caller must retry.
    fn read_keyless_table(&mut self, at: usize) -> OperatorResult<bool> {
        let projection =
            self.changes.emitter.projection(&self.changes.emitter.tables.read[at], &mut self.server)?;
        let what = format!("cannot read table {}", projection.name);
        let has_log = self.stream.is_some();
        if has_log {
            self.changes.emitter.window.keyless_table = Some(at);
            self.wait_for_visibility()?;
            self.server.execute(&what, "START TRANSACTION WITH CONSISTENT SNAPSHOT")?;
            // Read one row to take the metadata lock, which blocks DDL on the table until the transaction
            // ends.
            self.server.execute(&what, &format!("SELECT 1 FROM {} LIMIT 1", projection.name.quoted()))?;
            self.catch_up()?;
            self.send()?;
            if std::mem::take(&mut self.changes.emitter.window).is_invalidated {
                return self.server.execute(&what, "ROLLBACK").map(|()| false);
            }
        }

        let Self { server, changes, emitted: progress, sender, .. } = self;
        changes.emitter.set_snapshot_progress(at, SnapshotProgress::Some);
        let mut emit_row = |row: &mut TextRows| {
            let emitter = &mut changes.emitter;
            projection.emit(row.row(), INSERT, 0, &mut emitter.rows, &mut emitter.scratch)?;
            row.clear();
            if emitter.rows.is_full() {
                let batch = emitter.rows.finish()?;
                changes.store_progress(progress);
                if !sender.send(vec![(0, batch)], progress) {
                    return Err(reader_closed_error());
                }
            }
            Ok(())
        };

        let mut result: OperatorResult<()> = Ok(());
        server.select((&projection, &projection.chunk_query(&[], 0)), &mut TextRows::default(), |row| {
            result = emit_row(row);
            result.is_ok()
        })?;

        if result.is_err() {
            self.server.disconnect();
        }
        result?;
        self.changes.emitter.set_snapshot_progress(at, SnapshotProgress::All);
        self.send()?;
        if has_log {
            self.server.execute(&what, "COMMIT")?;
        }
        Ok(true)
    }
}
