//! Splits the binlog into transactions, and yields the events of the committed ones.
//!
//! The binlog also contains uncommitted changes: a transaction cut off by a crash, XA transactions that are
//! rolled back later, and changes after a savepoint. So events are buffered in a [`Spool`] until their
//! transaction ends. Invariant: `at` is the position before the transaction whose events are being yielded.

use std::collections::HashMap;
use std::sync::Arc;

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_text::base64;

use super::binlog_position::{Gtid, Offset};
use super::compression::{PayloadEvents, inflate_event};
use super::events::{self, Body, Event};
use super::pattern::TableRouter;
use super::progress::{BinlogPosition, EVENTS_NOT_STORED};
use crate::spool::Spool;

/// Maximum total size of the prepared XA transactions in a checkpoint. A transaction that does not fit is
/// read from the binlog again when it commits.
const MAX_PREPARED_BYTES: usize = 16 << 20;

/// Buffers binlog events by transaction, and yields the committed transactions step by step.
pub(super) struct Transactions {
    /// The position after the last transaction that was yielded completely.
    pub(super) at: BinlogPosition,
    /// The number of transactions that have ended.
    pub(super) count: u64,
    /// Whether any table has had an update or delete since the caller has reset this.
    pub(super) has_seen_old_rows: bool,
    pub(super) router: TableRouter,
    memory: Arc<StateMemory>,
    has_checksums: bool,
    open_transaction: Option<OpenTransaction>,
    spool: Spool,
}

#[derive(Default)]
struct OpenTransaction {
    gtid: Option<Gtid>,
    /// Whether the transaction ends with its first statement.
    is_single_statement: bool,
    /// Whether the transaction precedes the start timestamp, or has no effect.
    is_skipped: bool,
    has_rows: bool,
    has_statements: bool,
    /// The length of the spool after the last statement that may have written rows.
    write_end: u64,
    /// Whether [`Step::Begin`] was yielded.
    has_yielded_begin: bool,
    /// The end offset of the transaction's last event, once that event was read.
    end: Option<u32>,
    /// The table ids from the transaction's table map events, and whether each table is captured.
    tables: Vec<(u64, bool)>,
    /// The length of the spool at each savepoint, by lower-case name.
    savepoints: HashMap<Vec<u8>, u64>,
    xa: Option<XaPhase>,
}

/// The XA phase that a binlog transaction contains, with the XA id.
#[derive(PartialEq, Eq)]
enum XaPhase {
    /// XA END was read. A one-phase commit or XA PREPARE follows.
    Ended(String),
    Prepared(String),
    /// XA COMMIT of a transaction whose events are not in the spool yet.
    Unresolved(String),
    /// XA COMMIT or XA ROLLBACK.
    Decided(String),
}

pub(super) enum Step<'a> {
    Begin {
        gtid: Option<Gtid>,
        has_rows: bool,
    },
    /// A statement, table map or rows event, and the name of its file.
    Event(Event<'a>, &'a str),
    /// The transaction is complete, and [`Transactions::at`] is the position after it.
    End,
}

fn malformed_event_error(after: &Offset, reason: impl std::fmt::Display) -> OperatorError {
    OperatorError::fatal(format!("cannot decode the binlog after {after}: {reason}"))
}

impl Transactions {
    pub(super) fn new(at: BinlogPosition, router: TableRouter, memory: Arc<StateMemory>) -> Self {
        let spool = Spool::new(memory.clone());
        Self {
            at,
            count: 0,
            has_seen_old_rows: false,
            router,
            memory,
            has_checksums: false,
            open_transaction: None,
            spool,
        }
    }

