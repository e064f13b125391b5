//! The incremental snapshot: reads tables in chunks, in key order, while the binlog is streamed. It takes no
//! locks and keeps no transaction open.
//!
//! Each chunk is emitted as of the current binlog position ([`ChunkWindow`]). So a reader can resume after any
//! chunk, and every emitted change refers to a row that was already emitted.

use std::time::Duration;

use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_net::backoff::Backoff;
use streamkeeper_types::row_kind::INSERT;

use super::follow::{Session, unwanted};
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
            self.server.run("cannot read tables", "START TRANSACTION WITH CONSISTENT SNAPSHOT")?;
        }
        self.catch_up()?;
        // The key that a table has been seen to have since it was last altered.
        let mut known: Option<(Name, Vec<KeyColumn>)> = None;
        let (mut limit, mut attempts) = (self.settings.chunk_rows, 0);
        while let Some(at) = self.next_table() {
            let name = self.changes.told.tables.read[at].name.clone();
            self.changes.told.window = ChunkWindow::default();
            let key = match known.take().filter(|(of, _)| *of == name) {
                Some((_, key)) => key,
                None => match self.server.key(&name) {
                    Ok(key) => key,
                    Err(error) => {
                        self.excuse(at, error)?;
                        continue;
                    }
                },
            };
            let is_told = if self.check_key(at, &key)? {
                self.read_chunk(at, &mut limit)?
            } else {
                self.read_whole(at)?
            };
            known = is_told.then(|| (name.clone(), key));
            attempts = if is_told { 0 } else { attempts + 1 };
            if attempts == WARN_AFTER_ATTEMPTS {
                notice::warn(format_args!(
                    "the snapshot of table {name} is waiting for a moment without concurrent \
                     changes. A PRIMARY KEY would avoid this wait"
                ));
            }
        }
        self.send()
    }

    /// Gives back the failure of a query, unless the table was dropped or altered just then.
    fn excuse(&mut self, at: usize, error: OperatorError) -> OperatorResult<()> {
        if error.is_recoverable() {
            return Err(error);
        }
        let before = self.changes.told.tables.read.get(at).cloned();
        self.catch_up()?;
        if self.changes.told.tables.read.get(at) == before.as_ref() { Err(error) } else { Ok(()) }
    }

    /// The one that was begun, or else the first that was not.
    fn next_table(&self) -> Option<usize> {
        let tables = &self.changes.told.tables.read;
        let begun = tables.iter().position(|table| matches!(table.read, SnapshotProgress::UpTo { .. }));
        begun.or_else(|| tables.iter().position(|table| table.read == SnapshotProgress::Nothing))
    }

    /// Lets a table be read in the order of this key. False: it has none.
    fn check_key(&mut self, at: usize, key: &[KeyColumn]) -> OperatorResult<bool> {
        let table = &self.changes.told.tables.read[at];
        match &table.read {
            SnapshotProgress::UpTo { key: known, .. } if known == key => {}
            SnapshotProgress::UpTo { last, .. } if !last.is_empty() => {
                return Err(self.server.fatal(format!(
                    "the key of table {} changed during its snapshot. {RESNAPSHOT}",
                    table.name
                )));
            }
            _ if key.is_empty() => self.changes.told.set_read(at, SnapshotProgress::Nothing),
            _ => {
                self.changes.told.set_read(at, SnapshotProgress::UpTo { key: key.to_vec(), last: Vec::new() })
            }
        }
        Ok(!key.is_empty())
    }

    /// Waits until queries see all that is before the window.
    fn settle(&mut self) -> OperatorResult<()> {
        let (begin, before) = (self.changes.log.at.offset.clone(), self.changes.log.count);
        let (mut pause, mut backoff) = (Duration::ZERO, Backoff::from_millis(1, 200));
        while self.stream.is_some()
            && !self.server.shows_all_before(&begin, self.changes.log.count - before)?
        {
            if self.outlet.wishes.are_over() {
                return Err(unwanted());
            }
            std::thread::sleep(pause);
            pause = backoff.next_delay();
            self.catch_up()?;
        }
        Ok(())
    }

    /// False: it has to be read again. `limit` follows how many rows there is room for.
    fn read_chunk(&mut self, at: usize, limit: &mut usize) -> OperatorResult<bool> {
        let table = self.changes.told.tables.read[at].clone();
        let reading = self.changes.told.reading(&table, &mut self.server)?;
        let SnapshotProgress::UpTo { key, last } = table.read else { return Ok(false) };
        self.settle()?;
        let (mut chunk, mut count, mut full) = (TextRows::default(), 0, None);
        let selected = self.server.select((&reading, &reading.query(&last, *limit)), &mut chunk, |chunk| {
            match full {
                Some((bytes, values)) => {
                    chunk.bytes.truncate(bytes);
                    chunk.values.truncate(values);
                }
                None => {
                    count += 1;
                    full = (chunk.num_bytes() > MAX_CHUNK_BYTES)
                        .then_some((chunk.bytes.len(), chunk.values.len()));
                }
            }
            true
        });
        if let Err(error) = selected {
            return self.excuse(at, error).map(|()| false);
        }
        let is_last = full.is_none() && count < *limit;
        *limit =
            if full.is_some() { count } else { (*limit + limit.div_ceil(8)).min(self.settings.chunk_rows) };
        self.catch_up()?;
        let told = &mut self.changes.told;
        let window = std::mem::take(&mut told.window);
        if window.is_spoiled {
            return self.send().map(|()| false);
        }
        window.finish(&reading, (&chunk, is_last), &mut self.server, |row| {
            reading.tell(row, INSERT, 0, &mut told.rows, &mut told.room)
        })?;
        let read = match chunk.rows(reading.sources.len()).next_back().filter(|_| !is_last) {
            Some(row) => {
                SnapshotProgress::UpTo { key, last: reading.key_of(row).map(<[u8]>::to_vec).collect() }
            }
            None => SnapshotProgress::All,
        };
        told.set_read(at, read);
        self.send().map(|()| true)
    }

    /// Reads a table without a key by one query, as it is at a moment around which the log has no change of it. False: this was none.
    fn read_whole(&mut self, at: usize) -> OperatorResult<bool> {
        let reading = self.changes.told.reading(&self.changes.told.tables.read[at], &mut self.server)?;
        let (what, has_log) = (format!("cannot read table {}", reading.name), self.stream.is_some());
        if has_log {
            self.changes.told.window.of_whole = Some(at);
            self.settle()?;
            self.server.run(&what, "START TRANSACTION WITH CONSISTENT SNAPSHOT")?;
            // Nobody alters it from here on.
            self.server.run(&what, &format!("SELECT 1 FROM {} LIMIT 1", reading.name.quoted()))?;
            self.catch_up()?;
            self.send()?;
            if std::mem::take(&mut self.changes.told.window).is_spoiled {
                return self.server.run(&what, "ROLLBACK").map(|()| false);
            }
        }
        let Self { server, changes, told: progress, outlet, .. } = self;
        changes.told.set_read(at, SnapshotProgress::Some);
        let mut take = |row: &mut TextRows| {
            let told = &mut changes.told;
            reading.tell(row.row(), INSERT, 0, &mut told.rows, &mut told.room)?;
            row.clear();
            if told.rows.is_full() {
                let batch = told.rows.finish()?;
                changes.note(progress);
                outlet.send(Some(batch), progress).then_some(()).ok_or_else(unwanted)?;
            }
            Ok(())
        };
        let mut taken: OperatorResult<()> = Ok(());
        server.select((&reading, &reading.query(&[], 0)), &mut TextRows::default(), |row| {
            taken = take(row);
            taken.is_ok()
        })?;
        if taken.is_err() {
            self.server.rest();
        }
        taken?;
        self.changes.told.set_read(at, SnapshotProgress::All);
        self.send()?;
        if has_log {
            self.server.run(&what, "COMMIT")?;
        }
        Ok(true)
    }
}
