//! Splits the binlog into transactions, and yields the events of the committed ones. Does no I/O.
//!
//! The binlog also contains uncommitted changes: a transaction cut off by a crash, XA transactions that are
//! rolled back later, and changes after a savepoint. So events are buffered until their transaction ends.
//! Invariant: `at` is the position before the transaction whose events are being yielded.

use streamkeeper_text::base64;

use super::binlog_position::Gtid;
use super::events::{self, Body, Event};
use super::progress::BinlogPosition;
use super::statements::Pattern;
use crate::db::mysql::client::Reader;

/// Maximum bytes buffered per transaction. The events of a larger one are yielded before its outcome is
/// known.
const MAX_BUFFERED_TRANSACTION_BYTES: usize = 32 << 20;
/// Maximum total size of prepared XA transactions, which are stored in checkpoints.
const MAX_PREPARED: usize = 16 << 20;

pub(super) struct Transactions {
    pub(super) at: BinlogPosition,
    /// How many have ended.
    pub(super) count: u64,
    pattern: Pattern,
    has_checksums: bool,
    open: Option<OpenTransaction>,
    /// Events, each behind its length.
    held: Vec<u8>,
    /// So much of them was given.
    given: usize,
    /// The tables that the transaction has described, and whether each is wanted.
    tables: Vec<(u64, bool)>,
    /// Some of the next transaction was told by an earlier reader.
    is_begun: bool,
}

#[derive(Default)]
struct OpenTransaction {
    gtid: Option<Gtid>,
    is_single: bool,
    is_skipped: bool,
    /// Its events are given.
    is_released: bool,
    end: Option<u32>,
    /// With how much was held then.
    savepoints: Vec<(Vec<u8>, usize)>,
    /// Its id, if it is an XA transaction.
    xid: Option<String>,
    /// The XA transaction that it commits or rolls back.
    decides: Option<String>,
}

pub(super) enum Step<'a> {
    /// A statement, a table or rows, and the file that it is in.
    Event(Event<'a>, &'a str),
    /// The transaction is over, and `at` behind it.
    End,
}

impl Transactions {
    pub(super) fn new(at: BinlogPosition, is_begun: bool, pattern: Pattern) -> Self {
        let (held, tables) = (Vec::new(), Vec::new());
        Self { at, count: 0, pattern, has_checksums: false, open: None, held, given: 0, tables, is_begun }
    }