    /// Processes the server's next event. [`Transactions::next`] must have nothing left to yield.
    pub(super) fn process_event(&mut self, bytes: &[u8]) -> OperatorResult<()> {
        let bytes = events::strip_checksum(bytes, &mut self.has_checksums)
            .map_err(|e| self.malformed_event_error(e))?;
        let inflated = inflate_event(bytes).map_err(|e| self.malformed_event_error(e))?;
        let bytes = inflated.as_deref().unwrap_or(bytes);
        let event = events::decode(bytes).map_err(|e| self.malformed_event_error(e))?;
        let Body::Payload(payload) = event.body else { return self.apply(event, bytes) };
        let mut payload =
            PayloadEvents::new(payload, event.end).map_err(|e| self.malformed_event_error(e))?;
        while let Some(bytes) = payload.next().map_err(|e| self.malformed_event_error(e))? {
            self.apply(events::decode(bytes).map_err(|e| self.malformed_event_error(e))?, bytes)?;
        }
        Ok(())
    }

    fn malformed_event_error(&self, reason: impl std::fmt::Display) -> OperatorError {
        malformed_event_error(&self.at.offset, reason)
    }

    fn apply(&mut self, Event { time, end, body }: Event<'_>, bytes: &[u8]) -> OperatorResult<()> {
        self.has_seen_old_rows |= matches!(&body, Body::Rows(rows) if rows.has_old);
        match body {
            Body::Rotate(file, offset) => {
                self.discard();
                self.at.offset = Offset { file: String::from_utf8_lossy(file).into_owned(), bytes: offset };
            }
            Body::Heartbeat(Some(offset)) if self.open_transaction.is_none() => self.advance_to(offset),
            Body::Format | Body::Heartbeat(_) | Body::Other if self.open_transaction.is_none() => {
                self.advance_to(end.into())
            }
            Body::Format | Body::Heartbeat(_) | Body::Other => {}
            Body::Payload(_) => {
                return Err(self.malformed_event_error("a compressed transaction contains another"));
            }
            Body::Begin { gtid, is_single_statement, has_no_effect } => {
                self.discard();
                let open = self.open(time);
                (open.gtid, open.is_single_statement) = (gtid, is_single_statement);
                open.is_skipped |= has_no_effect;
            }
            Body::Query(query) => self.apply_query(query.text, bytes, time, end)?,
            Body::Commit => self.open(time).end = Some(end),
            Body::Prepare => {
                let open = self.open(time);
                let Some(XaPhase::Ended(xid)) = open.xa.take() else {
                    return Err(self.malformed_event_error("XA PREPARE does not follow XA END"));
                };
                (open.xa, open.end) = (Some(XaPhase::Prepared(xid)), Some(end));
            }
            Body::Table(map) => {
                let is_captured = !self.router.outputs(map.database, map.table).is_empty();
                let open = self.open(time);
                open.is_single_statement = false;
                open.tables.retain(|(id, _)| *id != map.id);
                open.tables.push((map.id, is_captured));
                if is_captured {
                    open.has_rows = true;
                    self.buffer(bytes, time)?;
                }
            }
            Body::Rows(rows) => match self.open(time).tables.iter().find(|(id, _)| *id == rows.table) {
                Some((_, true)) => self.buffer(bytes, time)?,
                Some((_, false)) => {}
                None => {
                    return Err(self.malformed_event_error("reading began in the middle of a transaction"));
                }
            },
        }
        Ok(())
    }

    fn advance_to(&mut self, offset: u64) {
        self.at.offset.bytes = self.at.offset.bytes.max(offset);
    }

    /// Returns the open transaction, or opens one at `time`. The transaction's first event may be missing if
    /// reading began at an offset.
    fn open(&mut self, time: u32) -> &mut OpenTransaction {
        self.open_transaction.get_or_insert_with(|| {
            // Stop skipping once the start time is reached. Compare in seconds, the binlog's precision.
            self.at.not_before.take_if(|millis| i64::from(time) >= *millis / 1000);
            OpenTransaction {
                is_single_statement: true,
                is_skipped: self.at.not_before.is_some(),
                ..OpenTransaction::default()
            }
        })
    }

    fn buffer(&mut self, event: &[u8], time: u32) -> OperatorResult<()> {
        if self.open(time).is_skipped { Ok(()) } else { self.spool.push(event) }
    }

    /// Drops the open transaction, if there is one.
    fn discard(&mut self) {
        self.open_transaction = None;
        self.spool.clear();
    }

    fn apply_query(&mut self, text: &[u8], event: &[u8], time: u32, end: u32) -> OperatorResult<()> {
        let after = |prefix: &str| text.strip_prefix(prefix.as_bytes());
        let xid = |prefix: &str| after(prefix).map(|xid| String::from_utf8_lossy(xid).into_owned());
        let buffered = self.spool.len();
        let open = self.open(time);
        if text == b"BEGIN" || after("XA START ").is_some() {
            open.is_single_statement = false;
        } else if text == b"COMMIT" {
            open.end = Some(end);
        } else if text == b"ROLLBACK" {
            open.end = Some(end);
            self.roll_back(0, event, time)?;
        } else if let Some(name) = after("SAVEPOINT ") {
            open.savepoints.insert(name.to_ascii_lowercase(), buffered);
        } else if let Some(name) = after("ROLLBACK TO ") {
            // A savepoint that was set before the first change is not logged, so an unknown savepoint means
            // the start of the transaction.
            let length = open.savepoints.get(&name.to_ascii_lowercase()).copied().unwrap_or(0);
            self.roll_back(length, event, time)?;
        } else if let Some(xid) = xid("XA END ") {
            open.xa = Some(XaPhase::Ended(xid));
        } else if let Some(xid) = xid("XA ROLLBACK ") {
            (open.xa, open.end) = (Some(XaPhase::Decided(xid)), Some(end));
        } else if let Some(xid) = xid("XA COMMIT ") {
            let phase = if open.is_skipped { XaPhase::Decided } else { XaPhase::Unresolved };
            (open.xa, open.end) = (Some(phase(xid)), Some(end));
            self.restore_prepared()?;
        } else {
            open.has_statements = true;
            open.end = open.is_single_statement.then_some(end);
            self.buffer(event, time)?;
            // Even in row format, a transaction can contain the server's DROP TEMPORARY TABLE.
            if after("DROP ").is_none() {
                self.open(time).write_end = self.spool.len();
            }
        }
        Ok(())
    }

    /// Discards the events after the first `length` bytes. A discarded statement may have written a table without
    /// transactions, so the rollback `event` takes its place, as a statement that is not known to be harmless.
    fn roll_back(&mut self, length: u64, event: &[u8], time: u32) -> OperatorResult<()> {
        self.spool.truncate(length);
        if self.open(time).write_end > length {
            self.buffer(event, time)?;
            self.open(time).write_end = self.spool.len();
        }
        Ok(())
    }

    /// Loads the events for an XA COMMIT from the position's prepared transactions, if they are stored there.
    fn restore_prepared(&mut self) -> OperatorResult<()> {
        let Some((xid, _)) = self.unresolved_commit() else { return Ok(()) };
        let Some((_, encoded)) = self
            .at
            .prepared
            .iter()
            .find(|(prepared, events)| *prepared == xid && events != EVENTS_NOT_STORED)
        else {
            return Ok(());
        };

        let mut bytes = Vec::new();
        if !base64::decode(encoded.as_bytes(), &mut bytes) {
            return Err(
                self.malformed_event_error(format_args!("the checkpoint has a corrupt XA transaction {xid}"))
            );
        }

        let mut events = Spool::new(self.memory.clone());
        events.restore(bytes);
        self.resolve_commit(events);
        Ok(())
    }

    /// The id and end offset of an XA COMMIT whose events the caller must [supply](Self::resolve_commit).
    pub(super) fn unresolved_commit(&self) -> Option<(String, Offset)> {
        let open = self.open_transaction.as_ref()?;
        let (Some(XaPhase::Unresolved(xid)), Some(end)) = (&open.xa, open.end) else { return None };
        Some((xid.clone(), Offset { file: self.at.offset.file.clone(), bytes: self.widen_offset(end) }))
    }