    /// Takes the server's next event. All that [`Transactions::next`] had to give must have been taken.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Result<(), String> {
        let bytes = events::checked(bytes, &mut self.has_checksums)?;
        let Event { time, end, body } = events::decode(bytes)?;
        match body {
            Body::Rotate(file, offset) => {
                self.cut_off()?;
                self.at.offset.file = String::from_utf8_lossy(file).into_owned();
                self.at.offset.bytes = offset;
            }
            Body::Heartbeat(Some(offset)) if self.open.is_none() => self.pass(offset),
            Body::Format | Body::Heartbeat(_) | Body::Other if self.open.is_none() => self.pass(end.into()),
            Body::Format | Body::Heartbeat(_) | Body::Other => {}
            Body::Begin { gtid, is_single } => {
                self.cut_off()?;
                let open = self.open(time);
                (open.gtid, open.is_single) = (gtid, is_single);
            }
            Body::Query(query) => self.query(query.text, bytes, time, end)?,
            Body::Commit => self.open(time).end = Some(end),
            Body::Prepare => self.prepare(time, end)?,
            Body::Table(map) => {
                let name = |name| std::str::from_utf8(name).unwrap_or_default();
                let is_wanted = self.pattern.has(name(map.database), name(map.table));
                self.open(time).is_single = false;
                self.tables.retain(|(id, _)| *id != map.id);
                self.tables.push((map.id, is_wanted));
                if is_wanted {
                    self.hold(bytes, time);
                }
            }
            Body::Rows(rows) => match self.tables.iter().find(|(id, _)| *id == rows.table) {
                Some((_, true)) => self.hold(bytes, time),
                Some((_, false)) => {}
                None => return Err("reading began in the middle of a transaction".into()),
            },
        }
        Ok(())
    }

    fn pass(&mut self, offset: u64) {
        self.at.offset.bytes = self.at.offset.bytes.max(offset);
    }

    /// The transaction that an event of this time is in. Where reading begins at an offset, its first event may be missing.
    fn open(&mut self, time: u32) -> &mut OpenTransaction {
        self.open.get_or_insert_with(|| {
            // The log has whole seconds.
            self.at.not_before.take_if(|millis| i64::from(time) >= *millis / 1000);
            OpenTransaction {
                is_single: true,
                is_skipped: self.at.not_before.is_some(),
                ..OpenTransaction::default()
            }
        })
    }

    fn hold(&mut self, event: &[u8], time: u32) {
        if !self.open(time).is_skipped {
            self.held.extend((event.len() as u32).to_le_bytes());
            self.held.extend_from_slice(event);
            self.open(time).is_released |= self.held.len() > MAX_BUFFERED_TRANSACTION_BYTES;
        }
    }

    /// Forgets all but the first bytes that are held.
    fn take_back(&mut self, kept: usize) -> Result<(), String> {
        if self.is_begun || self.open.as_ref().is_some_and(|open| open.is_released) {
            return Err(format!(
                "a transaction of more than {} MiB was not committed, but some of its rows were \
                 already emitted. Restart the job from scratch",
                MAX_BUFFERED_TRANSACTION_BYTES >> 20
            ));
        }
        self.held.truncate(kept);
        Ok(())
    }

    /// Something begins that no transaction has within it.
    fn cut_off(&mut self) -> Result<(), String> {
        if self.open.is_some() {
            self.take_back(0)?;
            self.open = None;
        }
        Ok(())
    }

    fn query(&mut self, text: &[u8], event: &[u8], time: u32, end: u32) -> Result<(), String> {
        let behind = |begin: &str| text.strip_prefix(begin.as_bytes());
        let xid = |begin: &str| behind(begin).map(|xid| String::from_utf8_lossy(xid).into_owned());
        let held = self.held.len();
        let open = self.open(time);
        if text == b"BEGIN" || behind("XA START ").is_some() {
            open.is_single = false;
        } else if text == b"COMMIT" {
            open.end = Some(end);
        } else if text == b"ROLLBACK" {
            open.end = Some(end);
            self.take_back(0)?;
        } else if let Some(name) = behind("SAVEPOINT ") {
            open.savepoints.retain(|(known, _)| !known.eq_ignore_ascii_case(name));
            open.savepoints.push((name.to_vec(), held));
        } else if let Some(name) = behind("ROLLBACK TO ") {
            // One that was set before the first change is not in the log.
            let found = open.savepoints.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
            let kept = found.map_or(0, |(_, held)| *held);
            // What is released has been committed, unless it is too large to be held.
            let is_begun = std::mem::take(&mut self.is_begun);
            self.take_back(kept)?;
            self.is_begun = is_begun;
        } else if let Some(xid) = xid("XA END ") {
            open.xid = Some(xid);
        } else if let Some(xid) = xid("XA ROLLBACK ") {
            (open.decides, open.end) = (Some(xid), Some(end));
        } else if let Some(xid) = xid("XA COMMIT ") {
            (open.decides, open.end) = (Some(xid.clone()), Some(end));
            let events = self.at.prepared.iter().find(|(prepared, _)| *prepared == xid);
            if events.is_some_and(|(_, events)| !base64::decode(events.as_bytes(), &mut self.held)) {
                return Err(format!("the checkpoint has a corrupt XA transaction {xid}"));
            }
        } else {
            open.end = open.is_single.then_some(end);
            self.hold(event, time);
        }
        Ok(())
    }

    fn prepare(&mut self, time: u32, end: u32) -> Result<(), String> {
        let open = self.open(time);
        open.end = Some(end);
        let (xid, is_released) = (open.xid.take().unwrap_or_default(), open.is_released);
        let before: usize = self.at.prepared.iter().map(|(_, events)| events.len()).sum();
        if is_released || before + self.held.len() > MAX_PREPARED {
            return Err(format!("the prepared XA transactions exceed {} MiB", MAX_PREPARED >> 20));
        }
        if !self.held.is_empty() {
            let mut events = String::new();
            base64::append(&std::mem::take(&mut self.held), &mut events);
            self.at.prepared.push((xid, events));
        }
        Ok(())
    }

    /// What comes next of the transactions that were committed; `None`: more has to be taken.
    pub(super) fn next(&mut self) -> Result<Option<Step<'_>>, String> {
        let Some(open) = self.open.as_ref().filter(|open| open.is_released || open.end.is_some()) else {
            return Ok(None);
        };
        if self.given < self.held.len() {
            let mut rest = Reader(&self.held[self.given..]);
            let event = rest
                .number(4)
                .and_then(|length| rest.take(length as usize))
                .ok_or("an event is truncated")?;
            self.given += 4 + event.len();
            return Ok(Some(Step::Event(events::decode(event)?, &self.at.offset.file)));
        }
        self.held.clear();
        self.given = 0;
        let Some(end) = open.end else { return Ok(None) };
        // An event says where it ends by 32 bits, and one transaction may make a file longer.
        self.at.offset.bytes += u64::from(end.wrapping_sub(self.at.offset.bytes as u32));
        self.at.gtids.take_if(|gtids| !open.gtid.is_some_and(|gtid| gtids.add(gtid)));
        self.at.prepared.retain(|(xid, _)| Some(xid) != open.decides.as_ref());
        (self.open, self.is_begun) = (None, false);
        self.tables.clear();
        self.count += 1;
        Ok(Some(Step::End))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::binlog_position::Gtids;
    use super::super::statements::tests::pattern;
    use super::*;

    /// Events of MariaDB by short words: `{` and `}` around a transaction, `[` before a single statement, `t` for a table that is read and `o` for
    /// another, `+1` for a row that is inserted into it and `-1` for one that is deleted, `xa` for the end of one that is prepared. All else is a statement.
    pub(in super::super) fn log(words: &str) -> Vec<Vec<u8>> {
        let (mut number, mut table) = (0u64, 0);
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

    /// The values of the rows that are given.
    fn given(transactions: &mut Transactions, words: &str) -> Result<Vec<u8>, String> {
        let mut values = Vec::new();
        for event in log(words) {
            transactions.take(&event)?;
            while let Some(step) = transactions.next()? {
                if let Step::Event(Event { body: Body::Rows(rows), .. }, _) = step {
                    values.push(rows.rows?.0[1]);
                }
            }
        }
        Ok(values)
    }

    fn reader(at: BinlogPosition) -> Transactions {
        Transactions::new(at, false, pattern())
    }

    #[test]
    fn only_what_was_committed_is_given() {
        let mut log = reader(BinlogPosition { gtids: Gtids::of_mariadb(""), ..BinlogPosition::default() });
        let words =
            "{|t|+1|o|+9|}|{|t|+2|{|t|+3|ROLLBACK|{|t|+4|SAVEPOINT `a`|+5|ROLLBACK TO `a`|+6|COMMIT|{|t|+7";
        assert_eq!(given(&mut log, words), Ok(vec![1, 4, 6]));
        assert_eq!((log.at.offset.bytes, log.at.gtids), (2100, Gtids::of_mariadb("0-1-4")));
    }

    #[test]
    fn an_xa_transaction_waits_in_the_checkpoint_for_its_decision() {
        let mut log = reader(BinlogPosition::default());
        assert_eq!(given(&mut log, "{|t|+1|XA END 'a'|xa|{|t|+2|XA END 'b'|xa|{|t|+3|}"), Ok(vec![3]));
        let mut log = reader(log.at);
        assert_eq!(given(&mut log, "[|XA ROLLBACK 'a'|[|XA COMMIT 'b'"), Ok(vec![2]));
        assert_eq!(log.at.prepared, []);
    }

    #[test]
    fn reading_begins_at_a_time_and_not_within_a_transaction() {
        let mut log = reader(BinlogPosition { not_before: Some(2500), ..BinlogPosition::default() });
        assert_eq!(given(&mut log, "{|t|+1|}|{|t|+2|}"), Ok(vec![2]));
        assert!(given(&mut reader(BinlogPosition::default()), "+1|}").is_err_and(|e| e.contains("middle")));
        let mut begun = Transactions::new(BinlogPosition::default(), true, pattern());
        assert!(given(&mut begun, "{|t|+1|{").is_err_and(|e| e.contains("was not committed")));
    }

    #[test]
    fn a_damaged_event_is_noticed() {
        let mut log = reader(BinlogPosition::default());
        let format = [&[0, 0, 0, 0, 15][..], &[0; 14], &[1, 0, 0, 0, 0]].concat();
        assert_eq!(log.take(&format), Ok(()));
        let event = &self::log("{")[0];
        let sum = crc32fast::hash(event);
        assert_eq!(log.take(&[event, &sum.to_le_bytes()[..]].concat()), Ok(()));
        assert!(
            log.take(&[event, &(sum ^ 1).to_le_bytes()[..]].concat()).is_err_and(|e| e.contains("checksum"))
        );
    }
}