    /// Supplies the prepared events of the XA COMMIT that [`Self::unresolved_commit`] returned.
    pub(super) fn resolve_commit(&mut self, events: Spool) {
        if let Some(open) = &mut self.open_transaction
            && let Some(XaPhase::Unresolved(xid)) = open.xa.take()
        {
            (open.xa, open.has_rows) = (Some(XaPhase::Decided(xid)), events.len() > 0);
            self.spool = events;
        }
    }

    /// Widens an event's 32-bit end offset, which wraps around when a large transaction grows a file beyond 4
    /// GiB.
    fn widen_offset(&self, end: u32) -> u64 {
        self.at.offset.bytes.saturating_add(u64::from(end.wrapping_sub(self.at.offset.bytes as u32)))
    }

    /// Skips a transaction that has ended, instead of yielding it. Returns the transaction's events if it is
    /// the prepare phase of the XA transaction `xid`.
    pub(super) fn skip_unless_prepared(&mut self, xid: &str) -> Option<Spool> {
        let open = self.open_transaction.as_ref()?;
        let end = open.end?;
        let is_wanted = matches!(&open.xa, Some(XaPhase::Prepared(prepared)) if prepared == xid);
        let events = is_wanted.then(|| std::mem::replace(&mut self.spool, Spool::new(self.memory.clone())));
        self.at.offset.bytes = self.widen_offset(end);
        self.discard();
        events
    }

    /// The offset after the transaction that is being yielded.
    pub(super) fn transaction_end(&self) -> Offset {
        let end = self.open_transaction.as_ref().and_then(|open| open.end);
        let bytes = end.map_or(self.at.offset.bytes, |end| self.widen_offset(end));
        Offset { file: self.at.offset.file.clone(), bytes }
    }

    /// Whether the transaction that is yielded next contains DDL or other statements.
    pub(super) fn has_pending_statements(&self) -> bool {
        self.open_transaction.as_ref().is_some_and(|open| open.has_statements)
    }

    /// The next step of the committed transactions, or `None` if more events are needed.
    pub(super) fn next(&mut self) -> OperatorResult<Option<Step<'_>>> {
        let Some(open) = &mut self.open_transaction else { return Ok(None) };
        let Some(end) = open.end else { return Ok(None) };
        if let Some(XaPhase::Unresolved(xid)) = &open.xa {
            return Err(malformed_event_error(
                &self.at.offset,
                format_args!("XA COMMIT {xid} has no XA PREPARE"),
            ));
        }

        let is_prepared = matches!(open.xa, Some(XaPhase::Prepared(_)));
        if !std::mem::replace(&mut open.has_yielded_begin, true) {
            return Ok(Some(Step::Begin {
                gtid: open.gtid.clone(),
                has_rows: open.has_rows && !is_prepared,
            }));
        }
        if self.spool.has_next() && !is_prepared {
            let event =
                events::decode(self.spool.next()?).map_err(|e| malformed_event_error(&self.at.offset, e))?;
            return Ok(Some(Step::Event(event, &self.at.offset.file)));
        }

        let OpenTransaction { gtid, xa, is_skipped, .. } = std::mem::take(open);
        if let Some(XaPhase::Prepared(xid) | XaPhase::Decided(xid)) = xa {
            self.at.prepared.retain(|(prepared, _)| *prepared != xid);
            if is_prepared && !is_skipped {
                self.store_prepared(xid);
            }
        }
        self.at.offset.bytes = self.widen_offset(end);
        if self.at.gtids.take_if(|gtids| !gtid.is_some_and(|gtid| gtids.add(gtid))).is_some() {
            notice::warn(
                WarningKind::Speed,
                format_args!(
                    "the transaction before {} has no GTID: from now on the job resumes by file offset, and cannot \
                 fail over to another server",
                    self.at.offset
                ),
            );
        }
        self.discard();
        self.count += 1;
        Ok(Some(Step::End))
    }

    /// Adds the buffered events to the position as a prepared XA transaction, if there is room.
    fn store_prepared(&mut self, xid: String) {
        let stored: usize = self.at.prepared.iter().map(|(xid, events)| xid.len() + events.len()).sum();
        if let Some(bytes) =
            self.spool.in_memory_bytes().filter(|bytes| stored + bytes.len() <= MAX_PREPARED_BYTES)
        {
            let mut events = String::new();
            base64::append(bytes, &mut events);
            self.at.prepared.push((xid, events));
        } else {
            self.at.prepared.push((xid, EVENTS_NOT_STORED.to_owned()));
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::binlog_position::Gtids;
    use super::super::statements::tests::pattern;
    use super::*;

    /// Builds MariaDB events from a shorthand. `{` and `}` enclose a transaction, and `[` precedes a single
    /// statement. `t` maps a captured table and `o` another one. `+1` inserts a row and `-1` deletes one.
    /// `xa` prepares an XA transaction. Anything else is a statement.
    pub(in super::super) fn log(words: &str) -> Vec<Vec<u8>> {
        let mut number = 0u64;
        let mut table = 0;
        let event = |(at, word): (usize, &str)| {
            let (code, body) = match word {
                "{" | "[" => {
                    number += 1;
                    (162, [&number.to_le_bytes()[..], &[0; 4], &[u8::from(word == "[")]].concat())
                }
                "}" => (16, Vec::new()),
                "xa" => (38, vec![0]),
                "t" | "o" => {
                    table = word.as_bytes()[0];
                    (
                        19,
                        [&[table, 0, 0, 0, 0, 0, 0, 0][..], b"\x04shop\0\x01", &[table, 0, 1, 1, 0]].concat(),
                    )
                }
                _ if word.starts_with(['+', '-']) => {
                    let rows = word[1..].bytes().flat_map(|digit| [0, digit - b'0']);
                    (
                        if word.starts_with('+') { 23 } else { 25 },
                        [table, 0, 0, 0, 0, 0, 0, 0, 1, 1].into_iter().chain(rows).collect(),
                    )
                }
                text => (2, [&[0; 8][..], &[4, 0, 0, 0, 0], b"shop\0", text.as_bytes()].concat()),
            };
            let end = (at as u32 + 1) * 100;
            [&(at as u32).to_le_bytes()[..], &[code, 1, 0, 0, 0], &[0; 4], &end.to_le_bytes(), &[0; 2], &body]
                .concat()
        };
        words.split('|').enumerate().map(event).collect()
    }

    /// The values of the committed rows.
    fn committed_values(transactions: &mut Transactions, words: &str) -> Result<Vec<u8>, String> {
        yielded_values(transactions, &log(words))
    }

    fn yielded_values(transactions: &mut Transactions, events: &[Vec<u8>]) -> Result<Vec<u8>, String> {
        let mut values = Vec::new();
        for event in events {
            transactions.process_event(event).map_err(|e| e.to_string())?;
            while let Some(step) = transactions.next().map_err(|e| e.to_string())? {
                if let Step::Event(Event { body: Body::Rows(rows), .. }, _) = step {
                    values.push(rows.rows?.0[1]);
                }
            }
        }
        Ok(values)
    }

    fn reader(at: BinlogPosition) -> Transactions {
        Transactions::new(at, TableRouter::new([pattern()]), StateMemory::of_process())
    }

    #[test]
    fn spilled_transaction_can_be_rolled_back() {
        let rows = "+1|".repeat(50);
        let words = format!("{{|t|+2|SAVEPOINT a|{rows}ROLLBACK TO a|+3|}}|{{|t|{rows}{{|t|{rows}}}");
        assert_eq!(
            committed_values(&mut reader(BinlogPosition::default()), &words),
            Ok([&[2, 3][..], &[1; 50]].concat())
        );
    }

    #[test]
    fn xa_transaction_missing_from_the_checkpoint_is_read_from_the_binlog() {
        let words = format!("{{|t|+9|XA END 'a'|xa|[|XA COMMIT 'a'|{{|t|{}XA END 'a'|xa", "+1|".repeat(50));
        let mut main = reader(BinlogPosition::default());
        assert_eq!(committed_values(&mut main, &words), Ok(vec![9]));
        assert!(matches!(&main.at.prepared[..], [(_, events)] if events == EVENTS_NOT_STORED));
        assert!(
            committed_values(&mut main, "[|XA COMMIT 'a'").is_err_and(|e| e.contains("has no XA PREPARE"))
        );

        let mut search = reader(BinlogPosition::default());
        let mut found = None;
        for event in log(&words) {
            search.process_event(&event).expect("a valid event");
            found = search.skip_unless_prepared("'a'").or(found);
        }

        main.resolve_commit(found.expect("the prepared XA transaction is found"));
        assert_eq!(main.unresolved_commit(), None);
        let steps = std::iter::from_fn(|| main.next().expect("a valid event").map(drop)).count();
        assert_eq!(steps, 53, "the begin, the table map, the rows and the end");
    }

    #[test]
    fn transaction_payload_event_is_unpacked_and_rejected_if_truncated() {
        let mut events = log("{|t|+4|+5|}");
        let mut payload = [&events[0][..19], b"\x02\x03\xfc\xff\0\0"].concat();
        payload[4] = 40;
        for mut event in events.split_off(1) {
            let length = event.len() as u32;
            event[9..13].copy_from_slice(&length.to_le_bytes());
            payload.extend(event);
        }
        events.push(payload);
        assert_eq!(yielded_values(&mut reader(BinlogPosition::default()), &events), Ok(vec![4, 5]));
        events[1].pop();
        assert!(
            yielded_values(&mut reader(BinlogPosition::default()), &events)
                .is_err_and(|e| e.contains("corrupt"))
        );
    }

    #[test]
    fn only_committed_rows_are_yielded() {
        let mut log = reader(BinlogPosition { gtids: Gtids::parse_mariadb(""), ..BinlogPosition::default() });
        let words =
            "{|t|+1|o|+9|}|{|t|+2|{|t|+3|ROLLBACK|{|t|+4|SAVEPOINT `a`|+5|ROLLBACK TO `a`|+6|COMMIT|{|t|+7";
        assert_eq!(committed_values(&mut log, words), Ok(vec![1, 4, 6]));
        assert_eq!((log.at.offset.bytes, log.at.gtids), (2100, Gtids::parse_mariadb("0-1-4")));
    }

    #[test]
    fn prepared_xa_transaction_is_checkpointed_until_commit_or_rollback() {
        let mut log = reader(BinlogPosition::default());
        assert_eq!(
            committed_values(&mut log, "{|t|+1|XA END 'a'|xa|{|t|+2|XA END 'b'|xa|{|t|+3|}"),
            Ok(vec![3])
        );
        let mut log = reader(log.at);
        assert_eq!(committed_values(&mut log, "[|XA ROLLBACK 'a'|[|XA COMMIT 'b'"), Ok(vec![2]));
        assert_eq!(log.at.prepared, []);
    }

    #[test]
    fn earlier_transactions_are_skipped_by_timestamp_and_starting_mid_transaction_fails() {
        let mut log = reader(BinlogPosition { not_before: Some(2500), ..BinlogPosition::default() });
        assert_eq!(committed_values(&mut log, "{|t|+1|}|{|t|+2|}"), Ok(vec![2]));
        assert!(
            committed_values(&mut reader(BinlogPosition::default()), "+1|}")
                .is_err_and(|e| e.contains("middle"))
        );
    }

    #[test]
    fn corrupt_event_is_rejected() {
        let mut log = reader(BinlogPosition::default());
        let format = [&[0, 0, 0, 0, 15][..], &[0; 14], &[1, 0, 0, 0, 0]].concat();
        assert!(log.process_event(&format).is_ok());
        let event = &self::log("{")[0];
        let sum = crc32fast::hash(event);
        assert!(log.process_event(&[event, &sum.to_le_bytes()[..]].concat()).is_ok());
        assert!(
            log.process_event(&[event, &(sum ^ 1).to_le_bytes()[..]].concat())
                .is_err_and(|e| e.to_string().contains("checksum"))
        );
    }
}
